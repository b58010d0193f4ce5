//! Waits for latches: they show congestion, and in a contended session, a split commit is durable before its reply.

use std::{num::NonZeroU32, sync::Arc};

use integration_tests::servers::{pgbouncer::PgBouncer, postgres::PostgresServer};
use lock_core::{Attempt, DistributedLock, Mode, Renewal};
use lock_postgres::PostgresLock;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::Connection;

use crate::support::{Fixture, acquire_once, claim_for, grant_of, key, secs, until};

/// Lets one statement of the store wait for a latch for 200 ms or more.
async fn wait_for_latch(fixture: &Fixture, store: &PostgresLock) {
    let has_waited = "SELECT EXISTS (SELECT FROM pg_locks WHERE waitstart < clock_timestamp() - interval '200 ms')";
    let latch = fixture.take_latch("latched").await;
    let unlatch = async {
        until(secs(60), async || fixture.server.value(has_waited).await).await;
        latch.close().await.unwrap();
    };
    let claim = claim_for("latched", 600_000);
    tokio::join!(store.release(&claim), unlatch).0.unwrap();
}

/// Lets the store's session wait for a latch until it is contended, which shows in the heartbeat that a flush writes.
async fn make_contended(fixture: &Fixture, store: &PostgresLock) {
    let last_flush = format!(
        "SELECT max(alive)::text FROM {} WHERE isfinite(alive)",
        fixture.table("process")
    );
    until(secs(60), async || {
        let before: Option<String> = fixture.server.value(&last_flush).await;
        wait_for_latch(fixture, store).await;
        acquire_once(store).await;
        fixture.server.value::<Option<String>>(&last_flush).await != before
    })
    .await;
}

#[derive(Clone, Copy, Debug)]
enum Write {
    Exclusive,
    Batch,
    FirstReader,
    SecondReader,
    Renewal,
}

impl Write {
    const ALL: [Self; 5] = [
        Self::Exclusive,
        Self::Batch,
        Self::FirstReader,
        Self::SecondReader,
        Self::Renewal,
    ];

    /// Gives the lock `name` a lease of a day, with a split commit. Returns whether the store has confirmed it.
    async fn run(
        self,
        fixture: &Fixture,
        store: &PostgresLock,
        name: &str,
        before: impl FnOnce(),
    ) -> bool {
        let (short, mut long) = (claim_for(name, 600_000), claim_for(name, 86_400_000));
        if matches!(self, Self::SecondReader | Self::Renewal) {
            let _ = store
                .try_acquire(&short.with_mode(Mode::READ))
                .await
                .unwrap();
        }
        make_contended(fixture, store).await;
        before();
        match self {
            Self::Exclusive => store.try_acquire(&long).await.map(grant_of).is_ok(),
            Self::Batch => {
                let other = claim_for(&format!("{name}/other"), 600_000);
                let (attempt, _) =
                    tokio::join!(store.try_acquire(&long), store.try_acquire(&other));
                attempt.map(grant_of).is_ok()
            }
            Self::FirstReader | Self::SecondReader => {
                let attempt = store.try_acquire(&long.with_mode(Mode::READ)).await;
                matches!(attempt, Ok(Attempt::Granted(_)))
            }
            Self::Renewal => {
                (long.owner, long.hold) = (short.owner, short.hold);
                let renewed = store.renew_all(&[long.with_mode(Mode::READ)]).await;
                matches!(renewed[0], Ok(Renewal::Renewed { grant: Some(_), .. }))
            }
        }
    }
}

/// With the WAL writer stopped, an asynchronous commit stays in shared memory, and a crash loses it. Each write needs its
/// own crash, because a later flush would also save it.
async fn assert_split_commits_survive_crash(is_pooled: bool) {
    let mut fixture = Fixture::on(Arc::new(PostgresServer::with(&["wal_writer_delay=10s"])));
    for write in Write::ALL {
        let name = format!("{write:?}");
        let pooler = is_pooled.then(|| PgBouncer::start(&fixture.server));
        let url = pooler.as_ref().map_or(fixture.server.url(), PgBouncer::url);
        let store = fixture.builder_at(&url).connect().await.unwrap();
        let stop_wal_writer = || {
            let pid = fixture
                .server
                .psql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'");
            kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
        };
        assert!(write.run(&fixture, &store, &name, stop_wal_writer).await);
        Arc::get_mut(&mut fixture.server).unwrap().launch();

        let info = fixture.store().await.inspect(&key(&name)).await.unwrap();
        let remaining = info.and_then(|it| it.holder).map(|it| it.remaining);
        assert!(remaining > Some(secs(3600)), "{name}: {remaining:?}");
    }
}

#[tokio::test]
async fn store_is_congested_only_while_its_statements_keep_waiting_for_latches() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let store = fixture.builder_at(&fixture.server.url());
    let store = store.connect().await.unwrap();
    wait_for_latch(&fixture, &store).await;
    assert!(!store.is_congested());
    for _ in 0..16 {
        acquire_once(&store).await;
    }
    wait_for_latch(&fixture, &store).await;
    assert!(!store.is_congested(), "the two waits are unrelated");
    wait_for_latch(&fixture, &store).await;
    assert!(store.is_congested());
    for _ in 0..16 {
        acquire_once(&store).await;
    }
    assert!(!store.is_congested());
}

#[tokio::test]
async fn split_commit_survives_crash() {
    assert_split_commits_survive_crash(false).await;
}

#[tokio::test]
async fn split_commit_survives_crash_behind_pooler() {
    assert_split_commits_survive_crash(true).await;
}

/// No standby is connected, so nothing may be confirmed.
#[tokio::test]
async fn split_commit_waits_for_synchronous_standby() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let require_standby = |names| fixture.server.set_synchronous_standbys(names);
    let pooler = PgBouncer::start(&fixture.server);
    for (way, url) in [("direct", fixture.server.url()), ("pooled", pooler.url())] {
        for write in [Write::Batch, Write::FirstReader] {
            let store = fixture.builder_at(&url).operation_timeout(secs(3));
            let (store, name) = (store.connect().await.unwrap(), format!("{way} {write:?}"));
            let is_confirmed = write
                .run(&fixture, &store, &name, || require_standby("*"))
                .await;
            assert!(!is_confirmed, "{name}");
            require_standby("");
        }
    }
}

/// A statement keeps its snapshot of the overrides while it waits for another lock's latch.
#[tokio::test]
async fn merged_join_obeys_limit_set_during_wait_for_latch() {
    let fixture = Fixture::shared();
    let slow = fixture.builder().operation_timeout(secs(60));
    let (slow, other) = (slow.connect().await.unwrap(), fixture.store().await);
    let joins = async |store: &PostgresLock, name| {
        let one_of_five = Mode::shared(NonZeroU32::MIN, NonZeroU32::new(5).unwrap());
        let claim = claim_for(name, 600_000);
        let attempt = store.try_acquire(&claim.with_mode(one_of_five)).await;
        matches!(attempt.unwrap(), Attempt::Granted(_))
    };
    assert!(joins(&other, "a").await && joins(&other, "k").await);
    let latch = fixture.take_latch("a").await;
    let overtaking = async {
        fixture.until_blocked_on_latch().await;
        let limit = NonZeroU32::new(2);
        other.set_limit(&key("k"), limit).await.unwrap();
        let has_joined = joins(&other, "k").await;
        latch.close().await.unwrap();
        has_joined
    };
    // On a single-threaded runtime, the first two requests share a statement.
    let (_, late, early) = tokio::join!(joins(&slow, "a"), joins(&slow, "k"), overtaking);
    assert_eq!((early, late), (true, false));
}
