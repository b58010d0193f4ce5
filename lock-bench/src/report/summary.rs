//! A summary with the most important figures.

use super::table::{self, Table, number};
use crate::{
    Kind, Metric, Record, Report, Scenario,
    record::{FLOOR, is_ours},
};

/// Compares distlock with the best of the other libraries.
pub(super) fn others(report: &Report) -> Option<Table> {
    let asked = |store: Kind| {
        let rows = ASKED.iter();
        rows.filter_map(move |asked| asked.row(report, store))
    };
    let rows: Vec<_> = report.stores().into_iter().flat_map(asked).collect();
    (!rows.is_empty()).then(|| Table {
        scenario: None,
        title: "Summary: distlock and the best alternative".to_owned(),
        text: "The best other library for each store and figure. On Postgres and MySQL that is an advisory lock, which \
               writes nothing but needs a connection for each holder and waiter. The last column is the \
               median of the per-round ratios.".to_owned(),
        head: [
            "store",
            "figure",
            "distlock",
            "the best of the others",
            "its name",
            "distlock is",
        ]
        .map(str::to_owned)
        .to_vec(),
        rows,
    })
}

struct Asked {
    scenario: Scenario,
    tasks: usize,
    metric: Metric,
    what: &'static str,
    better: Better,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Better {
    Less,
    More,
}

const ASKED: [Asked; 10] = [
    Asked {
        scenario: Scenario::Latency,
        tasks: 1,
        metric: Metric::PairLatency,
        what: "1 ms per round trip: cycle of a free lock, µs",
        better: Better::Less,
    },
    Asked {
        scenario: Scenario::Latency,
        tasks: 16,
        metric: Metric::TurnsPerSecond,
        what: "1 ms per round trip: grants/s with 1 ms holds",
        better: Better::More,
    },
    Asked {
        scenario: Scenario::Latency,
        tasks: 8,
        metric: Metric::TurnsPerSecond,
        what: "1 ms per round trip: grants/s with 5 ms holds",
        better: Better::More,
    },
    Asked {
        scenario: Scenario::Pairs,
        tasks: 1,
        metric: Metric::PairLatency,
        what: "acquire and release of a free lock, µs",
        better: Better::Less,
    },
    Asked {
        scenario: Scenario::Pairs,
        tasks: 64,
        metric: Metric::PairsPerSecond,
        what: "cycles/s, 64 tasks on 64 keys",
        better: Better::More,
    },
    Asked {
        scenario: Scenario::Handover,
        tasks: 16,
        metric: Metric::TurnsPerSecond,
        what: "grants/s, 16 tasks on one key",
        better: Better::More,
    },
    Asked {
        scenario: Scenario::Handover,
        tasks: 16,
        metric: Metric::LongestWait,
        what: "longest wait of those tasks, ms",
        better: Better::Less,
    },
    Asked {
        scenario: Scenario::Handover,
        tasks: 16,
        metric: Metric::RequestsPerHandover,
        what: "requests per handover, 16 tasks",
        better: Better::Less,
    },
    Asked {
        scenario: Scenario::Waiting,
        tasks: 1000,
        metric: Metric::RequestsPerSecond,
        what: "requests/s of 1,000 idle waiters",
        better: Better::Less,
    },
    Asked {
        scenario: Scenario::Rush,
        tasks: 10_000,
        metric: Metric::SalesPerSecond,
        what: "sales a second, 10,000 arrivals a second",
        better: Better::More,
    },
];

impl Asked {
    fn row(&self, report: &Report, store: Kind) -> Option<Vec<String>> {
        let of = report.records.iter().filter(|record| {
            (record.store, record.scenario, record.tasks, record.metric)
                == (store, self.scenario, self.tasks, self.metric)
        });
        let (ours, others): (Vec<&Record>, Vec<&Record>) = of
            .filter(|record| record.contender != FLOOR)
            .partition(|record| is_ours(&record.contender));
        let ours = ours.iter().find(|record| record.contender == "distlock")?;
        let than_ours = |record: &Record| {
            if record.median == ours.median {
                1.0
            } else {
                record.to_distlock.unwrap_or(record.median / ours.median)
            }
        };
        let by_value =
            |one: &&&Record, other: &&&Record| than_ours(one).total_cmp(&than_ours(other));
        let best = match self.better {
            Better::Less => others.iter().min_by(by_value),
            Better::More => others.iter().max_by(by_value),
        }?;
        Some(vec![
            table::store(store).to_owned(),
            self.what.to_owned(),
            number(ours.median),
            number(best.median),
            best.contender.clone(),
            self.better.verdict(1.0, than_ours(best)),
        ])
    }
}

impl Better {
    /// Says how many times better or worse distlock is.
    fn verdict(self, ours: f64, best: f64) -> String {
        let gain = match self {
            Self::Less => best / ours,
            Self::More => ours / best,
        };
        if ours == best {
            "as good".to_owned()
        } else if self == Self::More && best == 0.0 {
            "better: the others make none".to_owned()
        } else if self == Self::More && gain == 0.0 {
            "worse: it makes none".to_owned()
        } else if gain.is_infinite() {
            "better: it needs none".to_owned()
        } else if gain >= 1.0 {
            format!("{}× better", number(gain))
        } else {
            format!("{}× worse", number(1.0 / gain))
        }
    }
}

/// Compares the cost of a lock among many with that of one among very many.
pub(super) fn growth(report: &Report) -> Option<Table> {
    let of = |store: Kind, metric: Metric| {
        let ours = report.records.iter().filter(move |record| {
            (record.store, record.scenario, record.metric) == (store, Scenario::Growth, metric)
                && record.contender == "distlock"
        });
        let at = |tasks: usize| ours.clone().find(|record| record.tasks == tasks);
        Some((at(MANY)?.median, at(VERY_MANY)?.median))
    };
    let rows: Vec<_> = report
        .stores()
        .into_iter()
        .filter_map(|store| {
            let (cpu, memory) = (
                of(store, Metric::CpuPerRenewal)?,
                of(store, Metric::MemoryPerLock)?,
            );
            let cells = [cpu, memory].into_iter().flat_map(|(many, very_many)| {
                [
                    number(many),
                    number(very_many),
                    number(very_many / many) + "×",
                ]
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
        scenario: None,
        title: "Summary: cost per lock at scale".to_owned(),
        text: "The distlock client's CPU time in µs per renewal, and \
               memory in bytes for each lock."
            .to_owned(),
        head: [
            "store",
            "µs, of 1,000",
            "µs, of 100,000",
            "ratio",
            "bytes, of 1,000",
            "bytes, of 100,000",
            "ratio",
        ]
        .map(str::to_owned)
        .to_vec(),
        rows,
    })
}

const MANY: usize = 1_000;
const VERY_MANY: usize = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_is_better_or_worse() {
        let verdict = Better::Less.verdict(100.0, 250.0);
        assert_eq!(verdict, "2.50× better");
        assert_eq!(Better::Less.verdict(250.0, 100.0), "2.50× worse");
        assert_eq!(Better::More.verdict(250.0, 100.0), "2.50× better");
        assert_eq!(Better::More.verdict(100.0, 250.0), "2.50× worse");
        assert_eq!(Better::More.verdict(0.0, 0.0), "as good");
        assert_eq!(Better::Less.verdict(0.0, 5.0), "better: it needs none");
        assert_eq!(
            Better::More.verdict(1.0, 0.0),
            "better: the others make none"
        );
        assert_eq!(
            Better::More.verdict(1.0, f64::INFINITY),
            "worse: it makes none"
        );
    }
}
