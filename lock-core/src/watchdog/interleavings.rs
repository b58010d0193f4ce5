//! Tests the watchdog against concurrent guards, under many thread interleavings.
//!
//! [`shuttle`] replaces the threads and schedules them at random. The clock is frozen, so only a notification can wake
//! a thread, and a missed wakeup shows as a deadlock.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::{BoxFuture, pending, ready};
use parking_lot::Mutex;
use shuttle::{
    future::{block_on, yield_now},
    thread,
};
use tokio::sync::Notify;

use super::{Watchdog, Withdrawal, driver::rounds};
use crate::{
    Asker, Attempt, Busy, Capabilities, Claim, Clock, DistributedLock, Durability, FencingToken,
    HoldId, LockInfo, LockKey, LockPage, LostReason, Mode, Moment, OwnerId, Page, Release, Renewal,
    StoreError, TokenSource, Ttl,
    admission::{Admission, Limits},
    metrics::Metrics,
    watchdog::held::{GrantInfo, Held, HoldOptions, LeaseStart},
};

/// How many interleavings each test tries.
const INTERLEAVINGS: usize = 2_000;

const TTL: Ttl = match Ttl::from_millis(30_000) {
    Ok(ttl) => ttl,
    Err(_) => panic!("a valid ttl"),
};

const NOW: Moment = Moment::from_nanos(1_000_000_000_000);

/// Runs each of `guards` on its own thread, beside a watchdog that stops after them.
fn check_interleavings(guards: &[fn(&Fixture)]) {
    // The runtime is never driven, so its timers never fire.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime");
    let _inside = runtime.enter();
    let guards = guards.to_vec();
    shuttle::check_random(
        move || {
            let fixture = Arc::new(Fixture::new());
            let shared = fixture.watchdog.shared.clone();
            let watchdog = thread::spawn(move || block_on(rounds(&shared)));
            let guards: Vec<_> = guards
                .iter()
                .map(|guard| {
                    let (guard, fixture) = (*guard, fixture.clone());
                    thread::spawn(move || guard(&fixture))
                })
                .collect();
            for guard in guards {
                guard.join().expect("no panic");
            }
            let store = fixture.store.clone();
            drop(fixture);
            watchdog.join().expect("no panic");
            store.assert_settled();
        },
        INTERLEAVINGS,
    );
}

/// Every lock is renewed, even if the watchdog was asleep when it was granted.
#[test]
fn watch_wakes_watchdog_for_due_renewal() {
    fn guard(fixture: &Fixture) {
        let held = fixture.hold(TTL.as_duration() / 2);
        block_on(fixture.store.renewed(held.claim.hold));
        assert_eq!(held.check_lost(NOW), None);
        fixture.leave(&held);
    }
    check_interleavings(&[guard, guard, guard]);
}

/// Dropping a guard during a renewal does not wait for that renewal, and no lock is renewed twice.
#[test]
fn forget_is_safe_during_renewal() {
    fn guard(fixture: &Fixture) {
        let held = fixture.hold(TTL.as_duration() / 2);
        fixture.leave(&held);
    }
    fn renewed_manually(fixture: &Fixture) {
        let held = fixture.hold(TTL.as_duration() / 2);
        thread::yield_now();
        fixture.watchdog.renewed(held.id, GRANTED_NOW);
        fixture.leave(&held);
    }
    check_interleavings(&[guard, renewed_manually, guard]);
}

/// A guard that is dropped is released before the watchdog ends.
#[test]
fn withdraw_completes_before_watchdog_exits() {
    fn dropped(fixture: &Fixture) {
        let held = fixture.hold(TTL.as_duration() / 2);
        fixture.watchdog.forget(held.id);
        let give_up = NOW + TTL.as_duration();
        let claim = held.claim();
        fixture.store.expects_release(claim.hold);
        let withdrawal = Withdrawal::certain(claim, NOW, give_up).of_guard();
        fixture.watchdog.withdraw(withdrawal);
    }
    check_interleavings(&[dropped, dropped, dropped]);
}

/// A lock whose renewal says that it is gone is lost once, and not renewed again.
#[test]
fn taken_over_lock_is_lost_and_not_renewed_again() {
    fn taken_over(fixture: &Fixture) {
        let held = fixture.hold_as(TTL.as_duration() / 2, true);
        block_on(async {
            loop {
                let changed = held.changed.notified();
                if held.check_lost(NOW).is_some() {
                    break;
                }
                changed.await;
            }
        });
        assert_eq!(held.check_lost(NOW), Some(LostReason::TakenOver));
        fixture.leave(&held);
    }
    fn guard(fixture: &Fixture) {
        let held = fixture.hold(TTL.as_duration() / 2);
        fixture.leave(&held);
    }
    check_interleavings(&[taken_over, guard, taken_over]);
}

const GRANTED_NOW: LeaseStart = LeaseStart {
    sent: NOW,
    ttl: TTL,
};

/// A watchdog whose rounds run in a thread of the test.
struct Fixture {
    watchdog: Watchdog,
    store: MockStore,
    metrics: Arc<Metrics>,
}

impl Fixture {
    fn new() -> Self {
        let store = MockStore::default();
        let metrics = Arc::new(Metrics::new("mock", None, false));
        let limit = Duration::from_secs(5);
        Self {
            watchdog: Watchdog::new(
                Arc::new(store.clone()),
                Arc::new(FrozenClock),
                metrics.clone(),
                Arc::new(Admission::new(
                    Limits::default(),
                    Duration::ZERO,
                    Arc::new(FrozenClock),
                    metrics.clone(),
                )),
                limit,
            ),
            store,
            metrics,
        }
    }

