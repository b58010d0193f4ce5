//! Rounds of maintenance under load, with stock servers and default client settings.
//!
//! No fault is injected, so any second holder is a violation. So is a lost lock, unless a Redlock server has lost a vote
//! that its majority needed.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread::sleep,
    time::{Duration, Instant},
};

use clap::Args;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use super::{
    fleet::{Client, EventLog},
    long_holds::PER_CLIENT,
    name, with_acks,
};
use crate::{
    checker::{self, Violation},
    deployment::{Deployment, Maintenance, Servers},
    fenced::{self, ResourceProcess},
    history::now,
    proxy::Proxy,
};

const CLIENTS: u32 = 3;
const TASKS: u32 = 4;
const KEYS: u32 = 12;

/// How long clients may take to recover: more than twice the default TTL.
const PATIENCE: Duration = Duration::from_secs(90);

/// The arguments of `campaign maintenance`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The deployment
    #[arg(long)]
    pub store: Deployment,
    /// The number of rounds of each kind
    #[arg(long, default_value_t = 1)]
    pub rounds: usize,
    /// Only these kinds, instead of all that apply to the deployment
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<Maintenance>,
    /// How many Redis replicas must acknowledge a lock
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=1))]
    pub acks: u8,
    /// A setting for the data servers of Sentinel or Cluster, applied before each round
    #[arg(long, value_name = "NAME=VALUE")]
    pub redis_config: Vec<String>,
    /// Also write the figures of each kind to this file, as JSON
    #[arg(long)]
    pub report: Option<PathBuf>,
}

/// The result of all rounds of one kind.
#[derive(Debug)]
pub struct Report {
    title: String,
    rounds: usize,
    duration: Duration,
    grants: usize,
    /// The lost locks, without the expected ones.
    lost: usize,
    expected_losses: usize,
    /// Failed acquisitions and releases, by error.
    errors: BTreeMap<String, u64>,
    /// When each round began.
    starts: Vec<u64>,
    violations: Vec<Violation>,
}

/// Runs one kind of maintenance on new servers. `program` must have the subcommands `client` and `resource`.
///
/// # Panics
///
/// When a step of the maintenance fails.
pub fn run(options: &Options, maintenance: Maintenance, program: &Path) -> Report {
    let runtime = Runtime::new().expect("a runtime");
    let directory = tempfile::tempdir().expect("a temporary directory");
    let writes = directory.path().join("writes");
    let resource = ResourceProcess::start(
        Command::new(program)
            .args(["resource", "--log"])
            .arg(&writes),
    );
    let mut servers = options.store.start_for(maintenance);
    let title = format!(
        "{}, {}",
        runtime.block_on(servers.version()),
        name(maintenance)
    );
    let names = runtime.block_on(stable_names(&servers, maintenance));
    let url = url(&servers, &names, maintenance, options.acks);
    let mut load = Load::start(program, &url, &resource);

    let begin = Instant::now();
    let (mut starts, mut lost_votes) = (Vec::new(), Vec::new());
    while starts.len() < options.rounds && !load.is_stuck {
        configure(&servers, &options.redis_config);
        let round = starts.len();
        starts.push(now());
        lost_votes.extend(servers.maintain(maintenance, round, &mut || load.confirm("confirm", 1)));
        for (name, address) in names.iter().zip(servers.addresses()) {
            name.retarget(address);
        }
        load.confirm("confirm", 1);
    }
    let duration = begin.elapsed();
    // Some keys may be unavailable between rounds, but all must be available after the last one.
    load.confirm("confirm-renewal", KEYS);
    let mut violations = load.stop();

    resource.tally().expect("the resource flushes its log");
    let written = fenced::read_log(&writes).expect("the log of the resource");
    let log = load.log.lock();
    violations.extend(checker::holds(&log.holds, &[]).violations);
    violations.extend(checker::writes(&written));
    let outcomes = log.refusals.iter().chain(&log.endings);
    let mut errors = BTreeMap::new();
    for (outcome, count) in outcomes.filter(|(outcome, _)| outcome.contains(':')) {
        *errors.entry(outcome.clone()).or_default() += count;
    }
    let is_expected =
        |(owner, times): &&(String, _)| lost_votes.iter().any(|it| it.explains(owner, *times));
    let expected_losses = log.lost.iter().filter(is_expected).count();
    Report {
        title,
        rounds: options.rounds,
        duration,
        grants: log.grants(),
        lost: log.lost.len() - expected_losses,
        expected_losses,
        errors,
        starts,
        violations,
    }
}

/// Starts proxies that stand in for DNS names, if the maintenance changes the addresses in the URL.
async fn stable_names(servers: &Servers, maintenance: Maintenance) -> Vec<Proxy> {
    match (servers, maintenance) {
        (
            Servers::Cluster(_) | Servers::Etcd(_),
            Maintenance::ReplaceNode | Maintenance::NewAddresses,
        ) => {
            let proxies = Proxy::start_all(&servers.addresses()).await;
            proxies.expect("the proxies start")
        }
        _ => Vec::new(),
    }
}

fn url(servers: &Servers, names: &[Proxy], maintenance: Maintenance, acks: u8) -> String {
    let names: Vec<_> = names.iter().map(|it| it.address().to_string()).collect();
    let url = if names.is_empty() {
        servers.url()
    } else {
        servers.url_at(&names)
    };
    if let Some(query) = maintenance.query(servers) {
        return format!("{url}?{query}");
    }
    with_acks(servers, url, acks)
}

