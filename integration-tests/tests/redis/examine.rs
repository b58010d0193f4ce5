//! The findings of `examine` for various server configurations.

use integration_tests::{clock::ShiftedClock, servers::redis::RedisServer};
use lock_core::{DistributedLock, Finding, Severity};

use crate::support::*;

async fn findings(server: &RedisServer) -> Vec<Finding> {
    store(server)
        .await
        .examine()
        .await
        .expect("`examine` succeeds")
}

/// Returns the finding about `subject`, and panics unless there is exactly one.
fn single_finding<'a>(findings: &'a [Finding], subject: &str) -> &'a Finding {
    let mut found = findings.iter().filter(|finding| finding.subject == subject);
    let (first, more) = (found.next(), found.next());
    match (first, more) {
        (Some(finding), None) => finding,
        _ => panic!("{subject}: {findings:?}"),
    }
}

#[tokio::test]
async fn durable_server_has_no_warnings() {
    let server = RedisServer::durable();
    let findings = findings(&server).await;
    let worst = findings.iter().map(|f| f.severity).max();
    assert!(worst <= Some(Severity::Note), "{findings:?}");
    for subject in ["persistence", "eviction", "clock", "rights"] {
        assert_eq!(
            single_finding(&findings, subject).severity,
            Severity::Ok,
            "{findings:?}"
        );
    }
    let version = ["valkey_version", "redis_version"].map(|field| server.info(field));
    let version = version.into_iter().find(|version| !version.is_empty());
    let version = version.expect("INFO includes a version");
    assert!(single_finding(&findings, "version").what.contains(&version));
}

/// `examine` reads the current configuration, not the one from connection time.
#[tokio::test]
async fn reports_eviction_persistence_and_replication_risks() {
    let server = RedisServer::durable();
    let store = store(&server).await;
    let found =
        async |subject: &str| single_finding(&store.examine().await.unwrap(), subject).clone();

    server.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    server.command(&["CONFIG", "SET", "maxmemory", "100mb"]);
    let eviction = found("eviction").await;
    assert_eq!(eviction.severity, Severity::Warning);
    assert!(eviction.what.contains("allkeys-lru"), "{eviction}");
    assert!(eviction.meaning.contains("granted again"), "{eviction}");

    server.command(&["CONFIG", "SET", "appendonly", "no"]);
    server.command(&["CONFIG", "SET", "save", ""]);
    let persistence = found("persistence").await;
    assert_eq!(persistence.severity, Severity::Warning);
    assert!(
        persistence.what.contains("nothing on disk"),
        "{persistence}"
    );

    let port = server.port().to_string();
    let _replica = RedisServer::with(&["--replicaof", "127.0.0.1", &port]);
    eventually("the replica is connected", async || {
        server.info("connected_slaves") == "1"
    })
    .await;
    assert!(found("replication").await.what.contains("asynchronous"));
}

#[tokio::test]
async fn warns_about_clock_skew() {
    let mut server = RedisServer::durable();
    let clock = ShiftedClock::new();
    server.restart_with_clock(&clock);
    for (shift, direction) in [(3_600_000, "ahead"), (-7_200_000, "behind")] {
        clock.advance(shift);
        let findings = findings(&server).await;
        let found = single_finding(&findings, "clock");
        assert_eq!(found.severity, Severity::Warning);
        assert!(found.what.contains(direction), "{found}");
        assert!(found.meaning.contains("tokens"), "{found}");
    }
}

/// Settings that the user cannot read are reported as unknown.
#[tokio::test]
async fn reports_missing_permissions() {
    let server = RedisServer::start();
    server.command(&[
        "ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all", "-config", "-info", "-publish",
    ]);
    let store = open(&format!("redis://app:pw@{}", server.address())).await;
    let findings = store.examine().await.unwrap();
    let permissions = single_finding(&findings, "rights");
    assert_eq!(permissions.severity, Severity::Note);
    assert!(
        permissions.meaning.contains("twice a second"),
        "{permissions}"
    );
    for subject in ["persistence", "eviction", "replication"] {
        assert!(
            single_finding(&findings, subject).what.contains("unknown"),
            "{findings:?}"
        );
    }
    let text = format!("{findings:?}");
    assert!(!text.contains("pw@"), "{text}");
}

#[tokio::test]
async fn findings_are_equal_for_resp2_and_resp3() {
    let server = RedisServer::durable();
    let (older, newer) = (
        open(&server.url()).await,
        open(&format!("{}?protocol=resp3", server.url())).await,
    );
    assert_eq!(newer.capabilities(), older.capabilities());
    assert_eq!(
        newer.examine().await.unwrap(),
        older.examine().await.unwrap()
    );
}
