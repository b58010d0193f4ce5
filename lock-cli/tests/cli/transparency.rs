//! The command runs as it would without `distlock`; docs/jobs.md lists the remaining differences.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use crate::support::{ChildProcess, Fixture, code, output, read, stderr, until};

/// Returns a shell that runs `script`, in which `$RUN` is `distlock run k --`.
fn caller(fixture: &Fixture, script: &str) -> Command {
    let mut shell = Command::new("bash");
    let run = format!("{} run k --", env!("CARGO_BIN_EXE_distlock"));
    shell.args(["-c", script]).current_dir(fixture.path(""));
    shell.env("DISTLOCK_URL", fixture.url()).env("RUN", run);
    shell
}

#[test]
fn run_preserves_signal_masks_and_descriptors() {
    let fixture = Fixture::new();
    let probe = "sh -c 'grep -E \"^Sig(Blk|Ign)\" /proc/self/status; umask; pwd
        cd /proc/$$/fd; for fd in *; do echo fd $fd; readlink $fd; done'";
    let script = format!(
        "trap '' HUP USR1 TSTP; exec 5<support 7>kept
         {probe} > alone; $RUN {probe} > within"
    );
    fs::write(fixture.path("support"), "").unwrap();
    assert_eq!(code(&mut caller(&fixture, &script)), 0);
    let [alone, within] = ["alone", "within"].map(|name| fixture.text(name));
    assert_eq!(within.replace("within", "alone"), alone);
    assert!(alone.contains("fd 7\n"), "{alone}");
}

/// Sends SIGTERM to `pids` from a process named `sender`.
fn terminate(sender: &str, pids: &[i32]) {
    let pids: Vec<_> = pids.iter().map(ToString::to_string).collect();
    // The sender stays alive briefly, so that its name can be read. Without `exit`, bash would exec `sleep`.
    let script = format!(
        "printf {sender} > /proc/$$/comm; kill -TERM {}; sleep 0.3; exit 0",
        pids.join(" ")
    );
    assert!(
        Command::new("bash")
            .args(["-c", &script])
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn systemd_sigterm_reaches_command_once() {
    let fixture = Fixture::new();
    let script = "trap 'echo TERM >> log' TERM; echo $$ > pid; \
        while ! test -e stop; do sleep 0.01; done; exit 7";
    let mut run = fixture.distlock("run k -- bash -c");
    let mut run = ChildProcess::start(run.arg(script).env("INVOCATION_ID", "1"));
    let command = fixture.pids("pid", 1)[0];
    let id = run.0.id();
    let children = read(format!("/proc/{id}/task/{id}/children").as_ref());
    let children = children.split_whitespace().map(|pid| pid.parse().unwrap());
    let supervisor = children.clone().find(|pid| *pid != command).unwrap();
    assert_eq!(children.count(), 2);
    let id = id as i32;
    let mut times = 0;
    for (sender, pids) in [
        ("systemd", &[command, supervisor, id][..]),
        ("systemd", &[id]),
        ("systemd", &[id, supervisor, command]),
        ("pkill", &[id, supervisor]),
    ] {
        terminate(sender, pids);
        times += 1;
        let log = || read(&fixture.path("log")).lines().count();
        until("SIGTERM", || log() >= times);
        assert_eq!(log(), times, "{sender} {pids:?}");
    }
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(run.code(), 7);
}

#[test]
fn listen_pid_and_watchdog_pid_refer_to_command() {
    let fixture = Fixture::new();
    let probe =
        "sh -c 'echo $$ $LISTEN_PID $WATCHDOG_PID $LISTEN_FDS $OTHER_PID ${LISTEN_PIDFDID-}'";
    let script = format!(
        "export LISTEN_PID=$$ WATCHDOG_PID=$$ LISTEN_FDS=1 OTHER_PID=1 LISTEN_PIDFDID=7; exec $RUN {probe}"
    );
    let printed = output(&mut caller(&fixture, &script));
    let printed = String::from_utf8(printed.stdout).unwrap();
    let pid = printed.split(' ').next().unwrap();
    assert_eq!(printed, format!("{pid} {pid} {pid} 1 1\n"));
    // Variables for another process stay as they are.
    let script = format!("export LISTEN_PID=1 LISTEN_PIDFDID=7; {probe}; $RUN {probe}");
    let printed = output(&mut caller(&fixture, &script));
    let printed = String::from_utf8(printed.stdout).unwrap();
    let rest: Vec<_> = printed
        .lines()
        .map(|line| line.split_once(' ').unwrap().1)
        .collect();
    assert_eq!(rest[0], rest[1]);
}

#[test]
fn run_executes_script_without_shebang() {
    let fixture = Fixture::new();
    fs::write(fixture.path("job"), "echo done; exit 3\n").unwrap();
    fs::set_permissions(fixture.path("job"), fs::Permissions::from_mode(0o755)).unwrap();
    let done = output(&mut fixture.distlock("run k -- ./job"));
    assert_eq!(
        (done.status.code(), &*done.stdout),
        (Some(3), &b"done\n"[..]),
        "{done:?}"
    );
}

/// For example, `nohup server &` in a deployment script.
#[test]
fn run_names_leftover_processes_that_it_terminates() {
    let fixture = Fixture::new();
    let ended = output(&mut fixture.run_script(
        "k --grace 100ms",
        "nohup sleep 600 > /dev/null 2>&1 & exit 0",
    ));
    assert_eq!(ended.status.code(), Some(0));
    let printed = stderr(&ended);
    assert!(
        printed.contains("sleep (") && printed.contains("setsid"),
        "{printed}"
    );
    let quiet = output(&mut fixture.run_script("k", "sleep 0.1 & exit 0"));
    assert_eq!(stderr(&quiet), "");
}
