//! Renders the report as an HTML page without scripts.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::{
    plot::{self, Colors, Dot, DotPlot, Line, LinePlot},
    rush,
    table::{self, Table},
};
use crate::{Kind, Metric, Record, Report, Scenario, record::is_ours};

const STYLE: &str = "
:root { color-scheme: light dark; --text: #222; --page: #fff; --line: #ddd; --ours: #e4f4ee; --quiet: #666 }
@media (prefers-color-scheme: dark) {
  :root { --text: #ddd; --page: #161616; --line: #3c3c3c; --ours: #143a2f; --quiet: #a0a0a0 }
}
body { font: 16px/1.5 system-ui, sans-serif; max-width: 82rem; margin: 2rem auto; padding: 0 1rem; color: var(--text); background: var(--page); overflow-wrap: break-word }
h2 { margin-top: 2.5rem; border-bottom: 1px solid var(--line) }
.plots { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 28rem), 1fr)); gap: 1.5rem }
figure { margin: 0; font-size: 0.86rem } svg { width: 100%; height: auto }
svg text { font-size: 13px; fill: var(--text) } .grid { stroke: var(--line) }
.row { grid-column: 1 / -1 }
.legend { display: flex; flex-wrap: wrap; gap: 0 1rem; margin: 0; padding: 0; list-style: none }
.legend i { display: inline-block; width: 1.2em; height: 0.3em; margin-right: 0.4em; vertical-align: middle }
.dots { display: grid; grid-template-columns: minmax(6rem, max-content) 1fr max-content; gap: 0 0.8rem; margin-top: 0.4rem }
.dots > span { overflow-wrap: anywhere } .track, .axis { position: relative; margin: 0 1.2rem 0 0.6rem }
.axis { height: 1.5em } .axis span { position: absolute; transform: translateX(-50%); white-space: nowrap }
.track .grid { position: absolute; top: 0; bottom: 0; border-left: 1px solid var(--line) }
.track .dot { position: absolute; top: 50%; width: 0.7rem; height: 0.7rem; margin: -0.35rem; border-radius: 50% }
.wide { overflow-x: auto }
table { border-collapse: collapse; font-size: 0.86rem; margin: 0.5rem 0 1rem }
th, td { border: 1px solid var(--line); padding: 0.25rem 0.6rem; text-align: left; white-space: nowrap; vertical-align: top }
.words td, .words th { white-space: normal; min-width: 5rem }
.number { text-align: right; font-variant-numeric: tabular-nums }
tr.ours { background: var(--ours); font-weight: 600 } tr.floor { color: var(--quiet) }
";

pub(super) fn page(report: &Report) -> String {
    let tables = table::all(report);
    let sections = SECTIONS
        .iter()
        .filter(|section| tables.iter().any(|table| section.has(table)))
        .map(|section| section.draw(report, &tables));
    let others = |table: &&Table| table.scenario.is_none();
    let first: Vec<_> = tables.iter().take_while(others).collect();
    let last = tables.iter().skip(first.len()).filter(others);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "distlock: the stores side by side" }
                style { (PreEscaped(STYLE)) }
            }
            body {
                h1 { "distlock: the stores side by side" }
                p { "Measured " (report.date) " in " (report.took) " s on " (report.machine) "." }
                p { (report.versions.join(" · ")) }
                p {
                    "The baseline, named floor, sends the same requests from the same client library, "
                    "and no more; figures in parentheses are multiples of it. Figures are medians of "
                    "interleaved rounds; all axes are logarithmic, except for sales."
                }
                @for table in &first { h2 { (table.title) } (render_table(table)) }
                @for section in sections { (section) }
                @for table in last { h2 { (table.title) } (render_table(table)) }
            }
        }
    };
    page.into_string()
}

/// A part of the page: the tables and plots of some scenarios.
struct Section {
    title: &'static str,
    scenarios: &'static [Scenario],
    plots: &'static [PlotSpec],
}

