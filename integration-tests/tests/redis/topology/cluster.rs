//! A server that is part of a cluster, whether it says so or not.

use integration_tests::{proxy::Proxy, servers::redis::RedisServer};
use lock_core::{DistributedLock, Page, Renewal, StoreErrorKind};

use crate::support::*;

/// A cluster of one node, which has all slots.
async fn node() -> RedisServer {
    let server = RedisServer::cluster_node();
    server.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    eventually("the cluster is up", async || {
        let info = server.command(&["CLUSTER", "INFO"]);
        info.contains("cluster_state:ok")
    })
    .await;
    server
}

#[tokio::test]
async fn locks_are_renewed_and_listed_whatever_is_known_of_the_server() {
    let server = node().await;
    let all = ["~*", "&*", "+@all"];
    let few = user(&server, &[&all[..], &["-@dangerous"]].concat());
    for (url, is_known) in [
        (server.url(), true),
        (format!("{}?protocol=resp3", server.url()), true),
        (few, true), // from HELLO, which needs no right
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

/// Behind one address there may be a cluster that looks like a single server.
#[tokio::test]
async fn locks_go_one_by_one_after_the_first_refusal_to_share_a_script() {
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
async fn a_lock_of_another_node_is_refused_at_once() {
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
        "the connection is of use for other locks"
    );
}
