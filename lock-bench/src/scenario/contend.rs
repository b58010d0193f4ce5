//! Tasks contend for one key.

use std::{collections::HashMap, sync::Arc, time::Duration};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::{Participants, close, in_time};
use crate::{
    Error, Locks, Metric, Result, Scenario,
    clock::now,
    plan::LONG,
    record::FLOOR,
    statistics::histogram,
    worker::{Job, Worker},
};

const PROCESSES: usize = 4;

pub(super) async fn in_one_process(participants: &mut Participants<'_>) -> Result<()> {
    const SCENARIO: Scenario = Scenario::Handover;
    for tasks in participants.plan.waiters.clone() {
        let entries = participants.open(SCENARIO, tasks + 1, LONG).await?;
        for round in 0..participants.plan.rounds {
            participants.probe.run_maintenance().await?;
            for entry in &entries {
                let name = participants.name(entry.index);
                if participants.results.has_gap(name, SCENARIO, tasks) {
                    continue;
                }
                let key = format!("handover/{tasks}/{round}");
                let before = participants.requests(entry.index).await;
                let holds = contend(
                    &entry.locks,
                    &key,
                    tasks_of(name, tasks),
                    participants.plan.round,
                );
                match in_time(participants.plan.round, holds).await {
                    Ok(holds) => {
                        let after = participants.requests(entry.index).await;
                        let requests = before.zip(after).map(|(before, after)| after - before);
                        note(participants, name, SCENARIO, tasks, &holds, requests);
                    }
                    Err(error) => participants.results.fail(name, SCENARIO, tasks, error)?,
                }
            }
        }
        close(entries).await;
    }
    Ok(())
}

pub(super) async fn in_processes(
    participants: &mut Participants<'_>,
    scenario: Scenario,
) -> Result<()> {
    if !participants.target.kind.is_shared() {
        return Ok(());
    }
    let tasks = participants.plan.in_processes;
    for index in participants.able(scenario, tasks) {
        let name = participants.name(index);
        let processes = if name == FLOOR { 1 } else { PROCESSES };
        let target = participants.target(tasks / PROCESSES + 1, LONG);
        let mut workers = Vec::new();
        for _ in 0..processes {
            match Worker::start(name, &target).await {
                Ok(worker) => workers.push(worker),
                Err(error) => participants.results.fail(name, scenario, tasks, error)?,
            }
        }
        for round in 0..participants.plan.rounds {
            if participants.results.has_gap(name, scenario, tasks) {
                break;
            }
            participants.probe.run_maintenance().await?;
            let job = Job::Contend {
                key: format!("{}/{round}", scenario.name()),
                tasks: tasks_of(name, tasks / PROCESSES),
                time: participants.plan.round,
            };
            let before = participants.requests(index).await;
            match in_time(participants.plan.round, together(&mut workers, &job)).await {
                Ok(holds) => {
                    let after = participants.requests(index).await;
                    let requests = before.zip(after).map(|(before, after)| after - before);
                    note(participants, name, scenario, tasks, &holds, requests);
                }
                Err(error) => participants.results.fail(name, scenario, tasks, error)?,
            }
        }
        for worker in workers {
            worker.end().await;
        }
    }
    Ok(())
}

/// The baseline has no waiters, so a single task shows the best that is possible.
fn tasks_of(name: &str, tasks: usize) -> usize {
    if name == FLOOR { 1 } else { tasks }
}

async fn together(workers: &mut [Worker], job: &Job) -> Result<Vec<Hold>> {
    for worker in workers.iter_mut() {
        worker.ask(job).await?;
    }
    let mut all = Vec::new();
    for (process, worker) in workers.iter_mut().enumerate() {
        let mut holds: Vec<Hold> = worker.answer().await?;
        for hold in &mut holds {
            hold.task += process * 1_000_000;
        }
        all.extend(holds);
    }
    Ok(all)
}

/// One time that a task held the lock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Hold {
    task: usize,
    /// On the machine's clock, in nanoseconds.
    asked: u64,
    granted: u64,
    /// Just before the release was sent.
    released: u64,
}

/// Tasks take the lock of one key in turns, for a while.
pub(crate) async fn contend(
    locks: &Arc<dyn Locks>,
    key: &str,
    tasks: usize,
    time: Duration,
) -> Result<Vec<Hold>> {
    let end = now() + time.as_nanos() as u64;
    // So that there is a handover even with a slow store.
    let min_holds = if tasks == 1 { 2 } else { 1 };
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let (locks, key) = (locks.clone(), key.to_owned());
        running.spawn(async move {
            let mut holds = Vec::new();
            while holds.len() < min_holds || now() < end {
                let asked = now();
                let held = locks.acquire(&key).await?;
                let granted = now();
                let released = now();
                held.release().await?;
                holds.push(Hold {
                    task,
                    asked,
                    granted,
                    released,
                });
            }
            Ok::<_, Error>(holds)
        });
    }
    let mut all = Vec::new();
    while let Some(holds) = running.join_next().await {
        all.extend(holds.map_err(|error| Error::failed("a task", error))??);
    }
    Ok(all)
}

