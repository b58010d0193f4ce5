//! Master discovery and failover with Sentinel.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
    time::Instant,
};

use integration_tests::{
    deployment::{Deployment, Network, Servers},
    process::Process,
    program,
    servers::{redis::RedisServer, sentinel::SentinelDeployment},
};
use lock_core::{DistributedLock, LockClient, LostReason, Release, Severity};
use lock_redis::RedisLock;

use crate::support::*;

lock_core::conformance_tests!(Fixture::new(
    SentinelDeployment::shared(),
    SentinelDeployment::url
));

async fn client_of(servers: &SentinelDeployment) -> LockClient {
    client_at(&servers.url()).await.build().unwrap()
}

#[tokio::test]
async fn holders_and_waiters_survive_master_crash() {
    let mut servers = SentinelDeployment::start();
    let holder = client_of(&servers).await;
    let guard = holder.lock("l").ttl(ms(20_000)).acquire().await.unwrap();
    let waiter = client_of(&servers).await;
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    eventually("the waiter is replicated", async || {
        servers.servers[1].command(&["EXISTS", "distlock:{l}:queue"]) == "1"
    })
    .await;
    servers.servers[0].kill();
    servers.wait_for_failover();
    eventually("the lock is renewed on the new master", async || {
        guard.renew(ms(20_000)).await.is_ok()
    })
    .await;
    let token = guard.token();
    guard.release().await.unwrap();
    let next = waiting.await.unwrap().unwrap();
    assert!(next.token() > token);
    next.release().await.unwrap();
}

/// Another owner can acquire the lock, so the holder must detect the loss well before its next scheduled renewal.
#[tokio::test]
async fn unreplicated_lock_is_lost_promptly_after_failover() {
    let mut servers = SentinelDeployment::start();
    let holder = client_of(&servers).await;
    let other = client_of(&servers).await;
    let guard = holder.lock("l").ttl(ms(30_000)).acquire().await.unwrap();
    // Delete the lock on the replica to simulate replication lag.
    eventually("the lock is replicated", async || {
        !servers.servers[1].keys("distlock:{l}*").is_empty()
    })
    .await;
    servers.servers[1].command(&["CONFIG", "SET", "replica-read-only", "no"]);
    servers.servers[1].command(&["FLUSHALL"]);
    servers.servers[0].kill();
    servers.wait_for_failover();
    let lost = async {
        let lost = tokio::time::timeout(PATIENCE, guard.lost()).await;
        // The other client may be faster than the holder's next renewal.
        let forgotten = [LostReason::ForceReleased, LostReason::TakenOver];
        assert!(forgotten.contains(&lost.expect("the loss is detected in time")));
        Instant::now()
    };
    let taken = async {
        let next = other.lock("l").wait(PATIENCE).acquire().await.unwrap();
        assert!(next.token() > guard.token());
        Instant::now()
    };
    let (lost, taken) = tokio::join!(lost, taken);
    let overlap = lost.saturating_duration_since(taken);
    println!("the holders overlapped for {overlap:?}");
    assert!(overlap < ms(5000), "{overlap:?}");
}

/// The store must switch without waiting for a READONLY error from the old master.
#[tokio::test]
async fn release_after_failover_skips_former_master() {
    let servers = SentinelDeployment::start();
    let store = open(&servers.url()).await;
    let held = claim("l");
    granted(&store, &held).await;
    servers.fail_over();
    eventually("every Sentinel knows the new master", async || {
        let port = servers.servers[1].port().to_string();
        let knows = |sentinel: &RedisServer| {
            let known = sentinel.command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"]);
            known.ends_with(&port)
        };
        servers.sentinels.iter().all(knows)
    })
    .await;
    servers.servers[0].pause();
    let begin = Instant::now();
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
    // Waiting for the old master would take 3 s.
    assert!(begin.elapsed() < ms(2500), "{:?}", begin.elapsed());
    servers.servers[0].resume();
}

/// A master with two replicas. One is paused, so the leader of a failover keeps reconfiguring it.
struct StalledFailover {
    servers: [RedisServer; 3],
    sentinel: RedisServer,
}

