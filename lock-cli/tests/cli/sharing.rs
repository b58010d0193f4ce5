//! Commands that share a lock: `--shared`, `--limit` and `--permits`, and the commands for
//! operators.

use std::fs;

use serde_json::Value;

use crate::support::{ChildProcess, Fixture, code, output, stderr, until};

fn json(fixture: &Fixture, args: &str) -> Value {
    let output = output(&mut fixture.distlock(&format!("--json {args}")));
    assert!(output.status.success(), "{args}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn text(fixture: &Fixture, args: &str) -> String {
    let output = output(&mut fixture.distlock(args));
    assert!(output.status.success(), "{args}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs until there is a file `end`.
const UNTIL_END: &str = "echo in >> log; while [ ! -e end ]; do sleep 0.01; done";

#[test]
fn shared_runs_overlap_and_exclude_writer() {
    let fixture = Fixture::new();
    let reader =
        || ChildProcess::start(&mut fixture.run_script("k --shared --label reader", UNTIL_END));
    let mut readers = [reader(), reader()];
    until("two readers", || fixture.text("log").lines().count() == 2);
    assert_eq!(code(&mut fixture.distlock("try k")), 200);
    let mut writer = ChildProcess::start(&mut fixture.run_script("k", "echo out >> log"));
    until("a writer that waits", || fixture.waiters("k") == 1);
    assert_eq!(code(&mut fixture.distlock("try k --shared")), 200);

    let seen = fixture.inspect("k");
    let members = seen["members"].as_array().unwrap();
    assert_eq!(members.len(), 2, "{seen}");
    assert!(members.iter().all(|member| member["label"] == "reader"));
    let shown = text(&fixture, "inspect k");
    for part in ["member 2", "reader (", "reads", "waiter 1"] {
        assert!(shown.contains(part), "{part} in {shown}");
    }

    fs::write(fixture.path("end"), "").unwrap();
    for run in readers.iter_mut().chain([&mut writer]) {
        assert_eq!(run.code(), 0);
    }
    assert_eq!(fixture.text("log"), "in\nin\nout\n");
    assert!(fixture.is_free("k"));
}

#[test]
fn limit_option_and_override_cap_permits() {
    let fixture = Fixture::new();
    let take = "try workers --limit 3 --permits 2 --ttl 10m";
    let first = json(&fixture, take);
    assert_eq!(code(&mut fixture.distlock(take)), 200);
    assert!(text(&fixture, "inspect workers").contains("2 of 3 permits"));
    assert_eq!(json(&fixture, "limit workers 4")["limit"], 4);
    let second = json(&fixture, take);
    assert_eq!(first["token"], second["token"]);
    assert!(text(&fixture, "limit workers --clear").contains("workers"));
    assert_eq!(code(&mut fixture.distlock(take)), 200);

    let member = first["owner"].as_str().unwrap();
    let release = format!("release workers --member {member}");
    assert!(text(&fixture, &release).contains(member));
    assert_eq!(
        code(&mut fixture.distlock(&release)),
        206,
        "already removed"
    );
    assert_eq!(
        fixture.inspect("workers")["members"][0]["owner"],
        second["owner"]
    );
    assert_eq!(code(&mut fixture.distlock("release workers --force")), 0);
    assert!(fixture.is_free("workers"));
}

#[test]
fn rejects_invalid_limit_and_permits() {
    let fixture = Fixture::new();
    for args in [
        "try k --limit 0",
        "try k --permits 2",
        "try k --shared --limit 2",
        "limit k",
        "limit k 0",
        "limit k 2 --clear",
    ] {
        assert_eq!(code(&mut fixture.distlock(args)), 205, "{args}");
    }
}

#[test]
fn full_semaphore_error_blames_no_single_process() {
    let fixture = Fixture::new();
    let take = "try workers --limit 1 --ttl 10m";
    assert!(text(&fixture, take).contains("lease left"));
    for args in [take, "try workers --limit 1 --wait 100ms"] {
        let message = stderr(&output(&mut fixture.distlock(args)));
        assert!(
            message.contains("held by readers or permit holders") && !message.contains("pid"),
            "{message}"
        );
    }
}

#[test]
fn limit_of_zero_suggests_exclusive_lock_which_pauses_semaphore() {
    let fixture = Fixture::new();
    let message = stderr(&output(&mut fixture.distlock("limit workers 0")));
    assert!(message.contains("to pause a semaphore"), "{message}");
    json(&fixture, "limit workers 5");
    json(&fixture, "try workers --ttl 10m");
    assert_eq!(code(&mut fixture.distlock("try workers --limit 3")), 200);
}

/// Behind a queued writer, the upgrade would deadlock, so it fails immediately despite the unlimited wait.
#[test]
fn run_nested_in_shared_run_upgrades() {
    let fixture = Fixture::new();
    let inner = format!(
        "{} run k -- sh -c 'echo written >> log'",
        env!("CARGO_BIN_EXE_distlock")
    );
    assert_eq!(code(&mut fixture.run_script("k --shared", &inner)), 0);
    assert_eq!(fixture.text("log"), "written\n");

    let script = format!("echo in > started; while [ ! -e end ]; do sleep 0.01; done; {inner}");
    let mut reader = ChildProcess::start(&mut fixture.run_script("k --shared", &script));
    fixture.text("started");
    let mut writer = ChildProcess::start(&mut fixture.run_script("k", "true"));
    until("a writer that waits", || fixture.waiters("k") == 1);
    fs::write(fixture.path("end"), "").unwrap();
    assert_eq!(reader.code(), 200);
    assert_eq!(writer.code(), 0);
}

/// Each write raises the token, while the reader's environment keeps the original one.
#[test]
fn runs_nested_in_shared_run_upgrade_repeatedly() {
    let fixture = Fixture::new();
    let write = format!("{} run k --no-wait --", env!("CARGO_BIN_EXE_distlock"));
    let sibling = format!("env DISTLOCK_TOKEN=$DISTLOCK_TOKEN {write} true");
    let script = format!("{write} true && {write} true && {write} {sibling}");
    let ran = output(&mut fixture.run_script("k --shared", &script));
    assert!(ran.status.success(), "{ran:?}");
    assert!(fixture.is_free("k"));
}

/// All members have the same token, so it cannot say whose permit to release.
#[test]
fn release_token_rejects_shared_lock() {
    let fixture = Fixture::new();
    for (key, mode) in [("readers", "--shared"), ("workers", "--limit 3")] {
        let take = format!("try {key} {mode} --ttl 10m");
        json(&fixture, &take);
        let token = &json(&fixture, &take)["token"];
        let refused = output(&mut fixture.distlock(&format!("release {key} --token {token}")));
        assert_eq!(refused.status.code(), Some(205), "{refused:?}");
        assert!(stderr(&refused).contains("--member"), "{refused:?}");
        let other_token = format!("release {key} --token 1");
        assert_eq!(code(&mut fixture.distlock(&other_token)), 207);
        assert_eq!(fixture.inspect(key)["members"].as_array().unwrap().len(), 2);
    }
}

#[test]
fn inspect_and_list_show_limit_override() {
    let fixture = Fixture::new();
    let words = |args| Vec::from_iter(text(&fixture, args).split_whitespace()).join(" ");
    assert!(fixture.inspect("k").get("limit").is_none());
    json(&fixture, "limit k 7");
    assert_eq!(fixture.inspect("k")["limit"], 7);
    assert_eq!(words("inspect k"), "lock k holder nobody limit 7");

    json(&fixture, "try k --limit 3 --permits 2 --ttl 10m");
    json(&fixture, "try other --ttl 10m");
    assert_eq!(fixture.inspect("k")["limit"], 7);
    assert!(words("inspect k").contains("2 of 7 permits"));
    let listed = json(&fixture, "list");
    assert_eq!(listed[0]["limit"], 7);
    assert!(listed[1].get("limit").is_none());
    assert!(words("list").contains("WAITERS LIMIT k "));
    assert!(words("list").contains(" 0 7 other "));

    json(&fixture, "limit k --clear");
    assert!(fixture.inspect("k").get("limit").is_none());
    assert!(!words("list").contains("LIMIT"));
}
