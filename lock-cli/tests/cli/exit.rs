//! The exit codes and messages of `distlock`.

use std::{fs, io, os::unix::process::ExitStatusExt, process::Stdio};

use serde_json::Value;

use crate::support::{ChildProcess, Fixture, code, output, stderr, until};

/// As in a shell, a signal gives 128 + n and a failed start 126 or 127. The lock is always released.
#[test]
fn run_returns_exit_code_of_command() {
    let fixture = Fixture::new();
    for expected in [0, 1, 2, 77, 125, 126, 127, 200, 255] {
        let script = format!("exit {expected}");
        assert_eq!(code(&mut fixture.run_script("k", &script)), expected);
        assert!(fixture.is_free("k"), "after {script}");
    }
    for (signal, expected) in [
        ("TERM", 143),
        ("KILL", 137),
        ("INT", 130),
        ("RTMIN", 128 + 34),
    ] {
        let script = format!("kill -s {signal} $$; sleep 60");
        let mut command = fixture.distlock("run k -- bash -c");
        assert_eq!(code(command.arg(&script)), expected, "{signal}");
        assert!(fixture.is_free("k"), "after {signal}");
    }
    assert_eq!(
        code(&mut fixture.distlock("run k -- /no/such/command")),
        127
    );
    assert_eq!(code(&mut fixture.distlock("run k -- no-such-command")), 127);
    assert_eq!(code(&mut fixture.distlock("run k -- /etc/passwd")), 126);
    assert_eq!(code(&mut fixture.distlock("run k -- /etc")), 126);
    assert!(fixture.is_free("k"));
}

/// None of these errors writes to stdout.
#[test]
fn errors_have_distinct_exit_codes_and_messages() {
    let fixture = Fixture::new();
    let mut holder = ChildProcess::start(&mut fixture.run_script("k --label painter", "sleep 600"));
    until("a holder", || !fixture.is_free("k"));

    let busy = output(&mut fixture.distlock("run k --no-wait -- echo hello"));
    assert_eq!(busy.status.code(), Some(200));
    assert!(
        stderr(&busy).contains("busy, held by painter ("),
        "{busy:?}"
    );
    let late = output(&mut fixture.distlock("run k --wait 100ms -- echo hello"));
    assert_eq!(late.status.code(), Some(201));
    assert!(stderr(&late).contains("held by painter ("), "{late:?}");
    let tried = output(&mut fixture.distlock("try k"));
    assert_eq!(tried.status.code(), Some(200));
    for refused in [&busy, &late, &tried] {
        assert!(refused.stdout.is_empty(), "{refused:?}");
    }
    holder.signal(rustix::process::Signal::TERM);
    assert_eq!(holder.code(), 143);

    fs::write(
        fixture.path("text.db"),
        "this is no database, but a text of some length".repeat(99),
    )
    .unwrap();
    for (args, expected, text) in [
        ("--store sqlite:text.db run k -- echo", 204, "text.db"),
        (
            "--store sqlite:/no/such/folder/x.db run k -- echo",
            204,
            "/no/such/folder",
        ),
        (
            "--store sqlite:///proc/x.db run k -- echo",
            204,
            "/proc/x.db",
        ),
        ("--store mongodb://h run k -- echo", 205, "`sqlite:`"),
        (
            "--store sqlite://host/x run k -- echo",
            205,
            "three slashes",
        ),
        ("run k --ttl 0s -- echo", 205, "ttl"),
        ("run k --ttl soon -- echo", 205, "--ttl"),
        ("run k --ttl 10M -- echo", 205, "`10m`"),
        ("run k --bogus -- echo", 205, "--bogus"),
        ("run k", 205, "COMMAND"),
        ("run", 205, "KEY"),
        ("nonsense", 205, "nonsense"),
    ] {
        let refused = output(&mut fixture.distlock(args));
        assert_eq!(refused.status.code(), Some(expected), "{args}: {refused:?}");
        assert!(stderr(&refused).contains(text), "{args}: {refused:?}");
        assert!(refused.stdout.is_empty(), "{args}: {refused:?}");
    }
    let long = "x".repeat(256);
    assert_eq!(
        code(&mut fixture.distlock(&format!("run {long} -- echo"))),
        205
    );
}

