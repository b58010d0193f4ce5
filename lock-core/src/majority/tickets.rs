//! The tickets of this client's holds, which a renewal request does not carry.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use super::acquire::SETTLING_TIME;
use crate::{Claim, Grant, HoldId, Ticket, host::Instant};

/// The tickets by hold. An entry expires with its lease, because a detached or lost hold is never released here.
#[derive(Default)]
pub(super) struct Tickets {
    entries: Mutex<HashMap<HoldId, Entry>>,
    /// The holds whose release a restoration watches for.
    watched: Mutex<HashMap<HoldId, Watched>>,
}

#[derive(Default)]
struct Watched {
    watches: usize,
    is_released: bool,
}

/// Tells whether this client has begun to release a hold since the watch was created.
pub(super) struct ReleaseWatch<'a>(&'a Tickets, HoldId);

impl ReleaseWatch<'_> {
    pub(super) fn is_released(&self) -> bool {
        let watched = self.0.watched.lock();
        watched.get(&self.1).is_some_and(|hold| hold.is_released)
    }
}

impl Drop for ReleaseWatch<'_> {
    fn drop(&mut self) {
        let mut watched = self.0.watched.lock();
        if let Some(hold) = watched.get_mut(&self.1) {
            hold.watches -= 1;
            if hold.watches == 0 {
                watched.remove(&self.1);
            }
        }
    }
}

struct Entry {
    ticket: Ticket,
    since: Instant,
    valid_for: Duration,
    /// The stores whose last restoration did not finish, and may have left a vote with another ticket.
    unfinished: Vec<usize>,
    /// When the last restoration began, and in which stores.
    last_restoration: Option<(Instant, Vec<usize>)>,
}

impl Entry {
    fn is_live(&self) -> bool {
        self.since.elapsed() < self.valid_for
    }
}

impl Tickets {
    pub(super) fn get(&self, claim: &Claim) -> Option<Ticket> {
        let tickets = self.entries.lock();
        let entry = tickets.get(&claim.hold).filter(|it| it.is_live())?;
        Some(entry.ticket.clone())
    }

    /// Records a grant or a renewal. `agreed` is the majority's ticket, if the replies included one.
    pub(super) fn confirm(&self, claim: &Claim, agreed: Option<Ticket>) {
        let (mut tickets, ttl) = (self.entries.lock(), claim.ttl.as_duration());
        if let Some(entry) = tickets.get_mut(&claim.hold).filter(|it| it.is_live()) {
            entry.valid_for = entry.valid_for.max(entry.since.elapsed() + ttl);
            if let Some(raised) = agreed.filter(|it| it.token > entry.ticket.token) {
                entry.ticket = raised;
            }
        } else if let Some(ticket) = agreed {
            if tickets.len() == tickets.capacity() {
                #[allow(clippy::disallowed_methods, reason = "the order has no effect")]
                tickets.retain(|_, entry| entry.is_live());
                // The next sweep comes after at least as many insertions.
                let live = tickets.len();
                tickets.reserve(live);
            }
            tickets.insert(
                claim.hold,
                Entry {
                    ticket,
                    since: Instant::now(),
                    valid_for: ttl,
                    unfinished: Vec::new(),
                    last_restoration: None,
                },
            );
        }
    }

    /// Records the start of a restoration of the votes in these `stores`. Returns `false` if one in other stores has only
    /// just begun: a forced release may be reaching them in turn, and restoring each would undo it.
    pub(super) fn begin_restoration(&self, claim: &Claim, stores: &[usize]) -> bool {
        let mut tickets = self.entries.lock();
        let Some(entry) = tickets.get_mut(&claim.hold) else {
            return false;
        };
        if let Some((began, last)) = &entry.last_restoration
            && began.elapsed() < SETTLING_TIME
            && !stores.iter().all(|it| last.contains(it))
        {
            return false;
        }
        entry.last_restoration = Some((Instant::now(), stores.to_vec()));
        true
    }

    /// Records the end of a restoration of the votes in these `stores`.
    pub(super) fn restoration_ended(&self, claim: &Claim, stores: &[usize], is_finished: bool) {
        if let Some(entry) = self.entries.lock().get_mut(&claim.hold) {
            entry.unfinished.retain(|it| !stores.contains(it));
            if !is_finished {
                entry.unfinished.extend(stores);
            }
        }
    }

    /// Removes and returns one store that `is_ready`, and whose vote needs another restoration.
    pub(super) fn take_unfinished(
        &self,
        claim: &Claim,
        is_ready: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut tickets = self.entries.lock();
        let unfinished = &mut tickets.get_mut(&claim.hold)?.unfinished;
        let position = unfinished.iter().position(|it| is_ready(*it))?;
        Some(unfinished.remove(position))
    }

    pub(super) fn watch_release(&self, claim: &Claim) -> ReleaseWatch<'_> {
        self.watched.lock().entry(claim.hold).or_default().watches += 1;
        ReleaseWatch(self, claim.hold)
    }

    /// Records that the hold is being released.
    pub(super) fn forget(&self, claim: &Claim) {
        self.entries.lock().remove(&claim.hold);
        if let Some(hold) = self.watched.lock().get_mut(&claim.hold) {
            hold.is_released = true;
        }
    }
}

pub(super) fn ticket_of(claim: &Claim, grant: &Grant) -> Ticket {
    Ticket {
        key: claim.key.clone(),
        token: grant.token,
        owner: grant.founder.unwrap_or(claim.owner),
    }
}
