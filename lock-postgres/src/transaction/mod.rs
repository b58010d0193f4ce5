//! Locks that are tied to an application's transaction in the same database.

pub(crate) mod catch;

use std::fmt::Write;

use lock_core::{
    Busy, DistributedLock, Error, LockGuard, LockInfo, LockKey, LostReason, OwnerId, Result,
    StoreError,
};
use sqlx::{AssertSqlSafe, PgTransaction};
use uuid::Uuid;

use crate::{
    PostgresLock,
    error::store_error,
    ops::admin::{PinReply, View},
};

impl PostgresLock {
    /// Locks `key` until `transaction` commits or rolls back.
    ///
    /// Like a row lock, it waits for other transactions that have locked the key, up to the
    /// transaction's `lock_timeout`. It does not wait for leases: if `key` has a holder or a
    /// waiter, it fails with [`Error::Busy`]. While the transaction holds the lock, no lease on
    /// `key` is granted; attempts wait or find it busy.
    ///
    /// The transaction must be in the store's database. The lock works at every isolation level,
    /// but only at READ COMMITTED do later reads see all changes by previous holders.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(store: lock_postgres::PostgresLock, pool: sqlx::PgPool)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// let key = "stock/7".parse()?;
    /// let mut transaction = pool.begin().await?;
    /// store.lock_in_transaction(&mut transaction, &key).await?;
    /// sqlx::query("UPDATE stock SET left_over = left_over - 1 WHERE item = 7 AND left_over > 0")
    ///     .execute(&mut *transaction)
    ///     .await?;
    /// transaction.commit().await?; // also releases the lock
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Busy`] or [`Error::Store`]. In both cases the transaction is still usable,
    /// unless its connection is lost.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction is still usable, and may hold the lock until it
    /// ends.
    pub async fn lock_in_transaction(
        &self,
        transaction: &mut PgTransaction<'_>,
        key: &LockKey,
    ) -> Result<()> {
        let failed = |source| Error::Store {
            operation: "lock in a transaction",
            key: Some(key.clone()),
            source,
        };
        let busy = |info: LockInfo| Error::Busy {
            key: key.clone(),
            busy: Box::new(Busy {
                remaining: info
                    .holder
                    .as_ref()
                    .map(|holder| holder.remaining)
                    .unwrap_or_default(),
                queued: u32::try_from(info.waiters.len()).unwrap_or(u32::MAX),
                holder: info.holder,
                position: None,
            }),
        };
        // Check before taking the advisory lock, which would block the first waiter of a busy key.
        if let Some(info) = self.inspect(key).await.map_err(failed)? {
            return Err(busy(info));
        }
        // Rolling back to the savepoint releases the advisory lock if the key is busy. The name is unique, or an
        // already aborted transaction could resume from an older savepoint and lose the application's later work.
        let savepoint = format!("distlock_{}", Uuid::new_v4().simple());
        let pinned = self
            .pin(
                transaction,
                key,
                "pg_advisory_xact_lock",
                &format!("SAVEPOINT {savepoint};"),
            )
            .await;
        let end = match &pinned {
            Ok(None) => format!("RELEASE SAVEPOINT {savepoint}"),
            _ => format!("ROLLBACK TO SAVEPOINT {savepoint}; RELEASE SAVEPOINT {savepoint}"),
        };
        let ended = sqlx::raw_sql(AssertSqlSafe(end));
        let ended = ended.execute(&mut **transaction).await;
        if let Some(info) = pinned.map_err(failed)? {
            return Err(busy(info));
        }
        ended.map(drop).map_err(|error| failed(store_error(error)))
    }

    /// Verifies that `guard` still holds its lock, and pins the lock until `transaction` ends.
    ///
    /// No other owner can acquire a pinned lock, even if the lease expires, so the transaction
    /// commits under the lock. Call this at any point before the commit. The lease can still be
    /// renewed.
    ///
    /// For a shared guard, it checks that member's own lease and keeps writers out until the
    /// transaction ends. Other members can still join, so a permit that expires after the check can
    /// be granted again before the commit. With a semaphore, call it last. Likewise, readers can
    /// join after an exclusive guard expires if its owner also holds a read lock.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod distlock { pub use {lock_core::*, lock_postgres as postgres}; }
    /// # async fn example(
    /// #     store: std::sync::Arc<lock_postgres::PostgresLock>, pool: sqlx::PgPool,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let client = distlock::LockClient::new(store.clone());
    /// let guard = client.acquire("stock/7").await?;
    /// // ... long work under the lease, outside any transaction ...
    /// let mut transaction = pool.begin().await?;
    /// sqlx::query("UPDATE stock SET left_over = left_over - 1 WHERE item = 7")
    ///     .execute(&mut *transaction)
    ///     .await?;
    /// store.verify_in(&mut transaction, &guard).await?; // Err(Lost): nothing is committed
    /// transaction.commit().await?;
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// * [`Error::Lost`] if the lease is no longer current. Roll back the transaction.
    /// * [`Error::Store`] if the database fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lease may not have been checked, and the lock may be pinned
    /// until the transaction ends.
    pub async fn verify_in(
        &self,
        transaction: &mut PgTransaction<'_>,
        guard: &LockGuard,
    ) -> Result<()> {
        let key = guard.key();
        let failed = |source| Error::Store {
            operation: "verify",
            key: Some(key.clone()),
            source,
        };
        let holder = self
            .pin(transaction, key, "pg_advisory_xact_lock_shared", "")
            .await
            .map_err(failed)?
            .and_then(|info| info.holder);
        let lost = |reason| {
            Err(Error::Lost {
                key: key.clone(),
                reason,
            })
        };
        match holder {
            Some(holder) if holder.token != guard.token() => lost(LostReason::TakenOver),
            Some(holder) if holder.owner == guard.owner() => Ok(()),
            // A group keeps its token when a member's lease ends.
            Some(holder) if holder.owner == OwnerId::GROUP => {
                let members = self.inspect_group(key).await.map_err(failed)?.members;
                match members.iter().find(|member| member.owner == guard.owner()) {
                    // An exclusive hold can expire while its owner still holds a read lock.
                    Some(own) if guard.mode().is_exclusive() && !own.mode.is_exclusive() => {
                        lost(LostReason::Expired)
                    }
                    Some(_) => Ok(()),
                    None if members.is_empty() => lost(LostReason::Expired),
                    None => lost(LostReason::TakenOver),
                }
            }
            Some(_) => lost(LostReason::TakenOver),
            None => lost(LostReason::Expired),
        }
    }

    /// Takes the advisory lock that a new grant of `key` needs, until the transaction ends. Returns the holder
    /// and the waiters at that time, if any. `before` runs first.
    ///
    /// Advisory locks are local to a database, which cannot be distinguished from its copies. So the transaction also
    /// takes a random advisory lock, and the store checks that it is held in the store's own database.
    async fn pin(
        &self,
        transaction: &mut PgTransaction<'_>,
        key: &LockKey,
        lock: &str,
        mut before: &str,
    ) -> Result<Option<LockInfo>, StoreError> {
        let mut digits = String::new();
        for byte in key.as_str().bytes() {
            let _ = write!(digits, "{byte:02x}");
        }
        for _ in 0..3 {
            let table = self.connector.lock_table();
            let number = Uuid::new_v4().as_u64_pair().1.cast_signed();
            // One proof lock per transaction is enough. The setting that stores its ID is transaction-local too.
            let statement = format!(
                "answer := coalesce(
                    nullif(pg_catalog.current_setting('distlock.proof', true), ''), '{number}');
                 PERFORM pg_catalog.set_config('distlock.proof', answer, true),
                    pg_catalog.pg_advisory_xact_lock(answer::bigint),
                    pg_catalog.{lock}(pg_catalog.hashtextextended(pg_catalog.convert_from(
                        pg_catalog.decode('{digits}', 'hex'), 'UTF8') COLLATE \"C\", {table}));"
            );
            let proof = catch::run(transaction, before, &statement).await?;
            let proof = proof.and_then(|proof| proof.parse().ok());
            // New grants are now blocked, so check for an existing holder.
            let pinned = self.read_pinned(key, proof.unwrap_or(number)).await?;
            if !pinned.is_same_database {
                return Err(StoreError::permanent(
                    "the transaction is in another database than the store, or has ended",
                ));
            }
            if pinned.table == table {
                return Ok(pinned.info);
            }
            // The tables were recreated after the store connected.
            self.connector.set_lock_table(pinned.table);
            before = "";
        }
        Err(StoreError::transient(
            "the lock tables were recreated repeatedly during this call",
        ))
    }

    /// Reads a lock for which no new grant can begin. A lease that seems to have ended may have been extended just before,
    /// by a statement that is still committing, so it is read again after that.
    async fn read_pinned(&self, key: &LockKey, proof: i64) -> Result<PinReply, StoreError> {
        let mut settled = None;
        loop {
            let rows = self
                .task
                .view(View::Pinned {
                    key: key.clone(),
                    proof,
                })
                .await?;
            let row = rows
                .first()
                .ok_or_else(|| StoreError::permanent("the server returned no row"))?;
            let pinned = PinReply::read(row).map_err(store_error)?;
            if pinned.info.is_some() || pinned.lease == settled {
                return Ok(pinned);
            }
            self.task.view(View::Settled(key.clone())).await?;
            settled = pinned.lease;
        }
    }
}
