//! Finding the processes and limit overrides that only one of the two stores has.
//!
//! A client of both stores holds a lock in the new one for as long as it holds or awaits it in the old one. The stores
//! cannot be read at the same instant, so a single difference between them proves nothing, and is sampled again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, future::try_join, stream};

use super::{Both, probe, side::Side, switch::SwitchError, view::CONCURRENT_LOOKUPS};
use crate::{
    Asker, DistributedLock, Holder, LockInfo, LockKey, OwnerId, Page, Sharing, StoreError,
    host::sleep,
};

/// An owner that is in this many samples of the old store, and in none of the new store, does not use the new one.
const CONCLUSIVE_SAMPLES: u32 = 3;
/// A process that is in this many samples of the old store is not given more time to show up in the new one.
const PERSISTENT_SAMPLES: u32 = 8;
const MAX_SAMPLES: u32 = 50;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(40);

/// The holders and waiters of a store.
type Users = BTreeMap<(LockKey, OwnerId), User>;

struct User {
    asker: Arc<Asker>,
    /// `None` for a waiter.
    holder: Option<Holder>,
}

impl User {
    fn process(&self) -> (String, u32) {
        (self.asker.host().to_owned(), self.asker.pid())
    }
}

impl Both {
    /// Checks that every holder and waiter in the old store also uses the new one.
    pub(super) async fn check_processes(&self) -> Result<(), SwitchError> {
        let (mut updated_owners, mut updated_processes) = (BTreeSet::new(), BTreeSet::new());
        // Both maps count the samples in which each entry has appeared.
        let mut suspects = BTreeMap::<_, (User, u32)>::new();
        let mut sightings = BTreeMap::<_, u32>::new();
        for sample in 1..=MAX_SAMPLES {
            let (new, mut old) = try_join(users(&self.new), users(&self.old)).await?;
            updated_processes.extend(new.values().map(User::process));
            updated_owners.extend(new.into_keys());
            for process in BTreeSet::from_iter(old.values().map(User::process)) {
                *sightings.entry(process).or_default() += 1;
            }
            suspects.retain(|id, (user, samples)| match old.remove(id) {
                Some(current) => {
                    (*user, *samples) = (current, *samples + 1);
                    true
                }
                // The hold was too short to compare, so its process has to show up in the new store.
                None => !updated_processes.contains(&user.process()),
            });
            if sample <= CONCLUSIVE_SAMPLES {
                suspects.extend(old.into_iter().map(|(id, user)| (id, (user, 1))));
            }
            suspects.retain(|id, _| !updated_owners.contains(id));
            let outdated = suspects.iter().filter(|(_, it)| it.1 >= CONCLUSIVE_SAMPLES);
            if let Some(((key, _), (user, _))) = outdated.min_by_key(|it| it.1.0.holder.is_none()) {
                let (key, asker) = (key.clone(), user.asker.clone());
                return Err(match user.holder.clone().map(Box::new) {
                    Some(holder) => SwitchError::HeldOnlyInOldStore { key, holder },
                    None => SwitchError::AwaitedOnlyInOldStore { key, asker },
                });
            }
            let is_persistent =
                |(user, _): &(User, u32)| sightings[&user.process()] >= PERSISTENT_SAMPLES;
            if sample >= CONCLUSIVE_SAMPLES && suspects.values().all(is_persistent) {
                break;
            }
            sleep(SAMPLE_INTERVAL).await;
        }
        match suspects.pop_first() {
            Some(((key, _), (User { asker, .. }, _))) => {
                Err(SwitchError::Unverified { key, asker })
            }
            None => Ok(()),
        }
    }

    /// Checks the overrides of the shared locks that are in use. No store can list the others.
    pub(super) async fn check_limits(&self) -> Result<(), SwitchError> {
        let limit = async |side: &Side, key: &LockKey| {
            let group = side.named(side.store.inspect_group(key)).await;
            group.map(|group| group.limit)
        };
        for lock in self.old.named(list_all(&*self.old.store)).await? {
            if has_members(&self.old, &lock)
                && let Some(old) = limit(&self.old, &lock.key).await?
                && limit(&self.new, &lock.key).await? != Some(old)
            {
                let (key, limit) = (lock.key, old.get());
                return Err(SwitchError::LimitOnlyInOldStore { key, limit });
            }
        }
        Ok(())
    }

