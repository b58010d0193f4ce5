//! Jobs with several process groups. GNU `timeout` moves itself into a new one.

use std::{
    fs,
    io::Write,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    time::Duration,
};

use distlock::{Clock, SystemClock};
use rustix::process::{Pid, Signal, getsid, kill_process};

use crate::support::{ChildProcess, Fixture, code, is_alive, read, state, until};

const DISTLOCK: &str = env!("CARGO_BIN_EXE_distlock");
const STEP: &str = "timeout 100 sh -c 'echo $$ >> pids; exec sleep 100'";
/// Runs until the test creates `stop`, or its directory is removed.
const UNTIL_STOP: &str = "while test -e locks.db -a ! -e stop; do sleep 0.01; done";

fn start(fixture: &Fixture, args: &str, script: &str) -> ChildProcess {
    let log = fs::File::create(fixture.path("log")).unwrap();
    ChildProcess::start(fixture.run_script(args, script).stderr(log))
}

/// Starts a job with `timeout` in an orphan, without an environment, in a pipeline, in a nested run and as the command.
fn start_steps(fixture: &Fixture, args: &str) -> (ChildProcess, Vec<i32>) {
    let script = format!(
        "({STEP} &); env -i {STEP} & {STEP} | cat & {DISTLOCK} run inner -- {STEP} & exec {STEP}"
    );
    (start(fixture, args, &script), fixture.pids("pids", 5))
}

fn have_exited(pids: &[i32]) -> bool {
    !pids.iter().copied().any(is_alive)
}

fn assert_running_and_kill(pids: &[i32]) {
    for pid in pids {
        assert!(matches!(state(*pid), Some('R' | 'S' | 'D')), "{pid}");
        kill_process(Pid::from_raw(*pid).unwrap(), Signal::KILL).unwrap();
    }
}

#[test]
fn sigterm_terminates_all_process_groups() {
    let fixture = Fixture::new();
    let (mut run, pids) = start_steps(&fixture, "k");
    run.signal(Signal::TERM);
    assert_eq!(run.code(), 143);
    assert!(have_exited(&pids) && fixture.is_free("k") && fixture.is_free("inner"));
}

#[test]
fn loss_terminates_all_process_groups() {
    let fixture = Fixture::new();
    let (mut run, pids) = start_steps(&fixture, "k --ttl 3s");
    assert_eq!(code(&mut fixture.distlock("release k --force")), 0);
    assert_eq!(run.code(), 202);
    assert!(have_exited(&pids));
}

#[test]
fn supervisor_kills_all_process_groups() {
    let fixture = Fixture::new();
    let (run, pids) = start_steps(&fixture, "k");
    run.signal(Signal::KILL);
    until("the job to exit", || have_exited(&pids));
}

/// This process stands for a dying `distlock run`. Its exit would send SIGHUP to the groups that are stopped by then.
#[test]
fn supervisor_waits_for_its_parents_exit_until_the_deadline() {
    let mut supervisor = Command::new(DISTLOCK);
    supervisor.arg("__keeper").process_group(0);
    supervisor.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut supervisor = ChildProcess(supervisor.spawn().unwrap());
    let mut step = Command::new("sleep");
    let mut step = ChildProcess::start(step.arg("100").process_group(supervisor.0.id() as i32));
    let deadline = SystemClock.now() + Duration::from_secs(1);
    let message = [&b"d"[..], &deadline.as_nanos().to_ne_bytes()].concat();
    let control_pipe = supervisor.0.stdin.take();
    control_pipe.unwrap().write_all(&message).unwrap();
    step.ended();
    assert!(SystemClock.now() >= deadline);
}

#[test]
fn sigterm_reaches_orphan_without_environment_and_command_after_setsid() {
    let fixture = Fixture::new();
    let mut run = start(
        &fixture,
        "k",
        &format!("(env -i {STEP} &); exec setsid {STEP}"),
    );
    let pids = fixture.pids("pids", 2);
    run.signal(Signal::TERM);
    assert_eq!(run.code(), 143);
    assert!(have_exited(&pids));
}

#[test]
fn max_hold_is_reported_before_and_after_termination() {
    let fixture = Fixture::new();
    let mut run = start(&fixture, "k --max-hold 1s", &format!("exec {STEP}"));
    assert_eq!(run.code(), 202);
    let log = fixture.text("log");
    let (_, rest) = log.split_once("; terminating the command\n").expect(&log);
    assert!(rest.contains("the command was terminated"), "{log}");
}

