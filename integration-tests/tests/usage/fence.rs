//! Fences on real servers: they reject stale tokens, and equal tokens from another owner.

use std::{sync::Arc, time::Duration};

use etcd_client::{Client, Compare, CompareOp, GetOptions, Txn, TxnOp, TxnOpResponse};
use integration_tests::{
    client_process::ClientProcess,
    protected::FencedValue,
    servers::{
        etcd::EtcdCluster, mysql::MySqlServer, postgres::PostgresServer, redis::RedisServer,
    },
};
use lock_core::{Error, Fenced, FencingToken, LockKey, OwnerId, StoreErrorKind, Ticket};
use lock_etcd::TxnFence;
use lock_postgres::RowFence;
use lock_redis::ScriptFence;
use sqlx::{AssertSqlSafe, PgPool};

fn ticket(token: u64, owner: OwnerId) -> Ticket {
    let (key, token) = (
        LockKey::new("k").unwrap(),
        FencingToken::new(token).unwrap(),
    );
    Ticket { key, token, owner }
}

/// Unwraps `Error::Fenced`.
#[track_caller]
fn fenced<T: std::fmt::Debug>(result: lock_core::Result<T>) -> Fenced {
    match result {
        Err(Error::Fenced(refusal)) => refusal,
        other => panic!("expected `Error::Fenced`, got {other:?}"),
    }
}

/// Unwraps `Error::Store` into its kind and message.
#[track_caller]
fn store_error<T: std::fmt::Debug>(result: lock_core::Result<T>) -> (StoreErrorKind, String) {
    match result {
        Err(Error::Store { source, .. }) => (source.kind(), source.to_string()),
        other => panic!("expected `Error::Store`, got {other:?}"),
    }
}

/// A holder is paused until its lease expires, and the next holder writes. The first one then resumes and writes
/// without checking its guard. That write must be rejected and change nothing.
async fn check_stale_write_is_rejected(url: &str) {
    let mut data = FencedValue::open(url).await.unwrap();
    let mut holder = ClientProcess::start(env!("CARGO_BIN_EXE_campaign"), url);
    // Long enough that a slow machine writes in time.
    let granted = holder.ask("acquire k 3000 0");
    assert!(granted.starts_with("granted "), "{granted}");
    assert_eq!(holder.ask(&format!("write {url} early")), "written");
    assert_eq!(data.read().await.unwrap(), "early");

    holder.process.pause();
    holder.send(&format!("write {url} late"));
    let rival = distlock::connect(url).await.unwrap();
    let wait = Duration::from_secs(60);
    let guard = rival.lock("k").wait(wait).acquire().await.unwrap();
    data.write(&guard.ticket(), "next").await.unwrap();
    holder.process.resume();

    let refused = holder.answer();
    let newest = format!(": the newest is {}", guard.token());
    assert!(refused.contains(&newest), "{refused}");
    assert_eq!(data.read().await.unwrap(), "next");
    data.write(&guard.ticket(), "again").await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn postgres_fence_rejects_stale_write() {
    check_stale_write_is_rejected(&PostgresServer::start().url()).await;
}

#[tokio::test]
async fn mysql_fence_rejects_stale_write() {
    check_stale_write_is_rejected(&MySqlServer::start().url()).await;
}

#[tokio::test]
async fn redis_fence_rejects_stale_write() {
    check_stale_write_is_rejected(&RedisServer::start().url()).await;
}

#[tokio::test]
async fn etcd_fence_rejects_stale_write() {
    check_stale_write_is_rejected(&EtcdCluster::one().url()).await;
}

/// Creates the table `stock` with one row, and returns a connection pool.
async fn stock(server: &PostgresServer) -> PgPool {
    let table = "CREATE TABLE stock (id text PRIMARY KEY, items int NOT NULL DEFAULT 9,
        fence_token bigint NOT NULL DEFAULT 0, fence_owner uuid);
        INSERT INTO stock VALUES ('42')";
    server.sql(table).await;
    PgPool::connect(&server.url()).await.unwrap()
}

