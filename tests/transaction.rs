//! A lock around a SQL transaction, with the fencing token checked by the database.

#![allow(clippy::unwrap_used)]

use std::{path::Path, sync::Arc, time::Duration};

use distlock::{LockClient, MemoryLock, Ticket};
use futures_util::future::try_join_all;
use sqlx::{AssertSqlSafe, SqlitePool, sqlite::SqliteConnectOptions};

const ITEMS: i64 = 100;

async fn stock(directory: &Path) -> sqlx::Result<SqlitePool> {
    let options = SqliteConnectOptions::new()
        .filename(directory.join("stock.db"))
        .create_if_missing(true);
    let db = SqlitePool::connect_with(options).await?;
    sqlx::query("CREATE TABLE stock (id, items INTEGER, fence_token INTEGER, fence_owner TEXT)")
        .execute(&db)
        .await?;
    sqlx::query("INSERT INTO stock VALUES (1, ?, 0, NULL)")
        .bind(ITEMS)
        .execute(&db)
        .await?;
    Ok(db)
}

async fn items(db: &SqlitePool) -> sqlx::Result<i64> {
    sqlx::query_scalar("SELECT items FROM stock")
        .fetch_one(db)
        .await
}

/// The fenced write of docs/fencing.md, without its casts, as the page says for SQLite.
fn update() -> String {
    let (_, section) = include_str!("../docs/fencing.md")
        .split_once("## Fencing in SQL")
        .unwrap();
    let mut blocks = section.split("```sql\n");
    let block = blocks.find(|block| block.starts_with("UPDATE stock SET items"));
    let (statement, _) = block.unwrap().split_once("```").unwrap();
    statement.replace("::text::uuid", "")
}

/// Reads and writes in one transaction; `false` if the ticket is not the newest.
async fn sell(db: &SqlitePool, ticket: Ticket) -> sqlx::Result<bool> {
    let mut tx = db.begin().await?;
    let left: i64 = sqlx::query_scalar("SELECT items FROM stock")
        .fetch_one(&mut *tx)
        .await?;
    tokio::task::yield_now().await;
    let written = sqlx::query(AssertSqlSafe(update()))
        .bind(1)
        .bind(ticket.token.as_u64() as i64)
        .bind(ticket.owner.to_string())
        .bind(left - 1)
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(written.rows_affected() == 1)
}

/// Each holder sees the previous holder's commit.
#[tokio::test]
async fn run_around_transaction_loses_no_update() {
    let directory = tempfile::tempdir().unwrap();
    let db = stock(directory.path()).await.unwrap();
    let locks = LockClient::new(Arc::new(MemoryLock::new()));

    let sales = (0..20).map(|_| {
        locks
            .lock("stock")
            .run(async |guard| sell(&db, guard.ticket()).await)
    });
    for sale in try_join_all(sales).await.unwrap() {
        assert!(sale.unwrap(), "the newest token was refused");
    }
    assert_eq!(items(&db).await.unwrap(), ITEMS - 20);
}

#[tokio::test]
async fn fenced_update_rejects_stale_token() {
    let directory = tempfile::tempdir().unwrap();
    let db = stock(directory.path()).await.unwrap();
    let locks = LockClient::new(Arc::new(MemoryLock::new()));

    let ttl = Duration::from_millis(50);
    let late = locks.lock("stock").ttl(ttl).manual_renewal();
    let late = late.acquire().await.unwrap();
    late.lost().await;
    let next = locks.acquire("stock").await.unwrap();
    assert!(sell(&db, next.ticket()).await.unwrap());

    assert!(!sell(&db, late.ticket()).await.unwrap());
    assert_eq!(items(&db).await.unwrap(), ITEMS - 1);
}
