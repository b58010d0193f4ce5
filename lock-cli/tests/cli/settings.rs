//! The command line reads the same settings as applications do.

mod migration;

use std::{
    fs,
    process::{Command, Output},
};

use serde_json::Value;

use crate::support::{ChildProcess, Fixture, code, during_outage, output, stderr, until};

/// Removes the fixture's `DISTLOCK_URL`, and moves the default store into its directory.
fn without_url(mut command: Command, fixture: &Fixture) -> Command {
    command
        .env_remove("DISTLOCK_URL")
        .env("XDG_STATE_HOME", fixture.path("state"));
    command
}

#[test]
fn config_file_selects_store() {
    let fixture = Fixture::new();
    assert_eq!(code(&mut fixture.distlock("try k --ttl 10m")), 0);
    let text = format!(
        "url = '{}'\nwait = '1ms'\nmax_hold = '1ms'\n",
        fixture.url()
    );
    fs::write(fixture.path("locks.toml"), text).unwrap();
    let with_file = |args: &str| {
        let command = fixture.distlock(&format!("--config locks.toml {args}"));
        output(&mut without_url(command, &fixture))
    };
    assert_eq!(
        with_file("run k --no-wait -- true").status.code(),
        Some(200)
    );
    let free = with_file("run free -- sleep 0.2");
    assert_eq!((free.status.code(), &*stderr(&free)), (Some(0), ""));
    fs::write(fixture.path("locks.toml"), "ulr = 'sqlite:x'").unwrap();
    let wrong = with_file("list");
    assert_eq!(wrong.status.code(), Some(205));
    assert!(stderr(&wrong).contains("`ulr`"), "{wrong:?}");
}

/// An application may reject these variables, but they cannot change the locks.
#[test]
fn ignored_variables_only_cause_warning() {
    let fixture = Fixture::new();
    for (name, value, warns) in [
        ("DISTLOCK_PREFIX", "shop", true),
        ("DISTLOCK_REDIS__CLAIM_WINDOW", "1s", true),
        ("DISTLOCK_TTL", "soon", true),
        ("DISTLOCK_OPERATION_TIMEOUT", "soon", true),
        ("DISTLOCK_ULR", "x", true),
        ("DISTLOCK_WAIT", "1ms", false),
        ("DISTLOCK_MAX_HOLD", "1ms", false),
        ("DISTLOCK_RENEWAL", "1h", false),
        ("DISTLOCK_LABEL", "", false),
        ("DISTLOCK_SERVICE_HOST", "127.0.0.1", false),
        ("DISTLOCK_PORT_7070_TCP_ADDR", "127.0.0.1", false),
        ("DISTLOCK_BENCH_URL", "memory:", false),
    ] {
        let ended = output(fixture.distlock("run k -- sleep 0.1").env(name, value));
        assert_eq!(ended.status.code(), Some(0), "{name}: {ended:?}");
        let warnings = stderr(&ended);
        assert_eq!(warnings.contains(name), warns, "{name}: {warnings}");
    }
    let mut run = fixture.distlock("run k -- sleep 600");
    let _running = ChildProcess::start(run.env("DISTLOCK_TTL", "10m"));
    until("a holder", || !fixture.is_free("k"));
    let left = fixture.inspect("k")["holder"]["remaining_ms"].as_u64();
    assert!(left.unwrap() > 300_000, "`run` should use DISTLOCK_TTL");
    assert_eq!(
        code(fixture.distlock("try j").env("DISTLOCK_TTL", "10m")),
        0
    );
    let left = fixture.inspect("j")["holder"]["remaining_ms"].as_u64();
    assert!(left.unwrap() > 300_000, "`try` should use DISTLOCK_TTL");
}

#[test]
fn try_holds_for_at_least_30_s_and_rejects_invalid_ttl() {
    let fixture = Fixture::new();
    let short = output(fixture.distlock("--json try k").env("DISTLOCK_TTL", "5s"));
    let grant: Value = serde_json::from_slice(&short.stdout).unwrap();
    assert_eq!(grant["ttl_ms"], 30_000);
    assert_eq!(
        code(fixture.distlock("try j").env("DISTLOCK_TTL", "300")),
        205
    );
}

#[test]
fn command_that_cannot_start_keeps_no_min_hold() {
    let fixture = Fixture::new();
    fs::write(fixture.path("script"), "#!/bin/sh").unwrap();
    for (command, expected) in [("./missing", 127), ("./script", 126)] {
        let mut run = fixture.distlock("run k --min-hold 1h --");
        assert_eq!(code(run.arg(command)), expected);
        assert!(fixture.is_free("k"), "{command}");
    }
    assert_eq!(
        code(&mut fixture.run_script("k --min-hold 1h", "exit 127")),
        127
    );
    assert!(!fixture.is_free("k"));
}

