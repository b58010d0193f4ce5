//! Everyday use: the program `distlock` and a small application as people have them, with the defaults, the
//! real TTL of 30 s, and a URL.

use std::{
    fs,
    process::{Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use distlock::{LockClient, Outcome};
use integration_tests::{
    deployment::{Deployment, Network, Servers},
    process::Process,
    program::distlock,
    test_deployments,
};
use rustix::process::Signal;
use tempfile::TempDir;

/// The exit code of `distlock run --no-wait` when another owner has the lock.
const BUSY: i32 = 200;

test_deployments! {
    applications_and_commands_wait_for_each_other, except MysqlPair: "its replica changes nothing here";
    a_lock_is_free_when_its_program_has_ended, except MysqlPair: "its replica changes nothing here";
    a_run_within_a_run_enters_the_lock_again, except MysqlPair: "its replica changes nothing here";
    the_command_line_uses_the_locks_of_an_application, except MysqlPair: "its replica changes nothing here";
    the_store_reports_its_capabilities;
    debug_output_is_short_and_names_no_owner;
    jobs_go_on_after_a_quiet_spell_and_a_restart, except Sqlite: "it has no network",
        except MysqlPair: "its replica changes nothing here";
    #[ignore = "slow"]
    a_job_may_take_longer_than_its_ttl, except MysqlPair: "its replica changes nothing here";
    #[ignore = "slow"]
    the_lock_of_a_program_that_was_cut_short_is_free_after_its_ttl,
        except MysqlPair: "its replica changes nothing here";
    #[ignore = "slow"]
    a_server_may_restart_during_a_job, except Sqlite: "it has no server";
}

/// A store, and a directory for what programs write beside it.
struct Place {
    servers: Arc<Servers>,
    folder: TempDir,
    variables: Vec<(&'static str, &'static str)>,
}

impl Place {
    fn new(servers: impl Into<Arc<Servers>>) -> Self {
        // Before anything is timed: cargo may be busy with another test's program.
        distlock();
        Self {
            servers: servers.into(),
            folder: tempfile::tempdir().unwrap(),
            variables: Vec::new(),
        }
    }

    /// `distlock ARGS`, split at white space.
    fn distlock(&self, args: &str) -> Command {
        let mut command = self.command(distlock());
        command.args(args.split_whitespace());
        command
    }

    /// `distlock run ARGS` with a command that works for some seconds, as the application does.
    fn run(&self, args: &str, seconds: f32) -> Command {
        let mut command = self.distlock(&format!("run {args} -- sh -c"));
        command.arg(format!(
            "echo begins >>log; sleep {seconds}; echo ends >>log"
        ));
        command
    }

    fn application(&self, key: &str, seconds: f32, end: &str) -> Command {
        let mut command = self.command(env!("CARGO_BIN_EXE_campaign"));
        command.arg("application");
        command.args([key, "log", &seconds.to_string(), end]);
        command
    }

    fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("DISTLOCK_") {
                command.env_remove(name);
            }
        }
        command.env("DISTLOCK_URL", self.servers.url());
        command.envs(self.variables.iter().copied());
        command.current_dir(self.folder.path()).stdin(Stdio::null());
        command
    }

    /// What those who had the lock have written.
    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Waits until somebody works.
    fn until_begun(&self) {
        let begin = Instant::now();
        while !self.log().ends_with("begins\n") {
            assert!(begin.elapsed() < Duration::from_secs(60), "nobody begins");
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// What `command` prints, and its code.
    fn output(&self, command: &mut Command) -> (i32, String) {
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        eprintln!("{errors}");
        (output.status.code().unwrap(), text)
    }

    fn code(&self, command: &mut Command) -> i32 {
        self.output(command).0
    }
}

fn applications_and_commands_wait_for_each_other(deployment: Deployment) {
    let place = Place::new(deployment.shared());
    let mut all = [
        Process::start(&mut place.application("turns", 1.0, "return")),
        Process::start(&mut place.run("turns", 1.0)),
        Process::start(&mut place.application("turns", 1.0, "return")),
        Process::start(&mut place.run("turns", 1.0)),
    ];
    for process in &mut all {
        assert!(process.wait().unwrap().success());
    }
    assert_eq!(place.log(), "begins\nends\n".repeat(4));
}

/// Whether `main` returns, fails or panics, and when a command is ended by a signal.
fn a_lock_is_free_when_its_program_has_ended(deployment: Deployment) {
    let place = Place::new(deployment.shared());
    for (end, code) in [("return", 0), ("fail", 1), ("panic", 101)] {
        assert_eq!(place.code(&mut place.application("ended", 0.0, end)), code);
        assert_eq!(
            place.code(&mut place.run("--no-wait ended", 0.0)),
            0,
            "{end}"
        );
    }
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        // One process: a shell that is just starting another one may miss a signal.
        let mut run = place.distlock("run ended -- sh -c");
        let mut run = Process::start(run.arg("echo begins >>log; exec sleep 100"));
        place.until_begun();
        run.signal(signal);
        assert_eq!(run.wait().unwrap().code(), Some(code));
        assert_eq!(
            place.code(&mut place.run("--no-wait ended", 0.0)),
            0,
            "{code}"
        );
    }
}

fn a_run_within_a_run_enters_the_lock_again(deployment: Deployment) {
    let place = Place::new(deployment.shared());
    let inner = distlock().display().to_string();
    let mut outer = place.distlock("run nested -- sh -c");
    outer.arg(format!(
        "{inner} run --no-wait nested -- echo within && {inner} inspect nested"
    ));
    let (code, text) = place.output(&mut outer);
    assert_eq!(code, 0, "{text}");
    assert!(text.starts_with("within\n"), "{text}");
    assert!(!text.contains("nobody"), "{text}");
}

fn the_command_line_uses_the_locks_of_an_application(deployment: Deployment) {
    let mut place = Place::new(deployment.shared());
    place.variables = match deployment {
        Deployment::Sqlite => vec![],
        Deployment::Postgres | Deployment::Pair => vec![
            ("DISTLOCK_PREFIX", "shop"),
            ("DISTLOCK_POSTGRES__SCHEMA", "locks"),
        ],
        _ => vec![("DISTLOCK_PREFIX", "shop")],
    };
    let mut application = Process::start(&mut place.application("stock/42", 100.0, "return"));
    place.until_begun();
    let (code, list) = place.output(&mut place.distlock("list"));
    assert_eq!((code, list.contains("stock/42")), (0, true), "{list}");
    let (code, shown) = place.output(&mut place.distlock("inspect stock/42"));
    let holder = format!("pid {}", application.pid());
    assert_eq!((code, shown.contains(&holder)), (0, true), "{shown}");
    assert_eq!(place.code(&mut place.run("--no-wait stock/42", 0.0)), BUSY);
    assert_eq!(
        place.code(&mut place.distlock("release --force stock/42")),
        0
    );
    application.kill();
    assert_eq!(place.code(&mut place.run("--no-wait stock/42", 0.0)), 0);
}

fn a_job_may_take_longer_than_its_ttl(deployment: Deployment) {
    let place = Place::new(deployment.shared());
    let mut holders = [
        Process::start(&mut place.application("application", 40.0, "return")),
        Process::start(&mut place.run("command", 40.0)),
    ];
    thread::sleep(Duration::from_secs(34));
    for key in ["application", "command"] {
        assert_eq!(
            place.code(&mut place.run(&format!("--no-wait {key}"), 0.0)),
            BUSY
        );
    }
    let mut waiting = Process::start(&mut place.application("command", 0.0, "return"));
    for process in holders.iter_mut().chain([&mut waiting]) {
        assert!(process.wait().unwrap().success());
    }
}

/// Nothing runs any more after `exit` and a signal, so the lease ends the lock: a wait with the defaults is
/// longer than that.
fn the_lock_of_a_program_that_was_cut_short_is_free_after_its_ttl(deployment: Deployment) {
    let place = Place::new(deployment.shared());
    assert_eq!(place.code(&mut place.application("left", 0.0, "exit")), 0);
    let mut holder = Process::start(&mut place.application("killed", 100.0, "return"));
    place.until_begun();
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait().unwrap().code(), None);
    let mut next = [
        Process::start(&mut place.application("left", 0.0, "return")),
        Process::start(&mut place.application("killed", 0.0, "return")),
    ];
    assert_eq!(place.code(&mut place.run("--no-wait left", 0.0)), BUSY);
    assert_eq!(place.code(&mut place.run("--no-wait killed", 0.0)), BUSY);
    for process in &mut next {
        assert!(process.wait().unwrap().success());
    }
}

