//! Hung and broken connections, and connection limits.

use std::{cell::Cell, net::TcpStream};

use futures_util::{FutureExt, future::join_all};
use integration_tests::{claims::*, proxy::Proxy, servers::zookeeper::ZooKeeper};
use lock_core::{Claim, DistributedLock, LockKey, Mode, Release, Renewal};
use lock_zookeeper::ZooKeeperLock;
use tokio::time::sleep;

use crate::{Fixture, long_timeout_store};

async fn proxy_to(fixture: &Fixture) -> Proxy {
    Proxy::start(&fixture.0.addresses()[0]).await.unwrap()
}

async fn open(fixture: &Fixture, members: &str, timeout: u64) -> ZooKeeperLock {
    let builder = ZooKeeperLock::builder(&format!("zk://{members}")).unwrap();
    let builder = builder.prefix(&fixture.1).operation_timeout(ms(timeout));
    builder.connect().await.unwrap()
}

/// The driver picks members at random, so the test opens several stores.
#[tokio::test]
async fn unresponsive_member_is_skipped() {
    let fixture = Fixture::of(1);
    let hanging = proxy_to(&fixture).await;
    hanging.faults().blackhole(true);
    let address = &fixture.0.addresses()[0];
    let members = format!("{},{address},{address}", hanging.address());
    let stores = (0..12).map(async |n| {
        let store = open(&fixture, &members, 10_000).await;
        granted(&store, &with_ttl(claim(&format!("l{n}")), 60_000)).await;
    });
    join_all(stores).await;
}

/// With uncapped exponential backoff, the driver would retry after 13 s and then only after 26 s.
#[tokio::test]
async fn renew_succeeds_after_long_outage() {
    let fixture = Fixture::of(1);
    let proxy = proxy_to(&fixture).await;
    let store = open(&fixture, &proxy.address().to_string(), 10_000).await;
    let held = with_ttl(claim("l"), 24_000);
    granted(&store, &held).await;
    proxy.faults().refuse(true);
    proxy.reset_all();
    sleep(ms(14_000)).await;
    proxy.faults().refuse(false);
    let renewal = store.renew(&held).await.unwrap();
    assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
}

#[tokio::test]
async fn store_uses_few_connections_and_closes_idle_ones() {
    let server = ZooKeeper::with(1, &["maxClientCnxns=12"]);
    let proxy = Proxy::start(&server.addresses()[0]).await.unwrap();
    let store = long_timeout_store(&format!("zk://{}", proxy.address())).await;
    let first = claim("first");
    granted(&store, &first).await;
    eventually("one connection is open", async || proxy.open() == 1).await;
    store.release(&first).await.unwrap();
    let claims = (1..=38).map(|seconds| with_ttl(claim(&format!("l{seconds}")), seconds * 1000));
    let claims: Vec<_> = claims.collect();
    for claim in &claims {
        granted(&store, claim).await;
    }
    assert!(proxy.open() <= 7, "{}", proxy.open());
    for claim in &claims {
        store.release(claim).await.unwrap();
    }
    eventually("one connection is left", async || proxy.open() == 1).await;

    let _others = [(); 12].map(|()| TcpStream::connect(&server.addresses()[0]).unwrap());
    let error = ZooKeeperLock::connect(&server.url()).await.unwrap_err();
    assert!(error.to_string().contains("maxClientCnxns"), "{error}");
}

/// Otherwise, callers that cancel faster than the server replies would make all later requests time out.
#[tokio::test]
async fn canceled_attempts_leave_a_bounded_backlog() {
    let fixture = Fixture::of(1);
    let proxy = proxy_to(&fixture).await;
    let store = open(&fixture, &proxy.address().to_string(), 30_000).await;
    let held = claim("l");
    granted(&store, &held).await;
    // The proxy runs on this thread, so no reply arrives during the loop.
    for _ in 0..200 {
        assert!(store.try_acquire(&queuing("l")).now_or_never().is_none());
    }
    let info = store.inspect(&held.key).await.unwrap().unwrap();
    assert!(info.waiters.len() <= 32, "{}", info.waiters.len());
}