#[test]
fn nested_command_needs_the_options_of_the_enclosing_run() {
    let (fixture, program) = (Fixture::new(), env!("CARGO_BIN_EXE_distlock"));
    fs::write(fixture.path("locks.toml"), "url = 'sqlite:other.db'").unwrap();
    for (outer, inner, expected) in [
        ("--store sqlite:other.db", "", 205),
        ("--config locks.toml", "", 205),
        ("--config locks.toml", "--config locks.toml", 0),
        ("--store sqlite:other.db", "--store sqlite:", 0),
        ("--store sqlite:", "", 0),
        ("", "", 0),
    ] {
        let run = fixture.run_script(
            &format!("{outer} k"),
            &format!("'{program}' run {inner} j -- true"),
        );
        assert_eq!(
            code(&mut without_url(run, &fixture)),
            expected,
            "{outer}; {inner}"
        );
    }
}

#[test]
fn nested_command_rejects_variable_that_enclosing_run_has_overridden() {
    let (fixture, program) = (Fixture::new(), env!("CARGO_BIN_EXE_distlock"));
    for (variable, expected) in [("", 205), ("DISTLOCK_URL=sqlite:third.db", 0)] {
        let script = format!("{variable} '{program}' run j -- true");
        assert_eq!(
            code(&mut fixture.run_script("--store sqlite:other.db k", &script)),
            expected
        );
    }
}

#[cfg(feature = "redis")]
#[test]
fn rejects_blank_prefix() {
    let fixture = Fixture::new();
    fs::write(fixture.path("locks.yaml"), "url: redis://cache\nprefix:\n").unwrap();
    let config = || without_url(fixture.distlock("--config locks.yaml config"), &fixture);
    let refused = output(&mut config());
    assert!(stderr(&refused).contains("`prefix`"), "{refused:?}");
    assert_eq!(code(config().env("DISTLOCK_PREFIX", "shop")), 0);
}

fn run_with_variable(fixture: &Fixture, name: &str, value: &str) -> Output {
    output(without_url(fixture.distlock("run k -- true"), fixture).env(name, value))
}

