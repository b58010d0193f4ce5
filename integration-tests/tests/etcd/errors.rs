//! What goes wrong, and as which kind of error it comes out.

use std::sync::Arc;

use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions, ConnectOptions, DeleteOptions,
    Permission,
};
use integration_tests::servers::etcd::EtcdCluster;
use lock_core::{
    DistributedLock, Error, LockClient, Page, Release, Renewal, StoreError, StoreErrorKind,
};
use lock_etcd::EtcdLock;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::support::*;

fn kind_and_text<T: std::fmt::Debug>(answer: Result<T, StoreError>) -> (StoreErrorKind, String) {
    let error = answer.unwrap_err();
    (error.kind(), error.to_string())
}

/// Out of space: transient and named; what is held is renewed and released all the
/// same, and afterwards all is well.
#[tokio::test]
async fn out_of_space() {
    let cluster = EtcdCluster::with(1, &["--quota-backend-bytes", "400000"]);
    let store = store(&cluster).await;
    let (held, waiting) = (claim("l"), queuing("l"));
    granted(&*store, &held).await;
    busy(&*store, &waiting).await;
    let mut admin = cluster.admin().await;
    let block = "x".repeat(50_000);
    while admin.put("data", block.as_str(), None).await.is_ok() {}
    for claim in [claim("m"), with_ttl(claim("m"), 77_000)] {
        let (kind, text) = kind_and_text(store.try_acquire(&claim).await);
        assert_eq!(kind, StoreErrorKind::Transient, "{text}");
        assert!(text.contains("space"), "{text}");
    }
    // Whoever does not wait is told who holds it.
    busy(&*store, &claim("l")).await;
    assert!(matches!(
        store.renew(&held).await,
        Ok(Renewal::Renewed { .. })
    ));
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
    granted(&*store, &waiting).await;
    let released = store.release(&waiting).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
    // The operator makes room.
    let now = revision(&cluster).await;
    let physical = CompactionOptions::new().with_physical();
    admin.compact(now, Some(physical)).await.unwrap();
    admin.defragment().await.unwrap();
    let status = admin.status().await.unwrap();
    let mut here = AlarmOptions::new();
    here.with_member(status.header().unwrap().member_id());
    admin
        .alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(here))
        .await
        .unwrap();
    granted(&*store, &claim("m")).await;
}

/// Checking a password takes a tenth of a second otherwise, of a whole processor.
const CHEAP: [&str; 2] = ["--bcrypt-cost", "4"];

/// Users: `root`, and `app`, which may read and write what begins with `distlock:`.
async fn add_users(cluster: &EtcdCluster) {
    let mut admin = cluster.admin().await;
    admin.user_add("root", "root", None).await.unwrap();
    admin.user_grant_role("root", "root").await.unwrap();
    admin.role_add("locks").await.unwrap();
    let ours = Permission::read_write("distlock:").with_prefix();
    admin.role_grant_permission("locks", ours).await.unwrap();
    for (user, password) in [("app", "p@ss/word"), ("mute", "pw")] {
        admin.user_add(user, password, None).await.unwrap();
    }
    admin.user_grant_role("app", "locks").await.unwrap();
}

async fn root(cluster: &EtcdCluster) -> Client {
    let options = ConnectOptions::new().with_user("root", "root");
    let client = Client::connect(cluster.addresses(), Some(options)).await;
    client.unwrap()
}

/// The URL for `app`.
fn as_app(cluster: &EtcdCluster) -> String {
    format!("etcd://app:p%40ss%2Fword@{}", cluster.address(0))
}

/// The token of the connection expires while it is idle, and while a lock is held: the
/// store authenticates again, and nobody notices.
#[tokio::test]
async fn an_expired_token_is_replaced() {
    let cluster = EtcdCluster::with(1, &["--auth-token-ttl", "1", CHEAP[0], CHEAP[1]]);
    add_users(&cluster).await;
    cluster.admin().await.auth_enable().await.unwrap();
    let (store, rival) = (
        client_at(&as_app(&cluster)).await,
        open(&as_app(&cluster)).await,
    );
    for _ in 0..2 {
        sleep(ms(2500)).await;
        let guard = store.lock("l").ttl(ms(5000)).try_acquire().await.unwrap();
        sleep(ms(6500)).await;
        assert!(guard.is_held(), "{:?}", guard.lost().await);
        busy(&rival, &claim("l")).await;
        guard.release().await.unwrap();
    }
    let text = format!("{rival:?} {store:?}");
    assert!(!text.contains("p@ss"), "{text}");
}

