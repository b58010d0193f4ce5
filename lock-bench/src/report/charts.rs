//! Selects the records of each chart.

use maud::{Html, html};

use super::{
    bars::{BarChart, BarRow},
    lines::{Level, Line, LineChart, Panel, Point},
    table::{self, number},
};
use crate::{Kind, Metric, Record, Report, Scenario, plan::CALM, record::BASELINE};

/// The latencies that also get a chart of their percentiles, each at one number of tasks.
const PERCENTILES: [(Scenario, Metric, usize); 2] = [
    (Scenario::Pairs, Metric::PairLatency, 1),
    (Scenario::Handover, Metric::HandoverLatency, 16),
];

/// Draws a metric: as lines if it was measured at several sizes, and otherwise as bars.
pub(super) fn of_metric(report: &Report, scenario: Scenario, metric: Metric) -> Html {
    let sizes = || report.records_of(scenario, metric).map(|one| one.tasks);
    let Some(largest) = sizes().max() else {
        return html! {};
    };
    if (scenario, metric) == (Scenario::Rush, Metric::SalesPerSecond) {
        return rush(report).svg();
    }
    // The sizes of `Latency` stand for different workloads.
    let is_series = scenario != Scenario::Latency && sizes().any(|size| size != largest);
    html! {
        @if is_series {
            (by_size(report, scenario, metric).svg())
        } @else {
            (Html::from_already_escaped(bars(report, scenario, metric, largest).svg()))
        }
        @for (.., tasks) in PERCENTILES.iter().filter(|one| (one.0, one.1) == (scenario, metric)) {
            @let chart = percentiles(report, scenario, metric, *tasks);
            @if !chart.panels.is_empty() { (chart.svg()) }
        }
    }
}

/// The sales of the `rush` scenario, with distlock's rate without overload as a dashed line.
pub(super) fn rush(report: &Report) -> LineChart {
    let (scenario, metric) = (Scenario::Rush, Metric::SalesPerSecond);
    let mut chart = LineChart {
        title: "Sales a second: one lock, 5 ms of work, buyers wait up to 1 s".to_owned(),
        x_label: "arrivals a second",
        shares_y_axis: true,
        ..by_size(report, scenario, metric)
    };
    for panel in &mut chart.panels {
        let calm = report.records_of(scenario, metric).find(|one| {
            (table::store(one.store), &*one.contender, one.tasks) == (panel.title, "distlock", CALM)
        });
        panel.level = calm.map(|calm| Level {
            name: "distlock, calm (8 buyers)",
            color: DISTLOCK_COLOR,
            y: calm.median,
        });
    }
    chart
}

fn by_size(report: &Report, scenario: Scenario, metric: Metric) -> LineChart {
    let points = |store, name: &str| {
        let records = report.records_of(scenario, metric);
        let own = records.filter(|one| one.store == store && one.contender == name);
        let point = |record: &Record| Point {
            x: record.tasks as f64,
            y: record.median,
            low: record.low,
            high: record.high,
        };
        own.filter(|one| one.tasks != CALM).map(point).collect()
    };
    LineChart {
        title: table::metric_heading(metric).to_owned(),
        x_label: table::size_unit(scenario),
        x_tick: |size| Some(number(size)),
        shares_y_axis: false,
        panels: panels(report, points),
    }
}

/// Quantile `q` is at `1 / (1 - q)`, which spreads out the tail.
fn percentiles(report: &Report, scenario: Scenario, metric: Metric, tasks: usize) -> LineChart {
    let points = |store, name: &str| {
        let own = report.distributions.iter().filter(|one| {
            (one.store, one.scenario, one.metric, one.tasks) == (store, scenario, metric, tasks)
                && one.contender == name
        });
        let point = |&(quantile, time): &(f64, f64)| Point {
            x: 1.0 / (1.0 - quantile),
            y: time,
            low: time,
            high: time,
        };
        own.flat_map(|one| &one.points).map(point).collect()
    };
    let (heading, size) = (table::metric_heading(metric), table::size(scenario, tasks));
    LineChart {
        title: format!("{heading}, {size}"),
        x_label: "percentile",
        x_tick: |x| match x.round() as u64 {
            2 => Some("50".to_owned()),
            10 => Some("90".to_owned()),
            100 => Some("99".to_owned()),
            1_000 => Some("99.9".to_owned()),
            10_000 => Some("99.99".to_owned()),
            _ => None,
        },
        shares_y_axis: false,
        panels: panels(report, points),
    }
}

const DISTLOCK_COLOR: &str = "#00936c";
const BASELINE_COLOR: &str = "#8c8c8c";
const OTHER_COLORS: [&str; 4] = ["#d95f02", "#7f78c8", "#dd3f82", "#ad8024"];

/// Returns a panel for each store, with a line for each contender that has points. A contender has the same color in
/// every chart.
fn panels(report: &Report, points: impl Fn(Kind, &str) -> Vec<Point>) -> Vec<Panel> {
    let mut panels = Vec::new();
    for store in report.stores() {
        let records = report.records.iter().filter(|one| one.store == store);
        let mut other_colors = OTHER_COLORS.into_iter().cycle();
        let lines = table::contenders(records)
            .into_iter()
            .map(|(_, name)| Line {
                name: name.to_owned(),
                color: match name {
                    "distlock" => DISTLOCK_COLOR,
                    BASELINE => BASELINE_COLOR,
                    _ => other_colors.next().unwrap_or_default(),
                },
                points: points(store, name),
            });
        panels.push(Panel {
            title: table::store(store),
            lines: lines.filter(|line| !line.points.is_empty()).collect(),
            level: None,
        });
    }
    panels.retain(|panel| !panel.lines.is_empty());
    panels
}

fn bars(report: &Report, scenario: Scenario, metric: Metric, tasks: usize) -> BarChart<'_> {
    let records = || {
        report
            .records_of(scenario, metric)
            .filter(|one| one.tasks == tasks)
    };
    let row = |(store, name)| BarRow {
        name: table::store(store).to_owned(),
        note: name,
        records: vec![records().find(|one| one.store == store && one.contender == name)],
    };
    let title = table::metric_heading(metric).to_owned();
    BarChart {
        panels: vec![(title, table::size(scenario, tasks))],
        rows: table::contenders(records()).into_iter().map(row).collect(),
        legend: "Bars show the median of the rounds, and lines their range.",
        number,
    }
}
