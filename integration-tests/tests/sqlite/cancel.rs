//! Futures that are dropped.

use lock_core::DistributedLock;

use crate::support::*;

/// After a request whose future was dropped, the next requests on the connection get their own
/// answers.
#[tokio::test]
async fn requests_after_a_dropped_one_get_their_own_answers() {
    let file = File::new();
    let store = file.store().await;
    let other = claim_for("other", 60_000);
    granted(&file.store().await, &other).await;
    for round in 0..200 {
        let dropped = claim_for("dropped", 60_000);
        for _ in 0..=round % 3 {
            let mut attempt = Box::pin(store.try_acquire(&dropped));
            let _ = futures_util::poll!(&mut attempt);
        }
        let rival = claim_for("other", 60_000);
        let seen = busy(&store, &rival).await.holder.unwrap();
        assert_eq!(
            seen.owner, other.owner,
            "not the grant of the dropped attempt"
        );
        let free = store.inspect(&"free".parse().unwrap()).await.unwrap();
        assert_eq!(free, None);
        assert_eq!(granted(&store, &dropped).await.holds, 1);
        store.release(&dropped).await.unwrap();
    }
}
