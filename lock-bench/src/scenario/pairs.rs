//! Tasks acquire and release in a loop.

use std::{sync::Arc, time::Duration};

use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use super::{Participants, close, in_time};
use crate::{
    Error, Held, Locks, Metric, Result, Scenario,
    clock::now,
    plan::LONG,
    record::{FLOOR, MUTEX},
    statistics::histogram,
};

/// Each round is split, so that contenders with close figures alternate more often. That is possible, since
/// these rounds need no time to start.
const PARTS: usize = 3;

/// The limit of the semaphore.
const PERMITS: u32 = 8;

/// How many locks are acquired at once.
const ALL: usize = 20;

/// What a task acquires.
#[derive(Clone, Copy)]
pub(super) enum Cycle {
    /// Its own key.
    Exclusive,
    /// A read lock on the key of all tasks.
    Read,
    /// A permit of the semaphore of all tasks.
    Permit,
    /// The exclusive lock of all tasks.
    Contended,
    /// Several keys of its own.
    All,
}

impl Cycle {
    /// The baseline cannot share a lock, so each of its tasks has its own.
    fn of(self, contender: &str) -> Self {
        match self {
            Self::Read | Self::Permit if contender == FLOOR => Self::Exclusive,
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
            Self::All => (0..ALL).map(|key| format!("all/{task}/{key}")).collect(),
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
        let mut entries = participants.open(scenario, tasks, LONG).await?;
        let time = participants.plan.round / PARTS as u32;
        for round in 0..=participants.plan.rounds * PARTS {
            participants.probe.run_maintenance().await?;
            // Alternates the order, since each contender is affected by what the previous one left behind.
            entries.reverse();
            for entry in &entries {
                let name = participants.name(entry.index);
                if participants.results.has_gap(name, scenario, tasks) {
                    continue;
                }
                match in_time(time, pairs(&entry.locks, cycle.of(name), tasks, time)).await {
                    // The first round warms up.
                    Ok(_) if round == 0 => {}
                    Ok((times, rate)) => {
                        let results = &mut participants.results;
                        results.times(name, scenario, tasks, Metric::PairLatency, &times);
                        results.number(name, scenario, tasks, Metric::PairsPerSecond, rate);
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
pub(super) async fn pairs(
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
        let times = times.map_err(|error| Error::failed("a task", error))??;
        let _ = all.add(times);
    }
    let rate = all.len() as f64 / ((now() - begin) as f64 / 1e9);
    Ok((all, rate))
}
