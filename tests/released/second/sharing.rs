//! Read-write locks and semaphores, on the memory store.

use std::{num::NonZeroU32, sync::Arc};

use distlock::{
    Acquire, Error, GroupInfo, Handoff, HoldId, LockClient, MemoryLock, Mode, OwnerId, Result,
};

fn client() -> LockClient {
    LockClient::new(Arc::new(MemoryLock::new()))
}

async fn is_busy(acquire: Acquire) -> bool {
    matches!(acquire.try_acquire().await, Err(Error::Busy { .. }))
}

/// In a task, so that the futures must be `Send`.
#[tokio::test]
async fn a_reader_is_upgraded_and_downgraded() {
    let client = client();
    let task = tokio::spawn(async move {
        let mut guard = client.read("k").await?;
        let other = client.lock("k").shared().await?;
        assert_eq!((guard.mode(), guard.token()), (Mode::READ, other.token()));
        assert!(is_busy(client.write("k")).await);
        let refused: Result<()> = guard.try_upgrade().await;
        assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");

        other.release().await?;
        let upgraded: Result<()> = guard.upgrade().await;
        upgraded?;
        assert_eq!(guard.mode(), Mode::Exclusive);
        assert!(is_busy(client.read(String::from("k"))).await);
        let downgraded: Result<()> = guard.downgrade().await;
        downgraded?;
        client.read("k").try_acquire().await?.release().await
    });
    task.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_semaphore_has_a_limit_that_operators_replace() {
    let client = client();
    let task = tokio::spawn(async move {
        let first = client.semaphore("k", 3_u32).permits(2_u32).await?;
        let two_more = || client.lock("k").limit(3_u32).permits(2);
        assert!(is_busy(two_more()).await);
        let set: Result<()> = client.set_limit("k", Some(4_u32)).await;
        set?;
        let _second = two_more().try_acquire().await?;

        let group: GroupInfo = client.inspect_group("k").await?;
        assert_eq!((group.members.len(), group.limit), (2, NonZeroU32::new(4)));
        let holder = client.inspect("k").await?.unwrap().holder.unwrap();
        assert_eq!(holder.owner, OwnerId::GROUP);
        let removed: Result<bool> = client.remove_member("k", first.owner()).await;
        assert!(removed?);
        client.set_limit("k", None).await?;
        assert!(is_busy(two_more()).await);
        Ok::<(), Error>(())
    });
    task.await.unwrap().unwrap();
}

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
