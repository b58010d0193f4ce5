//! Holders that stand still for longer than their lease.

use std::time::Duration;

use integration_tests::{deployment::Deployment, taker::Taker, test_deployments};
use lock_core::{FencingToken, LockClient};
use rand::random_range;
use tokio::{runtime::Handle, task::JoinSet};

use super::place::{Place, times};

/// So many holders at a time, each with its own lock and rival.
const HOLDERS: usize = 8;

test_deployments! {
    #[ignore = "slow"]
    a_stopped_holder_knows_it_at_its_first_step, except MysqlPair: "its replica changes nothing here";
}

/// The first look of a holder after it goes on says lost, every time; its release changes nothing; whoever
/// came next has a larger token and keeps the lock.
#[tokio::main(worker_threads = 2)]
async fn a_stopped_holder_knows_it_at_its_first_step(deployment: Deployment) {
    let place = Place::new(deployment);
    let rounds = times(3, 125);
    let rivals = place.client().await;
    // The store's minimum, or what a busy machine can renew.
    let ttl = rivals
        .capabilities()
        .min_ttl
        .as_duration()
        .max(Duration::from_millis(150));
    let mut holders = JoinSet::new();
    for number in 0..HOLDERS {
        let (taker, rivals) = (place.taker(), rivals.clone());
        let key = format!("k{number}");
        // A holder is driven over a pipe.
        holders.spawn_blocking(move || pause(taker, &rivals, &key, ttl, rounds));
    }
    let mut taken_over = 0;
    while let Some(rounds) = holders.join_next().await {
        taken_over += rounds.unwrap();
    }
    // Not when a holder of a file was stopped in the midst of a renewal: it keeps the file locked.
    assert!(
        taken_over * 5 > HOLDERS * rounds,
        "the rivals got in meanwhile only {taken_over} times"
    );
}

/// How often the rival got the lock while the holder stood still.
fn pause(mut holder: Taker, rivals: &LockClient, key: &str, ttl: Duration, rounds: usize) -> usize {
    let runtime = Handle::current();
    let mut taken_over = 0;
    for round in 0..rounds {
        let stale = hold(&mut holder, key, ttl);
        holder.process.pause();
        holder.send("is_held");
        let acquire = rivals.lock(key).wait(Duration::from_secs(60)).acquire();
        let next = runtime.spawn(acquire);
        std::thread::sleep(ttl.mul_f64(random_range(1.0..3.0)));
        if round % 3 == 0 && rivals.capabilities().store == "zookeeper" {
            // The lock ends with the session, which lasts at least two ticks and expires at a tick.
            std::thread::sleep(Duration::from_secs(6));
        }
        taken_over += usize::from(next.is_finished());
        holder.process.resume();
        assert_eq!(holder.answer(), "false", "round {round}");
        let answer = holder.ask("release");
        assert!(answer.contains("lost"), "{answer}");
        let next = runtime.block_on(next).unwrap().unwrap();
        assert!(next.token() > stale);
        assert!(next.is_held());
        runtime.block_on(next.release()).unwrap();
    }
    taken_over
}

/// Has the holder acquire until it still holds when it is asked: a busy machine may take longer than a
/// lease in between.
fn hold(holder: &mut Taker, key: &str, ttl: Duration) -> FencingToken {
    loop {
        let token = token(&holder.ask(&format!("acquire {key} {} 60000", ttl.as_millis())));
        if holder.ask("is_held") == "true" {
            return token;
        }
        holder.ask("release");
    }
}

fn token(answer: &str) -> FencingToken {
    match answer.strip_prefix("granted ") {
        Some(token) => token.parse().unwrap(),
        None => panic!("not granted: {answer}"),
    }
}