impl StalledFailover {
    async fn start(config: &str) -> Self {
        let master = RedisServer::start();
        let port = master.port().to_string();
        let replicas = ["100", "0"].map(|priority| {
            RedisServer::with(&[
                "--replicaof",
                "127.0.0.1",
                &port,
                "--replica-priority",
                priority,
            ])
        });
        eventually("both replication links are up", async || {
            replicas
                .iter()
                .all(|it| it.info("master_link_status") == "up")
        })
        .await;
        let sentinel = RedisServer::sentinel(&format!(
            "sentinel monitor main 127.0.0.1 {port} 1\n{config}"
        ));
        eventually("the Sentinel knows both replicas", async || {
            let replicas = sentinel.command(&["SENTINEL", "REPLICAS", "main"]);
            replicas.matches("master-link-status\nok").count() == 2
        })
        .await;
        let [promoted, paused] = replicas;
        paused.pause();
        let servers = [master, promoted, paused];
        Self { servers, sentinel }
    }

    async fn fail_over(&self) {
        eventually("the failover begins", async || {
            self.sentinel.command(&["SENTINEL", "FAILOVER", "main"]) == "OK"
        })
        .await;
        eventually("the replica is promoted", async || {
            let master = self
                .sentinel
                .command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"]);
            master.ends_with(&self.servers[1].port().to_string())
        })
        .await;
    }
}

/// The old master still accepts writes. The restricted user is the one in Sentinel's manual.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_move_as_soon_as_the_replica_is_promoted() {
    let restricted = "user app on >pw -@all +auth +hello +ping +role +client|setname \
        +sentinel|get-master-addr-by-name +sentinel|master\n";
    let deployment = StalledFailover::start(restricted).await;
    let url = format!("redis+sentinel://{}/main", deployment.sentinel.address());
    let urls = [
        url.clone(),
        format!("{url}?sentinel_username=app&sentinel_password=pw"),
    ];
    let running = [open(&urls[0]).await, open(&urls[1]).await];
    for (store, cannot_subscribe) in running.iter().zip([false, true]) {
        let findings = store.examine().await.unwrap();
        let warns = findings
            .iter()
            .any(|it| it.what.contains("cannot subscribe"));
        assert_eq!(warns, cannot_subscribe, "{findings:?}");
    }
    deployment.fail_over().await;
    let held = claim("l");
    granted(&open(&url).await, &held).await;
    assert_eq!(deployment.servers[1].keys("distlock:{l}:claim").len(), 1);
    for store in &running {
        eventually("the store uses the new master", async || {
            holder(store, "l").await == Some(held.owner)
        })
        .await;
    }
    let leader = deployment.sentinel.command(&["SENTINEL", "MASTER", "main"]);
    assert!(leader.contains("failover_in_progress"), "{leader}");
}

/// Without its subscriptions, a client would keep writing to the old master during a planned failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_open_subscription_is_replaced() {
    let servers = Deployment::Sentinel.start();
    let Servers::Sentinel(deployment) = &servers else {
        unreachable!()
    };
    let network = Network::to(&servers).await;
    let store = open(network.url()).await;
    granted(&store, &claim("l")).await;
    // The Sentinels still count the dead subscriptions.
    for subscribers in 1..=2 {
        eventually("every Sentinel has a live subscriber", async || {
            deployment.sentinels.iter().all(|sentinel| {
                let clients = sentinel.command(&["CLIENT", "LIST"]);
                clients.matches(" sub=3 ").count() == subscribers
            })
        })
        .await;
        network.forget_all();
    }
}

#[tokio::test]
async fn examine_warns_if_ttl_is_too_short_for_failover() {
    let servers = SentinelDeployment::shared();
    for (ttl, severity) in [(30, Severity::Warning), (90, Severity::Note)] {
        let client = client_at(&servers.url()).await.ttl(ms(ttl * 1000));
        let findings = client.build().unwrap().examine().await.unwrap();
        let found = findings.iter().find(|it| it.subject == "failover").unwrap();
        assert_eq!(found.severity, severity, "{found}");
    }
}

/// A Sentinel that was partitioned still reports the former master.
#[tokio::test]
async fn highest_config_epoch_determines_master() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let sentinels = [0, 1].map(|epoch| {
        let port = servers[epoch].port();
        RedisServer::sentinel(&format!(
            "sentinel monitor main 127.0.0.1 {port} 1\nsentinel config-epoch main {epoch}\n"
        ))
    });
    let sentinels = sentinels.each_ref().map(RedisServer::address);
    let store = open(&format!("redis+sentinel://{}/main", sentinels.join(","))).await;
    granted(&store, &claim("l")).await;
    let keys = servers.each_ref().map(|server| server.keys("*").len());
    assert!(keys[0] == 0 && keys[1] > 0, "{keys:?}");
}

#[tokio::test]
async fn connect_rejects_unknown_master_name() {
    let sentinel = RedisServer::sentinel("");
    let url = format!("redis+sentinel://{}/other", sentinel.address());
    let error = RedisLock::connect(&url).await.unwrap_err();
    let error = error.to_string();
    assert!(error.contains("no master named other"), "{error}");
}

