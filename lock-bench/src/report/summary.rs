//! A summary with the most important figures.

use super::table::{self, Table, number};
use crate::{
    Kind, Metric, Record, Report, Scenario,
    record::{BASELINE, is_ours},
};

/// Compares distlock with the best of the other libraries.
pub(super) fn best_alternatives(report: &Report) -> Option<Table> {
    let rows_of = |store: Kind| {
        let rows = COMPARISONS.iter();
        rows.filter_map(move |comparison| comparison.row(report, store))
    };
    let rows: Vec<_> = report.stores().into_iter().flat_map(rows_of).collect();
    (!rows.is_empty()).then(|| Table {
        charts: Vec::new(),
        title: "Summary: distlock and the best alternative".to_owned(),
        text: "The best other library for each store and figure. On Postgres and MySQL that is an advisory lock, which \
               writes nothing but needs a connection for each holder and waiter. The last column is the \
               median of the per-round ratios.".to_owned(),
        head: [
            "store",
            "figure",
            "distlock",
            "best alternative",
            "library",
            "distlock is",
        ]
        .map(str::to_owned)
        .to_vec(),
        rows,
    })
}

struct Comparison {
    scenario: Scenario,
    tasks: usize,
    metric: Metric,
    label: &'static str,
    better: Better,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Better {
    Less,
    More,
}

const COMPARISONS: [Comparison; 10] = [
    Comparison {
        scenario: Scenario::Latency,
        tasks: 1,
        metric: Metric::PairLatency,
        label: "1 ms per round trip: cycle of a free lock, µs",
        better: Better::Less,
    },
    Comparison {
        scenario: Scenario::Latency,
        tasks: 16,
        metric: Metric::TurnsPerSecond,
        label: "1 ms per round trip: grants/s with 1 ms holds",
        better: Better::More,
    },
    Comparison {
        scenario: Scenario::Latency,
        tasks: 8,
        metric: Metric::TurnsPerSecond,
        label: "1 ms per round trip: grants/s with 5 ms holds",
        better: Better::More,
    },
    Comparison {
        scenario: Scenario::Pairs,
        tasks: 1,
        metric: Metric::PairLatency,
        label: "acquire and release of a free lock, µs",
        better: Better::Less,
    },
    Comparison {
        scenario: Scenario::Pairs,
        tasks: 64,
        metric: Metric::PairsPerSecond,
        label: "cycles/s, 64 tasks on 64 keys",
        better: Better::More,
    },
    Comparison {
        scenario: Scenario::Handover,
        tasks: 16,
        metric: Metric::TurnsPerSecond,
        label: "grants/s, 16 tasks on one key",
        better: Better::More,
    },
    Comparison {
        scenario: Scenario::Handover,
        tasks: 16,
        metric: Metric::LongestWait,
        label: "longest wait of those tasks, ms",
        better: Better::Less,
    },
    Comparison {
        scenario: Scenario::Handover,
        tasks: 16,
        metric: Metric::RequestsPerHandover,
        label: "requests per handover, 16 tasks",
        better: Better::Less,
    },
    Comparison {
        scenario: Scenario::Waiting,
        tasks: 1000,
        metric: Metric::RequestsPerSecond,
        label: "requests/s of 1,000 idle waiters",
        better: Better::Less,
    },
    Comparison {
        scenario: Scenario::Rush,
        tasks: 10_000,
        metric: Metric::SalesPerSecond,
        label: "sales/s at 10,000 arrivals/s",
        better: Better::More,
    },
];

impl Comparison {
    fn row(&self, report: &Report, store: Kind) -> Option<Vec<String>> {
        let of = report.records.iter().filter(|record| {
            (record.store, record.scenario, record.tasks, record.metric)
                == (store, self.scenario, self.tasks, self.metric)
        });
        let (ours, others): (Vec<&Record>, Vec<&Record>) = of
            .filter(|record| record.contender != BASELINE)
            .partition(|record| is_ours(&record.contender));
        let ours = ours.iter().find(|record| record.contender == "distlock")?;
        let ratio_to_ours = |record: &Record| {
            if record.median == ours.median {
                1.0
            } else {
                record.to_distlock.unwrap_or(record.median / ours.median)
            }
        };
        let by_value =
            |one: &&&Record, other: &&&Record| ratio_to_ours(one).total_cmp(&ratio_to_ours(other));
        let best = match self.better {
            Better::Less => others.iter().min_by(by_value),
            Better::More => others.iter().max_by(by_value),
        }?;
        Some(vec![
            table::store(store).to_owned(),
            self.label.to_owned(),
            number(ours.median),
            number(best.median),
            best.contender.clone(),
            self.better.verdict(1.0, ratio_to_ours(best)),
        ])
    }
}

impl Better {
    /// Describes how many times better or worse distlock is.
    fn verdict(self, ours: f64, best: f64) -> String {
        let gain = match self {
            Self::Less => best / ours,
            Self::More => ours / best,
        };
        if ours == best {
            "equal".to_owned()
        } else if self == Self::More && best == 0.0 {
            "better: the alternatives have no throughput".to_owned()
        } else if self == Self::More && gain == 0.0 {
            "worse: no throughput".to_owned()
        } else if best == 0.0 {
            "worse: an alternative has no cost".to_owned()
        } else if gain.is_infinite() {
            "better: no cost".to_owned()
        } else if gain >= 1.0 {
            format!("{}× better", number(gain))
        } else {
            format!("{}× worse", number(1.0 / gain))
        }
    }
}

/// Compares the cost per lock at 1,000 and at 100,000 held locks.
pub(super) fn growth(report: &Report) -> Option<Table> {
    let of = |store: Kind, metric: Metric| {
        let ours = report.records.iter().filter(move |record| {
            (record.store, record.scenario, record.metric) == (store, Scenario::Growth, metric)
                && record.contender == "distlock"
        });
        let at = |tasks: usize| ours.clone().find(|record| record.tasks == tasks);
        Some((at(SMALL_COUNT)?.median, at(LARGE_COUNT)?.median))
    };
    let rows: Vec<_> = report
        .stores()
        .into_iter()
        .filter_map(|store| {
            let (cpu, memory) = (
                of(store, Metric::CpuPerRenewal)?,
                of(store, Metric::MemoryPerLock)?,
            );
            let cells = [cpu, memory].into_iter().flat_map(|(small, large)| {
                [number(small), number(large), number(large / small) + "×"]
            });
            Some(
                [table::store(store).to_owned()]
                    .into_iter()
                    .chain(cells)
                    .collect(),
            )
        })
        .collect();
    (!rows.is_empty()).then(|| Table {
        charts: Vec::new(),
        title: "Summary: cost per lock at scale".to_owned(),
        text: "The distlock client's CPU time in µs per renewal, and \
               memory in bytes for each lock."
            .to_owned(),
        head: [
            "store",
            "µs at 1,000 locks",
            "µs at 100,000 locks",
            "ratio",
            "bytes at 1,000 locks",
            "bytes at 100,000 locks",
            "ratio",
        ]
        .map(str::to_owned)
        .to_vec(),
        rows,
    })
}

const SMALL_COUNT: usize = 1_000;
const LARGE_COUNT: usize = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_states_factor_and_handles_zero() {
        let verdict = Better::Less.verdict(100.0, 250.0);
        assert_eq!(verdict, "2.50× better");
        assert_eq!(Better::Less.verdict(250.0, 100.0), "2.50× worse");
        assert_eq!(Better::More.verdict(250.0, 100.0), "2.50× better");
        assert_eq!(Better::More.verdict(100.0, 250.0), "2.50× worse");
        assert_eq!(Better::More.verdict(0.0, 0.0), "equal");
        assert_eq!(Better::Less.verdict(0.0, 5.0), "better: no cost");
        let verdict = Better::Less.verdict(5.0, 0.0);
        assert_eq!(verdict, "worse: an alternative has no cost");
        assert_eq!(
            Better::More.verdict(1.0, 0.0),
            "better: the alternatives have no throughput"
        );
        assert_eq!(
            Better::More.verdict(1.0, f64::INFINITY),
            "worse: no throughput"
        );
    }
}
