//! Each form of a URL, and where it leads.

use std::time::Duration;

use distlock::{
    Error, LockClient, etcd::EtcdLock, postgres::PostgresLock, redis::RedisLock,
    sqlite::SqliteLock, zookeeper::ZooKeeperLock,
};
use tokio::net::TcpListener;

/// `HOST1` to `HOST3` stand for addresses on loopback, one of which gets a connection. `PORT` is that of the first.
const OF_SERVERS: &[&str] = &[
    "redis://HOST1",
    "redis://localhost:PORT/2",
    "REDIS://me:secret@HOST1/",
    "redis://:secret@HOST1/0?protocol=resp3",
    "rediss://HOST1",
    "valkey://HOST1",
    "valkeys://HOST1",
    "postgres://HOST1",
    "postgres://me@HOST1/shop",
    "postgresql://me:s%20cret@HOST1/shop?sslmode=disable",
    "postgres:///shop?host=127.0.0.1&port=PORT&user=me&password=secret",
    "etcd://HOST1",
    "etcd://HOST1/",
    "ETCD://me:secret@HOST1",
    "etcd://HOST1, HOST1,HOST1",
    "etcds://HOST1",
    "etcds://me:secret@HOST1,HOST1",
    "redis://HOST1?acks=1",
    "redis+sentinel://HOST1,HOST2,HOST3/main",
    "redis+sentinel://me:secret@HOST1/main/2?acks=1",
    "redis+sentinel://HOST1/main?sentinel_username=me&sentinel_password=secret",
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
    "redis://HOST1?token_offset=7",
    "etcd://HOST1?token_offset=7",
    #[cfg(feature = "mysql")]
    "mysql://me:secret@HOST1/shop",
    #[cfg(feature = "mysql")]
    "mariadb://me@HOST1/shop?ssl-mode=disabled&charset=utf8mb4",
];

#[tokio::test]
async fn urls_lead_to_their_servers() {
    for form in OF_SERVERS {
        let (mut url, mut servers) = (form.to_string(), Vec::new());
        for host in ["HOST1", "HOST2", "HOST3"] {
            let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = server.local_addr().unwrap();
            url = url.replace(host, &address.to_string());
            url = url.replace("PORT", &address.port().to_string());
            servers.push(server);
        }
        let connections = servers.iter().map(|server| Box::pin(server.accept()));
        let first = futures_util::future::select_all(connections);
        leads(&url, async { first.await.0 }).await;
    }
}

#[cfg(unix)]
#[tokio::test]
async fn socket_urls_lead_to_their_server() {
    use tokio::net::UnixListener;

    let folder = tempfile::tempdir().unwrap();
    let path = |name| folder.path().join(name);
    let redis = UnixListener::bind(path("redis.sock")).unwrap();
    let url = format!("unix://{}", path("redis.sock").display());
    leads(&format!("{url}?db=2"), redis.accept()).await;
    leads(&url, redis.accept()).await;
    let postgres = UnixListener::bind(path(".s.PGSQL.5432")).unwrap();
    let url = format!(
        "postgres:///shop?host={}&port=5432",
        folder.path().display()
    );
    leads(&url, postgres.accept()).await;
}

async fn leads<T>(url: &str, connection: impl Future<Output = std::io::Result<T>>) {
    tokio::select! {
        biased;
        connection = connection => drop(connection.unwrap()),
        opened = distlock::open(url) => panic!("{url}: {opened:?}"),
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("{url}: nobody comes"),
    }
}

/// These leave out the port, or have parameters that ask for nothing that the connection lacks. Nothing is sent.
#[test]
fn builders_accept_their_urls() {
    for url in [
        "redis://h",
        "redis://h/2",
        "rediss://me:secret@h",
        "valkeys://h",
        "valkey://[::1]",
        "redis+sentinel://a,b,[::1]/main",
        "redis-cluster://a,b",
        "redlock://a,b,c",
        "redis://h?prefix=shop&timeout=1&ssl=false",
        "rediss://h?ssl=true&ssl_cert_reqs=required",
    ] {
        drop(RedisLock::builder(url).expect(url));
    }
    for url in [
        "postgres://h",
        "postgresql://me@h/shop?application_name=shop",
        "postgres://",
        "postgres://h/shop?schema=public&connection_limit=5",
        "postgres://h/shop?ssl=true",
        "postgres://h/shop?ssl=false&gssencmode=disable&channel_binding=prefer",
        "postgres://h/shop?sslmode=require&sslsni=1&sslnegotiation=direct",
        "postgres://h/shop?sslmode=verify-full&channel_binding=require",
    ] {
        drop(PostgresLock::builder(url).expect(url));
    }
    for url in [
        "etcd://h",
        "etcd://one,two:2379,[::1]",
        "etcds://me:secret@one,two",
    ] {
        drop(EtcdLock::builder(url).expect(url));
    }
    for url in ["zk://a,b,c", "zks://me:secret@a/apps/shop"] {
        drop(ZooKeeperLock::builder(url).expect(url));
    }
}

#[cfg(feature = "mysql")]
#[test]
fn mysql_accepts_the_urls_of_other_drivers() {
    for url in [
        "mysql2://me@h/shop?encoding=utf8mb4&pool=5&reconnect=true",
        "trilogy://me@h/shop?read_timeout=5",
        "mysql://me@h/shop?serverVersion=8.0&charset=utf8mb4",
        "mysql://me@h/shop?prefix=app_&sticky=true",
        "mysql://me:secret@tcp(h:3306)/shop?parseTime=true&loc=UTC",
        "mysql://me@/shop?socket=/run/mysqld.sock",
    ] {
        drop(distlock::mysql::MySqlLock::builder(url).expect(url));
    }
}

#[tokio::test]
async fn urls_of_this_machine_open_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display().to_string();
    for url in [
        "memory:".to_owned(),
        "memory://".to_owned(),
        "MEMORY:".to_owned(),
    ] {
        let client: LockClient = distlock::connect(&url).await.expect(&url);
        assert_eq!(client.capabilities().store, "memory");
    }
    for (url, file) in [
        (format!("sqlite://{path}/a.db"), "a.db"),
        (format!("sqlite:{path}/b.db"), "b.db"),
        (format!("sqlite:{path}/a%20b%23.db"), "a b#.db"),
        (
            format!(
                "sqlite://{path}/c.db?busy_timeout_ms=2000&poll_interval_ms=10&claim_window_ms=1900"
            ),
            "c.db",
        ),
    ] {
        let store = SqliteLock::connect(&url).await.expect(&url);
        assert_eq!(store.path(), folder.path().join(file));
        assert_eq!(
            distlock::connect(&url)
                .await
                .expect(&url)
                .capabilities()
                .store,
            "sqlite"
        );
    }
}

#[tokio::test]
async fn other_urls_are_refused_before_anything_is_sent() {
    for url in [
        "",
        "127.0.0.1",
        "mongodb://h",
        "http://h",
        "memory:x",
        "redis://h:x",
        "postgres://h:x",
        "etcd://",
        "etcd://h/path",
        "etcd://me@h",
        "sqlite://h/locks.db",
        "sqlite::memory:",
        "sqlite:locks.db?mode=ro",
        "sqlite:locks.db#x",
    ] {
        let refused = distlock::open(url).await;
        assert!(
            matches!(refused, Err(Error::InvalidConfig { .. })),
            "{url}: {refused:?}"
        );
    }
}
