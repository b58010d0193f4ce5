//! Concurrent changes to a group, which the server merges.

use std::{num::NonZeroU32, sync::Arc};

use futures_util::future::join_all;
use integration_tests::{proxy::Proxy, servers::postgres::PostgresServer};
use lock_core::{Attempt, Claim, DistributedLock, FencingToken, Grant, Mode, Release, Renewal};
use lock_postgres::{PostgresLock, SchemaMode};

use crate::support::{Fixture, claim_for, join, key, ms, queuing_for, refusal_of, secs, until};

const LONG: u64 = 600_000;

/// Returns a store whose replies are delayed by 100 ms.
async fn distant_store(fixture: &Fixture) -> (PostgresLock, Proxy) {
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let url = format!("postgres://postgres@{}/postgres", proxy.address());
    let builder = fixture.builder_at(&url).schema_mode(SchemaMode::Check);
    let store = builder.operation_timeout(secs(30)).connect().await.unwrap();
    proxy.faults().delay_replies(ms(100));
    (store, proxy)
}

/// Renews a reader, and returns its grant and its release request.
async fn renew(store: &PostgresLock, claim: &Claim) -> (Grant, Option<Arc<str>>) {
    match store.renew(&claim.with_mode(Mode::READ)).await.unwrap() {
        Renewal::Renewed {
            grant: Some(grant),
            revocation,
            ..
        } => (grant, revocation),
        other => panic!("{other:?}"),
    }
}

fn one_permit_of(limit: u32) -> Mode {
    Mode::shared(NonZeroU32::MIN, NonZeroU32::new(limit).unwrap())
}

/// With `overlap`, the group is never empty. Without it, each nearby reader creates a new group.
async fn assert_distant_reader_progresses(fixture: &Fixture, overlap: bool) {
    let near = fixture.builder().schema_mode(SchemaMode::Check);
    let near = near.connect().await.unwrap();
    let (far, _proxy) = distant_store(fixture).await;
    let name = format!("{overlap}");
    let churn = async {
        let mut last = claim_for(&name, LONG);
        loop {
            let next = claim_for(&name, LONG);
            if !overlap {
                near.release(&last.with_mode(Mode::READ)).await.unwrap();
            }
            join(&near, &next, Mode::READ).await;
            renew(&near, &next).await;
            near.release(&last.with_mode(Mode::READ)).await.unwrap();
            last = next;
        }
    };
    let visits = async {
        for _ in 0..3 {
            let reader = claim_for(&name, LONG);
            let token = join(&far, &reader, Mode::READ).await.token;
            assert_eq!(renew(&far, &reader).await.0.token, token);
            let released = far.release(&reader.with_mode(Mode::READ)).await.unwrap();
            assert_eq!(released, Release::Released { holds: 0 });
        }
    };
    tokio::select! {
        () = churn => {}
        () = visits => {}
    }
}

#[tokio::test]
async fn reader_churn_does_not_starve_distant_reader() {
    let fixture = Fixture::shared();
    fixture.store().await;
    assert_distant_reader_progresses(&fixture, true).await;
    assert_distant_reader_progresses(&fixture, false).await;
}

/// A dead waiter stays in the queue for as long as the lock is held.
#[tokio::test]
async fn renewals_with_dead_waiter_do_not_starve_distant_reader() {
    let fixture = Fixture::shared();
    let near = fixture.store().await;
    let reader = claim_for("k", LONG);
    join(&near, &reader, Mode::READ).await;
    let dead = fixture.store().await;
    refusal_of(dead.try_acquire(&queuing_for("k", LONG)).await.unwrap());
    dead.close().await.unwrap();
    let waiters = async || near.inspect_group(&key("k")).await.unwrap().waiters;
    until(secs(20), async || waiters().await.is_empty()).await;
    let (far, _proxy) = distant_store(&fixture).await;
    let renewals = async {
        loop {
            renew(&near, &reader).await;
        }
    };
    let visitor = claim_for("k", LONG);
    tokio::select! {
        () = renewals => {}
        _ = join(&far, &visitor, Mode::READ) => {}
    }
}

/// If the token floor is ahead of the clock, all clients compute the same token for a new group.
#[tokio::test]
async fn concurrent_founders_agree_on_one_ticket() {
    let fixture = Fixture::shared();
    let floor = FencingToken::new(4_000_000_000_000_000).unwrap();
    fixture
        .store()
        .await
        .raise_token_floor(floor)
        .await
        .unwrap();
    let stores = join_all((0..3).map(|_| distant_store(&fixture))).await;
    // A batch of two requests is evaluated by the client instead of the server.
    let pairs = stores.iter().map(async |(store, _)| {
        let claims = [claim_for("k", LONG), claim_for("k", LONG)];
        join_all(claims.iter().map(|it| join(store, it, Mode::READ))).await
    });
    let members = join_all(pairs).await.concat();
    for member in &members {
        assert_eq!(member.token, members[0].token);
        assert_eq!(member.founder, members[0].founder);
    }
}

