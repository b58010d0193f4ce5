//! The watchdog's thread: sleeps until something is due, and sends it.
//!
//! The thread calls code of the application: the store, the clock, subscribers, recorders and wakers. It does so without
//! the scheduler's mutex, and survives their panics.

use std::{io, panic::AssertUnwindSafe, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt,
    future::{self, BoxFuture},
    stream::{FuturesUnordered, StreamExt},
};
use tokio::sync::Semaphore;

use super::{Shared, Withdrawal, handles::Handles, regrant, tries::Renewer};
use crate::{
    DistributedLock, LockKey,
    host::{self, contain},
    store,
};

/// How many waiters are withdrawn at once. Releases must not queue behind thousands of them.
const MAX_WITHDRAWING: usize = 256;

/// Starts the thread, which runs until the client is gone and nothing is left to do.
pub(super) fn spawn(shared: Arc<Shared>) -> io::Result<()> {
    /// Keeps a cause that persists from using up a core.
    const PAUSE_AFTER_PANIC: Duration = Duration::from_millis(50);
    host::spawn_thread("distlock-watchdog", async move {
        while host::contain_unless_simulated(rounds(&shared))
            .await
            .is_none()
        {
            shared.scheduler.lock().repeat_renewals_in_flight();
            host::sleep(PAUSE_AFTER_PANIC).await;
        }
    })
}

pub(super) async fn rounds(shared: &Shared) {
    let handles = Handles::new(shared);
    let renewer = Renewer::new(shared, &handles);
    let withdrawing = Semaphore::new(MAX_WITHDRAWING);
    let mut renewals = FuturesUnordered::new();
    let mut others = FuturesUnordered::<BoxFuture<'_, ()>>::new();
    let mut checks = FuturesUnordered::new();
    let mut server_changed = server_changed(shared);
    let mut tick = pin!(shared.admission.tick_is_due());
    loop {
        let now = shared.clock.now();
        let round = shared.scheduler.lock().round(now);
        for (held, reason) in round.expired {
            held.report_loss(reason, now);
        }
        for held in round.expiring {
            held.notify();
        }
        // Large batches, but not all locks in one: a reply may be lost.
        for batch in round.renew.chunks(500) {
            renewals.push(renewer.renew(batch.to_vec()).boxed());
        }
        handles.reserve_main(round.needs_connection || !renewals.is_empty());
        for withdrawal in round.withdraw {
            let in_flight = WithdrawalInFlight(shared, Some(withdrawal));
            others.push(withdraw(in_flight, &handles, &withdrawing).boxed());
        }
        if round.finished && renewals.is_empty() && others.is_empty() {
            break;
        }
        if checks.is_empty() {
            let next = shared.scheduler.lock().next_unchecked();
            checks.extend(next.map(|held| regrant::check(shared, held)));
        }
        // Every branch leads to a new round. The first four come before the timers, which may always be ready.
        tokio::select! {
            biased;
            Some(()) = renewals.next() => {
                while let Some(Some(())) = renewals.next().now_or_never() {}
            }
            Some(()) = others.next() => {
                // Process all other ready replies before the next round.
                while let Some(Some(())) = others.next().now_or_never() {}
                contain(|| shared.answered.notify_waiters());
                shared.answered_blocking.notify_all();
            }
            Some(()) = checks.next() => {}
            () = &mut server_changed => {
                let now = shared.clock.now();
                let locks = shared.scheduler.lock().renew_all(now);
                contain(|| tracing::debug!(locks, "a connection has closed or the server has changed; renewing all locks"));
                contain(|| shared.metrics.server_changed());
                server_changed = self::server_changed(shared);
            }
            () = &mut tick => {
                for key in contain(|| shared.admission.tick()).unwrap_or_default() {
                    others.push(look_up(shared, &handles, key).boxed());
                }
                tick.set(shared.admission.tick_is_due());
            }
            () = shared.wake.notified() => {}
            () = shared.clock.sleep_until(round.next) => {}
        }
    }
    handles.close().await;
}

fn server_changed(shared: &Shared) -> BoxFuture<'_, ()> {
    let changed = AssertUnwindSafe(async { shared.store.server_changed().await }).catch_unwind();
    Box::pin(async {
        if changed.await.is_err() {
            // Do not call the store again, since it would panic again.
            future::pending().await
        }
    })
}

/// Tells admission control who holds a lock.
async fn look_up(shared: &Shared, handles: &Handles<'_>, key: LockKey) {
    let key = &key;
    let lookup =
        |store: Arc<dyn DistributedLock>| async move { store::holders(&*store, key).await };
    let found = handles.request(lookup).await;
    contain(|| shared.admission.looked_up(key, found.ok()));
}

/// Returns a withdrawal to the scheduler if a panic has kept it from being answered.
struct WithdrawalInFlight<'a>(&'a Shared, Option<Withdrawal>);

impl Drop for WithdrawalInFlight<'_> {
    fn drop(&mut self) {
        if let Some(withdrawal) = self.1.take() {
            self.0.scheduler.lock().repeat_withdrawal(withdrawal);
        }
    }
}

async fn withdraw(
    mut in_flight: WithdrawalInFlight<'_>,
    handles: &Handles<'_>,
    withdrawing: &Semaphore,
) {
    let (shared, Some(withdrawal)) = (in_flight.0, &in_flight.1) else {
        return;
    };
    if let Some(end) = withdrawal.shortens_to() {
        let claim = withdrawal.claim();
        let shorten = |store: Arc<dyn DistributedLock>| async move {
            let claim = claim.ending_after(end.since(shared.clock.now()));
            store.shorten(&claim).await
        };
        let may_retry = handles
            .request(shorten)
            .await
            .is_err_and(|it| it.is_transient());
        if let Some(withdrawal) = in_flight.1.take() {
            let now = shared.clock.now();
            shared
                .scheduler
                .lock()
                .shortened(withdrawal, now, may_retry);
        }
        return;
    }
    let _permit = if withdrawal.is_of_waiter() {
        Some(withdrawing.acquire().await)
    } else {
        None
    };
    let claim = withdrawal.claim();
    let release = |store: Arc<dyn DistributedLock>| async move { store.release(claim).await };
    let answer = handles.request(release).await;
    let key = claim.key.clone();
    if withdrawal.is_first_for_guard() {
        contain(|| shared.metrics.of(&key).released(&answer));
    }
    contain(|| tracing::debug!(%key, ?answer, "canceled a lock request"));
    let now = shared.clock.now();
    let withdrawn = |withdrawal| shared.scheduler.lock().withdrawn(withdrawal, now, answer);
    if let Some(error) = in_flight.1.take().and_then(withdrawn) {
        contain(
            || tracing::warn!(%key, %error, "cannot cancel a lock request; its lease will expire"),
        );
    }
}
