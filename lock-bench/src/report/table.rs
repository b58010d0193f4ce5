//! Builds the tables that all output formats share.

use std::collections::BTreeSet;

use super::{overview, summary};
use crate::{
    Kind, Metric, Record, Report, Scenario,
    plan::CALM,
    record::{BASELINE, is_ours},
};

/// A table with a title and a description.
pub(super) struct Table {
    /// The metrics that the HTML page draws above the table.
    pub(super) charts: Vec<(Scenario, Metric)>,
    pub(super) title: String,
    pub(super) text: String,
    pub(super) head: Vec<String>,
    pub(super) rows: Vec<Vec<String>>,
}

/// The summary and the contenders; then a table for each scenario and metric; then the missing figures.
pub(super) fn all(report: &Report) -> Vec<Table> {
    let mut tables = Vec::new();
    tables.extend(summary::best_alternatives(report));
    tables.extend(overview::ratios(report));
    tables.extend(summary::growth(report));
    tables.extend(features(report));
    let metrics: BTreeSet<(Scenario, Metric)> = report
        .records
        .iter()
        .filter(|record| record.scenario != Scenario::Latency)
        .map(|record| (record.scenario, record.metric))
        .collect();
    for (scenario, metric) in metrics {
        tables.push(metric_table(report, scenario, metric));
    }
    tables.extend(overview::latency(report));
    tables.extend(gaps(report));
    tables
}

fn features(report: &Report) -> Option<Table> {
    if report.features.is_empty() {
        return None;
    }
    let head = [
        "store",
        "contender",
        "a dead holder's lock expires",
        "order",
        "fencing token",
        "loss is reported",
        "renewal",
        "connections",
        "waiting",
    ];
    let rows = report.features.iter().map(|row| {
        let features = row.features;
        let mut cells = vec![store(row.store).to_owned(), row.contender.clone()];
        cells.extend(
            [
                features.expiry,
                features.order,
                features.token,
                features.loss,
                features.renewal,
                features.connections,
                features.waiting,
            ]
            .map(str::to_owned),
        );
        cells
    });
    Some(Table {
        charts: Vec::new(),
        title: "Contenders".to_owned(),
        text: "The features of each contender. The baseline, named floor, is the bare store."
            .to_owned(),
        head: head.map(str::to_owned).to_vec(),
        rows: rows.collect(),
    })
}

fn metric_table(report: &Report, scenario: Scenario, metric: Metric) -> Table {
    let records = Vec::from_iter(report.records_of(scenario, metric));
    let sizes: BTreeSet<usize> = records.iter().map(|record| record.tasks).collect();
    let contenders = contenders(records.iter().copied());
    let rows = contenders.iter().map(|(kind, name)| {
        let mut row = vec![store(*kind).to_owned(), (*name).to_owned()];
        row.extend(sizes.iter().map(|size| {
            let of = |record: &&&Record| {
                (record.store, record.contender.as_str(), record.tasks) == (*kind, *name, *size)
            };
            records
                .iter()
                .find(of)
                .map_or_else(|| NONE.to_owned(), |record| cell(record))
        }));
        row
    });
    let mut head = vec!["store".to_owned(), "contender".to_owned()];
    head.extend(sizes.iter().map(|tasks| size(scenario, *tasks)));
    Table {
        charts: vec![(scenario, metric)],
        title: format!("{}: {}", title(scenario), metric_heading(metric)),
        text: format!(
            "{} {} {RANGES}",
            describe_scenario(scenario),
            describe_metric(metric)
        ),
        head,
        rows: rows.collect(),
    }
}

pub(super) const RANGES: &str = "Square brackets show the lowest and highest round.";

/// The placeholder for a missing measurement.
pub(super) const NONE: &str = "–";

