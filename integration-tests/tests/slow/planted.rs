//! Planted bugs: the suite or the campaign finds each, and the same check passes without the bug.

use std::{
    collections::BTreeSet,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use clap::ValueEnum;
use futures_util::future::join_all;
use integration_tests::{
    campaign::{Report, Verdict},
    sabotage::{Bug, Sabotaged, Shared},
};
use lock_core::{
    Attempt, Busy, Claim, DistributedLock, HoldId, MemoryLock, Release, Renewal, StoreError,
    conformance::{self, Behaviour, Subject},
    store::{Decorated, Decorator},
};

/// A fault of the store below the bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum StoreFault {
    /// None.
    NoFault,
    /// The first handle gets its answers some time after the request was applied.
    LateAnswers,
    /// The first renewal of each hold fails.
    FirstRenewalFails,
    /// Waiters are woken all the time for nothing.
    SpuriousWakeups,
}

/// What finds a bug.
#[derive(Clone, Copy, Debug)]
enum Check {
    /// A behavior of the suite, on the store in memory.
    Suite(&'static str, StoreFault),
    /// The campaign on Redis, with these faults.
    Campaign(&'static str),
}

use Check::{Campaign, Suite};
use StoreFault::{FirstRenewalFails, LateAnswers, NoFault, SpuriousWakeups};

#[rustfmt::skip]
const CHECKS: &[(Bug, Check)] = &[
    (Bug::ReleaseWithoutOwner, Suite("a_stranger_cannot_release", NoFault)),
    (Bug::ReleaseEndsAllHolds, Suite("holds_may_leave_in_any_order", NoFault)),
    (Bug::DeadlineFromReply, Suite("a_lock_is_lost_before_anybody_else_gets_it", LateAnswers)),
    (Bug::HalfALease, Suite("a_lease_ends_by_itself_and_never_early", NoFault)),
    (Bug::ClientsClock, Campaign("client-clock")),
    (Bug::OneFailureEndsWatchdog, Suite("renewals_keep_a_lock_for_many_ttls", FirstRenewalFails)),
    (Bug::RenewalNotSent, Suite("a_renewal_starts_the_lease_anew", NoFault)),
    (Bug::RenewalRecreates, Suite("a_renewal_after_the_end_is_gone", NoFault)),
    (Bug::LossNotTold, Suite("a_forced_release_is_noticed", NoFault)),
    (Bug::TokenFromRestart, Suite("every_new_grant_has_a_larger_token", NoFault)),
    (Bug::TokenTooCoarse, Suite("every_new_grant_has_a_larger_token", NoFault)),
    (Bug::WakeUpIsGrant, Suite("a_wait_ends_at_its_limit", SpuriousWakeups)),
    (Bug::LateGrantStays, Suite("an_acquire_dropped_at_any_poll_leaves_nothing", LateAnswers)),
    (Bug::ErrorIsBusy, Suite("every_outcome_has_its_own_error", NoFault)),
    (Bug::RepeatCountsTwice, Suite("the_same_hold_again_is_the_same_grant", NoFault)),
    (Bug::QueueForgetsOrder, Suite("a_queued_claim_again_keeps_its_place", NoFault)),
    (Bug::DeadWaiterStays, Suite("a_dead_waiter_does_not_block_the_queue", NoFault)),
    (Bug::NamesFolded, Suite("different_names_are_different_locks", NoFault)),
    (Bug::LimitOffByOne, Suite("permits_stay_within_the_limit", NoFault)),
    (Bug::ReaderOvertakes, Suite("no_reader_overtakes_a_writer", NoFault)),
    (Bug::RenewalKeepsAll, Suite("each_reader_has_its_own_lease", NoFault)),
    (Bug::UpgradeKeepsToken, Suite("a_reader_becomes_a_writer_and_a_reader_again", NoFault)),
];

#[test]
#[ignore = "slow"]
fn every_bug_is_found() {
    let planted: Vec<Bug> = CHECKS.iter().map(|(bug, _)| *bug).collect();
    assert_eq!(planted, Bug::all());

    // A thread for each, since they mostly wait for the end of a lease.
    std::thread::scope(|scope| {
        let sound: BTreeSet<_> = CHECKS
            .iter()
            .filter_map(|(_, check)| match check {
                Suite(name, fault) => Some((*name, *fault)),
                Campaign(_) => None,
            })
            .collect();
        for (name, fault) in sound {
            scope.spawn(move || {
                let (seconds, outcome) = run(None, name, fault, LIMIT);
                assert_eq!(outcome, Outcome::Passed, "{name} {fault:?} without a bug");
                println!("{name} {fault:?} passes without a bug in {seconds:.1} s");
            });
        }
        for (bug, check) in CHECKS {
            if matches!(check, Suite(..)) {
                scope.spawn(|| is_found(*bug, *check));
            }
        }
    });
    // One after the other: a campaign needs the whole machine.
    for (bug, check) in CHECKS {
        if matches!(check, Campaign(_)) {
            is_found(*bug, *check);
        }
    }
}

/// Makes sure that the check finds the bug.
fn is_found(bug: Bug, check: Check) {
    let seconds = match check {
        Suite(name, fault) => {
            let may_hang = LIVENESS_BUGS.contains(&bug);
            let limit = if may_hang { HANG_LIMIT } else { LIMIT };
            let (seconds, outcome) = run(Some(bug), name, fault, limit);
            assert!(
                outcome == Outcome::Failed || may_hang && outcome == Outcome::TimedOut,
                "{name} {fault:?} does not find {bug:?}: {outcome:?}"
            );
            seconds
        }
        Campaign(faults) => campaign_finds(bug, faults),
    };
    println!("{check:?} finds in {seconds:.1} s that {bug}");
}

fn campaign_finds(bug: Bug, faults: &str) -> f64 {
    let folder = tempfile::tempdir().unwrap();
    let bug = bug.to_possible_value().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_campaign"))
        .args(["--store", "redis", "--minutes", "2", "--clients", "3"])
        .args(["--tasks", "6", "--keys", "6", "--least", "1"])
        .args(["--only", faults, "--bug", bug.get_name()])
        .arg("--folder")
        .arg(folder.path())
        .output()
        .unwrap();
    let report = fs::read(folder.path().join("redis-1.json"));
    let report: Report = match report {
        Ok(report) => serde_json::from_slice(&report).unwrap(),
        Err(_) => panic!("no report: {output:?}"),
    };
    assert_eq!(report.verdict, Verdict::Bad, "{report}");
    // What is missing in the end, such as the next grant of a lock, is found after the last fault.
    report.found_after.unwrap_or(report.seconds)
}

/// How long a behavior may take, on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);

/// The bugs that keep a behavior from ending. Only for them does a timeout count as a detection.
const LIVENESS_BUGS: &[Bug] = &[Bug::DeadWaiterStays];
const HANG_LIMIT: Duration = Duration::from_secs(12);

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    Failed,
    TimedOut,
}

/// Runs a behavior for at most `limit`. Returns its time in seconds, and its outcome.
fn run(bug: Option<Bug>, name: &str, fault: StoreFault, limit: Duration) -> (f64, Outcome) {
    let behaviour: &Behaviour = conformance::ALL.iter().find(|(of, _)| *of == name).unwrap();
    let begin = Instant::now();
    let timed_out = AtomicBool::new(false);
    let check = || {
        conformance::run(async {
            let planted = Planted {
                memory: MemoryLock::new(),
                bug,
                fault,
                shared: Arc::default(),
                renewed: Arc::default(),
                opened: AtomicBool::new(false),
            };
            let ended = tokio::time::timeout(limit, behaviour.1(&planted)).await;
            timed_out.store(ended.is_err(), Ordering::SeqCst);
        });
    };
    let outcome = match catch_unwind(AssertUnwindSafe(check)) {
        Err(_) => Outcome::Failed,
        Ok(()) if timed_out.load(Ordering::SeqCst) => Outcome::TimedOut,
        Ok(()) => Outcome::Passed,
    };
    (begin.elapsed().as_secs_f64(), outcome)
}

struct Planted {
    memory: MemoryLock,
    bug: Option<Bug>,
    fault: StoreFault,
    shared: Arc<Shared>,
    renewed: Arc<Mutex<BTreeSet<String>>>,
    opened: AtomicBool,
}

#[async_trait]
impl Subject for Planted {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let is_first = !self.opened.swap(true, Ordering::SeqCst);
        let faults = FaultyStore {
            fault: match self.fault {
                LateAnswers if !is_first => NoFault,
                fault => fault,
            },
            renewed: self.renewed.clone(),
        };
        let store = Arc::new(Decorated::new(Arc::new(self.memory.handle()), faults));
        match self.bug {
            Some(bug) => Arc::new(Sabotaged::new(store, bug, self.shared.clone())),
            None => store,
        }
    }
}

