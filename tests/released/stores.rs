//! The stores, their options and their combinations. What needs a server is only compiled here.

use std::{
    fmt::Debug,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU32, atomic::Ordering::SeqCst},
    time::Duration,
};

use distlock::{
    Attempt, Claim, DistributedLock, Error, FencingToken, LockClient, LockGuard, LockKey, Majority,
    MemoryLock, Result, SharedAttempt, StoreError, Ticket,
    store::{Decorated, Decorator, async_trait},
};

use crate::{SECOND, is_sent};

fn is_store<T: DistributedLock>() {}
fn is_builder<T: Clone + Debug + Send + Sync + 'static>() {}
fn is_printed<T: Debug>() {}

async fn login() -> Result<(String, String), StoreError> {
    Ok(("me".to_owned(), "secret".to_owned()))
}

mod redis {
    use distlock::redis::{
        PlainLock, RedisLock, RedisLockBuilder, ScriptFence,
        redis::{Client, ClientTlsConfig, TlsCertificates, aio::MultiplexedConnection},
    };

    use super::*;

    #[test]
    fn redis_has_its_options() {
        is_store::<RedisLock>();
        is_builder::<RedisLockBuilder>();
        is_store::<PlainLock>();
        is_printed::<ScriptFence>();
        let _: fn(&RedisLock, &str) -> Result<PlainLock> = PlainLock::new;
        let _: fn(Client) -> RedisLockBuilder = RedisLock::builder_with;
        let builder: Result<RedisLockBuilder> = RedisLock::builder("redis://h/2");
        let _: RedisLockBuilder = builder
            .unwrap()
            .prefix("billing")
            .prefix(String::from("billing"))
            .operation_timeout(SECOND)
            .claim_window(SECOND)
            .token_retention(SECOND);
        let certificates = TlsCertificates {
            client_tls: None::<ClientTlsConfig>,
            root_cert: None,
        };
        let builder = RedisLock::builder("rediss://h").unwrap();
        let builder: Result<RedisLockBuilder> = builder.tls(certificates);
        drop(builder.unwrap());
        let builder = RedisLock::builder("redlock://a,b,c").unwrap();
        drop(open(builder.acks(1_u32).max_ttl(SECOND).credentials(login)));
        let _ = (connect, fence);
    }

    async fn open(builder: RedisLockBuilder) -> Result<Arc<dyn DistributedLock>> {
        is_sent(builder.open()).await
    }

    async fn connect(builder: RedisLockBuilder) -> Result<[RedisLock; 2]> {
        let url = String::from("redis://h");
        Ok([
            is_sent(builder.connect()).await?,
            is_sent(RedisLock::connect(&url)).await?,
        ])
    }

    async fn fence(to: &mut MultiplexedConnection, ticket: &Ticket) -> Result<()> {
        let fence: ScriptFence = ScriptFence::new("return redis.call('SET', KEYS[2], ARGV[3])");
        let _: String = fence.run(to, "fence", ticket, "stock", 5).await?;
        let _: Option<u8> = fence
            .run(to, "fence", ticket, &["stock", "sold"], &[5, 6])
            .await?;
        Ok(())
    }
}

mod postgres {
    use distlock::postgres::{
        Pooler, PostgresLock, PostgresLockBuilder, RowFence, SchemaMode, SynchronousCommit,
    };
    use sqlx::{
        PgPool,
        postgres::{PgConnectOptions, PgTransaction},
    };

    use super::*;

