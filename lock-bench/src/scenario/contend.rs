//! Tasks contend for one key.

use std::{collections::HashMap, sync::Arc, thread, time::Duration};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};

use super::{Participants, close, with_timeout};
use crate::{
    Error, Locks, Metric, Result, Scenario,
    clock::now,
    plan::{LONG_TTL, SHORT_HOLD},
    record::BASELINE,
    statistics::histogram,
    worker::{Job, Load, Worker},
};

const PROCESSES: usize = 4;

pub(super) async fn in_one_process(participants: &mut Participants<'_>) -> Result<()> {
    const SCENARIO: Scenario = Scenario::Handover;
    for tasks in participants.plan.waiters.clone() {
        let entries = participants.open(SCENARIO, tasks + 1, LONG_TTL).await?;
        let groups = entries.iter().map(|entry| TaskGroup {
            index: entry.index,
            runner: Runner::InProcess(entry.locks.clone()),
        });
        let mut groups: Vec<_> = groups.collect();
        run_rounds(participants, SCENARIO, &mut groups, tasks, SHORT_HOLD).await?;
        close(entries).await;
    }
    Ok(())
}

pub(super) async fn in_processes(
    participants: &mut Participants<'_>,
    scenario: Scenario,
    tasks: usize,
    hold: Duration,
) -> Result<()> {
    if !participants.target.kind.is_shared() {
        return Ok(());
    }
    let target = participants.target(tasks / PROCESSES + 1, LONG_TTL);
    let mut groups = Vec::new();
    for index in participants.eligible(scenario, tasks) {
        let name = participants.name(index);
        let processes = if name == BASELINE { 1 } else { PROCESSES };
        let mut workers = Vec::new();
        for _ in 0..processes {
            match Worker::start(name, &target).await {
                Ok(worker) => workers.push(worker),
                Err(error) => participants.results.fail(name, scenario, tasks, error)?,
            }
        }
        let runner = Runner::Workers(workers);
        groups.push(TaskGroup { index, runner });
    }
    run_rounds(participants, scenario, &mut groups, tasks, hold).await?;
    for group in groups {
        if let Runner::Workers(workers) = group.runner {
            for worker in workers {
                worker.shut_down().await;
            }
        }
    }
    Ok(())
}

/// A contender, and where its tasks run.
struct TaskGroup {
    index: usize,
    runner: Runner,
}

enum Runner {
    InProcess(Arc<dyn Locks>),
    Workers(Vec<Worker>),
}

impl Runner {
    async fn run(&mut self, load: &Load) -> Result<Vec<Hold>> {
        match self {
            Self::InProcess(locks) => contend(locks, load).await,
            Self::Workers(workers) => {
                let share = Load {
                    tasks: load.tasks / workers.len(),
                    ..load.clone()
                };
                run_on_workers(workers, &Job::Contend(share)).await
            }
        }
    }
}

/// Measures every contender in each round, in an order that is reversed each time.
async fn run_rounds(
    participants: &mut Participants<'_>,
    scenario: Scenario,
    groups: &mut [TaskGroup],
    tasks: usize,
    hold: Duration,
) -> Result<()> {
    for round in 0..=participants.contention.rounds {
        participants.turn.pass().await;
        groups.reverse();
        for group in groups.iter_mut() {
            let name = participants.name(group.index);
            if participants.results.has_gap(name, scenario, tasks) {
                continue;
            }
            let mut load = Load {
                key: format!("{}/{tasks}/{round}", scenario.name()),
                tasks,
                hold,
                time: participants.contention.round_for(hold),
            };
            if name == BASELINE {
                // The baseline cannot wait, so measure the cycle of a single task in a short round.
                load.tasks = 1;
                load.time = participants.plan.round;
            }
            let is_warm_up = round == 0;
            if is_warm_up {
                load.time = Duration::ZERO;
            }
            participants.probe.run_maintenance().await?;
            let before = participants.requests(group.index).await;
            match with_timeout(load.time, group.runner.run(&load)).await {
                Ok(_) if is_warm_up => {}
                Ok(holds) => {
                    let after = participants.requests(group.index).await;
                    let round = Round {
                        length: load.time,
                        holds,
                        requests: before.zip(after).map(|(before, after)| after - before),
                    };
                    record_round(participants, name, scenario, tasks, &round);
                }
                Err(error) => participants.results.fail(name, scenario, tasks, error)?,
            }
        }
    }
    Ok(())
}

