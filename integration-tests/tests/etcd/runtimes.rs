//! The watch, when the runtimes that use a client come and go.

use integration_tests::servers::etcd::EtcdCluster;
use tokio::time::Instant;

use crate::support::*;

/// A client in a `static`, as several tests of a file use it: each has its own runtime. A
/// waiter looks by itself every two seconds.
#[test]
fn waiters_are_told_whichever_runtimes_have_ended() {
    let cluster = EtcdCluster::one();
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let first = runtime();
    let client = first.block_on(client(&cluster));
    let mut last = first;
    for round in 0..4 {
        let quickest = last.block_on(quickest_hand_over(&client, &client));
        assert!(quickest < ms(500), "round {round}: {quickest:?}");
        let next = runtime();
        // A waiter is queued when the runtime of the watch ends.
        let guard = next.block_on(client.acquire("l")).unwrap();
        let waiting = next.spawn({
            let client = client.clone();
            async move { client.lock("l").wait(PATIENCE).acquire().await }
        });
        next.block_on(queued(&**client.store(), "l", 1));
        drop(last);
        let released = Instant::now();
        next.block_on(guard.release()).unwrap();
        drop(next.block_on(waiting).unwrap().unwrap());
        assert!(released.elapsed() < ms(1500), "{:?}", released.elapsed());
        last = next;
    }
}