fn configure(servers: &Servers, settings: &[String]) {
    for setting in settings {
        let (name, value) = setting.split_once('=').expect("NAME=VALUE");
        for server in servers.discovered() {
            assert_eq!(server.command(&["CONFIG", "SET", name, value]), "OK");
        }
    }
}

/// Client processes that compete for some locks and hold others throughout.
struct Load {
    clients: Vec<Client>,
    log: Arc<Mutex<EventLog>>,
    /// How many confirmations of long holds have been requested.
    requested: u64,
    /// Whether the clients have failed to recover.
    is_stuck: bool,
}

impl Load {
    fn start(program: &Path, url: &str, resource: &ResourceProcess) -> Self {
        let log = Arc::default();
        let start = |number: u32| {
            let mut command = Command::new(program);
            command.args([
                "client",
                "--url",
                url,
                "--resource",
                &resource.address().to_string(),
            ]);
            let numbers = [
                ("keys", KEYS),
                ("tasks", TASKS),
                ("seed", number),
                ("group", number),
                ("groups", CLIENTS),
            ];
            command.args(numbers.map(|(flag, value)| format!("--{flag}={value}")));
            Client::start(&mut command, number, &log)
        };
        let mut load = Self {
            clients: (0..CLIENTS).map(start).collect(),
            log,
            requested: u64::from(PER_CLIENT * CLIENTS),
            is_stuck: false,
        };
        load.wait_for_progress(KEYS);
        assert!(
            !load.is_stuck,
            "the clients did not acquire all locks in time"
        );
        load
    }

    /// Sends a confirmation request, and waits until all long holds have answered and `keys` other locks were granted.
    fn confirm(&mut self, command: &str, keys: u32) {
        for client in &mut self.clients {
            client.send(command);
        }
        self.requested += u64::from(PER_CLIENT * CLIENTS);
        self.wait_for_progress(keys);
    }

    /// Waits for all confirmations and for a new grant of at least `keys` of the contended keys.
    fn wait_for_progress(&mut self, keys: u32) {
        let (begin, since) = (Instant::now(), now());
        while !self.is_stuck {
            let log = self.log.lock();
            let is_granted = |key: &u32| log.last_grant.get(key).is_some_and(|at| *at > since);
            let granted = (0..KEYS).filter(is_granted).count();
            if log.confirmed >= self.requested && granted >= keys as usize {
                return;
            }
            drop(log);
            self.is_stuck = begin.elapsed() > PATIENCE;
            sleep(Duration::from_millis(10));
        }
    }

    fn stop(&mut self) -> Vec<Violation> {
        for client in &mut self.clients {
            client.send("stop");
        }
        let stopped = self.clients.iter_mut().map(Client::wait_for_exit);
        let failed = stopped.filter(|stopped| !stopped).count();
        let count = (self.log.lock().unanswered() + failed) as u64;
        let mut violations = Vec::from_iter((count > 0).then_some(Violation::Unanswered { count }));
        if self.is_stuck {
            violations.push(Violation::NoRecovery);
        }
        violations
    }
}

impl Report {
    /// Whether all rounds passed without a violation or an unexpected loss.
    pub fn passed(&self) -> bool {
        self.violations.is_empty() && self.lost == 0
    }

    /// Returns the figures, for `.ci/evidence`.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "rounds": self.starts.len(),
            "grants": self.grants,
            "second_holders": self.second_holders().len(),
            "lost": self.lost,
            "expected_losses": self.expected_losses,
        })
    }

    /// For each second holder, its round and how long after the start of that round it got the lock.
    fn second_holders(&self) -> Vec<(usize, Duration)> {
        let granted = self
            .violations
            .iter()
            .filter_map(|violation| match violation {
                Violation::Overlap { second, .. } => Some(second.granted),
                Violation::TooManyPermits { holds } => holds.last().map(|hold| hold.granted),
                _ => None,
            });
        let locate = |at: u64| {
            let round = self
                .starts
                .partition_point(|start| *start <= at)
                .saturating_sub(1);
            (
                round,
                Duration::from_nanos(at.saturating_sub(self.starts[round])),
            )
        };
        granted.map(locate).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let second_holders = self.second_holders();
        write!(
            f,
            "{}: {}: {} of {} rounds in {:.0?}, {} grants, {} second holders, {} lost locks, {} expected losses, {} other violations",
            if self.passed() { "ok" } else { "FAILED" },
            self.title,
            self.starts.len(),
            self.rounds,
            self.duration,
            self.grants,
            second_holders.len(),
            self.lost,
            self.expected_losses,
            self.violations.len() - second_holders.len(),
        )?;
        let mut windows = BTreeMap::new();
        for (round, after) in second_holders {
            let (first, last) = windows.entry(round).or_insert((after, after));
            (*first, *last) = (after.min(*first), after.max(*last));
        }
        for (round, (first, last)) in windows {
            write!(
                f,
                "\n  round {}: second holders from {first:.2?} to {last:.2?}",
                round + 1
            )?;
        }
        for (error, count) in &self.errors {
            write!(f, "\n  {count} times {error}")?;
        }
        for violation in self.violations.iter().take(3) {
            write!(f, "\n  {violation:?}")?;
        }
        Ok(())
    }
}
