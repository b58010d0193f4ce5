//! The bar chart that compares the stores.

use lock_bench::{BarChart, BarRow, Kind, Metric, Scenario};

use crate::{Figure, Run, STORES, number, tables::SHORT_HOLDS};

/// The title, the subtitle and the figure of each panel.
const PANELS: [(&str, &str, Figure); 2] = [
    (
        "Free locks per second",
        "16 tasks, with a key each",
        (Scenario::Latency, 16, Metric::PairsPerSecond),
    ),
    (
        "Grants of one contended lock per second",
        "16 tasks, which hold it for 1 ms",
        (Scenario::Latency, SHORT_HOLDS, Metric::TurnsPerSecond),
    ),
];

/// How the benchmark's server keeps its data.
fn durability(store: Kind) -> &'static str {
    match store {
        Kind::Redis => "no persistence",
        Kind::Redlock => "3 servers, synced",
        Kind::Etcd => "1 member, synced",
        Kind::ZooKeeper => "1 member, log in RAM",
        _ => "synced to disk",
    }
}

/// Adds the major and minor version to a server's name, if the report's `setup` line has it.
fn with_version(name: &str, setup: &str) -> String {
    let version = setup
        .split(", ")
        .find_map(|it| it.strip_prefix(name)?.strip_prefix(' '));
    let Some(version) = version else {
        return name.to_owned();
    };
    let parts = Vec::from_iter(version.split(['.', ' ']).take(2));
    format!("{name} {}", parts.join("."))
}

/// Draws distlock's results on each store that was measured with added latency. SQLite has no network, and is omitted.
pub(crate) fn stores(run: &Run, setup: &str) -> String {
    let mut rows = Vec::from(STORES.map(|(store, name)| {
        BarRow {
            name: with_version(name, setup),
            note: durability(store),
            records: PANELS
                .map(|(.., figure)| run.get(store, "distlock", figure))
                .into(),
        }
    }));
    rows.retain(|row| row.records.iter().any(Option::is_some));
    let panels = PANELS.map(|(title, subtitle, _)| (title.to_owned(), subtitle.to_owned()));
    let chart = BarChart {
        panels: panels.into(),
        rows,
        legend: "distlock with its defaults, and 1 ms per round trip. Bars show the median of the rounds, and lines their range.",
        number,
    };
    chart.svg() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_version_ignores_drivers() {
        let setup = "with redis 1.8.1, etcd-client 0.21.1, Postgres 15.18 (Debian), etcd 3.4.23, 1 member(s).";
        let labels = ["Redis", "Postgres", "etcd"].map(|name| with_version(name, setup));
        assert_eq!(labels, ["Redis", "Postgres 15.18", "etcd 3.4"]);
    }
}
