//! The limits of a server: packet size, sequence numbers, session lengths and empty containers.

use std::{collections::HashMap, fs, sync::Arc};

use futures_util::future::join_all;
use integration_tests::{
    claims::*,
    servers::zookeeper::{NO_LIMITS, ZooKeeper},
};
use lock_core::{Attempt, DistributedLock, LockClient, Mode, Severity, conformance::Subject};
use zookeeper_client::{Acls, CreateMode};

use crate::{Fixture, finding, long_timeout_store};

/// Closing a session writes one transaction with all of its paths, which the server must be able to read back.
#[tokio::test]
async fn session_paths_fit_in_one_packet() {
    let fixture = Fixture::of(1);
    // With a long root path, a few locks reach the limit.
    let path = format!("/{}{}", fixture.1, "x".repeat(20_000));
    let store = long_timeout_store(&format!("{}{path}", fixture.0.url())).await;
    let raw_client = fixture.raw_client().await;
    let claims: Vec<_> = (0..60)
        .map(|n| with_ttl(claim(&format!("l{n}")), 900_000))
        .collect();
    join_all(claims.iter().map(|claim| granted(&store, claim))).await;
    let mut bytes = HashMap::<_, usize>::new();
    for claim in &claims {
        let lock = format!("{path}/distlock/{}", claim.key);
        let node = format!(
            "{lock}/{}",
            raw_client.list_children(&lock).await.unwrap()[0]
        );
        let stat = raw_client.check_stat(&node).await.unwrap().unwrap();
        *bytes.entry(stat.ephemeral_owner).or_default() += node.len();
    }
    assert!(
        bytes.values().all(|bytes| *bytes <= 512 * 1024),
        "{bytes:?}"
    );
    assert_eq!(bytes.len(), 3);
}

/// The server's counter stops at its maximum, so all later nodes have the same number.
#[tokio::test]
async fn queue_stays_fifo_at_maximum_sequence_number() {
    let mut server = ZooKeeper::of(1);
    server.kill(0);
    let log = transaction_log(&[
        ("/distlock", 1),
        ("/distlock/l", 1),
        ("/distlock/l/x", i32::MAX),
    ]);
    fs::write(server.directory(0).join("version-2/log.1"), log).unwrap();
    server.launch(0);
    let store = long_timeout_store(&server.url()).await;
    let claims: Vec<_> = (0..12).map(|_| queuing("l")).collect();
    granted(&store, &claims[0]).await;
    for (position, waiter) in (1..).zip(&claims[1..]) {
        assert_eq!(busy(&store, waiter).await.position, Some(position));
    }
    let fixture = Fixture(Arc::new(server), String::new());
    let names = fixture
        .raw_client()
        .await
        .list_children("/distlock/l")
        .await
        .unwrap();
    assert_eq!(
        names
            .iter()
            .filter(|name| name.ends_with("2147483647"))
            .count(),
        12
    );
    for pair in claims.windows(2) {
        store.release(&pair[0]).await.unwrap();
        assert_eq!(holder(&store, "l").await, Some(pair[1].owner));
    }
}

/// Builds a log in the server's `FileTxnLog` format that creates each node and sets its parent's sequence counter.
fn transaction_log(nodes: &[(&str, i32)]) -> Vec<u8> {
    let int = |value: i32| value.to_be_bytes().to_vec();
    let long = |value: i64| value.to_be_bytes().to_vec();
    let string = |text: &str| [int(text.len() as i32), text.into()].concat();
    let mut log = [b"ZKLG".to_vec(), int(2), long(0)].concat();
    for (zxid, (path, counter)) in (1..).zip(nodes) {
        // Session, request number, transaction ID, time and the opcode of `create`.
        let header = [long(1), int(1), long(zxid), long(0), int(1)].concat();
        let acl = [int(1), int(31), string("world"), string("anyone")].concat();
        let txn = [
            header,
            string(path),
            string(""),
            acl,
            vec![0],
            int(*counter),
        ]
        .concat();
        let (low, high) = txn.iter().fold((1, 0), |(low, high), byte| {
            let low = (low + i64::from(*byte)) % 65521;
            (low, (high + low) % 65521)
        });
        let adler32 = high << 16 | low;
        log.extend([long(adler32), int(txn.len() as i32), txn, b"B".to_vec()].concat());
    }
    log
}