/// How to draw a plot from the report.
enum PlotSpec {
    /// One plot per store, with all contenders: a metric by the number of tasks.
    OverTasks(Scenario, Metric, &'static str, &'static str),
    /// One plot per store, with all contenders: a latency distribution.
    Times(Scenario, usize, Metric, &'static str),
    /// One plot of distlock on all stores: a metric by the number of tasks.
    Stores(Scenario, Metric, &'static str, &'static str),
    /// One plot of all contenders on all stores: a metric at the largest number of tasks. The strings are the title and
    /// the unit.
    All(Scenario, Metric, &'static str, &'static str),
    /// One plot with a panel for each store: sales by arrival rate.
    Rush,
}

const SECTIONS: &[Section] = &[
    Section {
        title: "Uncontended locks",
        scenarios: &[Scenario::Pairs],
        plots: &[
            PlotSpec::Stores(Scenario::Pairs, Metric::PairsPerSecond, "tasks", "cycles/s"),
            PlotSpec::OverTasks(Scenario::Pairs, Metric::PairsPerSecond, "tasks", "cycles/s"),
            PlotSpec::Times(Scenario::Pairs, 1, Metric::PairLatency, "one cycle, µs"),
        ],
    },
    Section {
        title: "Reentrant locks",
        scenarios: &[Scenario::Reentry],
        plots: &[PlotSpec::All(
            Scenario::Reentry,
            Metric::ReentryLatency,
            "Reentrant acquire and release",
            "µs",
        )],
    },
    Section {
        title: "Contended locks",
        scenarios: &[Scenario::Handover, Scenario::HandoverProcesses],
        plots: &[
            PlotSpec::Stores(
                Scenario::Handover,
                Metric::TurnsPerSecond,
                "contending tasks",
                "grants/s",
            ),
            PlotSpec::OverTasks(
                Scenario::Handover,
                Metric::HandoverLatency,
                "contending tasks",
                "release to grant, µs",
            ),
            PlotSpec::OverTasks(
                Scenario::Handover,
                Metric::TurnsPerSecond,
                "contending tasks",
                "grants/s",
            ),
            PlotSpec::Times(
                Scenario::Handover,
                16,
                Metric::HandoverLatency,
                "release to grant, µs",
            ),
            PlotSpec::All(
                Scenario::Handover,
                Metric::RequestsPerHandover,
                "Requests per handover",
                "requests",
            ),
            PlotSpec::All(
                Scenario::HandoverProcesses,
                Metric::HandoverLatency,
                "Release to grant, in four processes",
                "µs",
            ),
        ],
    },
    Section {
        title: "Shared locks, and several at once",
        scenarios: &[Scenario::Readers, Scenario::Semaphore, Scenario::LockAll],
        plots: &[
            PlotSpec::All(
                Scenario::Readers,
                Metric::PairsPerSecond,
                "Readers",
                "cycles/s",
            ),
            PlotSpec::All(
                Scenario::Semaphore,
                Metric::PairsPerSecond,
                "Semaphore",
                "cycles/s",
            ),
            PlotSpec::All(
                Scenario::Semaphore,
                Metric::PermitsInUse,
                "Permits in use",
                "%",
            ),
            PlotSpec::All(
                Scenario::LockAll,
                Metric::PairLatency,
                "Twenty locks at once",
                "µs",
            ),
        ],
    },
    Section {
        title: "Network latency",
        scenarios: &[Scenario::Latency],
        plots: &[
            PlotSpec::All(
                Scenario::Latency,
                Metric::PairsPerSecond,
                "Uncontended",
                "cycles/s",
            ),
            PlotSpec::All(
                Scenario::Latency,
                Metric::TurnsPerSecond,
                "Four processes",
                "grants/s",
            ),
        ],
    },
    Section {
        title: "One lock in overload",
        scenarios: &[Scenario::Rush],
        plots: &[PlotSpec::Rush],
    },
    Section {
        title: "Many locks in overload",
        scenarios: &[Scenario::RushMany],
        // A logarithmic axis would hide a collapse to zero.
        plots: &[],
    },
    Section {
        title: "A holder dies",
        scenarios: &[Scenario::Death],
        plots: &[PlotSpec::All(
            Scenario::Death,
            Metric::DeathToGrant,
            "Death to the next grant",
            "ms",
        )],
    },
    Section {
        title: "Idle holders and waiters",
        scenarios: &[
            Scenario::Held,
            Scenario::Waiting,
            Scenario::WaitingApart,
            Scenario::Clients,
        ],
        plots: &[
            PlotSpec::All(
                Scenario::Held,
                Metric::RequestsPerSecond,
                "Requests",
                "requests/s",
            ),
            PlotSpec::All(
                Scenario::Held,
                Metric::Connections,
                "Client connections",
                "connections",
            ),
            PlotSpec::All(Scenario::Held, Metric::ClientCpu, "Client CPU time", "ms/s"),
            PlotSpec::All(Scenario::Held, Metric::ClientMemory, "Client memory", "KiB"),
            PlotSpec::All(
                Scenario::Waiting,
                Metric::RequestsPerSecond,
                "Requests",
                "requests/s",
            ),
            PlotSpec::All(
                Scenario::Waiting,
                Metric::Connections,
                "Client connections",
                "connections",
            ),
            PlotSpec::All(
                Scenario::Waiting,
                Metric::ClientCpu,
                "Client CPU time",
                "ms/s",
            ),
            PlotSpec::All(
                Scenario::Waiting,
                Metric::ClientMemory,
                "Client memory",
                "KiB",
            ),
        ],
    },
    Section {
        title: "Scaling",
        scenarios: &[Scenario::Growth],
        plots: &[
            PlotSpec::Stores(
                Scenario::Growth,
                Metric::CpuPerRenewal,
                "locks held",
                "client CPU per renewal, µs",
            ),
            PlotSpec::Stores(
                Scenario::Growth,
                Metric::MemoryPerLock,
                "locks held",
                "client memory per lock, bytes",
            ),
        ],
    },
];

impl Section {
    fn has(&self, table: &Table) -> bool {
        table
            .scenario
            .is_some_and(|one| self.scenarios.contains(&one))
    }

