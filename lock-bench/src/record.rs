//! Metrics, and the records that hold their measured values.

use serde::{Deserialize, Serialize};

use crate::{Kind, Scenario};

/// A measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    /// From the request for a free lock to the end of its release, in µs.
    PairLatency,
    /// Acquire/release cycles per second, summed over all tasks.
    PairsPerSecond,
    /// From a reentrant acquire to the end of its release, in µs.
    ReentryLatency,
    /// From just before a release to the grant to another task, in µs.
    HandoverLatency,
    /// Changes of holder per second.
    HandoversPerSecond,
    /// Grants per second, including consecutive grants to the same task.
    TurnsPerSecond,
    /// Store requests per change of holder.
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
    /// CPU time of the client per lock and renewal interval (a third of the TTL), in µs.
    CpuPerRenewal,
    /// Memory of the client for each lock, in bytes.
    MemoryPerLock,
    /// Buyers who got the lock and did their work, per second.
    SalesPerSecond,
    /// The longest time from a call to its grant or refusal, in ms.
    LongestWait,
    /// Buyers who got an error other than a timeout, in percent.
    FailedBuyers,
    /// The delay that the relay adds to a round trip, in µs.
    AddedDelay,
    /// The grants of the task that got the fewest, in percent of the mean.
    SmallestShare,
    /// The time of a cycle on a slow network, in round trips.
    RoundTrips,
    /// The share of a semaphore's permits that are in use while tasks wait for them, in percent.
    PermitsInUse,
}

impl Metric {
    /// Returns the metric's unit.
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
            Self::FailedBuyers | Self::SmallestShare | Self::PermitsInUse => "%",
            Self::ClientCpu => "ms/s",
            Self::ClientMemory => "KiB",
            Self::CpuPerRenewal | Self::AddedDelay => "us",
            Self::MemoryPerLock => "B",
        }
    }

    /// Returns the metric's name in the records.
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
            Self::PermitsInUse => "permits_in_use",
        }
    }
}

/// One measurement of one contender, and how it compares with the baseline.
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
    /// The measured quantity.
    pub metric: Metric,
    /// The metric's unit.
    pub unit: String,
    /// The median over all rounds. For latencies, each round contributes its own median.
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
pub(crate) fn set_ratios(records: &mut [Record]) {
    let baselines: Vec<Record> = records
        .iter()
        .filter(|record| record.contender == BASELINE)
        .cloned()
        .collect();
    for record in records {
        let is_same_measurement = |baseline: &&Record| {
            (
                baseline.store,
                baseline.scenario,
                baseline.tasks,
                baseline.metric,
            ) == (record.store, record.scenario, record.tasks, record.metric)
        };
        record.ratio = baselines
            .iter()
            .find(is_same_measurement)
            .map(|baseline| record.median / baseline.median)
            .filter(|ratio| ratio.is_finite());
    }
}

/// The name of the baseline.
pub(crate) const BASELINE: &str = "floor";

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
    fn set_ratios_needs_matching_nonzero_baseline() {
        let mut records = [
            record("floor", 1, 200.0),
            record("distlock", 1, 100.0),
            record("distlock", 2, 100.0),
            record("floor", 3, 0.0),
            record("distlock", 3, 100.0),
        ];
        set_ratios(&mut records);
        let ratios = records.map(|record| record.ratio);
        assert_eq!(ratios, [Some(1.0), Some(0.5), None, None, None]);
    }

    #[test]
    fn metric_and_scenario_names_match_json() {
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
            Metric::PermitsInUse,
        ] {
            assert_eq!(serde_json::json!(metric), metric.name());
        }
        for scenario in Scenario::ALL {
            assert_eq!(serde_json::json!(scenario), scenario.name());
        }
    }
}
