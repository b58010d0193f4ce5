//! Server configuration, data loss and connection options.

use futures_util::future::join_all;
use integration_tests::{counters::Counters, proxy::Proxy, servers::redis::RedisServer};
use lock_core::{DistributedLock, Durability, Error, LostReason, Page, Release, Renewal};
use lock_redis::{RedisLock, RedisLockBuilder};
use tokio::time::{Instant, sleep, timeout};

use crate::support::*;

/// Connects to `server` and returns the store's warnings.
async fn warnings(server: &RedisServer) -> String {
    store(server).await.capabilities().warnings.join("\n")
}

#[tokio::test]
async fn capabilities_warn_about_unsafe_configuration() {
    let server = RedisServer::start();
    assert!(warnings(&server).await.contains("nothing on disk"));
    server.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    assert!(warnings(&server).await.contains("allkeys-lru"));
    server.command(&["CONFIG", "SET", "save", "3600 1"]);
    assert!(warnings(&server).await.contains("snapshots"));

    let durable = RedisServer::durable();
    let found = store(&durable).await.capabilities();
    assert_eq!(
        (found.durability, found.warnings),
        (Durability::Disk, Vec::new())
    );
    durable.command(&["CONFIG", "SET", "appendfsync", "everysec"]);
    assert!(warnings(&durable).await.contains("once a second"));

    let replica = RedisServer::with(&["--replicaof", "127.0.0.1", &durable.port().to_string()]);
    eventually("the replica has caught up", async || {
        durable.info("connected_slaves") == "1"
    })
    .await;
    assert!(warnings(&durable).await.contains("asynchronous"));
    drop(replica);

    server.command(&[
        "ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all", "-config", "-info",
    ]);
    let store = open(&format!("redis://app:pw@{}", server.address())).await;
    let warnings = store.capabilities().warnings.join("\n");
    assert_eq!(warnings.matches("unknown").count(), 3, "{warnings}");
}

/// A renewal must not recreate the key.
#[tokio::test]
async fn evicted_lock_is_lost() {
    let server = RedisServer::start();
    let client = client(&server).await;
    let guard = client.lock("l").ttl(ms(1500)).acquire().await.unwrap();
    let used: u64 = server.info("used_memory").parse().unwrap();
    server.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]);
    server.command(&["CONFIG", "SET", "maxmemory", &(used + 200_000).to_string()]);
    let block = "x".repeat(20_000);
    let mut filled = 0;
    while server.command(&["EXISTS", "distlock:{l}:claim"]) == "1" && filled < 200 {
        server.command(&["SET", &format!("data {filled}"), &block]);
        filled += 1;
    }
    server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    assert!(filled < 200, "nothing was evicted");
    timeout(PATIENCE, guard.lost()).await.unwrap();
    assert_eq!(server.command(&["EXISTS", "distlock:{l}:claim"]), "0");
}

/// Earlier locks survive, and tokens still increase.
#[tokio::test]
async fn renew_returns_gone_after_aof_truncation() {
    let mut server = RedisServer::durable();
    let store = store(&server).await;
    granted(&*store, &claim("early")).await;
    // Redis 7.0 has split the file into several, in a directory.
    let log = ["appendonlydir/appendonly.aof.1.incr.aof", "appendonly.aof"]
        .map(|name| server.directory().join(name))
        .into_iter()
        .find(|path| path.exists())
        .expect("the append-only file");
    let whole = std::fs::metadata(&log).unwrap().len();
    let late = claim("late");
    let token = granted(&*store, &late).await.token;
    server.kill();
    std::fs::File::options()
        .write(true)
        .open(&log)
        .unwrap()
        .set_len(whole)
        .unwrap();
    server.launch();
    assert_eq!(
        store.renew(&late).await.unwrap(),
        Renewal::Gone { taken_over: false }
    );
    assert!(granted(&*store, &claim("late")).await.token > token);
    busy(&*store, &claim("early")).await;
}

/// The next renewal detects the loss, and does not recreate the key.
#[tokio::test]
async fn flushall_loses_lock() {
    let server = RedisServer::start();
    let client = client(&server).await;
    let guard = client.lock("l").ttl(ms(1500)).acquire().await.unwrap();
    server.command(&["FLUSHALL"]);
    let reason = timeout(PATIENCE, guard.lost()).await.unwrap();
    assert_eq!(reason, LostReason::ForceReleased);
    assert_eq!(server.command(&["EXISTS", "distlock:{l}:claim"]), "0");
    let next = client.acquire("l").await.unwrap();
    assert!(next.token() > guard.token());
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    assert!(next.is_held());
}