/// The default store would not exclude the processes on other machines.
#[test]
fn rejects_default_store_if_ignored_variable_names_another() {
    let fixture = Fixture::new();
    for (name, value) in [
        ("DISTLOCK_URL_FILE", "/run/secrets/hunter2"),
        ("DISTLOCK_STORE", "hunter2"),
        ("DISTLOCK_DATABASE_URL", "jdbc:hunter2"),
        ("DISTLOCK_REDIS__URL", "redis://:hunter2@cache"),
        ("DISTLOCK_REDIS_HOST", "hunter2"),
        ("DISTLOCK_ULR", "postgres://app:hunter2@db/shop"),
        ("DISTLOCK_PREFIX", "hunter2"),
        ("DISTLOCK_REDIS__CLAIM_WINDOW", "1s"),
    ] {
        let refused = run_with_variable(&fixture, name, value);
        let error = stderr(&refused);
        assert_eq!(refused.status.code(), Some(205), "{name}: {error}");
        assert!(
            error.contains(name) && error.contains(" DISTLOCK_URL"),
            "{error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    }
    let pod = ("KUBERNETES_SERVICE_HOST", "10.0.0.1");
    assert_eq!(
        run_with_variable(&fixture, pod.0, pod.1).status.code(),
        Some(205)
    );
    assert_eq!(code(fixture.distlock("run k -- true").envs([pod])), 0);
}

#[test]
fn accepts_default_store_beside_other_ignored_variables() {
    let fixture = Fixture::new();
    for (name, value) in [
        ("DISTLOCK_URL_FILE", ""),
        ("DISTLOCK_WEBHOOK_URL", "https://example.com"),
        ("DISTLOCK_HOST", "web-1"),
        ("DISTLOCK_JOB", "postgres:backup"),
        ("DISTLOCK_LABEL", "redis://cache"),
    ] {
        let ended = run_with_variable(&fixture, name, value);
        assert_eq!(ended.status.code(), Some(0), "{name}: {ended:?}");
    }
}

#[test]
fn rejects_empty_or_memory_url() {
    let fixture = Fixture::new();
    for (url, part) in [
        ("", "is empty"),
        ("memory:", "not exclude other processes"),
        ("MEMORY://", "not exclude other processes"),
    ] {
        for args in ["list", "run k -- true", "try k", "config"] {
            let refused = output(fixture.distlock(args).env("DISTLOCK_URL", url));
            assert_eq!(
                refused.status.code(),
                Some(205),
                "{url} {args}: {refused:?}"
            );
            assert!(stderr(&refused).contains(part), "{url} {args}: {refused:?}");
        }
    }
    assert_eq!(code(fixture.distlock("list").args(["--store", ""])), 205);
}

#[test]
fn config_shows_effective_settings_and_origins() {
    let fixture = Fixture::new();
    let shown = |command: &mut Command| {
        let shown = output(command);
        assert!(shown.status.success(), "{shown:?}");
        String::from_utf8(shown.stdout).unwrap()
    };
    let text = shown(&mut without_url(fixture.distlock("config"), &fixture));
    let file = fixture.path("state/distlock/locks.db");
    assert!(
        text.starts_with(&format!("sqlite:{}\n", file.display())),
        "{text}"
    );
    assert!(!file.exists(), "`config` must not open the store");

    if !cfg!(feature = "redis") {
        return;
    }
    fs::write(fixture.path("locks.toml"), "prefix = 'shop'\nttl = '10s'").unwrap();
    let mut command = fixture.distlock("--json config --config locks.toml");
    let text = shown(
        command
            .env("DISTLOCK_URL", "redis://me:secret@cache.example/2")
            .env("DISTLOCK_REDIS__CLAIM_WINDOW", "1s"),
    );
    assert!(!text.contains("secret"), "{text}");
    let value: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(value["store"], "redis://cache.example/2");
    for (key, value_and_origin) in [
        ("url", ("redis://cache.example/2", "variable DISTLOCK_URL")),
        ("prefix", ("shop", "in locks.toml")),
        ("ttl", ("10s", "in locks.toml")),
        (
            "redis.claim_window",
            ("1s", "variable DISTLOCK_REDIS__CLAIM_WINDOW"),
        ),
    ] {
        let settings = value["settings"].as_array().unwrap();
        let setting = settings
            .iter()
            .find(|setting| setting["key"] == key)
            .expect(key);
        let got = (setting["value"].as_str(), setting["origin"].as_str());
        assert_eq!(got, (Some(value_and_origin.0), Some(value_and_origin.1)));
    }
}

#[test]
fn verbose_prints_store() {
    let fixture = Fixture::new();
    let named = output(&mut fixture.distlock("list -v"));
    assert!(stderr(&named).contains("locks.db"), "{named:?}");
    assert_eq!(stderr(&output(&mut fixture.distlock("list"))), "");
}

/// The default store would not exclude the other machines that use the file.
#[test]
fn rejects_config_file_without_url() {
    let fixture = Fixture::new();
    let run = || fixture.distlock("--config locks.toml run k -- true");
    for text in ["", "ttl = '20s'"] {
        fs::write(fixture.path("locks.toml"), text).unwrap();
        let refused = output(&mut without_url(run(), &fixture));
        assert_eq!(refused.status.code(), Some(205), "{refused:?}");
        assert!(stderr(&refused).contains("locks.toml"), "{refused:?}");
        assert!(!fixture.path("state").exists());
        assert_eq!(code(&mut run()), 0, "with DISTLOCK_URL");
    }
    fs::write(fixture.path("locks.toml"), "url = 'sqlite:'").unwrap();
    assert_eq!(code(&mut without_url(run(), &fixture)), 0);
}

#[test]
fn a_nested_command_finds_a_relative_store_from_another_directory() {
    let fixture = Fixture::new();
    let directory = fixture.path("a b?#%41é");
    fs::create_dir_all(directory.join("sub")).unwrap();
    let program = env!("CARGO_BIN_EXE_distlock");
    let script = format!("cd sub; echo $DISTLOCK_URL; {program} --json inspect k");
    for path in ["l.db", "sub/../l%20.db", "../l.db"] {
        let mut run = fixture.run_script("k", &script);
        let url = format!("sqlite:{path}?busy_timeout_ms=9000");
        let ran = output(run.current_dir(&directory).env("DISTLOCK_URL", url));
        assert!(ran.status.success(), "{ran:?}");
        let printed = String::from_utf8(ran.stdout).unwrap();
        let (url, info) = printed.split_once('\n').unwrap();
        assert!(url.ends_with(".db?busy_timeout_ms=9000"), "{url}");
        let info: Value = serde_json::from_str(info).unwrap();
        assert!(info["holder"].is_object(), "{path}: {printed}");
    }
}

#[test]
fn operation_timeout_limits_requests() {
    let fixture = Fixture::new();
    assert_eq!(code(&mut fixture.distlock("run k -- true")), 0);
    let mut try_lock = fixture.distlock("try k");
    try_lock.env("DISTLOCK_OPERATION_TIMEOUT", "77ms");
    let failed = during_outage(&fixture, || output(&mut try_lock));
    assert!(stderr(&failed).contains("timeout is 77ms"), "{failed:?}");
}
