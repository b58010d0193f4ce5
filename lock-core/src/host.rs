//! The only source of time, tasks and randomness in this crate.
//!
//! Normally each function forwards to tokio or the operating system. With the feature `simulation`, it first asks
//! the [`Host`] of the current thread, so that the real client runs in virtual time and a seed replays exactly.
//! `clippy.toml` lists the functions that only this module may call.

#![allow(clippy::disallowed_methods)]

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    sync::mpsc,
    task::{Context, Poll},
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use pin_project_lite::pin_project;
use tokio::{runtime, sync::oneshot, task::unconstrained};

#[cfg(feature = "simulation")]
pub use simulated::{Host, enter};

/// A future that is compiled only in the crate that creates it. An `async fn` is compiled again in each crate
/// that awaits it, with everything that it awaits.
pub type Boxed<T> = std::pin::Pin<Box<dyn Future<Output = T> + Send>>;

/// Returns from the calling function with the simulated host's result, if the thread has such a host.
macro_rules! if_simulated {
    (|$host:pat_param| $result:expr) => {
        #[cfg(feature = "simulation")]
        if let Some($host) = simulated::current() {
            return $result;
        }
    };
}

/// Returns the nanoseconds on a monotonic clock that counts time spent suspended.
pub(crate) fn now() -> u64 {
    if_simulated!(|host| host.now());
    since_boot()
}

#[cfg(unix)]
fn since_boot() -> u64 {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    // On macOS, this clock keeps running during suspend.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;

    let time = clock_gettime(CLOCK);
    (time.tv_sec as u64) * 1_000_000_000 + time.tv_nsec as u64
}

#[cfg(not(unix))]
fn since_boot() -> u64 {
    use std::{sync::OnceLock, time::Instant};

    // On Windows, this is the performance counter, which keeps running during suspend.
    static START: OnceLock<Instant> = OnceLock::new();
    let start = START.get_or_init(Instant::now);
    u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX) + 1_000_000_000
}

/// A reading of the host's clock, for measuring how long a server takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Instant(u64);

impl Instant {
    pub(crate) fn now() -> Self {
        Self(now())
    }

    pub(crate) fn elapsed(self) -> Duration {
        Duration::from_nanos(now().saturating_sub(self.0))
    }
}

/// A reading of tokio's clock in a test that has paused it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PausedTime(tokio::time::Instant);

impl PausedTime {
    /// Returns `None` if tokio's clock shows the real time.
    pub(crate) fn now() -> Option<Self> {
        if_simulated!(|_| None);
        runtime::Handle::try_current().ok()?;
        let (before, time) = (std::time::Instant::now(), tokio::time::Instant::now());
        let is_real = (before..=std::time::Instant::now()).contains(&time.into_std());
        (!is_real).then_some(Self(time))
    }

    /// Waits until `duration` after this reading.
    pub(crate) fn sleep(self, duration: Duration) -> tokio::time::Sleep {
        tokio::time::sleep(duration.saturating_sub(self.0.elapsed()))
    }

    /// Keeps tokio from advancing its clock until `work` returns; see "Preventing auto-advance" in the documentation of
    /// `tokio::time::pause`.
    pub(crate) fn hold_during<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) {
        tokio::task::spawn_blocking(work);
    }
}

/// Waits for `duration`, counted from this call. It follows tokio's time if a test has paused that.
pub(crate) fn sleep(duration: Duration) -> impl Future<Output = ()> + Send + use<> {
    #[cfg(feature = "simulation")]
    return match simulated::current() {
        Some(host) => futures_util::future::Either::Left(host.sleep(duration)),
        None => futures_util::future::Either::Right(tokio::time::sleep(duration)),
    };
    #[cfg(not(feature = "simulation"))]
    tokio::time::sleep(duration)
}

/// The error of [`timeout`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("deadline has elapsed")]
pub struct Elapsed(());

