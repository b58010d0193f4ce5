//! The report and its output formats.

mod bars;
mod charts;
mod html;
mod lines;
mod overview;
mod summary;
mod table;

use serde::Serialize;

pub use self::{
    bars::{BarChart, BarRow},
    table::markdown_table,
};
use crate::{Error, Features, Kind, Metric, Record, Result, Scenario};

/// The results of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Report {
    /// When the run began, in UTC.
    pub date: String,
    /// The duration of the run, in seconds.
    pub took: u64,
    /// A description of the machine.
    pub machine: String,
    /// The versions of the stores, the libraries and the compiler.
    pub versions: Vec<String>,
    /// The contenders and their features.
    pub features: Vec<FeatureRow>,
    /// The measurements.
    pub records: Vec<Record>,
    /// The latency distributions behind the records.
    pub distributions: Vec<Distribution>,
    /// The measurements that could not be taken.
    pub gaps: Vec<Gap>,
}

/// A contender and its features.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FeatureRow {
    /// The store.
    pub store: Kind,
    /// The contender.
    pub contender: String,
    /// The contender's features.
    pub features: Features,
}

/// A latency distribution over all rounds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Distribution {
    /// The store.
    pub store: Kind,
    /// The contender.
    pub contender: String,
    /// The scenario.
    pub scenario: Scenario,
    /// The number of tasks.
    pub tasks: usize,
    /// What was measured.
    pub metric: Metric,
    /// Pairs of a quantile from 0 to 1 and its latency, in the metric's unit.
    pub points: Vec<(f64, f64)>,
}

/// A measurement that could not be taken.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Gap {
    /// The store.
    pub store: Kind,
    /// The contender.
    pub contender: String,
    /// The scenario.
    pub scenario: Scenario,
    /// The number of tasks.
    pub tasks: usize,
    /// The reason.
    pub why: String,
}

impl Report {
    /// The records as a JSON array.
    ///
    /// # Errors
    ///
    /// When a figure cannot be written as JSON.
    pub fn json(&self) -> Result<String> {
        let json = serde_json::to_string_pretty(&self.records);
        json.map_err(|error| Error::failed("cannot serialize the records", error))
    }

    /// Renders a self-contained HTML page without scripts.
    ///
    /// # Errors
    ///
    /// None at present.
    pub fn html(&self) -> Result<String> {
        Ok(html::page(self))
    }

    /// The plot of the scenario `rush`, as an SVG image that is legible on light and dark pages.
    pub fn rush_svg(&self) -> String {
        charts::rush(self).svg().into_string()
    }

    /// The records of a metric in a scenario.
    fn records_of(&self, scenario: Scenario, metric: Metric) -> impl Iterator<Item = &Record> {
        let records = self.records.iter();
        records.filter(move |record| (record.scenario, record.metric) == (scenario, metric))
    }

    /// The measured stores.
    fn stores(&self) -> Vec<Kind> {
        let mut stores: Vec<_> = self.records.iter().map(|one| one.store).collect();
        stores.sort();
        stores.dedup();
        stores
    }

    /// Renders Markdown tables that compare distlock with the best alternative and with each other contender.
    pub fn summary(&self) -> String {
        let tables = summary::best_alternatives(self)
            .into_iter()
            .chain(overview::ratios(self));
        tables.map(|table| table.markdown()).collect()
    }

    /// The tables as Markdown.
    pub fn markdown(&self) -> String {
        let mut text = format!(
            "Measured {} in {} s on {}, with {}.\n",
            self.date,
            self.took,
            self.machine,
            self.versions.join(", ")
        );
        for table in table::all(self) {
            text.push_str(&table.markdown());
        }
        text
    }
}

