//! The recipe "Any free one of N", in several processes.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
};

use integration_tests::{
    claims::{eventually, queued},
    process::Process,
    program::{distlock, example},
    servers::redis::RedisServer,
};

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
async fn rust_recipe_hands_items_over_in_order() {
    let source = include_str!("../../../examples/any_of.rs");
    assert!(PAGE.contains(&source[source.find("/// Runs `work`").unwrap()..]));
    let program = example("any_of");
    check(|url, wait| {
        let mut command = Command::new(&program);
        command.arg(url).arg(wait.to_string());
        command
    })
    .await;
}

#[tokio::test]
async fn shell_recipe_hands_items_over_in_order() {
    let (_, section) = PAGE.split_once("## Any free one of N").unwrap();
    let script = section
        .split("```sh\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let directory = tempfile::tempdir().unwrap();
    let job = "echo $CUDA_VISIBLE_DEVICES; exec sleep 60";
    fs::write(directory.path().join("train.sh"), job).unwrap();
    let program = distlock();
    let path = format!(
        "{}:{}",
        program.parent().unwrap().display(),
        env::var("PATH").unwrap()
    );
    check(|url, wait| {
        let script = script
            .replace("600", &wait.to_string())
            .replace("./train.sh", "sh train.sh");
        let mut command = Command::new("sh");
        command
            .args(["-c", &script])
            .current_dir(&directory)
            .stdin(Stdio::null());
        command.envs([
            ("PATH", &*path),
            ("DISTLOCK_URL", url),
            ("DISTLOCK_TTL", "5s"),
        ]);
        command
    })
    .await;
}
