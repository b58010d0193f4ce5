//! A figure of the report.

use serde::{Deserialize, Serialize};

use crate::{Kind, Scenario};

/// What a figure measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    /// From the request for a free lock to the end of its release, in µs.
    PairLatency,
    /// Acquisitions and releases per second, of all tasks together.
    PairsPerSecond,
    /// From a reentrant acquire to the end of its release, in µs.
    ReentryLatency,
    /// From just before a release to the grant to another task, in µs.
    HandoverLatency,
    /// How often per second the lock gets another holder.
    HandoversPerSecond,
    /// How often per second it is granted, also to the same task again.
    TurnsPerSecond,
    /// Requests that the store answered for each change of the holder.
    RequestsPerHandover,
    /// From the death of a holder to the next grant, in ms.
    DeathToGrant,
    /// Requests that the store answered per second.
    RequestsPerSecond,
    /// Connections of the client.
    Connections,
    /// CPU time of the client per second, in ms.
    ClientCpu,
    /// Additional memory of the client for the locks, in KiB.
    ClientMemory,
    /// CPU time of the client for each lock and third of its lease, in µs.
    CpuPerRenewal,
    /// Memory of the client for each lock, in bytes.
    MemoryPerLock,
    /// Buyers who got the lock and did their work, per second.
    SalesPerSecond,
    /// The longest time from a call to its grant or refusal, in ms.
    LongestWait,
    /// Buyers who got an error other than a timeout, in percent.
    FailedBuyers,
    /// What the relay adds to a round trip, in µs.
    AddedDelay,
    /// The grants of the task that got the fewest, in percent of the mean.
    SmallestShare,
    /// The time of a cycle on a slow network, in round trips.
    RoundTrips,
}

impl Metric {
    /// The unit of its figures.
    pub fn unit(self) -> &'static str {
        match self {
            Self::PairLatency | Self::ReentryLatency | Self::HandoverLatency => "us",
            Self::PairsPerSecond
            | Self::HandoversPerSecond
            | Self::TurnsPerSecond
            | Self::RequestsPerSecond
            | Self::SalesPerSecond => "1/s",
            Self::RequestsPerHandover | Self::Connections | Self::RoundTrips => "1",
            Self::DeathToGrant | Self::LongestWait => "ms",
            Self::FailedBuyers | Self::SmallestShare => "%",
            Self::ClientCpu => "ms/s",
            Self::ClientMemory => "KiB",
            Self::CpuPerRenewal | Self::AddedDelay => "us",
            Self::MemoryPerLock => "B",
        }
    }

    /// Its name in the records.
    pub fn name(self) -> &'static str {
        match self {
            Self::PairLatency => "pair_latency",
            Self::PairsPerSecond => "pairs_per_second",
            Self::ReentryLatency => "reentry_latency",
            Self::HandoverLatency => "handover_latency",
            Self::HandoversPerSecond => "handovers_per_second",
            Self::TurnsPerSecond => "turns_per_second",
            Self::RequestsPerHandover => "requests_per_handover",
            Self::DeathToGrant => "death_to_grant",
            Self::RequestsPerSecond => "requests_per_second",
            Self::Connections => "connections",
            Self::ClientCpu => "client_cpu",
            Self::ClientMemory => "client_memory",
            Self::CpuPerRenewal => "cpu_per_renewal",
            Self::MemoryPerLock => "memory_per_lock",
            Self::SalesPerSecond => "sales_per_second",
            Self::LongestWait => "longest_wait",
            Self::FailedBuyers => "failed_buyers",
            Self::AddedDelay => "added_delay",
            Self::SmallestShare => "smallest_share",
            Self::RoundTrips => "round_trips",
        }
    }
}

/// A figure of one contender, and how it compares with the baseline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The store.
    pub store: Kind,
    /// `distlock`, `floor` for the baseline, or the name of another library.
    pub contender: String,
    /// The scenario.
    pub scenario: Scenario,
    /// The number of tasks, waiters or held locks, depending on the scenario. In a rush, the arrivals per second,
    /// or 0 for the calm sale.
    pub tasks: usize,
    /// What the figure measures.
    pub metric: Metric,
    /// Its unit.
    pub unit: String,
    /// The median of the rounds; for times, of their medians.
    pub median: f64,
    /// For times, the median of the rounds' 99th percentiles.
    pub p99: Option<f64>,
    /// The number of rounds.
    pub rounds: usize,
    /// The median divided by the baseline's, if that exists and is not zero.
    pub ratio: Option<f64>,
    /// The median of the ratios to distlock in the same round. It is more exact than the ratio of the medians,
    /// since the machine's speed changes between rounds.
    pub to_distlock: Option<f64>,
    /// The smallest value of a round.
    pub low: f64,
    /// The largest value of a round.
    pub high: f64,
}

/// Sets the ratio of each record to the baseline's.
pub(crate) fn compare(records: &mut [Record]) {
    let floors: Vec<Record> = records
        .iter()
        .filter(|record| record.contender == FLOOR)
        .cloned()
        .collect();
    for record in records {
        let of = |floor: &&Record| {
            (floor.store, floor.scenario, floor.tasks, floor.metric)
                == (record.store, record.scenario, record.tasks, record.metric)
        };
        record.ratio = floors
            .iter()
            .find(of)
            .map(|floor| record.median / floor.median)
            .filter(|ratio| ratio.is_finite());
    }
}

/// The name of the baseline.
pub(crate) const FLOOR: &str = "floor";

/// The name of distlock on Postgres with `synchronous_commit = off`.
pub(crate) const ASYNC_COMMIT: &str = "distlock-async-commit";

/// The name of distlock with a mutex in place of the semaphore.
pub(crate) const MUTEX: &str = "distlock-mutex";

/// The name of distlock in a flash sale over many clients.
pub(crate) const MANY_CLIENTS: &str = "distlock-many-clients";

/// Whether a contender is distlock, with any settings.
pub(crate) fn is_ours(name: &str) -> bool {
    ["distlock", ASYNC_COMMIT, MUTEX, MANY_CLIENTS].contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(contender: &str, tasks: usize, median: f64) -> Record {
        Record {
            store: Kind::Redis,
            contender: contender.to_owned(),
            scenario: Scenario::Pairs,
            tasks,
            metric: Metric::PairsPerSecond,
            unit: "1/s".to_owned(),
            median,
            p99: None,
            rounds: 5,
            ratio: None,
            to_distlock: None,
            low: median,
            high: median,
        }
    }

    #[test]
    fn a_ratio_needs_its_own_floor() {
        let mut records = [
            record("floor", 1, 200.0),
            record("distlock", 1, 100.0),
            record("distlock", 2, 100.0),
            record("floor", 3, 0.0),
            record("distlock", 3, 100.0),
        ];
        compare(&mut records);
        let ratios = records.map(|record| record.ratio);
        assert_eq!(ratios, [Some(1.0), Some(0.5), None, None, None]);
    }

    #[test]
    fn names_are_those_of_the_json() {
        for metric in [
            Metric::PairLatency,
            Metric::CpuPerRenewal,
            Metric::DeathToGrant,
            Metric::SalesPerSecond,
            Metric::LongestWait,
            Metric::FailedBuyers,
            Metric::AddedDelay,
            Metric::SmallestShare,
            Metric::RoundTrips,
        ] {
            assert_eq!(serde_json::json!(metric), metric.name());
        }
        for scenario in Scenario::ALL {
            assert_eq!(serde_json::json!(scenario), scenario.name());
        }
    }
}
