//! The recorded offset and the seal of a move, its refusals, and the URLs of other MySQL drivers.

use std::{num::NonZeroU32, sync::Arc};

use distlock::{
    Asker, Both, DistributedLock, LockClient, LockKey, MemoryLock, Result, SwitchError, TokenOffset,
};

use crate::stores::is_sent;

const OFFSET: u64 = (1 << 51) + 7;

/// Stores a number as the release does: in two limit overrides, each with one added.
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

#[tokio::test]
async fn a_stored_offset_is_added_to_tokens() {
    let store = Arc::new(MemoryLock::new());
    record(&store, "@offset", OFFSET).await;
    let shifted: Result<Arc<dyn DistributedLock>> =
        is_sent(TokenOffset::apply_recorded(store.clone())).await;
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

#[test]
fn a_refused_switch_has_its_fields() {
    fn fields(error: SwitchError) {
        match error {
            SwitchError::AwaitedOnlyInOldStore { key, asker, .. }
            | SwitchError::Unverified { key, asker, .. } => {
                drop::<(LockKey, Arc<Asker>)>((key, asker));
            }
            SwitchError::LimitOnlyInOldStore { key, limit, .. } => {
                drop::<(LockKey, u32)>((key, limit));
            }
            SwitchError::SharedAcrossSwitch { locks, .. } => {
                drop::<Vec<(LockKey, Arc<Asker>)>>(locks);
            }
            SwitchError::OffsetDiffers {
                configured,
                recorded,
                ..
            } => {
                let _: [u64; 2] = [configured, recorded];
            }
            _ => {}
        }
    }
    fields(SwitchError::Unnamed);
}

#[cfg(feature = "mysql")]
#[test]
fn mysql_accepts_the_urls_of_other_drivers() {
    for url in [
        "mysql2://me@h/shop?encoding=utf8mb4&pool=5&reconnect=true",
        "trilogy://me@h/shop?read_timeout=5",
        "mysql://me@h/shop?serverVersion=8.0&charset=utf8mb4",
        "mysql://me@h/shop?prefix=app_&sticky=true",
        "mysql://me:secret@tcp(h:3306)/shop?parseTime=true&loc=UTC",
        "mysql://me@/shop?socket=/run/mysqld.sock",
    ] {
        drop(distlock::mysql::MySqlLock::builder(url).expect(url));
    }
}

/// These parameters have no effect, and ask for nothing that the connection lacks.
#[test]
fn harmless_parameters_are_accepted() {
    for url in [
        "redis://h?prefix=shop&timeout=1&ssl=false",
        "rediss://h?ssl=true&ssl_cert_reqs=required",
    ] {
        drop(distlock::redis::RedisLock::builder(url).expect(url));
    }
    for url in [
        "postgres://h/shop?schema=public&connection_limit=5",
        "postgres://h/shop?ssl=true",
        "postgres://h/shop?ssl=false&gssencmode=disable&channel_binding=prefer",
        "postgres://h/shop?sslmode=require&sslsni=1&sslnegotiation=direct",
        "postgres://h/shop?sslmode=verify-full&channel_binding=require",
    ] {
        drop(distlock::postgres::PostgresLock::builder(url).expect(url));
    }
}
