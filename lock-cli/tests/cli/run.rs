//! `distlock run`: lock loss, signals, crashes and nested runs.

mod process_tree;
mod restart;

use std::{
    fs,
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::support::{
    ChildProcess, Fixture, code, during_outage, is_alive, output, read, start_as_pid_1, stderr,
    timestamp_script, timestamps, until,
};

const SECOND: Duration = Duration::from_secs(1);

/// This includes a process that ignores SIGTERM.
#[test]
fn loss_kills_process_group_after_grace() {
    let fixture = Fixture::new();
    let script = "trap '' TERM; sleep 600 & echo $! >> pids; echo $$ >> pids; wait; sleep 600";
    let mut run = ChildProcess::start(&mut fixture.run_script("k --ttl 3s --grace 300ms", script));
    let pids = fixture.pids("pids", 2);
    assert_eq!(code(&mut fixture.distlock("release k --force")), 0);
    let forced = Instant::now();
    assert_eq!(run.code(), 202);
    // This takes one renewal interval plus the grace period. The rest of the limit is for a slow machine.
    assert!(forced.elapsed() < 10 * SECOND, "{:?}", forced.elapsed());
    for pid in pids {
        assert!(!is_alive(pid), "{pid} is still running");
    }
}

#[test]
fn sigterm_terminates_group_and_releases_lock() {
    let fixture = Fixture::new();
    let script = "sleep 600 & echo $! >> pids; echo $$ >> pids; wait";
    let mut run = ChildProcess::start(&mut fixture.run_script("k", script));
    let pids = fixture.pids("pids", 2);
    run.signal(Signal::TERM);
    assert_eq!(run.code(), 143);
    for pid in pids {
        assert!(!is_alive(pid), "{pid} is still running");
    }
    assert!(fixture.is_free("k"));
}

/// Even a command that ignores SIGTERM never overlaps with the next holder's command.
#[test]
fn outage_kills_command_before_lease_expires() {
    let fixture = Fixture::new();
    let mut first =
        ChildProcess::start(&mut fixture.run_script("k --ttl 3s", &timestamp_script("first")));
    fixture.text("first");
    let mut second =
        ChildProcess::start(&mut fixture.run_script("k --wait 60s", "date +%s%N > second"));
    until("a waiter", || fixture.waiters("k") == 1);
    let exit_code = during_outage(&fixture, || first.code());
    assert_eq!(exit_code, 202);
    assert_eq!(second.code(), 0);
    let last = *timestamps(&fixture.text("first")).last().unwrap();
    let next = timestamps(&fixture.text("second"))[0];
    assert!(last < next, "overlap of {} ms", (last - next) / 1_000_000);
}

#[test]
fn a_loss_names_the_last_renewal_error() {
    let fixture = Fixture::new();
    let mut command = fixture.run_script("k --ttl 9s --on-lost warn", "echo > started; sleep 600");
    let _run = ChildProcess::start(command.stderr(fs::File::create(fixture.path("err")).unwrap()));
    fixture.text("started");
    let warnings = || read(&fixture.path("err"));
    during_outage(&fixture, || {
        until("a warning", || warnings().contains("the command continues"))
    });
    assert!(warnings().contains("(last renewal: "), "{}", warnings());
}

/// A command that handles SIGTERM can clean up during the grace period.
#[test]
fn grace_separates_sigterm_from_sigkill() {
    let fixture = Fixture::new();
    let script = "trap 'date +%s%N > asked; sleep 0.3; echo clean > cleaned; exit 0' TERM; echo > started; while :; do sleep 0.01; done";
    let mut run = ChildProcess::start(&mut fixture.run_script("k --ttl 6s --grace 2s", script));
    until("the start", || fixture.path("started").exists());
    assert_eq!(during_outage(&fixture, || run.code()), 202);
    assert_eq!(fixture.text("cleaned"), "clean\n");
    // The lease had not expired yet, and the lock was released.
    assert!(fixture.is_free("k"));
}

/// The supervisor acts before the lease expires, and `distlock` reports the loss after SIGCONT.
#[test]
fn supervisor_kills_command_while_distlock_is_stopped() {
    let fixture = Fixture::new();
    let mut first =
        ChildProcess::start(&mut fixture.run_script("k --ttl 3s", &timestamp_script("first")));
    fixture.text("first");
    let mut second =
        ChildProcess::start(&mut fixture.run_script("k --wait 60s", "date +%s%N > second"));
    until("a waiter", || fixture.waiters("k") == 1);
    until(
        "distlock to stop outside a write, which locks the file",
        || {
            first.signal(Signal::STOP);
            let grants =
                ChildProcess::start(&mut fixture.run_script("other --wait 0s", "true")).code() == 0;
            if !grants {
                first.signal(Signal::CONT);
            }
            grants
        },
    );
    assert_eq!(second.code(), 0);
    let last = *timestamps(&fixture.text("first")).last().unwrap();
    let next = timestamps(&fixture.text("second"))[0];
    assert!(last < next, "overlap of {} ms", (last - next) / 1_000_000);
    first.signal(Signal::CONT);
    assert_eq!(first.code(), 202);
}

/// Each of these signals reaches the command once, and does not affect `distlock` and the lock.
#[test]
fn run_forwards_signals() {
    let fixture = Fixture::new();
    let signals = [
        ("HUP", Signal::HUP),
        ("INT", Signal::INT),
        ("QUIT", Signal::QUIT),
        ("TERM", Signal::TERM),
        ("USR1", Signal::USR1),
        ("USR2", Signal::USR2),
        ("WINCH", Signal::WINCH),
    ];
    let mut script: String = signals
        .map(|(name, _)| format!("trap 'echo {name} >> log' {name}; "))
        .concat();
    script += "echo > log; while ! test -e stop; do sleep 0.01; done; exit 5";
    let mut command = fixture.distlock("run k -- bash -c");
    let mut run = ChildProcess::start(command.arg(&script));
    fixture.text("log");
    let mut expected = String::from("\n");
    for (name, signal) in signals {
        run.signal(signal);
        expected += &format!("{name}\n");
        until(name, || read(&fixture.path("log")).len() >= expected.len());
    }
    run.signal(Signal::CONT);
    assert_eq!(fixture.text("log"), expected);
    assert!(!fixture.is_free("k"));
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(run.code(), 5);
    assert!(fixture.is_free("k"));
}

/// The group is killed immediately, but the lock stays held until its lease expires.
#[test]
fn sigkill_of_distlock_kills_command() {
    let fixture = Fixture::new();
    let script = "trap '' TERM; sleep 600 & echo $! >> pids; echo $$ >> pids; wait";
    let first = ChildProcess::start(&mut fixture.run_script("k --ttl 3s", script));
    let pids = fixture.pids("pids", 2);
    let mut second = ChildProcess::start(&mut fixture.run_script("k --wait 60s", "true"));
    until("a waiter", || fixture.waiters("k") == 1);
    first.signal(Signal::KILL);
    let killed = Instant::now();
    until("the group to exit", || {
        !pids.iter().any(|pid| is_alive(*pid))
    });
    assert!(!fixture.is_free("k") || second.has_ended());
    assert_eq!(second.code(), 0);
    // Twice (TTL + 1 s), to allow for a slow machine.
    assert!(killed.elapsed() < 8 * SECOND, "{:?}", killed.elapsed());
}

#[test]
fn run_renews_after_sigterm_until_command_exits() {
    let fixture = Fixture::new();
    let script = "trap 'until test -e stop; do sleep 0.01; done; exit 4' TERM;
        echo > started; while :; do sleep 0.01; done";
    let mut run = ChildProcess::start(&mut fixture.run_script("k --ttl 3s", script));
    until("the start", || fixture.path("started").exists());
    run.signal(Signal::TERM);
    let asked = Instant::now();
    while asked.elapsed() < 4 * SECOND {
        assert_eq!(code(&mut fixture.distlock("run k --no-wait -- true")), 200);
    }
    let mut next = ChildProcess::start(&mut fixture.distlock("run k --wait 60s -- true"));
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(run.code(), 4);
    assert_eq!(next.code(), 0);
}

#[test]
fn run_holder_and_waiter_survive_short_outage() {
    let fixture = Fixture::new();
    let script = "echo > started; while ! test -e stop; do sleep 0.01; done";
    let mut first = ChildProcess::start(&mut fixture.run_script("k --ttl 6s", script));
    until("the start", || fixture.path("started").exists());
    let mut second = ChildProcess::start(&mut fixture.run_script("k --wait 60s", "true"));
    until("a waiter", || fixture.waiters("k") == 1);
    during_outage(&fixture, || sleep(2 * SECOND));
    sleep(3 * SECOND);
    assert!(!first.has_ended() && !second.has_ended());
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(first.code(), 0);
    assert_eq!(second.code(), 0);
}

/// A nested run gets the same token, even inside a lock on another key, but needs `DISTLOCK_OWNER` for that.
#[test]
fn nested_run_on_same_key_is_reentrant() {
    let fixture = Fixture::new();
    let program = env!("CARGO_BIN_EXE_distlock");
    let script = format!(
        "echo $DISTLOCK_TOKEN >> tokens
         {program} run a --no-wait -- sh -c 'echo $DISTLOCK_TOKEN >> tokens' &&
         {program} run b --no-wait -- {program} run a --no-wait -- {program} run b --no-wait -- sh -c 'echo $DISTLOCK_KEY >> tokens' &&
         {program} inspect a --json > inner &&
         DISTLOCK_OWNER= {program} run a --no-wait -- true; echo $? >> tokens"
    );
    assert_eq!(code(&mut fixture.run_script("a", &script)), 0);
    let text = fixture.text("tokens");
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(lines[0], lines[1]);
    assert_eq!(lines[2..], ["b", "200"]);
    assert!(fixture.text("inner").contains("\"holds\":1"));
    assert!(fixture.is_free("a") && fixture.is_free("b"));
}

/// Two commands under one lock still exclude each other under another.
#[test]
fn nested_run_on_other_key_gets_new_owner() {
    let fixture = Fixture::new();
    let program = env!("CARGO_BIN_EXE_distlock");
    let script = format!(
        "{program} run b -- sh -c 'echo > in; while ! test -e stop; do sleep 0.01; done' &
         while ! test -e in; do sleep 0.01; done
         {program} run b --no-wait -- true; echo $? > code; echo > stop; wait"
    );
    assert_eq!(code(&mut fixture.run_script("a", &script)), 0);
    assert_eq!(fixture.text("code"), "200\n");
}

#[test]
fn run_takes_owner_from_option_or_variable() {
    let fixture = Fixture::new();
    let id = "0123456789abcdef0123456789abcdef";
    let shown = output(&mut fixture.run_script(&format!("k --owner {id}"), "echo $DISTLOCK_OWNER"));
    assert_eq!(String::from_utf8_lossy(&shown.stdout).trim(), id);
    let mut by_variable = fixture.run_script("k", "echo $DISTLOCK_OWNER");
    let shown = output(by_variable.env("DISTLOCK_OWNER", id));
    assert_eq!(String::from_utf8_lossy(&shown.stdout).trim(), id);
    let mut wrong = fixture.run_script("k", "true");
    assert_eq!(code(wrong.env("DISTLOCK_OWNER", "me")), 205);
}

/// The process in a new session survives, although it has inherited the pipes. The one in the group is killed.
#[test]
fn run_does_not_wait_for_process_in_new_session() {
    let fixture = Fixture::new();
    let script = "setsid sh -c 'echo $$ >> pids; sleep 600' &
        sh -c 'trap \"\" TERM; echo $$ >> pids; while :; do sleep 0.05; done' &
        while test \"$(wc -l < pids)\" != 2; do sleep 0.01; done; exit 3";
    let start = Instant::now();
    let mut command = fixture.run_script("k --grace 200ms", script);
    let ended = command
        .stdout(std::process::Stdio::null())
        .status()
        .unwrap();
    let took = start.elapsed();
    let pids = fixture.pids("pids", 2).into_iter();
    let alive: Vec<_> = pids.filter(|pid| is_alive(*pid)).collect();
    for pid in &alive {
        let pid = rustix::process::Pid::from_raw(*pid).unwrap();
        rustix::process::kill_process_group(pid, Signal::KILL).unwrap();
    }
    assert_eq!(
        alive.len(),
        1,
        "only the process in a new session should survive"
    );
    assert_eq!(ended.code(), Some(3));
    assert!(took < 30 * SECOND, "{took:?}");
    assert!(fixture.is_free("k"));
}

/// `run` waits for a background process that exits by itself, such as `tee`.
#[test]
fn run_holds_lock_until_process_group_exits() {
    let fixture = Fixture::new();
    let script = "(sleep 0.5; date +%s%N > helper) & exit 0";
    let mut run = ChildProcess::start(&mut fixture.run_script("k", script));
    let mut next =
        ChildProcess::start(&mut fixture.run_script("k --wait 60s", "date +%s%N > next"));
    assert_eq!(run.code(), 0);
    assert_eq!(next.code(), 0);
    // Whichever run got the lock first, the background process does not overlap with the other command.
    if let [helper] = timestamps(&read(&fixture.path("helper")))[..] {
        let next = timestamps(&fixture.text("next"))[0];
        assert!(
            helper < next || next + 400_000_000 < helper,
            "{helper} {next}"
        );
    } else {
        panic!("the helper was not waited for");
    }
}

#[test]
fn max_hold_terminates_command() {
    let fixture = Fixture::new();
    let run = output(&mut fixture.run_script("k --max-hold 1s", "sleep 600"));
    assert_eq!(run.status.code(), Some(202));
    assert!(stderr(&run).contains("limit set by --max-hold"), "{run:?}");
    assert!(fixture.is_free("k"));
}

#[test]
fn min_hold_outlasts_the_command() {
    let fixture = Fixture::new();
    let job = || output(&mut fixture.run_script("k --no-wait --min-hold 1h", "exit 3"));
    assert_eq!(job().status.code(), Some(3));
    assert_eq!(
        job().status.code(),
        Some(200),
        "the lock should still be held"
    );
    assert!(!fixture.is_free("k"));
    let impossible = output(&mut fixture.run_script("m --min-hold 2s --max-hold 1s", "exit 3"));
    assert_eq!(impossible.status.code(), Some(205), "{impossible:?}");
}

#[test]
fn on_lost_warn_keeps_command_running_and_returns_its_code() {
    let fixture = Fixture::new();
    let script = format!(
        "{} release k --force; while ! test -e stop; do sleep 0.01; done; exit 6",
        env!("CARGO_BIN_EXE_distlock")
    );
    let mut command = fixture.run_script("k --ttl 3s --on-lost warn", &script);
    let mut run =
        ChildProcess::start(command.stderr(fs::File::create(fixture.path("err")).unwrap()));
    until("a warning", || {
        read(&fixture.path("err")).contains("the command continues")
    });
    assert!(!run.has_ended());
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(run.code(), 6);
    let warnings = read(&fixture.path("err"));
    assert_eq!(warnings.matches("is lost").count(), 1, "{warnings}");
}

/// In both modes, the request is printed once, the lock is held until the command exits, and its code is returned.
#[test]
fn on_ask_warns_or_sends_sigterm() {
    let fixture = Fixture::new();
    let script = "trap 'echo asked >> asked' TERM; echo on > started;
        while ! test -e stop; do sleep 0.01; done; exit 6";
    for (on_ask, expected) in [("warn", "continues"), ("end", "receives SIGTERM")] {
        let mut command = fixture.run_script(&format!("k --ttl 3s --on-ask {on_ask}"), script);
        let mut run =
            ChildProcess::start(command.stderr(fs::File::create(fixture.path("err")).unwrap()));
        fixture.text("started");
        let ask = fixture
            .distlock("release k --ask --reason")
            .arg("a new version")
            .output();
        assert!(ask.unwrap().status.success());
        until("a warning", || {
            read(&fixture.path("err")).contains(expected)
        });
        if on_ask == "end" {
            assert_eq!(fixture.text("asked"), "asked\n");
        }
        // Wait longer than the TTL.
        std::thread::sleep(std::time::Duration::from_millis(3500));
        assert!(!run.has_ended() && !fixture.is_free("k"));
        fs::write(fixture.path("stop"), "").unwrap();
        assert_eq!(run.code(), 6);
        let warnings = read(&fixture.path("err"));
        assert_eq!(warnings.matches("a new version").count(), 1, "{warnings}");
        assert_eq!(fixture.path("asked").exists(), on_ask == "end");
        for file in ["started", "stop"] {
            fs::remove_file(fixture.path(file)).unwrap();
        }
    }
}

#[test]
fn run_leaves_queue_on_terminating_signal() {
    let fixture = Fixture::new();
    assert_eq!(code(&mut fixture.distlock("try k --ttl 10m")), 0);
    for (signal, expected) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)] {
        let mut waiter = ChildProcess::start(&mut fixture.distlock("run k -- true"));
        until("a waiter", || fixture.waiters("k") == 1);
        waiter.signal(Signal::USR1);
        waiter.signal(signal);
        assert_eq!(waiter.code(), expected);
        assert_eq!(fixture.waiters("k"), 0);
    }
}

