//! Faults of acquisitions: nothing is left behind, and nobody waits longer than asked.

use std::{sync::atomic::Ordering, time::Duration};

use futures_util::FutureExt;
use lock_core::{Error, StoreErrorKind, Wait};
use simulation::{MS, SECOND, now, run, sleep, sleep_until};

use crate::support::{
    Fault, at_once, is_free, rival, setup, spawn, store_error, store_holder, within,
};

/// The request is applied, and its reply lost: the error names the store, and the lock is free at
/// once although its TTL is long.
#[test]
fn acquire_whose_reply_is_lost_leaves_nothing() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Swallow);
        let error = client.try_acquire("k").await.unwrap_err();
        assert!(store_error(&error).is_transient());
        assert!(error.is_retryable());
        assert_eq!(now(), 300 * MS, "the operation timeout");
        at_once("the late grant is undone", async || {
            is_free(&store, "k").await
        })
        .await;
    });
}

/// During its wait the client repeats the same claim, which is one hold.
#[test]
fn acquire_is_repeated_and_counts_once() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Swallow);
        let guard = client
            .lock("k")
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap();
        assert_eq!((guard.attempts(), guard.holds()), (2, 1));
        guard.release().await.unwrap();
        assert!(is_free(&store, "k").await);
    });
}

/// The request is applied after its caller has given up, or after the lock was released.
#[test]
fn a_request_that_is_applied_late_is_undone() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Delayed(700 * MS));
        let error = client
            .lock("k")
            .ttl(60 * SECOND)
            .try_acquire()
            .await
            .unwrap_err();
        store_error(&error);
        let info = async || store_holder(&store).await.is_some();
        sleep_until(700 * MS).await;
        at_once("the late request is applied", info).await;
        within(SECOND, "the late grant is undone", async || {
            is_free(&store, "k").await
        })
        .await;

        // The second attempt is granted before the first is applied, and released at once.
        let start = now();
        faulty.faults.acquire.set_for(1, Fault::Delayed(900 * MS));
        let guard = client
            .lock("k")
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap();
        guard.release().await.unwrap();
        assert!(is_free(&store, "k").await);
        sleep_until(start + 900 * MS).await;
        at_once("the first attempt is applied", info).await;
        within(SECOND, "its grant is undone", async || {
            is_free(&store, "k").await
        })
        .await;
    });
}

/// The reply comes after the lease has ended: there is no guard.
#[test]
fn an_answer_after_the_ttl_is_not_a_grant() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set(Fault::Late(200 * MS));
        let error = client
            .lock("k")
            .ttl(100 * MS)
            .try_acquire()
            .await
            .unwrap_err();
        assert!(store_error(&error).is_transient(), "{error}");
        at_once("nothing is left", async || is_free(&store, "k").await).await;

        faulty.faults.acquire.set_for(1, Fault::Late(200 * MS));
        let guard = client
            .lock("k")
            .ttl(100 * MS)
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap();
        assert!(guard.is_held());
    });
}

/// A busy lock leaves nothing to cancel. A permanent error may have come after the grant.
#[test]
fn only_what_may_have_been_granted_is_released() {
    run(async || {
        let (store, faulty, client) = setup();
        let _held = rival(&store).acquire("k").await.unwrap();
        assert!(client.try_acquire("k").await.is_err());
        faulty.faults.acquire.set(Fault::Forbid);
        assert!(client.acquire("k").await.is_err());
        assert!(client.shutdown().await.is_clean());
        assert_eq!(faulty.faults.release.calls(), 1);
    });
}

/// An idle connection may have died unnoticed, which the store learns when a request fails. An acquisition
/// without a wait survives that, and no more.
#[test]
fn an_acquisition_without_a_wait_survives_a_single_failure() {
    run(async || {
        let (_store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Refuse);
        let guard = client.try_acquire("k").await.unwrap();
        assert_eq!(guard.attempts(), 2);
        faulty.faults.acquire.set(Fault::Refuse);
        let before = faulty.faults.acquire.calls();
        store_error(&client.try_acquire("l").await.unwrap_err());
        assert_eq!(faulty.faults.acquire.calls(), before + 2);
    });
}

/// A handover may grant a short lease. One more request gets the full lease before there is a guard; if
/// the store grants no more, the short one counts.
#[test]
fn a_short_grant_is_asked_for_in_full() {
    run(async || {
        let (store, faulty, client) = setup();
        for (short, attempts, ttl) in [(0, 1, 30_000), (1, 2, 30_000), (2, 2, 1000)] {
            faulty.faults.short_grants.store(short, Ordering::SeqCst);
            // The watchdog would ask for more right away.
            let guard = client.lock("k").manual_renewal().acquire().await.unwrap();
            assert_eq!((guard.attempts(), guard.ttl()), (attempts, ttl * MS));
            guard.release().await.unwrap();
            assert!(is_free(&store, "k").await);
        }
    });
}

/// Busy, unreachable and refused are different errors, each at its time.
#[test]
fn kinds_of_failure_stay_apart() {
    run(async || {
        let (store, faulty, client) = setup();
        let held = rival(&store).acquire("k").await.unwrap();
        let busy = client.try_acquire("k").await.unwrap_err();
        assert!(matches!(&busy, Error::Busy { busy, .. } if busy.holder.is_some()));
        let timeout = client.lock("k").wait(50 * MS).acquire().await.unwrap_err();
        let Error::Timeout {
            waited,
            busy: Some(seen),
            ..
        } = &timeout
        else {
            panic!("{timeout:?}");
        };
        assert_eq!((*waited, now()), (50 * MS, 50 * MS));
        assert_eq!(seen.holder.as_ref().unwrap().token, held.token());

        faulty.faults.acquire.set(Fault::Refuse);
        let down = client
            .lock("other")
            .wait(50 * MS)
            .acquire()
            .await
            .unwrap_err();
        assert!(store_error(&down).is_transient() && down.is_retryable());

        faulty.faults.acquire.set(Fault::Forbid);
        let start = now();
        let refused = client
            .lock("other")
            .wait(60 * SECOND)
            .acquire()
            .await
            .unwrap_err();
        assert_eq!(store_error(&refused).kind(), StoreErrorKind::Permanent);
        assert!(!refused.is_retryable());
        assert_eq!(
            now() - start,
            Duration::ZERO,
            "a permanent error is not retried"
        );
    });
}

/// During an outage the pauses between attempts grow: there is no storm of requests.
#[test]
fn an_outage_is_no_storm() {
    run(async || {
        let (_store, faulty, client) = setup();
        faulty.faults.acquire.set(Fault::Refuse);
        let error = client
            .lock("k")
            .wait(3 * SECOND)
            .acquire()
            .await
            .unwrap_err();
        store_error(&error);
        assert_eq!(now(), 3 * SECOND);
        let calls = faulty.faults.acquire.calls();
        assert!((3..=40).contains(&calls), "{calls} attempts in 3 s");
    });
}

/// Useless notifications cost a limited number of attempts, and no safety.
#[test]
fn useless_notifications_are_slowed_down() {
    run(async || {
        let (store, faulty, client) = setup();
        let held = rival(&store).acquire("k").await.unwrap();
        faulty.faults.garbage_wakes.store(true, Ordering::SeqCst);
        let mut waiting = spawn(async move { client.acquire("k").await });
        sleep(SECOND).await;
        let attempts = faulty.faults.acquire.calls();
        assert!(attempts < 300, "{attempts} attempts in a second");
        assert!(held.is_held() && (&mut waiting).now_or_never().is_none());
        held.release().await.unwrap();
        drop(waiting.await.unwrap().unwrap());
    });
}
