//! Other libraries and other users below the same prefix.

use integration_tests::{claims::*, servers::zookeeper::ZooKeeper};
use lock_core::{DistributedLock, Mode, Severity, conformance::Subject};
use lock_zookeeper::ZooKeeperLock;
use zookeeper_client::{Acls, Client, CreateMode};

use crate::{Fixture, finding, long_timeout_store};

#[tokio::test]
async fn kazoo_lock_is_rejected_and_reported() {
    let fixture = Fixture::of(1);
    let (store, kazoo) = (fixture.open().await, fixture.raw_client().await);
    let lock = format!("/{}/job", fixture.1);
    let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
    kazoo
        .mkdir(&format!("{lock}/nested"), &persistent)
        .await
        .unwrap();
    assert_eq!(finding(&*store, "prefix").await.severity, Severity::Ok);
    let request = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    let path = format!("{lock}/0123456789abcdef0123456789abcdef__lock__");
    let (_, number) = kazoo.create(&path, b"", &request).await.unwrap();

    let job = queuing("job");
    let errors = [
        store.try_acquire(&job).await.unwrap_err(),
        store.inspect(&job.key).await.unwrap_err(),
    ];
    for error in errors {
        assert!(
            !error.is_transient() && error.to_string().contains(&path),
            "{error}"
        );
    }
    assert_eq!(kazoo.list_children(&lock).await.unwrap().len(), 2);
    assert_eq!(finding(&*store, "prefix").await.severity, Severity::Warning);
    kazoo
        .delete(&format!("{path}{number}"), None)
        .await
        .unwrap();

    // kazoo's semaphore keeps its limit here.
    kazoo.set_data(&lock, b"3", None).await.unwrap();
    let _ = store.try_acquire(&job.with_mode(Mode::READ)).await.unwrap();
    let second = store
        .try_acquire(&queuing("job").with_mode(Mode::READ))
        .await;
    assert!(!second.unwrap_err().is_transient());
    assert_eq!(kazoo.get_data(&lock).await.unwrap().0, b"3");
}

#[tokio::test]
async fn examine_warns_authenticated_user_about_open_acl() {
    let fixture = Fixture::of(1);
    let url = format!("{}/{}", fixture.0.url(), fixture.1);
    granted(&long_timeout_store(&url).await, &claim("l")).await;
    let user = long_timeout_store(&url.replace("zk://", "zk://me:secret@")).await;
    assert_eq!(finding(&user, "access").await.severity, Severity::Warning);
    assert_eq!(user.capabilities().warnings.len(), 1);
}

#[tokio::test]
async fn protected_prefix_survives_container_cleanup() {
    let server = ZooKeeper::with(1, &["znode.container.checkIntervalMs=100"]);
    let open = async |login: &str, path: &str| {
        let url = server.url().replace("zk://", &format!("zk://{login}")) + path;
        let builder = ZooKeeperLock::builder(&url).unwrap();
        builder.operation_timeout(PATIENCE).connect().await
    };
    let user = open("me:right@", "").await.unwrap();
    assert_eq!(finding(&user, "access").await.severity, Severity::Note);
    let anonymous = open("", "/anonymous").await.unwrap();
    for store in [&user, &anonymous] {
        let claim = claim("l");
        granted(store, &claim).await;
        store.release(&claim).await.unwrap();
    }
    let raw_client = Client::connect(&server.addresses()[0]).await.unwrap();
    eventually("the server has removed its containers", async || {
        raw_client.check_stat("/anonymous").await == Ok(None)
    })
    .await;
    assert_eq!(finding(&user, "access").await.severity, Severity::Ok);
    assert!(!open("me:wrong@", "").await.unwrap_err().is_retryable());
}
