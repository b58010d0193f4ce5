//! `distlock run` on each store, as one types it: with the URL and nothing else.

use std::{
    env,
    io::{BufRead, BufReader, Read},
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use integration_tests::{
    deployment::{Deployment, Network},
    process::Process,
    program::distlock,
    servers::{mysql::MySqlServer, postgres::PostgresServer, redis::RedisServer},
    test_deployments,
};

test_deployments! {
    a_command_that_has_waited_does_its_work, except MysqlPair: "its replica changes nothing here";
    readers_share_a_lock_and_exclude_a_writer, except MysqlPair: "its replica changes nothing here";
    doctor_finds_no_failure;
    an_unreachable_store_is_waited_for, except Sqlite: "it has no network",
        except MysqlPair: "its replica changes nothing here";
}

pub(crate) fn command(url: &str, args: &str) -> Command {
    let mut command = Command::new(distlock());
    command
        .args(args.split_whitespace())
        .env("DISTLOCK_URL", url);
    command.stdin(Stdio::null());
    // The program would warn that the variables of `make versions` are no settings.
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("DISTLOCK_TEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Three commands, of which two wait; each works for longer than the first moments of a handover.
fn a_command_that_has_waited_does_its_work(deployment: Deployment) {
    let servers = deployment.shared();
    let run = |code: u8| {
        let script = format!("echo begins; sleep 2.5; echo ends; exit {code}");
        let mut command = command(&servers.url(), "run commands -- sh -c");
        Process::start(command.arg(script).stdout(Stdio::piped()))
    };
    for (code, mut process) in [3, 4, 5].map(|code| (code, run(code))) {
        let mut text = String::new();
        let output = process.child().stdout.as_mut().unwrap();
        output.read_to_string(&mut text).unwrap();
        let ended = process.wait().unwrap();
        assert_eq!(
            (ended.code(), &*text),
            (Some(code.into()), "begins\nends\n")
        );
    }
}

fn readers_share_a_lock_and_exclude_a_writer(deployment: Deployment) {
    let servers = deployment.shared();
    let url = servers.url();
    let mut reader = command(&url, "run --shared prices -- sh -c");
    reader.arg("echo begins; exec cat");
    let mut reader = Process::start(reader.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let output = reader.child().stdout.take().unwrap();
    assert_eq!(
        BufReader::new(output).lines().next().unwrap().unwrap(),
        "begins"
    );
    let code = |args| command(&url, args).status().unwrap().code();
    assert_eq!(code("run --no-wait --shared prices -- true"), Some(0));
    assert_eq!(code("run --no-wait prices -- true"), Some(200));
    // This closes its input.
    assert!(reader.wait().unwrap().success());
    assert_eq!(code("run --no-wait prices -- true"), Some(0));
}

/// Runs the commands that only read, and then one that acquires a lock. `tables` counts what they have created.
async fn only_a_lock_creates_tables(url: &str, tables: impl AsyncFn() -> i64) {
    let output = |args| {
        let output = command(url, args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(output.stderr.is_empty(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(output("--json list").trim(), "[]");
    assert!(output("--json inspect k").contains(r#""holder":null"#));
    assert_eq!(tables().await, 0);
    output("try k --label first");
    assert!(tables().await > 0);
    assert!(output("list").contains("first"));
}

#[tokio::test]
async fn postgres_gets_no_tables_from_commands_that_only_read() {
    let server = PostgresServer::start();
    let count = "SELECT count(*) FROM pg_tables WHERE tablename LIKE 'distlock%'";
    only_a_lock_creates_tables(&server.url(), async || server.value(count).await).await;
}

#[tokio::test]
async fn mysql_gets_no_tables_from_commands_that_only_read() {
    let server = MySqlServer::start();
    let count = "SELECT COUNT(*) FROM information_schema.TABLES WHERE TABLE_NAME LIKE 'distlock%'";
    only_a_lock_creates_tables(&server.url(), async || server.number(count).await).await;
}

#[tokio::test]
async fn sqlite_gets_no_file_from_commands_that_only_read() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/locks.db", directory.path().display());
    let files = async || directory.path().read_dir().unwrap().count() as i64;
    only_a_lock_creates_tables(&url, files).await;
}

fn doctor_finds_no_failure(deployment: Deployment) {
    let servers = deployment.shared();
    let output = command(&servers.url(), "doctor").output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::main(worker_threads = 2)]
async fn an_unreachable_store_is_waited_for(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    network.faults().refuse(true);
    let mut waiting = Process::start(&mut command(network.url(), "run late -- true"));
    let refused = command(network.url(), "run --no-wait late -- true").status();
    assert_eq!(refused.unwrap().code(), Some(203));
    network.faults().heal();
    assert!(waiting.wait().unwrap().success());
}

/// At boot a job may start before its store.
#[test]
fn a_store_that_starts_late_is_waited_for() {
    let mut server = RedisServer::start();
    server.kill();
    let url = server.url();
    let run = |wait: &str| Process::start(&mut command(&url, &format!("run {wait} k -- true")));
    let began = Instant::now();
    let refused = |mut process: Process| process.wait().unwrap().code();
    assert_eq!(refused(run("--no-wait")), Some(203));
    assert_eq!(refused(run("--wait 1s")), Some(203));
    assert!(began.elapsed() >= Duration::from_secs(1));
    let mut waiting = [run("--wait 1m"), run("")];
    sleep(Duration::from_secs(1));
    server.launch();
    for process in &mut waiting {
        assert!(process.wait().unwrap().success());
    }
}

/// A program with its stderr, line by line.
fn with_log(args: &str, url: &str) -> (Process, impl Iterator<Item = String> + use<>) {
    let mut command = command(url, args);
    let mut process = Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
    let log = process.child().stderr.take().unwrap();
    (process, BufReader::new(log).lines().map(Result::unwrap))
}

#[test]
fn a_run_that_waits_for_a_store_without_memory_says_so() {
    let server = RedisServer::start();
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    let (mut run, mut log) = with_log("run k -- true", &server.url());
    let told = log.next().unwrap();
    assert!(
        told.contains("waiting for lock k") && told.contains("maxmemory"),
        "{told}"
    );
    server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    assert!(run.wait().unwrap().success());
}

#[test]
fn an_outage_is_in_the_log_of_the_page() {
    let mut server = RedisServer::start();
    let (mut serve, mut log) = with_log("serve --listen 127.0.0.1:0", &server.url());
    // It says where it is when it has seen the store.
    let output = serve.child().stdout.as_mut().unwrap();
    BufReader::new(output)
        .read_line(&mut String::new())
        .unwrap();
    server.kill();
    let lost = log.next().unwrap();
    assert!(lost.contains(&server.url()), "{lost}");
    server.launch();
    let back = log.next().unwrap();
    assert!(back.contains("reachable again"), "{back}");
}

#[test]
fn the_warnings_of_the_library_are_printed() {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    let stderr = |url: &str, args: &str| {
        let ended = command(url, args).output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
        String::from_utf8(ended.stderr).unwrap()
    };
    for (url, parameter, variable) in [
        (redis.url(), "prefix", "DISTLOCK_PREFIX"),
        (postgres.url(), "schema", "DISTLOCK_POSTGRES__SCHEMA"),
    ] {
        assert_eq!(stderr(&url, "run k -- true"), "");
        let url = format!("{url}?{parameter}=hunter2");
        for args in ["run k -- true", "doctor"] {
            let said = stderr(&url, args);
            assert!(said.starts_with("distlock: warning: "), "{said}");
            assert!(
                said.contains(variable) && !said.contains("hunter2"),
                "{said}"
            );
        }
        let said: serde_json::Value = stderr(&url, "--json list").parse().unwrap();
        assert!(said["warning"].as_str().unwrap().contains(variable));
    }
    let said = stderr(&redis.url(), "--verbose run k -- true");
    assert!(
        said.contains("warning: the server keeps nothing on disk"),
        "{said}"
    );

    // The server has no TLS.
    for parameter in ["ssl=true", "channel_binding=require"] {
        let ended = command(&format!("{}?{parameter}", postgres.url()), "list").output();
        let (ended, (name, _)) = (ended.unwrap(), parameter.split_once('=').unwrap());
        assert_eq!(ended.status.code(), Some(204), "{parameter}");
        assert!(
            String::from_utf8_lossy(&ended.stderr).contains(&format!("{name:?}")),
            "{ended:?}"
        );
    }
}

/// As managed ones are.
#[test]
fn a_server_that_hides_its_settings_can_pass() {
    let server = RedisServer::with(&[
        "--rename-command",
        "CONFIG",
        "",
        "--appendonly",
        "yes",
        "--appendfsync",
        "always",
    ]);
    let doctor = |allow: &[&str]| {
        let ended = command(&server.url(), "doctor --strict")
            .args(allow)
            .output()
            .unwrap();
        ended.status.code()
    };
    assert_eq!(doctor(&[]), Some(209));
    assert_eq!(doctor(&["--allow", "persistence"]), Some(0));
}