/// Describes the processor, cores, memory and operating system, where /proc provides them.
pub(crate) fn machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let cores = std::thread::available_parallelism().map_or(0, |cores| cores.get());
    let model = field(&read("/proc/cpuinfo"), "model name")
        .unwrap_or_else(|| "an unknown processor".to_owned());
    let memory = field(&read("/proc/meminfo"), "MemTotal")
        .and_then(|text| text.split_whitespace().next()?.parse::<f64>().ok())
        .map_or_else(String::new, |kib| {
            format!(", {:.0} GiB", kib / 1024.0 / 1024.0)
        });
    format!("{model}, {cores} cores{memory}, {}", std::env::consts::OS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::set_ratios;

    fn record(contender: &str, tasks: usize, median: f64) -> Record {
        Record {
            store: Kind::Redis,
            contender: contender.to_owned(),
            scenario: Scenario::Pairs,
            tasks,
            metric: Metric::PairLatency,
            unit: Metric::PairLatency.unit().to_owned(),
            median,
            p99: Some(median * 2.0),
            rounds: 5,
            ratio: None,
            to_distlock: None,
            low: median,
            high: median,
        }
    }

    fn report() -> Report {
        let mut records = vec![
            record("a<b>|c", 1, 150.0),
            record("distlock", 1, 110.0),
            record("distlock", 16, 1234.0),
            record("floor", 1, 100.0),
            record("floor", 16, 1000.0),
        ];
        set_ratios(&mut records);
        Report {
            date: "2030-01-02T03:04:05Z".to_owned(),
            records,
            distributions: vec![Distribution {
                store: Kind::Redis,
                contender: "distlock".to_owned(),
                scenario: Scenario::Pairs,
                tasks: 1,
                metric: Metric::PairLatency,
                points: vec![(0.5, 110.0), (0.99, 220.0)],
            }],
            gaps: vec![Gap {
                store: Kind::Postgres,
                contender: "advisory".to_owned(),
                scenario: Scenario::Held,
                tasks: 1000,
                why: "a connection each".to_owned(),
            }],
            ..Report::default()
        }
    }

    #[test]
    fn markdown_lists_distlock_first_with_baseline_ratios() {
        let text = report().markdown();
        let pairs = text
            .split("### Acquire and release")
            .nth(1)
            .expect("a table of cycles");
        let rows: Vec<_> = pairs
            .lines()
            .filter(|line| line.starts_with("| Redis"))
            .collect();
        assert_eq!(
            rows,
            [
                "| Redis | distlock | 110 / 220 (1.10×) | 1,234 / 2,468 (1.23×) |",
                "| Redis | floor | 100 / 200 | 1,000 / 2,000 |",
                r"| Redis | a<b>\|c | 150 / 300 (1.50×) | – |",
            ]
        );
        assert!(
            text.contains("| Postgres | advisory | Locks held, 1,000 locks | a connection each |")
        );
    }

    #[test]
    fn summary_has_ratios_for_each_distlock_variant() {
        let mut report = report();
        report
            .records
            .push(record("distlock-async-commit", 1, 75.0));
        let text = report.summary();
        for row in [
            "| Redis | distlock | floor | 1.10 | – |",
            r"| Redis | distlock | a<b>\|c | 0.733 | – |",
            r"| Redis | distlock-async-commit | a<b>\|c | 0.500 | – |",
            // A variant of distlock does not count as an alternative library.
            r"| 110 | 150 | a<b>\|c |",
        ] {
            assert!(text.contains(row), "{text}");
        }
    }

    #[test]
    fn json_is_array_of_records() {
        let report = report();
        let read: Vec<Record> =
            serde_json::from_str(&report.json().expect("JSON")).expect("records");
        assert_eq!(read, report.records);
        let values: serde_json::Value =
            serde_json::from_str(&report.json().expect("JSON")).expect("values");
        assert_eq!(values[1]["metric"], "pair_latency");
        assert_eq!(values[1]["scenario"], "pairs");
        assert_eq!(values[1]["store"], "redis");
    }

    #[test]
    fn rush_many_has_its_own_table_and_stays_out_of_rush_svg() {
        let sales = Record {
            scenario: Scenario::RushMany,
            metric: Metric::SalesPerSecond,
            ..record("distlock", 40_000, 6_000.0)
        };
        let report = Report {
            records: vec![sales],
            ..Report::default()
        };
        for text in [report.markdown(), report.html().expect("a page")] {
            assert!(text.contains("40,000 arrivals/s"), "{text}");
        }
        assert_eq!(report.rush_svg(), Report::default().rush_svg());
    }

    #[test]
    fn rush_table_and_plot_include_zero_sales() {
        let sales = |contender, rate, sales| Record {
            scenario: Scenario::Rush,
            metric: Metric::SalesPerSecond,
            p99: None,
            ..record(contender, rate, sales)
        };
        let report = Report {
            records: vec![
                sales("a<b>", 100, 90.0),
                sales("a<b>", 10_000, 0.0),
                sales("distlock", 0, 150.0),
                sales("distlock", 100, 100.0),
                sales("distlock", 10_000, 145.0),
            ],
            ..Report::default()
        };
        let tables = report.markdown();
        for row in [
            "| store | contender | calm | 100 arrivals/s | 10,000 arrivals/s |",
            "| Redis | distlock | 150 | 100 | 145 |",
            "| Redis | a<b> | – | 90 | 0 |",
        ] {
            assert!(tables.contains(row), "{tables}");
        }
        let (image, page) = (report.rush_svg(), report.html().expect("a page"));
        assert!(image.starts_with(r#"<svg xmlns="http://www.w3.org/2000/svg""#));
        for plot in [image, page] {
            assert_eq!(plot.matches("<circle").count(), 4, "{plot}");
            assert!(plot.contains("stroke-dasharray") && plot.contains("a&lt;b&gt;"));
            assert!(!plot.contains("NaN"), "{plot}");
        }
    }

    #[test]
    fn html_has_plots_and_escapes_names() {
        let page = report().html().expect("a page");
        assert!(page.contains("<svg") && page.contains("distlock"));
        assert!(!page.contains("<script") && !page.contains("a<b>"));
        assert!(Report::default().html().is_ok(), "an empty report renders");
    }
}