#[test]
fn run_as_pid_1_reaps_orphans_and_forwards_signals() {
    let fixture = Fixture::new();
    let inner = fixture.run_script(
        "k",
        "echo $PPID > parent; orphan=$(setsid sleep 0.1 & echo $!)
         while test -e /proc/$orphan; do sleep 0.01; done
         trap 'exit 8' TERM; echo > reaped; while :; do sleep 0.01; done",
    );
    let (mut run, child) = start_as_pid_1(&fixture, &inner);
    fixture.text("reaped");
    assert_eq!(fixture.text("parent"), "1\n");
    rustix::process::kill_process(child, Signal::TERM).unwrap();
    assert_eq!(run.code(), 8);
    assert!(fixture.is_free("k"));
}

/// A daemon that was started under a lock keeps that lock's variables.
#[test]
fn inherited_owner_is_ignored_after_release() {
    let fixture = Fixture::new();
    let left = output(&mut fixture.run_script("k", "env | grep ^DISTLOCK_"));
    let left = String::from_utf8(left.stdout).unwrap();
    let inherits = |mut command: std::process::Command| {
        command.envs(left.lines().filter_map(|line| line.split_once('=')));
        command
    };
    let script = "echo > started; while ! test -e stop; do sleep 0.01; done";
    let mut first = ChildProcess::start(&mut inherits(fixture.run_script("k", script)));
    fixture.text("started");
    assert_eq!(
        code(&mut inherits(fixture.distlock("run k --no-wait -- true"))),
        200
    );
    assert_eq!(code(&mut inherits(fixture.distlock("try k"))), 200);
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(first.code(), 0);
}

