//! Packets are lost below TCP, and nobody is told: neither by a reset nor by an end of the stream.

use std::{env, process::Command, time::Duration};

use integration_tests::{
    host::{Host, Way},
    proxy::Proxy,
    servers::{etcd::EtcdCluster, redis::RedisServer},
    taker::Taker,
};

#[test]
fn a_holder_in_redis_that_is_cut_off_knows_it_and_comes_back() {
    as_root(
        "a_holder_in_redis_that_is_cut_off_knows_it_and_comes_back",
        || {
            let server = RedisServer::start();
            cut_off("redis", &server.address());
        },
    );
}

#[test]
fn a_holder_in_etcd_that_is_cut_off_knows_it_and_comes_back() {
    as_root(
        "a_holder_in_etcd_that_is_cut_off_knows_it_and_comes_back",
        || {
            let cluster = EtcdCluster::one();
            cut_off("etcd", &cluster.address(0));
        },
    );
}

#[tokio::main]
async fn cut_off(scheme: &str, address: &str) {
    let host = Host::start().unwrap();
    let proxy = Proxy::start_at(host.gateway(), address).await.unwrap();
    let url = format!("{scheme}://{}", proxy.address());
    let mut holder = Taker::run(
        host.command(env!("CARGO_BIN_EXE_campaign"))
            .arg("lock-taker")
            .arg(url),
    );
    let rival = distlock::connect(&format!("{scheme}://{address}"))
        .await
        .unwrap();

    for ways in [&[Way::In][..], &[Way::Out], &[Way::In, Way::Out]] {
        // Its first attempts may meet what the last round has left of its connections.
        let granted = holder.ask("acquire stock 2000 60000");
        let token: u64 = granted
            .strip_prefix("granted ")
            .expect(&granted)
            .parse()
            .unwrap();
        for way in ways {
            host.lose(*way, 100).unwrap();
        }
        let taken = rival
            .lock("stock")
            .wait(Duration::from_secs(60))
            .acquire()
            .await
            .unwrap();
        assert_eq!(holder.ask("is_held"), "false", "{ways:?}");
        assert!(taken.token().as_u64() > token);
        assert!(host.heal().unwrap() > 0, "no packet was lost: {ways:?}");
        assert!(holder.ask("release").contains("lost"));
        taken.release().await.unwrap();
    }
}

/// Does it here, or, for a user who is not root, has the test do it where this user is.
fn as_root(test: &str, job: impl FnOnce()) {
    if rustix::process::geteuid().is_root() {
        return job();
    }
    let status = Command::new("unshare")
        .args([
            "--map-root-user",
            "--net",
            "sh",
            "-c",
            "ip link set lo up && exec \"$0\" \"$@\"",
        ])
        .arg(env::current_exe().unwrap())
        .args(["--exact", &format!("packets::{test}"), "--nocapture"])
        .status();
    assert!(status.expect("unshare runs").success());
}
