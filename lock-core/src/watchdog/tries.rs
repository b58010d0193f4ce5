//! Renews a batch of locks, with as many tries as that takes.
//!
//! A late reply may mean a dead connection or a slow store, and only time tells which. So a try is never given up for
//! being late. Another one starts beside it, on another handle, and the first reply counts. The stores follow the same
//! rule; see `store/exemption.rs`.

use std::{
    collections::BTreeSet,
    future::{pending, poll_fn},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{
    Shared,
    handles::{Handle, Handles, Route, catch_panic, no_answer},
    held::{Held, LeaseStart},
    renewals,
};
use crate::{
    DistributedLock, Moment, Renewal, StoreError,
    host::{Instant, contain, timeout},
    store::exemption::as_renewal,
    timing::SUSPECT_AFTER,
};

/// How many locks begin their renewal at once. With more than a store can answer in time, all would be repeated.
const MAX_LOCKS: usize = 2_500;

/// How many tries of one renewal are in flight. A further one replaces the newest, because a slow store answers the
/// oldest first.
const MAX_TRIES: usize = 4;

/// The shortest time between two tries. Without it, they would never reach the deadline.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

type Answer = Result<Renewal, StoreError>;

/// What the renewals of a client share.
pub(super) struct Renewer<'a> {
    shared: &'a Shared,
    handles: &'a Handles<'a>,
    /// A permit for each lock that may begin its renewal now.
    permits: Semaphore,
    /// How long the last successful try took.
    reply_time: Mutex<Duration>,
}

/// One request for the locks that were not renewed yet.
struct Try<'a> {
    route: Route,
    reply: BoxFuture<'a, Reply>,
}

struct Reply {
    sent: Moment,
    answers: Vec<(Arc<Held>, Answer)>,
}

impl<'a> Renewer<'a> {
    pub(super) fn new(shared: &'a Shared, handles: &'a Handles<'a>) -> Self {
        Self {
            shared,
            handles,
            permits: Semaphore::new(MAX_LOCKS),
            reply_time: Mutex::default(),
        }
    }

    /// Returns when each lock is renewed, lost or released, or when all tries have failed. The scheduler then repeats
    /// the renewal after a backoff.
    pub(super) async fn renew(&self, mut locks: Vec<Arc<Held>>) {
        let Shared {
            clock,
            operation_timeout,
            ..
        } = self.shared;
        // The semaphore is never closed.
        let mut permits = self.permits.acquire_many(locks.len() as u32).await.ok();
        let (began, started) = (clock.now(), Instant::now());
        let overdue_after = self.limit(&locks).min(*operation_timeout);
        let expected = 2 * *self.reply_time.lock();
        let mut interval = SUSPECT_AFTER + expected;
        // Both count from `started`.
        let (mut next_try, mut next_report) = (Duration::ZERO, overdue_after);
        let mut tries = Vec::<Try<'_>>::new();
        while self.retain_pending(&mut locks, began) {
            let elapsed = started.elapsed();
            if elapsed >= next_report {
                next_report = elapsed + overdue_after;
                permits.take();
                for held in &locks {
                    record_failure(held, no_answer(), elapsed);
                }
            }
            if elapsed >= next_try {
                if let Some(overdue) = tries.last() {
                    self.handles.record_renewal(&overdue.route, false);
                    interval = interval.saturating_mul(2);
                }
                self.start_try(&mut tries, &locks, began);
                // A store that has been slow gets up to half of the time left, since further tries would slow it more.
                let limit = self.limit(&locks);
                next_try = elapsed + interval.min(expected.clamp(limit, limit * 3 / 2));
            }
            let pause = next_try.min(next_report) - elapsed;
            let Ok((route, reply)) = timeout(pause, first_reply(&mut tries)).await else {
                continue;
            };
            permits.take();
            let pending = locks.len();
            self.apply(&route, reply, &mut locks);
            if (1..pending).contains(&locks.len()) {
                // The store may have stopped waiting for some locks for the sake of the others, whose next renewal the
                // driver must plan now.
                next_try = Duration::ZERO;
                self.shared.wake.notify_one();
            } else if tries.is_empty() {
                let now = clock.now();
                let mut scheduler = self.shared.scheduler.lock();
                return locks.iter().for_each(|it| scheduler.failed(it.id, now));
            }
        }
    }

    /// Removes the locks that are released or lost, or that another request has renewed since `began`. Returns whether
    /// any are left.
    fn retain_pending(&self, locks: &mut Vec<Arc<Held>>, began: Moment) -> bool {
        let scheduler = self.shared.scheduler.lock();
        locks.retain(|held| scheduler.needs_renewal(held.id, began));
        !locks.is_empty()
    }

