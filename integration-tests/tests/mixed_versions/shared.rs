//! Read-write locks and semaphores.

use std::process::Stdio;

use integration_tests::{process::Process, servers::until};
use serde_json::Value;

use crate::cli::{Cli, owner, take};

pub(crate) fn check(one: &Cli, other: &Cli) {
    readers_form_one_group(one, other);
    readers_and_writers_wait_in_one_queue(one, other);
    // Redlock has no semaphores.
    if !one.store.is_redlock() {
        permits_count_against_one_limit(one, other);
    }
}

fn remove(cli: &Cli, key: &str, grant: &Value) {
    assert_eq!(
        cli.code(&format!("release {key} --member {}", owner(grant))),
        0
    );
}

/// Starts a process that holds its lock until it is passed to [`finish`].
fn start(cli: &Cli, args: &str) -> Process {
    let mut command = cli.command(&format!("run {args} -- cat"));
    Process::start(command.stdin(Stdio::piped()))
}

fn finish(mut process: Process) {
    drop(process.child().stdin.take());
    assert!(process.wait().unwrap().success());
}

/// Each version can join, reacquire, upgrade and remove the read locks of the other.
fn readers_form_one_group(one: &Cli, other: &Cli) {
    let first = take(one, "prices --shared --label first");
    let second = take(other, "prices --shared --label second");
    assert_eq!(first["token"], second["token"]);
    assert_eq!(one.members("prices").len(), 2);
    assert_eq!(one.members("prices"), other.members("prices"));
    assert_eq!(one.lock_state("prices"), other.lock_state("prices"));

    let as_first = format!("run prices --no-wait --owner {}", owner(&first));
    assert_eq!(other.code(&format!("{as_first} --shared -- true")), 0);
    let upgrade = format!("{as_first} -- true");
    assert_eq!(other.code(&upgrade), 200);
    remove(one, "prices", &second);
    assert_eq!(other.code(&upgrade), 0);
    assert_eq!(one.code("try prices"), 200);

    remove(other, "prices", &first);
    let writer = take(one, "prices");
    assert!(writer["token"].as_u64() > first["token"].as_u64());
    assert_eq!(other.code("try prices --shared"), 200);
}

/// Readers of both versions are admitted together, and none overtakes a writer.
fn readers_and_writers_wait_in_one_queue(one: &Cli, other: &Cli) {
    let is_held_by = |label: &str| one.json("inspect catalog")["holder"]["label"] == label;
    let queue = |cli: &Cli, args: &str, waiters: usize| {
        let process = start(cli, &format!("catalog {args}"));
        until(args, || other.waiters("catalog") == waiters);
        process
    };
    let first = start(one, "catalog --label first");
    until("the first writer", || is_held_by("first"));
    let readers = [queue(other, "--shared", 1), queue(one, "--shared", 2)];
    let writer = queue(other, "--label second", 3);
    let late = queue(one, "--shared --label late", 4);
    assert_eq!(one.lock_state("catalog"), other.lock_state("catalog"));

    finish(first);
    until("two readers", || other.members("catalog").len() == 2);
    until("two waiters", || one.waiters("catalog") == 2);
    readers.into_iter().for_each(finish);
    until("the second writer", || is_held_by("second"));
    assert_eq!(one.waiters("catalog"), 1);
    finish(writer);
    finish(late);
}

/// A limit override that one version stores applies to the other, and admits the other's waiters.
fn permits_count_against_one_limit(one: &Cli, other: &Cli) {
    let two = "workers --limit 3 --permits 2";
    let first = take(one, two);
    assert_eq!(other.code(&format!("try {two}")), 200);
    let second = take(other, "workers --limit 3");
    assert_eq!(one.code("try workers --limit 3"), 200);

    let waiter = start(other, two);
    until("a waiter", || one.waiters("workers") == 1);
    assert_eq!(one.code("limit workers 5"), 0);
    until("three members", || one.members("workers").len() == 3);
    assert_eq!(one.members("workers"), other.members("workers"));
    assert_eq!(other.code("try workers --limit 100"), 200);
    finish(waiter);

    assert_eq!(other.code("limit workers --clear"), 0);
    assert_eq!(one.code("try workers --limit 3"), 200);
    remove(other, "workers", &first);
    remove(one, "workers", &second);
    take(other, "workers");
}
