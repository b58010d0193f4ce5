//! Tasks contend for one key.

use std::{collections::HashMap, sync::Arc, thread, time::Duration};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};

use super::{Participants, close, in_time};
use crate::{
    Error, Locks, Metric, Result, Scenario,
    clock::now,
    plan::{LONG, SHORT_HOLD},
    record::FLOOR,
    statistics::histogram,
    worker::{Job, Load, Worker},
};

const PROCESSES: usize = 4;

pub(super) async fn in_one_process(participants: &mut Participants<'_>) -> Result<()> {
    const SCENARIO: Scenario = Scenario::Handover;
    for tasks in participants.plan.waiters.clone() {
        let entries = participants.open(SCENARIO, tasks + 1, LONG).await?;
        let teams = entries.iter().map(|entry| Team {
            index: entry.index,
            place: Place::Here(entry.locks.clone()),
        });
        let mut teams: Vec<_> = teams.collect();
        alternate(participants, SCENARIO, &mut teams, tasks, SHORT_HOLD).await?;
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
    let target = participants.target(tasks / PROCESSES + 1, LONG);
    let mut teams = Vec::new();
    for index in participants.able(scenario, tasks) {
        let name = participants.name(index);
        let processes = if name == FLOOR { 1 } else { PROCESSES };
        let mut workers = Vec::new();
        for _ in 0..processes {
            match Worker::start(name, &target).await {
                Ok(worker) => workers.push(worker),
                Err(error) => participants.results.fail(name, scenario, tasks, error)?,
            }
        }
        let place = Place::Workers(workers);
        teams.push(Team { index, place });
    }
    alternate(participants, scenario, &mut teams, tasks, hold).await?;
    for team in teams {
        if let Place::Workers(workers) = team.place {
            for worker in workers {
                worker.end().await;
            }
        }
    }
    Ok(())
}

/// A contender, and where its tasks run.
struct Team {
    index: usize,
    place: Place,
}

enum Place {
    Here(Arc<dyn Locks>),
    Workers(Vec<Worker>),
}

impl Place {
    async fn run(&mut self, load: &Load) -> Result<Vec<Hold>> {
        match self {
            Self::Here(locks) => contend(locks, load).await,
            Self::Workers(workers) => {
                let share = Load {
                    tasks: load.tasks / workers.len(),
                    ..load.clone()
                };
                together(workers, &Job::Contend(share)).await
            }
        }
    }
}

/// Measures every contender in each round, in an order that is reversed each time.
async fn alternate(
    participants: &mut Participants<'_>,
    scenario: Scenario,
    teams: &mut [Team],
    tasks: usize,
    hold: Duration,
) -> Result<()> {
    for round in 0..=participants.contention.rounds {
        teams.reverse();
        for team in teams.iter_mut() {
            let name = participants.name(team.index);
            if participants.results.has_gap(name, scenario, tasks) {
                continue;
            }
            let mut load = Load {
                key: format!("{}/{tasks}/{round}", scenario.name()),
                tasks,
                hold,
                time: participants.contention.round,
            };
            if name == FLOOR {
                // The baseline has no waiters, so a short round of one task shows its cycle.
                load.tasks = 1;
                load.time = participants.plan.round;
            }
            let is_warm_up = round == 0;
            if is_warm_up {
                load.time = Duration::ZERO;
            }
            participants.probe.run_maintenance().await?;
            let before = participants.requests(team.index).await;
            match in_time(load.time, team.place.run(&load)).await {
                Ok(_) if is_warm_up => {}
                Ok(holds) => {
                    let after = participants.requests(team.index).await;
                    let round = Round {
                        length: load.time,
                        holds,
                        requests: before.zip(after).map(|(before, after)| after - before),
                    };
                    note(participants, name, scenario, tasks, &round);
                }
                Err(error) => participants.results.fail(name, scenario, tasks, error)?,
            }
        }
    }
    Ok(())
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
pub(crate) async fn contend(locks: &Arc<dyn Locks>, load: &Load) -> Result<Vec<Hold>> {
    let end = now() + load.time.as_nanos() as u64;
    let hold = load.hold;
    // So that there is a handover even with a slow store.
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
                slept.map_err(|error| Error::failed("a hold", error))?;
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

/// What one contender did in one round.
struct Round {
    length: Duration,
    holds: Vec<Hold>,
    requests: Option<f64>,
}

fn note(
    participants: &mut Participants<'_>,
    name: &'static str,
    scenario: Scenario,
    tasks: usize,
    round: &Round,
) {
    let holds = &round.holds;
    let Some(handovers) = count_handovers(holds, name == FLOOR) else {
        return participants
            .results
            .gap(name, scenario, tasks, "no task got the lock");
    };
    let grants = grants_by_task(holds, round.length);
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
    put(Metric::TurnsPerSecond, total / round.length.as_secs_f64());
    if name != FLOOR {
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
