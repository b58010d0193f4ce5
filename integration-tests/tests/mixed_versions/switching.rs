//! Locks in two stores: the switch marker, the recorded token offset and plain Redis locks.

use std::path::PathBuf;

use integration_tests::servers::redis::RedisServer;

use crate::{
    cli::{Cli, Store},
    programs,
};

/// Far more than clock-based tokens, which count microseconds, increase during the test.
const OFFSET: u64 = 1_000_000_000_000;

/// The release and this version, in both orders.
fn pairs() -> [[PathBuf; 2]; 2] {
    let [old, new] = programs();
    [[old.clone(), new.clone()], [new, old]]
}

fn clis(programs: &[PathBuf; 2], store: &Store) -> [Cli; 2] {
    programs.each_ref().map(|program| Cli::new(program, store))
}

fn token(cli: &Cli, key: &str) -> u64 {
    let taken = cli.json(&format!("try {key} --ttl 10m"));
    taken["token"].as_u64().unwrap()
}

#[test]
#[ignore = "slow"]
fn versions_read_each_others_switch_marker() {
    for programs in pairs() {
        let directory = tempfile::tempdir().unwrap();
        let url = |name| format!("sqlite://{}", directory.path().join(name).display());
        let store = Store::at(url("new.db"))
            .with("DISTLOCK_ALSO", &url("old.db"))
            .with("DISTLOCK_MOVE", "m1")
            .with("DISTLOCK_TOKEN_OFFSET", &OFFSET.to_string());
        let [one, other] = clis(&programs, &store);
        let before = token(&other, "before");
        assert_eq!(one.json("move")["switched"], true);

        assert_eq!(other.json("move --check")["switched"], true);
        assert!(token(&other, "after") > before + OFFSET / 2);
        for cli in [&one, &other] {
            assert_eq!(cli.json("inspect before")["holder"]["token"], before);
        }
        one.check_lock_is_visible_to(&other);
    }
}

/// After the move, neither version has `token_offset` in its settings.
#[test]
#[ignore = "slow"]
fn versions_apply_each_others_recorded_token_offset() {
    for programs in pairs() {
        let directory = tempfile::tempdir().unwrap();
        let url = |name| format!("sqlite://{}", directory.path().join(name).display());
        let moved = Store::at(url("new.db"));
        let moving = moved
            .clone()
            .with("DISTLOCK_ALSO", &url("old.db"))
            .with("DISTLOCK_MOVE", "m1")
            .with("DISTLOCK_TOKEN_OFFSET", &OFFSET.to_string());
        let [mover, _] = clis(&programs, &moving);
        assert_eq!(mover.json("move")["switched"], true);
        let last = token(&mover, "last");

        let [one, other] = clis(&programs, &moved);
        assert_eq!(other.json("inspect last")["holder"]["token"], last);
        let next = token(&other, "next");
        assert!((last..last + OFFSET / 2).contains(&next), "{next}");
        one.check_lock_is_visible_to(&other);
    }
}

/// The versions use different main stores, so only the plain key provides exclusion.
#[test]
#[ignore = "slow"]
fn versions_share_plain_redis_key() {
    for programs in pairs() {
        let (directory, server) = (tempfile::tempdir().unwrap(), RedisServer::start());
        let plain = format!("redis+plain://{}/0?key=lock:{{}}", server.address());
        let store = |name| {
            let url = format!("sqlite://{}", directory.path().join(name).display());
            Store::at(url).with("DISTLOCK_ALSO", &plain)
        };
        let [one, _] = clis(&programs, &store("one.db"));
        let [_, other] = clis(&programs, &store("other.db"));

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