/// `sudo`, `ssh` and `env -i` drop the variables.
#[test]
fn run_warns_if_ancestor_holds_lock() {
    let fixture = Fixture::new();
    let program = env!("CARGO_BIN_EXE_distlock");
    let script = format!(
        "env -i DISTLOCK_URL=$DISTLOCK_URL {program} run k --wait 2s -- true 2> inner; echo $? > code"
    );
    assert_eq!(code(&mut fixture.run_script("k", &script)), 0);
    assert_eq!(fixture.text("code"), "201\n");
    let inner = fixture.text("inner");
    assert!(inner.contains("an ancestor of this process"), "{inner}");
}

fn supervisor_of(run: &ChildProcess) -> rustix::process::Pid {
    let id = run.0.id();
    let children = format!("/proc/{id}/task/{id}/children");
    until("a supervisor", || !read(children.as_ref()).is_empty());
    let first = read(children.as_ref());
    let first = first.split(' ').next().unwrap().parse().unwrap();
    rustix::process::Pid::from_raw(first).unwrap()
}

/// The OOM killer can cause this.
#[test]
fn a_supervisor_that_died_during_the_wait_is_replaced() {
    let fixture = Fixture::new();
    assert_eq!(code(&mut fixture.distlock("try k --ttl 10m")), 0);
    let script = "echo $$ >> pids; exec sleep 600";
    let run = ChildProcess::start(&mut fixture.run_script("k", script));
    until("a waiter", || fixture.waiters("k") == 1);
    rustix::process::kill_process(supervisor_of(&run), Signal::KILL).unwrap();
    assert_eq!(code(&mut fixture.distlock("release k --force")), 0);
    let pids = fixture.pids("pids", 1);
    run.signal(Signal::KILL);
    until("the command to exit", || !is_alive(pids[0]));
}

