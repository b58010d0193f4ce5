//! Sharing locks with programs that use `SET NX PX`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use integration_tests::servers::redis::RedisServer;
use lock_core::{
    Both, DistributedLock, Error, HoldId, LockClient, LostReason, MemoryLock, Page, StoreErrorKind,
    conformance::{self, Subject, exclusion, holds, lease, ownership, revocation},
};
use lock_redis::PlainLock;
use tokio::time::{sleep, timeout};

use crate::support::{PATIENCE, eventually, ms, open};

const LONG: Duration = Duration::from_secs(600);

/// A new store in memory, and plain locks with a prefix of their own.
struct Fleet {
    server: Arc<RedisServer>,
    new: MemoryLock,
    prefix: String,
}

impl Fleet {
    fn new() -> Self {
        Self {
            server: RedisServer::shared(),
            new: MemoryLock::new(),
            prefix: format!("{}:", HoldId::random()),
        }
    }

    async fn client(&self) -> LockClient {
        let builder = LockClient::builder(self.open().await);
        builder.ttl(LONG).wait(LONG).build().unwrap()
    }

    /// Sends `COMMAND key ARGS…` as another program would.
    fn foreign(&self, command: &str, key: &str, args: &[&str]) -> String {
        let key = format!("{}{key}", self.prefix);
        self.server.command(&[&[command, &key], args].concat())
    }

    fn foreign_acquires(&self, key: &str) -> bool {
        self.foreign("SET", key, &["theirs", "NX", "PX", "600000"]) == "OK"
    }
}

#[async_trait]
impl Subject for Fleet {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let template = format!("{}{{}}", self.prefix);
        let plain = PlainLock::new(&open(&self.server.url()).await, &template).unwrap();
        let both = Both::open(Arc::new(self.new.handle()), Arc::new(plain)).await;
        Arc::new(both.unwrap())
    }
}

#[test]
fn holds_leases_and_ownership_conform() {
    let fleet = Fleet::new();
    conformance::run(async {
        exclusion::a_held_lock_is_refused_to_others(&fleet).await;
        holds::the_same_hold_again_is_the_same_grant(&fleet).await;
        holds::holds_may_leave_in_any_order(&fleet).await;
        holds::a_second_hold_never_shortens_the_lease(&fleet).await;
        lease::a_lease_ends_by_itself_and_never_early(&fleet).await;
        lease::a_renewal_never_shortens_the_lease(&fleet).await;
        ownership::an_unknown_hold_of_the_owner_changes_nothing(&fleet).await;
        ownership::a_late_release_leaves_the_next_owner_alone(&fleet).await;
        revocation::a_holder_is_asked_to_release(&fleet).await;
    });
}

#[tokio::test]
async fn distlock_and_another_program_exclude_each_other() {
    let (fleet, key) = (Fleet::new(), "stock {1}%");
    let locks = fleet.client().await;
    assert!(fleet.foreign_acquires(key));
    assert!(matches!(
        locks.try_acquire(key).await,
        Err(Error::Busy { .. })
    ));
    // On a server with many other keys, a page can be empty.
    let (mut listed, mut page) = (Vec::new(), Page::default());
    loop {
        let found = locks.list("stock", page.clone()).await.unwrap();
        listed.extend(found.locks);
        page.cursor = found.next;
        if page.cursor.is_none() {
            break;
        }
    }
    let holder = listed[0].holder.as_ref().unwrap();
    assert_eq!(
        (listed[0].key.as_str(), holder.asker.label()),
        (key, Some("another program"))
    );

    let waiter = tokio::spawn(locks.lock(key).acquire());
    let new = LockClient::new(Arc::new(fleet.new.handle()));
    eventually("it waits", async || {
        new.inspect(key).await.unwrap().is_some()
    })
    .await;
    assert!(!waiter.is_finished());
    fleet.foreign("DEL", key, &[]);
    let guard = waiter.await.unwrap().unwrap();
    assert!(!fleet.foreign_acquires(key));

    assert!(locks.force_release(key, Some(guard.token())).await.unwrap());
    assert!(fleet.foreign_acquires(key));
    let refused = locks.read("prices").await.unwrap_err();
    assert_eq!(
        refused.store_error().unwrap().kind(),
        StoreErrorKind::NotSupported
    );
    assert!(refused.to_string().contains("redis+plain"), "{refused}");
}

#[tokio::test]
async fn a_key_of_any_type_is_another_programs_lock() {
    let fleet = Fleet::new();
    let locks = fleet.client().await;
    for (command, key) in [("HSET", "hash"), ("ZADD", "set")] {
        fleet.foreign(command, key, &["1", "theirs"]);
        let refused = locks.try_acquire(key).await;
        assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");
        let holder = locks.inspect(key).await.unwrap().unwrap().holder.unwrap();
        assert_eq!(holder.asker.label(), Some("another program"));
        locks.force_release(key, None).await.unwrap_err();
        assert_eq!(fleet.foreign("DEL", key, &[]), "1");
        locks.run(key, async |_| ()).await.unwrap();
    }
}

#[tokio::test]
async fn a_short_wait_gets_a_free_key_that_longer_ones_leave_to_other_programs() {
    let fleet = Fleet::new();
    let locks = fleet.client().await;
    // A run of grants that began long ago, and whose pause does not end during the test.
    fleet.foreign("SET", "k:distlock-run", &["1", "PX", "600000"]);
    let guard = locks.lock("k").wait(ms(100)).await.unwrap();

    let refused = locks.lock("k").wait(ms(100)).await;
    assert!(matches!(refused, Err(Error::Timeout { .. })), "{refused:?}");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_foreign_key_without_expiry_is_busy_and_never_changed() {
    let fleet = Fleet::new();
    let locks = fleet.client().await;
    let guard = locks.acquire("k").await.unwrap();
    fleet.foreign("SET", "k", &["theirs"]);
    guard.renew(LONG).await.unwrap_err();
    assert_eq!(guard.lost().await, LostReason::TakenOver);
    drop(guard);

    assert!(matches!(
        locks.try_acquire("k").await,
        Err(Error::Busy { .. })
    ));
    let forced = locks.force_release("k", None).await.unwrap_err();
    assert!(forced.to_string().contains("another program"), "{forced}");
    locks.request_release("k", "please").await.unwrap_err();
    locks.shutdown().await;
    assert_eq!(fleet.foreign("GET", "k", &[]), "theirs");
    assert_eq!(fleet.foreign("PTTL", "k", &[]), "-1");
}

/// The other program tries only at moments when a distlock waiter has let the lock stay free for a while.
#[tokio::test]
async fn back_to_back_grants_leave_the_key_free_for_other_programs() {
    let fleet = Fleet::new();
    let locks = fleet.client().await;
    let has_held = AtomicBool::new(false);
    let worker = async {
        loop {
            let work = async |_: &_| {
                has_held.store(true, SeqCst);
                sleep(ms(20)).await;
            };
            locks.run("k", work).await.unwrap();
        }
    };
    let foreign = async {
        loop {
            has_held.store(false, SeqCst);
            sleep(ms(100)).await;
            if !has_held.load(SeqCst) && fleet.foreign_acquires("k") {
                return;
            }
        }
    };
    tokio::select! {
        () = worker => {}
        turn = timeout(PATIENCE, foreign) => turn.expect("the other program gets a turn"),
    }
}
