//! Leader election, spawned work, draining, the blocking API and the test store.

use std::{sync::Arc, time::Duration};

use distlock::{
    Error, GuardSet, Handoff, Holder, LockClient, LockGuard, LockKey, MemoryLock, Observer, Result,
    RunError, ShutdownReport, blocking::Block, testing::TestStore,
};
use serde_json::json;

use crate::stores::is_sent;

const SECOND: Duration = Duration::from_secs(1);

fn client() -> LockClient {
    LockClient::new(Arc::new(MemoryLock::new()))
}

fn is_shared<T: std::fmt::Debug + Send + Sync + Unpin + 'static>() {}

#[tokio::test]
async fn work_fails_with_a_plain_error() {
    let client = client();
    let one = async |guard: &LockGuard| guard.is_held();
    let all = async |set: &GuardSet| set.is_held();
    let held: [Result<bool>; 3] = [
        client.with_lock("k", one).await,
        client.lock("k").with(one).await,
        client.lock_all(["k", "l"]).with(all).await,
    ];
    assert!(held.into_iter().all(Result::unwrap));
}

#[tokio::test]
async fn spawned_work_owns_its_guard() {
    let client = client();
    let one = async |guard: Arc<LockGuard>| guard.is_held();
    let all = async |set: Arc<GuardSet>| set.is_held();
    let held: [Result<bool>; 2] = [
        is_sent(client.lock("k").with_spawned(one)).await,
        is_sent(client.lock_all(["k", "l"]).with_spawned(all)).await,
    ];
    assert!(held.into_iter().all(Result::unwrap));
    let held: [Result<bool, RunError<bool>>; 2] = [
        is_sent(client.lock("k").run_spawned(one)).await,
        is_sent(client.lock_all(["k", "l"]).run_spawned(all)).await,
    ];
    assert!(held.into_iter().all(Result::unwrap));
}

#[tokio::test]
async fn a_leader_is_observed_and_resigns_in_a_drain() {
    is_shared::<Observer>();
    let client = client();
    let mut observer: Observer = client.observe("k").every(Duration::from_millis(10));
    let nobody: Result<Option<Holder>> = is_sent(observer.next()).await;
    assert_eq!(nobody.unwrap(), None);

    let (elected, mut terms) = tokio::sync::mpsc::unbounded_channel();
    let work = async move |term: &LockGuard| {
        elected.send(term.token()).unwrap();
        term.draining().await;
        7
    };
    let leader = tokio::spawn(client.lock("k").label("me").lead(work));
    let token = terms.recv().await.unwrap();
    assert_eq!(observer.next().await.unwrap().unwrap().token, token);

    assert!(!client.is_draining());
    let (report, ()): (ShutdownReport, ()) =
        tokio::join!(client.clone().drain(60 * SECOND), client.draining());
    assert!(report.is_clean(), "{report:?}");
    let in_use: Vec<LockKey> = report.in_use;
    assert!(in_use.is_empty());
    let value: Result<u8> = leader.await.unwrap();
    assert_eq!(value.unwrap(), 7);
    let standby = client.lock("k").lead(async |_| ()).await;
    assert!(matches!(standby, Err(Error::Closed)), "{standby:?}");
}

#[tokio::test]
async fn admission_has_its_options() {
    let builder = LockClient::builder(Arc::new(MemoryLock::new()));
    let client = builder.strict_fifo(true).max_waiters(1_u32).build();
    let findings: Result<Vec<distlock::Finding>> = client.unwrap().examine().await;
    findings.unwrap();
}

#[test]
fn calls_block_without_a_runtime() {
    let client: LockClient = distlock::connect("memory:").block().unwrap();
    let guard: LockGuard = client.lock("k").wait(SECOND).block().unwrap();
    Block::block(guard.release()).unwrap();
    let held = client.with_lock("k", async |guard| guard.is_held()).block();
    assert!(held.unwrap());
}

#[tokio::test]
async fn the_test_store_controls_time_and_faults() {
    is_shared::<TestStore>();
    let (store, _) = (TestStore::new(), TestStore::default());
    let client = store.client_with(|builder| builder.label("test"));
    let guard = client.acquire("k").await.unwrap();
    store.advance(60 * SECOND).await;
    assert!(guard.is_held());
    store.lose("k").await;
    assert!(!guard.is_held());
    store.set_reachable(false);
    assert!(store.client().inspect("k").await.is_err());
    MemoryLock::new().set_reachable(true);
}

/// A handoff has the members of 0.1.1, so that either version can attach it.
#[tokio::test]
async fn a_handoff_keeps_its_members() {
    let client = client();
    let mut guard = client.lock("k").limit(3).await.unwrap();
    guard.upgrade().await.unwrap();
    let written = json!(guard.detach().unwrap());
    let claim = &written["claim"];
    let released = json!({
        "claim": {
            "key": "k", "owner": claim["owner"], "hold": claim["hold"], "ttl": claim["ttl"],
            "queue": claim["queue"], "asker": claim["asker"],
        },
        "token": written["token"],
        "downgrade_to": {"shared": {"permits": 1, "limit": 3}},
    });
    assert_eq!(written, released);
    let handoff: Handoff = serde_json::from_value(released).unwrap();
    let guard = client.attach(&handoff, None).await.unwrap();
    guard.release().await.unwrap();
}
