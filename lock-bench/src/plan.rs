//! The scenarios, with their sizes and durations.

use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A benchmark workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Scenario {
    /// Uncontended acquire/release cycles, with one key per task.
    Pairs,
    /// Reentrant acquisitions of a held lock.
    Reentry,
    /// Handover between tasks of one process that contend for one key.
    Handover,
    /// Handover between four processes that contend for one key.
    HandoverProcesses,
    /// Recovery after a holder is killed while another process waits.
    Death,
    /// The idle cost of holding locks.
    Held,
    /// Many tasks wait for one lock that stays held.
    Waiting,
    /// Many tasks wait, each for a different lock.
    WaitingApart,
    /// Many clients hold one lock each.
    Clients,
    /// Scaling with the number of held locks.
    Growth,
    /// Overload: requests for one lock arrive at a fixed rate and time out after a second.
    Rush,
    /// Acquire/release cycles of readers that share one key.
    Readers,
    /// Acquire/release cycles of tasks that compete for the eight permits of a semaphore, and the use of a larger
    /// one by tasks that hold their permits.
    Semaphore,
    /// Acquiring and releasing 20 free locks at once.
    LockAll,
    /// Cycles and handovers with 1 ms added to each round trip.
    Latency,
    /// Overload: like `rush`, but for 1,000 locks whose popularity follows Zipf's law.
    RushMany,
}

impl Scenario {
    /// All scenarios, in execution order.
    pub const ALL: [Self; 16] = [
        Self::Pairs,
        Self::Reentry,
        Self::Handover,
        Self::HandoverProcesses,
        Self::Death,
        Self::Readers,
        Self::Semaphore,
        Self::LockAll,
        Self::Latency,
        // Idle waiters come after everything that hands a lock over. They cancel many waits at once,
        // which deadlocks etcd's lock API until the server restarts (etcd-io/etcd#13336 and #20716).
        Self::Rush,
        Self::RushMany,
        Self::Held,
        Self::Waiting,
        Self::WaitingApart,
        Self::Clients,
        Self::Growth,
    ];

    /// Returns the scenario's name in the records.
    pub fn name(self) -> &'static str {
        match self {
            Self::Pairs => "pairs",
            Self::Reentry => "reentry",
            Self::Handover => "handover",
            Self::HandoverProcesses => "handover_processes",
            Self::Death => "death",
            Self::Held => "held",
            Self::Waiting => "waiting",
            Self::WaitingApart => "waiting_apart",
            Self::Clients => "clients",
            Self::Growth => "growth",
            Self::Rush => "rush",
            Self::RushMany => "rush_many",
            Self::Readers => "readers",
            Self::Semaphore => "semaphore",
            Self::LockAll => "lock_all",
            Self::Latency => "latency",
        }
    }

    /// Whether other libraries are measured too.
    pub(crate) fn has_peers(self) -> bool {
        self != Self::LockAll
    }

    /// Whether the scenario needs so little CPU time that it can run on all stores concurrently.
    pub(crate) fn is_light(self) -> bool {
        matches!(
            self,
            Self::Held | Self::WaitingApart | Self::Clients | Self::Growth
        )
    }
}

/// The sizes and durations of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The scenarios, in this order.
    pub scenarios: Vec<Scenario>,
    /// The number of measured rounds of cycles, excluding the warm-up.
    pub rounds: usize,
    /// The length of a round.
    pub round: Duration,
    /// The task counts for uncontended cycles, where each task has its own key.
    pub tasks: Vec<usize>,
    /// The task counts for handovers, where all tasks contend for one key.
    pub waiters: Vec<usize>,
    /// The number of tasks that share one key.
    pub sharers: usize,
    /// The number of tasks in four processes that contend for one key.
    pub in_processes: usize,
    /// How many holders are killed at once.
    pub deaths: usize,
    /// The TTL of the holders that are killed.
    pub short: Duration,
    /// The number of idle locks, of idle waiters, and of idle clients. The larger semaphore has a tenth as many permits.
    pub at_rest: usize,
    /// The TTL of idle locks.
    pub rest: Duration,
    /// How long idle locks are measured. A full run uses one TTL, since not every contender renews three times per TTL.
    pub watch_rest: Duration,
    /// The lock counts of [`Scenario::Growth`].
    pub growth: Vec<usize>,
    /// The TTL in [`Scenario::Growth`] and [`Scenario::Clients`].
    pub growing: Duration,
    /// The rates of a rush, in arrivals per second. [`Scenario::RushMany`] adds four times the highest.
    pub arrivals: Vec<usize>,
    /// The timing of the sale at each rate.
    pub sale: Sale,
}

