//! Checks that the scenarios detect seeded bugs on every topology: those that also test the conformance suite and fault
//! injection, and two that affect only `lock_all`.

use std::{
    collections::{HashMap, HashSet},
    rc::Rc,
    sync::Arc,
};

use lock_core::{
    Attempt, Claim, DistributedLock, FencingToken, Grant, LockKey, Release, StoreError,
    store::{Decorated, Decorator, async_trait},
};
use parking_lot::Mutex;
use simulation::{Scenario, Topology, Wrapper};

use buggy_store::{Bug, BuggyStore, Shared};

// Included by path, because the crate that contains this file depends on every store.
#[path = "../../../integration-tests/src/faults/seeded_bugs.rs"]
#[allow(unreachable_pub)]
mod buggy_store;

/// The bugs that break no safety rule. Only for them does a lack of progress count as a detection.
const LIVENESS_BUGS: &[Bug] = &[Bug::DeadWaiterStays, Bug::OneFailureEndsWatchdog];

fn is_lack_of_progress(failure: &str) -> bool {
    let kinds = ["liveness", "deadlock", "livelock"];
    kinds.iter().any(|kind| failure.starts_with(kind))
}

/// Returns whether a scenario fails with the wrapper, and passes without it.
fn is_found(
    topology: Topology,
    name: &str,
    affects_liveness: bool,
    checked: &mut HashSet<u64>,
    wrapper: impl Fn() -> Wrapper,
) -> bool {
    let scenarios = (0..).map(|seed| Scenario { topology, seed });
    scenarios
        .filter(|it| it.is_dense())
        .take(200)
        .any(|scenario| {
            let seed = scenario.seed;
            let Err(failure) = scenario.run_with(false, wrapper()).0 else {
                return false;
            };
            assert!(!failure.starts_with("a panic"), "{name}: {failure}");
            if is_lack_of_progress(&failure) && !affects_liveness {
                return false;
            }
            if checked.insert(seed) {
                assert_eq!(scenario.run(false).0, Ok(()));
            }
            println!("{topology:?}, {name}, seed {seed}: {failure}");
            true
        })
}

fn assert_finds_all(topology: Topology) {
    let mut missed = Vec::new();
    let mut checked = HashSet::new();
    for &bug in Bug::all() {
        // Simulated processes have no wall clock, and a majority has no semaphores.
        if bug == Bug::ClientsClock || bug == Bug::LimitOffByOne && topology == Topology::Majority {
            continue;
        }
        let wrapper = || -> Wrapper {
            let shared = Arc::new(Shared::default());
            Rc::new(move |store| Arc::new(BuggyStore::new(store, bug, shared.clone())))
        };
        let name = format!("{bug:?}");
        if !is_found(
            topology,
            &name,
            LIVENESS_BUGS.contains(&bug),
            &mut checked,
            wrapper,
        ) {
            missed.push(name);
        }
    }
    for bug in [SetBug::SkipsBusyLock, SetBug::KeepsPartialSet] {
        let wrapper = || -> Wrapper {
            Rc::new(move |store| {
                let calls = Arc::default();
                Arc::new(Decorated::new(store, BrokenSets { bug, calls }))
            })
        };
        let name = format!("{bug:?}");
        if !is_found(topology, &name, false, &mut checked, wrapper) {
            missed.push(name);
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetBug {
    /// After a set's first lock is granted, a busy lock is reported as granted.
    SkipsBusyLock,
    /// A set that was refused one lock does not release the others.
    KeepsPartialSet,
}

/// A store that misbehaves only for calls with several keys, which it recognizes by their label.
#[derive(Debug)]
struct BrokenSets {
    bug: SetBug,
    calls: Arc<Mutex<HashMap<String, SetState>>>,
}

#[derive(Debug, Default)]
struct SetState {
    granted: Option<LockKey>,
    refused: Option<LockKey>,
}

impl BrokenSets {
    fn with_call<T>(&self, claim: &Claim, job: impl FnOnce(&mut SetState) -> T) -> T {
        let label = claim.asker.label().unwrap_or_default().to_owned();
        job(self.calls.lock().entry(label).or_default())
    }
}

#[async_trait]
impl Decorator for BrokenSets {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        let attempt = store.try_acquire(claim).await?;
        Ok(self.with_call(claim, |call| {
            if let Attempt::Granted(_) = attempt {
                call.granted = Some(claim.key.clone());
                call.refused.take_if(|key| *key == claim.key);
                return attempt;
            }
            call.refused = Some(claim.key.clone());
            let has_another = call.granted.as_ref().is_some_and(|key| *key != claim.key);
            if self.bug != SetBug::SkipsBusyLock || !has_another {
                return attempt;
            }
            Attempt::Granted(Grant {
                token: FencingToken::new(u64::MAX).unwrap(),
                ttl: claim.ttl,
                holds: 1,
                founder: None,
            })
        }))
    }

    async fn release(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Release, StoreError> {
        let refused = self.with_call(claim, |call| call.refused.clone());
        if self.bug == SetBug::KeepsPartialSet && refused.is_some_and(|key| key != claim.key) {
            return Ok(Release::Released { holds: 0 });
        }
        store.release(claim).await
    }
}

#[test]
#[ignore = "slow"]
fn every_seeded_bug_is_found_on_one_store() {
    assert_finds_all(Topology::Single);
}

#[test]
#[ignore = "slow"]
fn every_seeded_bug_is_found_on_the_row_engine() {
    assert_finds_all(Topology::Rows);
}

#[test]
#[ignore = "slow"]
fn every_seeded_bug_is_found_on_a_majority() {
    assert_finds_all(Topology::Majority);
}

#[test]
#[ignore = "slow"]
fn every_seeded_bug_is_found_on_two_stores() {
    assert_finds_all(Topology::Both);
}

#[test]
#[ignore = "slow"]
fn every_seeded_bug_is_found_on_a_record_store() {
    assert_finds_all(Topology::Records);
}
