//! What version 0.1.3, commit 8e64373, added to the fourth release. Its feature `tls-no-provider` is among this
//! program's required ones.

use distlock::{Handoff, LockConfig};
use serde_json::json;

#[tokio::test]
async fn the_handoff_of_a_later_reader_names_the_founder() {
    let client = distlock::connect("memory:").await.unwrap();
    let first = client.read("k").await.unwrap();
    let second = client.read("k").await.unwrap();
    let (owner, founder) = (second.owner().to_string(), first.owner().to_string());
    let detached = json!(second.detach().unwrap());
    assert_eq!(detached["founder"], founder);
    let written = json!({
        "claim": {
            "key": "k", "owner": owner, "hold": detached["claim"]["hold"], "ttl": 30000, "queue": false,
            "asker": { "label": null, "host": "h", "pid": 1 },
        },
        "token": first.token().as_u64(),
        "founder": founder,
        "mode": { "shared": { "permits": 1, "limit": u32::MAX } },
    });
    let handoff: Handoff = serde_json::from_value(written).unwrap();
    assert_eq!(json!(handoff)["founder"], founder);
    let attached = client.attach(&handoff, None).await.unwrap();
    assert_eq!(attached.ticket(), first.ticket());
}

#[test]
fn the_timeout_of_a_store_may_exceed_that_of_the_client() {
    for (url, key) in [
        ("redis://h", "redis.operation_timeout"),
        ("postgres://h/d", "postgres.request_timeout"),
        ("etcd://h", "etcd.operation_timeout"),
        ("zk://h", "zookeeper.operation_timeout"),
    ] {
        let loader = LockConfig::loader().set("url", url, "the test");
        let loader = loader.set("operation_timeout", "1s", "the test");
        loader.set(key, "10s", "the test").load().expect(key);
    }
}
