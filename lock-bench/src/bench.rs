//! Validates the options, runs the benchmark, and writes the output files.

use std::{
    fs::OpenOptions,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use futures_util::future::join_all;
use indicatif::{ProgressBar, ProgressStyle};
use tempfile::TempDir;
use uuid::Uuid;

use crate::{
    Args, Error, Kind, Plan, Report, Result, Roster, Scenario, Target,
    plan::{Contention, LONG_TTL},
    probe::Probe,
    record::{MANY_CLIENTS, MUTEX, set_ratios},
    report::{FeatureRow, machine},
    scenario::{Participants, Results, Turn, in_turns},
    serve::runtime,
};

/// A benchmark with validated options.
#[derive(Debug)]
pub struct Bench {
    stores: Vec<(Kind, String)>,
    /// Whether the caller named the stores or the scenarios.
    is_selected: bool,
    plan: Plan,
    contention: Contention,
    outputs: Outputs,
    roster: Roster,
    versions: Vec<String>,
    /// Deleted on drop.
    _directory: TempDir,
}

/// The paths of the output files.
#[derive(Clone, Debug)]
pub struct Outputs {
    json: Option<PathBuf>,
    html: Option<PathBuf>,
    markdown: Option<PathBuf>,
    svg: Option<PathBuf>,
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// All figures.
    pub report: Report,
    /// Whether the results were written to a file; if not, the caller should print them.
    pub is_written: bool,
}

impl Bench {
    /// Validates the options. If they name no store, the benchmark uses the stores that need no server, and the URLs
    /// that `private` returns.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] for an invalid option, [`Error::Output`] for a file that cannot be written.
    pub fn new(args: &Args, roster: Roster, private: impl FnOnce() -> Vec<String>) -> Result<Self> {
        let mut stores = args.stores()?;
        let plan = args.plan();
        if args.svg.is_some() && !plan.scenarios.contains(&Scenario::Rush) {
            return Err(Error::Usage("--svg needs the scenario `rush`".to_owned()));
        }
        let outputs = Outputs::create(args)?;
        let has_named_stores = !stores.is_empty();
        let directory = tempfile::tempdir()
            .map_err(|error| Error::failed("cannot create a temporary directory", error))?;
        if !has_named_stores {
            stores.push((Kind::Memory, "memory:".to_owned()));
            if cfg!(feature = "sqlite") {
                let path = directory.path().join("locks.db");
                stores.push((Kind::Sqlite, format!("sqlite://{}", path.display())));
            }
            for url in private() {
                stores.push((Kind::of(&url)?, url));
            }
        }
        stores.retain(|(kind, _)| args.selects(*kind));
        if stores.is_empty() {
            return Err(Error::Usage(
                "no store matches --kind; add one with --store".to_owned(),
            ));
        }
        Ok(Self {
            stores,
            is_selected: has_named_stores || !args.only.is_empty(),
            plan,
            contention: args.contention(),
            outputs,
            roster,
            versions: vec![format!("distlock {}", env!("CARGO_PKG_VERSION"))],
            _directory: directory,
        })
    }

    /// Adds versions to the report, such as `library 1.2`.
    pub fn with_versions(mut self, versions: impl IntoIterator<Item = String>) -> Self {
        self.versions.extend(versions);
        self
    }

    /// Runs the benchmark and writes the output files.
    ///
    /// # Errors
    ///
    /// When a store cannot be reached, the baseline or distlock fails, or a file cannot be written. Failures
    /// of other libraries are in the report.
    pub fn run(self) -> Result<Outcome> {
        let (report, last_scenarios) = runtime()?.block_on(self.measure())?;
        let is_written = self.outputs.write(&report)?;
        last_scenarios.map(|()| Outcome { report, is_written })
    }

    /// Whether a scenario runs on a store.
    fn includes(&self, kind: Kind, scenario: Scenario) -> bool {
        match scenario {
            _ if !matches!(kind, Kind::Redlock | Kind::ZooKeeper | Kind::Other) => true,
            Scenario::Semaphore => kind != Kind::Redlock,
            // ZooKeeper allows 60 connections from one address by default, and Redlock multiplies
            // connections and renewals by the number of its servers.
            Scenario::Clients | Scenario::Growth => false,
            // These take long or do not depend on the store, so they only run on request.
            Scenario::Reentry | Scenario::Held | Scenario::Waiting | Scenario::WaitingApart => {
                self.is_selected
            }
            _ => true,
        }
    }

    /// Runs all scenarios. An error in the final, light scenarios is returned with the report, so that the earlier
    /// results are not lost.
    async fn measure(&self) -> Result<(Report, Result<()>)> {
        let begin = SystemTime::now();
        let mut report = Report {
            date: humantime::format_rfc3339_seconds(begin).to_string(),
            machine: machine(),
            versions: self.versions.clone(),
            ..Report::default()
        };
        report
            .versions
            .push(env!("DISTLOCK_BENCH_RUSTC").to_owned());
        let scenarios = self.plan.scenarios.iter().copied();
        let (light, heavy): (Vec<_>, Vec<_>) = scenarios.partition(|one| one.is_light());
        let bar = progress_bar(self.plan.scenarios.len());
        let prefix = format!("bench-{}", Uuid::new_v4().simple());
        let mut all = Vec::new();
        for (kind, url) in &self.stores {
            let target = Target {
                kind: *kind,
                url: url.clone(),
                ttl: LONG_TTL,
                prefix: prefix.clone(),
                size: 1,
            };
            // Fails at once if the URL is wrong.
            let store = distlock::open(url).await?;
            store
                .close()
                .await
                .map_err(|error| Error::failed(kind, error))?;
            let mut probe = Probe::open(&target).await?;
            let version = probe.version().await?;
            // Redis and Redlock can report the same version.
            let new = version.filter(|version| !report.versions.contains(version));
            report.versions.extend(new);
            let contenders = (self.roster)(*kind);
            let libraries = contenders
                .iter()
                .filter(|one| ![MUTEX, MANY_CLIENTS].contains(&one.name()));
            report.features.extend(libraries.map(|one| FeatureRow {
                store: *kind,
                contender: one.name().to_owned(),
                features: one.features(),
            }));
            all.push(Participants {
                plan: &self.plan,
                contention: self.contention,
                target,
                contenders,
                probe,
                results: Results::new(*kind),
                turn: Turn::default(),
            });
        }
        for scenario in heavy {
            let stores = all
                .iter_mut()
                .filter(|store| self.includes(store.target.kind, scenario));
            // The other scenarios compare the contenders of a store, and some leave it busy for a while.
            if scenario == Scenario::Latency {
                bar.set_message(scenario.name());
                in_turns(stores, scenario).await?;
            } else {
                for store in stores {
                    bar.set_message(format!("{}: {}", store.target.kind, scenario.name()));
                    store.run(scenario).await?;
                }
            }
            bar.inc(1);
        }
        let mut outcome = Ok(());
        for scenario in light {
            bar.set_message(scenario.name());
            let stores = all
                .iter_mut()
                .filter(|store| self.includes(store.target.kind, scenario));
            let results = join_all(stores.map(|store| store.run(scenario))).await;
            outcome = results.into_iter().fold(outcome, Result::and);
            bar.inc(1);
        }
        for participants in all {
            let (records, distributions, gaps) = participants.results.finish();
            report.records.extend(records);
            report.distributions.extend(distributions);
            report.gaps.extend(gaps);
        }
        bar.finish_and_clear();
        set_ratios(&mut report.records);
        report.took = begin.elapsed().unwrap_or_default().as_secs();
        Ok((report, outcome))
    }
}

/// A progress bar, which is only visible on a terminal.
fn progress_bar(steps: usize) -> ProgressBar {
    let bar = ProgressBar::new(steps as u64);
    if let Ok(style) = ProgressStyle::with_template("{elapsed_precise} {bar:32} {pos}/{len} {msg}")
    {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(500));
    bar
}

impl Outputs {
    fn create(args: &Args) -> Result<Self> {
        for path in [&args.json, &args.html, &args.markdown, &args.svg]
            .into_iter()
            .flatten()
        {
            let opened = OpenOptions::new().append(true).create(true).open(path);
            opened.map_err(|error| output_error(path, error))?;
        }
        Ok(Self {
            json: args.json.clone(),
            html: args.html.clone(),
            markdown: args.markdown.clone(),
            svg: args.svg.clone(),
        })
    }

    /// Writes the files. Returns whether there are any.
    fn write(&self, report: &Report) -> Result<bool> {
        let mut is_written = false;
        let files = [
            (&self.json, Report::json as fn(&Report) -> Result<String>),
            (&self.html, Report::html),
            (&self.markdown, |report| Ok(report.markdown())),
            (&self.svg, |report| Ok(report.rush_svg())),
        ];
        for (path, render) in files {
            if let Some(path) = path {
                std::fs::write(path, render(report)?).map_err(|error| output_error(path, error))?;
                is_written = true;
            }
        }
        Ok(is_written)
    }
}

fn output_error(path: &Path, error: std::io::Error) -> Error {
    Error::Output {
        path: path.display().to_string(),
        why: error,
    }
}
