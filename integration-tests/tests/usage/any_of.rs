//! `lock_any` and `run --any`, in several processes.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use distlock::Page;
use integration_tests::{
    claims::{eventually, queued},
    process::Process,
    program::{distlock, example},
    servers::redis::RedisServer,
};
use rustix::process::{Pid, Signal, kill_process};

const PAGE: &str = include_str!("../../../docs/recipes.md");

/// Returns the item that a worker has got, or `None` if it has exited without one.
fn item_of(worker: &mut Process) -> Option<u32> {
    let output = BufReader::new(worker.child().stdout.as_mut().unwrap());
    Some(output.lines().next()?.unwrap().parse().unwrap())
}

/// `worker` takes the store's URL and the seconds to wait. It prints its item, of four, and keeps it for a minute.
async fn check(worker: impl Fn(&str, u32) -> Command) {
    let server = RedisServer::start();
    let locks = distlock::connect(&server.url()).await.unwrap();
    let start = |wait| Process::start(worker(&server.url(), wait).stdout(Stdio::piped()));

    // There are free permits, but no free item.
    let all = locks
        .lock_all((0..4).map(|item| format!("gpu/{item}")))
        .await
        .unwrap();
    let mut impatient = start(1);
    assert_eq!(item_of(&mut impatient), None);
    assert!(!impatient.wait().unwrap().success());
    all.release().await.unwrap();

    let mut holders = [600; 4].map(start);
    let items = holders.each_mut().map(|it| item_of(it).unwrap());
    assert_eq!(BTreeSet::from(items), BTreeSet::from([0, 1, 2, 3]));
    let mut first = start(600);
    queued(&**locks.store(), "gpu", 1).await;
    let mut second = start(600);
    queued(&**locks.store(), "gpu", 2).await;

    holders[0].kill();
    assert_eq!(item_of(&mut first), Some(items[0]));
    queued(&**locks.store(), "gpu", 1).await;

    assert!(
        locks
            .force_release(format!("gpu/{}", items[1]), None)
            .await
            .unwrap()
    );
    let has_ended = async || holders[1].child().try_wait().unwrap().is_some();
    eventually("the work stops", has_ended).await;
    assert!(!holders[1].wait().unwrap().success());
    assert_eq!(item_of(&mut second), Some(items[1]));
}

#[tokio::test]
async fn lock_any_hands_items_over_in_order() {
    let program = example("any_of");
    check(|url, wait| {
        let mut command = Command::new(&program);
        command.arg(url).arg(wait.to_string());
        command
    })
    .await;
}

/// Returns a command that runs the manual's shell recipe, with `job` as its script.
fn shell_recipe(directory: &Path, job: &str, url: &str, wait: u32) -> Command {
    let (_, section) = PAGE.split_once("## Any free one of N").unwrap();
    let script = section
        .split("```sh\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    fs::write(directory.join("train.sh"), job).unwrap();
    let program = distlock();
    let path = format!(
        "{}:{}",
        program.parent().unwrap().display(),
        env::var("PATH").unwrap()
    );
    let script = script
        .replace("600", &wait.to_string())
        .replace("./train.sh", "sh train.sh");
    let mut command = Command::new("sh");
    command
        .args(["-c", &script])
        .current_dir(directory)
        .stdin(Stdio::null());
    command.envs([
        ("PATH", &*path),
        ("DISTLOCK_URL", url),
        ("DISTLOCK_TTL", "5s"),
    ]);
    command
}

#[tokio::test]
async fn shell_recipe_hands_items_over_in_order() {
    let job = "echo $CUDA_VISIBLE_DEVICES; exec sleep 60";
    let directory = tempfile::tempdir().unwrap();
    // Rewriting the script could truncate it while an earlier worker reads it.
    check(|url, wait| {
        let own = tempfile::tempdir_in(&directory).unwrap().keep();
        shell_recipe(&own, job, url, wait)
    })
    .await;
}

/// After SIGTERM, the job saves a checkpoint, and meanwhile reenters the lock of its item.
#[tokio::test]
async fn shell_recipe_keeps_item_until_terminated_job_has_exited() {
    let (server, directory) = (RedisServer::start(), tempfile::tempdir().unwrap());
    let job = r#"
        trap 'trap "" TERM; sleep 2; distlock run -n "$DISTLOCK_KEY" -- touch saved; exit 7' TERM
        echo $DISTLOCK_ITEM
        while :; do sleep .1; done"#;
    let mut command = shell_recipe(directory.path(), job, &server.url(), 600);
    let mut worker = Process::start(command.stdout(Stdio::piped()));
    assert!(item_of(&mut worker).is_some());
    kill_process(Pid::from_child(worker.child()), Signal::TERM).unwrap();
    assert_eq!(worker.wait().unwrap().code(), Some(7));
    assert!(directory.path().join("saved").exists());
    let locks = distlock::connect(&server.url()).await.unwrap();
    assert_eq!(locks.list("", Page::default()).await.unwrap().locks, []);
}

#[tokio::test]
async fn waiters_for_permit_and_for_item_survive_restart() {
    let mut server = RedisServer::start();
    let other = distlock::connect(&server.url()).await.unwrap();
    let locks = distlock::connect(&server.url()).await.unwrap();
    let ttl = Duration::from_secs(3);
    let _item = other.lock("gpu/0").ttl(ttl).await.unwrap();
    let _both = other.lock_any("cpu", 1).ttl(ttl).await.unwrap();
    let waiters = ["gpu", "cpu"].map(|pool| {
        let any = locks.lock_any(pool, 1).wait(Duration::from_secs(120));
        tokio::spawn(any.with(async |item, _| item))
    });
    queued(&**other.store(), "cpu", 1).await;
    eventually("the search runs", async || locks.held_count() == 2).await;
    server.restart_empty();
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap().unwrap(), 0);
    }
}
