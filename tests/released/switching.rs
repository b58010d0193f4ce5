//! Switching stores: the stored mark, offset and seal of a move.

use std::{num::NonZeroU32, sync::Arc};

use distlock::{
    Both, DistributedLock, LockClient, LockInfo, LockKey, MemoryLock, Result, SwitchError,
    TokenOffset,
};

const OFFSET: u64 = (1 << 51) + 7;

/// Stores a number as the releases do: in two limit overrides, each with one added.
async fn record(store: &MemoryLock, name: &str, number: u64) {
    for (suffix, bits) in [("/low", number % (1 << 30)), ("", number >> 30)] {
        let key = LockKey::new(format!("distlock/moved/{name}{suffix}")).unwrap();
        let limit = NonZeroU32::new(bits as u32 + 1);
        store.set_limit(&key, limit).await.unwrap();
    }
}

async fn token(store: Arc<dyn DistributedLock>) -> u64 {
    let guard = LockClient::new(store).acquire("k").await.unwrap();
    let token = guard.token().as_u64();
    guard.release().await.unwrap();
    token
}

/// The mark of a move is a token of the old store, in two limit overrides of the new store.
#[tokio::test]
async fn a_stored_mark_decides_whose_tokens_a_grant_has() {
    let offset: Result<TokenOffset> = TokenOffset::new(OFFSET);
    let offset = offset.unwrap();
    assert_eq!((offset.get(), TokenOffset::MAX), (OFFSET, 1 << 52));
    let (new, old) = (Arc::new(MemoryLock::new()), Arc::new(MemoryLock::new()));
    let both: Result<Both> = Both::open(offset.apply(new.clone()), old.clone()).await;
    Both::check_move_name("m1").unwrap();
    let both = Arc::new(both.unwrap().with_move("m1").unwrap());
    let checked: Result<(), SwitchError> = both.check_switch().await;
    checked.unwrap();
    assert!(!both.is_switched().await.unwrap());

    let client = LockClient::new(both.clone());
    let before = client.acquire("k").await.unwrap();
    let sides: (Option<LockInfo>, Option<LockInfo>) =
        both.inspect_both(before.key()).await.unwrap();
    assert_eq!(sides.1.unwrap().holder.unwrap().token, before.token());
    let boundary = before.token().as_u64();
    before.release().await.unwrap();

    record(&new, "m1", boundary).await;
    assert!(both.is_switched().await.unwrap());
    assert!(client.acquire("k").await.unwrap().token().as_u64() > OFFSET);
}

#[tokio::test]
async fn a_stored_offset_is_added_to_tokens() {
    let store = Arc::new(MemoryLock::new());
    record(&store, "@offset", OFFSET).await;
    let shifted: Result<Arc<dyn DistributedLock>> =
        TokenOffset::apply_recorded(store.clone()).await;
    let guard = LockClient::new(shifted.unwrap()).acquire("k").await;
    let guard = guard.unwrap();
    let stored = store.inspect(guard.key()).await.unwrap().unwrap();
    let stored = stored.holder.unwrap().token;
    assert_eq!(guard.token().as_u64(), stored.as_u64() + OFFSET);
}

/// The old store's tokens are below the boundary, as after a reset, so only the seal selects the new store's.
#[tokio::test]
async fn a_stored_seal_keeps_the_tokens_of_the_new_store() {
    let (new, old) = (Arc::new(MemoryLock::new()), Arc::new(MemoryLock::new()));
    record(&new, "@offset", OFFSET).await;
    record(&new, "m1", OFFSET - 1).await;
    record(&new, "m1/seal", OFFSET).await;
    let both = Both::open(new, old).await.unwrap();
    assert!(token(Arc::new(both.with_move("m1").unwrap())).await > OFFSET);
}
