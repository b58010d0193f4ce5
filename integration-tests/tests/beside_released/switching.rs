//! Locks in two stores, which version 0.1.1 added: the mark of a move, and plain Redis locks.

use integration_tests::{
    program::{Release, distlock, released},
    servers::redis::RedisServer,
};

use crate::side::{Side, Store};

/// Far more than the test lasts, in microseconds.
const OFFSET: u64 = 1_000_000_000_000;

/// The release and this version, in this order if `first` is 0.
fn sides(store: &Store, first: usize) -> [Side; 2] {
    let mut programs = [released(Release::Third), distlock()];
    programs.rotate_left(first);
    programs.map(|program| Side::new(&program, store))
}

fn token(side: &Side, key: &str) -> u64 {
    let taken = side.json(&format!("try {key} --ttl 10m"));
    taken["token"].as_u64().unwrap()
}

#[test]
#[ignore = "slow"]
fn each_reads_the_mark_of_the_others_move() {
    for first in 0..2 {
        let folder = tempfile::tempdir().unwrap();
        let url = |name| format!("sqlite://{}", folder.path().join(name).display());
        let store = Store::at(url("new.db"))
            .with("DISTLOCK_ALSO", &url("old.db"))
            .with("DISTLOCK_MOVE", "m1")
            .with("DISTLOCK_TOKEN_OFFSET", &OFFSET.to_string());
        let [one, other] = sides(&store, first);
        let before = token(&other, "before");
        assert_eq!(one.json("move")["switched"], true);

        assert_eq!(other.json("move --check")["switched"], true);
        assert!(token(&other, "after") > before + OFFSET / 2);
        for side in [&one, &other] {
            assert_eq!(side.json("inspect before")["holder"]["token"], before);
        }
        one.is_read_by(&other);
    }
}

/// The versions use different first stores, so only the plain key keeps them apart.
#[test]
#[ignore = "slow"]
fn both_use_one_plain_redis_key() {
    for first in 0..2 {
        let (folder, server) = (tempfile::tempdir().unwrap(), RedisServer::start());
        let plain = format!("redis+plain://{}/0?key=lock:{{}}", server.address());
        let store = |name| {
            let url = format!("sqlite://{}", folder.path().join(name).display());
            Store::at(url).with("DISTLOCK_ALSO", &plain)
        };
        let [one, _] = sides(&store("one.db"), first);
        let [_, other] = sides(&store("other.db"), first);

        let taken = one.json("try k --ttl 10m");
        let owner = taken["owner"].as_str().unwrap();
        let value = server.command(&["GET", "lock:k"]);
        assert!(value.contains(&format!("distlock:{owner}:")), "{value}");
        assert_eq!(other.code("try k"), 200);
        assert_eq!(other.json("inspect k")["holder"]["owner"], owner);
        let reentrant = format!("run k --no-wait --owner {owner} -- true");
        assert_eq!(other.code(&reentrant), 0);
        assert_eq!(server.command(&["GET", "lock:k"]), value);
        assert_eq!(other.code("release k --force"), 0);
        token(&other, "k");
    }
}
