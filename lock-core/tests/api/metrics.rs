//! Exact metric values for scripted scenarios.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use lock_core::{
    DistributedLock, Error, LockClient, LockClientBuilder, LostReason, ManualClock, MemoryLock,
};
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};

use crate::common::{Fault, Faulty, MS, eventually};

fn client(
    store: Arc<dyn DistributedLock>,
    options: impl FnOnce(LockClientBuilder) -> LockClientBuilder,
) -> (LockClient, Snapshotter) {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let client = metrics::with_local_recorder(&recorder, || {
        options(LockClient::builder(store).label("shop"))
            .build()
            .unwrap()
    });
    (client, snapshotter)
}

/// Returns all nonzero metrics, keyed by `name{label=value,…}`. A histogram's value is its number of samples.
fn nonzero_metrics(snapshotter: &Snapshotter) -> BTreeMap<String, f64> {
    let all = snapshotter.snapshot().into_vec();
    let named = all.into_iter().map(|(key, _, description, value)| {
        assert!(description.is_some(), "{key:?} is not described");
        let labels = key.key().labels().filter(|label| label.key() != "client");
        let labels: Vec<_> = labels
            .filter(|label| label.key() != "store")
            .map(|label| format!("{}={}", label.key(), label.value()))
            .collect();
        let value = match value {
            DebugValue::Counter(count) => count as f64,
            DebugValue::Gauge(value) => value.into_inner(),
            DebugValue::Histogram(values) => values.len() as f64,
        };
        (
            format!("{}{{{}}}", key.key().name(), labels.join(",")),
            value,
        )
    });
    named.filter(|(_, value)| *value != 0.0).collect()
}

fn expected(counts: &[(&str, f64)]) -> BTreeMap<String, f64> {
    let counts = counts.iter();
    counts
        .map(|(name, value)| (format!("distlock_{name}"), *value))
        .collect()
}

#[tokio::test]
async fn metrics_count_acquires_renewals_and_releases() {
    let store = Arc::new(MemoryLock::new());
    let (other, _) = client(store.clone(), |options| options);
    let (client, snapshotter) = client(store, |options| options);

    // A grant, a reentrant acquisition and two releases.
    let owner = client.owner();
    let outer = owner.lock("a").acquire().await.unwrap();
    let inner = owner.lock("a").acquire().await.unwrap();
    inner.release().await.unwrap();
    outer.release().await.unwrap();
    // A busy attempt, then a wait that times out.
    let theirs = other.acquire("b").await.unwrap();
    assert!(matches!(
        client.try_acquire("b").await,
        Err(Error::Busy { .. })
    ));
    let waited = client.lock("b").wait(Duration::from_millis(30));
    assert!(matches!(waited.acquire().await, Err(Error::Timeout { .. })));
    // A manual renewal, then a loss.
    let lost = client.acquire("c").await.unwrap();
    lost.renew(Duration::from_secs(60)).await.unwrap();
    assert!(client.force_release("c", None).await.unwrap());
    assert!(lost.renew(Duration::from_secs(60)).await.is_err());
    assert!(lost.release().await.is_err());
    // A canceled call, and two that are rejected without a request.
    let cancelled = tokio::time::timeout(Duration::from_millis(30), client.acquire("b")).await;
    assert!(cancelled.is_err());
    assert!(
        client
            .lock("d")
            .ttl(Duration::ZERO)
            .acquire()
            .await
            .is_err()
    );
    assert!(client.acquire("").await.is_err());
    // Held at the end.
    let held = client.acquire("e").await.unwrap();

    let counts = nonzero_metrics(&snapshotter);
    let exact = expected(&[
        ("acquires_total{outcome=granted}", 3.0),
        ("acquires_total{outcome=entered}", 1.0),
        ("acquires_total{outcome=busy}", 1.0),
        ("acquires_total{outcome=timeout}", 1.0),
        ("acquires_total{outcome=cancelled}", 1.0),
        ("attempts_total{}", 6.0),
        ("wait_seconds{}", 3.0),
        ("queue_length{}", 3.0),
        ("held{}", 1.0),
        ("hold_seconds{}", 2.0),
        ("renewals_total{outcome=renewed}", 1.0),
        ("renewals_total{outcome=gone}", 1.0),
        ("renewal_seconds{}", 2.0),
        ("lost_total{reason=force_released}", 1.0),
        ("releases_total{outcome=released}", 1.0),
    ]);
    assert_eq!(counts, exact);

    // A snapshot resets the values, so the next one shows only the change.
    drop(held);
    client.shutdown().await;
    drop(theirs);
    let counts = nonzero_metrics(&snapshotter);
    let exact = expected(&[
        ("held{}", -1.0),
        ("hold_seconds{}", 1.0),
        ("releases_total{outcome=released}", 1.0),
    ]);
    assert_eq!(counts, exact);
}