fn a_server_may_restart_during_a_job(deployment: Deployment) {
    let mut place = Place::new(deployment.start());
    let mut holders = [
        Process::start(&mut place.application("application", 35.0, "return")),
        Process::start(&mut place.run("command", 35.0)),
    ];
    thread::sleep(Duration::from_secs(4));
    let mut waiting = [
        Process::start(&mut place.application("application", 0.0, "return")),
        Process::start(&mut place.run("command", 0.0)),
    ];
    thread::sleep(Duration::from_secs(4));
    Arc::get_mut(&mut place.servers).unwrap().restart();
    assert_eq!(
        place.code(&mut place.run("--no-wait application", 0.0)),
        BUSY
    );
    assert_eq!(place.code(&mut place.run("--no-wait command", 0.0)), BUSY);
    for process in holders.iter_mut().chain(&mut waiting) {
        assert!(process.wait().unwrap().success());
    }
}

/// A job that is done now and then, by an application that keeps its client.
async fn job(locks: &LockClient) {
    let begin = Instant::now();
    let done = locks.lock("report").run_once(async |_| ()).await;
    let done = done.unwrap_or_else(|error| panic!("after {:?}: {error}", begin.elapsed()));
    assert!(matches!(done, Outcome::Done(())), "{done:?}");
}

