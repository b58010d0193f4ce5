//! A model test for exclusive locks: runs random histories on a store and on `MemoryLock`, and compares the replies.

use std::{
    future::Future,
    io::{self, Write},
    sync::Arc,
    thread,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use lock_core::{
    Asker, Attempt, Claim, DistributedLock, HoldId, LockInfo, LockKey, MemoryLock, Mode, OwnerId,
    Release, Renewal, StoreError, Ttl,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::Instant;

/// How a store hands a free lock over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// The store reserves the lock until the first waiter retries, as `MemoryLock` does. The test retries within a few
    /// steps.
    Reserves,
    /// The store grants the lock to the first waiter directly. The test retries immediately, so that both stores agree.
    Grants,
}

/// Compares the replies in `histories` random histories of 80 steps with those of `MemoryLock` (contract clauses 1 to
/// 4, 7 and 8). `store` and `other` are handles of the same store. Each hold always acquires through the same handle,
/// and other requests use either.
///
/// `at_once` histories run concurrently. Use many if the store delays requests to batch them, and one if it serializes
/// writes, so that no waiter is silent for long.
///
/// A history is void if a free lock stays reserved for more than 1.5 s, because the two stores' claim windows end at
/// different times.
///
/// # Panics
///
/// On the first reply that differs, with the seed of its history.
pub async fn compare(
    store: &dyn DistributedLock,
    other: &dyn DistributedLock,
    handover: Handover,
    histories: u64,
    at_once: usize,
) {
    play(histories, at_once, async |seed| {
        let mut history = History::new(seed, handover);
        for _ in 0..80 {
            if !history.step(store, other).await {
                return false;
            }
        }
        true
    })
    .await;
}

/// The environment variable with the first seed. The default is 0.
pub const FIRST_SEED: &str = "DISTLOCK_TEST_FIRST_SEED";
/// The environment variable that overrides each test's number of histories.
const HISTORIES: &str = "DISTLOCK_TEST_HISTORIES";

/// Reads a number from an environment variable, if that is set.
///
/// # Panics
///
/// When it is no number.
pub fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|error| panic!("{name}: {error}")),
    )
}

/// Runs a history for each of `count` seeds, `at_once` at a time. `play` returns `false` if its history stalled and is
/// void. While at least half are void, those are repeated with less concurrency. Each round reports its void histories,
/// even if the test passes.
///
/// # Panics
///
/// When half of the histories are still void after several minutes.
pub(crate) async fn play(count: u64, mut at_once: usize, play: impl AsyncFn(u64) -> bool) {
    let first = number_from_env(FIRST_SEED).unwrap_or(0);
    let count = number_from_env(HISTORIES).unwrap_or(count);
    let end = Instant::now() + Duration::from_secs(240.max(4 * count));
    let mut seeds: Vec<u64> = (first..first + count).collect();
    loop {
        let played = stream::iter(seeds).map(async |seed| (seed, play(seed).await));
        let played: Vec<_> = played.buffer_unordered(at_once).collect().await;
        let slow = played.into_iter().filter(|(_, counts)| !counts);
        seeds = slow.map(|(seed, _)| seed).collect();
        let is_enough = seeds.len() as u64 * 2 < count;
        report_void(&seeds, count, !is_enough);
        if is_enough {
            return;
        }
        assert!(
            Instant::now() < end,
            "the machine is too slow for {} of {count} histories",
            seeds.len()
        );
        at_once = at_once.div_ceil(2);
    }
}

fn report_void(seeds: &[u64], count: u64, will_repeat: bool) {
    let test = thread::current();
    let test = test.name().unwrap_or("model");
    let detail = match seeds {
        [] => String::new(),
        _ if will_repeat => format!("; repeating seeds {seeds:?}"),
        _ => format!("; seeds {seeds:?} were not checked to the end"),
    };
    let line = format!(
        "{test}: {} of {count} histories void{detail}\n",
        seeds.len()
    );
    // The test harness captures `eprintln!`, and shows it only after a failure.
    let _ = io::stderr().write_all(line.as_bytes());
}

