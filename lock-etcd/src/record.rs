//! The keys of a lock and their values. docs/storage.md defines the values that all stores share.
//!
//! Each holder or waiter has one key, `PREFIX:NAME/LEASE`, with its own lease. `NAME` is the lock key with `%` and `/`
//! percent-encoded, and `LEASE` is the key's original lease ID in 16 hex digits. Leases are reused to keep key names
//! few, because range reads scan deleted keys until compaction.
//!
//! The key with the lowest create revision holds the lock, and that revision is the token. The rest form the queue in
//! revision order. Values are JSON; unknown fields are ignored.
//!
//! | Field | Content |
//! | --- | --- |
//! | `owner`, `holds` | The owner and an array of its holds |
//! | `since` | Arrival in Unix ms by the client's clock; informational |
//! | `label`, `host`, `pid` | The requester; `label` may be null |
//! | `revocation` | Optional: the release request |
//! | `shared` | Optional: the permits and limit of each shared hold |
//! | `group` | Optional: the token and founder of the joined group |
//!
//! # Shared locks
//!
//! Keys with a `group` also hold the lock. So does an exclusive key, if all preceding keys are shared and belong to its
//! owner. That is an upgrade, and those keys get its ticket as their `group`. Any other key gets its `group` only if no key
//! of the lock was put since it was read, so no reader passes a writer. A shared first key without a `group` adopts that of
//! the other members, if they have one. A reentrant hold is added to a key whose holds cover it, so no key ever takes more
//! than it did. `PREFIX:NAME`, without a slash, stores the `set_limit` override.
//!
//! # Operations
//!
//! Every write is conditional on the modify revision that was read, so retries are idempotent. A retry is complete if
//! the key is gone, belongs to a later grant or already has the new lease.
//!
//! * *Acquire* puts the key if the range `PREFIX:NAME/` is empty. Otherwise it reads the first key, the key count and
//!   its own key. To wait, it watches the range, checks whether another process has queued the same request or its
//!   owner holds the lock, and puts the key. If the owner holds the lock, it adds the hold to that key, renews the
//!   lease and leaves the queue.
//! * *A waiter becomes the holder* when its key is first, without a write. It renews its lease, unless the watch
//!   reported the predecessor's deletion and the lease is known to cover the TTL.
//! * *Renew* sends a keep-alive, then verifies key, hold and lease with a linearizable read, batching 100 keys or
//!   `--max-txn-ops`. If the read has a later Raft term, a former leader answered and both are repeated. A longer TTL
//!   moves the key to another lease.
//! * *Release* deletes the key or, if it has changed, rereads it and removes the hold.
//! * *Force-release* deletes the first key, and *request release* sets its `revocation`.
//!
//! # Leases
//!
//! A lease lasts for the TTL in whole seconds, plus one second from 10 s up, so a pooled lease refreshed within the
//! last second needs no keep-alive. A lease serves one key at a time, and the process that deletes that key returns the lease
//! to its pool. It revokes the lease instead if another process created it, or if the key has moved to a longer one.
//!
//! A revocation has no condition, and deletes the key with any holds that its owner has added. So a lease is left to expire if
//! its key was found gone. The exceptions are a retired lease, and a waiter whose owner no other request can know.
//!
//! A lease is *retired* if a put with it got no reply. It then has the empty key `PREFIX:%retired-LEASE`, and no key of a lock is
//! created with it any more. No lock's name is encoded like that.
//!
//! # Batches
//!
//! Several transactions can be nested in one, so different locks can share a token. Two puts for the same lock are
//! never combined, because revisions order the queue.
//!
//! # Watches
//!
//! A process has one watch per awaited lock, without a start revision, and reads the lock once the watch is confirmed.
//! Watches share one stream and keep-alives another.

use std::{
    collections::BTreeMap,
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, SystemTime},
};

use etcd_client::KeyValue;
use lock_core::{
    Asker, Claim, FencingToken, HoldId, Holder, LockKey, Mode, OwnerId, StoreError, Waiter,
    backend::permits,
};
use serde::{Deserialize, Serialize};

use crate::error::{foreign_value, unexpected_reply};