    fn claim(&self) -> Claim {
        Claim {
            key: LockKey::new("k").expect("a key"),
            owner: OwnerId::random(),
            hold: HoldId::random(),
            mode: Mode::Exclusive,
            ttl: TTL,
            queue: false,
            asker: Arc::new(Asker::new(None, "host".into(), 1).expect("an asker")),
        }
    }

    /// A lock that was granted `age` ago, and is watched from now on.
    fn hold(&self, age: Duration) -> Arc<Held> {
        self.hold_as(age, false)
    }

    fn hold_as(&self, age: Duration, is_taken_over: bool) -> Arc<Held> {
        let claim = self.claim();
        self.store.grant(claim.hold, is_taken_over);
        let granted = LeaseStart {
            sent: NOW - age,
            ttl: TTL,
        };
        let hold_options = HoldOptions {
            grant_info: GrantInfo {
                mode: Mode::Exclusive,
                token: FencingToken::new(1).expect("a token"),
                founder: claim.owner,
            },
            others: 0,
            ttl: claim.ttl,
            not_after: Moment::NEVER,
            max_hold: None,
            min_hold_end: NOW,
            manual: false,
            renew_every: None,
            reentrant: false,
            attempt_in_flight: false,
            holding: self.metrics.holding(granted.sent),
        };
        let id = self.watchdog.next_id();
        let held = Arc::new(Held::new(id, claim, granted, hold_options));
        self.watchdog.watch(held.clone(), granted, || true);
        thread::yield_now();
        held
    }

    /// Unregisters the lock, as releasing a guard does.
    fn leave(&self, held: &Held) {
        self.watchdog.forget(held.id);
        thread::yield_now();
    }
}

#[derive(Debug)]
struct FrozenClock;

impl Clock for FrozenClock {
    fn now(&self) -> Moment {
        NOW
    }

    fn sleep_until(&self, at: Moment) -> BoxFuture<'_, ()> {
        if at <= NOW {
            Box::pin(ready(()))
        } else {
            Box::pin(pending())
        }
    }
}

/// A store that yields before each reply, and checks that it gets only valid requests.
#[derive(Clone, Debug, Default)]
struct MockStore {
    holds: Arc<Mutex<BTreeMap<HoldId, HoldState>>>,
    changed: Arc<Notify>,
}

#[derive(Clone, Copy, Debug, Default)]
struct HoldState {
    is_taken_over: bool,
    renewing: bool,
    renewals: u32,
    to_be_released: bool,
    released: u32,
}

impl MockStore {
    fn grant(&self, hold: HoldId, is_taken_over: bool) {
        let state = HoldState {
            is_taken_over,
            ..HoldState::default()
        };
        self.holds.lock().insert(hold, state);
    }

    fn expects_release(&self, hold: HoldId) {
        self.holds.lock().entry(hold).or_default().to_be_released = true;
    }

    async fn renewed(&self, hold: HoldId) {
        loop {
            let changed = self.changed.notified();
            if self.holds.lock()[&hold].renewals > 0 {
                return;
            }
            changed.await;
        }
    }

    fn assert_settled(&self) {
        for (hold, state) in &*self.holds.lock() {
            let is_released = state.released > 0;
            assert_eq!(state.to_be_released, is_released, "{hold}: {state:?}");
            assert!(!state.renewing && state.renewals <= 1, "{hold}: {state:?}");
        }
    }
}

#[async_trait]
impl DistributedLock for MockStore {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new("mock", TokenSource::ServerClock, Durability::Volatile)
    }

    async fn try_acquire(&self, _: &Claim) -> Result<Attempt, StoreError> {
        unreachable!("a watchdog acquires nothing")
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        let is_taken_over = {
            let mut holds = self.holds.lock();
            let state = holds.get_mut(&claim.hold).expect("a hold");
            assert!(!state.renewing, "concurrent renewals of one hold");
            state.renewing = true;
            state.is_taken_over
        };
        // A single yield would be over the next time that the watchdog runs.
        for _ in 0..3 {
            yield_now().await;
        }
        {
            let mut holds = self.holds.lock();
            let state = holds.get_mut(&claim.hold).expect("a hold");
            state.renewing = false;
            state.renewals += 1;
        }
        self.changed.notify_waiters();
        Ok(if is_taken_over {
            Renewal::Gone { taken_over: true }
        } else {
            Renewal::Renewed {
                ttl: TTL,
                revocation: None,
                grant: None,
            }
        })
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        yield_now().await;
        let mut holds = self.holds.lock();
        let state = holds.get_mut(&claim.hold).expect("a hold");
        state.released += 1;
        Ok(Release::Released { holds: 0 })
    }

    async fn wait(&self, _: &Claim, _: &Busy) {}

    async fn inspect(&self, _: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        Ok(None)
    }

    async fn list(&self, _: &str, _: Page) -> Result<LockPage, StoreError> {
        Ok(LockPage::default())
    }

    async fn force_release(
        &self,
        _: &LockKey,
        _: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        Ok(false)
    }

    async fn request_release(
        &self,
        _: &LockKey,
        _: Option<FencingToken>,
        _: &str,
    ) -> Result<bool, StoreError> {
        Ok(false)
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(Arc::new(self.clone()))
    }

    async fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
}