/// The row records the newest token and its owner, unless the transaction is rolled back.
#[tokio::test]
async fn row_fence_accepts_only_newest_ticket() {
    let server = PostgresServer::start();
    let pool = stock(&server).await;
    let fence = RowFence::new("public.stock", "id").unwrap();
    let (alice, bob) = (OwnerId::random(), OwnerId::random());
    let pass = async |ticket: Ticket, commits: bool| {
        let mut transaction = pool.begin().await.unwrap();
        let passed = fence.pass(&mut transaction, "42", &ticket).await;
        if commits {
            transaction.commit().await.unwrap()
        } else {
            transaction.rollback().await.unwrap()
        }
        passed
    };
    pass(ticket(5, alice), true).await.unwrap();
    pass(ticket(5, alice), true).await.unwrap();
    pass(ticket(6, bob), false).await.unwrap();
    pass(ticket(5, alice), true).await.unwrap();
    let refusal = fenced(pass(ticket(5, bob), true).await);
    assert!(
        refusal
            .to_string()
            .ends_with("the newest is 5, from another owner"),
        "{refusal}"
    );
    pass(ticket(6, bob), true).await.unwrap();
    assert_eq!(
        fenced(pass(ticket(5, alice), true).await).newest.as_u64(),
        6
    );

    let most = i64::MAX as u64;
    let (_, text) = store_error(pass(ticket(most + 1, bob), true).await);
    assert!(text.contains("bigint"), "{text}");
    pass(ticket(most, bob), true).await.unwrap();

    // A missing row or column is a store error, not `Fenced`.
    let mut transaction = pool.begin().await.unwrap();
    let (_, text) = store_error(fence.pass(&mut transaction, "43", &ticket(7, bob)).await);
    assert!(text.contains("no such row"), "{text}");
    let other = RowFence::with_columns("stock", "id", "token", "owner").unwrap();
    let (kind, text) = store_error(other.pass(&mut transaction, "42", &ticket(7, bob)).await);
    assert_eq!(kind, StoreErrorKind::Permanent, "{text}");
}

/// The statements of the manual, with only the parameter types that every driver has.
#[tokio::test]
async fn sql_recipe_is_compatible_with_row_fence() {
    let page = include_str!("../../../docs/fencing.md");
    let blocks = page.split("```sql\n").skip(1);
    let blocks = blocks.map(|rest| rest.split("```").next().unwrap());
    let [alter, pass, write] = Vec::from_iter(blocks)[..] else {
        panic!("expected three SQL blocks in docs/fencing.md");
    };
    let server = PostgresServer::start();
    let table = "CREATE TABLE stock (id bigint PRIMARY KEY, items bigint); INSERT INTO stock VALUES (42, 0)";
    server.sql(&format!("{table}; {alter}")).await;
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let query = |sql, ticket: Ticket| {
        let query = sqlx::query(sql).bind(42_i64);
        let query = query.bind(ticket.token.as_u64() as i64);
        query.bind(ticket.owner.to_string())
    };
    let (alice, bob) = (OwnerId::random(), OwnerId::random());
    for (token, owner, rows) in [(5, alice, 1), (5, alice, 1), (5, bob, 0), (4, alice, 0)] {
        let passed = query(pass, ticket(token, owner)).execute(&pool).await;
        assert_eq!(passed.unwrap().rows_affected(), rows, "{token}");
        let written = query(write, ticket(token, owner)).bind(7_i64);
        let written = written.execute(&pool).await;
        assert_eq!(written.unwrap().rows_affected(), rows, "{token}");
    }

    let fence = RowFence::new("stock", "id").unwrap();
    let mut transaction = pool.begin().await.unwrap();
    fenced(fence.pass(&mut transaction, 42, &ticket(5, bob)).await);
    for ticket in [ticket(5, alice), ticket(6, bob)] {
        fence.pass(&mut transaction, 42, &ticket).await.unwrap();
    }
    transaction.commit().await.unwrap();
    let late = query(write, ticket(5, alice)).bind(8_i64).execute(&pool);
    assert_eq!(late.await.unwrap().rows_affected(), 0);
    assert_eq!(server.value::<i64>("SELECT items FROM stock").await, 7);
}