/// Names keys `PREFIX:NAME/LEASE`, with the lease in hexadecimal digits.
///
/// The prefix has no colon, and the slashes in the name are escaped. So a range of keys contains one
/// lock, or one prefix, and nothing else. Leases are reused, so few different keys are ever created:
/// etcd walks past the deleted keys of a range until its history is compacted.
#[derive(Clone, Debug)]
pub(crate) struct Names {
    prefix: String,
}

/// Locates a lock request: on the server by its lock's key prefix, and in this process by its ID.
#[derive(Clone, Debug)]
pub(crate) struct Name {
    lock: String,
    pub(crate) id: Id,
}

/// Identifies a lock request in this process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Id {
    pub(crate) lock: LockKey,
    pub(crate) owner: OwnerId,
    hold: HoldId,
}

impl Name {
    /// `PREFIX:NAME/`, the prefix of all keys of the lock.
    pub(crate) fn lock(&self) -> &str {
        &self.lock
    }

    /// `PREFIX:NAME/LEASE`, the key that a lock request puts with this lease.
    pub(crate) fn key(&self, lease: i64) -> String {
        format!("{}{lease:016x}", self.lock)
    }
}

impl Names {
    pub(crate) fn new(prefix: &str) -> Self {
        Self {
            prefix: format!("{prefix}:"),
        }
    }

    pub(crate) fn of(&self, claim: &Claim) -> Name {
        Name {
            lock: self.lock(&claim.key),
            id: Id {
                lock: claim.key.clone(),
                owner: claim.owner,
                hold: claim.hold,
            },
        }
    }

    /// The prefix of all keys of a lock.
    pub(crate) fn lock(&self, key: &LockKey) -> String {
        self.limit(key) + "/"
    }

    /// The prefix of the keys of all locks whose names start with `start`.
    pub(crate) fn locks(&self, start: &str) -> String {
        let start = start.replace('%', "%25").replace('/', "%2F");
        format!("{}{start}", self.prefix)
    }

    /// `PREFIX:NAME`, the key with the limit of a lock.
    pub(crate) fn limit(&self, key: &LockKey) -> String {
        self.locks(key.as_str())
    }

    /// `PREFIX:%retired-LEASE`, the key that marks a lease as retired.
    pub(crate) fn retired(&self, lease: i64) -> String {
        format!("{}%retired-{lease:016x}", self.prefix)
    }

    /// The lock that a key belongs to.
    pub(crate) fn read(&self, key: &[u8]) -> Option<LockKey> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(&self.prefix)?;
        let (name, lease) = rest.split_once('/')?;
        let is_lease = lease.len() == 16 && lease.bytes().all(|b| b.is_ascii_hexdigit());
        let name = name.replace("%2F", "/").replace("%25", "%");
        LockKey::new(name).ok().filter(|_| is_lease)
    }

    /// Reads a key and its value.
    pub(crate) fn entry(&self, kv: &KeyValue) -> Result<Entry, StoreError> {
        let foreign = || foreign_value(kv.key());
        self.read(kv.key()).ok_or_else(foreign)?;
        Ok(Entry {
            key: kv.key_str().map_err(|_| foreign())?.to_owned(),
            value: serde_json::from_slice(kv.value()).map_err(|_| foreign())?,
            lease: kv.lease(),
            created: kv.create_revision(),
            modified: kv.mod_revision(),
            refused: 0,
            has_siblings: false,
            joined_at: None,
        })
    }
}

/// The value of a key, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Value {
    pub(crate) owner: OwnerId,
    /// The holds of the owner under this key.
    pub(crate) holds: Vec<HoldId>,
    /// When the lock was requested, in milliseconds since 1970 by the clock of its process.
    pub(crate) since: u64,
    #[serde(flatten)]
    pub(crate) asker: Arc<Asker>,
    /// The reason of a release request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revocation: Option<Arc<str>>,
    /// The permits and limits of those holds that share the lock; the others are exclusive.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) shared: BTreeMap<HoldId, (NonZeroU32, NonZeroU32)>,
    /// The token and founder of the group that this key has joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<(FencingToken, OwnerId)>,
}

