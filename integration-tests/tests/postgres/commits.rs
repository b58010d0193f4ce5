//! Which commits wait for the disk.

use lock_core::{DistributedLock, Release};
use lock_postgres::{Pooler, SynchronousCommit};

use crate::support::{Place, busy, claim, granted, key, queued};

/// Records `synchronous_commit` at each commit that changes a lock.
struct Commits<'a>(&'a Place);

impl<'a> Commits<'a> {
    async fn watch(place: &'a Place) -> Self {
        let (log, locks) = (place.table("log"), place.table("lock"));
        let sql = format!(
            "CREATE TABLE {log} (level text);
             CREATE FUNCTION {log}() RETURNS trigger LANGUAGE plpgsql AS $$
                BEGIN INSERT INTO {log} VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER log AFTER UPDATE ON {locks} INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION {log}()"
        );
        place.server.sql(&sql).await;
        Self(place)
    }

    /// The levels since the last call, without duplicates.
    async fn take(&self) -> String {
        let sql = format!(
            "WITH taken AS (DELETE FROM {} RETURNING level) SELECT string_agg(DISTINCT level, ',') FROM taken",
            self.0.table("log")
        );
        self.0.server.value(&sql).await
    }
}

#[tokio::test]
async fn only_commits_that_grant_nothing_are_deferred() {
    for pooler in [Pooler::None, Pooler::Transaction] {
        let place = Place::shared();
        let store = place.builder().pooler(pooler).connect().await.unwrap();
        let commits = Commits::watch(&place).await;
        // Enough for the connection to switch to its statements for single requests.
        for _ in 0..20 {
            let holder = claim("k", 60_000);
            granted(store.try_acquire(&holder).await.unwrap());
            assert_eq!(commits.take().await, "on", "a grant");
            store.release(&holder).await.unwrap();
            assert_eq!(commits.take().await, "off", "a release");
        }

        let (holder, waiter) = (claim("k", 60_000), queued("k", 600_000));
        granted(store.try_acquire(&holder).await.unwrap());
        store.renew(&holder).await.unwrap();
        assert_eq!(commits.take().await, "on", "a renewal");
        busy(store.try_acquire(&waiter).await.unwrap());
        assert_eq!(commits.take().await, "off", "joining the queue");

        // This runtime has one thread, so both share a statement.
        let (released, attempt) = tokio::join!(store.release(&holder), store.try_acquire(&waiter));
        assert_eq!(released.unwrap(), Release::Released { holds: 0 });
        granted(attempt.unwrap());
        assert_eq!(commits.take().await, "on", "a handover");
        store.release(&waiter).await.unwrap();
        assert_eq!(commits.take().await, "on", "the release of a long lease");

        granted(store.try_acquire(&claim("k", 60_000)).await.unwrap());
        assert!(store.force_release(&key("k"), None).await.unwrap());
        assert_eq!(commits.take().await, "on", "a forced release");
    }
}

#[tokio::test]
async fn an_explicit_level_applies_to_every_commit() {
    let place = Place::shared();
    let builder = place.builder().synchronous_commit(SynchronousCommit::On);
    let store = builder.connect().await.unwrap();
    let commits = Commits::watch(&place).await;
    let holder = claim("k", 60_000);
    granted(store.try_acquire(&holder).await.unwrap());
    store.release(&holder).await.unwrap();
    assert_eq!(commits.take().await, "on");
}
