//! Helpers for the etcd tests.

use std::{sync::Arc, time::Duration};

use etcd_client::{GetOptions, KeyValue};
pub(crate) use integration_tests::{claims::*, outages::short_timeout_client};
use integration_tests::{client_process::ClientProcess, proxy::Proxy, servers::etcd::EtcdCluster};
use lock_core::{Attempt, Claim, DistributedLock, Grant, HoldId, LockClient, OwnerId};
use lock_etcd::EtcdLock;
use tokio::time::{Instant, sleep};

pub(crate) async fn open(url: &str) -> EtcdLock {
    EtcdLock::connect(url).await.expect("a connection")
}

pub(crate) async fn store(cluster: &EtcdCluster) -> Arc<EtcdLock> {
    Arc::new(open(&cluster.url()).await)
}

/// A separate client, as another process would have.
pub(crate) async fn client(cluster: &EtcdCluster) -> LockClient {
    client_at(&cluster.url()).await
}

pub(crate) async fn client_at(url: &str) -> LockClient {
    LockClient::new(Arc::new(open(url).await))
}

pub(crate) async fn short_timeout_store(url: &str) -> EtcdLock {
    let builder = EtcdLock::builder(url).unwrap();
    let builder = builder.operation_timeout(ms(500));
    connected(async || builder.clone().connect().await).await
}

/// For a store whose timeout a busy machine can exceed.
pub(crate) async fn eventually_granted(store: &dyn DistributedLock, claim: &Claim) -> Grant {
    let end = Instant::now() + PATIENCE;
    loop {
        match store.try_acquire(claim).await {
            Ok(Attempt::Granted(grant)) => return grant,
            answer => assert!(Instant::now() < end, "{answer:?}"),
        }
    }
}

/// Starts a proxy in front of `member`.
pub(crate) async fn proxy(cluster: &EtcdCluster, member: usize) -> Proxy {
    Proxy::start(cluster.address(member)).await.unwrap()
}

pub(crate) fn proxy_url(proxy: &Proxy) -> String {
    format!("etcd://{}", proxy.address())
}

/// Starts a client in a separate process.
pub(crate) fn spawn_client(cluster: &EtcdCluster) -> ClientProcess {
    ClientProcess::start(env!("CARGO_BIN_EXE_campaign"), cluster.url())
}

/// Returns the shortest time from a release to the waiter's grant, out of four attempts.
pub(crate) async fn fastest_handover(holder: &LockClient, waiter: &LockClient) -> Duration {
    let mut quickest = PATIENCE;
    for _ in 0..4 {
        let key = format!("hand-over {}", HoldId::random());
        let held = holder.acquire(key.as_str()).await.unwrap();
        let waiting = tokio::spawn({
            let lock = waiter.lock(key.as_str()).wait(PATIENCE);
            async move { lock.acquire().await.map(|guard| (Instant::now(), guard)) }
        });
        queued(&**holder.store(), &key, 1).await;
        // Give the waiter time to create its watch.
        sleep(ms(200)).await;
        let released = Instant::now();
        held.release().await.unwrap();
        let (at, _guard) = waiting.await.unwrap().unwrap();
        quickest = quickest.min(at - released);
    }
    quickest
}

/// Reads all keys directly from etcd.
pub(crate) async fn keys(cluster: &EtcdCluster) -> Vec<KeyValue> {
    let all = Some(GetOptions::new().with_all_keys());
    let mut admin = cluster.admin().await;
    admin.get("", all).await.unwrap().take_kvs()
}

/// The prefix of the key that marks a lease as retired, after a put with it was canceled or sent again.
pub(crate) const RETIRED: &str = "distlock:%retired-";

/// Returns the names of the keys that must be gone when a release returns. A marker ends with its lease, which the store revokes
/// in the background.
pub(crate) async fn lock_keys(cluster: &EtcdCluster) -> Vec<String> {
    let keys = keys(cluster).await;
    let names = keys.iter().map(|it| it.key_str().unwrap().to_owned());
    names.filter(|name| !name.starts_with(RETIRED)).collect()
}

pub(crate) async fn key_count(cluster: &EtcdCluster) -> i64 {
    let count = Some(GetOptions::new().with_all_keys().with_count_only());
    let mut admin = cluster.admin().await;
    admin.get("", count).await.unwrap().count()
}

/// Reads the key of `owner` directly from etcd.
pub(crate) async fn key_of(cluster: &EtcdCluster, owner: OwnerId) -> KeyValue {
    let owner = format!("\"owner\":\"{owner}\"");
    let mut keys = keys(cluster).await.into_iter();
    let has_owner = |kv: &KeyValue| kv.value_str().is_ok_and(|value| value.contains(&owner));
    keys.find(has_owner).expect("a key of the owner")
}

/// Returns the IDs of all leases.
pub(crate) async fn leases(cluster: &EtcdCluster) -> Vec<i64> {
    let mut admin = cluster.admin().await;
    let leases = admin.leases().await.unwrap();
    leases.leases().iter().map(|lease| lease.id()).collect()
}

/// Waits until no lease is left. Leases that are not revoked in time expire after 30 s.
pub(crate) async fn wait_for_no_leases(cluster: &EtcdCluster) {
    let end = Instant::now() + ms(60_000);
    while let left = leases(cluster).await.len()
        && left > 0
    {
        assert!(Instant::now() < end, "{left} leases remain");
        sleep(ms(200)).await;
    }
}

/// Returns the remaining TTL in seconds, or -1 if the lease has expired.
pub(crate) async fn time_to_live(cluster: &EtcdCluster, lease: i64) -> i64 {
    let mut admin = cluster.admin().await;
    admin.lease_time_to_live(lease, None).await.unwrap().ttl()
}

pub(crate) async fn revision(cluster: &EtcdCluster) -> i64 {
    let mut admin = cluster.admin().await;
    let answer = admin.get("none", None).await.unwrap();
    answer.header().unwrap().revision()
}

/// Returns the number of gRPC messages that all members have received.
pub(crate) fn requests(cluster: &EtcdCluster) -> u64 {
    let members = 0..cluster.size();
    members
        .map(|member| cluster.metric(member, "grpc_server_msg_received_total", &[]) as u64)
        .sum()
}

/// Returns the number of keep-alives that the cluster has received.
pub(crate) fn keep_alives(cluster: &EtcdCluster) -> u64 {
    cluster.messages("LeaseKeepAlive")
}

/// Runs `openssl` with whitespace-separated arguments.
pub(crate) fn openssl(arguments: &str) {
    let mut command = std::process::Command::new("openssl");
    let output = command.args(arguments.split_whitespace()).output();
    let output = output.expect("openssl");
    assert!(output.status.success(), "{output:?}");
}
