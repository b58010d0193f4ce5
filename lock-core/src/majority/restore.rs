//! Restoring the votes that a holder has lost, with the ticket of its grant.

use std::{cmp::Reverse, sync::Arc};

use super::{
    Majority,
    answers::Answers,
    tickets::{Tickets, ticket_of},
    voters::{STRAGGLER_TIMEOUT, Voters},
};
use crate::{Attempt, Claim, DistributedLock, OwnerId, Renewal, StoreError, Ticket, host};

impl Majority {
    pub(super) fn restore_now(&self, claim: &Claim, missing: Vec<usize>) {
        if !missing.is_empty() {
            let (voters, known) = (self.voters.clone(), self.tickets.clone());
            host::spawn(restore(voters, known, claim.clone(), missing));
        }
    }

    /// Restores the votes of a new grant after a delay, since the previous holder's release may still be in flight.
    pub(super) fn restore_soon(&self, claim: &Claim, missing: Vec<usize>) {
        if missing.is_empty() {
            return;
        }
        let (voters, known, claim) = (self.voters.clone(), self.tickets.clone(), claim.clone());
        host::spawn(async move {
            host::sleep(STRAGGLER_TIMEOUT).await;
            if known.get(&claim).is_some() {
                Box::pin(restore(voters, known, claim, missing)).await;
            }
        });
    }
}

/// Restores the `missing` votes. If that does not finish, a later renewal repeats it.
async fn restore(voters: Voters, known: Arc<Tickets>, claim: Claim, missing: Vec<usize>) {
    let claim = Claim {
        queue: false,
        ..claim
    };
    let watch = known.watch_release(&claim);
    let finished = try_restore(&voters, &known, &claim, &missing).await;
    if watch.is_released() {
        // Restored votes may have arrived after the release. Without any, this could overtake a release that needs the answer.
        if finished.is_some() {
            return_votes(&voters, &claim, &missing).await;
        }
        return known.forget(&claim);
    }
    known.restoration_ended(&claim, &missing, finished == Some(missing.len()));
}

/// Acquires a hold again in the `missing` stores, where the lock is free. Returns how many of them are known to have
/// the hold with its ticket, or `None` if the restoration could not begin.
///
/// That takes no vote from another owner, and the missing stores are a minority, so it cannot recreate a lock
/// that was released meanwhile.
///
/// A store may grant the hold with a larger token, which a second request replaces. One request would not do: if it
/// arrived after a later grant, it would bring back a token below that grant's.
async fn try_restore(
    voters: &Voters,
    known: &Tickets,
    claim: &Claim,
    missing: &[usize],
) -> Option<usize> {
    let read_tickets = || voters.ask_with_stragglers(|_, store| ticket_in(store, claim));
    let tickets = read_tickets().await;
    let ticket = own_ticket(known, claim, &tickets, missing)?;
    if !known.begin_restoration(claim, missing) {
        return None;
    }
    let mut restored = Vec::new();
    for &index in missing.iter().filter(|it| tickets.by_store[**it].is_ok()) {
        // A server that has just started reports an error, but keeps the hold.
        let store = &*voters[index].store;
        let vote = store.composition().restore_vote(claim, ticket.token).await;
        let is_reentrant = matches!(vote, Ok(Attempt::Granted(it)) if it.holds > 1);
        if let Ok(Some(own)) = ticket_in(store, claim).await {
            let is_founder = own.owner == claim.owner && !is_reentrant;
            restored.push((store, own, is_founder));
        }
    }
    let (tickets, mut finished) = (read_tickets().await, 0);
    if tickets.leaves_no_majority(tickets.given().filter(|it| it.is_none()).count()) {
        // A concurrent downgrade also makes an exclusive renewal fail, but the holder may count the restored votes.
        if claim.mode.is_exclusive() && may_be_reader(voters, claim).await {
            return Some(0);
        }
        return_votes(voters, claim, missing).await;
    } else if let Some(ticket) = own_ticket(known, claim, &tickets, missing) {
        let kept = kept_tickets(&tickets, missing);
        let is_disputed =
            !claim.mode.is_exclusive() && agreed_ticket(&kept, tickets.majority).is_none();
        for (store, own, is_founder) in restored {
            // Restoring a token below a reader's, or below that of the owner's upgrade, would give the next reader a smaller one.
            let granted = kept
                .iter()
                .copied()
                .filter(|it| is_disputed && may_have_voted(&own, is_founder, it));
            let largest = granted.min_by_key(|it| Reverse(it.token));
            let ticket = largest
                .filter(|it| it.token > ticket.token)
                .unwrap_or(&ticket);
            // The grant has outlasted the restored votes' creation, so no other grant lies between the two tokens.
            if own == *ticket
                || store
                    .composition()
                    .replace_ticket(own.token, ticket)
                    .await
                    .is_ok()
            {
                finished += 1;
            }
        }
    }
    Some(finished)
}