/// The contenders of each store: distlock, then the baseline, then the others by name.
pub(super) fn contenders<'a>(records: impl Iterator<Item = &'a Record>) -> Vec<(Kind, &'a str)> {
    let mut contenders: Vec<_> = records
        .map(|record| (record.store, record.contender.as_str()))
        .collect();
    contenders.sort_by_key(|(store, name)| (*store, !is_ours(name), *name != BASELINE, *name));
    contenders.dedup();
    contenders
}

/// `median [lowest–highest round] / 99th percentile (times the baseline)`.
pub(super) fn cell(record: &Record) -> String {
    let mut text = number(record.median);
    if record.low < record.high {
        text = format!("{text} [{}–{}]", number(record.low), number(record.high));
    }
    if let Some(p99) = record.p99 {
        text = format!("{text} / {}", number(p99));
    }
    if let Some(ratio) = record.ratio.filter(|_| record.contender != BASELINE) {
        text = format!("{text} ({}×)", number(ratio));
    }
    text
}

fn gaps(report: &Report) -> Option<Table> {
    if report.gaps.is_empty() {
        return None;
    }
    let rows = report.gaps.iter().map(|gap| {
        vec![
            store(gap.store).to_owned(),
            gap.contender.clone(),
            format!("{}, {}", title(gap.scenario), size(gap.scenario, gap.tasks)),
            gap.why.clone(),
        ]
    });
    Some(Table {
        charts: Vec::new(),
        title: "Missing figures".to_owned(),
        text: "Figures that could not be measured, and why.".to_owned(),
        head: ["store", "contender", "scenario", "why"]
            .map(str::to_owned)
            .to_vec(),
        rows: rows.collect(),
    })
}

impl Table {
    pub(super) fn markdown(&self) -> String {
        let table = markdown_table(&self.head, &self.rows);
        format!("\n### {}\n\n{}\n\n{table}", self.title, self.text)
    }
}

/// Renders a Markdown table. Columns of numbers are aligned to the right.
pub fn markdown_table(head: &[String], rows: &[Vec<String>]) -> String {
    let line = |cells: &[String]| {
        let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
        format!("| {} |\n", cells.join(" | "))
    };
    let rule = |is_numeric| if is_numeric { "---:" } else { "---" }.to_owned();
    let rules = Vec::from_iter(numeric_columns(head, rows).into_iter().map(rule));
    let body = String::from_iter(rows.iter().map(|row| line(row)));
    format!("{}{}{body}", line(head), line(&rules))
}

/// Returns for each column whether it holds only numbers.
pub(super) fn numeric_columns(head: &[String], rows: &[Vec<String>]) -> Vec<bool> {
    let is_number = |cell: &String| cell == NONE || cell.starts_with(|c: char| c.is_ascii_digit());
    let is_numeric = |column| {
        rows.iter()
            .all(|row| row.get(column).is_some_and(is_number))
    };
    (0..head.len()).map(is_numeric).collect()
}

/// Formats a number with about three digits, and commas between thousands.
pub(super) fn number(value: f64) -> String {
    let size = value.abs();
    if size < 1e-9 {
        return "0".to_owned();
    }
    if size < 100.0 && value.fract() != 0.0 {
        let places = if size < 1.0 {
            3
        } else if size < 10.0 {
            2
        } else {
            1
        };
        return format!("{value:.places$}");
    }
    let digits = format!("{size:.0}");
    let mut text = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if value < 0.0 {
        format!("-{text}")
    } else {
        text
    }
}

/// Formats the size of a scenario, such as its number of tasks.
pub(super) fn size(scenario: Scenario, tasks: usize) -> String {
    let unit = size_unit(scenario);
    match tasks {
        CALM if scenario == Scenario::Rush => "calm".to_owned(),
        1 => format!("1 {}", unit.trim_end_matches('s')),
        _ => format!("{} {unit}", number(tasks as f64)),
    }
}

