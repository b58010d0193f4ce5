//! Runs the release and this version on the same store, as during a rolling upgrade. Each must read the other's data and
//! wait for the other's locks.
//!
//! The release is built from the git history.

#![allow(clippy::unwrap_used)]

mod cli;
mod contention;
mod documentation;
mod exclusive;
mod formats;
mod shared;
mod switching;

use std::{fs, path::PathBuf, process::Stdio};

use integration_tests::{
    process::Process,
    program::{RELEASE, distlock, distlock_of, postgres_schema},
    servers::{
        cluster::RedisCluster, etcd::EtcdCluster, mysql::MySqlServer, postgres::PostgresServer,
        redis::RedisServer, sentinel::SentinelDeployment, until, zookeeper::ZooKeeper,
    },
};

use cli::{Cli, Store};

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let url = |name| format!("sqlite://{}", directory.path().join(name).display());
    share(["old.db", "new.db"].map(url).map(Store::at));
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_redis() {
    let servers = [RedisServer::start(), RedisServer::start()];
    share(servers.each_ref().map(|server| Store::at(server.url())));
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_postgres() {
    let servers = [PostgresServer::start(), PostgresServer::start()];
    share(servers.each_ref().map(|server| Store::at(server.url())));
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_etcd() {
    let servers = [EtcdCluster::one(), EtcdCluster::one()];
    share(servers.each_ref().map(|server| Store::at(server.url())));
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_sentinel() {
    let servers = SentinelDeployment::start();
    share_by_prefix(&format!("{}?acks=1", servers.url()));
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_redis_cluster() {
    let cluster = RedisCluster::start();
    share_by_prefix(&cluster.url());
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_redlock() {
    let servers = [(); 3].map(|()| RedisServer::durable());
    let addresses = servers.each_ref().map(RedisServer::address);
    share_by_prefix(&format!("redlock://{}", addresses.join(",")));
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_zookeeper() {
    // The test leaves a lock with a TTL of ten minutes.
    let server = ZooKeeper::with(1, &["maxSessionTimeout=3600000"]);
    share_by_prefix(&server.url());
}

#[test]
#[ignore = "slow"]
fn versions_share_locks_on_mysql() {
    let server = MySqlServer::start();
    // Each prefix has its own tables.
    share_by_prefix(&server.url());
}

/// This version migrates the release's schema while both versions use it. Holders keep their locks, waiters keep their
/// positions, and no lock has two holders.
#[tokio::test]
#[ignore = "slow"]
async fn postgres_schema_migration_keeps_holders_and_waiters() {
    let server = PostgresServer::start();
    let directory = tempfile::tempdir().unwrap();
    let [old, new] = programs().map(|program| Cli::new(&program, &Store::at(server.url())));
    let run = |cli: &Cli, key: &str, script: &str| {
        let mut command = cli.command(&format!("run {key} --ttl 6s --grace 100ms -- sh -ec"));
        command.arg(script).current_dir(&directory);
        Process::start(command.stdin(Stdio::piped()))
    };
    let log = directory.path().join("log");
    let script = |name| format!("echo {name} begins >>log; cat; echo {name} ends >>log");
    let mut first = run(&old, "held", &script("first"));
    until("a holder", || log.exists());
    let mut second = run(&old, "held", &script("second"));
    until("a waiter", || old.waiters("held") == 1);

    let exclusive = "mkdir inside; sleep 0.05; rmdir inside; echo >>visits";
    let clis = [&new, &old, &new].into_iter().cycle().take(18);
    let contenders: Vec<_> = clis.map(|cli| run(cli, "busy", exclusive)).collect();
    for mut contender in contenders {
        assert!(contender.wait().unwrap().success());
    }
    let visits = fs::read_to_string(directory.path().join("visits")).unwrap();
    assert_eq!(visits.lines().count(), 18);
    let schema = include_str!("../../../lock-postgres/sql/schema.sql");
    let (_, newest) = schema.rsplit_once("REPLACE FUNCTION public.").unwrap();
    let (newest, _) = newest.split_once('(').unwrap();
    let exists = format!("SELECT count(*) FROM pg_proc WHERE proname = '{newest}'");
    assert_eq!(server.value::<i64>(&exists).await, 1);

    assert_eq!(new.waiters("held"), 1);
    for process in [&mut first, &mut second] {
        drop(process.child().stdin.take());
        assert!(process.wait().unwrap().success());
    }
    let lines = "first begins\nfirst ends\nsecond begins\nsecond ends\n";
    assert_eq!(fs::read_to_string(log).unwrap(), lines);
    assert!(!server.log().contains("ERROR"), "{}", server.log());
}

/// The release checks for functions that it does not call, and only the tables' owner could add them.
#[test]
#[ignore = "slow"]
fn unprivileged_release_accepts_new_postgres_schema() {
    let server = PostgresServer::start();
    server.psql(include_str!("../../../lock-postgres/sql/schema.sql"));
    server.psql(
        "CREATE ROLE app LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app",
    );
    let store = Store::at(server.url_of("app", "postgres"));
    let [old, new] = programs().map(|program| Cli::new(&program, &store));
    old.check_lock_is_visible_to(&new);
    shared::check(&old, &new);
    assert_eq!(old.code("doctor"), 0);

    // A rollback runs the release's file.
    server.psql(&postgres_schema(4));
    assert_eq!(new.code("run k -- true"), 0);
}

/// The release and this version.
fn programs() -> [PathBuf; 2] {
    [distlock_of(RELEASE), distlock()]
}

/// Like `share`, with two prefixes in place of two servers.
fn share_by_prefix(url: &str) {
    let store = |prefix| Store::at(url.to_owned()).with("DISTLOCK_PREFIX", prefix);
    share(["old", "new"].map(store));
}

/// Runs all checks on two empty stores, so that each version initializes one of them.
fn share(stores: [Store; 2]) {
    let programs = programs();
    for (first, store) in stores.iter().enumerate() {
        let clis = programs.each_ref().map(|program| Cli::new(program, store));
        let (one, other) = (&clis[first], &clis[1 - first]);
        println!("the {} version is first", ["old", "new"][first]);
        one.check_lock_is_visible_to(other);
        one.check_fifo_with(other);
        shared::check(one, other);
    }
}
