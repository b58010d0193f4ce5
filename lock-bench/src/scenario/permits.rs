//! How well a semaphore with a queue uses its permits, when its holders do real work.

use std::{sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{Participants, with_timeout};
use crate::{
    Contender, Error, Locks, Metric, Result, Scenario, Target,
    plan::LONG_TTL,
    record::{BASELINE, MUTEX},
};

const CLIENTS: usize = 4;

/// The mean hold time is this fraction of a round, which makes 100 ms in a full run.
const HOLDS_PER_ROUND: u32 = 50;

/// Twice as many tasks as permits compete. A full run has 100 permits.
pub(super) async fn run(participants: &mut Participants<'_>) -> Result<()> {
    let (scenario, round) = (Scenario::Semaphore, participants.contention.round);
    let permits = (participants.plan.at_rest / 10).max(1);
    let tasks = 2 * permits;
    let mut indexes = participants.eligible(scenario, tasks);
    // These have no permits.
    indexes.retain(|index| ![BASELINE, MUTEX].contains(&participants.name(*index)));
    let target = participants.target(tasks, LONG_TTL);
    for _ in 0..participants.contention.rounds {
        indexes.reverse();
        for &index in &indexes {
            participants.probe.run_maintenance().await?;
            let contender = &*participants.contenders[index];
            let share = with_timeout(2 * round, measure(contender, &target, permits, round)).await;
            let (name, results) = (contender.name(), &mut participants.results);
            match share {
                Ok(share) => {
                    results.record_value(name, scenario, tasks, Metric::PermitsInUse, share)
                }
                Err(error) => results.fail(name, scenario, tasks, error)?,
            }
        }
    }
    Ok(())
}

/// Returns the percentage of the permits in use during `round`, which follows a warm-up.
async fn measure(
    contender: &dyn Contender,
    target: &Target,
    permits: usize,
    round: Duration,
) -> Result<f64> {
    let clients = try_join_all((0..CLIENTS).map(|_| contender.open(target))).await?;
    let begin = Instant::now() + round / 5;
    let mut running = JoinSet::new();
    for task in 0..target.size {
        let locks = clients[task % CLIENTS].clone();
        running.spawn(work(locks, task as u32, permits as u32, begin, round));
    }
    let mut held = Duration::ZERO;
    while let Some(time) = running.join_next().await {
        held += time.map_err(|error| Error::failed("benchmark task", error))??;
    }
    for client in clients {
        client.close().await;
    }
    Ok(100.0 * held.div_duration_f64(round) / permits as f64)
}

/// Takes permits until the round is over, and returns for how much of it this task has held one.
async fn work(
    locks: Arc<dyn Locks>,
    task: u32,
    permits: u32,
    begin: Instant,
    round: Duration,
) -> Result<Duration> {
    let (end, mut held, mut turn) = (begin + round, Duration::ZERO, task);
    while Instant::now() < end {
        let permit = locks.acquire_shared("permits", Some(permits)).await?;
        let granted = Instant::now();
        // Holds vary by half, so that the tasks do not release in step.
        turn += 7;
        sleep(round / HOLDS_PER_ROUND * (10 + turn % 20) / 20).await;
        held += Instant::now().min(end) - granted.max(begin);
        permit.release().await?;
    }
    Ok(held)
}
