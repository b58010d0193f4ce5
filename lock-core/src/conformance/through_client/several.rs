//! Several locks at once.

use std::time::Duration;

use futures_util::future::join_all;

use crate::conformance::{
    PATIENCE, Subject,
    actor::{client, key, poll_times, until},
};
use crate::{Error, Fairness, LostReason};

/// Clients that name the same locks in different orders all get them, exclusively. Clause 1.
pub async fn several_locks_are_held_together(subject: &dyn Subject) {
    let keys = [key("several-a"), key("several-b"), key("several-c")];
    let mut orders = vec![keys.to_vec(); 6];
    for (turn, order) in orders.iter_mut().enumerate() {
        order.rotate_left(turn % 3);
        if turn > 2 {
            order.reverse();
        }
    }
    let clients = join_all((0..6).map(|_| client(subject))).await;
    let all = clients.iter().zip(orders).map(async |(client, order)| {
        let mut tokens = Vec::new();
        for _ in 0..3 {
            let set = client
                .lock_all(order.clone())
                .ttl(client.long())
                .wait(PATIENCE);
            let set = set.acquire().await.expect("their turn comes");
            tokens.push(set.iter().map(|guard| guard.token()).collect::<Vec<_>>());
            tokio::time::sleep(Duration::from_millis(5)).await;
            set.release().await.expect("they were held");
        }
        tokens
    });
    let mut tokens: Vec<_> = join_all(all).await.into_iter().flatten().collect();
    tokens.sort();
    for place in 0..3 {
        assert!(
            tokens.is_sorted_by(|a, b| a[place] < b[place]),
            "{tokens:?}"
        );
    }
}

/// All or none: one that is busy leaves the others free, and so does a future that is dropped. Clause 12.
pub async fn a_set_that_is_refused_leaves_nothing(subject: &dyn Subject) {
    let keys = [key("refused-a"), key("refused-b")];
    let client = client(subject).await;
    let busy = client.lock(&keys[1]).ttl(client.long()).acquire().await;
    let busy = busy.expect("it is free");
    let refused = client
        .lock_all(&keys)
        .ttl(client.long())
        .try_acquire()
        .await;
    assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");
    let wait = Duration::from_millis(50);
    let late = client
        .lock_all(&keys)
        .ttl(client.long())
        .wait(wait)
        .acquire()
        .await;
    assert!(matches!(late, Err(Error::Timeout { .. })), "{late:?}");
    for polls in 0..8 {
        let dropped = client
            .lock_all(&keys)
            .ttl(client.long())
            .wait(PATIENCE)
            .acquire();
        poll_times(dropped, polls).await;
    }
    let free = client
        .lock(&keys[0])
        .ttl(client.long())
        .wait(PATIENCE)
        .acquire();
    free.await
        .expect("nobody has it")
        .release()
        .await
        .expect("it was held");
    busy.release().await.expect("it was held");
    let set = client
        .lock_all(&keys)
        .ttl(client.long())
        .wait(PATIENCE)
        .acquire();
    set.await
        .expect("both are free")
        .release()
        .await
        .expect("they were held");
}

/// While a set waits for one lock, it holds none of the later ones, whatever its `min_hold`.
pub async fn a_waiting_set_holds_no_later_lock(subject: &dyn Subject) {
    let mut keys = ["a", "b", "c", "d"].map(|name| key(&format!("waiting-{name}")));
    keys.sort();
    let (client, rival) = (client(subject).await, client(subject).await);
    let busy = rival.lock(&keys[2]).ttl(rival.long()).acquire().await;
    let busy = busy.expect("it is free");
    let set = client
        .lock_all(&keys)
        .ttl(client.long())
        .min_hold(client.long());
    let in_order = async {
        let is_queued = async || {
            let info = rival.inspect(&keys[2]).await.expect("an answer");
            info.is_some_and(|info| !info.waiters.is_empty())
        };
        if rival.capabilities().fairness == Fairness::Fifo {
            until("the set waits", is_queued).await;
        }
        let later = rival
            .lock(&keys[3])
            .ttl(rival.long())
            .wait(PATIENCE)
            .acquire();
        let later = later.await.expect("the set does not hold it");
        busy.release().await.expect("it was held");
        later.release().await.expect("it was held");
    };
    let (set, ()) = tokio::join!(set.wait(PATIENCE).acquire(), in_order);
    let set = set.expect("its turn comes");
    assert!(set.iter().map(|guard| guard.key()).eq(&keys));
}

/// The loss of one lock is the loss of the set. Clause 6.
pub async fn a_set_is_lost_with_its_first_lock(subject: &dyn Subject) {
    let keys = [key("lost-a"), key("lost-b")];
    let client = client(subject).await;
    let set = client.lock_all(&keys).ttl(client.long()).acquire().await;
    let set = set.expect("both are free");
    assert!(set.is_held());
    assert!(
        client
            .force_release(&keys[1], None)
            .await
            .expect("an answer")
    );
    let guard = set.get(keys[1].as_str()).expect("it is one of them");
    guard.renew(client.long()).await.expect_err("it is gone");
    assert!(!set.is_held());
    assert_eq!(set.lost().await, (&keys[1], LostReason::ForceReleased));
    set.release().await.expect_err("one was lost");
    let free = client
        .lock(&keys[0])
        .ttl(client.long())
        .wait(PATIENCE)
        .acquire();
    free.await
        .expect("it was released")
        .release()
        .await
        .expect("it was held");
}
