//! Writes the figures of one full benchmark run into the manual and the README. `make bench` calls it from the root
//! of the repository, with the commit as its argument.

mod chart;
mod tables;

use std::{env, error::Error, fs};

use lock_bench::{Kind, Metric, Record, Scenario};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Identifies a figure: its scenario, size and metric.
type Figure = (Scenario, usize, Metric);

const STORES: [(Kind, &str); 7] = [
    (Kind::Redis, "Redis"),
    (Kind::Redlock, "Redlock"),
    (Kind::Postgres, "Postgres"),
    (Kind::MySql, "MariaDB"),
    (Kind::Etcd, "etcd"),
    (Kind::ZooKeeper, "ZooKeeper"),
    (Kind::Sqlite, "SQLite"),
];

/// This library cannot wait, so its figures under contention are those of the benchmark's own polling loop.
const POLLED: &str = "distributed-lock-redis";

/// The rounds of `make bench`. They are written with its figures, so that the two always match.
const METHOD: &str = "\
Each round measures every contender of a store, in alternating order. With added latency, as in the chart, the stores take
turns in each round too. Every process has a two-thread runtime.

| Figures | Rounds |
|---|---|
| Contended locks | Three of 5 s, or of 3 s with 5 ms holds; the baseline's rounds take 200 ms |
| Free locks, 16 tasks with added latency | Fifteen of 333 ms |
| Other free and shared locks | Fifteen of 67 ms |
| Permits in use | Three of 5 s, each after a warm-up of 1 s |
| Sales | Three of 5 s, each in a new process |

For the figures on loopback, the stores run one after another. A virtual machine's speed can halve for minutes, so a factor of
two between stores can be noise there. Ratios within a store vary less, except in sales.";

/// The records of `report.json`.
struct Run(Vec<Record>);

impl Run {
    fn get(&self, store: Kind, contender: &str, figure: Figure) -> Option<&Record> {
        self.0.iter().find(|it| {
            (it.store, &*it.contender, (it.scenario, it.tasks, it.metric))
                == (store, contender, figure)
        })
    }

    /// The contenders of a store in a scenario: distlock, the baseline, and then the others by name.
    fn contenders(&self, store: Kind, scenario: Scenario) -> Vec<&str> {
        let records = self
            .0
            .iter()
            .filter(|it| (it.store, it.scenario) == (store, scenario));
        let mut names: Vec<_> = records.map(|it| it.contender.as_str()).collect();
        names.sort_by_key(|name| (!name.starts_with("distlock"), *name != "floor", *name));
        names.dedup();
        names
    }
}

fn label(contender: &str) -> &str {
    match contender {
        "floor" => "baseline",
        "distlock-many-clients" => "distlock, 100 clients",
        POLLED => "distributed-lock-redis, polled",
        other => other,
    }
}

/// Formats a number with three significant digits at most.
fn number(value: f64) -> String {
    if value < 0.05 || (9.95..999.5).contains(&value) {
        return format!("{value:.0}");
    }
    if value < 9.95 {
        return format!("{value:.1}");
    }
    let step = 10_f64.powi(value.log10() as i32 - 2);
    let rounded = ((value / step).round() * step) as u64;
    format!("{},{:03}", rounded / 1000, rounded % 1000)
}

/// Formats the median with the range of the rounds, or a dash if the figure is missing.
fn with_range(record: Option<&Record>) -> String {
    let Some(record) = record else {
        return "–".to_owned();
    };
    let [median, low, high] = [record.median, record.low, record.high].map(number);
    if low == high {
        median
    } else {
        format!("{median} ({low}–{high})")
    }
}

/// Replaces the text between `<!-- name -->` and `<!-- /name -->`.
fn fill(page: &str, name: &str, text: &str) -> Result<String> {
    let (start, end) = (format!("<!-- {name} -->"), format!("<!-- /{name} -->"));
    let parts = page.split_once(&start).zip(page.split_once(&end));
    let ((before, _), (_, after)) =
        parts.ok_or(format!("the page lacks the marker {start} or {end}"))?;
    Ok(format!(
        "{before}{start}\n\n{}\n\n{end}{after}",
        text.trim_end()
    ))
}

fn update(path: &str, blocks: &[(&str, String)]) -> Result<()> {
    let mut page = fs::read_to_string(path)?;
    for (name, text) in blocks {
        page = fill(&page, name, text)?;
    }
    Ok(fs::write(path, page)?)
}

fn main() -> Result<()> {
    let commit = env::args().nth(1).ok_or("usage: manual COMMIT")?;
    let run = Run(serde_json::from_slice(&fs::read(
        "target/bench/report.json",
    )?)?);
    // The first line is "Measured DATE in TIME on MACHINE, with VERSIONS."
    let report = fs::read_to_string("target/bench/report.md")?;
    let setup = report.lines().next().unwrap_or_default();
    let machine = setup
        .split_once(" on ")
        .and_then(|(_, rest)| rest.split_once(", with "));
    let (machine, _) = machine.ok_or("report.md does not name the machine")?;

    let blocks = [
        ("contended", tables::contended(&run)),
        ("free", tables::free(&run)),
        ("sale", tables::sale(&run)),
        ("many-items", tables::many_items(&run)),
        ("shared", tables::shared(&run)),
        ("setup", format!("Commit {commit}. {setup}\n\n{METHOD}")),
    ];
    update("docs/benchmarks.md", &blocks)?;
    let headlines = format!("{}\nCommit {commit} on {machine}.", tables::headlines(&run));
    update("README.md", &[("headlines", headlines)])?;
    fs::write("docs/images/stores.svg", chart::stores(&run, setup))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_rounds_to_three_digits() {
        let values = [0.0, 0.04, 0.26, 9.96, 999.6, 4_225.4, 36_979.0];
        let texts = values.map(number);
        assert_eq!(texts, ["0", "0", "0.3", "10", "1,000", "4,230", "37,000"]);
    }

    #[test]
    fn fill_replaces_only_marked_text() {
        let filled = fill("a <!-- x -->old<!-- /x --> b", "x", "new\n").ok();
        assert_eq!(
            filled.as_deref(),
            Some("a <!-- x -->\n\nnew\n\n<!-- /x --> b")
        );
        assert!(fill("a <!-- x --> b", "x", "new").is_err());
    }
}
