//! Stores that are healthy, but could grant a lock twice, and what the command line leaves behind in a server.

use distlock::{Error, LockClient, LockConfig};
use integration_tests::servers::{etcd::EtcdCluster, mysql::MySqlServer, redis::RedisServer};
use tokio::net::{TcpListener, TcpStream};

use crate::commands::command;

/// Returns the exit code, and stdout with stderr.
fn distlock(url: &str, args: &str, allow: &str) -> (i32, String) {
    let output = command(url, args)
        .env("DISTLOCK_ALLOW", allow)
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.code().unwrap(),
        String::from_utf8(text).unwrap(),
    )
}

fn assert_is_refused_unless_allowed(url: &str, subject: &str) {
    let remedy = format!("DISTLOCK_ALLOW={subject}");
    for (args, expected) in [("run k -- true", 205), ("try k", 205), ("doctor", 209)] {
        let (code, text) = distlock(url, args, "version");
        assert!(
            code == expected && text.contains(&remedy),
            "{args}: {code}: {text}"
        );
        let (code, text) = distlock(url, args, &format!("version, {subject}"));
        assert_eq!(code, 0, "{args}: {text}");
    }
    for args in ["list", "inspect k", "release k --force"] {
        let (code, text) = distlock(url, args, "");
        assert_eq!(code, 0, "{args}: {text}");
    }
}

#[tokio::test]
async fn evicting_redis_needs_allow() {
    let server = RedisServer::start();
    let url = server.url();
    server.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    distlock::connect(&url)
        .await
        .expect("there is no memory limit");
    server.command(&["CONFIG", "SET", "maxmemory", "100mb"]);
    assert_is_refused_unless_allowed(&url, "eviction");

    let mut config = LockConfig::new(&url);
    let unchecked = LockClient::new(distlock::open(&url).await.unwrap());
    for refused in [
        distlock::connect(&url).await.map(drop),
        config.connect().await.map(drop),
        unchecked.acquire("k").await.map(drop),
    ] {
        assert!(
            matches!(refused, Err(Error::InvalidConfig { .. })),
            "{refused:?}"
        );
    }
    config.allow = Some("eviction".into());
    let client = config.connect().await.unwrap();
    client.acquire("k").await.unwrap().release().await.unwrap();
}

#[test]
fn sqlite_file_with_hard_link_needs_allow() {
    let directory = tempfile::tempdir().unwrap();
    let [file, link] = ["locks.db", "link.db"].map(|it| directory.path().join(it));
    std::os::unix::fs::symlink(&file, &link).unwrap();
    let url = format!("sqlite://{}", link.display());
    assert_eq!(distlock(&url, "run k -- true", "").0, 0);
    std::fs::hard_link(&file, directory.path().join("other.db")).unwrap();
    assert_is_refused_unless_allowed(&url, "disk");
}

#[test]
fn separate_etcd_servers_with_one_cluster_id_are_refused() {
    // The ID is a hash of these settings, which stock servers share.
    let peer = [
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
        "--initial-cluster=member-0=http://127.0.0.1:1",
    ];
    let [one, other] = [(); 2].map(|()| EtcdCluster::with(1, &peer));
    let url = |second: String| format!("etcd://{},{second}", one.address(0));
    let (code, text) = distlock(&url(other.address(0)), "try k", "");
    assert!(code != 0 && text.contains("another cluster"), "{text}");
    let same = url(one.address(0).replace("127.0.0.1", "localhost"));
    assert_eq!(distlock(&same, "try k", "").0, 0);
}

/// Other clients take turns too, so the first few connections can reach one server.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn doctor_fails_if_address_alternates_between_servers() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let turns = [0, 0, 0, 0, 0, 0, 0, 1].map(|it| servers[it].address());
    tokio::spawn(async move {
        for address in turns.iter().cycle() {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut server = TcpStream::connect(address).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    });
    let (code, text) = distlock(&url, "doctor", "");
    assert!(code == 209 && text.contains("one server"), "{text}");
}

#[tokio::test]
async fn commands_leave_no_aborted_connection_on_mysql() {
    let server = MySqlServer::start();
    let before = server.status("Aborted_clients").await;
    for args in [
        "run k -- true",
        "run --ttl 1s k -- sleep 1",
        "try k",
        "list",
        "release --force k",
        "doctor",
    ] {
        assert_eq!(distlock(&server.url(), args, "").0, 0, "{args}");
    }
    assert_eq!(server.status("Aborted_clients").await, before);
}
