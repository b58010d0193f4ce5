//! The JSON of a `Handoff`, which an older or a newer process may attach.

use std::sync::Arc;

use distlock::{
    FencingToken, Handoff, HoldId, LockClient, LockGuard, LockKey, MemoryLock, Mode, OwnerId,
    Result,
};
use serde_json::json;

use crate::{SECOND, client};

#[tokio::test]
async fn a_lock_is_handed_over() {
    let store = MemoryLock::new();
    let client = LockClient::new(Arc::new(store.handle()));
    let guard = client.acquire("k").await.unwrap();
    let handoff: Result<Handoff> = guard.detach();
    let text = serde_json::to_string(&handoff.unwrap()).unwrap();
    let handoff: Handoff = serde_json::from_str(&text).unwrap();
    let _: (&LockKey, FencingToken) = (handoff.key(), handoff.token());
    let other = LockClient::new(Arc::new(store.handle()));
    let guard: Result<LockGuard> = other.attach(&handoff, Some(60 * SECOND)).await;
    guard.unwrap().release().await.unwrap();

    // As commit 6172af1 wrote it.
    let (owner, hold) = (OwnerId::from_u128(1), HoldId::from_u128(2));
    let written = format!(
        r#"{{"claim":{{"key":"k","owner":"{owner}","hold":"{hold}","ttl":30000,"queue":false,
            "asker":{{"label":null,"host":"h","pid":1}}}},"token":7}}"#
    );
    let handoff: Handoff = serde_json::from_str(&written).unwrap();
    assert_eq!(handoff.token().as_u64(), 7);
    assert!(other.attach(&handoff, None).await.is_err());
}

/// As commit 67e6226 wrote it.
#[tokio::test]
async fn the_handoff_of_a_reader_keeps_its_format() {
    let client = client();
    let guard = client.read("k").await.unwrap();
    let (owner, token) = (guard.owner(), guard.token());
    let detached = serde_json::to_value(guard.detach().unwrap()).unwrap();
    let hold: HoldId = serde_json::from_value(detached["claim"]["hold"].clone()).unwrap();
    let written = format!(
        r#"{{"claim":{{"key":"k","owner":"{owner}","hold":"{hold}","ttl":30000,"queue":false,
            "asker":{{"label":null,"host":"h","pid":1}}}},"token":{token},
            "mode":{{"shared":{{"permits":1,"limit":4294967295}}}}}}"#
    );
    let handoff: Handoff = serde_json::from_str(&written).unwrap();
    assert_eq!(detached["mode"], serde_json::to_value(Mode::READ).unwrap());
    let guard = client.attach(&handoff, None).await.unwrap();
    assert_eq!((guard.mode(), guard.token()), (Mode::READ, token));
}

/// As commit 949bdaf wrote it.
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

/// As commit 8e64373 wrote it.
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
