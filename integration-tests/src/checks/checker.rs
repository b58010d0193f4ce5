//! Checks a history of holds, and the writes that were made under them.
//!
//! * **No overlap.** A lock is certainly held from the return of the acquire until just before the last `is_held` that
//!   returned true. For one key, these intervals of different owners do not overlap.
//! * **Tokens increase.** If an acquire starts after another acquire of the key has returned, it gets a larger token.
//!   No token of a key has two owners.
//! * **Permits stay within the limit.** The holders of a shared lock never use more permits than it has. An exclusive
//!   holder counts as using all of them.
//! * **Writes are in order.** The resource accepts writes in token order, from one owner per token. No update is lost:
//!   each write increments the counter by one.
//!
//! An [`AllowedOverlap`] marks a period in which the store does not guarantee exclusion, such as after a data loss.
//! Overlaps in that period are counted, but are not violations. Writes must be in order even then.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use crate::{fenced::AcceptedWrite, history::Hold};

/// A violation of a guarantee.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Violation {
    /// Two owners certainly held a key at the same time.
    Overlap {
        /// The earlier hold.
        first: Hold,
        /// The hold that began before `first` ended.
        second: Hold,
    },
    /// The holders of a shared lock certainly exceeded its limit.
    TooManyPermits {
        /// The concurrent holds. The last one should have waited.
        holds: Vec<Hold>,
    },
    /// A later grant has a token that is not larger.
    TokenBack {
        /// The earlier grant with the largest token.
        earlier: Hold,
        /// The later grant.
        later: Hold,
    },
    /// A token was granted to two owners.
    TokenTwice {
        /// The first grant with the token.
        first: Hold,
        /// The other owner's grant.
        second: Hold,
    },
    /// The resource accepted a write that is out of order.
    WriteBack {
        /// The key.
        key: String,
        /// The largest token accepted before.
        after: u64,
        /// The token that was accepted.
        token: u64,
    },
    /// The resource accepted a token from two owners.
    WriteTwice {
        /// The key.
        key: String,
        /// The token.
        token: u64,
    },
    /// A lost update: a write overwrote a value that its writer had not read.
    WriteLost {
        /// The key.
        key: String,
        /// The value before.
        before: u64,
        /// The value written.
        value: u64,
    },
    /// A key was never granted again after the last fault.
    Stuck {
        /// The key.
        key: u32,
        /// How long the run waited for a grant, in milliseconds.
        millis: u64,
    },
    /// A key that was granted again after the last fault, but later than the store promises.
    SlowRecovery {
        /// The key.
        key: u32,
        /// The time until the grant, in milliseconds.
        millis: u64,
    },
    /// A lock with the default TTL was lost although the store answered every renewal.
    LostToSlowStore {
        /// How long each reply took, in milliseconds.
        millis: u64,
    },
    /// After maintenance, held locks were not renewed or free ones were not granted.
    NoRecovery,
    /// Acquires that never returned.
    Unanswered {
        /// The number of unfinished acquires and holds.
        count: u64,
    },
}

/// A period in which the guarantees allow two holders.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AllowedOverlap {
    /// The start of the period.
    pub from: u64,
    /// The end of the period, inclusive.
    pub until: u64,
    /// Whether tokens may also decrease.
    pub tokens: bool,
    /// The cause.
    pub why: String,
}

impl AllowedOverlap {
    fn covers(&self, hold: &Hold) -> bool {
        (self.from..=self.until).contains(&hold.granted)
    }
}

/// The result of checking the holds of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Findings {
    /// The violations of the guarantees.
    pub violations: Vec<Violation>,
    /// The number of allowed overlaps, by cause.
    pub excused: BTreeMap<String, u64>,
}

/// The permit limit of every shared lock.
pub const PERMITS: u32 = 1000;

/// Checks the holds of a run.
pub fn holds(holds: &[Hold], allowed_overlaps: &[AllowedOverlap]) -> Findings {
    let mut findings = Findings::default();
    for holds in by_key(holds).values_mut() {
        if holds.iter().any(|hold| hold.permits > 0) {
            check_permits(holds, allowed_overlaps, &mut findings);
            continue;
        }
        check_overlaps(holds, allowed_overlaps, &mut findings);
        holds.retain(|hold| {
            let mut allowed_overlaps = allowed_overlaps.iter().filter(|allowed| allowed.tokens);
            !allowed_overlaps.any(|allowed| allowed.covers(hold))
        });
        check_tokens(holds, &mut findings.violations);
    }
    findings
}