#[test]
fn loss_after_normal_exit_is_not_reported_as_termination() {
    let fixture = Fixture::new();
    let script = format!("echo $$ > pids; {UNTIL_STOP}; exit 3");
    let mut run = start(&fixture, "k --ttl 3s", &script);
    let pids = fixture.pids("pids", 1);
    let supervisor = super::supervisor_of(&run).as_raw_pid();
    run.signal(Signal::STOP);
    until("the pause", || state(run.0.id() as i32) == Some('T'));
    fs::write(fixture.path("stop"), "").unwrap();
    until("the deadline", || have_exited(&[pids[0], supervisor]));
    run.signal(Signal::CONT);
    assert_eq!(run.code(), 202);
    let log = fixture.text("log");
    assert!(
        log.contains("exited with 3") && !log.contains("terminat"),
        "{log}"
    );
}

#[test]
fn lock_and_supervisor_outlast_a_step_that_ignores_sigterm() {
    let fixture = Fixture::new();
    let step = "trap \"\" TERM; echo $$ >> pids; exec sleep 100";
    let script = format!("echo $$ >> pids; timeout 100 sh -c '{step}'; exit");
    let run = start(&fixture, "k --ttl 10m", &script);
    let pids = fixture.pids("pids", 2);
    run.signal(Signal::TERM);
    until("the script to exit", || state(pids[0]).is_none());
    assert_eq!(
        code(&mut fixture.distlock("run k --wait 100ms -- true")),
        201
    );
    run.signal(Signal::KILL);
    until("the step to exit", || have_exited(&pids));
}

#[test]
fn supervisor_kills_main_group_after_normal_exit() {
    let fixture = Fixture::new();
    let run = start(
        &fixture,
        "k --ttl 10m",
        "echo $$ >> pids; sleep 100 & echo $! >> pids",
    );
    let pids = fixture.pids("pids", 2);
    until("the script to exit", || state(pids[0]).is_none());
    assert!(!fixture.is_free("k"));
    run.signal(Signal::KILL);
    until("the group to exit", || have_exited(&pids));
}

#[test]
fn other_process_groups_survive_a_normal_exit() {
    let fixture = Fixture::new();
    let script = format!("{STEP} & sleep 100 & until test -s pids; do sleep 0.01; done");
    assert_eq!(start(&fixture, "k --grace 10ms", &script).code(), 0);
    assert_running_and_kill(&fixture.pids("pids", 1));
}

/// The outsiders are an inherited child, an orphan adopted from another one, and a descendant in a new session.
#[test]
fn signals_spare_processes_outside_the_job() {
    for signal in [Signal::TERM, Signal::KILL] {
        let fixture = Fixture::new();
        let outsider = STEP.replace("pids", "outsiders");
        let job = format!("setsid {outsider} & ({STEP} &); {STEP}; exit");
        let caller = format!(
            "{outsider} &
             (until test -s pids; do sleep 0.01; done; ({outsider} &); echo > adopted) &
             exec {DISTLOCK} run k -- sh -c \"$0\""
        );
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &caller, &job])
            .current_dir(fixture.path(""));
        let mut run = ChildProcess::start(shell.env("DISTLOCK_URL", fixture.url()));
        let (pids, outsiders) = (fixture.pids("pids", 2), fixture.pids("outsiders", 3));
        fixture.text("adopted");
        run.signal(signal);
        run.ended();
        until("the job to exit", || have_exited(&pids));
        assert_running_and_kill(&outsiders);
    }
}

/// `set -m` gives the worker its own group, as a process manager does.
#[test]
fn forwarded_signals_spare_workers_until_the_command_exits() {
    for signal in [Signal::HUP, Signal::TERM] {
        let fixture = Fixture::new();
        let manager = format!(
            "trap : HUP TERM; set -m
             sh -c 'trap \"echo > alive\" WINCH; echo $$ > worker; while test -e locks.db; do sleep 0.01; done' &
             set +m; until test -s worker; do sleep 0.01; done; {STEP}; {UNTIL_STOP}; exit 3"
        );
        fs::write(fixture.path("manager"), manager).unwrap();
        let mut run = start(&fixture, "k --grace 10ms", "exec bash manager");
        let (worker, step) = (fixture.pids("worker", 1), fixture.pids("pids", 1));
        run.signal(signal);
        // The step is the youngest group, so it is signaled last.
        until("the step to exit", || have_exited(&step));
        let _ = kill_process(Pid::from_raw(worker[0]).unwrap(), Signal::WINCH);
        until("the worker's reply", || {
            assert!(!have_exited(&worker), "{signal:?}");
            fixture.path("alive").exists()
        });
        fs::write(fixture.path("stop"), "").unwrap();
        assert_eq!(run.code(), 3);
        assert!(have_exited(&worker));
    }
}

