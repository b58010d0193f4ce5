//! The Markdown tables.

use lock_bench::{Kind, Metric::*, Scenario, Scenario::*};

use crate::{Figure, Run, STORES, label, number};

/// The first `labels` columns are text, and the others numbers.
fn table(labels: usize, head: &[&str], rows: &[Vec<String>]) -> String {
    let rule = "|---".repeat(labels) + &"|--:".repeat(head.len() - labels);
    let rows = rows.iter().map(|row| format!("| {} |\n", row.join(" | ")));
    format!(
        "| {} |\n{rule}|\n{}",
        head.join(" | "),
        String::from_iter(rows)
    )
}

/// All contenders, with the scenarios for free locks and for one contended lock.
pub(crate) fn comparison(run: &Run, free: Scenario, contended: Scenario) -> String {
    let figures = [
        (free, 1, PairLatency),
        (free, 16, PairsPerSecond),
        (contended, 16, TurnsPerSecond),
        (contended, 16, LongestWait),
        (contended, 16, SmallestShare),
    ];
    let mut rows = Vec::new();
    for (store, name) in STORES {
        for contender in run.contenders(store, free) {
            let first = match contender {
                "distlock" => format!("**{name}: distlock**"),
                other => label(other).to_owned(),
            };
            let cells = figures.map(|figure| number(run.get(store, contender, figure)));
            rows.push([first].into_iter().chain(cells).collect());
        }
    }
    let head = [
        "Contender",
        "Cycle, µs",
        "Cycles/s",
        "Grants/s",
        "Longest wait, ms",
        "Smallest share, %",
    ];
    table(1, &head, &rows)
}

#[rustfmt::skip]
const BY_STORE: [(&str, &str, Figure); 12] = [
    ("Calm sale, sales/s", "distlock", (Rush, 0, SalesPerSecond)),
    ("Flash sale, sales/s", "distlock", (Rush, 10_000, SalesPerSecond)),
    ("100 clients, sales/s", "distlock-many-clients", (Rush, 10_000, SalesPerSecond)),
    ("100 clients, % errors", "distlock-many-clients", (Rush, 10_000, FailedBuyers)),
    ("Mutex, grants/s", "distlock-mutex", (Semaphore, 64, PairsPerSecond)),
    ("Semaphore, grants/s", "distlock", (Semaphore, 64, PairsPerSecond)),
    ("Readers, grants/s", "distlock", (Readers, 64, PairsPerSecond)),
    ("`lock_all`, round trips", "distlock", (LockAll, 1, RoundTrips)),
    ("Killed holder, ms", "distlock", (Death, 1, DeathToGrant)),
    ("Holders, CPU ms/s", "distlock", (Held, 1000, ClientCpu)),
    ("Waiters, CPU ms/s", "distlock", (WaitingApart, 1000, ClientCpu)),
    ("Bytes per lock", "distlock", (Growth, 100_000, MemoryPerLock)),
];

/// distlock on each store.
pub(crate) fn stores(run: &Run) -> String {
    let rows = BY_STORE.map(|(title, contender, figure)| {
        let cells = STORES.map(|(store, _)| number(run.get(store, contender, figure)));
        [title.to_owned()].into_iter().chain(cells).collect()
    });
    let head: Vec<_> = [""]
        .into_iter()
        .chain(STORES.map(|(_, name)| name))
        .collect();
    table(1, &head, &rows)
}

#[rustfmt::skip]
const HEADLINES: [(&str, Kind, &str, Figure); 6] = [
    ("Redis, free lock: µs per cycle", Kind::Redis, "rslock", (Latency, 1, PairLatency)),
    ("Redis, contended: grants/s", Kind::Redis, "rslock", (Latency, 16, TurnsPerSecond)),
    ("Redis, contended: longest wait, ms", Kind::Redis, "rslock", (Latency, 16, LongestWait)),
    ("Postgres, contended: grants/s", Kind::Postgres, "sqlx-advisory", (Latency, 16, TurnsPerSecond)),
    ("Redis on loopback, 1,000 buyers/s: sales/s", Kind::Redis, "rslock", (Rush, 1000, SalesPerSecond)),
    ("The same with 10,000 buyers/s", Kind::Redis, "rslock", (Rush, 10_000, SalesPerSecond)),
];

/// The figures of the README.
pub(crate) fn headlines(run: &Run) -> String {
    let rows = HEADLINES.map(|(title, store, other, figure)| {
        let [ours, theirs] = ["distlock", other].map(|name| number(run.get(store, name, figure)));
        vec![title.to_owned(), ours, format!("{other}: {theirs}")]
    });
    table(1, &["Scenario", "distlock", "Alternative"], &rows)
}
