//! Row locks and deadlocks, which must not end a lease.

use futures_util::future::join_all;
use integration_tests::{
    claims::{again, claim, eventually, grant_of, granted, with_ttl},
    servers::mysql::MySqlServer,
};
use lock_core::{Attempt, DistributedLock, Release, Renewal};
use sqlx::{AssertSqlSafe, MySqlConnection};

use crate::support::{Fixture, builder};

const HOUR: u64 = 3_600_000;

async fn run(connection: &mut MySqlConnection, sql: &str) {
    sqlx::raw_sql(AssertSqlSafe(sql))
        .execute(connection)
        .await
        .unwrap();
}

#[tokio::test]
async fn locked_row_does_not_block_other_renewals() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let claims = ["a", "b", "c"].map(|key| with_ttl(claim(key), HOUR));
    join_all(claims.iter().map(|claim| granted(&store, claim))).await;
    let mut foreign = fixture.server.admin().await;
    let lock = format!(
        "BEGIN; SELECT 1 FROM {}_lock WHERE name = 'b' FOR UPDATE",
        fixture.prefix
    );
    run(&mut foreign, &lock).await;
    for _ in 0..2 {
        let [a, b, c] = &store.renew_all(&claims).await[..] else {
            panic!("three results");
        };
        assert!(
            matches!(
                (a, c),
                (Ok(Renewal::Renewed { .. }), Ok(Renewal::Renewed { .. }))
            ),
            "{a:?} {c:?}"
        );
        assert!(b.as_ref().unwrap_err().is_transient());
    }
    run(&mut foreign, "ROLLBACK").await;
    assert!(matches!(
        store.renew(&claims[1]).await,
        Ok(Renewal::Renewed { .. })
    ));
}

/// InnoDB rolls back the transaction that has written less, which is the renewal.
#[tokio::test]
async fn deadlock_during_renewal_loses_no_lock() {
    let server = MySqlServer::start();
    let store = builder(&server.url()).connect().await.unwrap();
    let claims = ["a", "b"].map(|key| with_ttl(claim(key), HOUR));
    join_all(claims.iter().map(|claim| granted(&store, claim))).await;
    let mut foreign = server.admin().await;
    run(&mut foreign, "CREATE TABLE ballast (n INT) ENGINE = InnoDB").await;
    let lock = |key| format!("SELECT 1 FROM distlock_lock WHERE name = '{key}' FOR UPDATE");
    let ballast = ["(1)"; 100].join(",");
    run(
        &mut foreign,
        &format!("BEGIN; INSERT INTO ballast VALUES {ballast}; {}", lock("b")),
    )
    .await;
    let close_the_cycle = async {
        eventually("the renewal waits", async || {
            server.status("Innodb_row_lock_waits").await != 0
        })
        .await;
        run(&mut foreign, &format!("{}; ROLLBACK", lock("a"))).await;
    };
    let (renewals, ()) = tokio::join!(store.renew_all(&claims), close_the_cycle);
    // On a slow machine, the renewal's lock wait times out first, which is a transient error.
    assert!(
        !renewals
            .iter()
            .any(|it| matches!(it, Ok(Renewal::Gone { .. }))),
        "{renewals:?}"
    );
    assert!(
        renewals
            .iter()
            .filter_map(|it| it.as_ref().err())
            .all(|it| it.is_transient()),
        "{renewals:?}"
    );
    for renewal in store.renew_all(&claims).await {
        assert!(
            matches!(renewal, Ok(Renewal::Renewed { .. })),
            "{renewal:?}"
        );
    }
}

/// An upsert reports the same affected-row count for an inserted row and an unchanged one.
#[tokio::test]
async fn batch_returns_result_per_lock() {
    let fixture = Fixture::shared();
    let (store, other) = (fixture.store().await, fixture.store().await);
    let (released, held) = (claim("released"), claim("held"));
    let last = granted(&other, &released).await.token;
    other.release(&released).await.unwrap();
    granted(&other, &held).await;

    let claims = ["new", "held", "released"].map(claim);
    let attempts = join_all(claims.iter().map(|claim| store.try_acquire(claim))).await;
    let attempts: Vec<_> = attempts.into_iter().map(Result::unwrap).collect();
    assert!(
        matches!(attempts[..2], [Attempt::Granted(_), Attempt::Busy(_)]),
        "{attempts:?}"
    );
    assert!(grant_of(attempts[2].clone()).token > last);
    let releases = join_all(claims.iter().map(|claim| store.release(claim))).await;
    let releases: Vec<_> = releases.into_iter().map(Result::unwrap).collect();
    let done = Release::Released { holds: 0 };
    assert_eq!(releases, [done, Release::NotHeld, done]);
    assert_eq!(other.release(&held).await.unwrap(), done);
}

/// The trigger simulates a new holder that takes the row before the store can read it back.
#[tokio::test]
async fn batched_release_succeeds_despite_immediate_takeover() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let claims = ["taken", "reentered", "never held"].map(claim);
    granted(&store, &claims[0]).await;
    granted(&store, &claims[1]).await;
    granted(&store, &again(&claims[1])).await;
    fixture
        .sql(
            "CREATE TRIGGER PREFIX_successor BEFORE UPDATE ON PREFIX_lock FOR EACH ROW \
             SET NEW.version = IF(NEW.name = 'taken', 1, NEW.version)",
        )
        .await;
    let releases = join_all(claims.iter().map(|claim| store.release(claim))).await;
    let releases: Vec<_> = releases.into_iter().map(Result::unwrap).collect();
    let left = |holds| Release::Released { holds };
    assert_eq!(releases, [left(0), left(1), Release::NotHeld]);
}

#[tokio::test]
async fn two_grants_in_one_batch_have_different_tokens() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let (first, second) = (claim("k"), claim("k"));
    let (earlier, _, later) = tokio::join!(
        granted(&store, &first),
        store.release(&first),
        granted(&store, &second)
    );
    assert!(later.token > earlier.token);
}

/// Each write holds its row for 5 s, as on a slow disk, so the tries of a renewal queue behind each other.
#[tokio::test]
async fn tries_of_a_slow_renewal_do_not_fail_each_other() {
    let server = MySqlServer::start();
    let client = distlock::connect(&server.url()).await.unwrap();
    let guard = client.acquire("l").await.unwrap();
    let slow =
        "CREATE TRIGGER slow AFTER UPDATE ON distlock_lock FOR EACH ROW SET @slept = SLEEP(5)";
    run(&mut server.admin().await, slow).await;
    let lost = tokio::time::timeout(std::time::Duration::from_secs(45), guard.lost()).await;
    assert!(lost.is_err(), "{:?}", guard.renewal_error());
}
