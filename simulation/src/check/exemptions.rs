//! Every exception that the checks make, with the sentence of the manual that allows it.

use std::time::Duration;

use super::History;
use crate::{SECOND, now, record::count};

/// A case in which a check accepts what would otherwise be a violation.
#[derive(Clone, Copy, Debug)]
pub struct Exemption {
    /// The name of the counter that tracks its uses.
    pub name: &'static str,
    /// The page of the manual, in `docs/`.
    pub page: &'static str,
    /// The sentence on that page that allows the exemption.
    pub sentence: &'static str,
    /// How long the exemption applies after its cause.
    pub limit: Limit,
}

/// How long an exemption applies.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// This many times the longest TTL, plus a fixed duration.
    Leases(u32, Duration),
    /// Until the described event. The check that uses the exemption enforces this limit.
    Until(&'static str),
}

macro_rules! exemptions {
    ($($constant:ident: $name:literal, $limit:expr, $page:ident, $sentence:literal;)*) => {
        $(pub(crate) const $constant: Exemption = Exemption {
            name: concat!("exempt: ", $name),
            page: $page,
            sentence: $sentence,
            limit: $limit,
        };)*

        /// All exemptions.
        pub const EXEMPTIONS: &[Exemption] = &[$($constant),*];
    };
}

use Limit::{Leases, Until};

const GUARANTEES: &str = "guarantees.md";
const REDLOCK: &str = "stores/redlock.md";
const RECORDS: &str = "writing-a-store.md";
const RELIABILITY: &str = "reliability.md";
const SWITCHING: &str = "switching-stores.md";

const ONE_LEASE: Limit = Leases(1, Duration::ZERO);

exemptions! {
    OVERLAP: "two holders after an ended grant", ONE_LEASE, GUARANTEES,
        "they overlap until the first one's next renewal, and never beyond its lease.";
    UNNOTICED_END: "a guard has not noticed its ended grant", ONE_LEASE, GUARANTEES,
        "a holder whose lock is force-released finds out only at its next renewal.";
    ENDED_GRANT: "a job loses its ended grant", Until("that job acquires the lock again"), GUARANTEES,
        "A forced release ends a grant early, and so does a crash or failover that loses it.";
    REVIVED_GRANT: "the token of a revived grant", Until("the next writer of another owner"), GUARANTEES,
        "After a failover that loses data, a token can repeat: a released grant can come back";
    IN_FLIGHT_TOKEN: "a token from before a failover", Until("that grant ends"), GUARANTEES,
        "an acquisition that is in flight during such a failover can get a smaller token than a lost grant had.";
    REPEATED_TOKEN: "an owner gets its token again", Until("its release arrives"), GUARANTEES,
        "If a release has not reached the store, the owner's next acquisition is reentrant and gets the same token.";
    OWN_UPGRADE: "a reader's ticket after its own upgrade", ONE_LEASE, GUARANTEES,
        "After an owner's upgrade, even a canceled one, its read guards get the new ticket with their next renewal.";
    PAUSED_CALL: "a paused call misses its deadline", Until("that call returns"), GUARANTEES,
        "Time limits apply while the process runs and polls the future.";
    RECOVERY: "errors, losses and order under faults", Leases(2, SECOND.saturating_mul(25)), RELIABILITY,
        "FIFO order and liveness are checked before the faults, and from 25 s plus two TTLs after them.";
    CONTENTION: "errors and order beside a failed minority", Leases(2, SECOND.saturating_mul(25)), REDLOCK,
        "Calls for a contended lock can be overtaken, or fail with a transient error.";
    BARE_MAJORITY: "a bare majority loses a vote", Until("that job ends"), REDLOCK,
        "A holder that has only a bare majority loses its lock if one of those servers fails.";
    SPLIT_TICKET: "the servers have different tickets", Until("the next writer of another owner"), REDLOCK,
        "If the servers have different tickets for one grant, the next reader or reentrant acquisition can get another \
         ticket than the earlier ones.";
    DISAGREEMENT: "errors and order after a forced release", Leases(2, Duration::ZERO), REDLOCK,
        "For up to two TTLs, calls can fail with a transient error or be overtaken.";
    REFUSED_REENTRY: "a voter refuses a reentrant call", Until("the faults are over"), REDLOCK,
        "A reentrant call from another process can find the lock busy.";
    STALE_READ: "a stale read refuses a reentrant call", Until("that job ends"), RECORDS,
        "If reads can be outdated, a call can find the lock busy although it is free or held by its own owner.";
    CHANGED_QUEUE: "order between two voters' queues", Until("that call returns"), REDLOCK,
        "Waiters move to the end of the second server's queue until that is empty, and the two queues can overtake each \
         other.";
    VOTER_LEFTOVER: "a voter keeps a former request", Until("its turn or its lease ends"), REDLOCK,
        "A server can keep a former request until its lease or its turn has passed.";
    HANDOVER_TO_READER: "a read is refused during a handover", Until("the waiter's job ends"), REDLOCK,
        "A read without a wait can find the lock busy while a server hands it to a waiting reader.";
    UNEQUAL_SETTINGS: "order during a move", Until("that call returns"), SWITCHING,
        "FIFO order holds only among processes with equal settings.";
    LOST_SWITCH: "tokens after a lost switch", Until("the switch is repeated"), SWITCHING,
        "processes disagree on the tokens until you run `move` again.";
    DOWNGRADE_ACROSS_SWITCH: "a downgrade across the switch", Until("the next writer"), SWITCHING,
        "If a lock is held exclusively across the switch and then becomes shared, a step 4 process that joins it can get \
         another token than its holder.";
}

impl Exemption {
    /// Returns `applies`, and counts a use of the exemption if it is true.
    pub(super) fn covers(self, applies: bool) -> bool {
        if applies {
            count(self.name);
        }
        applies
    }

    /// Returns how long the exemption applies after its cause, given the longest TTL.
    pub(crate) fn duration(self, max_ttl: Duration) -> Duration {
        match self.limit {
            Leases(leases, fixed) => max_ttl * leases + fixed,
            Until(_) => Duration::MAX,
        }
    }
}

impl History {
    /// Returns whether the exemption still applies to an event at time `cause`, and counts the use.
    pub(super) fn is_exempt(&self, exemption: Exemption, cause: Option<Duration>) -> bool {
        self.was_exempt(exemption, cause, now())
    }

    /// Like [`is_exempt`](Self::is_exempt), but evaluated at `time` instead of now.
    pub(super) fn was_exempt(
        &self,
        exemption: Exemption,
        cause: Option<Duration>,
        time: Duration,
    ) -> bool {
        let limit = exemption.duration(self.rules.max_ttl);
        exemption.covers(cause.is_some_and(|cause| time <= cause.saturating_add(limit)))
    }
}