#[tokio::test]
async fn renewal_handles_rename_pexpire_and_persist() {
    let server = RedisServer::start();
    let client = client(&server).await;
    for tampering in [
        ["RENAME", "distlock:{l}:claim", "elsewhere"],
        ["PEXPIRE", "distlock:{l}:claim", "1"],
    ] {
        let guard = client.lock("l").ttl(ms(1500)).acquire().await.unwrap();
        server.command(&tampering);
        timeout(PATIENCE, guard.lost()).await.unwrap();
    }
    // A key without a TTL stays locked, and gets a new TTL at the next renewal.
    let guard = client.lock("l").ttl(ms(1500)).acquire().await.unwrap();
    server.command(&["PERSIST", "distlock:{l}:claim"]);
    assert!(client.try_acquire("l").await.is_err());
    eventually("the key has a TTL again", async || {
        server.command(&["PTTL", "distlock:{l}:claim"]) != "-1"
    })
    .await;
    assert!(guard.is_held());
}

/// No lock is lost, and a metric counts each new connection.
#[tokio::test]
async fn killed_connections_are_replaced() {
    let counters = Counters::default();
    let _counting = metrics::set_default_local_recorder(&counters);
    let server = RedisServer::start();
    let client = client(&server).await;
    let held = client.lock("held").ttl(ms(4000)).acquire().await.unwrap();
    let end = Instant::now() + ms(2500);
    let mut kills = 0;
    while Instant::now() < end {
        server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
        kills += 1;
        let guard = client.lock("l").wait(PATIENCE).acquire().await.unwrap();
        guard.release().await.unwrap();
        sleep(ms(50)).await;
    }
    assert!(kills > 5 && held.is_held());
    let connections = counters.count("distlock_connections_total store=redis for=requests");
    assert_eq!(connections, 1 + kills);
    held.release().await.unwrap();
}

/// The connection is reset with 1,000 requests in flight. Hold IDs make their retries idempotent.
#[tokio::test]
async fn acquire_retried_after_reset_counts_once() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let store = open(&format!("redis://{}", proxy.address())).await;
    proxy.faults().delay_replies(ms(100));
    let claims: Vec<_> = (0..1000).map(|n| claim(&format!("l {n}"))).collect();
    let attempts = join_all(claims.iter().map(|claim| store.try_acquire(claim)));
    let reset = async {
        sleep(ms(50)).await;
        proxy.reset_all();
        proxy.faults().heal();
    };
    let (answers, ()) = tokio::join!(attempts, reset);
    for (claim, answer) in claims.iter().zip(answers) {
        match answer {
            Ok(lock_core::Attempt::Granted(grant)) => assert_eq!(grant.holds, 1),
            Ok(busy) => panic!("{busy:?}"),
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
        // Whatever the first outcome was, the retry adds no hold.
        assert_eq!(granted(&store, claim).await.holds, 1);
        assert_eq!(
            store.release(claim).await.unwrap(),
            Release::Released { holds: 0 }
        );
    }
    assert_eq!(server.keys("distlock:*:claim").len(), 0);
}

#[tokio::test]
async fn reconnects_after_master_is_demoted() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let proxy = Proxy::start(old.address()).await.unwrap();
    let url = format!("redis://{}", proxy.address());
    let port = |server: &RedisServer| server.port().to_string();
    new.command(&["REPLICAOF", "127.0.0.1", &port(&old)]);
    eventually("the replication link is up", async || {
        new.info("master_link_status") == "up"
    })
    .await;
    let client = client_at(&url).await.build().unwrap();
    let guard = client.lock("l").ttl(ms(6000)).acquire().await.unwrap();
    eventually("the replica has caught up", async || {
        new.command(&["EXISTS", "distlock:{l}:claim"]) == "1"
    })
    .await;
    let token = guard.token();
    new.command(&["REPLICAOF", "NO", "ONE"]);
    old.command(&["REPLICAOF", "127.0.0.1", &port(&new)]);
    // While only the demoted master is reachable, the error says READONLY.
    let error = client.try_acquire("m").await.unwrap_err();
    assert!(
        error.is_retryable() && error.to_string().contains("READONLY"),
        "{error}"
    );
    assert!(
        RedisLock::connect(&url)
            .await
            .unwrap_err()
            .to_string()
            .contains("READONLY")
    );
    proxy.retarget(new.address()); // for new connections only
    eventually("the lock is renewed on the new master", async || {
        guard.renew(ms(6000)).await.is_ok()
    })
    .await;
    assert!(guard.is_held());
    guard.release().await.unwrap();
    assert!(client.acquire("l").await.unwrap().token() > token);
    assert_eq!(new.command(&["EXISTS", "distlock:{l}:claim"]), "1");
}

