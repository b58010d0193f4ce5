//! Fencing tokens: create revisions.

use etcd_client::PutOptions;
use integration_tests::servers::etcd::EtcdCluster;
use lock_core::{DistributedLock, Error, FencingToken, Mode, Release, Renewal};

use crate::support::*;

/// Reentrant acquires keep their token, and no key is stored to track tokens.
#[tokio::test]
async fn tokens_increase_across_force_release_restart_and_compaction() {
    let mut cluster = EtcdCluster::one();
    let mut last = 0;
    for round in 0..12 {
        let store = store(&cluster).await;
        let claim = claim("orders");
        let token = granted(&*store, &claim).await.token.as_u64();
        assert!(token > last, "{token} after {last}");
        last = token;
        let entered = granted(&*store, &again(&claim)).await;
        assert_eq!((entered.token.as_u64(), entered.holds), (token, 2));
        let key = key_of(&cluster, claim.owner).await;
        assert_eq!(key.create_revision() as u64, token);
        match round % 3 {
            0 => assert!(store.force_release(&claim.key, None).await.unwrap()),
            1 => cluster
                .admin()
                .await
                .lease_revoke(key.lease())
                .await
                .map(drop)
                .unwrap(),
            _ => {
                let released = store.release(&claim).await.unwrap();
                assert_eq!(released, Release::Released { holds: 1 });
                assert!(store.force_release(&claim.key, None).await.unwrap());
            }
        }
        if round % 4 == 0 {
            cluster.restart(0);
        }
        if round % 4 == 2 {
            let now = revision(&cluster).await;
            cluster.admin().await.compact(now, None).await.unwrap();
        }
        assert!(keys(&cluster).await.is_empty());
        eventually("the store responds", async || {
            store.inspect(&claim.key).await.is_ok()
        })
        .await;
        store.close().await.unwrap();
    }
}

/// A fenced resource, which rejects writes with stale tokens.
#[derive(Default)]
struct Resource(Option<FencingToken>);

impl Resource {
    fn write(&mut self, token: FencingToken) -> bool {
        let accepted = self.0.is_none_or(|last| token >= last);
        if accepted {
            self.0 = Some(token);
        }
        accepted
    }
}

/// Restoring a backup rolls back revisions, and thus tokens. Holders lose their locks, and the resource rejects new
/// tokens until the operator advances the revision past the last token.
#[tokio::test]
async fn restored_backup_lowers_tokens_until_revision_is_bumped() {
    let mut cluster = EtcdCluster::one();
    let mut resource = Resource::default();
    let backup = cluster.back_up();
    let client = client(&cluster).await;
    for _ in 0..50 {
        let guard = client.acquire("orders").await.unwrap();
        assert!(resource.write(guard.token()));
        guard.release().await.unwrap();
    }
    let held = client.lock("held").ttl(ms(3000)).acquire().await.unwrap();
    let last = resource.0.unwrap();
    cluster.restore(&backup);
    tokio::time::timeout(PATIENCE, held.lost()).await.unwrap();
    assert!(matches!(held.release().await, Err(Error::Lost { .. })));
    let guard = client
        .lock("orders")
        .wait(PATIENCE)
        .acquire()
        .await
        .unwrap();
    assert!(guard.token() < last);
    assert!(!resource.write(guard.token()));
    guard.release().await.unwrap();

    // Follow the procedure in docs/stores/etcd.md.
    let mut admin = cluster.admin().await;
    while revision(&cluster).await as u64 <= last.as_u64() {
        admin.put("bump", "", None).await.unwrap();
    }
    let guard = client.acquire("orders").await.unwrap();
    assert!(guard.token() > last && resource.write(guard.token()));
}

#[tokio::test]
async fn data_loss_ends_hold_and_unblocks_waiter() {
    let mut cluster = EtcdCluster::one();
    let (holder, waiter) = (client(&cluster).await, client(&cluster).await);
    let guard = holder.lock("l").ttl(ms(3000)).acquire().await.unwrap();
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(ms(60_000)).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    cluster.restart_empty();
    tokio::time::timeout(PATIENCE, guard.lost()).await.unwrap();
    let next = waiting.await.unwrap().unwrap();
    assert!(guard.release().await.is_err());
    assert!(next.is_held());
}

/// An upgrade creates its key, then writes its token to the reader's key. If it is canceled between these steps, the
/// group keeps any token that the reader has already seen.
#[tokio::test]
async fn canceled_upgrade_does_not_lower_token() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    for is_founder in [true, false] {
        let (other, reader) = (claim("prices"), claim("prices"));
        let order = if is_founder {
            [&reader, &other]
        } else {
            [&other, &reader]
        };
        for claim in order {
            let _ = store
                .try_acquire(&claim.with_mode(Mode::READ))
                .await
                .unwrap();
        }
        store.release(&other.with_mode(Mode::READ)).await.unwrap();
        let before = key_of(&cluster, reader.owner).await;
        let upgrade = again(&reader);
        let upgraded = granted(&*store, &upgrade).await.token;
        let (mut admin, keep_lease) =
            (cluster.admin().await, PutOptions::new().with_ignore_lease());
        let undo = admin.put(before.key(), before.value(), Some(keep_lease));
        undo.await.unwrap();

        let renewals = store.renew_all(&[reader.with_mode(Mode::READ)]).await;
        let [
            Ok(Renewal::Renewed {
                grant: Some(member),
                ..
            }),
        ] = renewals.as_slice()
        else {
            panic!("{renewals:?}");
        };
        store.release(&upgrade).await.unwrap();
        let holder = store.inspect(&reader.key).await.unwrap().unwrap().holder;
        assert_eq!((member.token, holder.unwrap().token), (upgraded, upgraded));
        store.release(&reader.with_mode(Mode::READ)).await.unwrap();
    }
}
