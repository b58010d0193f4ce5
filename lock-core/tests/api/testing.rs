//! The support for applications' tests.

use std::time::Duration;

use futures_util::FutureExt;
use lock_core::{Error, LostReason, Outcome, testing::TestStore};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn an_hourly_job_with_min_hold_runs_once_every_hour() {
    let store = TestStore::new();
    let instances = [store.client(), store.client()];
    for _ in 0..5 {
        let mut runs = 0;
        for locks in &instances {
            let job = locks.lock("report").min_hold(10 * SECOND);
            runs += u32::from(matches!(
                job.run_once(async |_| ()).await.unwrap(),
                Outcome::Done(())
            ));
        }
        assert_eq!(runs, 1);
        store.advance(11 * SECOND).await;
        assert_eq!(instances[0].inspect("report").await.unwrap(), None);
        store.advance(3589 * SECOND).await;
    }
}

#[tokio::test]
async fn a_lock_survives_a_short_outage_but_not_a_long_one() {
    let store = TestStore::new();
    let locks = store.client();
    let guard = locks.acquire("k").await.unwrap();
    for (outage, is_held) in [(15, true), (31, false)] {
        store.set_reachable(false);
        assert!(locks.try_acquire("other").await.unwrap_err().is_retryable());
        store.advance(outage * SECOND).await;
        store.set_reachable(true);
        store.advance(600 * SECOND).await;
        assert_eq!(guard.is_held(), is_held);
    }
}

#[tokio::test]
async fn a_loss_reaches_all_readers_and_lets_a_waiter_in() {
    let store = TestStore::new();
    let readers = [
        store.client().read("k").await,
        store.client().read("k").await,
    ];
    let writer = store.client();
    let (written, ()) = tokio::join!(biased; writer.acquire("k"), store.lose("k"));
    assert!(written.unwrap().is_held());
    for reader in readers {
        assert_eq!(
            reader.unwrap().lost().now_or_never(),
            Some(LostReason::ForceReleased)
        );
    }
}

#[tokio::test]
async fn waits_and_holds_end_when_their_time_has_passed() {
    let store = TestStore::new();
    let locks = store.client_with(|builder| builder.max_hold(100 * SECOND));
    let guard = locks.acquire("k").await.unwrap();
    let (waited, ()) = tokio::join!(biased; locks.acquire("k"), store.advance(36 * SECOND));
    assert!(matches!(waited, Err(Error::Timeout { .. })), "{waited:?}");
    store.advance(65 * SECOND).await;
    assert_eq!(guard.lost().now_or_never(), Some(LostReason::MaxHold));
}
