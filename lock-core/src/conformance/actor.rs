//! Test helpers. An actor is a lock request and the store handle that sends it.

use std::{
    future::Future,
    io::Write,
    panic::Location,
    pin::pin,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::time::timeout;

use super::{PATIENCE, Subject};
use crate::{
    Asker, Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Grant, GroupInfo,
    HoldId, LockClient, LockInfo, LockKey, Mode, OwnerId, Release, Renewal, Ttl,
};

/// A TTL longer than any check takes, so that nothing expires by accident.
pub(super) const LONG: Duration = Duration::from_secs(900);

/// A TTL short enough to wait for its expiry. The store may grant more.
pub(super) const SHORT: Duration = Duration::from_millis(300);

/// A TTL long enough to be renewed in time while many checks share a busy machine.
pub(super) const RENEWABLE: Duration = Duration::from_secs(4);

/// Returns a unique key that contains `name`.
pub(super) fn key(name: &str) -> LockKey {
    LockKey::new(format!("conformance/{name}/{}", HoldId::random())).expect("a valid key")
}

pub(super) fn ttl(length: Duration) -> Ttl {
    Ttl::new(length).expect("a valid TTL")
}

/// A client with its own handle and the default options.
pub(super) async fn client(subject: &dyn Subject) -> LockClient {
    LockClient::new(subject.open().await)
}

impl LockClient {
    /// [`LONG`], or the store's maximum TTL if that is shorter.
    pub(super) fn long(&self) -> Duration {
        LONG.min(self.capabilities().max_ttl.as_duration())
    }
}

#[derive(Clone)]
pub(super) struct Actor {
    pub(super) name: &'static str,
    pub(super) store: Arc<dyn DistributedLock>,
    pub(super) claim: Claim,
}

impl Actor {
    /// A new owner with its own handle, which requests a long lease and does not queue.
    pub(super) async fn open(subject: &dyn Subject, key: &LockKey, name: &'static str) -> Self {
        Self::on(&subject.open().await, key, name)
    }

    /// A new owner on a handle that others use as well.
    pub(super) fn on(store: &Arc<dyn DistributedLock>, key: &LockKey, name: &'static str) -> Self {
        let asker = Asker::this_process(Some(name)).expect("a valid name");
        Self {
            name,
            store: store.clone(),
            claim: Claim {
                key: key.clone(),
                owner: OwnerId::random(),
                hold: HoldId::random(),
                mode: Mode::Exclusive,
                ttl: ttl(LONG).min(store.capabilities().max_ttl),
                queue: false,
                asker: Arc::new(asker),
            },
        }
    }

    /// Another owner on the same handle and key.
    pub(super) fn rival(&self, name: &'static str) -> Self {
        Self::on(&self.store, &self.claim.key, name)
    }

    /// Another hold of the same owner on the same handle.
    pub(super) fn second_hold(&self, name: &'static str) -> Self {
        let mut other = self.rival(name);
        other.claim.owner = self.claim.owner;
        other
    }

    /// The same request through another handle.
    pub(super) async fn on_new_handle(&self, subject: &dyn Subject) -> Self {
        Self {
            store: subject.open().await,
            ..self.clone()
        }
    }

    pub(super) fn with_ttl(mut self, length: Duration) -> Self {
        self.claim.ttl = ttl(length).min(self.capabilities().max_ttl);
        self
    }

    pub(super) fn queueing(mut self) -> Self {
        self.claim.queue = true;
        self
    }

    /// Requests the lock in `mode`.
    pub(super) fn sharing(mut self, mode: Mode) -> Self {
        self.claim.mode = mode;
        self
    }

    pub(super) fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    /// Sends one acquire request, and panics on a store error.
    pub(super) async fn attempt(&self) -> Attempt {
        let attempt = self.store.try_acquire(&self.claim).await;
        attempt.unwrap_or_else(|error| panic!("{}: the attempt failed: {error}", self.name))
    }

    /// Sends one acquire request, and asserts that it is granted.
    pub(super) async fn expect_grant(&self) -> Grant {
        match self.attempt().await {
            Attempt::Granted(grant) => grant,
            Attempt::Busy(busy) => panic!("{} should get the lock: {busy:?}", self.name),
        }
    }

    /// Sends one acquire request, and asserts that the lock is busy.
    pub(super) async fn expect_busy(&self) -> Busy {
        match self.attempt().await {
            Attempt::Busy(busy) => busy,
            Attempt::Granted(grant) => panic!("{} must not get the lock: {grant:?}", self.name),
        }
    }

    /// Sends one acquire request, and asserts that it is queued at `position`.
    pub(super) async fn expect_position(&self, position: u32) {
        let busy = self.expect_busy().await;
        assert_eq!(
            busy.position,
            Some(position),
            "the position of {}",
            self.name
        );
    }

    /// Waits as the client does: for a notification, with a timer in case it is lost.
    pub(super) async fn wait_for_grant(&self) -> Grant {
        self.wait_for_grant_with(Duration::from_secs(1)).await
    }

    /// Waits for the lock, and retries after at most `retry` without a notification.
    pub(super) async fn wait_for_grant_with(&self, retry: Duration) -> Grant {
        assert!(self.claim.queue, "{} has to queue", self.name);
        let start = Instant::now();
        loop {
            let busy = match self.attempt().await {
                Attempt::Granted(grant) => return grant,
                Attempt::Busy(busy) => busy,
            };
            let waited = start.elapsed();
            assert!(
                waited < PATIENCE,
                "{} timed out waiting: {busy:?}",
                self.name
            );
            let pause = busy.remaining.clamp(Duration::from_millis(10), retry);
            let _ = timeout(pause, self.store.wait(&self.claim, &busy)).await;
        }
    }

    pub(super) async fn wait_and_release(&self) -> Grant {
        let grant = self.wait_for_grant().await;
        self.expect_release().await;
        grant
    }

    /// Joins the queue, and closes the handle without canceling the request.
    pub(super) async fn queue_and_crash(self) {
        self.expect_busy().await;
        self.store.close().await.expect("the handle closes");
    }

    /// Makes attempts without queueing until one is granted.
    pub(super) async fn poll_for_grant(&self) -> Grant {
        let start = Instant::now();
        loop {
            let busy = match self.attempt().await {
                Attempt::Granted(grant) => return grant,
                Attempt::Busy(busy) => busy,
            };
            let tried = start.elapsed();
            assert!(
                tried < PATIENCE,
                "{} timed out polling: {busy:?}",
                self.name
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(super) async fn renew(&self) -> Renewal {
        let renewal = self.store.renew(&self.claim).await;
        renewal.unwrap_or_else(|error| panic!("{}: the renewal failed: {error}", self.name))
    }

    /// Renews a shared lock, and asserts that it is still held.
    pub(super) async fn expect_member(&self) -> Grant {
        match self.store.renew(&self.claim).await {
            Ok(Renewal::Renewed {
                grant: Some(membership),
                ..
            }) => membership,
            other => panic!("{} should be a member: {other:?}", self.name),
        }
    }

    /// Renews the lock, asserts that it is still held, and returns the granted TTL.
    pub(super) async fn expect_renewal(&self) -> Ttl {
        match self.renew().await {
            Renewal::Renewed { ttl, .. } => ttl,
            gone => panic!("{} should still hold the lock: {gone:?}", self.name),
        }
    }

    pub(super) async fn release(&self) -> Release {
        let release = self.store.release(&self.claim).await;
        release.unwrap_or_else(|error| panic!("{}: the release failed: {error}", self.name))
    }

    /// Releases the hold, asserts that it existed, and returns the remaining hold count.
    pub(super) async fn expect_release(&self) -> u32 {
        match self.release().await {
            Release::Released { holds } => holds,
            other => panic!("{} should have held the lock: {other:?}", self.name),
        }
    }

    /// Force-releases the lock. A `token` restricts this to the grant with that token.
    pub(super) async fn force_release(&self, token: Option<FencingToken>) -> bool {
        let released = self.store.force_release(&self.claim.key, token).await;
        released.unwrap_or_else(|error| panic!("{}: cannot force-release: {error}", self.name))
    }

    /// Asks the holder to release the lock. A `token` restricts this to the grant with that token.
    pub(super) async fn request_release(&self, token: Option<FencingToken>, reason: &str) -> bool {
        let key = &self.claim.key;
        let asked = self.store.request_release(key, token, reason).await;
        asked.unwrap_or_else(|error| panic!("{}: cannot request a release: {error}", self.name))
    }

    /// Renews the lock, and returns the reason of the pending release request, if any.
    pub(super) async fn release_request(&self) -> Option<String> {
        match self.renew().await {
            Renewal::Renewed { revocation, .. } => revocation.map(|reason| reason.to_string()),
            gone => panic!("{} should still hold the lock: {gone:?}", self.name),
        }
    }

    /// Returns `None` if the lock is not in use.
    pub(super) async fn inspect(&self) -> Option<LockInfo> {
        let info = self.store.inspect(&self.claim.key).await;
        info.unwrap_or_else(|error| panic!("{}: cannot inspect: {error}", self.name))
    }

    pub(super) async fn expect_in_use(&self) -> LockInfo {
        let info = self.inspect().await;
        info.unwrap_or_else(|| panic!("{} should see a lock in use", self.name))
    }

    /// All holders and waiters of the lock.
    pub(super) async fn inspect_group(&self) -> GroupInfo {
        let group = self.store.inspect_group(&self.claim.key).await;
        group.unwrap_or_else(|error| panic!("{}: cannot inspect: {error}", self.name))
    }
}

/// Polls `condition` until it is true, and panics with `what` after [`PATIENCE`].
pub(super) async fn until<F: Future<Output = bool>>(what: &str, condition: impl Fn() -> F) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < PATIENCE, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Asserts that a lease of `ttl`, requested at `sent`, has not expired early.
///
/// A tolerance of 0.1% plus 1 ms allows for clock drift.
pub(super) fn assert_not_early(sent: Instant, ttl: Ttl) {
    let (ran, ttl) = (sent.elapsed(), ttl.as_duration());
    let least = ttl.saturating_sub(ttl / 1000 + Duration::from_millis(1));
    assert!(ran >= least, "a lease of {ttl:?} expired after {ran:?}");
}

/// Measures the longest time for which the machine stalled.
///
/// A watchdog that cannot run loses its locks, which is not the store's fault.
pub(super) struct Stalls {
    ticks: Arc<Mutex<Ticks>>,
    repeats: u32,
}

struct Ticks {
    last: Instant,
    longest_gap: Duration,
}

impl Ticks {
    fn tick(&mut self) -> &mut Duration {
        self.longest_gap = self.longest_gap.max(self.last.elapsed());
        self.last = Instant::now();
        &mut self.longest_gap
    }
}

impl Stalls {
    pub(super) fn watch() -> Self {
        let ticks = Arc::new(Mutex::new(Ticks {
            last: Instant::now(),
            longest_gap: Duration::ZERO,
        }));
        let watched = Arc::downgrade(&ticks);
        std::thread::spawn(move || {
            while let Some(ticks) = watched.upgrade() {
                ticks.lock().tick();
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        Self { ticks, repeats: 0 }
    }

    /// Returns the tolerance for time limits: the longest stall, plus one second for scheduling delays.
    pub(super) fn allowance(&self) -> Duration {
        *self.ticks.lock().tick() + Duration::from_secs(1)
    }

    /// Lets the caller repeat a check whose lease of `ttl` has expired, and reports that.
    ///
    /// Panics if the machine has not stalled for half of `ttl` since the last repeat, or after three repeats.
    #[track_caller]
    pub(super) fn allow_repeat(&mut self, ttl: Duration) {
        let stall = std::mem::take(self.ticks.lock().tick());
        let report = format!("a lease of {ttl:?} was lost; the longest stall was {stall:?}");
        assert!(stall >= ttl / 2 && self.repeats < 3, "{report}");
        self.repeats += 1;
        // The test harness captures `eprintln!`, and shows it only after a failure.
        writeln!(
            std::io::stderr(),
            "{}: repeating: {report}",
            Location::caller()
        )
        .ok();
    }
}

/// Polls `future` at most `polls` times and drops it. Returns its output if it completed.
pub(super) async fn poll_times<F: Future>(future: F, polls: usize) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut left = polls;
    std::future::poll_fn(move |context| {
        if left > 0 {
            left -= 1;
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready(Some(output));
            }
        }
        if left == 0 {
            return Poll::Ready(None);
        }
        Poll::Pending
    })
    .await
}