/// All clients load the same row and see a free permit.
#[tokio::test]
async fn concurrent_requests_stay_within_the_limit() {
    let fixture = Fixture::shared();
    let near = fixture.store().await;
    join(&near, &claim_for("k", LONG), one_permit_of(4)).await;
    let stores = join_all((0..8).map(|_| distant_store(&fixture))).await;
    let attempts = stores.iter().map(async |(store, _)| {
        let attempt = store
            .try_acquire(&claim_for("k", LONG).with_mode(one_permit_of(4)))
            .await;
        matches!(attempt.unwrap(), Attempt::Granted(_))
    });
    let admitted = join_all(attempts).await.into_iter().filter(|it| *it);
    assert_eq!(admitted.count(), 3);
    assert_eq!(
        near.inspect_group(&key("k")).await.unwrap().members.len(),
        4
    );
}

/// Each reader loads a row that still has other members, so none of them sees the lock become free.
#[tokio::test]
async fn concurrent_releases_free_the_lock_for_a_waiter() {
    let fixture = Fixture::shared();
    let near = fixture.store().await;
    let stores = join_all((0..4).map(|_| distant_store(&fixture))).await;
    let readers = [(); 4].map(|()| claim_for("k", LONG));
    for reader in &readers {
        join(&near, reader, Mode::READ).await;
    }
    assert!(near.request_release(&key("k"), None, "why").await.unwrap());
    let late = claim_for("k", LONG);
    join(&near, &late, Mode::READ).await;
    let releases = stores.iter().zip(&readers);
    for released in join_all(
        releases.map(async |((store, _), it)| store.release(&it.with_mode(Mode::READ)).await),
    )
    .await
    {
        assert_eq!(released.unwrap(), Release::Released { holds: 0 });
    }
    assert_eq!(renew(&near, &late).await.1, None);
    let holder = near.inspect(&key("k")).await.unwrap().unwrap().holder;
    assert_eq!(holder.unwrap().revocation, None);

    for reader in &readers {
        join(&near, reader, Mode::READ).await;
    }
    near.release(&late.with_mode(Mode::READ)).await.unwrap();
    refusal_of(near.try_acquire(&queuing_for("k", LONG)).await.unwrap());
    let releases = stores.iter().zip(&readers);
    for released in join_all(
        releases.map(async |((store, _), it)| store.release(&it.with_mode(Mode::READ)).await),
    )
    .await
    {
        assert_eq!(released.unwrap(), Release::Released { holds: 0 });
    }
    let lock = fixture.table("lock");
    let is_reserved = format!("SELECT owner IS NULL AND turn IS NOT NULL FROM {lock}");
    assert!(fixture.server.value::<bool>(&is_reserved).await);
}

/// A distant client stalls between its load and its write.
#[tokio::test]
async fn delayed_shared_acquire_neither_overtakes_writer_nor_blocks_renewal() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let near = fixture.store().await;
    let reader = claim_for("k", LONG);
    join(&near, &reader, Mode::READ).await;
    let (far, proxy) = distant_store(&fixture).await;
    // Prepare the distant client's statements.
    let visitor = claim_for("k", LONG);
    join(&far, &visitor, Mode::READ).await;
    far.release(&visitor.with_mode(Mode::READ)).await.unwrap();

    proxy.faults().hold_replies(true);
    let since: String = fixture.server.value("SELECT now()::text").await;
    let meanwhile = async {
        let has_loaded = format!(
            "SELECT EXISTS (SELECT FROM pg_stat_activity
                WHERE state = 'idle' AND query_start > '{since}' AND application_name = 'distlock')"
        );
        until(secs(20), async || fixture.server.value(&has_loaded).await).await;
        renew(&near, &reader).await;
        refusal_of(near.try_acquire(&queuing_for("k", LONG)).await.unwrap());
        proxy.faults().hold_replies(false);
    };
    let late = claim_for("k", LONG).with_mode(Mode::READ);
    let (attempt, ()) = tokio::join!(far.try_acquire(&late), meanwhile);
    assert!(matches!(attempt.unwrap(), Attempt::Busy(_)));
}