#[tokio::test]
async fn examine_warns_about_unreachable_sentinels() {
    let servers = SentinelDeployment::shared();
    let store = open(&servers.url()).await;
    let found = async |store: &RedisLock| {
        let findings = store.examine().await.unwrap();
        let mut about = findings
            .into_iter()
            .filter(|found| found.subject == "sentinel");
        about.next().unwrap()
    };
    assert_eq!(found(&store).await.severity, Severity::Ok);
    let one = format!(
        "redis+sentinel://{},127.0.0.1:1,127.0.0.1:2/main",
        servers.sentinels[0].address()
    );
    let store = open(&one).await;
    assert_eq!(found(&store).await.severity, Severity::Warning);
}

#[tokio::test]
async fn sentinel_password_is_separate_from_master_password() {
    let server = RedisServer::with(&["--requirepass", "masters"]);
    let sentinel = RedisServer::sentinel(&format!(
        "sentinel monitor main 127.0.0.1 {} 1\nsentinel auth-pass main masters\n\
         requirepass sentinels\n",
        server.port()
    ));
    let url = |password: &str| {
        format!(
            "redis-sentinel://:masters@{}/0?sentinelMasterId=main&sentinel_password={password}",
            sentinel.address()
        )
    };
    let store = open(&url("sentinels")).await;
    granted(&store, &claim("l")).await;
    let error = RedisLock::connect(&url("wrong"))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("password") && !error.contains("wrong"),
        "{error}"
    );
}

/// Starts the buyers of the `flash_sale` example on the files `stock` and `orders` in `shop`.
fn start_buyers(shop: &Path, url: &str) -> [Process; 8] {
    let example = program::example("flash_sale");
    let mut buyers = [(); 8].map(|()| {
        let mut buyer = Command::new(&example);
        buyer.args(["buy", "buyer"]).arg(shop).arg(url);
        Process::start(buyer.stdin(Stdio::piped()).stdout(Stdio::piped()))
    });
    for buyer in &mut buyers {
        let mut printed = BufReader::new(buyer.child().stdout.take().unwrap()).lines();
        assert_eq!(printed.next().unwrap().unwrap(), "ready");
    }
    for buyer in &mut buyers {
        writeln!(buyer.child().stdin.take().unwrap(), "go").unwrap();
    }
    buyers
}

#[tokio::test]
#[ignore = "slow"]
async fn flash_sale_sells_exact_stock_across_three_failovers() {
    // The sale resumes while the Sentinels still agree on a master, so the stock has to outlast that.
    const ITEMS: u32 = 9_999;
    const LAST_ITEMS: u32 = 20;
    let shop = tempfile::tempdir().unwrap();
    let read = |file| fs::read_to_string(shop.path().join(file)).unwrap();
    let stock = || read("stock").parse::<u32>().unwrap();
    let path = shop.path().join("stock");
    fs::write(&path, ITEMS.to_string()).unwrap();
    // Avoid failovers of a master that is merely slow, because a release that is lost blocks the lock for its TTL.
    let mut servers = SentinelDeployment::down_after(2000);
    let url = format!("{}?acks=1", servers.url());
    let buyers = start_buyers(shop.path(), &url);
    let sale_goes_on = async || {
        let before = stock();
        eventually("the stock decreases", async || stock() + 20 <= before).await;
    };
    for _ in 0..3 {
        sale_goes_on().await;
        let master = servers.master();
        servers.servers[master].kill();
        assert!(stock() > 0, "the sale was over before a master died");
        eventually("the replica is master", async || servers.master() != master).await;
        let port = servers.servers[1 - master].port().to_string();
        servers.servers[master].launch_with(&["--replicaof", "127.0.0.1", &port]);
        servers.rejoin_former_master();
    }
    sale_goes_on().await;

    // Withdraw most of the stock, so that the rest sells out.
    let locks = client_at(&url).await.build().unwrap();
    let guard = locks.lock("stock").await.unwrap();
    let left = stock();
    let mut file = fs::File::options().write(true).open(&path).unwrap();
    file.write_all(format!("{LAST_ITEMS:04}").as_bytes())
        .unwrap();
    guard.release().await.unwrap();
    for mut buyer in buyers {
        assert!(buyer.wait().unwrap().success());
    }
    let items = (1..=LAST_ITEMS).chain(left + 1..=ITEMS).rev();
    let each_once: String = items.map(|item| format!("buyer\t{item}\n")).collect();
    assert_eq!(read("orders"), each_once);
}