/// `pass` locks the row until the transaction ends. A blocked transaction is then checked against the committed token.
#[tokio::test]
async fn row_fence_serializes_transactions() {
    let server = Arc::new(PostgresServer::start());
    let pool = stock(&server).await;
    let fence = RowFence::new("stock", "id").unwrap();
    let [old, new] = [5, 6].map(|token| ticket(token, OwnerId::random()));
    let mut first = pool.begin().await.unwrap();
    fence.pass(&mut first, "42", &new).await.unwrap();
    let late = tokio::spawn(async move {
        let mut second = pool.begin().await.unwrap();
        fence.pass(&mut second, "42", &old).await
    });
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    while server.value::<i64>(waiting).await == 0 {
        assert!(!late.is_finished(), "the second transaction did not block");
    }
    first.commit().await.unwrap();
    assert_eq!(fenced(late.await.unwrap()).newest.as_u64(), 6);
}

/// Runs the documented single-statement fence, without `RowFence`.
#[tokio::test]
async fn documented_update_statement_rejects_stale_tickets() {
    let server = PostgresServer::start();
    let pool = stock(&server).await;
    let sell = async |ticket: Ticket| {
        let sql = "UPDATE stock SET items = items - 1, fence_token = $2, fence_owner = $3
            WHERE id = $1 AND (fence_token < $2 OR fence_token = $2 AND fence_owner = $3)";
        let sold = sqlx::query(AssertSqlSafe(sql))
            .bind("42")
            .bind(ticket.token.as_u64() as i64)
            .bind(uuid::Uuid::from_u128(ticket.owner.as_u128()));
        sold.execute(&pool).await.unwrap().rows_affected() == 1
    };
    let (alice, bob) = (OwnerId::random(), OwnerId::random());
    assert!(sell(ticket(5, alice)).await);
    assert!(sell(ticket(5, alice)).await);
    assert!(!sell(ticket(5, bob)).await);
    assert!(sell(ticket(6, bob)).await);
    assert!(!sell(ticket(5, alice)).await);
    assert_eq!(server.value::<i32>("SELECT items FROM stock").await, 6);
}

/// Tokens of any size are compared exactly, and a rejected script has no effect.
#[tokio::test]
async fn script_fence_accepts_only_newest_ticket() {
    let server = RedisServer::start();
    let client = redis::Client::open(server.url()).unwrap();
    let connection = client.get_multiplexed_async_connection().await.unwrap();
    let count = ScriptFence::new("return redis.call('INCRBY', KEYS[1], ARGV[1])");
    let run = async |ticket: Ticket| {
        let mut connection = connection.clone();
        count
            .run::<u32>(&mut connection, "{n}:fence", &ticket, "{n}", 2)
            .await
    };
    let (alice, bob) = (OwnerId::random(), OwnerId::random());
    assert_eq!(run(ticket(9, alice)).await.unwrap(), 2);
    assert_eq!(run(ticket(9, alice)).await.unwrap(), 4);
    let refusal = fenced(run(ticket(9, bob)).await);
    assert!(
        refusal
            .to_string()
            .ends_with("the newest is 9, from another owner"),
        "{refusal}"
    );
    assert_eq!(fenced(run(ticket(8, alice)).await).newest.as_u64(), 9);
    // These two tokens would be equal as Lua numbers, which are doubles.
    let exact = 1 << 53;
    assert_eq!(run(ticket(exact + 1, bob)).await.unwrap(), 6);
    assert_eq!(
        fenced(run(ticket(exact, alice)).await).newest.as_u64(),
        exact + 1
    );
    assert_eq!(run(ticket(u64::MAX, bob)).await.unwrap(), 8);
    assert_eq!(server.command(&["GET", "{n}"]), "8");
}