/// Like [`tokio::time::timeout`], but by the host's clock: a server takes real time to answer, even in a test that
/// has paused tokio's time.
///
/// # Errors
///
/// Returns [`Elapsed`] if `limit` passes first.
///
/// # Cancel safety
///
/// This function is cancel safe if `work` is.
pub fn timeout<F: Future>(
    limit: Duration,
    work: F,
) -> impl Future<Output = Result<F::Output, Elapsed>> {
    let timer = async move {
        let start = Instant::now();
        loop {
            // Otherwise work that uses up the task's budget would keep the timer from firing.
            unconstrained(sleep(limit.saturating_sub(start.elapsed()))).await;
            if start.elapsed() >= limit {
                return;
            }
        }
    };
    Timeout { work, timer }
}

pin_project! {
    /// An `async fn` would store its work twice: as an argument, and pinned.
    struct Timeout<F, T> {
        #[pin]
        work: F,
        #[pin]
        timer: T,
    }
}

impl<F: Future, T: Future> Future for Timeout<F, T> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.work.poll(context) {
            // Work that is ready needs no timer, and therefore no runtime.
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => this.timer.poll(context).map(|_| Err(Elapsed(()))),
        }
    }
}

/// Returns whether this thread can sleep and spawn tasks.
pub(crate) fn has_runtime() -> bool {
    if_simulated!(|_| true);
    runtime::Handle::try_current().is_ok()
}

/// Returns whether other threads make progress while this one blocks.
pub(crate) fn may_block() -> bool {
    if_simulated!(|_| false);
    true
}

/// Runs `task` on the current runtime.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    if_simulated!(|host| host.spawn(Box::pin(task)));
    tokio::spawn(task);
}

/// Returns a task that runs `work`, and the receiver of its output. Dropping the receiver ends the task.
pub(crate) fn cancelable<F: Future>(
    work: F,
) -> (impl Future<Output = ()>, oneshot::Receiver<F::Output>) {
    let (mut sender, receiver) = oneshot::channel();
    let task = async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            output = work => drop(sender.send(output)),
        }
    };
    (task, receiver)
}

/// The runtime of a call. A simulated one has no handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Runtime {
    handle: Option<runtime::Handle>,
    only_thread: Option<thread::ThreadId>,
}

impl Runtime {
    pub(crate) fn current() -> Option<Self> {
        if_simulated!(|_| Some(Self::default()));
        let handle = runtime::Handle::try_current().ok()?;
        let has_workers = handle.runtime_flavor() == runtime::RuntimeFlavor::MultiThread;
        Some(Self {
            handle: Some(handle),
            only_thread: (!has_workers).then(|| thread::current().id()),
        })
    }

    /// Returns the thread that runs the tasks, or `None` for a multi-threaded runtime.
    pub(crate) fn only_thread(&self) -> Option<thread::ThreadId> {
        self.only_thread
    }

    /// Runs `task`, or drops it if the runtime has shut down. Any thread may call this.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if_simulated!(|host| host.spawn(Box::pin(task)));
        if let Some(handle) = &self.handle {
            handle.spawn(task);
        }
    }
}

/// Returns whether a label only identifies its call to the simulator's checks.
pub(crate) fn is_call_id(_label: &str) -> bool {
    if_simulated!(|host| host.is_call_id(_label));
    false
}

/// Tells the simulator's checks that the call with the label `heir` continues a request for `key`.
pub(crate) fn inherited(_key: &str, _from: Option<&str>, _heir: Option<&str>) {
    if_simulated!(|host| host.inherited(_key, _from, _heir));
}

/// Runs `task` on a new thread with its own runtime. Waits for the runtime's creation, which fails without free file
/// descriptors.
pub(crate) fn spawn_thread(
    name: &str,
    task: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    if_simulated!(|host| host.spawn_thread(Box::pin(task)));
    let (report, started) = mpsc::sync_channel(1);
    let run = move || match runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            report.send(Ok(())).ok();
            runtime.block_on(task);
        }
        Err(error) => drop(report.send(Err(error))),
    };
    thread::Builder::new().name(name.into()).spawn(run)?;
    started.recv().map_err(io::Error::other)?
}

