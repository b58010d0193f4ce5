//! The same random history of readers, writers and users of permits, against the store in memory and
//! another one.

use std::{
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{
    Asker, Attempt, Claim, DistributedLock, FencingToken, HoldId, LockKey, MemoryLock, Mode,
    OwnerId, Release, Renewal, SharedAttempt, SharedRenewal, Ttl,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::model::play;

/// Compares the replies of `histories` random histories of 60 steps, `at_once` of them side by side.
///
/// Whoever waits tries again after each step, so it makes no difference how a store hands a lock over.
/// A history in which that takes too long is void, whatever its answers are: a store may take the waiters for
/// dead, after two seconds of silence, and the other not.
///
/// # Panics
///
/// On the first answer that differs, with the seed of its history.
pub async fn compare(store: &dyn DistributedLock, histories: u64, at_once: usize) {
    play(histories, at_once, async |seed| {
        let mut history = History::new(seed);
        for _ in 0..60 {
            let begin = Instant::now();
            history.step(store).await;
            history.look(store).await;
            if history.is_slow() {
                return false;
            }
            history.previous = begin;
        }
        true
    })
    .await;
}

/// What can be compared: everything but times and the numbers of tokens.
#[derive(Debug, PartialEq)]
enum Seen {
    In {
        holds: u32,
        is_new: bool,
        founder: Option<OwnerId>,
    },
    Busy {
        is_held: bool,
        position: Option<u32>,
        queued: u32,
    },
    Renewed(bool),
    Released(Release),
    Ended(bool),
    Done,
}

struct History {
    seed: u64,
    random: StdRng,
    memory: MemoryLock,
    claims: Vec<(Claim, Mode)>,
    /// Those that wait, in their order.
    waiting: Vec<usize>,
    /// The last tokens, of the reference and of the store.
    tokens: [Option<FencingToken>; 2],
    /// When the previous step began: every waiter has tried again since then.
    previous: Instant,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let owners: Vec<_> = (0..5).map(|_| OwnerId::random()).collect();
        let key =
            LockKey::new(format!("shared model {seed} {}", HoldId::random())).expect("a valid key");
        let asker = Arc::new(Asker::this_process(None).expect("a valid asker"));
        let claims = (0..8).map(|hold: usize| {
            let claim = Claim {
                key: key.clone(),
                owner: owners[hold % owners.len()],
                hold: HoldId::random(),
                ttl: Ttl::from_millis(600_000).expect("a valid ttl"),
                queue: true,
                asker: asker.clone(),
            };
            let limit = NonZeroU32::new(4).expect("it is not 0");
            let mode = match NonZeroU32::new(random.random_range(0..4)) {
                Some(permits) => Mode::shared(permits, limit),
                None => Mode::Exclusive,
            };
            (claim, mode)
        });
        Self {
            seed,
            memory: MemoryLock::new(),
            claims: claims.collect(),
            waiting: Vec::new(),
            tokens: [None; 2],
            previous: Instant::now(),
            random,
        }
    }

    fn is_slow(&self) -> bool {
        self.previous.elapsed() > Duration::from_millis(1900)
    }

    async fn step(&mut self, store: &dyn DistributedLock) {
        let place = self.random.random_range(0..self.claims.len());
        let (claim, mode) = self.claims[place].clone();
        let memory = self.memory.handle();
        let stores: [&dyn DistributedLock; 2] = [&memory, store];
        let mut seen = Vec::new();
        match self.random.random_range(0..100) {
            0..45 => {
                let queue = self.random.random_bool(0.7);
                self.attempt(store, place, queue).await;
            }
            45..78 => {
                for store in stores {
                    let answer = if mode.is_exclusive() {
                        store.release(&claim).await
                    } else {
                        store.release_shared(&claim).await
                    };
                    seen.push(Seen::Released(answer.expect("an answer")));
                }
                self.waiting.retain(|other| *other != place);
            }
            78..88 => {
                // Now and then it shares from now on what it had alone.
                let mode = if self.random.random_bool(0.3) {
                    Mode::READ
                } else {
                    mode
                };
                for store in stores {
                    seen.push(Seen::Renewed(renew(store, &claim, mode).await));
                }
                if seen[0] == Seen::Renewed(true) {
                    self.claims[place].1 = mode;
                }
            }
            88..92 => {
                let limit = NonZeroU32::new(self.random.random_range(0..7));
                for store in stores {
                    store.set_limit(&claim.key, limit).await.expect("an answer");
                    seen.push(Seen::Done);
                }
            }
            92..97 => {
                for store in stores {
                    let removed = store.remove_member(&claim.key, claim.owner).await;
                    seen.push(Seen::Ended(removed.expect("an answer")));
                }
            }
            _ => {
                for store in stores {
                    let ended = store.force_release(&claim.key, None).await;
                    seen.push(Seen::Ended(ended.expect("an answer")));
                }
            }
        }
        if let [expected, found] = &seen[..] {
            self.check(expected, found, &claim, mode);
        }
        for place in self.waiting.clone() {
            self.attempt(store, place, true).await;
        }
    }

    async fn attempt(&mut self, store: &dyn DistributedLock, place: usize, queue: bool) {
        let (claim, mode) = &self.claims[place];
        let claim = Claim {
            queue,
            ..claim.clone()
        };
        let expected = attempt(&self.memory, &claim, *mode, &mut self.tokens[0]).await;
        let found = attempt(store, &claim, *mode, &mut self.tokens[1]).await;
        if expected != found && !self.is_slow() {
            for store in [&self.memory, store] {
                eprintln!("{:#?}", store.inspect_group(&claim.key).await);
            }
        }
        self.check(&expected, &found, &claim, *mode);
        if matches!(expected, Seen::In { .. }) {
            self.waiting.retain(|other| *other != place);
        } else if queue && !self.waiting.contains(&place) {
            self.waiting.push(place);
        }
    }

    /// Everybody who is in and who waits is the same.
    async fn look(&self, store: &dyn DistributedLock) {
        let key = &self.claims[0].0.key;
        let mut seen = Vec::new();
        for store in [&self.memory, store] {
            let group = store.inspect_group(key).await.expect("an answer");
            let members = group.members.iter().map(|m| (m.owner, m.mode, m.holds));
            let waiters = group.waiters.iter().map(|w| (w.waiter.owner, w.mode));
            let (mut members, waiters): (Vec<_>, Vec<_>) = (members.collect(), waiters.collect());
            members.sort_by_key(|(owner, ..)| *owner);
            seen.push((members, waiters, group.limit));
        }
        assert!(
            seen[0] == seen[1] || self.is_slow(),
            "seed {}: {seen:?}",
            self.seed
        );
    }

    /// The replies are the same, unless the history is void.
    fn check(&self, expected: &Seen, found: &Seen, claim: &Claim, mode: Mode) {
        assert!(
            expected == found || self.is_slow(),
            "seed {}: {expected:?} is expected, not {found:?}: {mode:?} {claim:?}",
            self.seed
        );
    }
}

async fn attempt(
    store: &dyn DistributedLock,
    claim: &Claim,
    mode: Mode,
    last: &mut Option<FencingToken>,
) -> Seen {
    let (token, holds, founder) = if mode.is_exclusive() {
        match store.try_acquire(claim).await.expect("an answer") {
            Attempt::Granted(grant) => (grant.token, grant.holds, None),
            Attempt::Busy(busy) => return refused(&busy),
        }
    } else {
        match store
            .try_acquire_shared(claim, mode)
            .await
            .expect("an answer")
        {
            SharedAttempt::Admitted(member) => (member.token, member.holds, Some(member.founder)),
            SharedAttempt::Busy(busy) => return refused(&busy),
            other => panic!("{other:?}"),
        }
    };
    assert!(Some(token) >= *last, "tokens go back");
    let is_new = last.replace(token) != Some(token);
    Seen::In {
        holds,
        is_new,
        founder,
    }
}

fn refused(busy: &lock_core::Busy) -> Seen {
    Seen::Busy {
        is_held: busy.holder.is_some(),
        position: busy.position,
        queued: busy.queued,
    }
}

async fn renew(store: &dyn DistributedLock, claim: &Claim, mode: Mode) -> bool {
    if mode.is_exclusive() {
        let answer = store.renew(claim).await.expect("an answer");
        return matches!(answer, Renewal::Renewed { .. });
    }
    let answer = store.renew_shared(&[(claim.clone(), mode)]).await.remove(0);
    matches!(answer.expect("an answer"), SharedRenewal::Renewed(_))
}
