//! Waiters and holders whose connection is reset.

use std::{fs, pin::pin};

use futures_util::{
    FutureExt, StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use integration_tests::{
    claims::*,
    proxy::Proxy,
    servers::zookeeper::{NO_LIMITS, SASL, ZooKeeper},
};
use lock_core::{Claim, DistributedLock};
use tokio::time::timeout;

use crate::{Fixture, client, long_timeout_store};

/// The driver cannot restore watches on more than 128 KiB of paths. With a long root path, a few waiters have that many.
#[tokio::test]
async fn many_waiters_survive_reset() {
    let fixture = Fixture::of(1);
    let path = format!("/{}{}", fixture.1, "x".repeat(5000));
    let proxy = Proxy::start(&fixture.0.addresses()[0]).await.unwrap();
    let urls = [format!("zk://{}", proxy.address()), fixture.0.url()];
    assert_waiters_survive_reset(&proxy, urls.map(|url| url + &path), 60).await;
}

/// The driver restores watches before it has logged in, for which such a server ends the session.
#[tokio::test]
async fn waiters_survive_reset_if_server_requires_sasl() {
    let server = ZooKeeper::with(1, &[NO_LIMITS, SASL, "sessionRequireClientSASLAuth=true"]);
    let proxy = Proxy::start(&server.addresses()[0]).await.unwrap();
    let addresses = [proxy.address().to_string(), server.addresses().remove(0)];
    let urls = addresses.map(|address| format!("zk://me:right@{address}?auth=sasl"));
    assert_waiters_survive_reset(&proxy, urls, 2).await;
}

/// Each waiter waits for its own lock. It must keep its node, and be woken by the release and by nothing else.
async fn assert_waiters_survive_reset(proxy: &Proxy, [proxied, direct]: [String; 2], count: usize) {
    let (store, other) = (
        long_timeout_store(&proxied).await,
        long_timeout_store(&direct).await,
    );
    let held = Vec::from_iter((0..count).map(|n| claim_for(&format!("l{n}"), 600_000)));
    let waiters = Vec::from_iter(held.iter().map(|it| queuing_for(it.key.as_str(), 600_000)));
    join_all(held.iter().map(|it| granted(&other, it))).await;
    let refusals = join_all(waiters.iter().map(|it| busy(&store, it))).await;
    let waits = waiters.iter().zip(&refusals);
    let mut grants = FuturesUnordered::from_iter(waits.map(async |(waiter, busy)| {
        store.wait(waiter, busy).await;
        granted(&store, waiter).await
    }));

    let reset = async {
        // The session answers these after the requests for watches.
        join_all(held.iter().map(|it| holder(&store, it.key.as_str()))).await;
        let (before, opened) = (granted(&store, &claim("before")).await, proxy.opened());
        proxy.reset_all();
        granted(&store, &claim_for("after", 600_000)).await;
        (before, opened)
    };
    let (before, opened) = tokio::select! {
        biased;
        _ = grants.next() => panic!("a waiter was granted a held lock"),
        reset = reset => reset,
    };
    let release = async |it: &Claim| other.release(it).await.unwrap();
    let grants = join(
        grants.collect::<Vec<_>>(),
        join_all(held.iter().map(release)),
    );
    let (grants, _) = timeout(PATIENCE, grants).await.unwrap();
    // A token tells when its node was created.
    assert!(grants.iter().all(|grant| grant.token < before.token));
    assert!(proxy.opened() - opened < 10, "{}", proxy.opened() - opened);
}

#[tokio::test]
async fn server_changed_reports_each_reset_of_an_idle_connection() {
    let fixture = Fixture::of(1);
    let proxy = Proxy::start(&fixture.0.addresses()[0]).await.unwrap();
    let store = long_timeout_store(&format!("zk://{}/{}", proxy.address(), fixture.1)).await;
    for _ in 0..2 {
        let (mut first, mut second) = (pin!(store.server_changed()), pin!(store.server_changed()));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        let (dedicated, held) = (store.dedicated().await.unwrap(), claim("l"));
        granted(&*dedicated, &held).await;
        dedicated.release(&held).await.unwrap();
        dedicated.close().await.unwrap();
        assert!((&mut first).now_or_never().is_none());
        proxy.reset_all();
        timeout(PATIENCE, first).await.unwrap();
        assert!(second.now_or_never().is_some());
    }
}

/// The next regular renewal is minutes away.
#[tokio::test]
async fn holder_notices_server_that_returns_without_its_data() {
    let mut server = ZooKeeper::with(1, &[NO_LIMITS]);
    let client = client(&server.url()).await;
    let guard = client.lock("l").ttl(ms(600_000)).await.unwrap();
    server.kill(0);
    fs::remove_dir_all(server.directory(0).join("version-2")).unwrap();
    server.launch(0);
    timeout(PATIENCE, guard.lost()).await.unwrap();
}