/// Covers names with braces, and flushed scripts.
#[tokio::test]
async fn keys_of_lock_share_one_cluster_slot() {
    let server = RedisServer::cluster_node();
    server.add_slots(0..=16383);
    eventually("the cluster is up", async || {
        server.info("cluster_enabled") == "1"
            && server
                .command(&["CLUSTER", "INFO"])
                .contains("cluster_state:ok")
    })
    .await;
    let store = store(&server).await;
    let long = "x".repeat(255);
    let mut held = Vec::new();
    for name in [
        "L", "a{b}c", "}{", "{}x", "{}", "{", "}", "ключ", "a", "ab", "a/b", "A", &long,
    ] {
        let claim = queuing(name);
        granted(&*store, &claim).await;
        server.command(&["SCRIPT", "FLUSH"]);
        busy(&*store, &queuing(name)).await;
        assert!(matches!(
            store.renew(&claim).await,
            Ok(Renewal::Renewed { .. })
        ));
        server.command(&["SCRIPT", "FLUSH"]);
        held.push(claim);
    }
    let answers = store.renew_all(&held).await;
    assert!(
        answers
            .iter()
            .all(|answer| matches!(answer, Ok(Renewal::Renewed { .. })))
    );
    let mut slots = std::collections::BTreeMap::<_, std::collections::BTreeSet<_>>::new();
    for key in server.keys("*") {
        let lock = key.rsplit_once(':').unwrap().0.to_owned();
        slots
            .entry(lock)
            .or_default()
            .insert(server.command(&["CLUSTER", "KEYSLOT", &key]));
    }
    assert_eq!(slots.len(), held.len());
    assert!(slots.values().all(|slots| slots.len() == 1));
    for claim in held {
        assert_eq!(
            store.release(&claim).await.unwrap(),
            Release::Released { holds: 0 }
        );
    }
}

/// Notification channels are separate too.
#[tokio::test]
async fn names_prefixes_and_databases_do_not_collide() {
    let server = RedisServer::start();
    let store_of = async |prefix: &str, database: u8| {
        let url = format!("{}/{database}", server.url());
        RedisLock::builder(&url)
            .unwrap()
            .prefix(prefix)
            .connect()
            .await
            .unwrap()
    };
    let stores = [
        store_of("a", 0).await,
        store_of("a", 1).await,
        store_of("a:b", 0).await,
        store_of("a*", 0).await,
    ];
    // Adjacent foreign keys do not count as locks or waiters.
    server.command(&["SET", "a:a", "x"]);
    server.command(&["SET", "a:{a", "x"]);
    server.command(&["SET", "a:{a}:other", "x"]);
    let names = ["a", "ab", "a/b", "a/", "A", "}x{", "*", "a]", "ä"];
    for store in &stores {
        for name in names {
            granted(store, &claim(name)).await;
        }
    }
    for store in &stores {
        for name in names {
            busy(store, &claim(name)).await;
            let page = store.list(name, Page::default()).await.unwrap();
            let mut found: Vec<_> = page.locks.iter().map(|lock| lock.key.as_str()).collect();
            found.sort_unstable();
            let mut expected: Vec<_> = names.into_iter().filter(|n| n.starts_with(name)).collect();
            expected.sort_unstable();
            assert_eq!(found, expected);
        }
    }
    for store in &stores {
        busy(store, &queuing("a")).await;
    }
    let first = server.command(&["PUBSUB", "CHANNELS", "a:wake:0:*"]);
    assert_eq!(first.lines().count(), 1, "{first}");
    assert_eq!(
        server.command(&["PUBSUB", "CHANNELS", "*"]).lines().count(),
        4
    );
}

/// Covers Unix sockets, credentials and database numbers.
#[tokio::test]
async fn connects_by_url_or_existing_client() {
    let server = RedisServer::start();
    server.command(&[
        "ACL",
        "SETUSER",
        "app",
        "on",
        ">p@ss/word",
        "~*",
        "&*",
        "+@all",
    ]);
    let socket = server.directory().join("redis.sock");
    let urls = [
        format!("unix://{}?db=3", socket.display()),
        format!(
            "redis+unix://{}?db=3&user=app&pass=p%40ss%2Fword",
            socket.display()
        ),
        format!("redis://app:p%40ss%2Fword@{}/3", server.address()),
        format!("valkey://{}/3", server.address()),
    ];
    let held = claim("l");
    granted(&open(&urls[0]).await, &held).await;
    for url in &urls {
        let store = open(url).await;
        assert_eq!(holder(&store, "l").await, Some(held.owner), "{url}");
        let debug = format!("{store:?}");
        assert!(debug.contains("database: 3"), "{debug}");
        assert!(!debug.contains("p@ss"), "{debug}");
    }
    let client = lock_redis::redis::Client::open(urls[2].as_str()).unwrap();
    let store = RedisLock::builder_with(client).connect().await.unwrap();
    assert_eq!(holder(&store, "l").await, Some(held.owner));
    for url in [
        "http://localhost",
        "redis://",
        "redis://localhost/x",
        "nonsense",
    ] {
        let error = RedisLock::connect(url).await.unwrap_err();
        assert!(
            matches!(error, Error::InvalidConfig { .. }),
            "{url}: {error}"
        );
    }
}