    #[test]
    fn postgres_has_its_options() {
        is_store::<PostgresLock>();
        is_builder::<PostgresLockBuilder>();
        is_builder::<RowFence>();
        let _: fn(PgConnectOptions) -> PostgresLockBuilder = PostgresLock::builder_with;
        let _: fn(&PgPool) -> PostgresLockBuilder = PostgresLock::builder_for;
        let builder: Result<PostgresLockBuilder> = PostgresLock::builder("postgres://u@h/d");
        let builder: Result<PostgresLockBuilder> =
            builder.unwrap().listen_url("postgresql://u@h/d");
        let _: PostgresLockBuilder = builder
            .unwrap()
            .schema("locks")
            .schema(String::from("locks"))
            .table_prefix("billing")
            .table_prefix(String::from("billing"))
            .prefix("shop")
            .prefix(String::from("shop"))
            .operation_timeout(SECOND)
            .without_listen()
            .schema_mode(SchemaMode::Check)
            .pooler(Pooler::Transaction)
            .synchronous_commit(SynchronousCommit::On)
            .request_timeout(SECOND)
            .batch_limit(10)
            .sweep_interval(SECOND)
            .sweep_interval(None)
            .keep_idle(SECOND)
            .poll_interval(SECOND);
        let fence: Result<RowFence> = RowFence::new("stock", "id");
        let named: Result<RowFence> = RowFence::with_columns("stock", "id", "token", "owner");
        assert!(fence.is_ok() && named.is_ok());
        let _ = (connect, in_transaction);
    }

    #[test]
    fn postgres_has_its_choices() {
        fn is_choice<T: Copy + Debug + Default + Eq>(choices: &[T]) {
            assert_eq!(choices[0], T::default());
        }
        is_choice(&[SchemaMode::Ensure, SchemaMode::Check]);
        is_choice(&[Pooler::Detect, Pooler::None, Pooler::Transaction]);
        is_choice(&[
            SynchronousCommit::ServerDefault,
            SynchronousCommit::On,
            SynchronousCommit::RemoteApply,
            SynchronousCommit::Local,
            SynchronousCommit::Off,
        ]);
    }

    async fn connect(builder: PostgresLockBuilder, token: FencingToken) -> Result<PostgresLock> {
        let store: PostgresLock = is_sent(builder.connect()).await?;
        let () = is_sent(store.ensure_schema()).await?;
        let () = is_sent(store.raise_token_floor(token)).await?;
        is_sent(PostgresLock::connect("postgres://u@h/d")).await
    }

    async fn in_transaction(
        store: &PostgresLock,
        transaction: &mut PgTransaction<'_>,
        fence: &RowFence,
        guard: &LockGuard,
    ) -> Result<()> {
        let key: &LockKey = guard.key();
        let () = is_sent(store.lock_in_transaction(transaction, key)).await?;
        let () = is_sent(store.verify_in(transaction, guard)).await?;
        let () = is_sent(fence.pass(transaction, 5_i64, &guard.ticket())).await?;
        fence.pass(transaction, "five", &guard.ticket()).await
    }
}

mod etcd {
    use distlock::etcd::{
        EtcdLock, EtcdLockBuilder, TxnFence,
        etcd_client::{Client, Compare, TlsOptions, TxnOp, TxnOpResponse},
    };

    use super::*;

    #[test]
    fn etcd_has_its_options() {
        is_store::<EtcdLock>();
        is_builder::<EtcdLockBuilder>();
        is_builder::<TxnFence>();
        let _: fn(Client) -> EtcdLockBuilder = EtcdLock::builder_with;
        let builder: Result<EtcdLockBuilder> = EtcdLock::builder("etcd://one,two");
        let _: EtcdLockBuilder = builder
            .unwrap()
            .prefix("billing")
            .prefix(String::from("billing"))
            .operation_timeout(SECOND)
            .credentials(login)
            .lease_pool(10);
        let builder = EtcdLock::builder("etcds://h").unwrap();
        let builder: Result<EtcdLockBuilder> = builder.tls(TlsOptions::new());
        drop(builder.unwrap());
        let fence: Result<TxnFence> = TxnFence::new("stock");
        assert!(fence.is_ok() && TxnFence::new(String::new()).is_err());
        let _ = (connect, in_transaction);
    }

    async fn connect(builder: EtcdLockBuilder) -> Result<[EtcdLock; 2]> {
        Ok([
            is_sent(builder.connect()).await?,
            is_sent(EtcdLock::connect("etcd://h")).await?,
        ])
    }