/// Returns what the size of a scenario counts.
pub(super) fn size_unit(scenario: Scenario) -> &'static str {
    match scenario {
        Scenario::Pairs
        | Scenario::Reentry
        | Scenario::Handover
        | Scenario::HandoverProcesses
        | Scenario::Readers
        | Scenario::Semaphore
        | Scenario::LockAll
        | Scenario::Latency => "tasks",
        Scenario::Death | Scenario::Waiting | Scenario::WaitingApart => "waiters",
        Scenario::Held | Scenario::Growth => "locks",
        Scenario::Clients => "clients",
        Scenario::Rush | Scenario::RushMany => "arrivals/s",
    }
}

/// Returns the display name of a store.
pub(super) fn store(kind: Kind) -> &'static str {
    match kind {
        Kind::Memory => "memory",
        Kind::Sqlite => "SQLite",
        Kind::Redis => "Redis",
        Kind::Postgres => "Postgres",
        Kind::MySql => "MySQL",
        Kind::Etcd => "etcd",
        Kind::Redlock => "Redlock",
        Kind::ZooKeeper => "ZooKeeper",
        Kind::Other => "Other store",
    }
}

pub(super) fn title(scenario: Scenario) -> &'static str {
    match scenario {
        Scenario::Pairs => "Acquire and release",
        Scenario::Reentry => "Reentrant acquire",
        Scenario::Handover => "Handover within a process",
        Scenario::HandoverProcesses => "Handover between processes",
        Scenario::Death => "A holder dies",
        Scenario::Held => "Locks held",
        Scenario::Waiting => "Waiters for one lock",
        Scenario::WaitingApart => "Waiters for separate locks",
        Scenario::Clients => "Many clients",
        Scenario::Growth => "Scaling",
        Scenario::Rush => "Flash sale",
        Scenario::RushMany => "Flash sale of many items",
        Scenario::Readers => "Readers",
        Scenario::Semaphore => "Semaphore",
        Scenario::LockAll => "Twenty locks at once",
        Scenario::Latency => "With 1 ms per round trip",
    }
}

/// Returns the heading of a metric, including its unit.
pub(super) fn metric_heading(metric: Metric) -> &'static str {
    match metric {
        Metric::PairLatency => "cycle time, µs",
        Metric::PairsPerSecond => "cycles/s",
        Metric::ReentryLatency => "cycle time, µs",
        Metric::HandoverLatency => "release to grant, µs",
        Metric::HandoversPerSecond => "handovers/s",
        Metric::TurnsPerSecond => "grants/s",
        Metric::RequestsPerHandover => "requests per handover",
        Metric::DeathToGrant => "death to the next grant, ms",
        Metric::RequestsPerSecond => "requests/s",
        Metric::Connections => "connections",
        Metric::ClientCpu => "CPU, ms/s",
        Metric::ClientMemory => "memory, KiB",
        Metric::CpuPerRenewal => "CPU per renewal, µs",
        Metric::MemoryPerLock => "memory per lock, bytes",
        Metric::SalesPerSecond => "sales/s",
        Metric::LongestWait => "longest wait, ms",
        Metric::FailedBuyers => "errors, % of buyers",
        Metric::AddedDelay => "added delay, µs",
        Metric::SmallestShare => "smallest share, %",
        Metric::RoundTrips => "round trips",
        Metric::PermitsInUse => "permits in use, %",
    }
}