/// A reply without its times and token values, which differ between stores.
#[derive(Debug, PartialEq)]
enum Reply {
    Granted {
        holds: u32,
        same_token: bool,
    },
    Busy {
        holder: Option<OwnerId>,
        holds: u32,
        position: Option<u32>,
        queued: u32,
    },
    Renewed {
        revocation: Option<Arc<str>>,
    },
    Gone {
        taken_over: bool,
    },
    Release(Release),
    ForceReleased(bool),
    ReleaseRequested(bool),
    Info(Option<(Option<OwnerId>, u32, Vec<OwnerId>)>),
}

/// The state of one random history, including its reference store.
struct History {
    seed: u64,
    random: StdRng,
    /// The earliest time since which the lock may have been reserved for the first waiter.
    free_since: Option<Instant>,
    handover: Handover,
    memory: MemoryLock,
    key: LockKey,
    owners: Vec<OwnerId>,
    holds: Vec<HoldId>,
    asker: Arc<Asker>,
    /// The claims in the queue.
    queueing: Vec<Claim>,
    /// The last tokens, of the reference and of the store.
    tokens: (u64, u64),
}

impl History {
    fn new(seed: u64, handover: Handover) -> Self {
        Self {
            seed,
            random: StdRng::seed_from_u64(seed),
            free_since: None,
            handover,
            memory: MemoryLock::new(),
            key: LockKey::new(format!("model {seed} {}", HoldId::random())).expect("a valid key"),
            owners: (0..3).map(|_| OwnerId::random()).collect(),
            holds: (0..8).map(|_| HoldId::random()).collect(),
            asker: Arc::new(Asker::this_process(None).expect("a valid asker")),
            queueing: Vec::new(),
            tokens: (0, 0),
        }
    }

    /// Sends one random request to both stores. Returns `false` if the history is void.
    async fn step(&mut self, store: &dyn DistributedLock, other: &dyn DistributedLock) -> bool {
        // This step may free the lock.
        self.free_since.get_or_insert_with(Instant::now);
        let claim = self.claim();
        let stores = [store, other];
        let store = stores[usize::from(self.random.random_bool(0.5))];
        let key = &claim.key;
        let (expected, found) = match self.random.random_range(0..100) {
            0..45 => self.attempt(stores, &claim).await,
            45..80 => {
                let claim = self.maybe_forge_owner(&claim);
                (
                    self.memory.release(&claim).await.map(Reply::Release),
                    store.release(&claim).await.map(Reply::Release),
                )
            }
            80..90 => {
                let claim = self.maybe_forge_owner(&claim);
                // Seldom use `renew_all`, because it may wait for a batch to fill.
                let renewed = if self.random.random_bool(0.1) {
                    store
                        .renew_all(std::slice::from_ref(&claim))
                        .await
                        .remove(0)
                } else {
                    store.renew(&claim).await
                };
                let expected = self.memory.renew(&claim).await;
                (expected.map(renewal), renewed.map(renewal))
            }
            90..93 => (
                self.memory
                    .force_release(key, None)
                    .await
                    .map(Reply::ForceReleased),
                store
                    .force_release(key, None)
                    .await
                    .map(Reply::ForceReleased),
            ),
            93..95 => {
                let reason = self.random.random_range(0..100).to_string();
                let asked = self.memory.request_release(key, None, &reason).await;
                (
                    asked.map(Reply::ReleaseRequested),
                    store
                        .request_release(key, None, &reason)
                        .await
                        .map(Reply::ReleaseRequested),
                )
            }
            _ => (
                self.memory.inspect(key).await.map(info),
                store.inspect(key).await.map(info),
            ),
        };
        if !self.compare_replies(claim, expected, found) {
            return false;
        }
        if self.handover == Handover::Grants || self.random.random_bool(0.5) {
            for claim in self.next_claims().await {
                let (expected, found) = self.attempt(stores, &claim).await;
                if !self.compare_replies(claim, expected, found) {
                    return false;
                }
            }
        }
        if self.next_claims().await.is_empty() {
            self.free_since = None;
        }
        true
    }