impl Value {
    pub(crate) fn new(claim: &Claim) -> Self {
        Self {
            owner: claim.owner,
            holds: vec![claim.hold],
            since: now(),
            asker: claim.asker.clone(),
            revocation: None,
            shared: BTreeMap::new(),
            group: None,
        }
    }

    pub(crate) fn mode_of(&self, hold: HoldId) -> Mode {
        let shared = self.shared.get(&hold);
        shared.map_or(Mode::Exclusive, |(permits, limit)| {
            Mode::shared(*permits, *limit)
        })
    }

    pub(crate) fn set_mode(&mut self, hold: HoldId, mode: Mode) {
        match permits(mode) {
            Some(permits) => self.shared.insert(hold, permits),
            None => self.shared.remove(&hold),
        };
    }

    pub(crate) fn remove(&mut self, hold: HoldId) {
        self.holds.retain(|other| *other != hold);
        self.shared.remove(&hold);
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    fn age(&self) -> Duration {
        Duration::from_millis(now().saturating_sub(self.since))
    }
}

pub(crate) fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_millis()).unwrap_or(u64::MAX))
}

/// A key of a lock, as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) value: Value,
    pub(crate) lease: i64,
    pub(crate) created: i64,
    pub(crate) modified: i64,
    /// The revision of the lock when this shared lock request was last refused.
    pub(crate) refused: i64,
    /// Whether its owner held the lock by other keys too when this one was last read.
    pub(crate) has_siblings: bool,
    /// How many keys the lock had once this one was created: by the server's count for a key that this process has
    /// put, and by the events for a key that a watch has reported.
    pub(crate) joined_at: Option<u32>,
}

impl Entry {
    /// Creates an entry that has not been stored yet.
    pub(crate) fn new(key: String, value: Value, lease: i64) -> Self {
        Self {
            key,
            value,
            lease,
            created: 0,
            modified: 0,
            refused: 0,
            has_siblings: false,
            joined_at: None,
        }
    }

    /// Whether this key contains the hold of a lock request.
    pub(crate) fn has(&self, claim: &Claim) -> bool {
        self.is_of(claim) && self.value.holds.contains(&claim.hold)
    }

    pub(crate) fn is_of(&self, claim: &Claim) -> bool {
        self.value.owner == claim.owner
    }

    /// Whether all holds of this key are shared, so that other owners may have the lock as well.
    pub(crate) fn is_shared(&self) -> bool {
        let mut holds = self.value.holds.iter();
        holds.all(|hold| self.value.shared.contains_key(hold))
    }

    pub(crate) fn holder(&self, remaining: Duration) -> Result<Holder, StoreError> {
        Ok(Holder {
            owner: self.value.owner,
            asker: self.value.asker.clone(),
            token: token(self.created)?,
            holds: self.value.holds.len() as u32,
            held_for: self.value.age(),
            remaining,
            revocation: self.value.revocation.clone(),
        })
    }

    pub(crate) fn waiter(&self) -> Waiter {
        Waiter {
            owner: self.value.owner,
            asker: self.value.asker.clone(),
            waiting_for: self.value.age(),
        }
    }
}

pub(crate) fn token(created: i64) -> Result<FencingToken, StoreError> {
    let token = u64::try_from(created).ok().and_then(FencingToken::new);
    token.ok_or_else(unexpected_reply)
}

#[cfg(test)]
mod tests {
    use etcd_client::proto::PbKeyValue;
    use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

    use super::*;

    #[test]
    fn key_names_round_trip_and_never_overlap() {
        let names = Names::new("p/q");
        let mut seen: Vec<String> = Vec::new();
        for name in [
            "a", "ab", "a/b", "a/", "/a", "%2F", "%252F", "a:b", ":", "ключ", "A",
        ] {
            let key = LockKey::new(name).unwrap();
            let dir = names.lock(&key);
            for other in &seen {
                assert!(
                    !dir.starts_with(other) && !other.starts_with(&dir),
                    "{dir} {other}"
                );
            }
            for lease in [1, i64::MAX] {
                let full = format!("{dir}{lease:016x}");
                assert_eq!(names.read(full.as_bytes()), Some(key.clone()));
            }
            for foreign in ["", "x", "12/0123456789abcdef", "0123456789abcde/"] {
                assert_eq!(names.read(format!("{dir}{foreign}").as_bytes()), None);
            }
            seen.push(dir);
        }
    }

