//! Simulated processes, which have their own clocks and can pause or crash.

use std::{
    cell::{Cell, RefCell},
    fmt, io,
    rc::Rc,
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use lock_core::backend::{Host, enter_host};
use tokio::sync::oneshot;

use crate::{
    check,
    executor::{self, now},
    random,
};

thread_local! {
    static PROCESSES: RefCell<Vec<State>> = const { RefCell::new(Vec::new()) };
    static CURRENT: Cell<Process> = const { Cell::new(Process(0)) };
}

#[derive(Clone, Copy, Default)]
struct State {
    drift: Drift,
    is_dead: bool,
    application_resumes_at: Duration,
    watchdog_resumes_at: Duration,
    has_threads_from: Duration,
}

/// How a clock deviates from true time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Drift {
    /// How far the clock is ahead at the start.
    pub offset: Duration,
    /// How much faster it runs, in parts per million.
    pub ppm: i32,
}

impl Drift {
    /// No clock starts near zero, where subtraction would saturate.
    const ORIGIN: Duration = Duration::from_secs(1000);

    fn rate(self) -> u128 {
        (1_000_000 + self.ppm) as u128
    }

    /// Returns the clock's reading at a true time, in nanoseconds.
    pub(crate) fn reading_at(self, time: Duration) -> u64 {
        let elapsed = time.as_nanos() * self.rate() / 1_000_000;
        ((Self::ORIGIN + self.offset).as_nanos() + elapsed) as u64
    }

    /// Returns the true time in which the clock advances by at least `duration`.
    pub(crate) fn true_duration(self, duration: Duration) -> Duration {
        let nanos = (duration.as_nanos() * 1_000_000).div_ceil(self.rate());
        Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
    }
}

/// A simulated process. The main task of a simulation runs in the first one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(usize);

impl Process {
    /// Starts a process with an exact clock.
    pub fn start() -> Self {
        Self::with_drift(Drift::default())
    }

    /// Starts a process whose clock drifts.
    pub fn with_drift(drift: Drift) -> Self {
        PROCESSES.with_borrow_mut(|all| {
            let state = State {
                drift,
                ..State::default()
            };
            all.push(state);
            Self(all.len() - 1)
        })
    }

    /// Returns the process of the running task.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Spawns an application task. The handle yields its output, or `None` after a crash. Dropping it detaches the
    /// task.
    pub fn spawn<F: Future + 'static>(self, task: F) -> Join<F::Output> {
        let (report, output) = oneshot::channel();
        let task = task.map(|value| drop(report.send(value)));
        executor::spawn_on(self.thread(false), Box::pin(task));
        Join(output)
    }

    /// Stops all threads for `duration`, as SIGSTOP does.
    pub fn pause(self, duration: Duration) {
        self.block_application(duration);
        self.change(|it| it.watchdog_resumes_at = it.watchdog_resumes_at.max(now() + duration));
    }

    /// Stops the application's tasks for `duration`, while the watchdog continues.
    pub fn block_application(self, duration: Duration) {
        self.change(|it| {
            it.application_resumes_at = it.application_resumes_at.max(now() + duration)
        });
    }

    /// Makes the start of a thread fail for `duration`, as a lack of file descriptors does.
    pub fn refuse_threads(self, duration: Duration) {
        self.change(|it| it.has_threads_from = now() + duration);
    }

    /// Drops all tasks. Their destructors run, but send and spawn nothing.
    pub fn crash(self) {
        self.change(|it| it.is_dead = true);
        executor::drop_tasks_of(self);
    }

    pub(crate) fn is_dead(self) -> bool {
        self.state().is_dead
    }

    /// Returns whether the application has been stopped at any time since `time`.
    pub(crate) fn was_paused_since(self, time: Duration) -> bool {
        self.state().application_resumes_at > time
    }

    /// Returns the time that has passed on this process's clock since the true time `time`.
    pub(crate) fn elapsed_since(self, time: Duration) -> Duration {
        let drift = self.state().drift;
        Duration::from_nanos(drift.reading_at(now()) - drift.reading_at(time))
    }

    /// Returns the true time in which this process's clock advances by `duration`.
    pub(crate) fn true_duration(self, duration: Duration) -> Duration {
        self.state().drift.true_duration(duration)
    }

    fn state(self) -> State {
        PROCESSES.with_borrow(|all| all[self.0])
    }

    fn change(self, change: impl FnOnce(&mut State)) {
        PROCESSES.with_borrow_mut(|all| change(&mut all[self.0]));
    }

    fn thread(self, is_watchdog: bool) -> Rc<Thread> {
        Rc::new(Thread {
            process: self,
            is_watchdog,
        })
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}", self.0)
    }
}

/// A handle that resolves to the output of a spawned task.
pub struct Join<T>(oneshot::Receiver<T>);

impl<T> Future for Join<T> {
    type Output = Option<T>;

    fn poll(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<T>> {
        self.0.poll_unpin(context).map(Result::ok)
    }
}

pub(crate) fn reset() {
    PROCESSES.take();
}

pub(crate) fn kill_all() {
    PROCESSES.with_borrow_mut(|all| all.iter_mut().for_each(|it| it.is_dead = true));
}

/// The application thread or a watchdog thread of a process.
pub(crate) struct Thread {
    pub(crate) process: Process,
    is_watchdog: bool,
}

impl Thread {
    pub(crate) fn resumes_at(&self) -> Duration {
        let state = self.process.state();
        if self.is_watchdog {
            state.watchdog_resumes_at
        } else {
            state.application_resumes_at
        }
    }

    /// Installs this thread as lock-core's current host.
    pub(crate) fn enter(self: &Rc<Self>) {
        CURRENT.set(self.process);
        enter_host(Some(self.clone()));
    }
}

impl Host for Thread {
    fn now(&self) -> u64 {
        self.process.state().drift.reading_at(now())
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        // A timer this far in the future would hide a deadlock.
        if duration > Duration::from_secs(u32::MAX.into()) {
            return Box::pin(std::future::pending());
        }
        let drift = self.process.state().drift;
        Box::pin(executor::sleep(drift.true_duration(duration)))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        executor::spawn_on(self.process.thread(self.is_watchdog), task);
    }

    fn spawn_thread(&self, task: BoxFuture<'static, ()>) -> io::Result<()> {
        if now() < self.process.state().has_threads_from {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        executor::spawn_on(self.process.thread(true), task);
        Ok(())
    }

    fn is_call_id(&self, label: &str) -> bool {
        check::call_of_label(label).is_some()
    }

    fn inherited(&self, key: &str, from: Option<&str>, heir: Option<&str>) {
        check::inherited(key, from, heir);
    }

    fn random_fraction(&self) -> f64 {
        random::fraction()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        random::fill(bytes);
    }
}