#[tokio::test]
async fn default_ttl_adapts_to_session_timeout_limits() {
    for (setting, ttl) in [
        ("tickTime=1000", 18_000),
        ("minSessionTimeout=30000", 30_000),
    ] {
        let server = ZooKeeper::with(1, &[setting]);
        let locks = LockClient::new(Arc::new(long_timeout_store(&server.url()).await));
        let guard = locks.acquire("l").await.unwrap();
        assert_eq!(guard.ttl(), ms(ttl), "{setting}");
    }
}

/// Also checks that `examine` reports a member that is down.
#[tokio::test]
async fn max_ttl_follows_lowest_max_session_timeout() {
    let mut ensemble = ZooKeeper::of(3);
    let store = long_timeout_store(&ensemble.url()).await;
    assert_eq!(store.capabilities().max_ttl.as_duration(), ms(38_000));
    let member = (ensemble.leader() + 1) % 3;
    ensemble.kill(member);
    let members = finding(&store, "members").await;
    assert_eq!(members.severity, Severity::Warning, "{members}");
    assert!(
        members.what.contains(&ensemble.addresses()[member]),
        "{members}"
    );
    let one = long_timeout_store(&ensemble.url_of(ensemble.leader())).await;
    assert_eq!(finding(&one, "members").await.severity, Severity::Note);

    let file = ensemble.directory(member).join("zoo.cfg");
    let config = fs::read_to_string(&file).unwrap() + "maxSessionTimeout=20000\n";
    fs::write(file, config).unwrap();
    ensemble.launch(member);
    assert_eq!(
        finding(&store, "sessions").await.severity,
        Severity::Warning
    );
    let store = long_timeout_store(&ensemble.url()).await;
    assert_eq!(store.capabilities().max_ttl.as_duration(), ms(18_000));
}

/// The server would keep an empty container for up to a minute, and limits how many it removes.
#[tokio::test]
async fn unused_locks_are_deleted_unless_an_operator_created_them() {
    let fixture = Fixture::of(1);
    let (store, raw_client) = (fixture.open().await, fixture.raw_client().await);
    let root = format!("/{}", fixture.1);
    let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
    raw_client
        .mkdir(&format!("{root}/kept"), &persistent)
        .await
        .unwrap();
    granted(&*store, &with_ttl(claim("held"), 120_000)).await;
    for key in ["kept", "a", "b"] {
        let claim = claim(key);
        granted(&*store, &claim).await;
        store.release(&claim).await.unwrap();
    }
    eventually("two locks are left", async || {
        let mut names = raw_client.list_children(&root).await.unwrap();
        names.sort();
        names == ["held", "kept"]
    })
    .await;
}

/// Readers in one process share requests. Readers in different processes contend for the list of holders.
#[tokio::test]
async fn requests_per_reader_are_bounded() {
    let server = ZooKeeper::with(1, &[NO_LIMITS]);
    let url = server.url();
    let stores = join_all((0..50).map(|_| long_timeout_store(&url))).await;
    for (readers, processes, max_each) in [(200, 1, 20), (50, 50, 50)] {
        let before = server.statistic(0, "Received");
        let read = (0..readers).map(async |n| {
            let reader = queuing(&format!("l{processes}")).with_mode(Mode::READ);
            let attempt = stores[n % processes].try_acquire(&reader);
            assert!(matches!(attempt.await.unwrap(), Attempt::Granted(_)));
        });
        join_all(read).await;
        let each = (server.statistic(0, "Received") - before) / readers as u64;
        assert!(each < max_each, "{each} in {processes} processes");
    }
}
