//! Checks of tokens: they increase (clauses 3 and 4), and a fence accepts every valid holder.

use std::{collections::BTreeSet, time::Duration};

use lock_core::{LockGuard, LockKey, Mode, Ticket};

use super::{
    History,
    exemptions::{
        DOWNGRADE_ACROSS_SWITCH, ENDED_GRANT, IN_FLIGHT_TOKEN, LOST_SWITCH, OWN_UPGRADE,
        REPEATED_TOKEN, REVIVED_GRANT, UNNOTICED_END,
    },
    holds::Holder,
    violated,
};
use crate::Server;

/// The tickets that the holders of one key have presented to the fence.
#[derive(Default)]
pub(super) struct Tokens {
    /// The last ticket that the fence accepted.
    newest: Option<AcceptedTicket>,
    /// The newest exclusive grant that was downgraded.
    downgraded: Option<AcceptedTicket>,
    /// The failovers that have changed the lock's row, or found the lock held before or after.
    pub(super) failovers: Vec<(Server, Duration)>,
    /// The tokens from before a failover that a server has had after it, without offsets.
    restored: BTreeSet<u64>,
}

#[derive(Clone)]
struct AcceptedTicket {
    ticket: Ticket,
    holder: Holder,
    /// Whether its owner has since been gone from all servers.
    is_released: bool,
}

impl Tokens {
    pub(super) fn downgrade(&mut self) {
        self.downgraded.clone_from(&self.newest);
    }

    /// Records a job's read. If its write is still on a server, the two holds can end in either order.
    pub(super) fn read_by(&mut self, job: usize) {
        let is_own_write = |it: &AcceptedTicket| {
            it.holder.job == job && it.holder.mode.is_exclusive() && !it.is_released
        };
        if self.newest.as_ref().is_some_and(is_own_write) {
            self.downgrade();
        }
    }
}

impl History {
    /// Looks at the servers after a change of the lock.
    pub(super) fn track_tokens(&mut self, key: &LockKey) {
        let tokens = &mut self.keys.entry(key.clone()).or_default().tokens;
        if let Some(newest) = tokens.newest.as_mut().filter(|it| !it.is_released) {
            let mut members = self.servers.iter().flat_map(|it| it.view(key).members);
            newest.is_released = members.all(|it| it.owner != newest.holder.owner);
        }
        // A write that was prepared before the failover can bring a token back later.
        for (server, at) in &tokens.failovers {
            let token = server.token(key).filter(|it| *it <= server.token_at(*at));
            tokens.restored.extend(token);
        }
    }

    /// Checks the token of a new grant against the earlier ones.
    pub(super) fn check_token(&self, guard: &LockGuard, holder: Holder, is_reentrant: bool) {
        let (key, token) = (guard.key(), guard.token());
        let Some(earlier) = &self.keys[key].tokens.newest else {
            return;
        };
        let is_same_owner = earlier.holder.owner == holder.owner;
        if token > earlier.ticket.token {
            return;
        }
        if token == earlier.ticket.token {
            if !holder.mode.is_exclusive() || is_same_owner && is_reentrant {
                return;
            }
            // An upgrade never keeps the token.
            let may_repeat =
                is_same_owner && !earlier.is_released && !self.is_calm_since(holder.job_started);
            if REPEATED_TOKEN.covers(may_repeat && !self.calls[holder.call].is_upgrade()) {
                return;
            }
        }
        // The store may have granted the lock again before the reply to an ended grant arrived.
        if ENDED_GRANT.covers(self.grant_ended_at(holder.job, key).is_some())
            || self.may_be_behind(guard, holder, earlier)
        {
            return;
        }
        let (call, earlier) = (holder.call, earlier.ticket.token);
        violated(
            "clause 4",
            format_args!("c{call} got token {token} for {key} after {earlier}"),
        );
    }

    /// Presents a held guard's ticket to a fence that has seen all earlier tickets. Returns whether it is accepted.
    pub(super) fn present_ticket(&mut self, guard: &LockGuard, holder: Holder) -> bool {
        let ticket = guard.ticket();
        let newest = &mut self.key(guard.key()).tokens.newest;
        if let Some(AcceptedTicket { ticket: newest, .. }) = newest
            && ticket.check(newest.token, newest.owner).is_err()
        {
            return false;
        }
        *newest = Some(AcceptedTicket {
            ticket,
            holder,
            is_released: false,
        });
        true
    }

