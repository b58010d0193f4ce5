//! `Majority` over three stores, some of which fail.

use std::{sync::Arc, task::Poll};

use async_trait::async_trait;
use lock_core::{
    Asker, Attempt, Busy, Capabilities, Claim, DistributedLock, Error, FencingToken, Grant, HoldId,
    LockClient, LockInfo, LockKey, LockPage, Majority, MemoryLock, Mode, OwnerId, Page, Release,
    Renewal, StoreError, StoreErrorKind, Ttl,
};

use simulation::{MS, SECOND, run, timeout};

use crate::support::{Fault, Faulty, assert_within, is_free};

fn setup() -> ([Faulty; 3], Majority) {
    let stores = [(); 3].map(|()| Faulty::new(&MemoryLock::new()));
    let majority = Majority::new(stores.iter().map(Faulty::store)).unwrap();
    (stores, majority)
}

fn claim() -> Claim {
    Claim {
        key: "l".parse().unwrap(),
        owner: OwnerId::random(),
        hold: HoldId::random(),
        mode: Mode::Exclusive,
        ttl: Ttl::from_millis(30_000).unwrap(),
        queue: true,
        asker: Arc::new(Asker::this_process(None).unwrap()),
    }
}

async fn acquire(store: &dyn DistributedLock, claim: &Claim) {
    let attempt = store.try_acquire(claim).await.unwrap();
    assert!(matches!(attempt, Attempt::Granted(_)), "{attempt:?}");
}

/// An error does not count as a reply, so the majority needs the slow store.
#[test]
fn renew_waits_for_slow_store_if_another_fails() {
    run(async || {
        let (stores, majority) = setup();
        let claim = claim();
        acquire(&majority, &claim).await;
        stores[0].faults.renew.set(Fault::Refuse);
        stores[2].faults.renew.set(Fault::Late(500 * MS));
        let renewal = majority.renew(&claim).await.unwrap();
        assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
    });
}

#[test]
fn wait_uses_store_that_has_the_queue() {
    run(async || {
        let (stores, majority) = setup();
        stores[0].faults.acquire.set(Fault::Refuse);
        let (holder, waiter) = (claim(), claim());
        acquire(&majority, &holder).await;
        let Attempt::Busy(busy) = majority.try_acquire(&waiter).await.unwrap() else {
            panic!("expected `Attempt::Busy`");
        };
        let mut waiting = majority.wait(&waiter, &busy);
        assert_eq!(futures_util::poll!(&mut waiting), Poll::Pending);
        majority.release(&holder).await.unwrap();
        timeout(1_000 * MS, waiting).await.unwrap();
        acquire(&majority, &waiter).await;
    });
}

/// The first store was down when the lock was acquired.
#[test]
fn force_release_returns_whether_lock_was_held() {
    run(async || {
        let (stores, majority) = setup();
        stores[0].faults.acquire.set(Fault::Refuse);
        let holder = claim();
        acquire(&majority, &holder).await;
        assert!(majority.force_release(&holder.key, None).await.unwrap());
        assert!(!majority.force_release(&holder.key, None).await.unwrap());
    });
}

#[test]
fn force_release_returns_true_if_the_first_store_has_another_grant() {
    run(async || {
        for with_token in [false, true] {
            let (stores, majority) = setup();
            let holder = claim();
            acquire(&majority, &holder).await;
            let key = &holder.key;
            stores[0].force_release(key, None).await.unwrap();
            acquire(&*stores[0].store(), &claim()).await;

            let info = majority.inspect(key).await.unwrap().unwrap();
            let token = with_token.then_some(info.holder.unwrap().token);
            assert!(majority.force_release(key, token).await.unwrap());
            assert_eq!(majority.inspect(key).await.unwrap(), None);
        }
    });
}

#[test]
fn a_release_reports_a_lock_that_a_majority_has_lost() {
    run(async || {
        for left in 0..3 {
            let (stores, majority) = setup();
            let locks = LockClient::new(Arc::new(majority));
            let guard = locks.acquire("l").await.unwrap();
            let key = guard.key().clone();
            for lost in [(left + 1) % 3, (left + 2) % 3] {
                assert!(
                    stores[lost]
                        .store()
                        .force_release(&key, None)
                        .await
                        .unwrap()
                );
            }
            let released = guard.release().await;
            assert!(matches!(released, Err(Error::Lost { .. })), "{released:?}");
            assert_eq!(stores[left].store().inspect(&key).await.unwrap(), None);
        }
    });
}

/// One store has missed the grant, and another one misses the release.
#[test]
fn release_ignores_loss_on_minority() {
    run(async || {
        let (stores, majority) = setup();
        stores[1].faults.acquire.set(Fault::Refuse);
        let holder = claim();
        acquire(&majority, &holder).await;
        stores[2].faults.release.set(Fault::Refuse);
        let released = majority.release(&holder).await.unwrap();
        assert_eq!(released, Release::Released { holds: 0 });
    });
}

