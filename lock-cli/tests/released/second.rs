//! What the second release, commit 67e6226, added to the command line.

use std::fs;

use super::{assert_exit_codes, has, json};
use crate::support::{Place, code};

/// Run in this order on one store.
const COMMANDS: &[(&str, i32)] = &[
    // Readers and writers.
    (
        "try prices --shared --ttl 10m --owner 0123456789abcdef0123456789abcdef",
        0,
    ),
    ("run prices --shared -n -- true", 0),
    ("run prices -n -- true", 200),
    ("run prices -w none -- true", 200),
    ("run prices -w 10ms -- true", 201),
    (
        "release prices --member 0123456789abcdef0123456789abcdef",
        0,
    ),
    (
        "release prices --member 0123456789abcdef0123456789abcdef",
        206,
    ),
    ("run prices --wait forever -- true", 0),
    // Semaphores.
    ("try workers --limit 3 --permits 2 --ttl 10m", 0),
    ("run workers --limit 3 -n -- true", 0),
    ("run workers --limit 3 --permits 2 -n -- true", 200),
    ("limit workers 4", 0),
    ("run workers --limit 3 --permits 2 -n -- true", 0),
    ("limit workers --clear", 0),
    ("try workers --limit 3 --permits 2", 200),
    // Accepted outcomes.
    ("run workers -n --accept busy -- true", 0),
    ("--accept busy,timeout run workers -w 10ms -- true", 0),
    ("run workers -n --accept timeout --accept lost -- true", 200),
    (
        "--store unix:///no/such/socket --accept store_unavailable list",
        0,
    ),
    ("release free --force --accept not_held", 0),
    ("release workers --token 1 --accept other_token", 0),
    // Other options and commands.
    ("run -- -x -- true", 0),
    ("config", 0),
    ("-v list", 0),
    ("list --verbose", 0),
    ("doctor --strict --allow persistence,clock", 0),
    ("man limit", 0),
    // Usage errors.
    ("try k --limit 0", 205),
    ("try k --permits 2", 205),
    ("try k --shared --limit 2", 205),
    ("limit k", 205),
    ("limit k 2 --clear", 205),
    ("release k --member me", 205),
    ("list --accept usage", 205),
    ("--config no-such-file.toml list", 205),
    ("--store memory: list", 205),
];

#[test]
fn command_lines_keep_their_exit_codes() {
    assert_exit_codes(COMMANDS);
}

#[test]
fn json_keeps_its_members() {
    let place = Place::new();
    let taken = json(&place, "try k --limit 3 --ttl 10m --label painter");
    let member = &json(&place, "inspect k")["members"][0];
    has(
        member,
        "owner label host pid mode holds held_for_ms remaining_ms",
    );
    has(&member["mode"]["shared"], "permits limit");
    has(&json(&place, "limit k 4"), "key limit");
    let release = format!("release k --member {}", taken["owner"].as_str().unwrap());
    has(&json(&place, &release), "released member");
    let config = json(&place, "config");
    has(&config, "store settings");
    has(&config["settings"][0], "key value origin");
    has(&json(&place, "limit k"), "error message exit_code");
}

#[test]
fn settings_come_from_a_file_and_from_variables() {
    let place = Place::new();
    assert_eq!(code(&mut place.distlock("try held --ttl 10m")), 0);
    fs::write(place.path("locks.toml"), format!("url = '{}'", place.url())).unwrap();
    let mut with_file = place.distlock("--config locks.toml try held");
    with_file
        .env_remove("DISTLOCK_URL")
        .env("XDG_STATE_HOME", place.path("state"));
    assert_eq!(code(&mut with_file), 200);

    let script = format!("{} --json inspect k >info", env!("CARGO_BIN_EXE_distlock"));
    assert_eq!(
        code(place.run_script("k", &script).env("DISTLOCK_TTL", "1h")),
        0
    );
    let info: serde_json::Value = serde_json::from_str(&place.text("info")).unwrap();
    assert!(
        info["holder"]["remaining_ms"].as_u64() > Some(30_000),
        "{info}"
    );
}
