//! Spans and log events.

#![allow(clippy::unwrap_used)]

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use lock_core::{LockClient, MemoryLock, testing::TestStore};
use tracing::{Level, subscriber::DefaultGuard};
use tracing_subscriber::fmt::format::FmtSpan;

/// Captured log output.
#[derive(Clone, Default)]
struct Traces(Arc<Mutex<Vec<u8>>>);

impl io::Write for Traces {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(text)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Traces {
    /// Records this thread's trace until the guard is dropped.
    fn record() -> (Self, DefaultGuard) {
        let traces = Self::default();
        let writer = traces.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(Level::DEBUG)
            .with_ansi(false)
            .with_span_events(FmtSpan::CLOSE)
            .with_writer(move || writer.clone())
            .finish();
        (traces, tracing::subscriber::set_default(subscriber))
    }

    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

#[tokio::test]
async fn failing_attempts_warn_once_a_minute_per_client_and_log_recovery() {
    let (traces, _installed) = Traces::record();
    let store = TestStore::new();
    let client = store.client();
    store.set_reachable(false);
    for job in 0..3 {
        tokio::spawn(client.lock(format!("job/{job}")).lead(async |_| ()));
    }
    let counts_after = async |seconds| {
        store.advance(Duration::from_secs(seconds)).await;
        let log = traces.text();
        let count = |level, text| {
            log.lines()
                .filter(|it| it.contains(level) && it.contains(text))
                .count()
        };
        (
            count("WARN", "set to unreachable"),
            count("INFO", "has recovered"),
        )
    };
    assert_eq!(counts_after(4).await, (0, 0));
    assert_eq!(counts_after(4).await, (1, 0));
    assert_eq!(counts_after(100).await, (2, 0));
    store.set_reachable(true);
    assert_eq!(counts_after(100).await, (2, 1));
}

#[tokio::test]
async fn calls_with_short_waits_warn_of_outage_and_log_recovery() {
    for wait in [Duration::ZERO, Duration::from_secs(1)] {
        let (traces, _installed) = Traces::record();
        let store = TestStore::new();
        let client = store.client();
        let counts_after = async |calls, pause| {
            for _ in 0..calls {
                tokio::spawn(client.lock("job").wait(wait).with(async |_| ()));
                store.advance(Duration::from_secs(pause)).await;
            }
            ["keep failing", "has recovered"].map(|text| traces.text().matches(text).count())
        };
        store.set_reachable(false);
        assert_eq!(counts_after(2, 100).await, [0, 0]);
        assert_eq!(counts_after(2, 2).await, [0, 0]);
        assert_eq!(counts_after(4, 2).await, [1, 0]);
        store.set_reachable(true);
        assert_eq!(counts_after(4, 2).await, [1, 1]);
    }
}

#[tokio::test]
async fn spans_have_key_owner_token_and_outcome() {
    let (traces, _installed) = Traces::record();
    let client = LockClient::new(Arc::new(MemoryLock::new()));
    let guard = client.acquire("a").await.unwrap();
    assert!(client.try_acquire("a").await.is_err());
    let cancelled = tokio::time::timeout(Duration::from_millis(10), client.acquire("a")).await;
    assert!(cancelled.is_err());
    let work = async { tracing::info!("sold") };
    guard.run(work).await.unwrap();

    let traces = traces.text();
    let (owner, token) = (guard.owner(), guard.token());
    for line in [
        format!("acquire{{key=a owner={owner} token={token} outcome=\"granted\"}}: "),
        "acquire{key=a outcome=\"busy\"}: ".to_owned(),
        "acquire{key=a outcome=\"cancelled\"}: ".to_owned(),
        format!("work{{key=a owner={owner} token={token}}}: spans: sold"),
    ] {
        assert!(traces.contains(&line), "{line} in\n{traces}");
    }
}
