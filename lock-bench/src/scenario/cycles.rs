//! Tasks acquire and release in a loop.

use std::{sync::Arc, time::Duration};

use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use super::{Participants, close, with_timeout};
use crate::{
    Error, Held, Locks, Metric, Result, Scenario,
    clock::now,
    plan::LONG_TTL,
    record::{BASELINE, MUTEX},
    statistics::histogram,
};

/// Rounds are split so that contenders alternate more often, which helps to compare close results. These rounds have no
/// startup cost, so they can be short.
const PARTS_PER_ROUND: usize = 3;

/// The limit of the semaphore.
const PERMITS: u32 = 8;

/// How many locks are acquired at once.
const LOCK_ALL_KEYS: usize = 20;

/// What a task acquires.
#[derive(Clone, Copy)]
pub(super) enum Cycle {
    /// An exclusive lock on the task's own key.
    Exclusive,
    /// A read lock on a key that all tasks share.
    Read,
    /// A permit of a semaphore that all tasks share.
    Permit,
    /// An exclusive lock on a key that all tasks share.
    Contended,
    /// Several keys that no other task uses.
    All,
}

impl Cycle {
    /// Adapts the cycle to a contender. The baseline has no shared locks, so each of its tasks uses its own key.
    fn for_contender(self, contender: &str) -> Self {
        match self {
            Self::Read | Self::Permit if contender == BASELINE => Self::Exclusive,
            Self::Permit if contender == MUTEX => Self::Contended,
            cycle => cycle,
        }
    }

    fn keys(self, task: usize) -> Vec<String> {
        match self {
            Self::Exclusive => vec![format!("pairs/{task}")],
            Self::Read => vec!["readers".to_owned()],
            Self::Permit => vec!["semaphore".to_owned()],
            Self::Contended => vec!["mutex".to_owned()],
            Self::All => (0..LOCK_ALL_KEYS)
                .map(|key| format!("all/{task}/{key}"))
                .collect(),
        }
    }

    async fn acquire(self, locks: &dyn Locks, keys: &[String]) -> Result<Box<dyn Held>> {
        match self {
            Self::Exclusive | Self::Contended => locks.acquire(&keys[0]).await,
            Self::Read => locks.acquire_shared(&keys[0], None).await,
            Self::Permit => locks.acquire_shared(&keys[0], Some(PERMITS)).await,
            Self::All => locks.acquire_all(keys).await,
        }
    }
}

/// Measures `cycle` with each of these numbers of tasks.
pub(super) async fn run(
    participants: &mut Participants<'_>,
    scenario: Scenario,
    cycle: Cycle,
    sizes: &[usize],
) -> Result<()> {
    for &tasks in sizes {
        let mut entries = participants.open(scenario, tasks, LONG_TTL).await?;
        let rounds = participants.plan.rounds * PARTS_PER_ROUND;
        let mut time = participants.plan.round / PARTS_PER_ROUND as u32;
        if scenario == Scenario::Latency && tasks > 1 {
            // These rates compare the stores. Together, their rounds last as long as one of a contended lock.
            time = time.max(participants.contention.round / rounds as u32);
        }
        for round in 0..=rounds {
            participants.turn.pass().await;
            participants.probe.run_maintenance().await?;
            // Alternates the order, since each contender is affected by what the previous one left behind.
            entries.reverse();
            for entry in &entries {
                let name = participants.name(entry.index);
                if participants.results.has_gap(name, scenario, tasks) {
                    continue;
                }
                match with_timeout(
                    time,
                    run_cycles(&entry.locks, cycle.for_contender(name), tasks, time),
                )
                .await
                {
                    // The first round warms up.
                    Ok(_) if round == 0 => {}
                    Ok((times, rate)) => {
                        let results = &mut participants.results;
                        results.record_times(name, scenario, tasks, Metric::PairLatency, &times);
                        results.record_value(name, scenario, tasks, Metric::PairsPerSecond, rate);
                    }
                    Err(error) => participants.results.fail(name, scenario, tasks, error)?,
                }
            }
        }
        close(entries).await;
    }
    Ok(())
}

/// Returns the time of each acquire/release cycle, and the number of cycles per second.
pub(super) async fn run_cycles(
    locks: &Arc<dyn Locks>,
    cycle: Cycle,
    tasks: usize,
    time: Duration,
) -> Result<(Histogram<u64>, f64)> {
    let begin = now();
    let end = begin + time.as_nanos() as u64;
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let locks = locks.clone();
        running.spawn(async move {
            let keys = cycle.keys(task);
            let mut times = histogram();
            let mut before = now();
            loop {
                cycle.acquire(&*locks, &keys).await?.release().await?;
                let after = now();
                times.saturating_record(after - before);
                before = after;
                if after >= end {
                    return Ok::<_, Error>(times);
                }
            }
        });
    }
    let mut all = histogram();
    while let Some(times) = running.join_next().await {
        let times = times.map_err(|error| Error::failed("benchmark task", error))??;
        let _ = all.add(times);
    }
    let rate = all.len() as f64 / ((now() - begin) as f64 / 1e9);
    Ok((all, rate))
}