pub(super) fn describe_scenario(scenario: Scenario) -> &'static str {
    match scenario {
        Scenario::Pairs => "Tasks acquire and release, each with its own key.",
        Scenario::Reentry => {
            "A holder acquires and releases its own lock. Contenders that are not reentrant are omitted."
        }
        Scenario::Handover => {
            "Tasks of one process compete for one key and hold it for 1 ms; the baseline is a single task, since the bare store has no waiters."
        }
        Scenario::HandoverProcesses => {
            "Four processes compete for one key and hold it for 1 ms; the baseline is a single task."
        }
        Scenario::Death => {
            "A holder with a lease of 2 s is killed 1 s after its grant, while there is a waiter."
        }
        Scenario::Held => {
            "Locks with a lease of 6 s are held; the baseline renews each with a separate request every 2 s."
        }
        Scenario::Waiting => "Many tasks wait for one lock that stays held.",
        Scenario::WaitingApart => {
            "Many tasks wait, each for a different lock that the same client holds with a lease of 6 s."
        }
        Scenario::Clients => {
            "Each client simulates a process: it has its own connections and holds one lock with a lease of 30 s."
        }
        Scenario::Growth => "Locks with a lease of 30 s are held.",
        Scenario::Rush => {
            "Buyers arrive at a fixed rate at four clients, wait up to 1 s for one lock, and hold it for 5 ms; distlock-many-clients has 100 new clients. In the calm sale, eight buyers take turns and never give up."
        }
        Scenario::RushMany => {
            "Buyers arrive at a fixed rate at four clients, choose one of 1,000 locks by Zipf's law, wait up to 1 s for it, and hold it for 5 ms."
        }
        Scenario::Readers => {
            "Tasks acquire and release read locks on one key; the baseline has a key for each task."
        }
        Scenario::Semaphore => {
            "Tasks compete for the eight permits of one semaphore, or for one lock with distlock-mutex; the baseline has a key for each task."
        }
        Scenario::LockAll => {
            "A cycle acquires and releases 20 free locks; the baseline requests them concurrently."
        }
        Scenario::Latency => {
            "A relay delays every reply. For cycles, each task has its own key; for handovers, four processes compete for one. They hold it for 1 ms, or with half as many tasks for 5 ms."
        }
    }
}

fn describe_metric(metric: Metric) -> &'static str {
    match metric {
        Metric::PairLatency => {
            "Time of an acquire/release cycle in µs: median / 99th percentile (relative to the baseline)."
        }
        Metric::PairsPerSecond => "Cycles per second of all tasks (relative to the baseline).",
        Metric::ReentryLatency => "Time of a reentrant cycle in µs: median / 99th percentile.",
        Metric::HandoverLatency => {
            "From just before a release to the grant to another task in µs: median / 99th percentile (relative to the baseline's release and acquire)."
        }
        Metric::HandoversPerSecond => {
            "Changes of holder per second (relative to the baseline's cycles)."
        }
        Metric::TurnsPerSecond => "Grants per second, including those to the same task.",
        Metric::RequestsPerHandover => "Requests per handover, counted by the store.",
        Metric::DeathToGrant => {
            "From the holder's death to the next grant in ms: median / 99th percentile."
        }
        Metric::RequestsPerSecond => "Requests per second, counted by the store.",
        Metric::Connections => "Connections of the client.",
        Metric::ClientCpu => "CPU time of the client in ms per second.",
        Metric::ClientMemory => "Additional memory of the client in KiB.",
        Metric::CpuPerRenewal => "CPU time of the client in µs, per lock and third of its lease.",
        Metric::MemoryPerLock => "Additional memory of the client per lock in bytes.",
        Metric::SalesPerSecond => "Sales per second, after the first 2 s.",
        Metric::LongestWait => {
            "The longest time from a call to its grant or refusal in ms; a sale ends 2 s after the last arrival."
        }
        Metric::FailedBuyers => "The percentage of buyers who got an error other than a timeout.",
        Metric::AddedDelay => "The delay that the relay adds to a round trip, in µs.",
        Metric::SmallestShare => {
            "The grants of the task that got the fewest, in percent of the mean."
        }
        Metric::RoundTrips => "The time of a cycle with replies 40 ms late, divided by that delay.",
        Metric::PermitsInUse => {
            "For this figure, 200 tasks in four clients compete for 100 permits instead, and hold each for 50 to 150 ms."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_rounds_and_groups_thousands() {
        let texts = [0.0, 0.1234, 1.5, 12.34, 7.0, 1234.5, 1_234_567.0, -4321.0].map(number);
        let expected = [
            "0",
            "0.123",
            "1.50",
            "12.3",
            "7",
            "1,234",
            "1,234,567",
            "-4,321",
        ];
        assert_eq!(texts, expected);
    }
}
