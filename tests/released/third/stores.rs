//! MySQL, plain Redis locks, decorators and switching stores.
//!
//! What needs a server is compiled here and run by the tests of its store.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use distlock::{
    Attempt, Both, Claim, DistributedLock, Finding, LockClient, LockInfo, LockKey, MemoryLock,
    Result, SharedAttempt, StoreError, SwitchError, TokenOffset,
    redis::{PlainLock, RedisLock},
    store::{Decorated, Decorator, async_trait},
    zookeeper::{ZooKeeperLock, ZooKeeperLockBuilder},
};
use tokio::net::TcpListener;

use crate::{stores::is_store, urls::leads};

#[cfg(feature = "mysql")]
#[test]
fn mysql_has_its_options() {
    use distlock::mysql::{MySqlLock, MySqlLockBuilder, SchemaMode};
    use sqlx::{MySqlPool, mysql::MySqlConnectOptions};

    use crate::stores::{is_builder, is_sent};

    async fn connect(pool: &MySqlPool) -> Result<[MySqlLock; 2]> {
        Ok([
            is_sent(MySqlLock::builder_for(pool).connect()).await?,
            is_sent(MySqlLock::connect("mysql://h/shop")).await?,
        ])
    }
    is_store::<MySqlLock>();
    is_builder::<MySqlLockBuilder>();
    let second = Duration::from_secs(1);
    let builder: Result<MySqlLockBuilder> = MySqlLock::builder("mariadb://me@h/shop");
    let _: MySqlLockBuilder = builder
        .unwrap()
        .schema("locks")
        .prefix(String::from("shop"))
        .schema_mode(SchemaMode::Check)
        .operation_timeout(second)
        .poll_interval(second)
        .sweep_interval(second)
        .sweep_interval(None)
        .keep_idle(60 * second);
    let _: MySqlLockBuilder = MySqlLock::builder_with(MySqlConnectOptions::new());
    let _ = connect;
}

#[test]
fn other_stores_have_their_options() {
    is_store::<PlainLock>();
    let _: fn(&RedisLock, &str) -> Result<PlainLock> = PlainLock::new;
    let login = async || Ok::<_, StoreError>(("me".to_owned(), "secret".to_owned()));
    let _: ZooKeeperLockBuilder = ZooKeeperLock::builder("zk://h").unwrap().credentials(login);
    let _: Finding = Finding::failover(Duration::from_secs(1), "a setting");
    let capabilities = MemoryLock::new().capabilities();
    let _: [Option<&'static str>; 2] = [capabilities.also, capabilities.max_ttl_setting];
}

#[tokio::test]
async fn urls_lead_to_their_servers() {
    let mysql = [
        "mysql://me:secret@HOST/shop",
        "mariadb://me@HOST/shop?ssl-mode=disabled&charset=utf8mb4",
    ];
    let mysql = mysql.into_iter().filter(|_| cfg!(feature = "mysql"));
    for form in mysql.chain(["redis://HOST?token_offset=7", "etcd://HOST?token_offset=7"]) {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = form.replace("HOST", &server.local_addr().unwrap().to_string());
        leads(&url, server.accept()).await;
    }
}

#[derive(Debug, Default)]
struct Counting(AtomicU32);

#[async_trait]
impl Decorator for Counting {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        self.0.fetch_add(claim.is_only_hold().into(), SeqCst);
        let attempt = store.try_acquire(claim).await?;
        let _: SharedAttempt = attempt.clone().into_shared(claim.owner);
        Ok(attempt)
    }
}

#[tokio::test]
async fn a_decorator_overrides_one_operation() {
    let store = Arc::new(MemoryLock::new());
    let store: Arc<Decorated<Counting>> = Arc::new(Decorated::new(store, Counting::default()));
    let guard = LockClient::new(store.clone()).acquire("k").await.unwrap();
    guard.release().await.unwrap();
    assert_eq!(store.decorator().0.load(SeqCst), 1);
}

/// The mark of a move is a token of the old store, in two limit overrides of the new store.
#[tokio::test]
async fn a_stored_mark_decides_whose_tokens_a_grant_has() {
    const OFFSET: u64 = 1 << 51;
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

    for (key, bits) in [
        ("distlock/moved/m1/low", boundary % (1 << 30)),
        ("distlock/moved/m1", boundary >> 30),
    ] {
        let (key, limit) = (LockKey::new(key).unwrap(), NonZeroU32::new(bits as u32 + 1));
        new.set_limit(&key, limit).await.unwrap();
    }
    assert!(both.is_switched().await.unwrap());
    assert!(client.acquire("k").await.unwrap().token().as_u64() > OFFSET);
}

#[tokio::test]
async fn a_switch_fails_with_its_reason() {
    let both = Both::open(Arc::new(MemoryLock::new()), Arc::new(MemoryLock::new()));
    let error = both.await.unwrap().switch_tokens().await.unwrap_err();
    assert!(matches!(error, SwitchError::Unnamed), "{error}");
    match error {
        SwitchError::HeldOnlyInOldStore { key, holder, .. } => drop((key, holder.token)),
        SwitchError::TokensBehind {
            new,
            old,
            raise_offset_by,
            ..
        } => assert!(new + raise_offset_by > old),
        SwitchError::Store(error) => drop::<StoreError>(error),
        _ => {}
    }
}