#[test]
fn a_reentrant_grant_keeps_its_token_while_a_majority_agrees_on_it() {
    run(async || {
        let (stores, without_first) = setup();
        let first = claim();
        let again = Claim {
            hold: HoldId::random(),
            ..first.clone()
        };
        stores[0].faults.acquire.set(Fault::Refuse);
        let token = granted_token(&without_first, &first).await;
        assert!(token.is_some());

        // The store that orders the requests is back up. It has no record of the lock and issues its own token.
        stores[0].faults.acquire.set(Fault::None);
        let majority = Majority::new(stores.iter().map(Faulty::store)).unwrap();
        assert_eq!(granted_token(&majority, &again).await, token);
        majority.release(&again).await.unwrap();

        // Now one of the two stores that have the lock is down.
        stores[2].faults.acquire.set(Fault::Refuse);
        let raised = granted_token(&majority, &again).await;
        assert!(raised > token);
        stores[2].faults.acquire.set(Fault::None);
        assert_eq!(granted_token(&majority, &again).await, raised);
    });
}

async fn granted_token(store: &dyn DistributedLock, claim: &Claim) -> Option<FencingToken> {
    match store.try_acquire(claim).await {
        Ok(Attempt::Granted(grant)) => Some(grant.token),
        _ => None,
    }
}

#[test]
fn stale_grant_on_first_store_does_not_block_acquire() {
    run(async || {
        let (stores, majority) = setup();
        let stale = claim();
        acquire(&stores[0], &stale).await;
        let listed = majority.list("", Page::default()).await.unwrap();
        assert_eq!(listed.locks, []);

        let holder = without_queue();
        acquire(&majority, &holder).await;
        let listed = majority.list("", Page::default()).await.unwrap();
        let owners: Vec<_> = listed
            .locks
            .iter()
            .map(|it| it.holder.as_ref().unwrap().owner)
            .collect();
        assert_eq!(owners, [holder.owner]);

        // A waiter first leaves the queue of the first store.
        let waiter = claim();
        let moved = majority.try_acquire(&waiter).await.unwrap_err();
        assert!(moved.is_transient(), "{moved}");
        let Attempt::Busy(busy) = majority.try_acquire(&waiter).await.unwrap() else {
            panic!("the lock was granted twice");
        };
        assert_eq!(busy.holder.as_ref().unwrap().owner, holder.owner);
        majority.release(&holder).await.unwrap();
        timeout(20_000 * MS, majority.wait(&waiter, &busy))
            .await
            .unwrap();
        acquire(&majority, &waiter).await;
    });
}

#[test]
fn list_includes_lock_missing_from_first_store() {
    run(async || {
        let (stores, majority) = setup();
        let holder = claim();
        acquire(&majority, &holder).await;
        stores[0].force_release(&holder.key, None).await.unwrap();
        let listed = majority.list("", Page::default()).await.unwrap();
        assert_eq!(listed.locks.len(), 1);
    });
}

/// A waiter has the vote of the only store that is up.
#[test]
fn an_outage_is_not_reported_as_busy() {
    run(async || {
        let stores = [(); 3].map(|()| Arc::new(MemoryLock::new()));
        let all = stores
            .iter()
            .map(|store| store.clone() as Arc<dyn DistributedLock>);
        let majority = Majority::new(all).unwrap();
        acquire(&*stores[0], &claim()).await;
        for store in &stores[1..] {
            store.close().await.unwrap();
        }
        let error = majority.try_acquire(&without_queue()).await.unwrap_err();
        assert!(error.to_string().contains("1 of 3 stores"), "{error}");
    });
}

/// Each waiter starts with the vote of a different store, as if the clients listed the stores in different orders.
#[test]
fn split_votes_are_released() {
    run(async || {
        let (stores, _) = setup();
        let waiters = [(); 3].map(|()| claim());
        for (store, waiter) in stores.iter().zip(&waiters) {
            acquire(store, waiter).await;
        }
        let turns = waiters.iter().enumerate().map(async |(first, waiter)| {
            let rotated = stores.iter().cycle().skip(first).take(3);
            let majority = Majority::new(rotated.map(Faulty::store)).unwrap();
            assert_within(5 * SECOND, "the lock is granted", async || {
                granted_token(&majority, waiter).await.is_some()
            })
            .await;
            majority.release(waiter).await.unwrap();
        });
        futures_util::future::join_all(turns).await;
    });
}