/// A cluster with signed tokens, which end after two seconds and after every change of the users.
async fn with_signed_tokens() -> (EtcdCluster, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let (private, public) = (file("private.pem"), file("public.pem"));
    openssl(&format!("genrsa -out {private} 2048"));
    openssl(&format!("rsa -in {private} -pubout -out {public}"));
    let token = format!("jwt,pub-key={public},priv-key={private},sign-method=RS256,ttl=2s");
    let cluster = EtcdCluster::with(1, &["--auth-token", &token, CHEAP[0], CHEAP[1]]);
    add_users(&cluster).await;
    cluster.admin().await.auth_enable().await.unwrap();
    (cluster, folder)
}

/// The store authenticates again, also with the client of an application: locks are kept, and
/// waiters are told as before.
#[tokio::test]
async fn signed_tokens_that_end_are_no_loss() {
    let (cluster, _keys) = with_signed_tokens().await;
    let by_url = client_at(&as_app(&cluster)).await;
    let options = ConnectOptions::new().with_user("app", "p@ss/word");
    let theirs = Client::connect([cluster.address(0)], Some(options)).await;
    let store = EtcdLock::builder_with(theirs.unwrap()).connect().await;
    let by_client = LockClient::new(Arc::new(store.unwrap()));
    for client in [by_url, by_client] {
        let guard = client.lock("l").ttl(ms(4000)).acquire().await.unwrap();
        // Somebody waits all the time, so that the stream of events has an old token.
        let waiting = tokio::spawn({
            let client = client.clone();
            async move { client.lock("l").wait(ms(60_000)).acquire().await }
        });
        queued(&**client.store(), "l", 1).await;
        for _ in 0..2 {
            sleep(ms(2500)).await;
            let quickest = quickest_hand_over(&client, &client).await;
            assert!(quickest < ms(700), "{quickest:?}");
            assert!(guard.is_held(), "{:?}", guard.lost().await);
        }
        guard.release().await.unwrap();
        drop(timeout(PATIENCE, waiting).await.unwrap().unwrap().unwrap());
    }
}

/// Signed tokens are refused after every change of the users: locks and waiters are kept.
#[tokio::test]
async fn changed_users_are_no_loss() {
    let (cluster, _keys) = with_signed_tokens().await;
    let (holder, waiter) = (
        client_at(&as_app(&cluster)).await,
        client_at(&as_app(&cluster)).await,
    );
    let guard = holder.lock("l").ttl(ms(5000)).acquire().await.unwrap();
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(ms(60_000)).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    for n in 0..4 {
        let mut root = root(&cluster).await;
        root.user_add(format!("user {n}"), "pw", None)
            .await
            .unwrap();
        // The first call after the change.
        drop(holder.try_acquire(format!("m {n}")).await.unwrap());
        sleep(ms(1500)).await;
        assert!(guard.is_held(), "{:?}", guard.lost().await);
    }
    guard.release().await.unwrap();
    drop(timeout(PATIENCE, waiting).await.unwrap().unwrap().unwrap());
}

/// Every login asks for the password of its moment.
#[tokio::test]
async fn a_password_changes_while_a_lock_is_held() {
    let cluster = EtcdCluster::with(1, &CHEAP);
    add_users(&cluster).await;
    cluster.admin().await.auth_enable().await.unwrap();
    let password = Arc::new(Mutex::new("p@ss/word"));
    let current = password.clone();
    let builder = EtcdLock::builder(&cluster.url()).unwrap();
    let store = builder.credentials(move || {
        let password = (*current.lock()).to_owned();
        async { Ok(("app".to_owned(), password)) }
    });
    let client = LockClient::new(Arc::new(store.connect().await.unwrap()));
    let guard = client.lock("l").ttl(ms(4000)).acquire().await.unwrap();
    let mut root = root(&cluster).await;
    root.user_change_password("app", "new").await.unwrap();
    let refused = client.inspect("l").await.unwrap_err();
    assert!(refused.is_retryable(), "{refused}");
    *password.lock() = "new";
    sleep(ms(6000)).await; // longer than its lease
    assert!(guard.is_held(), "{:?}", guard.lost().await);
    guard.release().await.unwrap();
    let error = EtcdLock::connect(&as_app(&cluster)).await.unwrap_err();
    assert!(error.to_string().contains("password"), "{error}");
}

