//! The URLs of Sentinel, Cluster, Redlock, ZooKeeper, and Postgres with several hosts.

use distlock::{redis::RedisLock, zookeeper::ZooKeeperLock};
use tokio::net::TcpListener;

use crate::urls::leads;

/// `HOST1` to `HOST3` stand for addresses on loopback, one of which gets a connection.
const OF_SERVERS: [&str; 20] = [
    "redis://HOST1?acks=1",
    "redis+sentinel://HOST1,HOST2,HOST3/main",
    "redis+sentinel://me:secret@HOST1/main/2?acks=1",
    "redis+sentinel://HOST1/main?sentinel_username=me&sentinel_password=secret",
    "redis+sentinel://HOST1?service_name=main",
    "redis-sentinel://HOST1,HOST2/2?sentinelMasterId=main",
    "rediss+sentinel://HOST1/main",
    "rediss-sentinel://HOST1?sentinelMasterId=main",
    "redis-cluster://HOST1,HOST2",
    "redis-cluster://me:secret@HOST1?acks=1",
    "rediss-cluster://HOST1,HOST2",
    "redlock://HOST1,HOST2,HOST3",
    "redlock://me:secret@HOST1,HOST2,HOST3/2",
    "redlocks://HOST1,HOST2,HOST3",
    "zk://HOST1",
    "zk://me:secret@HOST1,HOST2,HOST3/apps",
    "zk://me:secret@HOST1/apps?auth=sasl",
    "zks://HOST1,HOST2/apps",
    "postgres://me@HOST1,HOST2/shop",
    "postgres://me@HOST1,HOST2/shop?target_session_attrs=primary",
];

#[tokio::test]
async fn urls_lead_to_their_servers() {
    for form in OF_SERVERS {
        let (mut url, mut servers) = (form.to_owned(), Vec::new());
        for host in ["HOST1", "HOST2", "HOST3"] {
            let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
            url = url.replace(host, &server.local_addr().unwrap().to_string());
            servers.push(server);
        }
        let connections = servers.iter().map(|server| Box::pin(server.accept()));
        let first = futures_util::future::select_all(connections);
        leads(&url, async { first.await.0 }).await;
    }
}

#[test]
fn urls_may_leave_out_the_port() {
    for url in [
        "redis+sentinel://a,b,[::1]/main",
        "redis-cluster://a,b",
        "redlock://a,b,c",
    ] {
        drop(RedisLock::builder(url).expect(url));
    }
    for url in ["zk://a,b,c", "zks://me:secret@a/apps/shop"] {
        drop(ZooKeeperLock::builder(url).expect(url));
    }
}