/// Checks the writes of a run, in the order in which the resource accepted them.
pub fn writes(writes: &[AcceptedWrite]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut last = HashMap::<&str, &AcceptedWrite>::new();
    for write in writes {
        let key = || write.key.clone();
        let before = last.insert(&write.key, write);
        let value = before.map_or(0, |before| before.value);
        if let Some(before) = before {
            if write.token < before.token {
                violations.push(Violation::WriteBack {
                    key: key(),
                    after: before.token,
                    token: write.token,
                });
            } else if write.token == before.token && write.owner != before.owner {
                violations.push(Violation::WriteTwice {
                    key: key(),
                    token: write.token,
                });
            }
        }
        if write.value != value + 1 {
            violations.push(Violation::WriteLost {
                key: key(),
                before: value,
                value: write.value,
            });
        }
    }
    violations
}

/// Groups holds by key.
pub fn by_key(holds: &[Hold]) -> BTreeMap<u32, Vec<&Hold>> {
    let mut keys = BTreeMap::<u32, Vec<&Hold>>::new();
    for hold in holds {
        keys.entry(hold.key).or_default().push(hold);
    }
    keys
}

fn check_overlaps(
    holds: &mut [&Hold],
    allowed_overlaps: &[AllowedOverlap],
    findings: &mut Findings,
) {
    holds.sort_by_key(|hold| hold.granted);
    let mut longest: Option<&Hold> = None;
    for hold in holds.iter() {
        if let Some(first) = longest
            && hold.granted < first.held_until
            && hold.granted < hold.held_until
            && hold.owner != first.owner
        {
            let allowed = allowed_overlaps.iter().find(|allowed| allowed.covers(hold));
            match allowed {
                Some(allowed) => *findings.excused.entry(allowed.why.clone()).or_default() += 1,
                None => findings.violations.push(Violation::Overlap {
                    first: first.clone(),
                    second: (*hold).clone(),
                }),
            }
        }
        if longest.is_none_or(|first| first.held_until < hold.held_until) {
            longest = Some(hold);
        }
    }
}

fn check_permits(
    holds: &mut [&Hold],
    allowed_overlaps: &[AllowedOverlap],
    findings: &mut Findings,
) {
    holds.sort_by_key(|hold| hold.granted);
    let mut active: Vec<&Hold> = Vec::new();
    for hold in holds.iter().filter(|hold| hold.granted < hold.held_until) {
        active.retain(|other| other.held_until > hold.granted);
        active.push(hold);
        if active.iter().map(|hold| hold.permits).sum::<u32>() <= PERMITS {
            continue;
        }
        match allowed_overlaps.iter().find(|allowed| allowed.covers(hold)) {
            Some(allowed) => *findings.excused.entry(allowed.why.clone()).or_default() += 1,
            None => findings.violations.push(Violation::TooManyPermits {
                holds: active.iter().map(|hold| (*hold).clone()).collect(),
            }),
        }
    }
}

