//! Using distlock without async.
//!
//! Import [`Block`], and write `.block()` wherever async code has `.await`. Your application needs
//! neither tokio nor a runtime.
//!
//! ```
//! use std::time::Duration;
//! use distlock::blocking::Block;
//!
//! let locks = distlock::connect("memory:").block()?;
//!
//! let guard = locks.lock("stock").wait(Duration::from_secs(5)).block()?;
//! println!("working with fencing token {}", guard.token());
//! guard.release().block()?;
//!
//! locks.with_lock("report", async |guard| write_report(guard)).block()?;
//! # fn write_report(_: &distlock::LockGuard) {}
//! # Ok::<(), distlock::Error>(())
//! ```
//!
//! * Locks are renewed in the background, however long your work blocks. But blocking work cannot be
//!   canceled when its lock is lost, so check [`is_held`](crate::LockGuard::is_held) between steps.
//! * Connect with `.block()` too, because a client depends on the runtime that opened it.
//! * If your process forks, connect afterward. An inherited client reports
//!   [`Error::Closed`](crate::Error::Closed).

use std::{
    future::pending,
    pin::pin,
    process,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker},
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle},
    task::unconstrained,
};

/// Runs a future, or an acquisition, to completion on the current thread.
pub trait Block: IntoFuture + Sized {
    /// Blocks the thread until the call completes, and returns its result.
    ///
    /// This works on any thread, also inside an async runtime, where it blocks that runtime's thread
    /// like any other blocking call. See the [module](self) for an example.
    ///
    /// # Panics
    ///
    /// The first call starts a background thread for connections and timers, and panics if the
    /// operating system refuses that.
    fn block(self) -> Self::Output {
        let is_in_runtime = Handle::try_current().is_ok();
        let background = background();
        let _entered = background.enter();
        // Inside a task, an exhausted budget would wait for the scheduler that this call blocks.
        let mut future = pin!(unconstrained(self.into_future()));
        let signal = Arc::new(Signal::default());
        let waker = Waker::from(signal.clone());
        let mut pause = MIN_PAUSE;
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            // There, `yield_now` also leaves its wakeup to the blocked scheduler.
            let was_woken = signal.wait(is_in_runtime.then_some(pause));
            pause = if was_woken {
                MIN_PAUSE
            } else {
                MAX_PAUSE.min(pause * 2)
            };
        }
    }
}

impl<F: IntoFuture> Block for F {}

/// The range of the time after which a call inside a runtime is polled without a wakeup.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// The runtime that drives connections and timers between calls. A forked child starts its own.
fn background() -> Handle {
    static RUNTIME: Mutex<Option<(u32, Handle)>> = Mutex::new(None);
    let mut current = lock(&RUNTIME);
    if let Some((_, handle)) = current.as_ref().filter(|(pid, _)| *pid == process::id()) {
        return handle.clone();
    }
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("distlock can create a runtime for blocking calls");
    let handle = runtime.handle().clone();
    let thread = thread::Builder::new().name("distlock-blocking".into());
    let started = thread.spawn(move || runtime.block_on(pending::<()>()));
    started.expect("distlock can start a thread for blocking calls");
    *current = Some((process::id(), handle.clone()));
    handle
}

/// The wakeups of one call. Parking the thread would share them with an enclosing call or runtime.
#[derive(Default)]
struct Signal {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    /// Waits for a wakeup, or for `limit`. Returns whether there was one.
    fn wait(&self, limit: Option<Duration>) -> bool {
        let limit = limit.unwrap_or(Duration::MAX);
        let waited = self
            .changed
            .wait_timeout_while(lock(&self.is_set), limit, |is_set| !*is_set);
        let (mut is_set, _) = waited.unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *is_set)
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        *lock(&self.is_set) = true;
        self.changed.notify_one();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