#[tokio::test]
async fn script_fence_passes_through_keys_arguments_and_errors() {
    let server = RedisServer::start();
    let client = redis::Client::open(server.url()).unwrap();
    let mut connection = client.get_multiplexed_async_connection().await.unwrap();
    const NONE: Option<&str> = None;
    let ticket = ticket(1, OwnerId::random());
    let echo = ScriptFence::new("return {#KEYS, KEYS[2], #ARGV, ARGV[1]} -- and no more");
    let answer: (u32, String, u32, String) = echo
        .run(
            &mut connection,
            "f",
            &ticket,
            ("a", "b"),
            &["x", "y", "z"][..],
        )
        .await
        .unwrap();
    assert_eq!(answer, (2, "b".into(), 3, "x".into()));
    let nothing = ScriptFence::new("");
    let answer: Option<u32> = nothing
        .run(&mut connection, "f", &ticket, NONE, NONE)
        .await
        .unwrap();
    assert_eq!(answer, None);
    let fails = ScriptFence::new("return redis.call('LPUSH', 'f', 'x')");
    let (_, text) = store_error(
        fails
            .run::<()>(&mut connection, "f", &ticket, NONE, NONE)
            .await,
    );
    assert!(text.contains("WRONGTYPE"), "{text}");
    server.command(&["SET", "g", "something else"]);
    let (_, text) = store_error(
        nothing
            .run::<()>(&mut connection, "g", &ticket, NONE, NONE)
            .await,
    );
    assert!(text.contains("unexpected value"), "{text}");
}

/// Also checks that the fence keeps only one key.
#[tokio::test]
async fn txn_fence_accepts_only_newest_ticket() {
    let cluster = EtcdCluster::one();
    let client = cluster.admin().await;
    let fence = TxnFence::new("n/fence").unwrap();
    let run = async |ticket: Ticket| {
        let put = TxnOp::put("n", ticket.token.to_string(), None);
        let answers = fence.run(&client, &ticket, [put]).await?;
        assert!(
            matches!(answers[..], [TxnOpResponse::Put(_)]),
            "{answers:?}"
        );
        Ok(())
    };
    // Cover both lexicographic orders of the owner IDs.
    let mut owners = [OwnerId::random(), OwnerId::random()];
    for token in [9, 10] {
        owners.reverse();
        let [alice, bob] = owners;
        run(ticket(token, alice)).await.unwrap();
        run(ticket(token, alice)).await.unwrap();
        let refusal = fenced(run(ticket(token, bob)).await);
        let text = format!("the newest is {token}, from another owner");
        assert!(refusal.to_string().ends_with(&text), "{refusal}");
    }
    assert_eq!(fenced(run(ticket(9, owners[0])).await).newest.as_u64(), 10);
    assert_eq!(value(&client, "n").await, "10");
    run(ticket(u64::MAX, owners[1])).await.unwrap();
    let all = GetOptions::new().with_prefix();
    let left = client.kv_client().get("n/fence", Some(all)).await.unwrap();
    assert_eq!(left.count(), 1);

    // An unrelated key under the fence's prefix causes an error that names the prefix.
    client.kv_client().put("n/fence/x", "", None).await.unwrap();
    let (_, text) = store_error(run(ticket(u64::MAX, owners[1])).await);
    assert!(text.contains("n/fence/"), "{text}");
    assert!(matches!(
        TxnFence::new(""),
        Err(Error::InvalidConfig { .. })
    ));
}

#[tokio::test]
async fn txn_fence_compares_and_ops_work_in_custom_transaction() {
    let cluster = EtcdCluster::one();
    let client = cluster.admin().await;
    let fence = TxnFence::new("n/fence").unwrap();
    client.kv_client().put("n", "8", None).await.unwrap();
    let sell = async |ticket: Ticket, from: &str, to: &str| {
        let mut when = fence.compares(&ticket);
        when.push(Compare::value("n", CompareOp::Equal, from));
        let mut then = fence.ops(&ticket);
        then.push(TxnOp::put("n", to, None));
        let sold = client
            .kv_client()
            .txn(Txn::new().when(when).and_then(then))
            .await;
        sold.unwrap().succeeded()
    };
    let (alice, bob) = (OwnerId::random(), OwnerId::random());
    assert!(sell(ticket(5, alice), "8", "7").await);
    assert!(
        !sell(ticket(6, bob), "8", "7").await,
        "the caller's condition must fail"
    );
    assert!(
        sell(ticket(5, alice), "7", "6").await,
        "a failed transaction must not record its token"
    );
    assert!(sell(ticket(6, bob), "6", "5").await);
    assert!(!sell(ticket(5, alice), "5", "4").await);
    assert_eq!(value(&client, "n").await, "5");
}

async fn value(client: &Client, key: &str) -> String {
    let found = client.kv_client().get(key, None).await.unwrap();
    found.kvs()[0].value_str().unwrap().to_owned()
}
