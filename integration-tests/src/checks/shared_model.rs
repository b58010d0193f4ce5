//! A model test for read-write locks and semaphores: runs random histories on a store and on `MemoryLock`, and compares
//! the replies.

use std::{
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{
    Asker, Attempt, Claim, DistributedLock, FencingToken, HoldId, LockKey, MemoryLock, Mode,
    OwnerId, Release, Renewal, StoreErrorKind, Ticket, Ttl,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{claims::eventually, model::play};

/// The shortest lease that a history lets expire.
const SHORT_LEASE: Duration = Duration::from_millis(300);

/// A token difference that clock-based tokens cannot reach during a test.
const LARGE_DISTANCE: i64 = 1 << 40;

/// Compares the replies in `histories` random histories of 60 steps, `at_once` at a time.
///
/// All waiters retry after each step, so the store's kind of handover does not matter. A history is void if they retry
/// too late: after two seconds of silence, one store may have expired a waiter that the other still has.
///
/// In every fourth history, a lease expires. A store that can be a voter also gets the requests that a majority sends
/// to its voters.
///
/// # Panics
///
/// On the first reply that differs, with the seed of its history.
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
            history.compare_groups(store).await;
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
    let token = FencingToken::new(1).expect("a nonzero value");
    match store
        .composition()
        .try_acquire_above(&claim.with_mode(mode), token)
        .await
    {
        Err(error) if error.kind() == StoreErrorKind::NotSupported => false,
        attempt => attempt.map(|_| true).expect("a reply"),
    }
}

/// A reply without its times and token values, which differ between stores.
#[derive(Debug, PartialEq)]
enum Reply {
    Granted {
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
    Removed(bool),
    LimitSet,
}

struct History {
    seed: u64,
    random: StdRng,
    memory: MemoryLock,
    claims: Vec<(Claim, Mode)>,
    /// The indices of the queued claims, in queue order.
    waiting: Vec<usize>,
    /// The last tokens, of the reference and of the store.
    tokens: [Option<FencingToken>; 2],
    /// When the previous step began: every waiter has tried again since then.
    previous: Instant,
    /// The earliest expiry of a short lease, while the comparison needs both stores to have that lease.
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
                mode: Mode::Exclusive,
                ttl: Ttl::from_millis(600_000).expect("a valid TTL"),
                queue: true,
                asker: asker.clone(),
            };
            let limit = NonZeroU32::new(4).expect("a nonzero value");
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

    /// Admits a new owner with a short lease, possibly queues a waiter, and lets the lease expire. Returns `false` if
    /// the lock does not admit that owner now.
    async fn expire(&mut self, store: &dyn DistributedLock) -> bool {
        if !self.waiting.is_empty() {
            return false;
        }
        let lease = SHORT_LEASE.max(store.capabilities().min_ttl.as_duration());
        let (claim, mode) = self.claims[self.random.random_range(0..self.claims.len())].clone();
        let claim = Claim {
            owner: OwnerId::random(),
            hold: HoldId::random(),
            ttl: Ttl::new(lease).expect("a valid TTL"),
            queue: false,
            ..claim
        };
        self.short_lease_ends = Some(Instant::now() + lease);
        let expected = attempt(&self.memory, &claim, mode, None, &mut self.tokens[0]).await;
        let found = attempt(store, &claim, mode, None, &mut self.tokens[1]).await;
        self.check(&expected, &found, &claim, mode);
        let is_admitted = matches!(expected, Reply::Granted { .. });
        // During a longer lease, the silent waiter would expire too.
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
                let group = store.inspect_group(&claim.key).await.expect("a reply");
                group.members.iter().all(|it| it.owner != claim.owner)
            })
            .await;
        }
        if self.waiting.is_empty() {
            self.previous = Instant::now();
        }
        let is_renewed = renew(store, &claim, mode).await;
        assert!(
            !is_renewed,
            "seed {}: an expired lease was renewed",
            self.seed
        );
        self.retry_waiters(store).await;
        self.compare_groups(store).await;
        true
    }

    /// Gives the current grant another ticket, as a majority does for a restored vote.
    async fn replace_ticket(&mut self, store: &dyn DistributedLock, claim: &Claim) {
        let distance = [-3, LARGE_DISTANCE][self.random.random_range(0..2)];
        let info = self.memory.inspect(&claim.key).await.expect("a reply");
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
            let replaced = store.composition().replace_ticket(current, &ticket).await;
            replaced.expect("a reply");
            *last = Some(token);
        }
    }

    async fn step(&mut self, store: &dyn DistributedLock) {
        let place = self.random.random_range(0..self.claims.len());
        let (claim, mode) = self.claims[place].clone();
        let memory = self.memory.handle();
        let stores: [&dyn DistributedLock; 2] = [&memory, store];
        let mut replies = Vec::new();
        match self.random.random_range(0..100) {
            0..3 if self.is_voter => self.replace_ticket(store, &claim).await,
            3..18 if self.is_voter => {
                let distance =
                    [-3, 0, LARGE_DISTANCE, LARGE_DISTANCE][self.random.random_range(0..4)];
                self.attempt(store, place, false, Some(distance)).await;
            }
            0..45 => {
                let queue = self.random.random_bool(0.7);
                self.attempt(store, place, queue, None).await;
            }
            45..78 => {
                for store in stores {
                    let reply = store.release(&claim.with_mode(mode)).await;
                    replies.push(Reply::Released(reply.expect("a reply")));
                }
                self.waiting.retain(|other| *other != place);
            }
            78..88 => {
                // Sometimes renew as a reader, which downgrades an exclusive hold.
                let mode = if self.random.random_bool(0.3) {
                    Mode::READ
                } else {
                    mode
                };
                for store in stores {
                    replies.push(Reply::Renewed(renew(store, &claim, mode).await));
                }
                if replies[0] == Reply::Renewed(true) {
                    self.claims[place].1 = mode;
                }
            }
            88..92 => {
                let limit = NonZeroU32::new(self.random.random_range(0..7));
                for store in stores {
                    store.set_limit(&claim.key, limit).await.expect("a reply");
                    replies.push(Reply::LimitSet);
                }
            }
            92..96 => {
                for store in stores {
                    let removed = store.remove_member(&claim.key, claim.owner).await;
                    replies.push(Reply::Removed(removed.expect("a reply")));
                }
            }
            _ => {
                // Pass no token, the last token, or a token that was never granted.
                let distance =
                    [None, Some(0), Some(LARGE_DISTANCE)][self.random.random_range(0..3)];
                for (store, last) in stores.into_iter().zip(self.tokens) {
                    let token = distance.and_then(|distance| shifted(last, distance));
                    let ended = store.force_release(&claim.key, token).await;
                    replies.push(Reply::Removed(ended.expect("a reply")));
                }
            }
        }
        if let [expected, found] = &replies[..] {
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

    /// If a reader is followed in the queue by its owner's upgrade, etcd grants both in one step (`is_member` in
    /// lock-etcd), but the reference takes two. So both retry once before their replies are compared.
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

    /// Sends an acquire to both stores and compares the replies. `above` simulates a grant by other voters, with a
    /// token at that distance from the last one.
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
        if matches!(expected, Reply::Granted { .. }) {
            self.waiting.retain(|other| *other != place);
        } else if queue && !self.waiting.contains(&place) {
            self.waiting.push(place);
        }
    }

    /// Asserts that both stores have the same members, waiters and limit, unless the history is void.
    async fn compare_groups(&self, store: &dyn DistributedLock) {
        let key = &self.claims[0].0.key;
        let mut replies = Vec::new();
        for store in [&self.memory, store] {
            let group = store.inspect_group(key).await.expect("a reply");
            let members = group.members.iter().map(|m| (m.owner, m.mode, m.holds));
            let waiters = group.waiters.iter().map(|w| (w.waiter.owner, w.mode));
            let (mut members, waiters): (Vec<_>, Vec<_>) = (members.collect(), waiters.collect());
            members.sort_by_key(|(owner, ..)| *owner);
            replies.push((members, waiters, group.limit));
        }
        assert!(
            replies[0] == replies[1] || self.is_slow(),
            "seed {}: {replies:?}",
            self.seed
        );
    }

    /// Asserts that the replies are equal, unless the history is void.
    fn check(&self, expected: &Reply, found: &Reply, claim: &Claim, mode: Mode) {
        assert!(
            expected == found || self.is_slow(),
            "seed {}: expected {expected:?}, got {found:?}: {mode:?} {claim:?}",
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
) -> Reply {
    let given = above.and_then(|distance| shifted(*last, distance));
    let claim = &claim.with_mode(mode);
    let attempt = match given {
        Some(given) => store.composition().try_acquire_above(claim, given).await,
        None => store.try_acquire(claim).await,
    };
    let (token, holds, founder) = match attempt.expect("a reply") {
        Attempt::Granted(grant) => (grant.token, grant.holds, grant.founder),
        Attempt::Busy(busy) => return busy_reply(&busy),
    };
    assert!(Some(token) >= *last, "the token decreased");
    let is_new = last.replace(token) != Some(token);
    Reply::Granted {
        holds,
        is_new,
        has_given_token: given == Some(token),
        founder,
    }
}

fn busy_reply(busy: &lock_core::Busy) -> Reply {
    Reply::Busy {
        is_held: busy.holder.is_some(),
        position: busy.position,
        queued: busy.queued,
    }
}

async fn renew(store: &dyn DistributedLock, claim: &Claim, mode: Mode) -> bool {
    if mode.is_exclusive() {
        let reply = store.renew(claim).await.expect("a reply");
        return matches!(reply, Renewal::Renewed { .. });
    }
    let reply = store.renew_all(&[claim.with_mode(mode)]).await.remove(0);
    matches!(
        reply.expect("a reply"),
        Renewal::Renewed { grant: Some(_), .. }
    )
}
