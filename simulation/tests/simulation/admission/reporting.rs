//! The log events and the gauge of the adaptive limit.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use lock_core::LockClient;
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use simulation::{MS, SECOND, Server, run, sleep};
use tracing::{
    Dispatch,
    subscriber::{DefaultGuard, NoSubscriber, set_default},
};

use super::{limiter::saturate, setup};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<String>>);

impl io::Write for Log {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        *self.0.lock().unwrap() += &String::from_utf8_lossy(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A client whose log and metrics are recorded.
pub(super) struct Observed {
    pub(super) server: Server,
    pub(super) client: LockClient,
    log: Log,
    metrics: Snapshotter,
    /// With a single dispatcher, the thread of another test could disable the events for all (`Rebuilder::JustOne` in
    /// tracing-core's callsite.rs).
    _dispatchers: (Dispatch, DefaultGuard),
}

impl Observed {
    pub(super) fn new() -> Self {
        let (log, recorder) = (Log::default(), DebuggingRecorder::new());
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(move || writer.clone());
        let (server, client) = metrics::with_local_recorder(&recorder, || setup(|it| it));
        Self {
            server,
            client,
            log,
            metrics: recorder.snapshotter(),
            _dispatchers: (
                Dispatch::new(NoSubscriber::new()),
                set_default(subscriber.finish()),
            ),
        }
    }

    /// Returns how many warnings and how many ends have been logged.
    fn events(&self) -> (usize, usize) {
        let log = self.log.0.lock().unwrap();
        let count = |words: &[&str]| {
            let has_words = |line: &&str| words.iter().all(|word| line.contains(word));
            log.lines().filter(has_words).count()
        };
        (
            count(&["WARN", "limits its attempts", "reply_time=", "limit="]),
            count(&["INFO", "no longer limits"]),
        )
    }

    /// Reads the gauge, which the client updates once a second, and as soon as a call has to wait.
    pub(super) fn is_limited(&self) -> bool {
        let mut all = self.metrics.snapshot().into_vec().into_iter();
        let gauge = all.find(|it| it.0.key().name() == "distlock_adaptive_limit");
        gauge.unwrap().3 != DebugValue::Gauge(0.0.into())
    }

    /// Saturates the store for three seconds, and then makes no call until the limit has ended.
    async fn overload(&self) {
        saturate(&self.server, &self.client, 3).await;
        assert!(self.is_limited());
        self.server.set_cost(Duration::ZERO);
        sleep(8 * SECOND).await;
        assert!(!self.is_limited());
    }
}

#[test]
fn flapping_limit_is_logged_once_a_minute() {
    run(async || {
        let it = Observed::new();
        for _ in 0..2 {
            it.overload().await;
            assert_eq!(it.events(), (1, 1));
        }
        sleep(60 * SECOND).await;
        it.overload().await;
        assert_eq!(it.events(), (2, 2));
    });
}

#[test]
fn limit_that_fails_no_call_is_not_logged() {
    run(async || {
        let it = Observed::new();
        it.server.set_cost(2 * MS);
        let batch = (0..2000).map(|item| it.client.acquire(format!("batch/{item}")));
        assert!(join_all(batch).await.iter().all(Result::is_ok));
        assert!(it.is_limited());
        assert_eq!(it.events(), (0, 0));
    });
}
