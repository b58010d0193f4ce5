//! The blocking API on every store.

use std::{
    process::Command,
    sync::{
        atomic::{AtomicU32, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::Duration,
};

use distlock::{LockClient, RunError, blocking::Block};
use integration_tests::{claims::PATIENCE, deployment::Deployment, test_deployments};
use tokio::runtime::Builder;

test_deployments! {
    block_works_from_threads_runtimes_and_forks,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "the store's other deployments run the same tasks";
}

const TTL: Duration = Duration::from_secs(4);

/// One test, so that the cases share the servers and wait at the same time.
fn block_works_from_threads_runtimes_and_forks(deployment: Deployment) {
    let servers = deployment.start();
    let url = servers.url();
    let locks = &distlock::connect(&url).block().unwrap();
    thread::scope(|scope| {
        scope.spawn(|| blocking_work_keeps_its_lock(locks));
        scope.spawn(|| run_reports_loss_during_work(locks));
        calls_work_inside_any_runtime(&url);
        threads_share_a_client(locks);
        spawned_work_stalls_no_other_call(locks);
        // ZooKeeper's client library has one timer thread per process, which a fork does not copy.
        if deployment != Deployment::Zookeeper {
            let forked = Command::new(env!("CARGO_BIN_EXE_campaign"))
                .arg("forking")
                .arg(&url)
                .status();
            assert!(forked.unwrap().success());
        }
    });
}

fn calls_work_inside_any_runtime(url: &str) {
    let url = url.to_owned();
    let cycle = move || {
        let locks = distlock::connect(&url).block().unwrap();
        // Exceed tokio's cooperative budget of 128 operations per task.
        for _ in 0..40 {
            locks
                .read("inside")
                .block()
                .unwrap()
                .release()
                .block()
                .unwrap();
        }
        drop(locks.lock("inside").block().unwrap());
    };
    let single = Builder::new_current_thread().build().unwrap();
    single.block_on(async { cycle() });
    let pool = Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .unwrap();
    let in_task = cycle.clone();
    pool.block_on(pool.spawn(async move { in_task() })).unwrap();
    pool.block_on(pool.spawn_blocking(cycle)).unwrap();
}

fn threads_share_a_client(locks: &LockClient) {
    let counter = AtomicU32::new(0);
    let increment = || {
        let turn = locks.lock("counter").wait(PATIENCE).with(async |_| {
            let value = counter.load(Relaxed);
            thread::yield_now();
            counter.store(value + 1, Relaxed);
        });
        turn.block().unwrap();
    };
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| (0..5).for_each(|_| increment()));
        }
    });
    assert_eq!(counter.into_inner(), 40);
}

/// The spawned work blocks its thread until a call on another thread and a nested call have finished.
fn spawned_work_stalls_no_other_call(locks: &LockClient) {
    let cycle = |locks: &LockClient| locks.lock("unrelated").with(async |_| ()).block().unwrap();
    for uses_task in [false, true] {
        let ((started, has_started), (finish, finished)) = (mpsc::channel(), mpsc::channel());
        let (client, lock) = (locks.clone(), locks.lock("spawned"));
        let work = async move {
            started.send(()).unwrap();
            finished.recv_timeout(PATIENCE).unwrap();
            cycle(&client);
        };
        let caller = thread::spawn(move || {
            if uses_task {
                let spawn = async |_: &_| tokio::spawn(work).await.unwrap();
                lock.with(spawn).block()
            } else {
                lock.with_spawned(|_| work).block()
            }
        });
        has_started.recv().unwrap();
        cycle(locks);
        finish.send(()).unwrap();
        caller.join().unwrap().unwrap();
    }
}

#[test]
fn block_on_connection_thread_panics_instead_of_hanging() {
    let nested = async { std::future::pending::<()>().block() };
    let ended = async { tokio::spawn(nested).await }.block();
    assert!(ended.unwrap_err().is_panic());
}

fn blocking_work_keeps_its_lock(locks: &LockClient) {
    let work = locks.lock("long").ttl(TTL).with(async |guard| {
        thread::sleep(TTL * 5 / 2);
        let own = Builder::new_current_thread().build().unwrap();
        own.block_on(async { locks.lock("nested").with(async |_| ()).block() })
            .unwrap();
        guard.is_held()
    });
    assert!(work.block().unwrap());
}

fn run_reports_loss_during_work(locks: &LockClient) {
    let work = locks.lock("lost").ttl(TTL).run(async |guard| {
        assert!(locks.force_release("lost", None).block().unwrap());
        guard.lost().block();
        guard.is_held()
    });
    let result = work.block();
    let finished = Some(false);
    assert!(
        matches!(&result, Err(RunError::Lost { finished: it, .. }) if *it == finished),
        "{result:?}"
    );
}
