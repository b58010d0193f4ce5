//! The row engine's rules for resent requests and unknown outcomes.

use std::{sync::Arc, time::Duration};

use lock_core::{Asker, Attempt, Claim, HoldId, LockKey, Mode, OwnerId, Release, Renewal, Ttl};
use simulation::{Engine, Fault, MS, Operation, SECOND, Server, run, sleep, timeout};

const ENGINES: [Engine; 2] = [Engine::Rows, Engine::RowsAndQueue];

fn claim(seconds: u64) -> Claim {
    Claim {
        key: LockKey::new("k").unwrap(),
        owner: OwnerId::random(),
        hold: HoldId::random(),
        mode: Mode::Exclusive,
        ttl: Ttl::from_millis(seconds * 1000).unwrap(),
        queue: true,
        asker: Arc::new(Asker::this_process(None).unwrap()),
    }
}

/// The row already has a longer lease, but its commit may still be waiting for a replica.
#[test]
fn renew_writes_even_if_row_has_longer_lease() {
    for engine in ENGINES {
        run(move || async move {
            let server = Server::new("sql", engine);
            let store = server.connect();
            let held = claim(10);
            let again = Claim {
                hold: HoldId::random(),
                ..held.clone()
            };
            let _ = store.try_acquire(&held).await.unwrap();
            let _ = store.try_acquire(&again).await.unwrap();
            let _ = store
                .renew(&Claim {
                    ttl: claim(60).ttl,
                    ..held.clone()
                })
                .await
                .unwrap();
            let swaps = server.requests(Operation::Swap);
            let renewal = store.renew(&held).await;
            assert!(matches!(renewal, Ok(Renewal::Renewed { .. })));
            let direct_writes = usize::from(engine == Engine::RowsAndQueue);
            assert_eq!(server.requests(Operation::Swap), swaps + direct_writes + 1);
        });
    }
}

#[test]
fn a_resent_release_reports_no_loss() {
    for engine in ENGINES {
        run(move || async move {
            let server = Server::new("sql", engine);
            let (store, held) = (server.connect(), claim(10));
            let _ = store.try_acquire(&held).await.unwrap();
            server.set_faults(|it| (it.operation == Operation::Swap).then_some(Fault::Duplicated));
            match store.release(&held).await {
                Ok(release) => assert_eq!(release, Release::Released { holds: 0 }),
                Err(error) => assert!(error.is_transient(), "{error}"),
            }
            assert!(server.view(&held.key).members.is_empty());
        });
    }
}

/// A late copy of its request puts the holder into the queue again, where the resent release finds it.
#[test]
fn a_resent_release_of_a_queued_holder_reports_no_loss() {
    run(async || {
        let server = Server::new("sql", Engine::RowsAndQueue);
        let (store, other) = (server.connect(), server.connect());
        let [first, next] = [10; 2].map(claim);
        let _ = other.try_acquire(&first).await.unwrap();
        let late = Fault::LateCopy(100 * MS);
        server.set_faults(move |it| (it.operation == Operation::Queue).then_some(late));
        let _ = store.try_acquire(&next).await.unwrap();
        other.release(&first).await.unwrap();
        let attempt = store.try_acquire(&next).await;
        assert!(matches!(attempt, Ok(Attempt::Granted(_))));
        sleep(200 * MS).await;
        server.set_faults(|it| (it.operation == Operation::Swap).then_some(Fault::Duplicated));
        match store.release(&next).await {
            Ok(release) => assert_eq!(release, Release::Released { holds: 0 }),
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
        assert_eq!(server.view(&next.key), Default::default());
    });
}

#[test]
fn batch_applies_queue_changes_in_order() {
    run(async || {
        let server = Server::new("sql", Engine::RowsAndQueue);
        let store = server.connect();
        let [holder, first, second] = [10; 3].map(claim);
        let _ = store.try_acquire(&holder).await.unwrap();
        let (_, withdrawn, attempt) = tokio::join!(
            store.try_acquire(&first),
            store.release(&first),
            store.try_acquire(&second),
        );
        assert_eq!(withdrawn.unwrap(), Release::Withdrawn);
        assert!(matches!(attempt, Ok(Attempt::Busy(busy)) if busy.position == Some(1)));
        assert_eq!(server.view(&holder.key).waiters.len(), 1);
        assert_eq!(server.requests(Operation::Queue), 1);
    });
}

/// The watchdog cancels requests through its own handle, so it can overtake a batch.
#[test]
fn a_batch_does_not_grant_a_request_that_was_canceled_during_its_load() {
    for engine in ENGINES.into_iter().chain([Engine::Records(Duration::ZERO)]) {
        run(move || async move {
            let server = Server::new("sql", engine);
            let (store, watchdog) = (server.connect(), server.connect());
            let [kept, canceled] = [10; 2].map(|ttl| claim(ttl).with_mode(Mode::READ));
            let mut delay = Some(Fault::Delayed(SECOND));
            server.set_faults(move |_| delay.take());
            let cancel = async {
                let attempt = store.try_acquire(&canceled);
                assert!(timeout(100 * MS, attempt).await.is_none());
                watchdog.release(&canceled).await.unwrap();
            };
            let (attempt, ()) = tokio::join!(store.try_acquire(&kept), cancel);
            let _ = attempt.unwrap();
            let members = server.view(&kept.key).members;
            assert_eq!(
                Vec::from_iter(members.iter().map(|it| it.owner)),
                [kept.owner]
            );
        });
    }
}
