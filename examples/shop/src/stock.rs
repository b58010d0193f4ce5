//! The stock, in Postgres or SQLite.

use std::time::Duration;

use distlock::{LockClient, Ticket};
use sqlx::{AnyPool, Row};

pub(crate) struct Stock(AnyPool);

#[derive(Debug)]
pub(crate) struct Article {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) left: i64,
}

#[derive(Debug)]
pub(crate) enum Sale {
    /// The sale succeeded, and this many items are left.
    Sold(i64),
    SoldOut,
    /// There is no such article.
    Unknown,
    /// This process has lost the lock, and a later holder has already written.
    Fenced,
    /// The commit has reported an error, but may have succeeded.
    Uncertain(sqlx::Error),
}

const ARTICLES: [(&str, &str); 3] = [
    ("lamp", "Lamp"),
    ("teapot", "Teapot"),
    ("umbrella", "Umbrella"),
];

impl Stock {
    /// Opens the stock, and fills it if it is new. That happens under a lock, because concurrent `CREATE TABLE`
    /// statements can conflict.
    pub(crate) async fn open(
        url: &str,
        items: u32,
        locks: &LockClient,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        sqlx::any::install_default_drivers();
        let stock = Self(AnyPool::connect(url).await?);
        let schema = locks.lock("shop/schema");
        schema.with(async |_| stock.fill(items).await).await??;
        Ok(stock)
    }

    async fn fill(&self, items: u32) -> sqlx::Result<()> {
        for table in [
            "CREATE TABLE IF NOT EXISTS stock (id TEXT PRIMARY KEY, name TEXT NOT NULL,
             items BIGINT NOT NULL, fence_token BIGINT NOT NULL DEFAULT 0,
             fence_owner TEXT NOT NULL DEFAULT '')",
            "CREATE TABLE IF NOT EXISTS sale (item TEXT NOT NULL, token BIGINT NOT NULL)",
        ] {
            sqlx::query(table).execute(&self.0).await?;
        }
        for (id, name) in ARTICLES {
            let article = "INSERT INTO stock (id, name, items) VALUES ($1, $2, $3)
                           ON CONFLICT (id) DO NOTHING";
            let article = sqlx::query(article).bind(id).bind(name);
            article.bind(i64::from(items)).execute(&self.0).await?;
        }
        Ok(())
    }

    pub(crate) async fn articles(&self) -> sqlx::Result<Vec<Article>> {
        let rows = sqlx::query("SELECT id, name, items FROM stock ORDER BY name")
            .fetch_all(&self.0)
            .await?;
        let article = |row: sqlx::any::AnyRow| {
            Ok(Article {
                id: row.try_get(0)?,
                name: row.try_get(1)?,
                left: row.try_get(2)?,
            })
        };
        rows.into_iter().map(article).collect()
    }

    /// Sells one item: reads the stock, checks the order and writes the stock back. Without the lock, this could
    /// oversell.
    pub(crate) async fn sell(&self, id: &str, ticket: &Ticket) -> sqlx::Result<Sale> {
        let (token, owner) = (ticket.token.as_u64() as i64, ticket.owner.to_string());
        // Pass the fence and read in one statement. It waits for an earlier holder's commit in flight, and
        // that holder's later writes are refused.
        let left = sqlx::query_scalar::<_, i64>(
            "UPDATE stock SET fence_token = $1, fence_owner = $2
             WHERE id = $3 AND (fence_token < $1 OR fence_token = $1 AND fence_owner = $2)
             RETURNING items",
        )
        .bind(token)
        .bind(&owner)
        .bind(id)
        .fetch_all(&self.0)
        .await?;
        let left = match left.first() {
            None if ARTICLES.iter().any(|(known, _)| *known == id) => return Ok(Sale::Fenced),
            None => return Ok(Sale::Unknown),
            Some(..=0) => return Ok(Sale::SoldOut),
            Some(left) => left - 1,
        };
        check_order().await;

        let mut transaction = self.0.begin().await?;
        let written = sqlx::query(
            "UPDATE stock SET items = $1 WHERE fence_token = $2 AND fence_owner = $3 AND id = $4",
        )
        .bind(left)
        .bind(token)
        .bind(&owner)
        .bind(id)
        .execute(&mut *transaction)
        .await?;
        if written.rows_affected() == 0 {
            return Ok(Sale::Fenced);
        }
        sqlx::query("INSERT INTO sale (item, token) VALUES ($1, $2)")
            .bind(id)
            .bind(token)
            .execute(&mut *transaction)
            .await?;
        // Commit while the lock is held, so that the next buyer sees this sale.
        let committed = transaction.commit().await;
        Ok(committed.map_or_else(Sale::Uncertain, |()| Sale::Sold(left)))
    }

    pub(crate) async fn is_reachable(&self) -> bool {
        sqlx::query("SELECT 1").execute(&self.0).await.is_ok()
    }
}

/// Stands for work without side effects. A fenced sale is repeated, so take a payment only after the commit.
async fn check_order() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}
