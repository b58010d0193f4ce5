//! Measures idle locks and waiters.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Mutex,
    task::{JoinHandle, JoinSet},
    time::Instant,
};

use super::{Participants, in_time};
use crate::{
    Error, Held, Locks, Metric, Result, Scenario, Target, clock,
    contender::Contender,
    record::FLOOR,
    worker::{Job, Size, Worker},
};

/// How many requests of a client are in flight at once.
const AT_ONCE: usize = 256;

/// How many clients connect at once. With more, some give up before they are served.
const CONNECTING: usize = 8;

pub(super) async fn held(participants: &mut Participants<'_>) -> Result<()> {
    let locks = participants.plan.at_rest;
    let size = Size {
        clients: 1,
        locks,
        waiters: 0,
    };
    for index in participants.able(Scenario::Held, locks) {
        rest(participants, Scenario::Held, index, size).await?;
    }
    Ok(())
}

pub(super) async fn waiting(participants: &mut Participants<'_>) -> Result<()> {
    let waiters = participants.plan.at_rest;
    let size = Size {
        clients: 1,
        locks: 1,
        waiters,
    };
    for index in participants.able(Scenario::Waiting, waiters) {
        // The baseline has no waiters.
        if participants.name(index) != FLOOR {
            rest(participants, Scenario::Waiting, index, size).await?;
        }
    }
    Ok(())
}

pub(super) async fn waiting_apart(participants: &mut Participants<'_>) -> Result<()> {
    let size = Size {
        clients: 1,
        locks: participants.plan.at_rest,
        waiters: participants.plan.at_rest,
    };
    ours(participants, Scenario::WaitingApart, size).await
}

pub(super) async fn clients(participants: &mut Participants<'_>) -> Result<()> {
    if !participants.target.kind.has_server() {
        return Ok(());
    }
    let size = Size {
        clients: participants.plan.at_rest,
        locks: participants.plan.at_rest,
        waiters: 0,
    };
    let _exclusive = EXCLUSIVE.lock().await;
    ours(participants, Scenario::Clients, size).await
}

pub(super) async fn growth(participants: &mut Participants<'_>) -> Result<()> {
    for locks in participants.plan.growth.clone() {
        let size = Size {
            clients: 1,
            locks,
            waiters: 0,
        };
        let _exclusive = if locks > LIGHT {
            Some(EXCLUSIVE.lock().await)
        } else {
            None
        };
        ours(participants, Scenario::Growth, size).await?;
    }
    Ok(())
}

/// More locks keep a processor busy, as do many clients, so they run on one store after the other.
const LIGHT: usize = 10_000;
static EXCLUSIVE: Mutex<()> = Mutex::const_new(());

/// Measures only distlock.
async fn ours(participants: &mut Participants<'_>, scenario: Scenario, size: Size) -> Result<()> {
    for index in 0..participants.contenders.len() {
        if participants.name(index) == "distlock" {
            rest(participants, scenario, index, size).await?;
        }
    }
    Ok(())
}

/// Measures in a separate process, whose memory and CPU time are only for the locks.
async fn rest(
    participants: &mut Participants<'_>,
    scenario: Scenario,
    index: usize,
    size: Size,
) -> Result<()> {
    let name = participants.name(index);
    let plan = participants.plan;
    let (ttl, time) = match scenario {
        // Each lock is renewed once.
        Scenario::Growth | Scenario::Clients => (plan.growing, plan.growing / 3),
        _ => (plan.rest, plan.watch_rest),
    };
    let tasks = size.locks.max(size.waiters);
    let target = participants.target(size.locks + size.waiters, ttl);
    // More locks take longer to acquire, and more clients to connect.
    let limit = time + ttl / 2 + Duration::from_millis(2) * tasks as u32;
    let limit = limit + Duration::from_millis(50) * size.clients as u32;
    let measured = async {
        let mut worker = Worker::start(name, &target).await?;
        let job = Job::Rest { size, time };
        worker.ask(&job).await?;
        // All locks are held, and all waiters wait.
        worker.answer::<()>().await?;
        let before = participants.requests(index).await;
        let rest: Rest = worker.answer().await?;
        let after = participants.requests(index).await;
        worker.end().await;
        Ok::<_, Error>((rest, before.zip(after)))
    };
    match in_time(limit, measured).await {
        Ok((rest, counts)) => {
            let requests = counts.map(|(before, after)| (after - before) / rest.seconds);
            let mut figures = match scenario {
                Scenario::Growth => rest.of_each(tasks, ttl),
                _ => rest.of_all(),
            };
            figures.push((Metric::RequestsPerSecond, requests));
            for (metric, value) in figures {
                if let Some(value) = value {
                    let results = &mut participants.results;
                    results.number(name, scenario, tasks, metric, value);
                }
            }
            Ok(())
        }
        Err(error) => participants.results.fail(name, scenario, tasks, error),
    }
}

/// What idle locks cost.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Rest {
    pub(crate) seconds: f64,
    /// In seconds.
    cpu: f64,
    /// Additional bytes for the locks.
    memory: Option<f64>,
    /// Additional connections for the contender.
    connections: Option<f64>,
}

impl Rest {
    fn of_all(&self) -> Vec<(Metric, Option<f64>)> {
        vec![
            (Metric::Connections, self.connections),
            (Metric::ClientCpu, Some(self.cpu * 1e3 / self.seconds)),
            (
                Metric::ClientMemory,
                self.memory.map(|bytes| bytes / 1024.0),
            ),
        ]
    }