    /// The usual limit on the wait before another try, which leaves time for several before the most urgent lock is lost.
    fn limit(&self, locks: &[Arc<Held>]) -> Duration {
        let now = self.shared.clock.now();
        let left = locks.iter().map(|held| held.lease.valid_for(now)).min();
        (left.unwrap_or_default() / 3).max(MIN_INTERVAL)
    }

    fn start_try<'b>(&'b self, tries: &mut Vec<Try<'b>>, locks: &[Arc<Held>], began: Moment) {
        let is_waiting =
            |handle: &Arc<Handle>| tries.iter().any(|it| Arc::ptr_eq(&it.route.handle, handle));
        let ttl = locks.iter().map(|held| held.ttl()).min();
        let Some(route) = self
            .handles
            .for_renewal(ttl.unwrap_or_default(), is_waiting)
        else {
            return;
        };
        let reply = self
            .send(route.handle.clone(), locks.to_vec(), began)
            .boxed();
        tries.truncate(MAX_TRIES - 1);
        tries.push(Try { route, reply });
    }

    async fn send(&self, handle: Arc<Handle>, mut locks: Vec<Arc<Held>>, began: Moment) -> Reply {
        let store = handle.store().await;
        self.retain_pending(&mut locks, began);
        let sent = self.shared.clock.now();
        // On the client's own handle, a call may have to wait behind this try. The store's timeout then applies.
        let is_in_the_way = async {
            if !self.handles.is_fallback(&handle) {
                pending::<()>().await;
            }
            self.shared.called.notified().await;
        };
        let answers = match store {
            Ok(store) => as_renewal(self.send_all(&*store, &locks), is_in_the_way).await,
            Err(error) => vec![Err(error); locks.len()],
        };
        let answers = locks.into_iter().zip(answers).collect();
        Reply { sent, answers }
    }

    /// Renews all locks in one batch. If the store panics, renews each lock separately and with a timeout, so that one
    /// lock cannot cause the loss of the others.
    async fn send_all(&self, store: &dyn DistributedLock, locks: &[Arc<Held>]) -> Vec<Answer> {
        let now = self.shared.clock.now();
        let batch = catch_panic(renewals::renew_all(store, locks, now).map(Ok));
        if let Ok(answers) = batch.await {
            return answers;
        }
        let limit = self.limit(locks);
        let alone = locks.iter().map(|held| {
            let answer = catch_panic(renewals::renew(store, held, held.claim_to_renew(now)));
            timeout(limit, answer).map(|it| it.unwrap_or_else(|_| Err(no_answer())))
        });
        join_all(Vec::from_iter(alone)).await
    }

    /// Passes on a reply, and removes the locks that it settles from `locks`.
    fn apply(&self, route: &Route, Reply { sent, answers }: Reply, locks: &mut Vec<Arc<Held>>) {
        let now = self.shared.clock.now();
        let has_answered = answers.iter().any(|(_, answer)| answer.is_ok());
        self.handles.record_renewal(route, has_answered);
        if answers.iter().all(|(_, answer)| answer.is_ok()) {
            *self.reply_time.lock() = now.since(sent);
        }
        let mut pending = BTreeSet::from_iter(locks.iter().map(|held| held.id));
        for (held, answer) in answers {
            // The release of a lock can overtake its renewal, which then finds the lock gone.
            if !pending.contains(&held.id) || !self.shared.scheduler.lock().is_watched(held.id) {
                continue;
            }
            match answer {
                Ok(renewal) => {
                    pending.remove(&held.id);
                    let granted = match renewal {
                        Renewal::Renewed { ttl, .. } if held.manual => {
                            held.clear_renewal_error();
                            Some(LeaseStart { sent, ttl })
                        }
                        renewal => held.apply_renewal(renewal, sent, now),
                    };
                    self.shared.scheduler.lock().answered(held.id, granted);
                }
                Err(error) => record_failure(&held, error, now.since(sent)),
            }
        }
        locks.retain(|held| pending.contains(&held.id));
    }
}

/// Waits for the first try that ends, and removes it.
fn first_reply(tries: &mut Vec<Try<'_>>) -> impl Future<Output = (Route, Reply)> {
    poll_fn(|context| {
        for index in 0..tries.len() {
            if let Poll::Ready(reply) = tries[index].reply.poll_unpin(context) {
                return Poll::Ready((tries.remove(index).route, reply));
            }
        }
        Poll::Pending
    })
}

fn record_failure(held: &Held, error: StoreError, after: Duration) {
    held.renewal_failed(&error);
    let (key, token, owner) = (&held.claim.key, held.token(), held.claim.owner);
    contain(|| tracing::debug!(%key, %token, %owner, %error, "renewal failed"));
    contain(|| held.holding.metrics().renewed(Err(&error), after));
}