/// A store with a fault.
#[derive(Debug)]
struct FaultyStore {
    fault: StoreFault,
    /// The holds that were already renewed.
    renewed: Arc<Mutex<BTreeSet<String>>>,
}

impl FaultyStore {
    async fn late(&self) {
        if self.fault == LateAnswers {
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
    }

    fn is_first_renewal(&self, hold: HoldId) -> bool {
        self.renewed.lock().unwrap().insert(hold.to_string())
    }
}

#[async_trait]
impl Decorator for FaultyStore {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        let answer = store.try_acquire(claim).await;
        self.late().await;
        answer
    }

    async fn renew_all(
        &self,
        store: &dyn DistributedLock,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        let renew = async |claim: &Claim| {
            if self.fault == FirstRenewalFails && self.is_first_renewal(claim.hold) {
                return Err(StoreError::transient("the connection was reset"));
            }
            store.renew(claim).await
        };
        let answers = join_all(claims.iter().map(renew)).await;
        self.late().await;
        answers
    }

    async fn release(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Release, StoreError> {
        let answer = store.release(claim).await;
        self.late().await;
        answer
    }

    async fn wait(&self, store: &dyn DistributedLock, claim: &Claim, busy: &Busy) {
        if self.fault == SpuriousWakeups {
            let nap = Duration::from_millis(1);
            let _ = tokio::time::timeout(nap, store.wait(claim, busy)).await;
        } else {
            store.wait(claim, busy).await;
        }
    }
}