/// The server is trusted only if its CA is configured.
#[tokio::test]
async fn connects_over_tls_with_custom_ca() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let (key, certificate) = (file("key.pem"), file("cert.pem"));
    let output = std::process::Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
        ])
        .args([
            "-subj",
            "/CN=redis",
            "-addext",
            "subjectAltName=IP:127.0.0.1",
            "-addext",
            "basicConstraints=critical,CA:FALSE",
            "-days",
            "2",
        ])
        .args(["-keyout", &key, "-out", &certificate])
        .output()
        .expect("openssl");
    assert!(output.status.success(), "{output:?}");
    let port = integration_tests::servers::free_port().to_string();
    let server = RedisServer::with(&[
        "--tls-port",
        &port,
        "--tls-cert-file",
        &certificate,
        "--tls-key-file",
        &key,
        "--tls-ca-cert-file",
        &certificate,
        "--tls-auth-clients",
        "no",
    ]);
    let url = format!("rediss://127.0.0.1:{port}");
    let error = RedisLock::connect(&url).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
    assert!(!error.is_retryable());
    let store = builder_with_ca(&url, &certificate).connect().await.unwrap();
    let held = claim("l");
    granted(&store, &held).await;
    busy(&store, &queuing("l")).await; // the subscription goes over TLS, too
    server.command(&["CONFIG", "SET", "tls-auth-clients", "yes"]);
    let error = builder_with_ca(&url, &certificate)
        .connect()
        .await
        .unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert!(error.to_string().contains("client certificate"), "{error}");
    assert_eq!(
        server.command(&["PUBSUB", "CHANNELS", "*"]).lines().count(),
        1
    );
    store.release(&held).await.unwrap();
}

/// Returns a builder that trusts the certificate file.
fn builder_with_ca(url: &str, certificate: &str) -> RedisLockBuilder {
    let certificates = lock_redis::redis::TlsCertificates {
        client_tls: None,
        root_cert: Some(std::fs::read(certificate).unwrap()),
    };
    RedisLock::builder(url).unwrap().tls(certificates).unwrap()
}

#[tokio::test]
async fn inspect_and_list_do_not_write() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let held = claim("l");
    granted(&*store, &held).await;
    busy(&*store, &queuing("l")).await;
    server.command(&["CONFIG", "RESETSTAT"]);
    let before = server.info("rdb_changes_since_last_save");
    let info = store.inspect(&held.key).await.unwrap().unwrap();
    let holder = info.holder.unwrap();
    assert_eq!(
        (holder.owner, holder.holds, info.waiters.len()),
        (held.owner, 1, 1)
    );
    assert!(holder.remaining <= ms(30_000) && holder.remaining > ms(20_000));
    assert!(store.inspect(&claim("never").key).await.unwrap().is_none());
    assert_eq!(
        store.list("", Page::default()).await.unwrap().locks.len(),
        1
    );
    assert_eq!(server.info("rdb_changes_since_last_save"), before);
    assert_eq!(server.keys("distlock:{never}*").len(), 0);
}

#[tokio::test]
async fn list_pagination_returns_each_lock_once() {
    let server = RedisServer::start();
    let store = store(&server).await;
    for n in 0..200 {
        granted(&*store, &with_ttl(claim(&format!("jobs/{n}")), 600_000)).await;
        server.command(&["SET", &format!("data {n}"), "x"]);
        let gone = claim(&format!("gone/{n}")); // leaves its token key
        granted(&*store, &gone).await;
        store.release(&gone).await.unwrap();
    }
    let (mut cursor, mut found, mut pages) = (None, std::collections::BTreeSet::new(), 0);
    loop {
        let page = store
            .list("jobs/", Page { limit: 30, cursor })
            .await
            .unwrap();
        assert!(page.locks.len() < 100);
        for lock in page.locks {
            assert!(found.insert(lock.key));
        }
        pages += 1;
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }
    assert_eq!(found.len(), 200);
    assert!(pages > 2);
}
