//! Locks while members of an ensemble fail.

use std::{sync::Arc, time::Instant};

use integration_tests::{
    claims::*,
    servers::zookeeper::{SHORT_TICKS, ZooKeeper, election_workaround},
};
use lock_core::{DistributedLock, LostReason};
use lock_zookeeper::ZooKeeperLock;

use crate::{client, long_timeout_store};

#[tokio::test]
async fn lock_survives_leader_crash() {
    let mut ensemble = ZooKeeper::with(3, &[election_workaround()]);
    let holder = client(&ensemble.url()).await;
    let other = client(&ensemble.url()).await;
    let guard = holder.lock("l").ttl(ms(15_000)).acquire().await.unwrap();
    let token = guard.token();
    let waiting = tokio::spawn(async move { other.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    ensemble.kill(ensemble.leader());
    let killed = Instant::now();
    eventually("the lock is renewed", async || {
        let renewed = guard.renew(ms(15_000)).await;
        renewed
            .inspect_err(|error| println!("after {:?}: {error}", killed.elapsed()))
            .is_ok()
    })
    .await;
    guard.release().await.unwrap();
    let next = waiting.await.unwrap().unwrap();
    assert!(next.token() > token);
    next.release().await.unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    LeaderKilled,
    LeaderStopped,
    /// The follower has no quorum, but still serves reads.
    FollowerIsolated,
}

/// The holder is connected only to the member that fails or is isolated. The waiter must not get the lock until the
/// holder's guard is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guard_is_lost_before_session_expires() {
    let mut ensemble = ZooKeeper::with(3, &[SHORT_TICKS]);
    for fault in [
        Fault::FollowerIsolated,
        Fault::LeaderStopped,
        Fault::LeaderKilled,
    ] {
        let leader = ensemble.leader();
        let (member, silent) = match fault {
            Fault::FollowerIsolated => ((leader + 1) % 3, vec![leader, (leader + 2) % 3]),
            Fault::LeaderStopped => (leader, vec![leader]),
            Fault::LeaderKilled => (leader, vec![]),
        };
        let holder = client(&ensemble.url_of(member)).await;
        let other = client(&ensemble.url()).await;
        let guard = holder.lock("l").ttl(ms(1500)).acquire().await.unwrap();
        let guard = Arc::new(guard);
        let waiting = tokio::spawn({
            let guard = guard.clone();
            async move {
                let next = other.lock("l").wait(2 * PATIENCE).acquire().await.unwrap();
                assert!(!guard.is_held(), "{fault:?}: the lock has two holders");
                next
            }
        });
        queued(&**holder.store(), "l", 1).await;
        if fault == Fault::LeaderKilled {
            ensemble.kill(member);
        }
        for member in &silent {
            ensemble.pause(*member);
        }
        let lost = tokio::time::timeout(PATIENCE, guard.lost()).await;
        assert_eq!(lost.unwrap(), LostReason::Unreachable, "{fault:?}");
        if fault == Fault::FollowerIsolated {
            // Two of three members are needed for the next grant.
            assert!(!waiting.is_finished());
            silent.iter().for_each(|member| ensemble.resume(*member));
        }
        let next = waiting.await.unwrap();
        assert!(next.token() > guard.token(), "{fault:?}");
        if fault == Fault::LeaderStopped {
            // The old leader resumes with unread renewals still pending.
            ensemble.resume(member);
        }
        if fault == Fault::LeaderKilled {
            ensemble.launch(member);
        }
        next.renew(ms(1500)).await.unwrap();
        assert!(!guard.is_held());
        next.release().await.unwrap();
        // The holder's session has expired, so its next acquire opens a new one.
        let again = holder.lock("l").wait(PATIENCE).acquire().await.unwrap();
        again.release().await.unwrap();
    }
}

/// The request's node is created after the caller has timed out.
#[tokio::test]
async fn release_removes_node_of_timed_out_acquire() {
    let ensemble = ZooKeeper::of(3);
    let leader = ensemble.leader();
    let member = (leader + 1) % 3;
    // The timeout is shorter than the time that followers wait before replacing an unresponsive leader.
    let builder = ZooKeeperLock::builder(&ensemble.url_of(member)).unwrap();
    let builder = builder.operation_timeout(ms(700));
    let mut store = builder.clone().connect().await;
    while let Err(error) = store {
        assert!(error.is_retryable(), "{error}");
        store = builder.clone().connect().await;
    }
    let store = store.unwrap();
    // Open the session.
    let first = claim("first");
    eventually("a lock is granted", async || {
        store.try_acquire(&first).await.is_ok()
    })
    .await;
    let timed_out = claim("l");
    ensemble.pause(leader);
    let error = store.try_acquire(&timed_out).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    // The outcome of the acquire is still unknown, so the release must fail too.
    let error = store.release(&timed_out).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    ensemble.resume(leader);
    eventually("the release succeeds", async || {
        store.release(&timed_out).await.is_ok()
    })
    .await;
    let other = long_timeout_store(&ensemble.url()).await;
    granted(&other, &claim("l")).await;
}

#[tokio::test]
async fn try_acquire_reports_refused_connections_instead_of_timing_out() {
    let mut server = ZooKeeper::of(1);
    let locks = client(&server.url()).await;
    locks.lock("l").with(async |_| ()).await.unwrap();
    server.kill(0);
    let error = locks.try_acquire("l").await.unwrap_err();
    assert!(
        error.is_retryable() && error.to_string().contains("refuses connections"),
        "{error}"
    );
}