    #[test]
    fn value_age_counts_from_since() {
        let mut value = Value {
            owner: OwnerId::random(),
            holds: Vec::new(),
            since: now(),
            asker: Arc::new(Asker::this_process(None).unwrap()),
            revocation: None,
            shared: BTreeMap::new(),
            group: None,
        };
        let minute = Duration::from_secs(60);
        assert!(value.since > 0 && value.age() < minute);
        value.since -= 60_000;
        assert!((minute..2 * minute).contains(&value.age()));
    }

    #[test]
    fn nested_store_prefixes_do_not_overlap() {
        let key = LockKey::new("b/x").unwrap();
        let (short, long) = (Names::new("a"), Names::new("a/b"));
        assert!(!long.lock(&key).starts_with(&short.locks("")));
        assert_eq!(short.read(format!("{}x", long.lock(&key)).as_bytes()), None);
    }

    #[test]
    fn locks_prefix_covers_only_matching_names() {
        let names = Names::new("p");
        let key = LockKey::new("a/b/c").unwrap();
        assert!(names.lock(&key).starts_with(&names.locks("a/b")));
        assert!(!names.lock(&key).starts_with(&names.locks("a/c")));
    }

    fn stored(key: Vec<u8>, value: Vec<u8>, revision: i64) -> KeyValue {
        KeyValue(PbKeyValue {
            key,
            value,
            create_revision: revision,
            ..PbKeyValue::default()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn names_read_round_trips_and_never_panics(
            name in "([%/:a\u{e9} ]|%2F|%25){1,12}",
            lease in any::<i64>(),
            cut in any::<Index>(),
            junk in any::<[u8; 2]>(),
        ) {
            let (names, lock) = (Names::new("p/q"), LockKey::new(name).unwrap());
            let mut key = format!("{}{lease:016x}", names.lock(&lock)).into_bytes();
            prop_assert_eq!(names.read(&key), Some(lock));

            let cut = cut.index(key.len());
            prop_assert_eq!(names.read(&key[..cut]), None);
            key.splice(cut..=cut, junk);
            names.read(&key);
        }

        #[test]
        fn names_entry_round_trips_value_and_never_panics(
            (owner, since, revision) in any::<(u128, u64, i64)>(),
            holds in any::<[(u128, Option<(NonZeroU32, NonZeroU32)>); 2]>(),
            (label, reason) in (prop::option::of("\\PC{1,20}"), prop::option::of("\\PC{1,20}")),
            group in prop::option::of(1_u64..),
            cut in any::<Index>(),
            junk in "[\",:0-9a\u{e9}{}\\[\\]-]{0,4}",
        ) {
            let owner = OwnerId::from_u128(owner);
            let holds = holds.map(|(hold, permits)| (HoldId::from_u128(hold), permits));
            let value = Value {
                owner,
                holds: holds.iter().map(|(hold, _)| *hold).collect(),
                since,
                asker: Arc::new(Asker::new(label, "host".to_owned(), 7).unwrap()),
                revocation: reason.map(Arc::from),
                shared: holds.iter().filter_map(|(hold, it)| Some((*hold, (*it)?))).collect(),
                group: group.and_then(FencingToken::new).map(|token| (token, owner)),
            };
            let read = |bytes| {
                let key = b"p:k/0000000000000001".to_vec();
                Names::new("p").entry(&stored(key, bytes, revision))
            };
            let mut bytes = value.to_bytes();
            let entry = read(bytes.clone()).unwrap();
            prop_assert_eq!(&entry.value, &value);
            prop_assert_eq!(entry.holder(Duration::ZERO).is_ok(), revision > 0);

            let cut = cut.index(bytes.len());
            prop_assert!(!read(bytes[..cut].to_vec()).unwrap_err().is_transient());
            bytes.splice(cut..=cut, junk.bytes());
            if let Ok(entry) = read(bytes) {
                drop((entry.holder(Duration::ZERO), entry.waiter()));
            }
        }
    }
}