fn jobs_go_on_after_a_quiet_spell_and_a_restart(deployment: Deployment) {
    let mut servers = deployment.start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let network = runtime.block_on(Network::to(&servers));
    let locks = runtime.block_on(distlock::connect(network.url())).unwrap();
    runtime.block_on(job(&locks));
    // Shorter than what a firewall takes for quiet, and longer than a connection is trusted.
    thread::sleep(Duration::from_secs(6));
    for cut in [Network::forget_all, Network::reset_all, Network::close_all] {
        cut(&network);
        runtime.block_on(job(&locks));
    }
    servers.restart();
    runtime.block_on(job(&locks));
}

#[tokio::main(worker_threads = 2)]
async fn the_store_reports_its_capabilities(deployment: Deployment) {
    let servers = deployment.shared();
    let locks = distlock::connect(&servers.url()).await.unwrap();
    let reported = locks.capabilities();
    let reported = (reported.sharing, reported.tokens, reported.durability);
    assert_eq!(reported, deployment.capabilities());
}

#[tokio::main(worker_threads = 2)]
async fn debug_output_is_short_and_names_no_owner(deployment: Deployment) {
    let servers = deployment.shared();
    let locks = distlock::connect(&servers.url()).await.unwrap();
    let (holder, waiter) = (locks.owner(), locks.owner());
    let _guard = holder.lock("debug").await.unwrap();
    tokio::spawn(waiter.lock("debug").acquire());
    integration_tests::claims::queued(&**locks.store(), "debug", 1).await;
    let text = format!("{locks:?} {:?}", locks.store());
    assert!(text.len() < 800, "{text}");
    for owner in [holder.id(), waiter.id()] {
        assert!(!text.contains(&owner.to_string()), "{text}");
    }
}