#[test]
fn inspect_is_not_misled_by_a_store_that_missed_a_change() {
    run(async || {
        let (stores, majority) = setup();
        let first = claim();
        let second = Claim {
            hold: HoldId::random(),
            ..first.clone()
        };
        acquire(&majority, &first).await;
        acquire(&majority, &second).await;
        for store in &stores[1..] {
            store.release(&second).await.unwrap();
            store
                .request_release(&first.key, None, "please")
                .await
                .unwrap();
        }
        let info = majority.inspect(&first.key).await.unwrap().unwrap();
        let holder = info.holder.unwrap();
        assert_eq!(
            (holder.holds, holder.revocation),
            (1, Some("please".into()))
        );
    });
}

/// An interrupted upgrade leaves a larger token in one store.
#[test]
fn inspect_reports_the_token_of_the_majority() {
    run(async || {
        let (stores, majority) = setup();
        let holder = claim();
        let token = granted_token(&majority, &holder).await.unwrap();
        let larger = FencingToken::new(token.as_u64() + 1).unwrap();
        let raised = stores[0].composition().try_acquire_above(&holder, larger);
        let _ = raised.await.unwrap();
        let info = majority.inspect(&holder.key).await.unwrap().unwrap();
        assert_eq!(info.holder.unwrap().token, token);
    });
}

fn without_queue() -> Claim {
    Claim {
        queue: false,
        ..claim()
    }
}

fn reader() -> Claim {
    without_queue().with_mode(Mode::READ)
}

async fn read(store: &dyn DistributedLock, claim: &Claim) -> Grant {
    match store
        .try_acquire(&claim.with_mode(Mode::READ))
        .await
        .unwrap()
    {
        Attempt::Granted(grant) => grant,
        refused => panic!("{refused:?}"),
    }
}

/// Each store has a different group, kept alive by a reader that is about to leave.
#[test]
fn a_reader_is_not_refused_while_the_stores_have_different_groups() {
    run(async || {
        let (stores, majority) = setup();
        let leaving = reader();
        for (store, token) in stores.iter().zip([30, 20, 10]) {
            let token = FencingToken::new(token).unwrap();
            let joined = store.composition().try_acquire_above(&leaving, token);
            let _ = joined.await.unwrap();
        }
        let arriving = reader();
        let (membership, ()) = tokio::join!(biased; read(&majority, &arriving), async {
            majority.release(&leaving).await.unwrap();
        });
        assert_eq!(read(&majority, &reader()).await.token, membership.token);
    });
}

/// The stores disagree on the first member, and a reader arrives while the last one leaves.
#[test]
fn token_keeps_its_owner_while_last_reader_releases() {
    run(async || {
        let (stores, majority) = setup();
        let (founder, leaving) = (reader(), reader());
        read(&stores[0], &founder).await;
        let earlier = read(&majority, &leaving).await;
        stores[0].release(&founder).await.unwrap();
        for store in &stores[1..] {
            store.faults.release.set(Fault::Delayed(20 * MS));
        }
        let arriving = reader();
        let (released, later) =
            tokio::join!(biased; majority.release(&leaving), read(&majority, &arriving));
        released.unwrap();
        assert!(
            later.token > earlier.token || later == earlier,
            "{later:?} after {earlier:?}"
        );
    });
}

/// A slow reader keeps the first store's group alive, while the other stores start a new one.
#[test]
fn a_slow_reader_gets_the_ticket_of_the_majority() {
    run(async || {
        let (stores, majority) = setup();
        let (slow, first, second) = (reader(), reader(), reader());
        let token = read(&stores[0], &slow).await.token;
        read(&majority, &first).await;
        majority.release(&first).await.unwrap();
        let earlier = read(&majority, &second).await;
        for store in &stores[1..] {
            let joined = store.composition().try_acquire_above(&slow, token);
            let _ = joined.await.unwrap();
        }
        majority.release(&second).await.unwrap();
        assert_eq!(read(&majority, &slow).await, earlier);
    });
}

/// A store with only the required methods.
#[derive(Debug)]
struct MinimalStore(MemoryLock);

#[async_trait]
impl DistributedLock for MinimalStore {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.0.try_acquire(claim).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.0.renew(claim).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.0.release(claim).await
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.0.wait(claim, busy).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.0.inspect(key).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.0.list(prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.0.force_release(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.0.request_release(key, token, reason).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(Arc::new(Self(self.0.handle())))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.0.close().await
    }
}

#[test]
fn acquire_returns_not_supported_without_try_acquire_above() {
    run(async || {
        let stores = [(); 3].map(|()| MemoryLock::new());
        let basic =
            |store: &MemoryLock| Arc::new(MinimalStore(store.handle())) as Arc<dyn DistributedLock>;
        let majority = Majority::new(stores.iter().map(basic)).unwrap();
        let refused = majority.try_acquire(&claim()).await.unwrap_err();
        assert_eq!(refused.kind(), StoreErrorKind::NotSupported, "{refused}");
        for store in &stores {
            assert!(is_free(store, "l").await);
        }
    });
}
