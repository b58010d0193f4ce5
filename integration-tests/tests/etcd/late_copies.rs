//! A copy of a request that arrives after its call has ended changes nothing.

use std::cell::Cell;

use etcd_client::{EventType, WatchOptions};
use integration_tests::{gate::Stop, proxy::Proxy, servers::etcd::EtcdCluster};
use lock_core::{Attempt, Claim, DistributedLock, Mode};
use lock_etcd::EtcdLock;
use tokio::time::timeout;

use crate::support::*;

const MODES: [Mode; 2] = [Mode::Exclusive, Mode::READ];

/// One round of a test: a store behind a proxy that delays one message, and a store without a proxy.
struct Round<'a> {
    store: EtcdLock,
    other: &'a EtcdLock,
    proxy: &'a Proxy,
    key: String,
    mode: Mode,
    /// How many messages pass before one is delayed.
    passing: u32,
    was_delayed: Cell<bool>,
}

impl Round<'_> {
    /// Makes an attempt. One of its requests is delayed, and the store sends it again on a new connection.
    async fn attempt(&self, claim: &Claim) -> Attempt {
        let gate = self.proxy.faults().gate();
        gate.close_after(self.passing, Stop::Detach);
        self.store
            .try_acquire(&claim.with_mode(self.mode))
            .await
            .unwrap()
    }

    /// Drops `operation` as soon as one of its messages is delayed.
    async fn drop_midway(&self, operation: impl Future) {
        let gate = self.proxy.faults().gate();
        gate.close_after(self.passing, Stop::Detach);
        tokio::select! {
            biased;
            () = gate.closed() => {}
            _ = operation => gate.open().await,
        }
    }

    /// Drops an attempt midway, and cancels its request on another connection, as the watchdog does.
    async fn cancel(&self, claim: &Claim) {
        self.drop_midway(self.store.try_acquire(&claim.with_mode(self.mode)))
            .await;
        let watchdog = self.store.dedicated().await.unwrap();
        watchdog.release(claim).await.unwrap();
    }

    /// Delivers the delayed message.
    async fn deliver(&self) {
        let gate = self.proxy.faults().gate();
        self.was_delayed.update(|it| it || gate.is_closed());
        gate.open().await;
        // The server receives these writes later.
        let write = claim("later");
        granted(&self.store, &write).await;
        self.store.release(&write).await.unwrap();
    }
}

/// Runs `scenario` for each mode, and for each of its messages as the delayed one. The scenario releases all that it has acquired, so the lock must stay free.
async fn assert_lock_stays_free(scenario: impl AsyncFn(&Round)) {
    let cluster = EtcdCluster::one();
    let (proxy, other) = (proxy(&cluster, 0).await, store(&cluster).await);
    for (index, mode) in MODES.into_iter().enumerate() {
        for passing in 0.. {
            let round = Round {
                store: open(&proxy_url(&proxy)).await,
                other: &other,
                proxy: &proxy,
                key: format!("l{index}-{passing}"),
                mode,
                passing,
                was_delayed: Cell::new(false),
            };
            // This puts a lease in the pool.
            round.deliver().await;
            scenario(&round).await;
            round.deliver().await;
            let left = holder(&*other, &round.key).await;
            assert_eq!(left, None, "{mode:?}, message {passing}");
            round.store.close().await.unwrap();
            if !round.was_delayed.get() {
                assert!(passing > 0);
                break;
            }
        }
    }
}