#[test]
fn nested_job_receives_sigterm_only_from_its_own_run() {
    let fixture = Fixture::new();
    let job = format!(
        "trap \"echo TERM >> got\" TERM; trap \"echo WINCH >> got\" WINCH
         echo $PPID >> inner; echo $$ >> inner; {UNTIL_STOP}"
    );
    let script = format!(
        "(until test -s inner; do sleep 0.01; done; {STEP}) & {DISTLOCK} run inner -- sh -c '{job}'; exit"
    );
    let mut run = start(&fixture, "k --ttl 10m", &script);
    let (inner, step) = (fixture.pids("inner", 2), fixture.pids("pids", 1));
    let signal = |pid, signal| kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    signal(inner[0], Signal::STOP);
    until("the pause", || state(inner[0]) == Some('T'));
    run.signal(Signal::TERM);
    // The step is the youngest group, so it is signaled last.
    until("the step to exit", || have_exited(&step));
    signal(inner[1], Signal::WINCH);
    assert_eq!(fixture.text("got"), "WINCH\n");
    signal(inner[0], Signal::CONT);
    until("SIGTERM", || read(&fixture.path("got")) == "WINCH\nTERM\n");
    fs::write(fixture.path("stop"), "").unwrap();
    assert_eq!(run.code(), 143);
}

#[test]
fn step_under_su_ends_with_the_job_unless_it_calls_setsid() {
    let step = "setsid sleep 100 & echo $!; sleep 100 & echo $!; echo $$; wait";
    for signal in [None, Some(Signal::TERM), Some(Signal::KILL)] {
        let fixture = Fixture::new();
        let script = format!("{} >> pids; exit", fixture.su(step));
        let mut run = start(&fixture, "k --ttl 3s", &script);
        let pids = fixture.pids("pids", 3);
        let daemon = Pid::from_raw(pids[0]);
        until("setsid", || getsid(daemon).ok() == daemon);
        match signal {
            Some(signal) => run.signal(signal),
            None => assert_eq!(code(&mut fixture.distlock("release k --force")), 0),
        }
        run.ended();
        assert!(signal == Some(Signal::KILL) || have_exited(&pids[1..]));
        until("the step to exit", || have_exited(&pids[1..]));
        assert_running_and_kill(&pids[..1]);
    }
}

#[test]
fn survivor_is_named_instead_of_a_termination() {
    let fixture = Fixture::new();
    let script = "setsid sh -c 'echo $$ >> pids; exec sleep 100'; exit";
    let mut run = start(&fixture, "k --ttl 3s", script);
    let pids = fixture.pids("pids", 1);
    assert_eq!(code(&mut fixture.distlock("release k --force")), 0);
    assert_eq!(run.code(), 202);
    assert_running_and_kill(&pids);
    let log = fixture.text("log");
    assert!(
        log.contains(&format!("left sleep (pid {}) running", pids[0])),
        "{log}"
    );
    assert!(!log.contains("was terminated"), "{log}");
}

/// Reading all its processes from /proc would take longer than the margin before the lease expires.
#[test]
fn large_job_stops_before_the_next_holder_starts() {
    for wrapper in ["exec", "timeout 100"] {
        let fixture = Fixture::new();
        let job = "for n in $(seq 3000); do sleep 100 & done; echo $$ > pids; \
                   until test -e next; do :; done; echo > overlap";
        let run = start(
            &fixture,
            "k --ttl 3s",
            &format!("{wrapper} sh -c '{job}'; exit"),
        );
        let pids = fixture.pids("pids", 1);
        run.signal(Signal::STOP);
        assert_eq!(code(&mut fixture.run_script("k", "echo > next")), 0);
        until("the job to exit", || have_exited(&pids));
        assert!(!fixture.path("overlap").exists(), "{wrapper}");
    }
}