/// The timing of a rush at one rate.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Sale {
    /// The warm-up before sales are counted. It is longer than `wait`, so that the queue reaches its full length.
    pub ramp: Duration,
    /// How long sales are counted.
    pub window: Duration,
    /// How long a buyer waits for the lock.
    pub wait: Duration,
}

impl Sale {
    /// Returns how long to wait for the last buyers to finish.
    pub(crate) fn drain(self) -> Duration {
        self.wait * 2
    }
}

/// The rounds in which tasks contend for one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contention {
    pub(crate) rounds: usize,
    pub(crate) round: Duration,
}

impl Contention {
    /// Uses rounds of at least 5 s. A polling library sleeps for up to 200 ms, so with short rounds its waits and
    /// shares would depend on the length of the round.
    pub(crate) fn full(seconds: u64) -> Self {
        let rounds = 3;
        Self {
            rounds,
            round: Duration::from_secs(seconds.max(15)) / rounds as u32,
        }
    }

    pub(crate) fn smoke() -> Self {
        Self {
            rounds: 1,
            round: Duration::from_millis(60),
        }
    }

    /// Long holds leave less to the store, so their rate is stable sooner.
    pub(crate) fn round_for(self, hold: Duration) -> Duration {
        if hold == LONG_HOLD {
            self.round * 3 / 5
        } else {
            self.round
        }
    }
}

/// How long a contended lock is held.
pub(crate) const SHORT_HOLD: Duration = Duration::from_millis(1);

/// The longer hold time of [`Scenario::Latency`]. It runs with half as many tasks, which distinguishes its records.
pub(crate) const LONG_HOLD: Duration = Duration::from_millis(5);

/// The arrival rate that stands for the reference sale without overload.
pub(crate) const CALM: usize = 0;

/// The TTL for scenarios in which no lease should expire.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(30);

impl Plan {
    /// All scenarios; each figure is measured for at least `seconds`, summed over all rounds.
    pub fn full(seconds: u64) -> Self {
        let rounds = 5;
        Self {
            scenarios: Scenario::ALL.to_vec(),
            rounds,
            round: Duration::from_secs(seconds) / rounds as u32,
            tasks: vec![1, 16, 64],
            waiters: vec![2, 16],
            sharers: 64,
            in_processes: 16,
            deaths: 5,
            short: Duration::from_secs(2),
            at_rest: 1000,
            rest: Duration::from_secs(6),
            watch_rest: Duration::from_secs(6),
            growth: vec![1_000, 100_000],
            growing: Duration::from_secs(30),
            arrivals: vec![1_000, 10_000],
            sale: Sale {
                ramp: Duration::from_secs(2),
                window: Duration::from_secs(seconds.max(3)),
                wait: Duration::from_secs(1),
            },
        }
    }

    /// A smoke test of all scenarios; its figures are not meaningful.
    pub fn smoke() -> Self {
        Self {
            rounds: 1,
            round: Duration::from_millis(60),
            tasks: vec![1, 4],
            waiters: vec![2],
            sharers: 10,
            in_processes: 8,
            deaths: 1,
            at_rest: 20,
            rest: Duration::from_secs(2),
            watch_rest: Duration::from_millis(200),
            growth: vec![10],
            growing: Duration::from_secs(2),
            arrivals: vec![50, 500],
            sale: Sale {
                ramp: Duration::from_millis(150),
                window: Duration::from_millis(100),
                wait: Duration::from_millis(100),
            },
            ..Self::full(1)
        }
    }
}