async fn run_on_workers(workers: &mut [Worker], job: &Job) -> Result<Vec<Hold>> {
    for worker in workers.iter_mut() {
        worker.send_job(job).await?;
    }
    let mut all = Vec::new();
    for (process, worker) in workers.iter_mut().enumerate() {
        let mut holds: Vec<Hold> = worker.read_reply().await?;
        for hold in &mut holds {
            hold.task += process * 1_000_000;
        }
        all.extend(holds);
    }
    Ok(all)
}

/// The timestamps of one acquire/release cycle.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Hold {
    task: usize,
    /// When the lock was requested. All times are nanoseconds on the machine's monotonic clock.
    asked: u64,
    granted: u64,
    /// Just before the release was sent.
    released: u64,
}

/// Runs tasks that repeatedly acquire one lock for `load.time`.
pub(crate) async fn contend(locks: &Arc<dyn Locks>, load: &Load) -> Result<Vec<Hold>> {
    let end = now() + load.time.as_nanos() as u64;
    let hold = load.hold;
    // Ensure at least one handover, even on a slow store.
    let min_holds = if load.tasks == 1 { 2 } else { 1 };
    let mut running = JoinSet::new();
    for task in 0..load.tasks {
        let (locks, key) = (locks.clone(), load.key.clone());
        running.spawn(async move {
            let mut holds = Vec::new();
            while holds.len() < min_holds || now() < end {
                let asked = now();
                let held = locks.acquire(&key).await?;
                let granted = now();
                // tokio's timers would add up to a millisecond.
                let slept = spawn_blocking(move || thread::sleep(hold)).await;
                slept.map_err(|error| Error::failed("sleep task", error))?;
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
        all.extend(holds.map_err(|error| Error::failed("benchmark task", error))??);
    }
    Ok(all)
}

/// The results of one contender in one round.
struct Round {
    length: Duration,
    holds: Vec<Hold>,
    requests: Option<f64>,
}

fn record_round(
    participants: &mut Participants<'_>,
    name: &'static str,
    scenario: Scenario,
    tasks: usize,
    round: &Round,
) {
    let holds = &round.holds;
    let Some(handovers) = count_handovers(holds, name == BASELINE) else {
        return participants
            .results
            .record_gap(name, scenario, tasks, "no task got the lock");
    };
    let grants = grants_by_task(holds, round.length);
    let total = f64::from(grants.iter().sum::<u32>());
    let mut put = |metric, value| {
        participants
            .results
            .record_value(name, scenario, tasks, metric, value)
    };
    put(
        Metric::HandoversPerSecond,
        handovers.count as f64 / handovers.seconds,
    );
    put(Metric::TurnsPerSecond, total / round.length.as_secs_f64());
    if name != BASELINE {
        let fewest = f64::from(grants.iter().copied().min().unwrap_or(0));
        put(
            Metric::SmallestShare,
            100.0 * fewest * grants.len() as f64 / total,
        );
        let waits = holds.iter().map(|hold| hold.granted - hold.asked);
        put(Metric::LongestWait, waits.max().unwrap_or(0) as f64 / 1e6);
    }
    if let Some(requests) = round.requests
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
        .record_times(name, scenario, tasks, metric, &handovers.times);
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

/// Counts the grants that follow another task's hold. With `single_task`, every grant after the first counts.
fn count_handovers(holds: &[Hold], single_task: bool) -> Option<Handovers> {
    let mut holds = holds.to_vec();
    holds.sort_by_key(|hold| hold.granted);
    let (first, last) = (holds.first()?, holds.last()?);
    let seconds = (last.released - first.granted).max(1) as f64 / 1e9;
    let mut times = histogram();
    let mut count = 0;
    for pair in holds.windows(2) {
        if single_task || pair[0].task != pair[1].task {
            count += 1;
            times.saturating_record(pair[1].granted.saturating_sub(pair[0].released).max(1));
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
    fn grants_by_task_ignores_grants_after_round() {
        let holds = [hold(1, 10, 20), hold(1, 109, 110), hold(2, 110, 120)];
        let mut grants = grants_by_task(&holds, Duration::from_nanos(100));
        grants.sort_unstable();
        assert_eq!(grants, [0, 2]);
    }

    #[test]
    fn count_handovers_ignores_grants_to_same_task() {
        let holds = [
            hold(2, 1_500_000, 2_000_000_000),
            hold(1, 0, 100_000),
            hold(1, 200_000, 500_000),
        ];
        let handovers = count_handovers(&holds, false).expect("holds");
        assert_eq!((handovers.count, handovers.seconds), (1, 2.0));
        let latency = percentile(&handovers.times, 0.5).expect("one sample");
        assert!((latency / 1e6 - 1.0).abs() < 2e-3, "{latency}");
        assert_eq!(count_handovers(&holds, true).expect("holds").count, 2);
        assert!(count_handovers(&[], false).is_none());
    }
}