#[tokio::test]
async fn local_waiters_and_shed_calls_are_counted() {
    let store = Arc::new(MemoryLock::new());
    // The clock is stopped, so no slot becomes free.
    let (client, snapshotter) = client(store, |options| {
        options.clock(Arc::new(ManualClock::new())).max_waiters(73)
    });
    let _held = client.acquire("a").await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..76 {
        let mut waiter = client.lock("a").into_future();
        if futures_util::poll!(&mut waiter).is_pending() {
            waiters.push(waiter);
        }
    }
    waiters.truncate(71);
    let counts = nonzero_metrics(&snapshotter);
    assert_eq!(counts["distlock_attempts_total{}"], 1.0 + 67.0);
    assert_eq!(counts["distlock_local_waiters{}"], 4.0);
    assert_eq!(counts["distlock_shed_total{reason=overload}"], 2.0);
    assert_eq!(counts["distlock_shed_total{reason=max_waiters}"], 3.0);
}

#[tokio::test]
async fn local_waiters_and_shed_total_count_calls_delayed_by_slow_store() {
    let store = Faulty::new(&MemoryLock::new());
    let (client, snapshotter) = client(store.store(), |it| it.clock(Arc::new(ManualClock::new())));
    store.faults.acquire.set(Fault::Hang);
    let mut calls = Vec::new();
    // A new client sends four attempts before it has a reply.
    for index in 0..10 {
        // Every second call has a zero wait.
        let wait = Duration::from_secs(index % 2);
        let mut call = client.lock(index.to_string()).wait(wait).into_future();
        assert!(futures_util::poll!(&mut call).is_pending());
        calls.push(call);
    }
    calls.truncate(8);
    let counts = nonzero_metrics(&snapshotter);
    assert_eq!(counts["distlock_attempts_total{}"], 4.0);
    assert_eq!(counts["distlock_local_waiters{}"], 4.0);
    assert_eq!(counts["distlock_shed_total{reason=overload}"], 2.0);
}

#[tokio::test]
async fn failures_and_losses_are_counted_exactly() {
    let memory = MemoryLock::new();
    let store = Faulty::new(&memory);
    let faults = store.faults.clone();
    let other = LockClient::new(Arc::new(memory.handle()));
    let clock = ManualClock::new();
    let (client, snapshotter) = client(store.store(), |it| it.clock(Arc::new(clock.clone())));
    let minute = Duration::from_secs(60);

    faults.acquire.set_for(1, Fault::Forbid);
    assert!(client.acquire("a").await.is_err());
    eventually("the attempt is canceled", async || {
        faults.release.calls() == 1
    })
    .await;
    let guard = client.acquire("a").await.unwrap();
    faults.renew.set_for(1, Fault::Refuse);
    assert!(guard.renew(minute).await.is_err());
    faults.release.set_for(1, Fault::Forbid);
    assert!(guard.release().await.is_err());

    // Force-released, which the holder notices when it releases the lock.
    let guard = client.acquire("b").await.unwrap();
    assert!(other.force_release("b", None).await.unwrap());
    assert!(guard.release().await.is_err());

    let guard = client.acquire("c").await.unwrap();
    assert!(other.force_release("c", None).await.unwrap());
    let theirs = other.acquire("c").await.unwrap();
    assert!(guard.renew(minute).await.is_err());
    assert_eq!(guard.lost().await, LostReason::TakenOver);

    faults.renew.set(Fault::Refuse);
    let cut_off = client.lock("d").ttl(minute).acquire().await.unwrap();
    clock.advance(minute / 2);
    eventually("a renewal fails", async || {
        cut_off.renewal_error().is_some()
    })
    .await;
    clock.advance(minute / 2);
    assert_eq!(cut_off.lost().await, LostReason::Unreachable);
    let manual = client.lock("e").ttl(minute).manual_renewal();
    let manual = manual.acquire().await.unwrap();
    clock.advance(minute);
    assert_eq!(manual.lost().await, LostReason::Expired);
    let short = client.lock("f").max_hold(1500 * MS);
    let short = short.acquire().await.unwrap();
    clock.advance(1500 * MS);
    assert_eq!(short.lost().await, LostReason::MaxHold);

    // The shutdown releases only the lock whose lease has outlasted its `max_hold`.
    client.shutdown().await;
    let counts = nonzero_metrics(&snapshotter);
    drop((guard, short, manual, cut_off, theirs));
    let exact = expected(&[
        ("acquires_total{outcome=failed}", 1.0),
        ("acquires_total{outcome=granted}", 6.0),
        ("attempts_total{}", 7.0),
        ("wait_seconds{}", 6.0),
        ("hold_seconds{}", 6.0),
        ("renewals_total{outcome=failed}", 2.0),
        ("renewals_total{outcome=gone}", 1.0),
        ("renewal_seconds{}", 3.0),
        ("lost_total{reason=force_released}", 1.0),
        ("lost_total{reason=taken_over}", 1.0),
        ("lost_total{reason=max_hold}", 1.0),
        ("lost_total{reason=expired}", 1.0),
        ("lost_total{reason=unreachable}", 1.0),
        ("releases_total{outcome=failed}", 1.0),
        ("releases_total{outcome=gone}", 1.0),
        ("releases_total{outcome=released}", 1.0),
    ]);
    assert_eq!(counts, exact);
}

