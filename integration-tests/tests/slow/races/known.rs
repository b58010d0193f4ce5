//! Interleavings that once broke a guarantee on some store, or that are easily mistaken for a violation.

use std::{sync::Arc, time::Instant};

use futures_util::{
    FutureExt,
    future::{FusedFuture, join_all, try_join_all},
};
use integration_tests::{
    claims::{claim_for, granted, ms},
    deployment::Deployment,
    gate::Stop,
    test_deployments,
};
use lock_core::{HoldId, Renewal};
use tokio::time::{sleep, timeout};

use super::{
    interleave::{Bench, Case, Gap, check_cases},
    script::Side,
};

test_deployments! {
    known_races_keep_the_guarantees,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
    renewal_keeps_hold_that_another_process_has_renewed,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
    release_finds_write_whose_owner_stops_and_starts_reading,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
    read_in_flight_spans_two_writes_of_its_owner,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
}

/// The starting state, the victim's operation, and what happens meanwhile.
#[rustfmt::skip]
const DELAYED: &[[&str; 3]] = &[
    // A reader asks for the write lock twice.
    ["take b0 read, take a1 read, queue a2 write, queue c0 write, far queue a3 write, release b0, retry a2",
        "retry a3", "release c0, take a4 write"],
    ["take b0 read, take a1 read, queue a2 write, queue a3 write, release b0, retry a3, retry a2", "release a1", ""],
    ["take b0 read, take a1 read, queue a2 write, queue a3 write, release b0, retry a3, release a1", "retry a2", ""],
    // An upgrade's token applies to all of the owner's requests.
    ["take a1 read, take a2 read", "take a3 write, release a3", "release a2"],
    ["take a1 read", "take a2 read", "take a3 write, release a3, take b0 read"],
    ["take b0 1/2, take a1 1/2, queue a2 2/2, queue a3 write, release b0, retry a3, release a1", "release a3", ""],
    // A write hold moves into a group and out of it.
    ["far take a0 write, take a1 read", "renew a0", ""],
    ["far take a0 write, take a1 read", "release a0", ""],
    ["far take a1 write, take a2 read", "release a1", "release a2"],
    ["far take a1 write", "release a1", "take a2 read"],
    ["take b0 2/2, far queue a1 1/2, queue a2 1/2", "release a1", "release b0, retry"],
    ["take b0 write, far queue a1 write, queue a2 read, release b0, retry a2", "retry a1, release a1", "release a2"],
    // The only permit changes hands in a batch.
    ["far take a0 1/1", "crowd & release a0 & take b0 1/1", ""],
    // A join relies on the limit, the group and the last token that it has read.
    ["take b0 1/5", "take a0 1/5", "limit 2, take c0 1/5"],
    ["take b0 read briefly", "take a0 read", "expire, transaction"],
    ["", "take a0 read", "take b0 write, release b0, sweep"],
    // An owner stays a member under a lowered limit, through a hold whose reply is late.
    ["take b0 1/3, take a1 1/3, limit 1", "take a9 1/3", "release a1, take a2 1/3"],
    // A hold moves to another process.
    ["take a1 read", "renew a1", "force, take b0 write, release b0, take c0 read"],
];

#[tokio::main]
async fn known_races_keep_the_guarantees(deployment: Deployment) {
    let cases = DELAYED.iter().map(|&[state, victim, meanwhile]| Case {
        state,
        victim,
        meanwhile,
        gap: Gap::Delayed,
    });
    // A late copy of an upgrade's attempt puts the hold into the queue again.
    let resent = Case {
        state: "take b0 read, take a1 read, far queue a2 write, release b0",
        victim: "retry a2",
        meanwhile: "take a3 read",
        gap: Gap::Overtaken,
    };
    // A hold that moves to a longer session leaves its old node behind.
    let moved = Case {
        state: "far take a0 write",
        victim: "extend a0",
        meanwhile: "",
        gap: Gap::Lost,
    };
    check_cases(deployment, "{}", cases.chain([resent, moved])).await;
}

/// A hold returns from a `Handoff`, after the lease that its first process knows of has ended.
#[tokio::main]
async fn renewal_keeps_hold_that_another_process_has_renewed(deployment: Deployment) {
    let servers = deployment.shared();
    let (first, second) = (
        Side::open(&servers.url()).await,
        Side::open(&servers.url()).await,
    );
    let hold = claim_for(&HoldId::random().to_string(), 3000);
    let ttl = granted(&*first.store, &hold).await.ttl.as_duration();
    let (end, mut store) = (Instant::now() + ttl, &second.store);
    loop {
        let renewal = store.renew(&hold).await.unwrap();
        assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
        if Arc::ptr_eq(store, &first.store) {
            return;
        } else if Instant::now() > end {
            store = &first.store;
        }
        sleep(ms(100)).await;
    }
}

