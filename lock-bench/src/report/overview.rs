//! Tables with several metrics side by side.

use super::table::{self, NONE, Table, number};
use crate::{Kind, Metric, Record, Report, Scenario, record::is_ours};

/// The scenario, task count, metric and heading of a column.
struct Column(Scenario, usize, Metric, &'static str);

impl Column {
    fn record<'a>(&self, report: &'a Report, store: Kind, contender: &str) -> Option<&'a Record> {
        let &Self(scenario, tasks, metric, _) = self;
        report.records.iter().find(|one| {
            (one.store, one.scenario, one.tasks, one.metric) == (store, scenario, tasks, metric)
                && one.contender == contender
        })
    }
}

#[rustfmt::skip]
const RATIOS: [Column; 5] = [
    Column(Scenario::Pairs, 1, Metric::PairLatency, "cycle time, 1 task"),
    Column(Scenario::Pairs, 16, Metric::PairsPerSecond, "cycles/s, 16 tasks"),
    Column(Scenario::Pairs, 64, Metric::PairsPerSecond, "cycles/s, 64 tasks"),
    Column(Scenario::Handover, 16, Metric::TurnsPerSecond, "grants/s, 16 tasks"),
    Column(Scenario::HandoverProcesses, 16, Metric::TurnsPerSecond, "grants/s, 4 processes"),
];

/// Divides the main figures of distlock by those of every other contender.
pub(super) fn ratios(report: &Report) -> Option<Table> {
    let contenders = table::contenders(report.records.iter());
    let mut rows = Vec::new();
    for &(store, ours) in contenders.iter().filter(|(_, name)| is_ours(name)) {
        for &(_, other) in contenders
            .iter()
            .filter(|it| it.0 == store && !is_ours(it.1))
        {
            let cells = RATIOS.iter().map(|column| {
                let ours = column.record(report, store, ours)?;
                ratio(ours, column.record(report, store, other)?).map(number)
            });
            rows.extend(row(&[table::store(store), ours, other], cells));
        }
    }
    let headings = RATIOS.iter().map(|column| column.3);
    let head = ["store", "contender", "divided by"].into_iter();
    (!rows.is_empty()).then(|| Table {
        charts: Vec::new(),
        title: "Summary: ratios".to_owned(),
        text: "distlock's figure divided by the other contender's, from the medians of the per-round ratios. \
               Less is better for the cycle time, and more for the rates."
            .to_owned(),
        head: head.chain(headings).map(str::to_owned).collect(),
        rows,
    })
}

fn ratio(ours: &Record, other: &Record) -> Option<f64> {
    let by_round = ours.to_distlock.zip(other.to_distlock);
    let (ours, other) = by_round.unwrap_or((ours.median, other.median));
    Some(ours / other).filter(|ratio| ratio.is_finite())
}

/// Builds the table of the `latency` scenario.
pub(super) fn latency(report: &Report) -> Option<Table> {
    const SCENARIO: Scenario = Scenario::Latency;
    let records = || report.records.iter().filter(|one| one.scenario == SCENARIO);
    let tasks = records().map(|one| one.tasks).max()?;
    let columns = [
        (1, Metric::PairLatency, "cycle time, µs"),
        (tasks, Metric::PairsPerSecond, "cycles/s"),
        (tasks, Metric::HandoverLatency, "release to grant, µs"),
        (tasks, Metric::TurnsPerSecond, "grants/s"),
        (tasks, Metric::HandoversPerSecond, "handovers/s"),
        (tasks, Metric::LongestWait, "longest wait, ms"),
        (tasks, Metric::SmallestShare, "smallest share, %"),
        (tasks / 2, Metric::TurnsPerSecond, "grants/s"),
        (tasks / 2, Metric::LongestWait, "longest wait, ms"),
    ];
    let columns = columns.map(|(tasks, metric, heading)| Column(SCENARIO, tasks, metric, heading));
    let rows = table::contenders(records()).into_iter();
    let rows = rows.filter_map(|(store, name)| {
        let figures = columns
            .iter()
            .map(|column| column.record(report, store, name));
        let cells = figures.map(|record| record.map(table::cell));
        row(&[table::store(store), name], cells)
    });
    let delays = records().filter(|one| one.metric == Metric::AddedDelay);
    let delays =
        delays.map(|one| format!("{} for {}", number(one.median), table::store(one.store)));
    let mut head = vec!["store".to_owned(), "contender".to_owned()];
    head.extend(columns.iter().map(|&Column(_, tasks, _, heading)| {
        format!("{}: {heading}", table::size(SCENARIO, tasks))
    }));
    Some(Table {
        charts: vec![
            (SCENARIO, Metric::PairsPerSecond),
            (SCENARIO, Metric::TurnsPerSecond),
        ],
        title: table::title(SCENARIO).to_owned(),
        text: format!(
            "{} Times are median / 99th percentile; parentheses are relative to the baseline. {} Measured added \
             delay in µs: {}.",
            table::describe_scenario(SCENARIO),
            table::RANGES,
            delays.collect::<Vec<_>>().join(", ")
        ),
        head,
        rows: rows.collect(),
    })
}

/// A row of labels and figures; `None` if it has no figure.
fn row(labels: &[&str], cells: impl Iterator<Item = Option<String>>) -> Option<Vec<String>> {
    let cells: Vec<_> = cells.collect();
    let texts = cells.iter().map(|cell| cell.as_deref().unwrap_or(NONE));
    let texts = labels.iter().copied().chain(texts).map(str::to_owned);
    cells.iter().any(Option::is_some).then(|| texts.collect())
}