#[tokio::test]
async fn late_copy_does_not_take_released_lock() {
    assert_lock_stays_free(async |round| {
        let request = claim(&round.key);
        let attempt = round.attempt(&request).await;
        assert!(matches!(attempt, Attempt::Granted(_)));
        round.store.release(&request).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn late_copy_does_not_take_lock_that_another_process_released() {
    assert_lock_stays_free(async |round| {
        let request = claim(&round.key);
        let _ = round.attempt(&request).await;
        round.other.release(&request).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn late_copy_of_refused_attempt_takes_no_lock() {
    assert_lock_stays_free(async |round| {
        let held = claim(&round.key);
        granted(round.other, &held).await;
        let attempt = round.attempt(&claim(&round.key)).await;
        assert!(matches!(attempt, Attempt::Busy(_)));
        round.other.release(&held).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn late_copy_of_reentrant_attempt_takes_no_lock() {
    assert_lock_stays_free(async |round| {
        let held = claim(&round.key);
        let request = again(&held);
        granted(round.other, &held).await;
        let _ = round.attempt(&request).await;
        round.store.release(&request).await.unwrap();
        round.other.release(&held).await.unwrap();
    })
    .await;
}

/// A request joins a long queue with another transaction than a short one.
#[tokio::test]
async fn late_copy_of_withdrawn_waiter_takes_no_lock() {
    for ahead in [1, 33] {
        assert_lock_stays_free(async |round| {
            let others = Vec::from_iter((0..ahead).map(|_| queuing(&round.key)));
            for other in &others {
                let _ = round.other.try_acquire(other).await.unwrap();
            }
            // From its second waiter on, the store watches the lock already.
            let [first, waiter] = [(); 2].map(|()| queuing(&round.key));
            busy(&round.store, &first).await;
            let _ = round.attempt(&waiter).await;
            round.store.release(&waiter).await.unwrap();
            for other in others.iter().chain([&first]) {
                round.other.release(other).await.unwrap();
            }
        })
        .await;
    }
}

#[tokio::test]
async fn canceled_attempt_takes_no_lock() {
    assert_lock_stays_free(async |round| round.cancel(&claim(&round.key)).await).await;
}

#[tokio::test]
async fn canceled_reentrant_attempt_adds_no_hold() {
    assert_lock_stays_free(async |round| {
        let held = claim(&round.key);
        granted(round.other, &held).await;
        round.cancel(&again(&held)).await;
        round.deliver().await;
        round.other.release(&held).await.unwrap();
    })
    .await;
}

/// The key would move to a lease that nothing has kept alive, and expire before the last renewal has promised.
#[tokio::test]
async fn dropped_renewal_does_not_replace_lease_after_later_renewal() {
    assert_lock_stays_free(async |round| {
        let held = claim_for(&round.key, 20_000);
        let _ = round.store.try_acquire(&held.with_mode(round.mode)).await;
        let watchdog = round.store.dedicated().await.unwrap();
        let longer = [with_ttl(held.with_mode(round.mode), 600_000)];
        round.drop_midway(round.store.renew_all(&longer)).await;
        let _ = watchdog.renew_all(&[held.with_mode(round.mode)]).await;
        let is_long = async || {
            let info = round.other.inspect(&held.key).await.unwrap().unwrap();
            info.holder.unwrap().remaining > ms(60_000)
        };
        let was_long = is_long().await;
        round.deliver().await;
        assert_eq!(is_long().await, was_long, "message {}", round.passing);
        round.store.release(&held).await.unwrap();
    })
    .await;
}

/// A late put could use such a lease again.
#[tokio::test]
async fn late_grant_does_not_recreate_revoked_lease() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    for passing in 0.. {
        let (store, held) = (open(&proxy_url(&proxy)).await, claim("l"));
        proxy.faults().gate().close_after(passing, Stop::Detach);
        granted(&store, &held).await;
        let lease = key_of(&cluster, held.owner).await.lease();
        store.release(&held).await.unwrap();
        store.close().await.unwrap(); // revokes the lease
        let gate = proxy.faults().gate();
        let is_revoked = time_to_live(&cluster, lease).await == -1;
        if !gate.is_closed() {
            assert!(is_revoked);
            break;
        }
        if !is_revoked {
            // The delayed message is part of the revocation, and a closing store leaves such a lease to expire.
            cluster.admin().await.lease_revoke(lease).await.unwrap();
        }
        gate.open().await;
        // The server receives this write later.
        cluster.admin().await.put("later", "", None).await.unwrap();
        assert_eq!(time_to_live(&cluster, lease).await, -1, "message {passing}");
    }
}

/// The lease is too long to expire during the test, and the store stays open.
#[tokio::test]
async fn retired_lease_is_revoked_with_its_marker() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let (mut admin, prefix) = (cluster.admin().await, WatchOptions::new().with_prefix());
    let mut markers = admin.watch(RETIRED, Some(prefix)).await.unwrap();
    assert!(markers.message().await.unwrap().unwrap().created());
    for is_applied in [false, true] {
        let store = open(&proxy_url(&proxy)).await;
        let [first, canceled] = [(); 2].map(|()| claim_for("l", 600_000));
        // This puts a lease in the pool.
        granted(&store, &first).await;
        let lease = key_of(&cluster, first.owner).await.lease();
        store.release(&first).await.unwrap();

        proxy.faults().hold_requests(!is_applied);
        proxy.faults().hold_replies(is_applied);
        let is_in_flight = async || !is_applied || key_count(&cluster).await == 1;
        tokio::select! {
            biased;
            answer = store.try_acquire(&canceled) => panic!("{answer:?}"),
            () = eventually("the put is in flight", is_in_flight) => {}
        }
        proxy.reset_all();
        proxy.faults().heal();
        let watchdog = store.dedicated().await.unwrap();
        watchdog.release(&canceled).await.unwrap();

        let mut events = Vec::new();
        while events.last() != Some(&EventType::Delete) {
            let message = timeout(PATIENCE, markers.message()).await;
            let message = message.unwrap_or_else(|_| panic!("{events:?}, applied: {is_applied}"));
            let message = message.unwrap().unwrap();
            events.extend(message.events().iter().map(|it| it.event_type()));
        }
        assert_eq!(time_to_live(&cluster, lease).await, -1);
        assert_eq!(key_count(&cluster).await, 0);
    }
}