    /// Fails the run unless an exemption explains why the fence has rejected a held guard since `since`.
    pub(super) fn check_rejection(&self, guard: &LockGuard, holder: Holder, since: Duration) {
        let (key, call) = (guard.key(), holder.call);
        let state = &self.keys[key];
        let Some(newest) = &state.tokens.newest else {
            return;
        };
        let may_have_upgraded =
            !holder.mode.is_exclusive() && state.users.contains(&(holder.job, Mode::Exclusive));
        if self.is_exempt(UNNOTICED_END, self.grant_ended_at(holder.job, key))
            || self.may_be_behind(guard, holder, newest)
            || may_have_upgraded && self.is_exempt(OWN_UPGRADE, Some(since))
        {
            return;
        }
        let (own, other) = (guard.token(), newest.holder.call);
        violated(
            "fencing",
            format_args!(
                "c{call} holds {key} with token {own}, but the fence rejects it after token {} of c{other}",
                newest.ticket.token
            ),
        );
    }

    /// Returns whether the guard's token stands for one that a failover has restored. In place of a token from before a
    /// switch, a pair of stores reports the switch's boundary (`Tokens::of_grant` in lock-core).
    fn is_restored_as_boundary(&self, guard: &LockGuard) -> bool {
        let (tokens, token) = (&self.keys[guard.key()].tokens, guard.token().as_u64());
        tokens.failovers.iter().any(|(server, _)| {
            let is_restored = |it| it <= token && tokens.restored.contains(&it);
            server.token(guard.key()).is_some_and(is_restored)
                && (self.moves.iter()).any(|name| boundary(server, name) == Some(token))
        })
    }

    /// Returns whether `earlier` is a switch's boundary, and the guard has the token that the new store gave to `write`.
    fn is_behind_boundary(&self, guard: &LockGuard, write: Holder, earlier: u64) -> bool {
        self.servers.iter().any(|server| {
            let issued = server.token_at(write.job_started)..=server.token_at(write.since);
            let is_own = |token: u64| {
                let mut offsets = self.offsets.iter().chain(&[0]);
                issued.contains(&token) && offsets.any(|it| token + it == guard.token().as_u64())
            };
            server.token(guard.key()).is_some_and(is_own)
                && (self.moves.iter()).any(|name| boundary(server, name) == Some(earlier))
        })
    }

    /// Returns whether the manual allows a valid holder's ticket to be older than `earlier`.
    fn may_be_behind(&self, guard: &LockGuard, holder: Holder, earlier: &AcceptedTicket) -> bool {
        let key = &self.keys[guard.key()];
        let since = Some(earlier.holder.job_started.min(holder.job_started));
        let is_reader = !holder.mode.is_exclusive();
        let is_same_grant = earlier.holder.owner == holder.owner
            || is_reader && !earlier.holder.mode.is_exclusive()
            || is_reader && earlier.ticket.token == guard.token();
        let (token, earlier_token) = (guard.token().as_u64(), earlier.ticket.token.as_u64());
        let is_restored = |offset: &u64| key.tokens.restored.contains(&token.wrapping_sub(*offset));
        let joins_revived = (is_reader || key.ended_grants.contains_key(&holder.job))
            && key.tokens.failovers.last().map(|(_, at)| *at) >= since
            && (self.offsets.iter().chain(&[0]).any(is_restored)
                || self.is_restored_as_boundary(guard));
        let was_in_flight = |(server, at): &(Server, Duration)| {
            let started = server.token_at(self.calls[holder.call].place_since);
            server.reads_before_writing()
                && (started..earlier_token).contains(&token)
                && earlier_token <= server.token_at(*at)
                && *at <= holder.since
        };
        let spans_switch = |it: &AcceptedTicket| {
            let is_either = it.ticket.token == earlier.ticket.token
                || !earlier.holder.mode.is_exclusive()
                    && (it.ticket.token == guard.token()
                        || self.is_behind_boundary(guard, it.holder, earlier_token));
            is_either && Some(it.holder.job_started) < self.switch_confirmed_at
        };
        let joins_downgraded =
            is_reader && key.tokens.downgraded.as_ref().is_some_and(spans_switch);
        is_same_grant
            && self.may_be_split(
                guard.key(),
                earlier.holder.job_started.min(holder.job_started),
            )
            || IN_FLIGHT_TOKEN.covers(key.tokens.failovers.iter().any(was_in_flight))
            || REVIVED_GRANT.covers(joins_revived)
            || LOST_SWITCH.covers(self.tokens_disagree_until >= since)
            || DOWNGRADE_ACROSS_SWITCH.covers(joins_downgraded)
    }
}

/// Reads the boundary of a move, in the format of lock-core's `migration/record.rs`.
fn boundary(server: &Server, name: &str) -> Option<u64> {
    let part = |suffix| {
        let key = LockKey::new(format!("distlock/moved/{name}{suffix}")).ok()?;
        Some(u64::from(server.view(&key).limit?.get() - 1))
    };
    Some(part("")? << 30 | part("/low")?)
}
