//! One seeded run: a calm start, a period of faults, recovery, a calm end, and a shutdown.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use lock_core::{DistributedLock, backend::CLAIM_WINDOW};

use crate::{
    MS, Process, Record, SECOND, Topology,
    check::{self, Rules},
    faults,
    fleet::Fleet,
    moves, now,
    plan::{MoveStep, Plan},
    random::{chance, pick, up_to},
    record::{self, trace},
    simulate, sleep, sleep_until, workload,
};

/// Wraps the store of each client, for example to seed a bug.
pub type Wrapper = Rc<dyn Fn(Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock>>;

/// A reproducible run, identified by its topology and seed.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Scenario {
    pub topology: Topology,
    pub seed: u64,
}

impl Scenario {
    /// Returns whether the plan is short and combines all kinds of jobs and faults, as for every tenth seed.
    pub fn is_dense(self) -> bool {
        self.seed % 10 == 9
    }

    /// Returns whether a client has a long queue and links slow down, as for every 100th seed.
    fn has_long_queue(self) -> bool {
        self.seed % 100 == 7
    }

    /// Runs the scenario. The error describes the first violation, and how to replay it.
    pub fn run(self, is_traced: bool) -> (Result<(), String>, Record) {
        self.run_with(is_traced, Rc::new(|store| store))
    }

    /// Like [`run`](Self::run), with a wrapper around every client's store.
    pub fn run_with(self, is_traced: bool, wrapper: Wrapper) -> (Result<(), String>, Record) {
        let main = main(self, wrapper);
        let run = catch_unwind(AssertUnwindSafe(|| simulate(self.seed, is_traced, main)));
        let (result, record) = run.unwrap_or_else(|_| (Err("a panic".into()), record::finish()));
        let (seed, topology) = (self.seed, format!("{:?}", self.topology).to_lowercase());
        let replay = format!("make simulate TOPOLOGY={topology} FIRST={seed} SEEDS=1 TRACE=1");
        (
            result.map_err(|failure| format!("{failure}\n  replay: {replay}")),
            record,
        )
    }
}

async fn main(scenario: Scenario, wrapper: Wrapper) {
    let plan = if scenario.is_dense() {
        Plan::choose_dense(scenario.topology)
    } else if scenario.has_long_queue() {
        Plan::choose_long_queue(scenario.topology)
    } else {
        Plan::choose(scenario.topology)
    };
    trace!("{plan:?}");
    check::start(Rules {
        calm: vec![
            Duration::ZERO..plan.fault_period.start,
            plan.recovered_at..Duration::MAX,
        ],
        has_voters: plan.topology == Topology::Majority,
        only_minority: plan.only_minority,
        min_ttl: plan.ttl,
        max_ttl: plan.max_ttl(),
    });
    let (fleet, here) = (Fleet::start(plan, wrapper), Process::current());
    let (plan, keys) = (&fleet.plan, fleet.keys());
    here.spawn(check::watch_servers(fleet.servers.clone(), keys.clone()));
    here.spawn(faults::disturb(fleet.clone()));
    match plan.step {
        Some(MoveStep::Switching) => drop(here.spawn(moves::switch_tokens(fleet.clone()))),
        Some(MoveStep::Whole) => drop(here.spawn(moves::keep_moving(fleet.clone()))),
        _ => {}
    }

    // A job may wait for every other one, and each may hold its lock several times.
    let workers = (plan.processes * (plan.workers + 1)) as u32;
    let time_limit = workers * (12 * plan.ttl + 35 * SECOND);
    sleep_until(plan.recovered_at + up_to(plan.end - plan.recovered_at)).await;
    // A fixed cap delays the calls behind a burst; see "A fixed cap" in docs/overload.md.
    if plan.max_in_flight.is_none() {
        workload::expect_free_locks(&fleet);
    }
    if chance(0.5) {
        faults::restart(&fleet, pick(&fleet.instances()), time_limit);
    }
    sleep_until(plan.end).await;
    while check::open_jobs() > 0 {
        if now() > plan.end + time_limit {
            record::fail(format_args!(
                "liveness: {} jobs did not finish",
                check::open_jobs()
            ));
        }
        sleep(100 * MS).await;
    }
    sleep(plan.max_ttl().max(CLAIM_WINDOW) + SECOND).await;
    if check::is_switch_lost() {
        record::fail("liveness: a lost switch could not be repeated");
    }
    check::check_empty(&fleet.servers, &keys);
    for instance in fleet.instances() {
        let report = instance.process.spawn(instance.client.drain(SECOND)).await;
        if !report.as_ref().is_some_and(|report| report.is_clean()) {
            record::fail(format_args!(
                "liveness: the drain of an idle client was not clean: {report:?}"
            ));
        }
    }
}
