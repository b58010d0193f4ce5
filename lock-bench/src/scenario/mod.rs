//! Runs the scenarios, and collects their results.

mod contend;
mod cycles;
mod death;
mod idle;
mod latency;
mod permits;
mod reentry;
mod rush;
mod turns;

use std::{collections::BTreeMap, future::Future, sync::Arc, time::Duration};

use hdrhistogram::Histogram;
use tokio::time::timeout;

pub(crate) use contend::contend;
pub(crate) use idle::IdleLocks;
pub(crate) use rush::run_sale;
pub(crate) use turns::{Turn, in_turns};

use self::cycles::Cycle;
use crate::{
    Contender, Distribution, Error, Gap, Locks, Metric, Plan, Record, Result, Scenario, Target,
    awake::IdleSpinners,
    median, percentile,
    plan::{Contention, SHORT_HOLD},
    probe::Probe,
    record::{BASELINE, is_ours},
    statistics::histogram,
};

/// A store with all its contenders.
pub(crate) struct Participants<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) contention: Contention,
    pub(crate) target: Target,
    pub(crate) contenders: Vec<Box<dyn Contender>>,
    pub(crate) probe: Probe,
    pub(crate) results: Results,
    pub(crate) turn: Turn,
}

impl Participants<'_> {
    pub(crate) async fn run(&mut self, scenario: Scenario) -> Result<()> {
        use Scenario::{LockAll, Pairs, Readers, Reentry, Semaphore};
        // Handovers are excluded: they cross threads, and one in a few dozen would wait behind a spinning thread until
        // the scheduler's next tick.
        let is_latency_sensitive =
            matches!(scenario, Pairs | Reentry | Readers | Semaphore | LockAll);
        let plan = self.plan;
        let _awake =
            (is_latency_sensitive && self.target.kind.is_in_memory()).then(IdleSpinners::new);
        match scenario {
            Scenario::Pairs => cycles::run(self, scenario, Cycle::Exclusive, &plan.tasks).await,
            Scenario::Readers => cycles::run(self, scenario, Cycle::Read, &[1, plan.sharers]).await,
            Scenario::Semaphore => {
                cycles::run(self, scenario, Cycle::Permit, &[plan.sharers]).await?;
                permits::run(self).await
            }
            Scenario::LockAll => {
                cycles::run(self, scenario, Cycle::All, &[1]).await?;
                latency::count_round_trips(self).await
            }
            Scenario::Latency => latency::run(self).await,
            Scenario::Reentry => reentry::run(self).await,
            Scenario::Handover => contend::in_one_process(self).await,
            Scenario::HandoverProcesses => {
                contend::in_processes(self, scenario, plan.in_processes, SHORT_HOLD).await
            }
            Scenario::Death => death::run(self).await,
            Scenario::Held => idle::held(self).await,
            Scenario::Waiting => idle::waiting(self).await,
            Scenario::WaitingApart => idle::waiting_apart(self).await,
            Scenario::Clients => idle::clients(self).await,
            Scenario::Growth => idle::growth(self).await,
            Scenario::Rush | Scenario::RushMany => rush::run(self, scenario).await,
        }
    }

    /// Opens the contenders that can have `size` locks and waiters at once.
    async fn open(&mut self, scenario: Scenario, size: usize, ttl: Duration) -> Result<Vec<Entry>> {
        let target = self.target(size, ttl);
        let mut entries = Vec::new();
        for index in self.eligible(scenario, size) {
            let contender = &self.contenders[index];
            match with_timeout(Duration::ZERO, contender.open(&target)).await {
                Ok(locks) => entries.push(Entry { index, locks }),
                Err(error) => self.results.fail(contender.name(), scenario, size, error)?,
            }
        }
        Ok(entries)
    }

    fn target(&self, size: usize, ttl: Duration) -> Target {
        Target {
            size,
            ttl,
            ..self.target.clone()
        }
    }

    /// Returns the indexes of the contenders that run `scenario` and support `size` locks and waiters. Records a gap
    /// for those whose limit is lower.
    fn eligible(&mut self, scenario: Scenario, size: usize) -> Vec<usize> {
        let mut eligible = Vec::new();
        for (index, contender) in self.contenders.iter().enumerate() {
            let is_peer = contender.name() != BASELINE && !is_ours(contender.name());
            if !contender.takes_part(scenario, &self.target) || (is_peer && !scenario.has_peers()) {
                continue;
            }
            match contender.most() {
                Some(max) if max < size => {
                    let reason =
                        format!("needs a connection per holder and waiter; limited to {max}");
                    self.results
                        .record_gap(contender.name(), scenario, size, &reason);
                }
                _ => eligible.push(index),
            }
        }
        eligible
    }

    fn name(&self, index: usize) -> &'static str {
        self.contenders[index].name()
    }

    /// Returns the store's request count for the contender at `index`.
    async fn requests(&mut self, index: usize) -> Option<f64> {
        self.probe.requests(self.contenders[index].commands()).await
    }
}

/// An open contender with its index.
struct Entry {
    index: usize,
    locks: Arc<dyn Locks>,
}

