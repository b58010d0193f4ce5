//! Tasks acquire and release, each with its own key.

use std::{sync::Arc, time::Duration};

use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use super::{Participants, close, in_time};
use crate::{
    Error, Locks, Metric, Result, Scenario, clock::now, plan::LONG, statistics::histogram,
};

/// Each round is split, so that contenders with close figures alternate more often. That is possible, since
/// these rounds need no time to start.
const PARTS: usize = 3;

pub(super) async fn run(participants: &mut Participants<'_>) -> Result<()> {
    for tasks in participants.plan.tasks.clone() {
        let mut entries = participants.open(Scenario::Pairs, tasks, LONG).await?;
        let time = participants.plan.round / PARTS as u32;
        for round in 0..=participants.plan.rounds * PARTS {
            participants.probe.run_maintenance().await?;
            // Alternates the order, since each contender is affected by what the previous one left behind.
            entries.reverse();
            for entry in &entries {
                let name = participants.name(entry.index);
                if participants.results.has_gap(name, Scenario::Pairs, tasks) {
                    continue;
                }
                match in_time(time, pairs(&entry.locks, tasks, time)).await {
                    // The first round warms up.
                    Ok(_) if round == 0 => {}
                    Ok((times, rate)) => {
                        let results = &mut participants.results;
                        let scenario = Scenario::Pairs;
                        results.times(name, scenario, tasks, Metric::PairLatency, &times);
                        results.number(name, scenario, tasks, Metric::PairsPerSecond, rate);
                    }
                    Err(error) => participants
                        .results
                        .fail(name, Scenario::Pairs, tasks, error)?,
                }
            }
        }
        close(entries).await;
    }
    Ok(())
}

/// Returns the time of each acquire/release cycle, and the number of cycles per second.
async fn pairs(
    locks: &Arc<dyn Locks>,
    tasks: usize,
    time: Duration,
) -> Result<(Histogram<u64>, f64)> {
    let begin = now();
    let end = begin + time.as_nanos() as u64;
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let locks = locks.clone();
        running.spawn(async move {
            let key = format!("pairs/{task}");
            let mut times = histogram();
            let mut before = now();
            loop {
                locks.acquire(&key).await?.release().await?;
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
