//! The same random history of readers, writers and users of permits, against the store in memory and
//! another one.

use std::{
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{
    Asker, Attempt, Claim, DistributedLock, FencingToken, HoldId, LockKey, MemoryLock, Mode,
    OwnerId, Release, Renewal, SharedAttempt, SharedRenewal, StoreErrorKind, Ticket, Ttl,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{claims::eventually, model::play};

/// The shortest lease that a history lets expire.
const SHORT_LEASE: Duration = Duration::from_millis(300);

/// A distance between two tokens that no clock covers during a test.
const FAR: i64 = 1 << 40;

/// Compares the replies of `histories` random histories of 60 steps, `at_once` of them side by side.
///
/// Whoever waits tries again after each step, so it makes no difference how a store hands a lock over.
/// A history in which that takes too long is void, whatever its answers are: a store may take the waiters for
/// dead, after two seconds of silence, and the other not.
///
/// In every fourth history, a lease expires. A store that can be a voter also gets the requests of a majority.
///
/// # Panics
///
/// On the first answer that differs, with the seed of its history.
pub async fn compare(store: &dyn DistributedLock, histories: u64, at_once: usize) {
    let is_voter = can_vote(store).await;
    play(histories, at_once, async |seed| {
        let mut history = History::new(seed, is_voter);
        let mut needs_expiry = seed % 4 == 0;
        for step in 0..60 {
            if needs_expiry && step >= seed % 40 {
                needs_expiry = !history.expire(store).await;
                if history.is_slow() {
                    return false;
                }
            }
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

async fn can_vote(store: &dyn DistributedLock) -> bool {
    let (claim, mode) = History::new(0, false).claims.remove(0);
    let token = FencingToken::new(1).expect("it is not 0");
    match store.try_acquire_above(&claim, mode, token).await {
        Err(error) if error.kind() == StoreErrorKind::NotSupported => false,
        attempt => attempt.map(|_| true).expect("an answer"),
    }
}

/// What can be compared: everything but times and the numbers of tokens.
#[derive(Debug, PartialEq)]
enum Seen {
    In {
        holds: u32,
        is_new: bool,
        has_given_token: bool,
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
    /// When a short lease may end that both stores must still have.
    short_lease_ends: Option<Instant>,
    is_voter: bool,
}

impl History {
    fn new(seed: u64, is_voter: bool) -> Self {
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
            short_lease_ends: None,
            is_voter,
            random,
        }
    }

    fn is_slow(&self) -> bool {
        self.previous.elapsed() > Duration::from_millis(1900)
            || self
                .short_lease_ends
                .is_some_and(|end| Instant::now() >= end)
    }

    /// Lets a new owner's lease expire, beside the other members and before a waiter. Returns `false` if the lock
    /// does not admit that owner now.
    async fn expire(&mut self, store: &dyn DistributedLock) -> bool {
        if !self.waiting.is_empty() {
            return false;
        }
        let lease = SHORT_LEASE.max(store.capabilities().min_ttl.as_duration());
        let (claim, mode) = self.claims[self.random.random_range(0..self.claims.len())].clone();
        let claim = Claim {
            owner: OwnerId::random(),
            hold: HoldId::random(),
            ttl: Ttl::new(lease).expect("a valid ttl"),
            queue: false,
            ..claim
        };
        self.short_lease_ends = Some(Instant::now() + lease);
        let expected = attempt(&self.memory, &claim, mode, None, &mut self.tokens[0]).await;
        let found = attempt(store, &claim, mode, None, &mut self.tokens[1]).await;
        self.check(&expected, &found, &claim, mode);
        let is_admitted = matches!(expected, Seen::In { .. });
        // A waiter that is silent for a longer lease would count as dead.
        if is_admitted && lease == SHORT_LEASE {
            let place = self.random.random_range(0..self.claims.len());
            self.attempt(store, place, true, None).await;
        }
        if self.is_slow() {
            return false;
        }
        self.short_lease_ends = None;
        if !is_admitted {
            return false;
        }
        for store in [&self.memory, store] {
            eventually("the lease expires", async || {
                let group = store.inspect_group(&claim.key).await.expect("an answer");
                group.members.iter().all(|it| it.owner != claim.owner)
            })
            .await;
        }
        if self.waiting.is_empty() {
            self.previous = Instant::now();
        }
        let is_renewed = renew(store, &claim, mode).await;
        assert!(!is_renewed, "seed {}: an expired lease", self.seed);
        self.retry_waiters(store).await;
        self.look(store).await;
        true
    }

    /// Gives the current grant another ticket, as a majority does for a restored vote.
    async fn replace_ticket(&mut self, store: &dyn DistributedLock, claim: &Claim) {
        let distance = [-3, FAR][self.random.random_range(0..2)];
        let info = self.memory.inspect(&claim.key).await.expect("an answer");
        let owner = match info.and_then(|info| info.holder) {
            Some(holder) if holder.owner == OwnerId::GROUP => claim.owner,
            Some(holder) => holder.owner,
            None => return,
        };
        for (store, last) in [&self.memory, store].into_iter().zip(&mut self.tokens) {
            let (Some(current), Some(token)) = (*last, shifted(*last, distance)) else {
                continue;
            };
            let key = claim.key.clone();
            let ticket = Ticket { key, token, owner };
            let replaced = store.replace_ticket(current, &ticket).await;
            replaced.expect("an answer");
            *last = Some(token);
        }
    }

    async fn step(&mut self, store: &dyn DistributedLock) {
        let place = self.random.random_range(0..self.claims.len());
        let (claim, mode) = self.claims[place].clone();
        let memory = self.memory.handle();
        let stores: [&dyn DistributedLock; 2] = [&memory, store];
        let mut seen = Vec::new();
        match self.random.random_range(0..100) {
            0..3 if self.is_voter => self.replace_ticket(store, &claim).await,
            3..18 if self.is_voter => {
                let distance = [-3, 0, FAR, FAR][self.random.random_range(0..4)];
                self.attempt(store, place, false, Some(distance)).await;
            }
            0..45 => {
                let queue = self.random.random_bool(0.7);
                self.attempt(store, place, queue, None).await;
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
            92..96 => {
                for store in stores {
                    let removed = store.remove_member(&claim.key, claim.owner).await;
                    seen.push(Seen::Ended(removed.expect("an answer")));
                }
            }
            _ => {
                // It names no grant, the last one, or one that does not exist.
                let distance = [None, Some(0), Some(FAR)][self.random.random_range(0..3)];
                for (store, last) in stores.into_iter().zip(self.tokens) {
                    let token = distance.and_then(|distance| shifted(last, distance));
                    let ended = store.force_release(&claim.key, token).await;
                    seen.push(Seen::Ended(ended.expect("an answer")));
                }
            }
        }
        if let [expected, found] = &seen[..] {
            self.check(expected, found, &claim, mode);
        }
        self.retry_waiters(store).await;
    }

    async fn retry_waiters(&mut self, store: &dyn DistributedLock) {
        let waiting = self.waiting.clone();
        for (index, place) in waiting.iter().enumerate() {
            if let Some(next) = waiting.get(index + 1) {
                self.hand_over_to_upgrade(store, [*place, *next]).await;
            }
            self.attempt(store, *place, true, None).await;
        }
    }

    /// etcd hands a lock to a reader and to its owner's upgrade behind it in one step (`is_member` in lock-etcd), and
    /// the reference in two. So the replies to such neighbors are compared once both have tried.
    async fn hand_over_to_upgrade(&mut self, store: &dyn DistributedLock, places: [usize; 2]) {
        let [first, second] = places.map(|place| &self.claims[place]);
        if first.0.owner != second.0.owner || first.1.is_exclusive() || !second.1.is_exclusive() {
            return;
        }
        for (store, last) in [&self.memory, store].into_iter().zip(&mut self.tokens) {
            for (claim, mode) in [first, second] {
                attempt(store, claim, *mode, None, last).await;
            }
        }
    }

    /// With `above`, other stores have granted the lock with a token at that distance from the last one.
    async fn attempt(
        &mut self,
        store: &dyn DistributedLock,
        place: usize,
        queue: bool,
        above: Option<i64>,
    ) {
        let (claim, mode) = &self.claims[place];
        let claim = Claim {
            queue,
            ..claim.clone()
        };
        let expected = attempt(&self.memory, &claim, *mode, above, &mut self.tokens[0]).await;
        let found = attempt(store, &claim, *mode, above, &mut self.tokens[1]).await;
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

fn shifted(token: Option<FencingToken>, distance: i64) -> Option<FencingToken> {
    FencingToken::new(token?.as_u64().checked_add_signed(distance)?)
}

async fn attempt(
    store: &dyn DistributedLock,
    claim: &Claim,
    mode: Mode,
    above: Option<i64>,
    last: &mut Option<FencingToken>,
) -> Seen {
    let given = above.and_then(|distance| shifted(*last, distance));
    let (token, holds, founder) = if mode.is_exclusive() && given.is_none() {
        match store.try_acquire(claim).await.expect("an answer") {
            Attempt::Granted(grant) => (grant.token, grant.holds, None),
            Attempt::Busy(busy) => return refused(&busy),
        }
    } else {
        let attempt = match given {
            Some(given) => store.try_acquire_above(claim, mode, given).await,
            None => store.try_acquire_shared(claim, mode).await,
        };
        match attempt.expect("an answer") {
            SharedAttempt::Admitted(member) => {
                let founder = (!mode.is_exclusive()).then_some(member.founder);
                (member.token, member.holds, founder)
            }
            SharedAttempt::Busy(busy) => return refused(&busy),
            other => panic!("{other:?}"),
        }
    };
    assert!(Some(token) >= *last, "tokens go back");
    let is_new = last.replace(token) != Some(token);
    Seen::In {
        holds,
        is_new,
        has_given_token: given == Some(token),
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
