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

/// An in-memory store as the migration target, and plain locks under a unique prefix.
struct Fixture {
    server: Arc<RedisServer>,
    new: MemoryLock,
    prefix: String,
}

impl Fixture {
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
impl Subject for Fixture {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let template = format!("{}{{}}", self.prefix);
        let plain = PlainLock::new(&open(&self.server.url()).await, &template).unwrap();
        let both = Both::open(Arc::new(self.new.handle()), Arc::new(plain)).await;
        Arc::new(both.unwrap())
    }
}

#[test]
fn holds_leases_and_ownership_conform() {
    let fixture = Fixture::new();
    conformance::run(async {
        exclusion::a_held_lock_is_refused_to_others(&fixture).await;
        holds::the_same_hold_again_is_the_same_grant(&fixture).await;
        holds::holds_may_leave_in_any_order(&fixture).await;
        holds::a_second_hold_never_shortens_the_lease(&fixture).await;
        lease::a_lease_ends_by_itself_and_never_early(&fixture).await;
        lease::a_renewal_never_shortens_the_lease(&fixture).await;
        ownership::an_unknown_hold_of_the_owner_changes_nothing(&fixture).await;
        ownership::a_late_release_leaves_the_next_owner_alone(&fixture).await;
        revocation::a_holder_is_asked_to_release(&fixture).await;
    });
}

#[tokio::test]
async fn plain_lock_and_set_nx_exclude_each_other() {
    let (fixture, key) = (Fixture::new(), "stock {1}%");
    let locks = fixture.client().await;
    assert!(fixture.foreign_acquires(key));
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
    let new = LockClient::new(Arc::new(fixture.new.handle()));
    eventually("the waiter appears in the new store", async || {
        new.inspect(key).await.unwrap().is_some()
    })
    .await;
    assert!(!waiter.is_finished());
    fixture.foreign("DEL", key, &[]);
    let guard = waiter.await.unwrap().unwrap();
    assert!(!fixture.foreign_acquires(key));

    assert!(locks.force_release(key, Some(guard.token())).await.unwrap());
    assert!(fixture.foreign_acquires(key));
    let refused = locks.read("prices").await.unwrap_err();
    assert_eq!(
        refused.store_error().unwrap().kind(),
        StoreErrorKind::NotSupported
    );
    assert!(refused.to_string().contains("redis+plain"), "{refused}");
}

#[tokio::test]
async fn foreign_key_of_any_type_counts_as_held() {
    let fixture = Fixture::new();
    let locks = fixture.client().await;
    for (command, key) in [("HSET", "hash"), ("ZADD", "set")] {
        fixture.foreign(command, key, &["1", "theirs"]);
        let refused = locks.try_acquire(key).await;
        assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");
        let holder = locks.inspect(key).await.unwrap().unwrap().holder.unwrap();
        assert_eq!(holder.asker.label(), Some("another program"));
        locks.force_release(key, None).await.unwrap_err();
        assert_eq!(fixture.foreign("DEL", key, &[]), "1");
        locks.lock(key).run(async |_| ()).await.unwrap();
    }
}

#[tokio::test]
async fn short_wait_skips_pause_for_other_programs() {
    let fixture = Fixture::new();
    let locks = fixture.client().await;
    // Simulate a long series of grants, after which distlock pauses for other programs. The pause outlasts the test.
    fixture.foreign("SET", "k:distlock-run", &["1", "PX", "600000"]);
    let guard = locks.lock("k").wait(ms(100)).await.unwrap();

    let refused = locks.lock("k").wait(ms(100)).await;
    assert!(matches!(refused, Err(Error::Timeout { .. })), "{refused:?}");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn foreign_key_without_ttl_is_busy_and_not_modified() {
    let fixture = Fixture::new();
    let locks = fixture.client().await;
    let guard = locks.acquire("k").await.unwrap();
    fixture.foreign("SET", "k", &["theirs"]);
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
    assert_eq!(fixture.foreign("GET", "k", &[]), "theirs");
    assert_eq!(fixture.foreign("PTTL", "k", &[]), "-1");
}

/// The other program only tries once distlock has left the lock free for 100 ms.
#[tokio::test]
async fn back_to_back_grants_leave_the_key_free_for_other_programs() {
    let fixture = Fixture::new();
    let locks = fixture.client().await;
    let has_held = AtomicBool::new(false);
    let worker = async {
        loop {
            let work = async |_: &_| {
                has_held.store(true, SeqCst);
                sleep(ms(20)).await;
            };
            locks.lock("k").run(work).await.unwrap();
        }
    };
    let foreign = async {
        loop {
            has_held.store(false, SeqCst);
            sleep(ms(100)).await;
            if !has_held.load(SeqCst) && fixture.foreign_acquires("k") {
                return;
            }
        }
    };
    tokio::select! {
        () = worker => {}
        turn = timeout(PATIENCE, foreign) => turn.expect("the other program gets a turn"),
    }
}
