//! The conformance suite with the memory store.

mod common;
mod outside;

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use async_trait::async_trait;
use common::{Fault, Faulty, MS};
use lock_core::{
    Both, DistributedLock, Majority, MemoryLock, TokenOffset,
    conformance::{BEHAVIOURS, Subject, cancel::drop_acquires, run},
};

struct Memory(MemoryLock);

#[async_trait]
impl Subject for Memory {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        Arc::new(self.0.handle())
    }
}

lock_core::conformance_tests!(Memory(MemoryLock::new()));

/// Three independent stores.
struct Three([MemoryLock; 3]);

#[async_trait]
impl Subject for Three {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let stores = self.0.iter();
        let stores = stores.map(|store| Arc::new(store.handle()) as Arc<dyn DistributedLock>);
        Arc::new(Majority::new(stores).expect("three are enough"))
    }
}

mod majority {
    use super::{MemoryLock, Three};

    lock_core::conformance_tests!(Three([(); 3].map(|()| MemoryLock::new())));
}

/// A new and an old store during a move. The old one's tokens, which the grants have, are far ahead.
struct Two([MemoryLock; 2]);

#[async_trait]
impl Subject for Two {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let [new, old] = self.0.each_ref().map(|store| Arc::new(store.handle()));
        let offset = TokenOffset::new(TokenOffset::MAX).expect("it is allowed");
        let both = Both::open(new, offset.apply(old)).await;
        let both = both.and_then(|both| both.with_move("test"));
        Arc::new(both.expect("they are different stores"))
    }
}

mod both {
    use super::{MemoryLock, Two};

    lock_core::conformance_tests!(Two([(); 2].map(|()| MemoryLock::new())));
}

/// The memory store behind a slow network: an attempt can be dropped at more than one point.
struct Slow(MemoryLock, Fault);

#[async_trait]
impl Subject for Slow {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let store = Faulty::new(&self.0);
        store.faults.acquire.set(self.1);
        store.store()
    }
}

/// A thousand acquisitions are dropped at every poll point; the attempt was applied, and its reply
/// is on the way.
#[test]
fn a_thousand_acquires_dropped_before_the_answer() {
    run(async {
        let slow = Slow(MemoryLock::new(), Fault::Late(3 * MS));
        drop_acquires(&slow, 1000).await;
    });
}

/// A thousand acquisitions are dropped at every poll point; the attempt is applied later.
#[test]
fn a_thousand_acquires_dropped_before_the_attempt_arrives() {
    run(async {
        let slow = Slow(MemoryLock::new(), Fault::Delayed(3 * MS));
        drop_acquires(&slow, 1000).await;
    });
}

/// A behavior that is missing in the list would never run.
#[test]
fn every_behaviour_is_in_the_list() {
    let suite = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/conformance");
    let groups = ["operations", "through_client"].map(|group| fs::read_dir(suite.join(group)));
    let mut written = BTreeSet::new();
    for file in groups.into_iter().flat_map(Result::unwrap) {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        for line in text.lines() {
            // A function with more arguments is a part that tests call themselves.
            let head = line.strip_suffix("(subject: &dyn Subject) {");
            if let Some(name) = head.and_then(|head| head.strip_prefix("pub async fn ")) {
                written.insert(name.to_owned());
            }
        }
    }
    let listed: BTreeSet<_> = BEHAVIOURS.iter().map(|name| (*name).to_owned()).collect();
    assert_eq!(listed.len(), BEHAVIOURS.len(), "a name is there twice");
    assert_eq!(written, listed);
}
