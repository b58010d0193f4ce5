//! Each stored format opens whole: the commit that introduced it fills a store, and this version reads and continues it.

use std::process::Stdio;

use integration_tests::{
    process::Process,
    program::{distlock, distlock_of},
    servers::{
        cluster::RedisCluster, etcd::EtcdCluster, mysql::MySqlServer, postgres::PostgresServer,
        redis::RedisServer, until, zookeeper::ZooKeeper,
    },
};

use crate::cli::{Cli, Store, owner, take, token};

/// The commit that introduced each format, from format 1 on.
const FORMATS: [&str; 6] = [
    // Exclusive locks on SQLite, Redis, Postgres and etcd.
    "6172af1593c59ac52238a49d18ac1077bba5beac",
    // Shared locks and limits; Redis Cluster, Redlock and ZooKeeper.
    "67e622631f1ab67b13fb61981e6fda6d889d6a46",
    // MySQL, and the marker of a move.
    "949bdafb44bdd74955195c0c74cd304c64f5e77d",
    // The recorded offset of a move.
    "f3bfe24184a0bacef8d4c66d267f93651c9679dc",
    // Version 4 of the Postgres schema.
    "8e643736b1622261bcf7b2026e8f6321503e34e5",
    // Record stores, whose records are in the workspace's `tests/released`.
    "f64f179cce03dbc59a214b5e8323a3e3c4bc94d6",
];

/// Raises even the tokens that count revisions above those that count microseconds.
const OFFSET: u64 = 1 << 52;

#[test]
#[ignore = "slow"]
fn every_format_opens_on_sqlite() {
    for format in 1..=FORMATS.len() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("locks.db");
        open(format, &Store::at(format!("sqlite://{}", file.display())));
    }
}

#[test]
#[ignore = "slow"]
fn every_format_opens_on_redis() {
    for format in 1..=FORMATS.len() {
        let server = RedisServer::start();
        open(format, &Store::at(server.url()));
    }
}

#[test]
#[ignore = "slow"]
fn every_format_opens_on_postgres() {
    for format in 1..=FORMATS.len() {
        let server = PostgresServer::start();
        open(format, &Store::at(server.url()));
    }
}

#[test]
#[ignore = "slow"]
fn every_format_opens_on_etcd() {
    for format in 1..=FORMATS.len() {
        let server = EtcdCluster::one();
        open(format, &Store::at(server.url()));
    }
}

#[test]
#[ignore = "slow"]
fn every_format_opens_on_redis_cluster() {
    let cluster = RedisCluster::start();
    open_by_prefix(2, &cluster.url());
}

#[test]
#[ignore = "slow"]
fn every_format_opens_on_redlock() {
    let servers = [(); 3].map(|()| RedisServer::durable());
    let addresses = servers.each_ref().map(RedisServer::address);
    open_by_prefix(2, &format!("redlock://{}", addresses.join(",")));
}

#[test]
#[ignore = "slow"]
fn every_format_opens_on_zookeeper() {
    let server = ZooKeeper::with(1, &["maxSessionTimeout=3600000"]);
    open_by_prefix(2, &server.url());
}

#[test]
#[ignore = "slow"]
fn every_format_opens_on_mysql() {
    let server = MySqlServer::start();
    // Each prefix has its own tables.
    open_by_prefix(3, &server.url());
}

/// Opens each format from `first` on, with a prefix in place of a server.
fn open_by_prefix(first: usize, url: &str) {
    for format in first..=FORMATS.len() {
        let prefix = format!("format{format}");
        open(
            format,
            &Store::at(url.to_owned()).with("DISTLOCK_PREFIX", &prefix),
        );
    }
}