    fn draw(&self, report: &Report, tables: &[Table]) -> Markup {
        let plots = self.plots.iter().flat_map(|plot| plot.draw(report));
        html! {
            h2 { (self.title) }
            div.plots { @for plot in plots { (plot) } }
            @for table in tables.iter().filter(|table| self.has(table)) {
                h3 { (table.title) }
                (render_table(table))
            }
        }
    }
}

/// The labels of the percentile axis. Quantile `q` is at `1 / (1 - q)`.
const PERCENTILES: &[(f64, &str)] = &[
    (2.0, "50 %"),
    (10.0, "90 %"),
    (100.0, "99 %"),
    (1_000.0, "99.9 %"),
    (10_000.0, "99.99 %"),
];

impl PlotSpec {
    fn draw(&self, report: &Report) -> Vec<Markup> {
        let stores = report.stores().into_iter();
        match self {
            Self::Rush => vec![html! { figure.row { (rush::inline(report)) } }],
            Self::OverTasks(scenario, metric, x_label, y_label) => stores
                .filter_map(|store| {
                    let colors = Colors::of(report, store);
                    let lines = colors.names().map(|name| Line {
                        name: name.to_owned(),
                        color: colors.color(name),
                        points: over_tasks(report, store, name, *scenario, *metric),
                        ranges: Vec::new(),
                    });
                    lines_plot(
                        table::store(store),
                        (x_label, &[]),
                        y_label,
                        lines.collect(),
                    )
                })
                .collect(),
            Self::Stores(scenario, metric, x_label, y_label) => {
                let lines = stores.map(|store| Line {
                    name: table::store(store).to_owned(),
                    color: plot::store_color(store),
                    points: over_tasks(report, store, "distlock", *scenario, *metric),
                    ranges: Vec::new(),
                });
                let plot = lines_plot("distlock", (x_label, &[]), y_label, lines.collect());
                plot.into_iter().collect()
            }
            Self::Times(scenario, tasks, metric, y_label) => stores
                .filter_map(|store| {
                    let colors = Colors::of(report, store);
                    let of = report.distributions.iter().filter(|one| {
                        (one.store, one.scenario, one.tasks, one.metric)
                            == (store, *scenario, *tasks, *metric)
                    });
                    let lines = of.map(|one| Line {
                        name: one.contender.clone(),
                        color: colors.color(&one.contender),
                        points: one
                            .points
                            .iter()
                            .map(|(share, time)| (1.0 / (1.0 - share), *time))
                            .collect(),
                        ranges: Vec::new(),
                    });
                    let size = table::size(*scenario, *tasks);
                    let title = format!("{}, {size}", table::store(store));
                    let x_label = "percentile";
                    lines_plot(&title, (x_label, PERCENTILES), y_label, lines.collect())
                })
                .collect(),
            Self::All(scenario, metric, title, unit) => {
                let of = |one: &&Record| (one.scenario, one.metric) == (*scenario, *metric);
                let records: Vec<_> = report.records.iter().filter(of).collect();
                let Some(max) = records.iter().map(|one| one.tasks).max() else {
                    return Vec::new();
                };
                let largest = || records.iter().copied().filter(|one| one.tasks == max);
                let dots = table::contenders(largest())
                    .into_iter()
                    .flat_map(|(store, name)| {
                        let color = Colors::of(report, store).color(name);
                        let of = move |one: &&Record| (one.store, &*one.contender) == (store, name);
                        largest().filter(of).map(move |one| Dot {
                            name: format!("{}: {name}", table::store(store)),
                            color,
                            value: one.median,
                        })
                    });
                let plot = DotPlot {
                    title: format!("{title}, {}", table::size(*scenario, max)),
                    unit,
                    dots: dots.collect(),
                };
                vec![plot.draw()]
            }
        }
    }
}

fn over_tasks(
    report: &Report,
    store: Kind,
    name: &str,
    scenario: Scenario,
    metric: Metric,
) -> Vec<(f64, f64)> {
    let of = report.records.iter().filter(|one| {
        (one.store, one.contender.as_str(), one.scenario, one.metric)
            == (store, name, scenario, metric)
            && one.median > 0.0
    });
    of.map(|one| (one.tasks as f64, one.median)).collect()
}

/// Draws lines; `None` if none of them has two points.
fn lines_plot(
    title: &str,
    (x_label, marks): (&'static str, &'static [(f64, &'static str)]),
    y_label: &'static str,
    mut lines: Vec<Line>,
) -> Option<Markup> {
    lines.retain(|line| line.points.len() > 1);
    let plot = LinePlot {
        title: title.to_owned(),
        x_label,
        y_label,
        marks,
        lines,
    };
    (!plot.lines.is_empty()).then(|| plot.draw())
}

fn render_table(table: &Table) -> Markup {
    let class = |row: &[String]| match row.get(1).map(String::as_str) {
        Some(name) if is_ours(name) => "ours",
        Some("floor") => "floor",
        _ => "other",
    };
    let numbers = table.numbers();
    let aligned = |column: usize| numbers[column].then_some("number");
    html! {
        p { (table.text) }
        div.wide {
            table class=(if table.scenario.is_none() { "words" } else { "figures" }) {
                thead { tr {
                    @for (column, cell) in table.head.iter().enumerate() {
                        th class=[aligned(column)] { (cell) }
                    }
                } }
                tbody {
                    @for row in &table.rows {
                        tr class=(class(row)) {
                            @for (column, cell) in row.iter().enumerate() {
                                td class=[aligned(column)] { (cell) }
                            }
                        }
                    }
                }
            }
        }
    }
}