async fn return_votes(voters: &Voters, claim: &Claim, stores: &[usize]) {
    for &index in stores {
        voters[index].store.release(claim).await.ok();
    }
}

/// Whether a store that has restored a hold with the ticket `own` may have completed a majority for `other`.
/// If the hold has founded the group there, its token is new.
fn may_have_voted(own: &Ticket, is_founder: bool, other: &Ticket) -> bool {
    other.token < own.token || other.token == own.token && !is_founder
}

async fn may_be_reader(voters: &Voters, claim: &Claim) -> bool {
    let is_reader = voters.ask_with_stragglers(|_, store| async move {
        let holder = store
            .inspect(&claim.key)
            .await?
            .and_then(|info| info.holder);
        if holder.is_none_or(|holder| holder.owner != OwnerId::GROUP) {
            return Ok(false);
        }
        let members = store.inspect_group(&claim.key).await?.members;
        Ok(members.iter().any(|member| member.owner == claim.owner))
    });
    is_reader.await.any().unwrap_or(true)
}

/// The holder's ticket; `None` unless a majority has the hold without the `missing` stores. A holder that has
/// attached, or whose token another request has raised, learns its ticket from a majority.
fn own_ticket(
    known: &Tickets,
    claim: &Claim,
    tickets: &Answers<Option<Ticket>>,
    missing: &[usize],
) -> Option<Ticket> {
    let kept = kept_tickets(tickets, missing);
    if kept.len() < tickets.majority {
        return None;
    }
    known.confirm(claim, agreed_ticket(&kept, tickets.majority).cloned());
    known.get(claim)
}

/// The tickets of the hold in the stores that are not `missing`.
fn kept_tickets<'a>(tickets: &'a Answers<Option<Ticket>>, missing: &[usize]) -> Vec<&'a Ticket> {
    let by_store = tickets.by_store.iter().enumerate();
    let kept = by_store.filter(|(index, _)| !missing.contains(index));
    kept.filter_map(|(_, it)| it.as_ref().ok()?.as_ref())
        .collect()
}

/// The ticket whose token a majority has. As for a grant, the earliest store with the token names the founder.
fn agreed_ticket<'a>(tickets: &[&'a Ticket], majority: usize) -> Option<&'a Ticket> {
    let votes = |token| tickets.iter().filter(|it| it.token == token).count();
    tickets
        .iter()
        .copied()
        .find(|it| votes(it.token) >= majority)
}

/// Renews a hold in one store, and returns its ticket there; `None` if the store does not have the hold.
async fn ticket_in(
    store: &dyn DistributedLock,
    claim: &Claim,
) -> Result<Option<Ticket>, StoreError> {
    let key = claim.key.clone();
    let renewal = store.renew(claim).await?;
    if let Renewal::Gone { .. } = renewal {
        return Ok(None);
    }
    if let Some(grant) = renewal.grant() {
        return Ok(Some(ticket_of(claim, &grant)));
    }
    // An exclusive renewal shows no token. An owner that also reads may be stored as a group.
    let holder = store.inspect(&key).await?.and_then(|info| info.holder);
    let own = holder.filter(|holder| [claim.owner, OwnerId::GROUP].contains(&holder.owner));
    Ok(own.map(|holder| Ticket {
        key,
        token: holder.token,
        owner: claim.owner,
    }))
}
