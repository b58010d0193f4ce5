//! The Markdown tables.

use lock_bench::{Kind, Metric::*, Scenario, Scenario::*, markdown_table};

use crate::{Figure, Run, STORES, label, with_range};

/// Builds a table with a row for each contender that ran `scenario`.
fn comparison(run: &Run, scenario: Scenario, columns: &[(&str, Figure)]) -> String {
    let mut rows = Vec::new();
    for (store, name) in STORES {
        for contender in run.contenders(store, scenario) {
            let mut row = vec![match contender {
                "distlock" => format!("**{name}: distlock**"),
                other => label(other).to_owned(),
            }];
            for (_, figure) in columns {
                row.push(with_range(run.get(store, contender, *figure)));
            }
            rows.push(row);
        }
    }
    let mut head = vec!["Contender".to_owned()];
    head.extend(columns.iter().map(|(title, _)| (*title).to_owned()));
    markdown_table(&head, &rows)
}

/// The task counts that identify the records of `Scenario::Latency` with 1 ms holds and with 5 ms holds.
pub(crate) const SHORT_HOLDS: usize = 16;
const LONG_HOLDS: usize = 8;

pub(crate) fn contended(run: &Run) -> String {
    let columns = [
        (
            "1 ms holds: grants/s",
            (Latency, SHORT_HOLDS, TurnsPerSecond),
        ),
        ("Longest wait, ms", (Latency, SHORT_HOLDS, LongestWait)),
        ("Smallest share, %", (Latency, SHORT_HOLDS, SmallestShare)),
        (
            "5 ms holds: grants/s",
            (Latency, LONG_HOLDS, TurnsPerSecond),
        ),
    ];
    comparison(run, Latency, &columns)
}

pub(crate) fn free(run: &Run) -> String {
    let columns = [
        ("Cycle, µs", (Latency, 1, PairLatency)),
        ("Cycles/s", (Latency, 16, PairsPerSecond)),
        ("Loopback: cycle, µs", (Pairs, 1, PairLatency)),
        ("Loopback: cycles/s", (Pairs, 16, PairsPerSecond)),
    ];
    comparison(run, Pairs, &columns)
}

/// The baseline has no shared locks, and runs the same cycles as in `Pairs`.
pub(crate) fn shared(run: &Run) -> String {
    let columns = [
        ("Read cycle, µs", (Readers, 1, PairLatency)),
        ("Reads/s", (Readers, 64, PairsPerSecond)),
        ("Permits/s", (Semaphore, 64, PairsPerSecond)),
        ("Permits in use, %", (Semaphore, 200, PermitsInUse)),
    ];
    let records = run.0.iter().filter(|it| it.contender != "floor");
    comparison(&Run(records.cloned().collect()), Readers, &columns)
}

pub(crate) fn sale(run: &Run) -> String {
    let columns = [
        ("Calm: sales/s", (Rush, 0, SalesPerSecond)),
        ("1,000 buyers/s", (Rush, 1000, SalesPerSecond)),
        ("10,000 buyers/s", (Rush, 10_000, SalesPerSecond)),
        ("Errors at 10,000, %", (Rush, 10_000, FailedBuyers)),
    ];
    comparison(run, Rush, &columns)
}

pub(crate) fn many_items(run: &Run) -> String {
    let columns = [
        ("1,000 buyers/s: sales/s", (RushMany, 1000, SalesPerSecond)),
        ("10,000 buyers/s", (RushMany, 10_000, SalesPerSecond)),
        ("40,000 buyers/s", (RushMany, 40_000, SalesPerSecond)),
        ("Errors at 40,000, %", (RushMany, 40_000, FailedBuyers)),
    ];
    comparison(run, RushMany, &columns)
}

/// A figure is left out if its ratio to the best alternative differs by more than a quarter between two runs, as
/// etcd's grants and Redis's longest wait do.
#[rustfmt::skip]
const HEADLINES: [(&str, Kind, Figure); 8] = [
    ("Redis: uncontended locks/s", Kind::Redis, (Latency, 16, PairsPerSecond)),
    ("Redis: contended locks/s", Kind::Redis, (Latency, SHORT_HOLDS, TurnsPerSecond)),
    ("Redis: smallest share, %", Kind::Redis, (Latency, SHORT_HOLDS, SmallestShare)),
    ("Postgres: uncontended locks/s", Kind::Postgres, (Latency, 16, PairsPerSecond)),
    ("Postgres: contended locks/s", Kind::Postgres, (Latency, SHORT_HOLDS, TurnsPerSecond)),
    ("MariaDB: uncontended locks/s", Kind::MySql, (Latency, 16, PairsPerSecond)),
    ("MariaDB: contended locks/s", Kind::MySql, (Latency, SHORT_HOLDS, TurnsPerSecond)),
    ("etcd: uncontended locks/s", Kind::Etcd, (Latency, 16, PairsPerSecond)),
];

/// Builds the README's table, which compares each result with the best other library.
pub(crate) fn headlines(run: &Run) -> String {
    let rows = HEADLINES.map(|(title, store, figure)| {
        let (scenario, _, metric) = figure;
        let mut others = Vec::new();
        for name in run.contenders(store, scenario) {
            if name != "floor" && !name.starts_with("distlock") {
                others.extend(run.get(store, name, figure));
            }
        }
        others.sort_by(|one, other| one.median.total_cmp(&other.median));
        let best = match metric {
            PairLatency | LongestWait => others.first(),
            _ => others.last(),
        };
        let best = match best {
            Some(best) => format!("{}: {}", label(&best.contender), with_range(Some(best))),
            None => with_range(None),
        };
        let ours = with_range(run.get(store, "distlock", figure));
        vec![title.to_owned(), ours, best]
    });
    let head = ["Scenario", "distlock", "Best alternative"].map(str::to_owned);
    markdown_table(&head, &rows)
}
