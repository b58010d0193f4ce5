//! Which commits wait for the disk.

use std::sync::Arc;

use integration_tests::{
    claims::{again, with_ttl},
    servers::postgres::PostgresServer,
};
use lock_core::{Claim, DistributedLock, Mode, OwnerId, Release};
use lock_postgres::{Pooler, SynchronousCommit};

use crate::support::{Fixture, claim_for, grant_of, key, queuing_for, refusal_of, secs};

/// Gives a request the owner that a client creates for a single acquisition.
fn with_implicit_owner(claim: Claim) -> Claim {
    let owner = OwnerId::from_u128(claim.hold.as_u128());
    Claim { owner, ..claim }
}

/// Records `synchronous_commit` at each commit that changes a lock.
struct CommitLog<'a>(&'a Fixture);

impl<'a> CommitLog<'a> {
    async fn watch(fixture: &'a Fixture) -> Self {
        let (log, locks) = (fixture.table("log"), fixture.table("lock"));
        let sql = format!(
            "CREATE TABLE {log} (level text);
             CREATE FUNCTION {log}() RETURNS trigger LANGUAGE plpgsql AS $$
                BEGIN INSERT INTO {log} VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER log AFTER UPDATE ON {locks} INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION {log}()"
        );
        fixture.server.sql(&sql).await;
        Self(fixture)
    }

    /// Returns the distinct levels recorded since the last call.
    async fn take(&self) -> String {
        let sql = format!(
            "WITH taken AS (DELETE FROM {} RETURNING level) SELECT string_agg(DISTINCT level, ',') FROM taken",
            self.0.table("log")
        );
        self.0.server.value(&sql).await
    }
}

#[tokio::test]
async fn only_releases_and_enqueues_commit_asynchronously() {
    for pooler in [Pooler::None, Pooler::Transaction] {
        let fixture = Fixture::shared();
        let store = fixture.builder().pooler(pooler).connect().await.unwrap();
        let commits = CommitLog::watch(&fixture).await;
        let holder = with_implicit_owner(claim_for("k", 60_000));
        grant_of(store.try_acquire(&holder).await.unwrap());
        assert_eq!(commits.take().await, "on", "a grant");
        store.release(&holder).await.unwrap();
        assert_eq!(commits.take().await, "off", "a release");

        let (holder, waiter) = (
            with_implicit_owner(claim_for("k", 60_000)),
            with_implicit_owner(queuing_for("k", 600_000)),
        );
        grant_of(store.try_acquire(&holder).await.unwrap());
        let _ = store.renew(&holder).await.unwrap();
        assert_eq!(commits.take().await, "on", "a renewal");
        refusal_of(store.try_acquire(&waiter).await.unwrap());
        assert_eq!(commits.take().await, "off", "joining the queue");

        // On a single-threaded runtime, both requests share a statement.
        let (released, attempt) = tokio::join!(store.release(&holder), store.try_acquire(&waiter));
        assert_eq!(released.unwrap(), Release::Released { holds: 0 });
        grant_of(attempt.unwrap());
        assert_eq!(commits.take().await, "on", "a handover");
        store.release(&waiter).await.unwrap();
        assert_eq!(commits.take().await, "on", "the release of a long lease");

        grant_of(store.try_acquire(&claim_for("k", 60_000)).await.unwrap());
        assert!(store.force_release(&key("k"), None).await.unwrap());
        assert_eq!(commits.take().await, "on", "a forced release");
    }
}

/// If a crash undid these releases, the extended lease would block the lock for an hour, and the explicit owner would
/// keep its old hold alive.
#[tokio::test]
async fn release_of_extended_lease_or_explicit_owner_is_durable() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let commits = CommitLog::watch(&fixture).await;

    let holder = with_implicit_owner(claim_for("k", 30_000));
    grant_of(store.try_acquire(&holder).await.unwrap());
    let extended = with_ttl(holder.clone(), 3_600_000);
    let _ = store.renew(&extended).await.unwrap();
    store.release(&holder).await.unwrap();
    assert_eq!(commits.take().await, "on", "an extended lease");

    let owned = claim_for("k", 30_000);
    grant_of(store.try_acquire(&owned).await.unwrap());
    store.release(&owned).await.unwrap();
    assert_eq!(commits.take().await, "on", "an explicit owner");
}

/// The owner's other hold would keep a restored one alive.
#[tokio::test]
async fn release_that_leaves_a_hold_is_durable() {
    for pooler in [Pooler::None, Pooler::Transaction] {
        let fixture = Fixture::shared();
        let store = fixture.builder().pooler(pooler).connect().await.unwrap();
        let commits = CommitLog::watch(&fixture).await;
        let first = with_implicit_owner(claim_for("k", 30_000));
        grant_of(store.try_acquire(&first).await.unwrap());
        grant_of(store.try_acquire(&again(&first)).await.unwrap());
        store.release(&first).await.unwrap();
        assert_eq!(commits.take().await, "on");
    }
}

/// The session starts before `synchronous_standby_names` is set, and no standby is connected.
#[tokio::test]
async fn release_and_retried_acquire_wait_for_synchronous_standby() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let builder = fixture.builder().operation_timeout(secs(1));
    let store = builder.connect().await.unwrap();
    let holder = with_implicit_owner(claim_for("released", 30_000));
    grant_of(store.try_acquire(&holder).await.unwrap());
    let reader = claim_for("shared", 600_000);
    let shared = store.try_acquire(&reader.with_mode(Mode::READ)).await;
    let _ = shared.unwrap();
    fixture.server.set_synchronous_standbys("*");

    let error = store.release(&holder).await.unwrap_err();
    assert!(error.is_transient(), "{error}");

    // The second request terminates the first one's session, which makes its commit visible.
    let exclusive = (claim_for("k", 30_000), Mode::Exclusive);
    // Retrying a reentrant hold within a longer lease does not change the row.
    let reentrant = (with_ttl(again(&reader), 30_000), Mode::READ);
    for (request, mode) in [&exclusive, &exclusive, &reentrant, &reentrant] {
        let error = store
            .try_acquire(&request.with_mode(*mode))
            .await
            .unwrap_err();
        assert!(error.is_transient(), "{error}");
    }
}

#[tokio::test]
async fn explicit_synchronous_commit_applies_to_every_commit() {
    let fixture = Fixture::shared();
    let builder = fixture.builder().synchronous_commit(SynchronousCommit::On);
    let store = builder.connect().await.unwrap();
    let commits = CommitLog::watch(&fixture).await;
    let holder = with_implicit_owner(claim_for("k", 60_000));
    grant_of(store.try_acquire(&holder).await.unwrap());
    store.release(&holder).await.unwrap();
    assert_eq!(commits.take().await, "on");
}