/// The lock changes its form twice, between different messages of the release.
#[tokio::main]
async fn release_finds_write_whose_owner_stops_and_starts_reading(deployment: Deployment) {
    let state = "far take a1 write, take a2 read";
    let others = ["release a2", "take a3 read"];
    with_two_gaps(deployment, state, "release a1", others).await;
}

/// A read finds a free lock with waiters. Before it ends, its owner writes twice.
#[tokio::main]
async fn read_in_flight_spans_two_writes_of_its_owner(deployment: Deployment) {
    let state = "take b0 write, queue a1 write, queue w0 write, release b0";
    let others = ["retry a1", "release a1, take a2 write"];
    with_two_gaps(deployment, state, "take a9 read", others).await;
}

/// Stops the victim at pairs of nearby messages, and runs one of `others` in each gap.
async fn with_two_gaps(
    deployment: Deployment,
    state: &str,
    victim: &'static str,
    others: [&str; 2],
) {
    let servers = deployment.shared();
    let bench = Bench::new(&servers, "{}").await;
    for gaps in (0..5).flat_map(|first| [[first, 0], [first, 1]]) {
        let script = bench.script();
        script.run(state, false).await;
        bench.gate().close_after(gaps[0], Stop::Hold);
        let mut victim = bench.spawn(&script, victim, true).fuse();
        for (meanwhile, next_gap) in others.into_iter().zip([gaps[1], u32::MAX]) {
            tokio::select! {
                () = bench.gate().closed() => {}
                done = &mut victim => done.unwrap(),
            }
            script.run(meanwhile, false).await;
            bench.gate().close_after(next_gap, Stop::Hold);
            if victim.is_terminated() {
                break;
            }
        }
        bench.gate().open().await;
        if !victim.is_terminated() {
            victim.await.unwrap();
        }
        script.wind_down(false).await;
        script.history.assert_no_fault();
    }
}

/// A waiter's thread stops before it has recorded its grant, and continues while a batch of the same handle is in flight.
#[tokio::test(flavor = "multi_thread")]
async fn etcd_batch_counts_permits_that_a_slow_waiter_has_not_seen() {
    let state = "take a0 1/8, take b0 7/8, far queue c0 1/8, release b0";
    let operations = ["retry c0", "far take e0 1/8 & far take f0 1/8"];
    let others = ["take d0 4/8", "far take g0 1/8 & far take h0 1/8"];
    overlap_on_etcd(state, operations, others, 0).await;
}

/// A reentrant request and a waiter both decide before either writes, and the hold that covered the first is released in between.
#[tokio::test(flavor = "multi_thread")]
async fn etcd_waiter_counts_reentrant_hold_whose_cover_is_released() {
    let state = "take a1 2/3, take a2 3/3, take a3 1/3, release a2, queue b0 2/3";
    overlap_on_etcd(
        state,
        ["far take a4 2/3", "retry b0"],
        ["release a1", ""],
        1,
    )
    .await;
}

/// Stops two operations at each pair of points, and lets them continue in the same order. The one with the index `on_thread` is
/// stopped by its thread, and the other by the proxy. The first of `others` runs once the first has stopped, and the second last.
async fn overlap_on_etcd(
    state: &str,
    operations: [&'static str; 2],
    others: [&str; 2],
    on_thread: usize,
) {
    let servers = Deployment::Etcd.shared();
    let rounds = (1..6).map(async |wakeups| {
        let bench = Bench::new(&servers, "{}").await;
        for messages in 0..8 {
            let (script, mut stopped) = (bench.script(), Vec::new());
            script.run(state, false).await;
            for (index, steps) in operations.into_iter().enumerate() {
                let (gate, task) = if index == on_thread {
                    bench.thread_gate.close_after(wakeups, Stop::Hold);
                    (&*bench.thread_gate, bench.spawn(&script, steps, false))
                } else {
                    let script = script.clone();
                    bench.gate().close_after(messages, Stop::Hold);
                    (
                        bench.gate(),
                        tokio::spawn(async move { script.run(steps, false).await }),
                    )
                };
                // An operation may end before its gate, or wait behind the other one.
                timeout(ms(150), gate.closed()).await.ok();
                script.run([others[0], ""][index], false).await;
                stopped.push((gate, task));
            }
            let mut unfinished = Vec::new();
            for (gate, mut task) in stopped {
                gate.open().await;
                match timeout(ms(150), &mut task).await {
                    Ok(done) => done.unwrap(),
                    Err(_) => unfinished.push(task),
                }
            }
            try_join_all(unfinished).await.unwrap();
            script.run(others[1], false).await;
            script.history.finish(|name| script.store_of(name)).await;
            script.history.assert_no_fault();
        }
    });
    join_all(rounds).await;
}