#[test]
fn unwritable_stderr_does_not_change_exit_code() {
    let fixture = Fixture::new();
    assert_eq!(code(&mut fixture.distlock("try held --ttl 10m")), 0);
    let full = || fs::File::options().write(true).open("/dev/full").unwrap();
    let closed = || io::pipe().unwrap().1;
    for (args, expected) in [
        ("run held --no-wait -- true", 200),
        ("--json run held --no-wait -- true", 200),
        ("run k -- /no/such/command", 127),
        ("run", 205),
    ] {
        for stderr in [Stdio::from(full()), Stdio::from(closed())] {
            let ended = fixture.distlock(args).stderr(stderr).output().unwrap();
            assert_eq!(ended.status.code(), Some(expected), "{args}");
        }
    }
    // The command leaves a process behind, which causes a warning.
    let script = "sleep 600 & exit 7";
    let mut run = fixture.run_script("k --grace 10ms", script);
    assert_eq!(ChildProcess::start(run.stderr(full())).code(), 7);
    assert!(fixture.is_free("k"));
}

#[test]
fn json_prints_error_as_one_object() {
    let fixture = Fixture::new();
    assert_eq!(
        code(&mut fixture.distlock("try k --ttl 10m --label painter")),
        0
    );
    for (args, expected, error) in [
        ("--json run k --no-wait -- echo", 200, "busy"),
        ("--json run k --wait 10ms -- echo", 201, "timeout"),
        (
            "--json --store sqlite:/no/folder/x run k -- echo",
            204,
            "store_refused",
        ),
        ("--json --store mongodb://h list", 205, "usage"),
        ("--json run k --bogus -- echo", 205, "usage"),
        ("--json release other --force", 206, "not_held"),
        ("--json release k --token 1", 207, "other_token"),
    ] {
        let refused = output(&mut fixture.distlock(args));
        assert_eq!(refused.status.code(), Some(expected), "{args}: {refused:?}");
        let object: Value = serde_json::from_slice(&refused.stderr).expect(args);
        assert_eq!(object["error"], error, "{args}");
        assert_eq!(object["exit_code"], expected, "{args}");
        assert!(
            object["message"]
                .as_str()
                .is_some_and(|text| !text.is_empty()),
            "{args}"
        );
        if ["busy", "timeout", "other_token"].contains(&error) {
            assert_eq!(object["key"], "k");
            assert_eq!(object["holder"]["label"], "painter");
        }
    }
}

/// The option also applies if the rest of the command line is invalid.
#[test]
fn exit_code_base_shifts_distlock_codes() {
    let fixture = Fixture::new();
    assert_eq!(code(&mut fixture.distlock("try k --ttl 10m")), 0);
    assert_eq!(
        code(&mut fixture.distlock("--exit-code-base 90 run k --no-wait -- echo")),
        90
    );
    assert_eq!(
        code(&mut fixture.distlock("run k --exit-code-base=90 --wait 1ms -- echo")),
        91
    );
    assert_eq!(
        code(&mut fixture.distlock("run k --exit-code-base 90 --bogus -- echo")),
        95
    );
    let mut by_variable = fixture.distlock("run k --no-wait -- echo");
    assert_eq!(code(by_variable.env("DISTLOCK_EXIT_CODE_BASE", "30")), 30);
    assert_eq!(
        code(&mut fixture.distlock("--exit-code-base 250 list")),
        205
    );
    let mut by_empty = fixture.distlock("run k --no-wait -- echo");
    assert_eq!(code(by_empty.env("DISTLOCK_EXIT_CODE_BASE", "")), 200);
    // The command's own code is not shifted.
    assert_eq!(
        code(&mut fixture.run_script("free --exit-code-base 90", "exit 200")),
        200
    );
}

#[test]
fn errors_omit_url_passwords() {
    let fixture = Fixture::new();
    for url in [
        "etcd://u:geheim@host/x",
        "mongodb://u:geheim@host/x",
        "geheim",
        "u:geheim@host",
        "memory:geheim",
    ] {
        for option in ["", "--json"] {
            let mut command = fixture.distlock(&format!("{option} list"));
            let refused = output(command.env("DISTLOCK_URL", url));
            assert_eq!(refused.status.code(), Some(205), "{url}");
            assert!(!format!("{refused:?}").contains("geheim"), "{url}");
        }
    }
    // Query parameters are not printed either.
    for url in [
        "postgres://me:geheim@127.0.0.1:1/db?sslpassword=geheim&pasword=geheim",
        "redis://me:geheim@127.0.0.1:1/0?password=geheim",
        "etcd://me:geheim@127.0.0.1:1?password=geheim",
        "sqlite:locks.db?key=geheim",
        "sqlite://me:geheim@127.0.0.1/locks.db#geheim",
    ] {
        for args in [
            "list",
            "doctor",
            "config",
            "run k --no-wait -v -- true",
            "--json try k",
        ] {
            let mut command = fixture.distlock(args);
            command
                .env("DISTLOCK_POSTGRES__LISTEN_URL", url)
                .env("RUST_LOG", "trace");
            let ended = output(command.env("DISTLOCK_URL", url));
            assert!(
                !format!("{ended:?}").contains("geheim"),
                "{url} {args}: {ended:?}"
            );
        }
    }
    let mut help = fixture.distlock("run --help");
    let help = output(help.env("DISTLOCK_URL", "redis://:geheim@host"));
    assert!(!format!("{help:?}").contains("geheim"));
}