#[tokio::test]
async fn pool_counts_only_loss_of_item() {
    let recorder = DebuggingRecorder::new();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let store = lock_core::testing::TestStore::new();
    let (_, guard) = store.client().lock_any("gpu", 1).await.unwrap();
    store.lose("gpu").await;
    store.lose("gpu/0").await;
    assert!(guard.release().await.is_err());
    let counts = nonzero_metrics(&recorder.snapshotter());
    assert_eq!(counts["distlock_lost_total{reason=force_released}"], 1.0);
}

#[tokio::test]
async fn key_label_requires_metrics_by_key() {
    let store = Arc::new(MemoryLock::new());
    for on in [false, true] {
        let recorder = DebuggingRecorder::new();
        let _installed = metrics::set_default_local_recorder(&recorder);
        let snapshotter = recorder.snapshotter();
        let client = LockClient::builder(store.clone()).label("shop");
        let client = client.metrics_by_key(on).build().unwrap();
        let guard = client.acquire("customer 7").await.unwrap();
        guard.release().await.unwrap();
        let all = snapshotter.snapshot().into_vec();
        let mut labels = all.iter().flat_map(|(key, ..)| key.key().labels());
        let named = labels.any(|label| label.value() == "customer 7");
        assert_eq!(named, on);
        let labels = |name| {
            let all = all.iter().flat_map(|(key, ..)| key.key().labels());
            all.filter(move |label| label.key() == name)
                .all(|label| ["memory", "shop"].contains(&label.value()))
        };
        assert!(labels("store") && labels("client"));
    }
}

#[test]
fn lead_updates_terms_total_and_leading() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let (runtime, client) = (
        runtime.unwrap(),
        LockClient::new(Arc::new(MemoryLock::new())),
    );
    let led = client
        .lock("k")
        .lead(async |_| nonzero_metrics(&snapshotter));
    let during = metrics::with_local_recorder(&recorder, || runtime.block_on(led));
    let counts = [("leading{key=k}", 1.0), ("terms_total{key=k}", 1.0)];
    assert_eq!(during.unwrap(), expected(&counts));
    // A snapshot resets the values, so this is the change.
    assert_eq!(
        nonzero_metrics(&snapshotter),
        expected(&[("leading{key=k}", -1.0)])
    );
}

#[cfg(feature = "metrics-0_25")]
#[tokio::test]
async fn feature_metrics_0_25_reports_to_both_versions() {
    use std::sync::atomic::{AtomicU64, Ordering};

    use metrics_0_25::{
        Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    };

    struct Grants(Arc<AtomicU64>);

    impl Recorder for Grants {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            if key.labels().any(|label| label.value() == "granted") {
                Counter::from_arc(self.0.clone())
            } else {
                Counter::noop()
            }
        }

        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::noop()
        }

        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    let new = Grants(Arc::default());
    let (client, old) =
        metrics_0_25::with_local_recorder(&new, || client(Arc::new(MemoryLock::new()), |it| it));
    let _held = client.acquire("k").await.unwrap();
    assert_eq!(new.0.load(Ordering::Relaxed), 1);
    assert_eq!(
        nonzero_metrics(&old)["distlock_acquires_total{outcome=granted}"],
        1.0
    );
}