/// The first attempt has created a node, which its session finds only after it has reconnected.
#[tokio::test]
async fn attempt_is_repeated_beside_a_silent_session() {
    let fixture = Fixture::of(1);
    let proxy = proxy_to(&fixture).await;
    let operator = open(&fixture, &fixture.0.addresses()[0], 30_000).await;
    let store = open(&fixture, &proxy.address().to_string(), 3000).await;
    let held = with_ttl(claim("l"), 30_000);
    granted(&store, &with_ttl(claim("other"), 30_000)).await;
    proxy.faults().hold_replies(true);
    let silence = async {
        eventually("the node exists", async || {
            holder(&operator, "l").await.is_some()
        })
        .await;
        proxy.forget_all();
        proxy.faults().hold_replies(false);
    };
    let (first, ()) = tokio::join!(store.try_acquire(&held), silence);
    assert!(first.unwrap_err().is_transient());
    assert_eq!(granted(&store, &held).await.holds, 1);

    let opened = proxy.opened();
    eventually("the session reconnects", async || proxy.opened() > opened).await;
    let renewal = store.renew(&held).await.unwrap();
    assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
    store.release(&held).await.unwrap();
    assert_eq!(holder(&operator, "l").await, None);
}

/// The driver gives the dead connection 8 s, and the request has 6 s.
#[tokio::test]
async fn release_is_repeated_beside_a_silent_session() {
    let fixture = Fixture::of(1);
    let proxy = proxy_to(&fixture).await;
    let store = open(&fixture, &proxy.address().to_string(), 6000).await;
    let held = with_ttl(claim("l"), 37_000);
    granted(&store, &held).await;
    proxy.forget_all();
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
}

/// The driver gives the dead connection 8 s, and the requests have 6 s.
#[tokio::test]
async fn manual_renewal_leaves_a_silent_session() {
    let fixture = Fixture::of(1);
    let proxy = proxy_to(&fixture).await;
    let store = open(&fixture, &proxy.address().to_string(), 6000).await;
    let (writer, reader) = (with_ttl(claim("w"), 37_000), with_ttl(claim("r"), 37_000));
    let token = granted(&store, &writer).await.token;
    let _ = store
        .try_acquire(&reader.with_mode(Mode::READ))
        .await
        .unwrap();
    proxy.forget_all();
    assert_renewed(&store, &writer, reader).await;
    let info = store.inspect(&writer.key).await.unwrap().unwrap();
    assert_eq!(info.holder.unwrap().token, token);
}

/// The driver gives its attempt to reconnect 8 s, as on a member that hangs, and the renewals have 6 s.
#[tokio::test]
async fn renewal_leaves_a_session_that_cannot_reconnect() {
    let fixture = Fixture::of(1);
    let proxy = proxy_to(&fixture).await;
    let store = open(&fixture, &proxy.address().to_string(), 6000).await;
    let (writer, reader) = (with_ttl(claim("w"), 37_000), with_ttl(claim("r"), 37_000));
    granted(&store, &writer).await;
    let _ = store
        .try_acquire(&reader.with_mode(Mode::READ))
        .await
        .unwrap();
    let token = async |name| {
        let info = store.inspect(&LockKey::new(name).unwrap()).await.unwrap();
        info.unwrap().holder.unwrap().token
    };
    let tokens = async || [token("w").await, token("r").await];
    let (before, opened) = (tokens().await, proxy.opened());
    proxy.faults().blackhole(true);
    proxy.reset_all();
    eventually("the session reconnects", async || {
        proxy.opened() > opened && proxy.open() > 0
    })
    .await;
    proxy.forget_all();
    proxy.faults().blackhole(false);

    assert_renewed(&store, &writer, reader).await;
    assert_eq!(tokens().await, before);
}

/// The longer lease needs another session, and replaces the node that the other renewals write.
#[tokio::test]
async fn renewal_that_races_a_move_reports_no_loss() {
    let fixture = Fixture::of(1);
    let proxy = proxy_to(&fixture).await;
    let store = open(&fixture, &proxy.address().to_string(), 30_000).await;
    let held = with_ttl(claim("l"), 10_000);
    granted(&store, &held).await;
    proxy.faults().delay_replies(ms(50));
    let renew = async |claim: &Claim| {
        let renewal = store.renew(claim).await.unwrap();
        assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
    };
    let has_moved = Cell::new(false);
    let long = async {
        renew(&with_ttl(held.clone(), 37_000)).await;
        has_moved.set(true);
    };
    let short = async {
        while !has_moved.get() {
            renew(&held).await;
        }
    };
    tokio::join!(biased; long, short);
}

async fn assert_renewed(store: &ZooKeeperLock, writer: &Claim, reader: Claim) {
    let readers = [reader.with_mode(Mode::READ)];
    let (written, read) = tokio::join!(store.renew(writer), store.renew_all(&readers));
    assert!(
        matches!(written, Ok(Renewal::Renewed { .. })),
        "{written:?}"
    );
    assert!(
        matches!(read[0], Ok(Renewal::Renewed { grant: Some(_), .. })),
        "{read:?}"
    );
}