    fn claim(&mut self) -> Claim {
        let hold = self.random.random_range(0..self.holds.len());
        Claim {
            key: self.key.clone(),
            owner: self.owners[hold % self.owners.len()],
            hold: self.holds[hold],
            mode: Mode::Exclusive,
            ttl: Ttl::from_millis(600_000).expect("a valid TTL"),
            queue: self.random.random_bool(0.7),
            asker: self.asker.clone(),
        }
    }

    /// Copies the claim. One copy in ten gets a different owner with the same hold ID.
    fn maybe_forge_owner(&mut self, claim: &Claim) -> Claim {
        let mut claim = claim.clone();
        if self.random.random_bool(0.1) {
            claim.owner = OwnerId::random();
        }
        claim
    }

    async fn attempt(
        &mut self,
        stores: [&dyn DistributedLock; 2],
        claim: &Claim,
    ) -> (Result<Reply, StoreError>, Result<Reply, StoreError>) {
        let hold = self.holds.iter().position(|hold| *hold == claim.hold);
        let store = stores[hold.unwrap_or(0) % 2];
        let (expected, found) = (&mut self.tokens.0, &mut self.tokens.1);
        (
            attempt_reply(self.memory.try_acquire(claim), expected).await,
            attempt_reply(store.try_acquire(claim), found).await,
        )
    }

    /// Asserts that the replies are equal, and tracks the queue. Returns `false` if the history is void.
    fn compare_replies(
        &mut self,
        claim: Claim,
        expected: Result<Reply, StoreError>,
        found: Result<Reply, StoreError>,
    ) -> bool {
        let window = Duration::from_millis(1500);
        if self
            .free_since
            .is_some_and(|since| since.elapsed() > window)
        {
            return false;
        }
        let expected = expected.expect("memory does not fail");
        let found = found.expect("the server does not fail");
        assert_eq!(expected, found, "seed {}: {claim:?}", self.seed);
        match expected {
            Reply::Granted { .. }
            | Reply::Release(Release::Released { .. } | Release::Withdrawn) => {
                let id = (claim.owner, claim.hold);
                self.queueing
                    .retain(|other| (other.owner, other.hold) != id);
            }
            Reply::Busy { .. } if claim.queue && !self.is_queueing(&claim) => {
                self.queueing.push(claim);
            }
            _ => {}
        }
        true
    }

    fn is_queueing(&self, claim: &Claim) -> bool {
        self.queueing.iter().any(|other| other.hold == claim.hold)
    }

    /// If the lock is free, returns the queued claims of the first waiter's owner.
    async fn next_claims(&self) -> Vec<Claim> {
        match self.memory.inspect(&self.key).await {
            Ok(Some(info)) if info.holder.is_none() => {
                let next = info.waiters[0].owner;
                let claims = self.queueing.iter().filter(|claim| claim.owner == next);
                claims.cloned().collect()
            }
            _ => Vec::new(),
        }
    }
}

async fn attempt_reply(
    reply: impl Future<Output = Result<Attempt, StoreError>>,
    last: &mut u64,
) -> Result<Reply, StoreError> {
    Ok(match reply.await? {
        Attempt::Granted(grant) => {
            let token = grant.token.as_u64();
            assert!(token >= *last, "the token decreased");
            let same_token = token == *last;
            *last = token;
            Reply::Granted {
                holds: grant.holds,
                same_token,
            }
        }
        Attempt::Busy(busy) => Reply::Busy {
            holder: busy.holder.as_ref().map(|holder| holder.owner),
            holds: busy.holder.map_or(0, |holder| holder.holds),
            position: busy.position,
            queued: busy.queued,
        },
    })
}

fn renewal(reply: Renewal) -> Reply {
    match reply {
        Renewal::Renewed { revocation, .. } => Reply::Renewed { revocation },
        Renewal::Gone { taken_over } => Reply::Gone { taken_over },
    }
}

fn info(reply: Option<LockInfo>) -> Reply {
    Reply::Info(reply.map(|info| {
        let holder = info.holder.as_ref().map(|holder| holder.owner);
        let waiters = info.waiters.iter().map(|waiter| waiter.owner).collect();
        (
            holder,
            info.holder.map_or(0, |holder| holder.holds),
            waiters,
        )
    }))
}
