//! A standalone URL that points to a cluster node, which may or may not identify itself as one.

use integration_tests::{proxy::Proxy, servers::redis::RedisServer};
use lock_core::{DistributedLock, Page, Renewal, StoreErrorKind};

use crate::support::*;

/// Starts a single-node cluster that owns all slots.
async fn node() -> RedisServer {
    let server = RedisServer::cluster_node();
    server.add_slots(0..=16383);
    eventually("the cluster is up", async || {
        let info = server.command(&["CLUSTER", "INFO"]);
        info.contains("cluster_state:ok")
    })
    .await;
    server
}

#[tokio::test]
async fn renew_all_and_list_work_on_cluster_node() {
    let server = node().await;
    let all = ["~*", "&*", "+@all"];
    let restricted = user(&server, &[&all[..], &["-@dangerous"]].concat());
    for (url, is_known) in [
        (server.url(), true),
        (format!("{}?protocol=resp3", server.url()), true),
        (restricted, true), // detected with HELLO, which needs no permission
    ] {
        let store = open(&url).await;
        let warnings = store.capabilities().warnings.join("; ");
        assert_eq!(
            warnings.contains("is one node of a cluster"),
            is_known,
            "{warnings}"
        );
        let claims: Vec<_> = (0..30).map(|n| claim(&format!("l {n}"))).collect();
        for claim in &claims {
            granted(&store, claim).await;
        }
        for answer in store.renew_all(&claims).await {
            assert!(matches!(answer, Ok(Renewal::Renewed { .. })), "{answer:?}");
        }
        let page = Page {
            limit: 1000,
            cursor: None,
        };
        assert_eq!(store.list("l", page).await.unwrap().locks.len(), 30);
        for claim in &claims {
            store.release(claim).await.unwrap();
        }
    }
}

/// A proxy can make a cluster look like a single server.
#[tokio::test]
async fn crossslot_error_disables_batching() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let store = open(&format!("redis://{}", proxy.address())).await;
    let claims: Vec<_> = (0..3).map(|n| claim(&format!("l {n}"))).collect();
    for claim in &claims {
        granted(&store, claim).await;
    }
    for commands in [1 + 3, 3] {
        server.command(&["CONFIG", "RESETSTAT"]);
        if commands > 3 {
            let refusal = "-CROSSSLOT Keys in request don't hash to the same slot\r\n";
            proxy.faults().replace_replies(refusal, 1);
        }
        for answer in store.renew_all(&claims).await {
            assert!(matches!(answer, Ok(Renewal::Renewed { .. })), "{answer:?}");
        }
        assert_eq!(server.calls("evalsha"), commands);
    }
}

#[tokio::test]
async fn moved_error_fails_fast_with_not_supported() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let client = client_at(&format!("redis://{}", proxy.address())).await;
    let client = client.build().unwrap();
    let opened = proxy.opened();
    proxy
        .faults()
        .replace_replies("-MOVED 15495 192.0.2.1:7001\r\n", 1);
    let error = client.lock("a").wait(PATIENCE).acquire().await.unwrap_err();
    let source = error.store_error().unwrap();
    assert_eq!(source.kind(), StoreErrorKind::NotSupported);
    assert!(error.to_string().contains("192.0.2.1:7001"), "{error}");
    assert_eq!(
        proxy.opened(),
        opened,
        "the connection must stay open for other locks"
    );
}
