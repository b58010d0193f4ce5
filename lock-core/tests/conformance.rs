//! The conformance suite with the memory store.

mod common;
mod third_party;

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use async_trait::async_trait;
use common::{Fault, Faulty, MS};
use lock_core::{
    Both, DistributedLock, Majority, ManualClock, MemoryLock, TokenOffset,
    conformance::{BEHAVIOURS, Subject, cancel::drop_acquires, run, sharing},
};

struct MemorySubject(MemoryLock);

#[async_trait]
impl Subject for MemorySubject {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        Arc::new(self.0.handle())
    }
}

lock_core::conformance_tests!(MemorySubject(MemoryLock::new()));

/// Three independent stores.
struct MajoritySubject([MemoryLock; 3]);

#[async_trait]
impl Subject for MajoritySubject {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let stores = self.0.iter();
        let stores = stores.map(|store| Arc::new(store.handle()) as Arc<dyn DistributedLock>);
        Arc::new(Majority::new(stores).expect("three are enough"))
    }
}

mod majority {
    use super::{MajoritySubject, MemoryLock};

    lock_core::conformance_tests!(MajoritySubject([(); 3].map(|()| MemoryLock::new())));
}

/// The last store's clock stands still, so it keeps the hold that has expired in the others.
#[test]
fn hold_that_only_a_minority_has_is_not_counted() {
    let stopped = MemoryLock::with_clock(Arc::new(ManualClock::new()));
    let subject = MajoritySubject([MemoryLock::new(), MemoryLock::new(), stopped]);
    run(sharing::an_abandoned_write_hold_of_a_reader_expires(
        &subject,
    ));
}

/// A new and an old store during a migration. Grants carry the old store's tokens, which are far ahead.
struct MigrationSubject([MemoryLock; 2]);

#[async_trait]
impl Subject for MigrationSubject {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let [new, old] = self.0.each_ref().map(|store| Arc::new(store.handle()));
        let offset = TokenOffset::new(TokenOffset::MAX).expect("a valid offset");
        let both = Both::open(new, offset.apply(old)).await;
        let both = both.and_then(|both| both.with_move("test"));
        Arc::new(both.expect("they are different stores"))
    }
}

mod both {
    use super::{MemoryLock, MigrationSubject};

    lock_core::conformance_tests!(MigrationSubject([(); 2].map(|()| MemoryLock::new())));
}

/// The memory store behind a slow network: an attempt can be dropped at more than one point.
struct SlowSubject(MemoryLock, Fault);

#[async_trait]
impl Subject for SlowSubject {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let store = Faulty::new(&self.0);
        store.faults.acquire.set(self.1);
        store.store()
    }
}

#[test]
fn acquire_dropped_before_reply_leaves_no_grant() {
    run(async {
        let slow = SlowSubject(MemoryLock::new(), Fault::Late(3 * MS));
        drop_acquires(&slow, 1000).await;
    });
}

#[test]
fn acquire_dropped_before_request_arrives_leaves_no_grant() {
    run(async {
        let slow = SlowSubject(MemoryLock::new(), Fault::Delayed(3 * MS));
        drop_acquires(&slow, 1000).await;
    });
}

/// A check that is missing from the list would never run.
#[test]
fn behaviours_lists_every_check() {
    let suite = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/conformance");
    let groups = ["operations", "through_client"].map(|group| fs::read_dir(suite.join(group)));
    let mut written = BTreeSet::new();
    for file in groups.into_iter().flat_map(Result::unwrap) {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        for line in text.lines() {
            // A function with more arguments is a helper that tests call directly.
            let head = line.strip_suffix("(subject: &dyn Subject) {");
            if let Some(name) = head.and_then(|head| head.strip_prefix("pub async fn ")) {
                written.insert(name.to_owned());
            }
        }
    }
    let listed: BTreeSet<_> = BEHAVIOURS.iter().map(|name| (*name).to_owned()).collect();
    assert_eq!(listed.len(), BEHAVIOURS.len(), "duplicate name");
    assert_eq!(written, listed);
}