/// Starts a thread whose runtime has no tasks, and so wakes only for its sockets and timers. It calls `on_wake` each time,
/// after it has woken the futures that wait for them. The thread exits when the returned sender is dropped.
///
/// Returns `None` if the system has no thread or file descriptor left. Simulated stores have no sockets.
pub(crate) async fn spawn_reactor(
    name: &str,
    on_wake: impl Fn() + Send + Sync + 'static,
) -> Option<(runtime::Handle, oneshot::Sender<()>)> {
    let (report, started) = oneshot::channel();
    let run = move || {
        let mut builder = runtime::Builder::new_current_thread();
        if let Ok(runtime) = builder.enable_all().on_thread_unpark(on_wake).build() {
            let (stop, stopped) = oneshot::channel();
            drop(report.send((runtime.handle().clone(), stop)));
            runtime.block_on(stopped).ok();
        }
    };
    thread::Builder::new().name(name.into()).spawn(run).ok()?;
    started.await.ok()
}

/// Calls code of the application, such as a subscriber, a recorder or a waker. Returns `None` if it panics, as
/// `tracing_subscriber` does on a full disk. The panic hook has reported that by then.
pub(crate) fn contain<T>(call: impl FnOnce() -> T) -> Option<T> {
    panic::catch_unwind(AssertUnwindSafe(call)).ok()
}

/// Like [`contain`], for work that is mostly this crate's own. In a simulation, a panic there is a bug to report.
pub(crate) async fn contain_unless_simulated<F: Future>(work: F) -> Option<F::Output> {
    #[cfg(feature = "simulation")]
    if simulated::current().is_some() {
        return Some(work.await);
    }
    AssertUnwindSafe(work).catch_unwind().await.ok()
}

/// Asks the system's resolver for the addresses of a host. Simulated stores have no host names.
pub(crate) async fn look_up(name: String) -> io::Result<Vec<SocketAddr>> {
    let lookup = move || Ok((name, 0).to_socket_addrs()?.collect());
    tokio::task::spawn_blocking(lookup).await?
}

/// Lets the other ready tasks run. Outside a runtime, tokio wakes the task at once, which suits a simulation too.
pub(crate) async fn yield_now() {
    tokio::task::yield_now().await;
}

/// Returns a number from 0 to 1, for jitter.
pub(crate) fn random_fraction() -> f64 {
    if_simulated!(|host| host.random_fraction());
    fastrand::f64()
}

/// Fills `bytes` from the operating system's random source. Never fetch IDs in advance: the copies of a forked process
/// or a restored snapshot would share them, and so hold the same lock.
pub(crate) fn fill_random(bytes: &mut [u8]) {
    if_simulated!(|host| host.fill_random(bytes));
    getrandom::fill(bytes)
        .unwrap_or_else(|error| panic!("cannot read the system's random source: {error}"));
}

#[cfg(feature = "simulation")]
mod simulated {
    use std::{cell::RefCell, io, rc::Rc, time::Duration};

    use futures_util::future::BoxFuture;

    /// One thread of a simulated process. Each method replaces the function of the same name.
    #[allow(missing_docs)]
    pub trait Host {
        fn now(&self) -> u64;
        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
        fn spawn(&self, task: BoxFuture<'static, ()>);
        fn spawn_thread(&self, task: BoxFuture<'static, ()>) -> io::Result<()>;
        fn is_call_id(&self, label: &str) -> bool;
        fn inherited(&self, key: &str, from: Option<&str>, heir: Option<&str>);
        fn random_fraction(&self) -> f64;
        fn fill_random(&self, bytes: &mut [u8]);
    }

    thread_local! {
        static CURRENT: RefCell<Option<Rc<dyn Host>>> = const { RefCell::new(None) };
    }

    /// Sets the host of the current thread, and returns the previous one. `None` is the real host.
    pub fn enter(host: Option<Rc<dyn Host>>) -> Option<Rc<dyn Host>> {
        CURRENT.replace(host)
    }

    pub(super) fn current() -> Option<Rc<dyn Host>> {
        // A guard in a thread-local variable may be dropped after this variable.
        CURRENT.try_with(|host| host.borrow().clone()).ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn timeout_uses_real_time_while_tokio_is_paused() {
        let (answer, answered) = tokio::sync::oneshot::channel();
        thread::spawn(move || {
            thread::sleep(20 * MS);
            answer.send("here")
        });
        assert_eq!(timeout(10_000 * MS, answered).await, Ok(Ok("here")));
        let start = Instant::now();
        assert!(timeout(20 * MS, pending::<()>()).await.is_err());
        assert!(start.elapsed() >= 20 * MS);
    }
}
