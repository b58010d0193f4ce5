//! Commands that share a lock: `--shared`, `--limit` and `--permits`, and the commands for
//! operators.

use std::fs;

use serde_json::Value;

use crate::support::{Place, Running, code, output, stderr, until};

fn json(place: &Place, args: &str) -> Value {
    let output = output(&mut place.distlock(&format!("--json {args}")));
    assert!(output.status.success(), "{args}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn text(place: &Place, args: &str) -> String {
    let output = output(&mut place.distlock(args));
    assert!(output.status.success(), "{args}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs until there is a file `end`.
const UNTIL_END: &str = "echo in >> log; while [ ! -e end ]; do sleep 0.01; done";

/// Readers run at the same time, and a writer after the last of them.
#[test]
fn readers_run_together_and_a_writer_alone() {
    let place = Place::new();
    let reader = || Running::start(&mut place.run_script("k --shared --label reader", UNTIL_END));
    let mut readers = [reader(), reader()];
    until("two readers", || place.text("log").lines().count() == 2);
    assert_eq!(code(&mut place.distlock("try k")), 200);
    let mut writer = Running::start(&mut place.run_script("k", "echo out >> log"));
    until("a writer that waits", || place.waiters("k") == 1);
    assert_eq!(code(&mut place.distlock("try k --shared")), 200);

    let seen = place.inspect("k");
    let members = seen["members"].as_array().unwrap();
    assert_eq!(members.len(), 2, "{seen}");
    assert!(members.iter().all(|member| member["label"] == "reader"));
    let shown = text(&place, "inspect k");
    for part in ["member 2", "reader (", "reads", "waiter 1"] {
        assert!(shown.contains(part), "{part} in {shown}");
    }

    fs::write(place.path("end"), "").unwrap();
    for run in readers.iter_mut().chain([&mut writer]) {
        assert_eq!(run.code(), 0);
    }
    assert_eq!(place.text("log"), "in\nin\nout\n");
    assert!(place.is_free("k"));
}

/// The permits in use never exceed the limit, whether the claims or an operator has set it.
#[test]
fn a_semaphore_has_so_many_permits() {
    let place = Place::new();
    let take = "try workers --limit 3 --permits 2 --ttl 10m";
    let first = json(&place, take);
    assert_eq!(code(&mut place.distlock(take)), 200);
    assert!(text(&place, "inspect workers").contains("2 of 3 permits"));
    assert_eq!(json(&place, "limit workers 4")["limit"], 4);
    let second = json(&place, take);
    assert_eq!(first["token"], second["token"]);
    assert!(text(&place, "limit workers --clear").contains("workers"));
    assert_eq!(code(&mut place.distlock(take)), 200);

    let member = first["owner"].as_str().unwrap();
    let release = format!("release workers --member {member}");
    assert!(text(&place, &release).contains(member));
    assert_eq!(code(&mut place.distlock(&release)), 206, "it has left");
    assert_eq!(
        place.inspect("workers")["members"][0]["owner"],
        second["owner"]
    );
    assert_eq!(code(&mut place.distlock("release workers --force")), 0);
    assert!(place.is_free("workers"));
}

#[test]
fn impossible_limits_are_wrong_usage() {
    let place = Place::new();
    for args in [
        "try k --limit 0",
        "try k --permits 2",
        "try k --shared --limit 2",
        "limit k",
        "limit k 0",
        "limit k 2 --clear",
    ] {
        assert_eq!(code(&mut place.distlock(args)), 205, "{args}");
    }
}

/// An exclusive command inside a shared one of the same lock is an upgrade. Behind a waiting writer
/// it could never succeed, so it is refused although it would wait forever.
#[test]
fn a_reader_writes_from_inside() {
    let place = Place::new();
    let inner = format!(
        "{} run k -- sh -c 'echo written >> log'",
        env!("CARGO_BIN_EXE_distlock")
    );
    assert_eq!(code(&mut place.run_script("k --shared", &inner)), 0);
    assert_eq!(place.text("log"), "written\n");

    let script = format!("echo in > started; while [ ! -e end ]; do sleep 0.01; done; {inner}");
    let mut reader = Running::start(&mut place.run_script("k --shared", &script));
    place.text("started");
    let mut writer = Running::start(&mut place.run_script("k", "true"));
    until("a writer that waits", || place.waiters("k") == 1);
    fs::write(place.path("end"), "").unwrap();
    assert_eq!(reader.code(), 200);
    assert_eq!(writer.code(), 0);
}

/// Each write raises the token, while the reader's environment keeps the original one.
#[test]
fn a_reader_writes_repeatedly_from_inside() {
    let place = Place::new();
    let write = format!("{} run k --no-wait --", env!("CARGO_BIN_EXE_distlock"));
    let sibling = format!("env DISTLOCK_TOKEN=$DISTLOCK_TOKEN {write} true");
    let script = format!("{write} true && {write} true && {write} {sibling}");
    let ran = output(&mut place.run_script("k --shared", &script));
    assert!(ran.status.success(), "{ran:?}");
    assert!(place.is_free("k"));
}

/// All members have the same token, so it cannot say whose permit to release.
#[test]
fn a_token_does_not_release_a_group() {
    let place = Place::new();
    for (key, mode) in [("readers", "--shared"), ("workers", "--limit 3")] {
        let take = format!("try {key} {mode} --ttl 10m");
        json(&place, &take);
        let token = &json(&place, &take)["token"];
        let refused = output(&mut place.distlock(&format!("release {key} --token {token}")));
        assert_eq!(refused.status.code(), Some(205), "{refused:?}");
        assert!(stderr(&refused).contains("--member"), "{refused:?}");
        let other_token = format!("release {key} --token 1");
        assert_eq!(code(&mut place.distlock(&other_token)), 207);
        assert_eq!(place.inspect(key)["members"].as_array().unwrap().len(), 2);
    }
}

#[test]
fn a_limit_override_is_shown() {
    let place = Place::new();
    let words = |args| Vec::from_iter(text(&place, args).split_whitespace()).join(" ");
    assert!(place.inspect("k").get("limit").is_none());
    json(&place, "limit k 7");
    assert_eq!(place.inspect("k")["limit"], 7);
    assert_eq!(words("inspect k"), "lock k holder nobody limit 7");

    json(&place, "try k --limit 3 --permits 2 --ttl 10m");
    json(&place, "try other --ttl 10m");
    assert_eq!(place.inspect("k")["limit"], 7);
    assert!(words("inspect k").contains("2 of 7 permits"));
    let listed = json(&place, "list");
    assert_eq!(listed[0]["limit"], 7);
    assert!(listed[1].get("limit").is_none());
    assert!(words("list").contains("WAITERS LIMIT k "));
    assert!(words("list").contains(" 0 7 other "));

    json(&place, "limit k --clear");
    assert!(place.inspect("k").get("limit").is_none());
    assert!(!words("list").contains("LIMIT"));
}
