//! Hold counts of an owner with several keys, which a release without a read must not miss.

use std::num::NonZeroU32;

use integration_tests::servers::etcd::EtcdCluster;
use lock_core::{Attempt, Claim, DistributedLock, Mode, Release};

use crate::support::*;

fn permits(count: u32) -> Mode {
    Mode::shared(NonZeroU32::new(count).unwrap(), NonZeroU32::MAX)
}

async fn is_admitted(store: &dyn DistributedLock, claim: &Claim, count: u32) -> bool {
    let attempt = store.try_acquire(&claim.with_mode(permits(count))).await;
    matches!(attempt.unwrap(), Attempt::Granted(_))
}

#[tokio::test]
async fn release_counts_hold_granted_from_queue() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let (writer, first) = (claim("l"), queuing("l"));
    let second = again(&first);
    granted(&*store, &writer).await;
    assert!(!is_admitted(&*store, &first, 1).await);
    assert!(!is_admitted(&*store, &second, 2).await);
    store.release(&writer).await.unwrap();
    assert!(is_admitted(&*store, &first, 1).await);
    assert!(is_admitted(&*store, &second, 2).await);
    let released = store.release(&first.with_mode(Mode::READ)).await.unwrap();
    assert_eq!(released, Release::Released { holds: 1 });
}

#[tokio::test]
async fn release_counts_hold_granted_before_renewal() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let first = claim("l");
    assert!(is_admitted(&*store, &first, 1).await);
    assert!(is_admitted(&*store, &again(&first), 2).await);
    let mut renewals = store.renew_all(&[first.with_mode(permits(1))]).await;
    let _ = renewals.remove(0).unwrap();
    let released = store.release(&first.with_mode(Mode::READ)).await.unwrap();
    assert_eq!(released, Release::Released { holds: 1 });
}

/// Waiters of version 0.1.7 assume that a key ahead of them never takes more permits than it did.
#[tokio::test]
async fn reentrant_hold_is_written_to_key_that_covers_it() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let two = claim("l");
    let [downgraded, last] = [(); 2].map(|()| again(&two));
    assert!(is_admitted(&*store, &two, 2).await);
    assert!(is_admitted(&*store, &downgraded, 3).await);
    let mut renewals = store.renew_all(&[downgraded.with_mode(permits(1))]).await;
    let _ = renewals.remove(0).unwrap();
    assert!(is_admitted(&*store, &last, 2).await);
    let keys = keys(&cluster).await;
    let key_of = |claim: &Claim| {
        let hold = claim.hold.to_string();
        keys.iter()
            .position(|kv| kv.value_str().unwrap().contains(&hold))
    };
    assert_eq!(key_of(&last).unwrap(), key_of(&two).unwrap());
}
