//! Job control for jobs with several process groups.

use std::fs;

use crate::{
    Terminal,
    support::{Fixture, code, is_alive, state, until},
};

fn fixture_with_job() -> Fixture {
    let fixture = Fixture::new();
    fs::write(fixture.path("job"), "echo $$ > pid; exec sleep 100\n").unwrap();
    fixture
}

/// Waits until the job has replaced its shell, which may defer signals.
fn started_job(fixture: &Fixture) -> i32 {
    let pid = fixture.pids("pid", 1)[0];
    fs::remove_file(fixture.path("pid")).unwrap();
    until("the job", || {
        fs::read(format!("/proc/{pid}/comm")).unwrap() == b"sleep\n"
    });
    pid
}

#[test]
fn ctrl_c_interrupts_timeout_and_the_calling_script() {
    let fixture = fixture_with_job();
    let mut terminal = Terminal::new(&fixture);
    for command in [
        "timeout 100 sh job",
        "timeout 100 sh job | cat",
        "sh -c 'timeout 100 sh job; exit'",
        "bash -c 'timeout 100 sh job; exit'",
        "distlock run inner -- timeout 100 sh job",
    ] {
        let script = format!("distlock run k -- {command}\necho > next\n");
        fs::write(fixture.path("script"), script).unwrap();
        terminal.line("bash script");
        let job = started_job(&fixture);
        terminal.key('c');
        assert_eq!(terminal.wait_for_shell().1, 130, "{command}");
        assert!(!is_alive(job) && fixture.is_free("k"), "{command}");
        assert!(!fixture.path("next").exists(), "{command}");
    }
}

/// `su` terminates only its own child, the shell.
#[test]
fn ctrl_c_ends_step_under_su() {
    let fixture = Fixture::new();
    let step = fixture.su("sleep 100 & echo $!; wait");
    fs::write(fixture.path("script"), format!("{step} > pid\n")).unwrap();
    let mut terminal = Terminal::new(&fixture);
    terminal.line("distlock run k --grace 100ms -- sh script");
    let job = started_job(&fixture);
    terminal.key('c');
    assert_eq!(terminal.wait_for_shell().1, 130);
    assert!(!is_alive(job) && fixture.is_free("k"));
}

#[test]
fn ctrl_z_and_fg_reach_timeout() {
    let fixture = fixture_with_job();
    let mut terminal = Terminal::new(&fixture);
    terminal.line("distlock run k -- timeout 100 sh job");
    let job = started_job(&fixture);
    terminal.key('z');
    terminal.expect("Stopped");
    until("the stop", || state(job) == Some('T'));
    terminal.line("fg");
    until("the resumption", || state(job) == Some('S'));
    terminal.key('c');
    assert_eq!(terminal.wait_for_shell().1, 130);
}

#[test]
fn loss_kills_interactive_shell_and_returns_the_terminal() {
    let fixture = fixture_with_job();
    let mut terminal = Terminal::new(&fixture);
    let script = "distlock run k --ttl 3s -- bash --norc -i; echo code $?; read x; echo got $x\n";
    fs::write(fixture.path("script"), script).unwrap();
    terminal.line("sh script");
    terminal.line("sh job &");
    let background = started_job(&fixture);
    terminal.line("sh job");
    started_job(&fixture);
    terminal.key('c');
    assert_eq!(terminal.wait_for_shell().1, 130);
    assert!(is_alive(background));

    terminal.line("sh -c 'trap \"\" TERM; . ./job'");
    let foreground = started_job(&fixture);
    assert_eq!(code(&mut fixture.distlock("release k --force")), 0);
    terminal.expect("terminating the command");
    terminal.expect("code 202");
    assert!(!is_alive(background) && !is_alive(foreground));
    terminal.line("words");
    terminal.expect("got words");
}