    async fn in_transaction(
        fence: &TxnFence,
        client: &Client,
        ticket: &Ticket,
    ) -> Result<Vec<TxnOpResponse>> {
        let _: (Vec<Compare>, Vec<TxnOp>) = (fence.compares(ticket), fence.ops(ticket));
        is_sent(fence.run(client, ticket, [TxnOp::put("stock", "5", None)])).await
    }
}

mod sqlite {
    use distlock::sqlite::{SqliteLock, SqliteLockBuilder};

    use super::*;

    #[tokio::test]
    async fn sqlite_has_its_options() {
        is_store::<SqliteLock>();
        is_builder::<SqliteLockBuilder>();
        let folder = tempfile::tempdir().unwrap();
        let path: PathBuf = folder.path().join("locks.db");
        let builder: SqliteLockBuilder = SqliteLock::builder(&path)
            .busy_timeout(SECOND)
            .poll_interval(SECOND)
            .claim_window(SECOND)
            .forget_after(SECOND);
        let store: Result<SqliteLock, StoreError> = is_sent(builder.open()).await;
        let at: &Path = store.as_ref().unwrap().path();
        assert_eq!(at, path);
        let url = format!("sqlite://{}", path.display());
        let other: Result<SqliteLock, StoreError> = is_sent(SqliteLock::connect(&url)).await;
        let third: Result<SqliteLock, StoreError> = is_sent(SqliteLock::open(path.clone())).await;
        assert!(other.is_ok() && third.is_ok());
        let _: SqliteLockBuilder = SqliteLockBuilder::new(path);
        let builder: Result<_, StoreError> = SqliteLockBuilder::from_url("sqlite:///locks.db");
        assert_eq!(builder.unwrap().path(), Path::new("/locks.db"));
        let _: fn() -> Result<SqliteLockBuilder, StoreError> = SqliteLockBuilder::in_state_folder;
    }
}

#[test]
fn zookeeper_has_its_options() {
    use distlock::zookeeper::{ZooKeeperLock, ZooKeeperLockBuilder};

    async fn connect(builder: ZooKeeperLockBuilder, pem: String) -> Result<[ZooKeeperLock; 2]> {
        let builder = builder.ca_certificate(&pem)?.identity(&*pem, pem.clone())?;
        Ok([
            is_sent(builder.connect()).await?,
            is_sent(ZooKeeperLock::connect("zk://h")).await?,
        ])
    }
    is_store::<ZooKeeperLock>();
    is_builder::<ZooKeeperLockBuilder>();
    let builder: Result<ZooKeeperLockBuilder> = ZooKeeperLock::builder("zk://h");
    let builder = builder
        .unwrap()
        .prefix("shop")
        .prefix(String::from("shop"))
        .credentials(login)
        .operation_timeout(SECOND);
    assert!(builder.ca_certificate("").is_err(), "the URL has no TLS");
    let _ = connect;
}

#[cfg(feature = "mysql")]
#[test]
fn mysql_has_its_options() {
    use distlock::mysql::{MySqlLock, MySqlLockBuilder, SchemaMode};
    use sqlx::{MySqlPool, mysql::MySqlConnectOptions};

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

#[tokio::test]
async fn a_url_becomes_a_store_and_a_client() {
    let store: Result<Arc<dyn DistributedLock>> = is_sent(distlock::open("memory:")).await;
    let client: Result<LockClient> = is_sent(distlock::connect("memory:")).await;
    assert!(store.is_ok() && client.is_ok());
    let error: Error = distlock::open("").await.unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { .. }));
}

#[tokio::test]
async fn a_majority_of_stores_is_a_store() {
    let stores = [(); 3].map(|()| Arc::new(MemoryLock::new()) as Arc<dyn DistributedLock>);
    let majority: Result<Majority> = Majority::new(stores);
    let client = LockClient::new(Arc::new(majority.unwrap()));
    let guard = client.acquire("k").await.unwrap();
    assert!(client.try_acquire("k").await.is_err());
    guard.release().await.unwrap();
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
