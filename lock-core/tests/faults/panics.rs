//! Code of the application that panics on the watchdog's thread.

use std::{
    io,
    pin::pin,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Wake, Waker},
    thread,
};

use futures_util::future::BoxFuture;
use lock_core::{Clock, LockClient, LockClientBuilder, MemoryLock, Moment, SystemClock};
use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};
use tokio::time::sleep;

use crate::common::{MS, eventually, is_free};

/// Counts its calls on a watchdog's thread, and panics in those whose number `at` selects.
#[derive(Debug)]
struct Panics {
    calls: AtomicUsize,
    at: fn(usize) -> bool,
}

impl Panics {
    fn at(at: fn(usize) -> bool) -> Arc<Self> {
        let calls = AtomicUsize::new(0);
        Arc::new(Self { calls, at })
    }

    fn call(&self) {
        if thread::current().name() == Some("distlock-watchdog") {
            let call = self.calls.fetch_add(1, SeqCst);
            assert!(!(self.at)(call), "the application panics for the test");
        }
    }
}

/// Has the watchdog report a release request and a loss, and then expects it to renew and release other locks.
async fn assert_watchdog_survives(
    build: impl FnOnce(LockClientBuilder) -> LockClient,
    waker: &Waker,
    panics: &Panics,
) {
    let store = MemoryLock::new();
    let client = build(LockClient::builder(Arc::new(store.handle())).ttl(2000 * MS));
    let asked = client.acquire("panics/asked").await.unwrap();
    let mut request = pin!(asked.release_request());
    let polled = request.as_mut().poll(&mut Context::from_waker(waker));
    assert!(polled.is_pending());
    client.request_release(asked.key(), "test").await.unwrap();
    let lost = client.acquire("panics/lost").await.unwrap();
    client.force_release(lost.key(), None).await.unwrap();
    lost.lost().await;

    let later = client.acquire("later").await.unwrap();
    sleep(2500 * MS).await;
    assert!(asked.is_held() && later.is_held());
    assert_eq!(asked.release_requested(), Some("test"));
    drop(later);
    eventually("a release", async || is_free(&store, "later").await).await;
    assert!(panics.calls.load(SeqCst) > 0);
}

fn build(builder: LockClientBuilder) -> LockClient {
    builder.build().unwrap()
}

#[tokio::test]
async fn watchdog_survives_subscriber_panic() {
    static PANICS: LazyLock<Arc<Panics>> = LazyLock::new(|| Panics::at(|_| true));
    struct FullDisk;
    impl io::Write for FullDisk {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            // The subscriber also gets the events of other tests.
            if String::from_utf8_lossy(line).contains("panics/") {
                PANICS.call();
            }
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    tracing_subscriber::fmt().with_writer(|| FullDisk).init();
    assert_watchdog_survives(build, Waker::noop(), &PANICS).await;
}

impl Wake for Panics {
    fn wake(self: Arc<Self>) {
        self.call();
    }
}

#[tokio::test]
async fn watchdog_survives_waker_panic() {
    let panics = Panics::at(|_| true);
    assert_watchdog_survives(build, &panics.clone().into(), &panics).await;
}

impl Clock for Panics {
    fn now(&self) -> Moment {
        self.call();
        SystemClock.now()
    }

    fn sleep_until(&self, end: Moment) -> BoxFuture<'_, ()> {
        SystemClock.sleep_until(end)
    }
}

#[tokio::test]
async fn watchdog_survives_clock_panic() {
    let panics = Panics::at(|call| call % 23 == 22);
    let with_clock = |builder: LockClientBuilder| build(builder.clock(panics.clone()));
    assert_watchdog_survives(with_clock, Waker::noop(), &panics).await;
}

impl HistogramFn for Panics {
    fn record(&self, _: f64) {
        self.call();
    }
}

struct Recorder(Arc<Panics>);

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.0.clone())
    }
}

#[tokio::test]
async fn watchdog_survives_recorder_panic() {
    let recorder = Recorder(Panics::at(|_| true));
    let with_recorder = |builder| metrics::with_local_recorder(&recorder, || build(builder));
    assert_watchdog_survives(with_recorder, Waker::noop(), &recorder.0).await;
}