/// Runs work that should take `time`, with a timeout, because some contenders may wait forever.
async fn with_timeout<T>(time: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    const MARGIN: Duration = Duration::from_secs(15);
    let late = |_| Err(Error::failed("timed out", "the contender did not finish"));
    timeout(time + MARGIN, work).await.unwrap_or_else(late)
}

async fn close(entries: Vec<Entry>) {
    for entry in entries {
        entry.locks.close().await;
    }
}

/// The results of one store.
pub(crate) struct Results {
    store: crate::Kind,
    series: BTreeMap<SeriesKey, Series>,
    gaps: Vec<Gap>,
}

type SeriesKey = (Scenario, usize, Metric, &'static str);

/// The values of one measurement in each round.
#[derive(Default)]
struct Series {
    medians: Vec<f64>,
    tails: Vec<f64>,
    times: Option<Histogram<u64>>,
}

impl Series {
    /// The median of the ratios to another series, round by round.
    fn ratio_to(&self, other: &Self) -> Option<f64> {
        let rounds = self.medians.iter().zip(&other.medians);
        let ratios: Vec<f64> = rounds.map(|(one, other)| one / other).collect();
        let is_complete = self.medians.len() == other.medians.len();
        median(&ratios).filter(|ratio| is_complete && ratio.is_finite())
    }
}

impl Results {
    pub(crate) fn new(store: crate::Kind) -> Self {
        Self {
            store,
            series: BTreeMap::new(),
            gaps: Vec::new(),
        }
    }

    /// Records the value of one round.
    fn record_value(
        &mut self,
        name: &'static str,
        scenario: Scenario,
        tasks: usize,
        metric: Metric,
        value: f64,
    ) {
        let series = self.series.entry((scenario, tasks, metric, name));
        series.or_default().medians.push(value);
    }

    /// Adds the times of one round, in nanoseconds, and converts them to the unit of `metric`.
    fn record_times(
        &mut self,
        name: &'static str,
        scenario: Scenario,
        tasks: usize,
        metric: Metric,
        times: &Histogram<u64>,
    ) {
        let unit = unit(metric);
        let (Some(middle), Some(tail)) = (percentile(times, 0.5), percentile(times, 0.99)) else {
            return;
        };
        let series = self.series.entry((scenario, tasks, metric, name));
        let series = series.or_default();
        series.medians.push(middle / unit);
        series.tails.push(tail / unit);
        // This cannot fail, since all histograms have the same range.
        let _ = series.times.get_or_insert_with(histogram).add(times);
    }

    /// Records a missing figure.
    fn record_gap(&mut self, name: &str, scenario: Scenario, tasks: usize, reason: &str) {
        let gap = Gap {
            store: self.store,
            contender: name.to_owned(),
            scenario,
            tasks,
            why: reason.to_owned(),
        };
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }

    /// Whether a figure is known to be missing.
    fn has_gap(&self, name: &str, scenario: Scenario, tasks: usize) -> bool {
        let mut gaps = self.gaps.iter();
        gaps.any(|gap| (gap.contender.as_str(), gap.scenario, gap.tasks) == (name, scenario, tasks))
    }

    /// Records a contender's failure as a gap. A failure of distlock or the baseline is returned as an error instead.
    fn fail(&mut self, name: &str, scenario: Scenario, tasks: usize, error: Error) -> Result<()> {
        if name == BASELINE || is_ours(name) {
            let what = format!(
                "{name} on {}, scenario {}, size {tasks}",
                self.store,
                scenario.name()
            );
            return Err(Error::failed(what, error));
        }
        self.record_gap(name, scenario, tasks, &error.to_string());
        Ok(())
    }

    pub(crate) fn finish(self) -> (Vec<Record>, Vec<Distribution>, Vec<Gap>) {
        let (mut records, mut distributions) = (Vec::new(), Vec::new());
        for (&(scenario, tasks, metric, name), series) in &self.series {
            let Some(middle) = median(&series.medians) else {
                continue;
            };
            let ours = self.series.get(&(scenario, tasks, metric, "distlock"));
            let bound = |of: fn(f64, f64) -> f64| series.medians.iter().copied().reduce(of);
            records.push(Record {
                store: self.store,
                contender: name.to_owned(),
                scenario,
                tasks,
                metric,
                unit: metric.unit().to_owned(),
                median: middle,
                p99: median(&series.tails),
                rounds: series.medians.len(),
                ratio: None,
                to_distlock: ours.and_then(|ours| series.ratio_to(ours)),
                low: bound(f64::min).unwrap_or(middle),
                high: bound(f64::max).unwrap_or(middle),
            });
            if let Some(times) = &series.times {
                let points = QUANTILES.iter().filter_map(|quantile| {
                    percentile(times, *quantile).map(|time| (*quantile, time / unit(metric)))
                });
                distributions.push(Distribution {
                    store: self.store,
                    contender: name.to_owned(),
                    scenario,
                    tasks,
                    metric,
                    points: points.collect(),
                });
            }
        }
        (records, distributions, self.gaps)
    }
}

/// The quantiles of a distribution.
const QUANTILES: [f64; 11] = [
    0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.995, 0.999, 0.9999,
];

/// The unit of a metric in nanoseconds.
fn unit(metric: Metric) -> f64 {
    match metric.unit() {
        "ms" => 1e6,
        _ => 1e3,
    }
}
