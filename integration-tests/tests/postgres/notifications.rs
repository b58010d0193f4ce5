//! A write of a group notifies the waiter that it makes room for, even if it has not loaded that waiter.
//!
//! A heartbeat reports only free locks, so such a waiter would otherwise sleep until its next poll.

use std::{num::NonZeroU32, sync::Arc};

use futures_util::future::join_all;
use lock_core::{Attempt, Claim, DistributedLock, HoldId, Mode, backend::FRONT};
use lock_postgres::PostgresLock;
use sqlx::{Connection, postgres::PgListener};
use tokio::time::timeout;

use crate::support::{Fixture, claim_for, key, queuing_for, refusal_of, secs, until};

const LONG: u64 = 600_000;
const ONE_OF_THREE: Mode = Mode::shared(NonZeroU32::MIN, NonZeroU32::new(3).unwrap());

/// Two processes that use the lock `k`. Only `other` has waiters, and `writer` is to notify them.
struct Processes {
    fixture: Fixture,
    writer: PostgresLock,
    other: Arc<PostgresLock>,
}

impl Processes {
    async fn start() -> Self {
        let fixture = Fixture::shared();
        let writer = fixture.builder().operation_timeout(secs(60));
        Self {
            writer: writer.connect().await.unwrap(),
            other: fixture.store().await,
            fixture,
        }
    }

    /// Takes all three permits.
    async fn fill(&self) -> [Claim; 3] {
        let holders = [(); 3].map(|()| claim_for("k", LONG));
        for holder in &holders {
            assert!(joins(&self.other, holder, ONE_OF_THREE).await);
        }
        holders
    }

    async fn queue(&self, mode: Mode) -> Claim {
        let waiter = queuing_for("k", LONG);
        assert!(!joins(&self.other, &waiter, mode).await);
        waiter
    }

    /// Leaves a waiter of a dead process in the queue, where it stays for as long as the lock is held.
    async fn queue_dead_waiter(&self) {
        let dead = self.fixture.store().await;
        refusal_of(dead.try_acquire(&queuing_for("k", LONG)).await.unwrap());
        dead.close().await.unwrap();
        let waiters = async || self.other.inspect_group(&key("k")).await.unwrap().waiters;
        until(secs(20), async || waiters().await.is_empty()).await;
    }

    /// Queues a dead waiter and more readers than a write loads, and then downgrades the exclusive hold that they wait for.
    /// Returns the front of the queue, and the reader behind it.
    async fn queue_readers(&self) -> (Vec<Claim>, Claim) {
        let holder = claim_for("k", LONG);
        assert!(joins(&self.other, &holder, Mode::Exclusive).await);
        self.queue_dead_waiter().await;
        let front = join_all((0..FRONT).map(|_| self.queue(Mode::READ))).await;
        let behind = self.queue(Mode::READ).await;
        let mut renewals = self.other.renew_all(&[holder.with_mode(Mode::READ)]).await;
        let _ = renewals.remove(0).unwrap();
        (front, behind)
    }

    /// Runs `write`, and `meanwhile` while its statement waits for a latch. Asserts that the statement notifies the waiter
    /// that `meanwhile` returns.
    async fn assert_notifies(&self, write: impl Future, meanwhile: impl Future<Output = Claim>) {
        // The latch is that of another lock in the statement, so that `k` stays available.
        assert!(joins(&self.other, &claim_for("a", LONG), Mode::READ).await);
        let (latch, reader) = (self.fixture.take_latch("a").await, claim_for("a", LONG));
        let overtaking = async {
            self.fixture.until_blocked_on_latch().await;
            let waiter = meanwhile.await;
            let listener = self.listen(&waiter).await;
            latch.close().await.unwrap();
            (waiter.hold, listener)
        };
        // On a single-threaded runtime, the first two requests share a statement.
        let blocked = joins(&self.writer, &reader, Mode::READ);
        let (_, _, (expected, mut listener)) = tokio::join!(blocked, write, overtaking);
        let notified =
            async { while hold_in(listener.recv().await.unwrap().payload()) != expected {} };
        let notified = timeout(secs(20), notified).await;
        notified.expect("the waiter was not notified");
    }

    /// Listens on the channel of a waiter's process.
    async fn listen(&self, waiter: &Claim) -> PgListener {
        let channel = format!(
            "SELECT 'distlock_' || replace(process::text, '-', '') FROM {} WHERE hold = '{}'",
            self.fixture.table("queue"),
            waiter.hold
        );
        let server = &self.fixture.server;
        let channel: String = server.value(&channel).await;
        let mut listener = PgListener::connect(&server.url()).await.unwrap();
        listener.listen(&channel).await.unwrap();
        listener
    }
}

fn hold_in(payload: &str) -> HoldId {
    HoldId::from_u128(payload.parse::<uuid::Uuid>().unwrap().as_u128())
}

async fn joins(store: &PostgresLock, claim: &Claim, mode: Mode) -> bool {
    let attempt = store.try_acquire(&claim.with_mode(mode)).await;
    matches!(attempt.unwrap(), Attempt::Granted(_))
}

async fn all_join(store: &PostgresLock, readers: &[Claim]) {
    let joined = join_all(readers.iter().map(|it| joins(store, it, Mode::READ))).await;
    assert!(!joined.contains(&false));
}

async fn release(store: &PostgresLock, holder: &Claim) {
    store.release(&holder.with_mode(Mode::READ)).await.unwrap();
}

#[tokio::test]
async fn release_notifies_waiter_that_queued_meanwhile() {
    let both = Processes::start().await;
    let [holder, ..] = both.fill().await;
    both.queue_dead_waiter().await;
    both.assert_notifies(release(&both.writer, &holder), both.queue(ONE_OF_THREE))
        .await;
}

#[tokio::test]
async fn release_notifies_waiter_that_became_first_meanwhile() {
    let both = Processes::start().await;
    let [slow, fast, _] = both.fill().await;
    both.queue_dead_waiter().await;
    let first = both.queue(ONE_OF_THREE).await;
    let second = both.queue(ONE_OF_THREE).await;
    let meanwhile = async {
        release(&both.other, &fast).await;
        assert!(joins(&both.other, &first, ONE_OF_THREE).await);
        both.queue(ONE_OF_THREE).await;
        second
    };
    both.assert_notifies(release(&both.writer, &slow), meanwhile)
        .await;
}

/// Every request queues as an exclusive one, and sets its mode afterward.
#[tokio::test]
async fn release_notifies_waiter_that_set_its_mode_meanwhile() {
    let both = Processes::start().await;
    let [holder, ..] = both.fill().await;
    let waiter = queuing_for("k", LONG);
    refusal_of(both.other.try_acquire(&waiter).await.unwrap());
    let meanwhile = async {
        assert!(!joins(&both.other, &waiter, ONE_OF_THREE).await);
        waiter
    };
    both.assert_notifies(release(&both.writer, &holder), meanwhile)
        .await;
}

#[tokio::test]
async fn admission_of_whole_front_notifies_reader_behind_it() {
    let both = Processes::start().await;
    let (front, behind) = both.queue_readers().await;
    both.assert_notifies(all_join(&both.writer, &front), async { behind })
        .await;
}

#[tokio::test]
async fn admission_notifies_reader_behind_those_admitted_meanwhile() {
    let both = Processes::start().await;
    let (front, behind) = both.queue_readers().await;
    let (slow, fast) = front.split_at(1);
    let meanwhile = async {
        all_join(&both.other, fast).await;
        behind
    };
    both.assert_notifies(all_join(&both.writer, slow), meanwhile)
        .await;
}
