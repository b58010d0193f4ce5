//! Reading locks without a write to the file.

use std::time::Duration;

use lock_core::{DistributedLock, LockKey, Page};
use sqlx::Row;

use crate::support::*;

/// Everybody can inspect the holder, and that does not change a byte.
#[tokio::test]
async fn looking_changes_nothing() {
    let file = File::new();
    let (store, viewer) = (file.store().await, file.store().await);
    let held = claim_for("k", 60_000);
    let grant = granted(&store, &held).await;
    let mut stranger = file.stranger().await;
    let version = "PRAGMA data_version";
    let before: i64 = sqlx::query(version)
        .fetch_one(&mut stranger)
        .await
        .unwrap()
        .get(0);
    let holder = viewer
        .inspect(&held.key)
        .await
        .unwrap()
        .unwrap()
        .holder
        .unwrap();
    assert_eq!((holder.token, holder.owner), (grant.token, held.owner));
    assert_eq!(holder.asker, held.asker);
    assert!(holder.remaining <= Duration::from_secs(60));
    assert!(
        viewer
            .inspect(&LockKey::new("never").unwrap())
            .await
            .unwrap()
            .is_none()
    );
    assert_eq!(
        viewer.list("", Page::default()).await.unwrap().locks.len(),
        1
    );
    let after: i64 = sqlx::query(version)
        .fetch_one(&mut stranger)
        .await
        .unwrap()
        .get(0);
    assert_eq!(before, after);
}
