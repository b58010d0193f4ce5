//! `server_changed` reports broken connections.

use std::pin::pin;

use futures_util::FutureExt;
use integration_tests::servers::etcd::EtcdCluster;
use lock_core::DistributedLock;
use tokio::time::timeout;

use crate::support::*;

#[tokio::test]
async fn server_changed_reports_each_reset_of_an_idle_connection() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let store = open(&proxy_url(&proxy)).await;
    let dedicated = store.dedicated().await.unwrap();
    // After the first round, only one of the handles has a connection.
    for handle in [&store, &*dedicated, &store] as [&dyn DistributedLock; 3] {
        let (mut first, mut second) = (pin!(store.server_changed()), pin!(store.server_changed()));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        let held = claim("l");
        granted(handle, &held).await;
        handle.release(&held).await.unwrap();
        assert!((&mut first).now_or_never().is_none());
        proxy.reset_all();
        timeout(PATIENCE, first).await.unwrap();
        assert!(second.now_or_never().is_some());
    }
}

#[tokio::test]
async fn server_changed_ignores_close_and_failure_to_connect() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let store = open(&proxy_url(&proxy)).await;
    let mut changed = pin!(store.server_changed());
    assert!((&mut changed).now_or_never().is_none());
    let closed = store.dedicated().await.unwrap();
    holder(&*closed, "l").await;
    closed.close().await.unwrap();
    eventually("the connection closes", async || proxy.open() == 1).await;
    proxy.faults().refuse(true);
    let refused = store.dedicated().await.unwrap();
    refused.inspect(&claim("l").key).await.unwrap_err();
    assert!(changed.now_or_never().is_none());
}

/// The next regular renewal is minutes away.
#[tokio::test]
async fn holder_notices_server_that_returns_without_its_data() {
    let mut cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let guard = client.lock("l").ttl(ms(600_000)).await.unwrap();
    cluster.restart_empty();
    timeout(PATIENCE, guard.lost()).await.unwrap();
}
