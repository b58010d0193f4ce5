//! Both versions compete for one shared lock, with upgrades and different limits.

use std::{fs, path::Path, time::Duration};

use futures_util::future::join_all;
use integration_tests::{
    claims::{PATIENCE, ms},
    process::Process,
    program::{RELEASE, distlock_of},
    servers::etcd::EtcdCluster,
};
use lock_core::{Error, LockClient};
use tokio::{task::spawn_blocking, time::sleep};

use crate::cli::{Cli, Store};

/// The limits that requests use. No request is admitted beyond the largest.
const LIMITS: [u32; 2] = [3, 5];

/// A holder has a file in the current directory while it works. A writer's name begins with `w`.
const SCRIPT: &str = r#"touch $0$$; n=$(ls | wc -l); w=$(ls | grep -c ^w || :); sleep 0.02; rm $0$$
    test $n -le 5 && { test $w = 0 || test $n = 1; }"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn versions_keep_limits_and_exclusion_under_contention_on_etcd() {
    let (server, inside) = (EtcdCluster::one(), tempfile::tempdir().unwrap());
    let program = distlock_of(RELEASE);
    let old = ["--limit 3", "--limit 5", "--ttl 30s"].map(|mode| {
        let cli = Cli::new(&program, &Store::at(server.url()));
        let (inside, name) = (
            inside.path().to_owned(),
            if mode.contains("limit") { "r" } else { "w" },
        );
        spawn_blocking(move || {
            for _ in 0..20 {
                let mut run = cli.command(&format!("run k {mode} -- sh -ec"));
                let mut run = Process::start(run.args([SCRIPT, name]).current_dir(&inside));
                assert!(run.wait().unwrap().success(), "{mode}");
            }
        })
    });
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(distlock::connect(&server.url()).await.unwrap());
    }
    let mut upgrades = 0;
    for round in 0.. {
        let turns = clients.iter().cycle().zip(0..16);
        let turns = turns.map(|(client, worker)| take_turn(client, inside.path(), worker, round));
        upgrades += join_all(turns).await.into_iter().filter(|it| *it).count();
        if upgrades >= 10 && old.iter().all(|it| it.is_finished()) {
            break;
        }
    }
    join_all(old).await.into_iter().for_each(Result::unwrap);
}

/// Takes a permit, and sometimes tries to upgrade it. Returns whether it was upgraded.
async fn take_turn(client: &LockClient, inside: &Path, worker: u64, round: u64) -> bool {
    // An upgrade succeeds only ahead of all other waiters, so some workers arrive before the queue forms.
    sleep(ms(worker * (round % 8))).await;
    let permit = client.semaphore("k", LIMITS[(worker + round) as usize % 2]);
    let mut guard = permit.wait(2 * PATIENCE).await.unwrap();
    work(inside, &format!("r-{worker}"), ms(50 + worker)).await;
    let wants_upgrade = worker.is_multiple_of(5);
    let is_upgraded = wants_upgrade
        && match guard.upgrade().await {
            Ok(()) => true,
            Err(Error::Deadlock { .. }) => false,
            Err(error) => panic!("{error}"),
        };
    if is_upgraded {
        work(inside, &format!("w-{worker}"), ms(10)).await;
    }
    guard.release().await.unwrap();
    is_upgraded
}

/// Does what [`SCRIPT`] does.
async fn work(inside: &Path, name: &str, time: Duration) {
    fs::write(inside.join(name), "").unwrap();
    let names = fs::read_dir(inside).unwrap();
    let names = Vec::from_iter(names.map(|it| it.unwrap().file_name().into_string().unwrap()));
    let has_writer = names.iter().any(|it| it.starts_with('w'));
    let limit = if has_writer { 1 } else { LIMITS[1] };
    assert!(names.len() <= limit as usize, "{names:?}");
    sleep(time).await;
    fs::remove_file(inside.join(name)).unwrap();
}