/// Authentication is switched on, and off, while locks are held.
#[tokio::test]
async fn authentication_is_switched_on_while_running() {
    let cluster = EtcdCluster::with(1, &CHEAP);
    add_users(&cluster).await;
    // A user that is not asked for yet does no harm.
    let (known, unknown) = (client_at(&as_app(&cluster)).await, client(&cluster).await);
    let guard = known.lock("l").ttl(ms(5000)).acquire().await.unwrap();
    cluster.admin().await.auth_enable().await.unwrap();
    let (kind, text) = kind_and_text(unknown.store().try_acquire(&claim("m")).await);
    assert_eq!(kind, StoreErrorKind::Permanent, "{text}");
    drop(known.try_acquire("m").await.unwrap());
    sleep(ms(6500)).await;
    assert!(guard.is_held(), "{:?}", guard.lost().await);
    root(&cluster).await.auth_disable().await.unwrap();
    drop(known.lock("m").wait(PATIENCE).acquire().await.unwrap());
    drop(unknown.lock("n").wait(PATIENCE).acquire().await.unwrap());
    guard.release().await.unwrap();
}

/// Wrong passwords and missing permissions are permanent and come at once; no secret is
/// told.
#[tokio::test]
async fn missing_rights_are_permanent() {
    let cluster = EtcdCluster::with(1, &CHEAP);
    add_users(&cluster).await;
    cluster.admin().await.auth_enable().await.unwrap();
    for user in ["app:hunter2", "nobody:hunter2", "app:"] {
        let url = format!("etcd://{user}@{}", cluster.address(0));
        let begin = Instant::now();
        let error = EtcdLock::connect(&url).await.unwrap_err();
        assert!(begin.elapsed() < ms(2500), "{:?}", begin.elapsed());
        let source = error.store_error().unwrap();
        assert_eq!(source.kind(), StoreErrorKind::Permanent, "{error}");
        assert!(error.to_string().contains("password"), "{error}");
        assert!(!format!("{error} {error:?}").contains("hunter2"));
    }
    let mute = format!("etcd://mute:pw@{}", cluster.address(0));
    let elsewhere = EtcdLock::builder(&as_app(&cluster))
        .unwrap()
        .prefix("elsewhere");
    let stores = [EtcdLock::connect(&mute).await, elsewhere.connect().await];
    for store in stores {
        // Some tell it when they connect.
        let error = match store {
            Err(error) => error,
            Ok(store) => {
                let client = lock_core::LockClient::new(std::sync::Arc::new(store));
                let begin = Instant::now();
                let refused = client.lock("l").wait(ms(20_000)).acquire().await;
                assert!(begin.elapsed() < ms(10_000));
                refused.unwrap_err()
            }
        };
        assert!(
            matches!(&error, Error::Store { .. }) && !error.is_retryable(),
            "{error}"
        );
        assert!(error.to_string().contains("lacks a permission"), "{error}");
    }
}

#[tokio::test]
async fn the_right_to_read_is_enough_to_look() {
    let cluster = EtcdCluster::with(1, &CHEAP);
    add_users(&cluster).await;
    let mut admin = cluster.admin().await;
    admin.role_add("reader").await.unwrap();
    let ours = Permission::read("distlock:").with_prefix();
    admin.role_grant_permission("reader", ours).await.unwrap();
    admin.user_grant_role("mute", "reader").await.unwrap();
    admin.auth_enable().await.unwrap();
    let (holder, held) = (open(&as_app(&cluster)).await, claim("l"));
    granted(&holder, &held).await;
    let reader = open(&format!("etcd://mute:pw@{}", cluster.address(0))).await;
    let page = reader.list("", Page::default()).await.unwrap();
    assert_eq!(page.locks[0].holder.as_ref().unwrap().owner, held.owner);
    assert!(reader.inspect(&held.key).await.unwrap().is_some());
    assert!(reader.try_acquire(&claim("m")).await.is_err());
}

/// A request that the server takes for too large is permanent, and says so.
#[tokio::test]
async fn a_request_that_is_too_large() {
    let cluster = EtcdCluster::with(1, &["--max-request-bytes", "300"]);
    let store = store(&cluster).await;
    let large = claim(&"x".repeat(255));
    let (kind, text) = kind_and_text(store.try_acquire(&large).await);
    assert_eq!(kind, StoreErrorKind::Permanent, "{text}");
    assert!(text.contains("too large"), "{text}");
    let mut admin = cluster.admin().await;
    let all = DeleteOptions::new().with_all_keys();
    assert_eq!(admin.delete("", Some(all)).await.unwrap().deleted(), 0);
}