    /// Returns the locks that may be shared and whose token is at most `boundary`, each with one of its holders.
    pub(super) async fn groups_up_to(
        &self,
        boundary: u64,
    ) -> Result<Vec<(LockKey, Arc<Asker>)>, StoreError> {
        let mut groups = Vec::new();
        for LockInfo { key, holder, .. } in list_all(self).await? {
            match holder.filter(|it| it.token.as_u64() <= boundary) {
                Some(holder) if holder.owner == OwnerId::GROUP => {
                    let members = self.inspect_group(&key).await?.members;
                    groups.extend(members.first().map(|it| (key, it.asker.clone())));
                }
                // Some stores report a writer that also reads only by its hold count.
                Some(holder) if holder.holds > 1 => groups.push((key, holder.asker)),
                _ => {}
            }
        }
        Ok(groups)
    }

    /// Returns a lock whose holder in the new store neither holds nor awaits it in the old one.
    pub(super) async fn held_only_in_new_store(
        &self,
    ) -> Result<Option<(LockKey, Arc<Asker>)>, StoreError> {
        let mut suspects = users(&self.new).await?;
        suspects.retain(|_, user| user.holder.is_some());
        for _ in 0..CONCLUSIVE_SAMPLES {
            if suspects.is_empty() {
                break;
            }
            sleep(SAMPLE_INTERVAL).await;
            let old = users(&self.old).await?;
            let new = users(&self.new).await?;
            suspects.retain(|id, _| new.contains_key(id) && !old.contains_key(id));
        }
        let first = suspects.pop_first();
        Ok(first.map(|((key, _), user)| (key, user.asker)))
    }
}

async fn users(side: &Side) -> Result<Users, StoreError> {
    let mut locks = side.named(list_all(&*side.store)).await?;
    locks.retain(|lock| !probe::is_own_key(&lock.key));
    let lookups = stream::iter(locks).map(|lock| async move {
        let holders = holders_of(side, &lock).await?;
        Ok::<_, StoreError>((lock, holders))
    });
    let locks: Vec<_> = lookups.buffered(CONCURRENT_LOOKUPS).try_collect().await?;
    let mut users = Users::new();
    for (lock, holders) in locks {
        let waiters = lock.waiters.into_iter();
        let waiters = waiters.map(|it| (it.owner, it.asker, None));
        let holders = holders.into_iter();
        let holders = holders.map(|it| (it.owner, it.asker.clone(), Some(it)));
        for (owner, asker, holder) in waiters.chain(holders) {
            users.insert((lock.key.clone(), owner), User { asker, holder });
        }
    }
    Ok(users)
}

/// Returns the holder of a lock, or each member of its group.
async fn holders_of(side: &Side, lock: &LockInfo) -> Result<Vec<Holder>, StoreError> {
    let Some(group) = lock.holder.as_ref().filter(|_| has_members(side, lock)) else {
        return Ok(Vec::from_iter(lock.holder.clone()));
    };
    let members = side.named(side.store.inspect_group(&lock.key)).await?;
    let holders = members.members.into_iter().map(|member| Holder {
        owner: member.owner,
        asker: member.asker,
        ..group.clone()
    });
    Ok(holders.collect())
}

fn has_members(side: &Side, lock: &LockInfo) -> bool {
    let owner = lock.holder.as_ref().map(|holder| holder.owner);
    owner == Some(OwnerId::GROUP) && side.store.capabilities().sharing != Sharing::None
}

async fn list_all(store: &dyn DistributedLock) -> Result<Vec<LockInfo>, StoreError> {
    let (mut locks, mut page) = (Vec::new(), Page::default());
    loop {
        let listed = store.list("", page.clone()).await?;
        locks.extend(listed.locks);
        page.cursor = listed.next;
        if page.cursor.is_none() {
            return Ok(locks);
        }
    }
}
