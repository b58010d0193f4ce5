//! Decorators that override one or two methods.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use crate::common::{Faulty, MS, eventually};
use lock_core::{
    Both, Capabilities, Error, LockClient, LockKey, MemoryLock, Mode, OwnerId, Sharing, StoreError,
    StoreErrorKind, Ttl, store::*,
};

#[derive(Debug, Default)]
struct CountRenewals(AtomicUsize);

#[async_trait]
impl Decorator for CountRenewals {
    async fn renew_all(
        &self,
        store: &dyn DistributedLock,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        self.0.fetch_add(claims.len(), SeqCst);
        store.renew_all(claims).await
    }
}

#[tokio::test]
async fn decorator_sees_all_renewals_and_forwards_other_methods() {
    let inner = Faulty::new(&MemoryLock::new());
    let store = Arc::new(Decorated::new(inner.store(), CountRenewals::default()));
    let renewals = || store.decorator().0.load(SeqCst);
    let locks = LockClient::new(store.clone());

    let mut guard = locks.lock("manual").manual_renewal().await.unwrap();
    guard.renew(600_000 * MS).await.unwrap();
    assert_eq!(renewals(), 1);
    guard.downgrade().await.unwrap();
    assert_eq!(renewals(), 2);
    let group = locks.inspect_group("manual").await.unwrap();
    assert_eq!(group.members[0].mode, Mode::READ);

    let _guard = locks.lock("automatic").ttl(3000 * MS).await.unwrap();
    eventually("the watchdog renews", async || renewals() > 2).await;
    let mut changed = store.server_changed();
    assert!(futures_util::poll!(&mut changed).is_pending());
    inner.faults.takeover.notify_waiters();
    changed.await;
    inner.faults.is_congested.store(true, SeqCst);
    assert!(store.is_congested());

    store.dedicated().await.unwrap().close().await.unwrap();
    assert!(locks.inspect("automatic").await.unwrap().is_some());
}

/// Records the mode of each grant, and declares `sharing`.
#[derive(Debug)]
struct RecordGrants {
    sharing: Sharing,
    modes: Mutex<Vec<Mode>>,
}

#[async_trait]
impl Decorator for RecordGrants {
    fn capabilities(&self, store: &dyn DistributedLock) -> Capabilities {
        let mut capabilities = store.capabilities();
        capabilities.sharing = self.sharing;
        capabilities
    }

    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        let attempt = store.try_acquire(claim).await?;
        if let Attempt::Granted(_) = attempt {
            self.modes.lock().unwrap().push(claim.mode);
        }
        Ok(attempt)
    }
}

fn record_grants(store: &MemoryLock, sharing: Sharing) -> Arc<Decorated<RecordGrants>> {
    let modes = Mutex::default();
    Arc::new(Decorated::new(
        Arc::new(store.handle()),
        RecordGrants { sharing, modes },
    ))
}

#[tokio::test]
async fn try_acquire_sees_grants_in_every_mode() {
    let store = record_grants(&MemoryLock::new(), Sharing::Full);
    let locks = LockClient::new(store.clone());
    let _writer = locks.lock("a").await.unwrap();
    let _reader = locks.read("b").await.unwrap();
    assert_eq!(
        *store.decorator().modes.lock().unwrap(),
        [Mode::Exclusive, Mode::READ]
    );
}

#[tokio::test]
async fn store_without_sharing_gets_no_shared_claim() {
    let memory = MemoryLock::new();
    let store = record_grants(&memory, Sharing::None);
    let locks = LockClient::new(store.clone());
    let assert_refused = |error| match error {
        Error::Store { source, .. } => assert_eq!(source.kind(), StoreErrorKind::NotSupported),
        other => panic!("{other:?}"),
    };
    assert_refused(locks.read("a").await.unwrap_err());

    let sharing = LockClient::new(Arc::new(memory.handle()));
    let handoff = sharing.read("a").await.unwrap().detach().unwrap();
    assert_refused(locks.attach(&handoff, None).await.unwrap_err());

    let mut writer = locks.lock("b").await.unwrap();
    assert_refused(writer.downgrade().await.unwrap_err());

    let both = Both::open(Arc::new(MemoryLock::new()), store.clone())
        .await
        .unwrap();
    let claim = Claim::new(LockKey::new("c").unwrap(), OwnerId::random(), Ttl::MAX);
    let refused = both.try_acquire(&claim.with_mode(Mode::READ)).await;
    assert_eq!(refused.unwrap_err().kind(), StoreErrorKind::NotSupported);
    assert_eq!(*store.decorator().modes.lock().unwrap(), [Mode::Exclusive]);
}
