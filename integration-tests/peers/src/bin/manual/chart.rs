//! The bar chart that compares the stores.

use lock_bench::{Kind, Metric, Record, Scenario};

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

/// The layout, in pixels.
const LABEL_WIDTH: f64 = 150.0;
const PANEL_WIDTH: f64 = 330.0;
const LONGEST_BAR: f64 = 260.0;
const HEADER_HEIGHT: f64 = 56.0;
const ROW_HEIGHT: f64 = 38.0;
const FOOTER_HEIGHT: f64 = 34.0;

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
    let results = |store| PANELS.map(|(.., figure)| run.get(store, "distlock", figure));
    let rows = STORES.map(|(store, name)| (store, name, results(store)));
    let rows = Vec::from_iter(rows.iter().filter(|row| row.2.iter().any(Option::is_some)));
    let middle = |row: usize| HEADER_HEIGHT + ROW_HEIGHT * (row as f64 + 0.5);

    let mut shapes = Vec::new();
    for (row, (store, name, _)) in rows.iter().enumerate() {
        shapes.push(text(
            12.0,
            middle(row) - 2.0,
            BOLD,
            &with_version(name, setup),
        ));
        shapes.push(text(12.0, middle(row) + 12.0, NOTE, durability(*store)));
    }
    for (panel, (title, subtitle, _)) in PANELS.into_iter().enumerate() {
        let left = LABEL_WIDTH + PANEL_WIDTH * panel as f64;
        shapes.push(text(left, 26.0, BOLD, title));
        shapes.push(text(left, 43.0, NOTE, subtitle));
        let records = rows.iter().map(|row| row.2[panel]);
        let highest = records.clone().flatten().map(|it| it.high);
        let scale = LONGEST_BAR / highest.fold(1.0, f64::max);
        for (row, record) in records.enumerate() {
            shapes.extend(record.map(|record| bar(record, left, middle(row), scale)));
        }
    }
    let width = LABEL_WIDTH + PANEL_WIDTH * PANELS.len() as f64;
    let height = HEADER_HEIGHT + ROW_HEIGHT * rows.len() as f64 + FOOTER_HEIGHT;
    let legend = "distlock with its defaults, and 1 ms per round trip. Bars show the median of the rounds, and lines their range.";
    shapes.push(text(12.0, height - 12.0, NOTE, legend));
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" height=\"{height}\" \
         font-family=\"sans-serif\" font-size=\"13\" fill=\"#1f2328\">\n\
         <rect width=\"{width}\" height=\"{height}\" fill=\"white\"/>\n{}\n</svg>\n",
        shapes.join("\n")
    )
}

const BOLD: &str = r#"font-weight="bold""#;
const NOTE: &str = r##"font-size="11" fill="#59636e""##;

fn text(x: f64, y: f64, style: &str, content: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y:.1}" {style}>{content}</text>"#)
}

/// Draws a bar to the median, a line over the range of the rounds, and the median's value.
fn bar(record: &Record, left: f64, middle: f64, scale: f64) -> String {
    let (top, length) = (middle - 10.0, record.median * scale);
    let [low, high] = [record.low, record.high].map(|value| left + value * scale);
    let value = text(high + 6.0, middle + 4.5, "", &number(record.median));
    format!(
        r##"<rect x="{left}" y="{top}" width="{length:.1}" height="20" fill="#6ea8dc"/><path d="M{low:.1} {middle}H{high:.1}" stroke="#1f2328"/>{value}"##
    )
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