/// The command gets the caller's whole environment, and four more variables.
#[test]
fn run_passes_on_environment() {
    let fixture = Fixture::new();
    let mut command = fixture.distlock("run some/key -- env -0");
    command
        .env("DISTLOCK_X", "1")
        .env("FOO", "a b\nc")
        .env("EMPTY", "");
    let mut expected: Vec<String> = std::env::vars()
        .filter(|(name, _)| !name.starts_with("DISTLOCK_") && name != "_DISTLOCK_JOBS")
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    expected.extend([
        format!("DISTLOCK_URL={}", fixture.url()),
        "DISTLOCK_X=1".into(),
        "FOO=a b\nc".into(),
        "EMPTY=".into(),
        "DISTLOCK_KEY=some/key".into(),
    ]);
    let printed = String::from_utf8(output(&mut command).stdout).unwrap();
    let (added, mut got): (Vec<String>, Vec<String>) = printed
        .split_terminator('\0')
        .map(str::to_owned)
        .partition(|var| {
            var.starts_with("DISTLOCK_TOKEN=")
                || var.starts_with("DISTLOCK_OWNER=")
                || var.starts_with("_DISTLOCK_JOBS=")
        });
    expected.sort();
    got.sort();
    assert_eq!(got, expected);
    assert_eq!(added.len(), 3, "{added:?}");
}

/// The command uses the caller's stdin and stdout: 1 MB passes unchanged.
#[test]
fn run_passes_through_stdin_and_stdout() {
    let fixture = Fixture::new();
    let bytes: Vec<u8> = (0..1_000_000_u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    fs::write(fixture.path("in"), &bytes).unwrap();
    let mut feeder = std::process::Command::new("cat");
    let mut feeder = feeder
        .arg(fixture.path("in"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut command = fixture.distlock("run k -- cat");
    command.stdin(feeder.stdout.take().unwrap());
    let through = command.output().unwrap();
    assert!(through.status.success());
    assert!(through.stdout == bytes, "{} bytes", through.stdout.len());
    assert_eq!(feeder.wait().unwrap().into_raw(), 0);
}

/// Signals that the caller ignores, as with `nohup`, are ignored by the command too.
#[test]
fn run_keeps_ignored_signals_ignored() {
    let fixture = Fixture::new();
    let mut command = std::process::Command::new("sh");
    let program = env!("CARGO_BIN_EXE_distlock");
    command.env("DISTLOCK_URL", fixture.url());
    command.args(["-c", &format!("trap '' HUP; exec {program} run k -- sh -c 'kill -HUP $$; kill -HUP $PPID; sleep 0.1; echo alive'")]);
    let survived = output(&mut command);
    assert_eq!(String::from_utf8_lossy(&survived.stdout), "alive\n");
    assert_eq!(survived.status.code(), Some(0));
}

/// glibc would pass the file to a shell, which reports syntax errors and exits with 2.
#[cfg(target_os = "linux")]
#[test]
fn binary_for_another_cpu_exits_with_126() {
    let fixture = Fixture::new();
    let mut program = std::fs::read("/bin/true").unwrap();
    // An `e_machine` that is not assigned.
    program[18..20].copy_from_slice(&[0xfe, 0xfe]);
    std::fs::write(fixture.path("bytes"), program).unwrap();
    assert_eq!(
        code(&mut fixture.run_script("k", "install bytes program")),
        0
    );
    assert_eq!(code(&mut fixture.distlock("run k -- ./program")), 126);
    let mut in_path = fixture.distlock("run k -- program");
    assert_eq!(code(in_path.env("PATH", fixture.path(""))), 126);
}