fn check_tokens(holds: &mut [&Hold], violations: &mut Vec<Violation>) {
    let mut owners = HashMap::<u64, &Hold>::new();
    for hold in holds.iter() {
        let first = owners.entry(hold.token).or_insert(hold);
        if first.owner != hold.owner {
            violations.push(Violation::TokenTwice {
                first: (*first).clone(),
                second: (*hold).clone(),
            });
        }
    }

    // Visit the acquires in call order, and track the largest token that was returned before each call.
    let mut returned = holds.to_vec();
    returned.sort_by_key(|hold| hold.granted);
    holds.sort_by_key(|hold| hold.asked);
    let mut returned = returned.into_iter().peekable();
    let mut largest: Option<&Hold> = None;
    for later in holds.iter() {
        while let Some(earlier) = returned.next_if(|earlier| earlier.granted < later.asked) {
            if largest.is_none_or(|largest| largest.token < earlier.token) {
                largest = Some(earlier);
            }
        }
        if let Some(earlier) = largest
            && later.token <= earlier.token
            && later.owner != earlier.owner
        {
            violations.push(Violation::TokenBack {
                earlier: earlier.clone(),
                later: (*later).clone(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(owner: &str, token: u64, times: [u64; 4]) -> Hold {
        let [asked, granted, held_until, over] = times;
        Hold {
            key: 1,
            permits: 0,
            owner: owner.into(),
            token,
            process: 0,
            asked,
            granted,
            held_until,
            over,
        }
    }

    fn written(owner: &str, token: u64, value: u64) -> AcceptedWrite {
        AcceptedWrite {
            key: "k".into(),
            token,
            owner: owner.into(),
            value,
        }
    }

    #[test]
    fn holds_accepts_valid_history() {
        let good = [
            hold("a", 1, [0, 10, 20, 25]),
            hold("b", 2, [1, 20, 30, u64::MAX]),
            // Lost immediately, so never certainly held.
            hold("c", 3, [2, 25, 25, u64::MAX]),
            // A reentrant acquire.
            hold("d", 4, [26, 40, 60, 61]),
            hold("d", 4, [41, 42, 50, 51]),
        ];
        assert_eq!(holds(&good, &[]), Findings::default());
    }

    #[test]
    fn holds_reports_overlap_unless_allowed() {
        let bad = [
            hold("a", 1, [0, 10, 30, 31]),
            hold("b", 2, [0, 20, 25, 26]),
            hold("c", 3, [0, 29, 40, 41]),
        ];
        assert_eq!(holds(&bad, &[]).violations.len(), 2);
        let allowed = AllowedOverlap {
            from: 15,
            until: 22,
            tokens: false,
            why: "flushed".into(),
        };
        let findings = holds(&bad, &[allowed]);
        assert_eq!(findings.violations.len(), 1);
        assert_eq!(findings.excused["flushed"], 1);
    }

    #[test]
    fn holds_reports_too_many_permits() {
        let hold = |owner, permits, from, until| Hold {
            permits,
            ..hold(owner, 1, [0, from, until, until])
        };
        let good = [
            hold("a", 400, 10, 20),
            hold("b", 600, 15, 30),
            hold("c", 400, 20, 30),
            hold("d", PERMITS, 30, 40),
        ];
        assert_eq!(holds(&good, &[]), Findings::default());
        let [.., writer] = &good;
        let bad = [writer.clone(), hold("e", 1, 39, 50)];
        let found = holds(&bad, &[]).violations;
        assert!(
            matches!(found.as_slice(), [Violation::TooManyPermits { holds }] if holds.len() == 2)
        );
    }

    #[test]
    fn holds_reports_decreasing_and_duplicate_tokens() {
        let back = [
            hold("a", 5, [0, 10, 20, 21]),
            hold("b", 4, [22, 30, 40, 41]),
        ];
        assert!(matches!(
            holds(&back, &[]).violations[..],
            [Violation::TokenBack { .. }]
        ));
        let allowed = AllowedOverlap {
            from: 30,
            until: 30,
            tokens: true,
            why: "another server".into(),
        };
        assert_eq!(holds(&back, &[allowed]), Findings::default());
        // The acquires are concurrent, so either token order is valid.
        let open = [hold("a", 5, [0, 10, 20, 21]), hold("b", 4, [9, 30, 40, 41])];
        assert_eq!(holds(&open, &[]), Findings::default());
        let twice = [hold("a", 5, [0, 10, 20, 21]), hold("b", 5, [9, 30, 40, 41])];
        assert!(matches!(
            holds(&twice, &[]).violations[..],
            [Violation::TokenTwice { .. }]
        ));
    }

    #[test]
    fn writes_reports_stale_tokens_duplicate_tokens_and_lost_updates() {
        let good = [written("a", 1, 1), written("a", 1, 2), written("b", 2, 3)];
        assert_eq!(writes(&good), []);
        let back = [written("b", 2, 1), written("a", 1, 2)];
        assert!(matches!(writes(&back)[..], [Violation::WriteBack { .. }]));
        let twice = [written("a", 2, 1), written("b", 2, 2)];
        assert!(matches!(writes(&twice)[..], [Violation::WriteTwice { .. }]));
        let lost = [written("a", 1, 1), written("b", 2, 1)];
        assert!(matches!(writes(&lost)[..], [Violation::WriteLost { .. }]));
    }
}