#[test]
fn run_warns_if_supervisor_dies() {
    let fixture = Fixture::new();
    let script = "echo > started; while ! test -e stop; do sleep 0.01; done";
    let mut command = fixture.run_script("k", script);
    let mut run =
        ChildProcess::start(command.stderr(fs::File::create(fixture.path("err")).unwrap()));
    fixture.text("started");
    rustix::process::kill_process(supervisor_of(&run), Signal::KILL).unwrap();
    until("a warning", || {
        read(&fixture.path("err")).contains("supervisor")
    });
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(run.code(), 0);
}

#[test]
fn warning_to_full_pipe_does_not_delay_supervision() {
    let fixture = Fixture::new();
    let (mut reader, writer) = std::io::pipe().unwrap();
    // The pipe is full once a write would block.
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while rustix::io::write(&writer, &[b'\n'; 4096]).is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    let script = "trap 'sleep 3.5; echo on > ended; exit 6' TERM; echo on > started;
        while :; do sleep 0.01; done 2> /dev/null";
    let mut run = ChildProcess::start(
        fixture
            .run_script("k --ttl 3s --on-ask end", script)
            .stderr(writer),
    );
    fixture.text("started");
    assert_eq!(code(&mut fixture.distlock("release k --ask")), 0);
    fixture.text("ended");
    until("the release", || fixture.is_free("k"));
    let printed = std::io::read_to_string(&mut reader).unwrap();
    assert!(printed.contains("receives SIGTERM"), "{}", printed.trim());
    assert_eq!(run.code(), 6);
}
