//! Tests which locks each setup selects.

use std::{path::Path, process::Command};

use integration_tests::{
    program::{RELEASE, distlock, distlock_of},
    servers::{postgres::PostgresServer, redis::RedisServer},
};

#[test]
fn setups_select_the_intended_locks_or_are_refused() {
    check(&distlock(), |_| true);
}

#[test]
#[ignore = "slow"]
fn accepted_setups_select_the_same_locks_in_the_release() {
    check(&distlock_of(RELEASE), |expected| {
        ["held", "same"].contains(&expected)
    });
}

fn check(program: &Path, is_selected: fn(&str) -> bool) {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    let table = include_str!("locks.txt")
        .replace("//REDIS", &format!("//{}", redis.address()))
        .replace("@REDIS", &format!("@{}", redis.address()))
        .replace("//POSTGRES", &format!("//{}", postgres.address()))
        .replace("@POSTGRES", &format!("@{}", postgres.address()));
    let (mut key, mut wrong) = (0, Vec::new());
    for line in table
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        let mut words = line.split_whitespace();
        let (expected, url) = (words.next().unwrap(), words.next().unwrap());
        let variables = Vec::from_iter(words.map(|it| it.split_once('=').unwrap()));
        key += usize::from(expected == "held");
        let ends_with = |args: &str, code: i32, text: &str| {
            let mut command = Command::new(program);
            command
                .env_clear()
                .env("DISTLOCK_URL", url)
                .envs(variables.clone());
            let output = command.args(args.split(' ')).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            let is_right = output.status.code() == Some(code) && error.contains(text);
            (!is_right).then(|| format!("{line}: {args}: {}: {error}", output.status))
        };
        let take = format!("try k{key} --ttl 10m");
        wrong.extend(match expected {
            _ if !is_selected(expected) => None,
            "held" => ends_with(&take, 0, ""),
            "same" => ends_with(&take, 200, ""),
            text => ends_with(&take, 205, text).or_else(|| ends_with("config", 205, text)),
        });
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
