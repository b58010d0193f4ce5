//! Interleaves each operation with each interference, at each of its messages.

use std::env;

use integration_tests::{deployment::Deployment, test_deployments};

use super::{
    interleave::{Case, Gap, check_cases},
    is_full,
};

test_deployments! {
    interleavings_keep_the_guarantees,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
}

/// A starting state and the victim's operation. The victim's owner is `a` if it has other requests, `b0` is another
/// holder, and `w0` another waiter.
#[rustfmt::skip]
const VICTIMS: &[[&str; 2]] = &[
    // A free lock, joins, and a group whose lease ends
    ["", "take v0 write"],
    ["", "take v0 read"],
    ["take b0 read", "take v0 read"],
    ["take b0 2/3", "take v0 1/3"],
    ["take b0 1/3", "take v0 1/3"],
    ["take b0 read briefly", "take v0 read"],
    // Reentrancy
    ["take a1 write", "take a9 write"],
    ["take a1 write briefly", "take a9 write"],
    ["take a1 write, queue w0 read", "take a9 read"],
    ["take a2 1/3, take a1 2/3, queue w0 2/3", "take a9 2/3"],
    ["take a1 1/3, take b0 1/3", "take a9 2/3"],
    // Upgrades and downgrades
    ["take a1 read", "take a9 write"],
    ["take a1 read, take a2 read", "take a9 write, release a9"],
    ["take b0 read, take a1 read", "queue a9 write"],
    ["take b0 read, take a1 read, far queue a9 write, release b0", "retry a9"],
    ["take b0 read, take a1 read, queue a2 write, far queue a9 write, release b0, retry", "retry a9"],
    ["far take a0 write, queue w0 read", "downgrade a0"],
    ["take a1 read, far take a9 write", "downgrade a9"],
    // Waiters and their cancellation
    ["take b0 write", "queue v0 write"],
    ["take b0 write", "queue v0 read"],
    ["take b0 write, far queue a9 write, queue w0 read, release b0", "retry a9"],
    ["take b0 1/3, take c0 2/3, far queue v0 1/3, queue w0 1/3, release c0", "retry v0"],
    ["take b0 write, far queue v0 write, queue w0 write", "release v0"],
    ["take b0 write, far queue a9 read, queue a1 read", "release a9"],
    // Renewals and releases, also by another process
    ["far take a0 write", "extend a0"],
    ["far take a0 write, queue w0 write", "release a0"],
    ["far take a0 write, take a1 read", "renew a0"],
    ["far take a9 write, take a1 read", "release a9"],
    ["take b0 read, far take a9 read", "extend a9"],
    ["take b0 1/3, far take a9 2/3, queue w0 2/3", "release a9"],
    ["take b0 1/3, far take a9 2/3 briefly", "renew a9"],
    ["take a9 write", "renew a9"],
    ["take a9 read", "renew a9"],
    // Batches
    ["take b0 1/3", "crowd & take v0 1/3 & take u0 1/3"],
    ["far take v0 3/3", "crowd & release v0 & take u0 3/3"],
    ["take b0 write, far queue v0 read, far queue u0 read, release b0", "retry v0 & retry u0"],
    // The operator, and transactions
    ["take b0 write, queue w0 write", "force"],
    ["take b0 read, take a1 read", "force"],
    ["take b0 read, take a1 read", "remove a"],
    ["", "transaction"],
];

/// What the starting state must contain, and the interference.
#[rustfmt::skip]
const INTERFERENCES: &[[&str; 2]] = &[
    ["", "take s0 write"],
    ["", "take s0 read"],
    ["", "queue s0 write"],
    ["/", "take s0 1/3"],
    ["", "transaction"],
    ["b0", "extend b0"],
    ["b0", "take b1 write"],
    ["b0", "release b0, retry"],
    ["b0", "release b0, take s0 write, downgrade s0"],
    ["", "release b0, take s0 write, release s0, sweep"],
    ["w0", "release w0"],
    [" a", "take a5 read"],
    [" a", "take a5 write"],
    [" a", "take a5 write, release a5"],
    ["a1", "release a1, retry, take s0 read"],
    ["a2", "release a2, retry"],
    [" a", "remove a, retry, take s0 read"],
    ["take", "force, retry, take s0 write"],
    ["take", "force, take s0 write, release s0, take r0 read"],
    ["/", "limit 2, take s0 1/3"],
    ["briefly", "expire, take s0 write"],
    ["briefly", "expire, take s0 read"],
    ["briefly", "expire, transaction"],
];

/// Without `DISTLOCK_TEST_FULL`, one case in so many runs. As a prime, it selects from every row and gap.
const SAMPLE: usize = 53;

#[tokio::main]
async fn interleavings_keep_the_guarantees(deployment: Deployment) {
    check_cases(deployment, "{}", cases()).await;
}

/// The gate is in front of Redis, first as the new store and then as the old one.
#[tokio::test(flavor = "multi_thread")]
async fn interleavings_keep_the_guarantees_on_two_stores() {
    let other = Deployment::Sqlite.start();
    let urls = [
        format!("{{}} also {}", other.url()),
        format!("{} also {{}}", other.url()),
    ];
    for (index, url) in urls.iter().enumerate() {
        // All cases of a pair, so that both get every gap.
        let half = cases()
            .chunks(3)
            .skip(index)
            .step_by(2)
            .flatten()
            .copied()
            .collect::<Vec<_>>();
        check_cases(Deployment::Redis, url, half).await;
    }
}

/// `DISTLOCK_TEST_CASE` selects the cases that contain its text, as a failure prints them.
fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for &[state, victim] in VICTIMS {
        for &[_, meanwhile] in INTERFERENCES.iter().filter(|it| state.contains(it[0])) {
            // Each pair gets a plain delay, and one of the other gaps of each list in turn.
            let pair = cases.len() / 3;
            let other = [Gap::Canceled, Gap::Lost, Gap::Overtaken][pair % 3];
            let last = [Gap::Late, Gap::RolledBack][pair / 2 % 2];
            cases.extend([Gap::Delayed, other, last].map(|gap| Case {
                state,
                victim,
                meanwhile,
                gap,
            }));
        }
    }
    // One transaction would wait for the other.
    cases.retain(|case| case.victim != case.meanwhile);
    let step = match env::var("DISTLOCK_TEST_CASE") {
        Ok(text) => {
            cases.retain(|case| case.to_string().contains(&text));
            1
        }
        Err(_) if is_full() => 1,
        Err(_) => SAMPLE,
    };
    cases.into_iter().step_by(step).collect()
}