/// Fills an empty store with all that `format` has. This version first touches the store after that.
fn open(format: usize, store: &Store) {
    println!("format {format}");
    let programs = [distlock_of(FORMATS[format - 1]), distlock()];
    let [old, new] = programs.each_ref().map(|it| Cli::new(it, store));
    // Redlock stores no limits, and so no move either.
    let has_limits = format >= 2 && !store.is_redlock();
    let directory = tempfile::tempdir().unwrap();
    let former = format!("sqlite://{}", directory.path().join("former.db").display());
    let moving = (store.clone().with("DISTLOCK_ALSO", &former))
        .with("DISTLOCK_MOVE", "m1")
        .with("DISTLOCK_TOKEN_OFFSET", &OFFSET.to_string());
    let [old_mover, new_mover] = programs.each_ref().map(|it| Cli::new(it, &moving));

    let has_move = has_limits && format >= 3;
    if has_move {
        assert_eq!(old_mover.json("move")["switched"], true);
    }
    let mut checks = vec![exclusive_lock(&old)];
    checks.extend((format >= 2).then(|| readers(&old)));
    checks.extend(has_limits.then(|| semaphore(&old)));
    checks.push(queue(&old));

    checks.into_iter().rev().for_each(|check| check(&new));
    if has_move {
        assert_eq!(new_mover.json("move --check")["switched"], true);
        assert_eq!(token(&take(&new, "moved")) > OFFSET, format >= 4);
    }
}

/// Checks what the old version has stored, given this version.
type Check = Box<dyn FnOnce(&Cli)>;

/// A lock with two holds and a release request.
fn exclusive_lock(old: &Cli) -> Check {
    let grant = take(old, "stock --label painter");
    take(old, &format!("stock --owner {}", owner(&grant)));
    assert_eq!(old.code("release stock --ask --reason please"), 0);
    let stored = old.lock_state("stock");
    assert_eq!(stored["holder"]["holds"], 2);
    Box::new(move |new| {
        assert_eq!(new.lock_state("stock"), stored);
        assert_eq!(new.code("try stock"), 200);
        let again = take(new, &format!("stock --owner {}", owner(&grant)));
        assert_eq!(token(&again), token(&grant));
        assert_eq!(new.lock_state("stock")["holder"]["holds"], 3);
        assert_eq!(
            new.code(&format!("release stock --token {}", token(&grant))),
            0
        );
        assert!(token(&take(new, "stock")) > token(&grant));
    })
}

/// A group of two readers, of which one has two holds.
fn readers(old: &Cli) -> Check {
    let mut grants = vec![take(old, "prices --shared"), take(old, "prices --shared")];
    take(
        old,
        &format!("prices --shared --owner {}", owner(&grants[0])),
    );
    let stored = (old.lock_state("prices"), old.members("prices"));
    assert_eq!(stored.1.len(), 2);
    Box::new(move |new| {
        assert_eq!((new.lock_state("prices"), new.members("prices")), stored);
        grants.push(take(new, "prices --shared"));
        for grant in &grants {
            assert_eq!(token(grant), token(&grants[0]));
            assert_eq!(new.code("try prices"), 200);
            assert_eq!(
                new.code(&format!("release prices --member {}", owner(grant))),
                0
            );
        }
        assert!(token(&take(new, "prices")) > token(&grants[0]));
    })
}

/// A semaphore whose override of 3 leaves one permit.
fn semaphore(old: &Cli) -> Check {
    assert_eq!(old.code("limit workers 3"), 0);
    take(old, "workers --limit 100 --permits 2");
    let stored = old.members("workers");
    Box::new(move |new| {
        assert_eq!(new.members("workers"), stored);
        take(new, "workers --limit 100");
        assert_eq!(new.code("try workers --limit 100"), 200);
    })
}

/// A lock with two waiters. Their processes stay, because stores skip the waiters of a dead one.
fn queue(old: &Cli) -> Check {
    take(old, "queue");
    let waiters = [1, 2].map(|position| {
        let mut command = old.command(&format!("run queue --label waiter{position} -- true"));
        let waiter = Process::start(command.stdin(Stdio::null()));
        until("a waiter", || old.waiters("queue") == position);
        waiter
    });
    let stored = old.lock_state("queue");
    Box::new(move |new| {
        let mut command = new.command("run queue --label last -- true");
        let _last = Process::start(command.stdin(Stdio::null()));
        // On Postgres, `run` migrates the schema, and this version's `inspect` refuses it until then.
        until("the migration", || new.code("inspect queue") == 0);
        until("a third waiter", || new.waiters("queue") == 3);
        let mut state = new.lock_state("queue");
        let last = state["waiters"].as_array_mut().unwrap().pop().unwrap();
        assert_eq!((state, &last["label"]), (stored, &"last".into()));
        drop(waiters);
    })
}