fn note(
    participants: &mut Participants<'_>,
    name: &'static str,
    scenario: Scenario,
    tasks: usize,
    holds: &[Hold],
    requests: Option<f64>,
) {
    let Some(handovers) = count_handovers(holds, name == FLOOR) else {
        return participants
            .results
            .gap(name, scenario, tasks, "no task got the lock");
    };
    let round = participants.plan.round;
    let grants = grants_by_task(holds, round);
    let total = f64::from(grants.iter().sum::<u32>());
    let mut put = |metric, value| {
        participants
            .results
            .number(name, scenario, tasks, metric, value)
    };
    put(
        Metric::HandoversPerSecond,
        handovers.count as f64 / handovers.seconds,
    );
    put(Metric::TurnsPerSecond, total / round.as_secs_f64());
    if name != FLOOR {
        let fewest = f64::from(grants.iter().copied().min().unwrap_or(0));
        put(
            Metric::SmallestShare,
            100.0 * fewest * grants.len() as f64 / total,
        );
        let waits = holds.iter().map(|hold| hold.granted - hold.asked);
        put(Metric::LongestWait, waits.max().unwrap_or(0) as f64 / 1e6);
    }
    if let Some(requests) = requests
        && handovers.count > 0
    {
        put(
            Metric::RequestsPerHandover,
            requests / handovers.count as f64,
        );
    }
    let metric = Metric::HandoverLatency;
    participants
        .results
        .times(name, scenario, tasks, metric, &handovers.times);
}

/// The number of grants to each task within `round` after the first. Later ones would understate a library that
/// polls, whose last tasks sleep while the lock is free.
fn grants_by_task(holds: &[Hold], round: Duration) -> Vec<u32> {
    let first = holds.iter().map(|hold| hold.granted).min().unwrap_or(0);
    let mut grants = HashMap::<_, u32>::new();
    for hold in holds {
        let is_in_round = u128::from(hold.granted - first) < round.as_nanos();
        *grants.entry(hold.task).or_default() += u32::from(is_in_round);
    }
    grants.into_values().collect()
}

/// The handovers of a round.
struct Handovers {
    count: usize,
    seconds: f64,
    times: Histogram<u64>,
}

/// Counts the handovers: grants after another task had the lock, or with `single_task` after any task.
fn count_handovers(holds: &[Hold], single_task: bool) -> Option<Handovers> {
    let mut holds = holds.to_vec();
    holds.sort_by_key(|hold| hold.granted);
    let (first, last) = (holds.first()?, holds.last()?);
    let seconds = (last.released - first.granted).max(1) as f64 / 1e9;
    let mut times = histogram();
    let mut count = 0;
    for two in holds.windows(2) {
        if single_task || two[0].task != two[1].task {
            count += 1;
            times.saturating_record(two[1].granted.saturating_sub(two[0].released).max(1));
        }
    }
    Some(Handovers {
        count,
        seconds,
        times,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::percentile;

    fn hold(task: usize, granted: u64, released: u64) -> Hold {
        Hold {
            task,
            asked: 0,
            granted,
            released,
        }
    }

    #[test]
    fn a_task_that_is_served_only_after_the_round_has_no_grants() {
        let holds = [hold(1, 10, 20), hold(1, 109, 110), hold(2, 110, 120)];
        let mut grants = grants_by_task(&holds, Duration::from_nanos(100));
        grants.sort_unstable();
        assert_eq!(grants, [0, 2]);
    }

    #[test]
    fn a_grant_to_the_same_task_is_no_handover() {
        let holds = [
            hold(2, 1_500_000, 2_000_000_000),
            hold(1, 0, 100_000),
            hold(1, 200_000, 500_000),
        ];
        let two = count_handovers(&holds, false).expect("holds");
        assert_eq!((two.count, two.seconds), (1, 2.0));
        let latency = percentile(&two.times, 0.5).expect("one time");
        assert!((latency / 1e6 - 1.0).abs() < 2e-3, "{latency}");
        assert_eq!(count_handovers(&holds, true).expect("holds").count, 2);
        assert!(count_handovers(&[], false).is_none());
    }
}