    fn of_each(&self, locks: usize, ttl: Duration) -> Vec<(Metric, Option<f64>)> {
        let cpu = self.cpu * 1e6 * ttl.as_secs_f64() / 3.0 / self.seconds;
        let each = |all: f64| all / locks as f64;
        vec![
            (Metric::CpuPerRenewal, Some(each(cpu))),
            (Metric::MemoryPerLock, self.memory.map(each)),
        ]
    }
}

/// Idle locks and waiters.
pub(crate) struct AtRest {
    clients: Vec<Arc<dyn Locks>>,
    held: Vec<Box<dyn Held>>,
    renewing: JoinHandle<()>,
    waiting: JoinSet<Result<()>>,
    memory: Option<u64>,
    connections: Option<usize>,
}

impl AtRest {
    /// Acquires the locks, and lets waiters queue for the first of them.
    pub(crate) async fn new(
        contender: &dyn Contender,
        target: &Target,
        size: Size,
    ) -> Result<Self> {
        let connections = clock::connections();
        let open = contender.open(target).await?;
        // The first lock also creates what all locks share.
        open.acquire("first").await?.release().await?;
        let memory = clock::memory();
        let keys: Vec<String> = (0..size.locks).map(|lock| format!("rest/{lock}")).collect();
        let share = |client| keys.iter().skip(client).step_by(size.clients);
        let mut held = acquire_all(&open, share(0)).await?;
        let mut clients = vec![open];
        // Each acquires as soon as it is connected.
        let others = stream::iter(1..size.clients).map(async |client| {
            let open = contender.open(target).await?;
            let held = acquire_all(&open, share(client)).await?;
            Ok::<_, Error>((open, held))
        });
        let others: Vec<_> = others.buffer_unordered(CONNECTING).try_collect().await?;
        for (open, locks) in others {
            clients.push(open);
            held.extend(locks);
        }
        let pause = target.ttl / 3;
        let renewing = tokio::spawn(renew_all(clients[0].clone(), keys.clone(), pause));
        let mut waiting = JoinSet::new();
        for waiter in 0..size.waiters {
            let open = clients[0].clone();
            let key = keys[waiter % keys.len()].clone();
            waiting.spawn(async move { open.acquire(&key).await.map(drop) });
        }
        if size.waiters > 0 {
            // Not every contender shows whether all waiters are in the queue.
            tokio::time::sleep(pause).await;
        }
        if size.waiters > size.locks {
            // distlock paces a burst beyond 64 waiters: its queue doubles each second.
            let pacing = (size.waiters as f64 / 64.0).log2().max(0.0);
            tokio::time::sleep(Duration::from_secs_f64(pacing)).await;
        }
        if size.locks > 1 {
            // Renewals come in waves: in the middle of what is measured, not at its edge.
            tokio::time::sleep(pause / 2).await;
        }
        Ok(Self {
            clients,
            held,
            renewing,
            waiting,
            memory,
            connections,
        })
    }

    /// Measures them for a while.
    pub(crate) async fn watch(&mut self, time: Duration) -> Result<Rest> {
        let (begin, cpu) = (clock::now(), clock::cpu());
        tokio::time::sleep(time).await;
        let rest = Rest {
            seconds: (clock::now() - begin) as f64 / 1e9,
            cpu: (clock::cpu() - cpu).as_secs_f64(),
            memory: grown(self.memory, clock::memory()),
            connections: self
                .connections
                .zip(clock::connections())
                .map(|(before, after)| after.saturating_sub(before) as f64),
        };
        let lost = self.held.iter().filter(|held| !held.is_held()).count();
        if lost > 0 {
            return Err(Error::failed("a holder", format!("it lost {lost} locks")));
        }
        if let Some(ended) = self.waiting.try_join_next() {
            let error = match ended {
                Ok(Ok(())) => "it was granted a lock that is held".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            return Err(Error::failed("a waiter", error));
        }
        Ok(rest)
    }

    /// Releases everything.
    pub(crate) async fn end(mut self) {
        self.renewing.abort();
        self.waiting.shutdown().await;
        let released = stream::iter(self.held).map(|held| held.release());
        let released = released.buffer_unordered(AT_ONCE);
        // With very many locks, some leases expire before they are released.
        released.collect::<Vec<Result<()>>>().await;
        let closed = stream::iter(&self.clients).map(|client| client.close());
        closed.buffer_unordered(AT_ONCE).collect::<()>().await;
    }
}

async fn acquire_all(
    open: &Arc<dyn Locks>,
    keys: impl Iterator<Item = &String>,
) -> Result<Vec<Box<dyn Held>>> {
    let acquired = keys.map(|key| open.acquire(key));
    let acquired = stream::iter(acquired).buffer_unordered(AT_ONCE);
    acquired.try_collect().await
}

/// Renews the locks of a contender that leaves this to its users.
async fn renew_all(open: Arc<dyn Locks>, keys: Vec<String>, pause: Duration) {
    let mut interval = tokio::time::interval_at(Instant::now() + pause, pause);
    loop {
        interval.tick().await;
        let renewals = stream::iter(keys.clone()).map(|key| {
            let open = open.clone();
            async move { open.renew(&key).await }
        });
        let answers: Vec<_> = renewals.buffer_unordered(AT_ONCE).collect().await;
        if answers.iter().any(Option::is_none) {
            return;
        }
    }
}

fn grown(before: Option<u64>, after: Option<u64>) -> Option<f64> {
    let (before, after) = (before?, after?);
    Some(after.saturating_sub(before) as f64)
}
