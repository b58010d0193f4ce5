//! Fault injection: client processes write under locks while faults are injected, and the history is checked.
//!
//! ```text
//! cargo run --release -p integration-tests --bin campaign -- --store redis --minutes 5 --seed 1
//! ```
//!
//! docs/reliability.md lists the checks. A run passes, finds a violation, or is void (inconclusive).

mod client;
mod faults;
mod fleet;
mod long_holds;
pub mod maintenance;
mod report;
pub mod sale;
mod schedule;
mod server;
mod slow_store;
mod store_faults;

use std::{
    collections::BTreeMap,
    env, io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use clap::Args;
use lock_core::LockClient;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

pub use client::{ClientOptions, run as run_client};
pub use faults::{InjectedFault, Kind};
pub use report::{Report, Verdict};
pub use schedule::{PlannedFault, Schedule};

use crate::{
    checker::{self, AllowedOverlap, Violation},
    clock::ShiftedClock,
    deployment::{Deployment, Network, Servers},
    fenced::{self, FenceBug, ResourceProcess},
    history::now,
    host::Host,
    proxy::Proxy,
    seeded_bugs::Bug,
};
use fleet::{Client, EventLog};

/// The TTLs that clients choose from, in ascending order.
const TTLS: [Duration; 3] = [
    Duration::from_millis(300),
    Duration::from_millis(500),
    Duration::from_millis(800),
];

/// The arguments of a fault injection run.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The deployment
    #[arg(long)]
    pub store: Deployment,
    /// How long to inject faults
    #[arg(long, default_value_t = 1.0)]
    pub minutes: f64,
    /// The seed of the fault schedule
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The number of client processes
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(2..))]
    pub clients: u32,
    /// The number of tasks per client
    #[arg(long, default_value_t = 6)]
    pub tasks: u32,
    /// The number of exclusive locks
    #[arg(long, default_value_t = 24)]
    pub keys: u32,
    /// The minimum number of grants per second; a slower run is void
    #[arg(long, default_value_t = 20.0)]
    pub least: f64,
    /// How many Redis replicas must acknowledge a lock (0 or 1)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(..=1))]
    pub acks: u8,
    /// Only these kinds of faults, instead of all that apply to the deployment
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<Kind>,
    /// A bug to seed into the store; the run stops when it is detected
    #[arg(long)]
    pub bug: Option<Bug>,
    /// A bug to seed into the fenced resource; the run stops when it is detected
    #[arg(long, value_enum, default_value_t = FenceBug::None)]
    pub leniency: FenceBug,
    /// The directory for the JSON report and the history
    #[arg(long, default_value = "target/campaign")]
    pub folder: PathBuf,
}

/// The servers, proxies and clients of a run.
struct Harness {
    store: Deployment,
    keys: u32,
    server: Servers,
    /// The target of [`Kind::OtherServer`], started on first use.
    other: Option<Servers>,
    /// One network namespace per client. Empty if the deployment or the machine does not support them.
    hosts: Vec<Host>,
    /// The clock by which the store expires leases.
    clock: Arc<ShiftedClock>,
    /// When `clock` will have made up for its backward steps.
    caught_up: Instant,
    /// For each client, one proxy per server.
    proxies: Vec<Vec<Proxy>>,
    client_clocks: Vec<Arc<ShiftedClock>>,
    clients: Vec<Client>,
    commands: ClientCommands,
    log: Arc<Mutex<EventLog>>,
    allowed_overlaps: Vec<AllowedOverlap>,
    /// The violations that faults have found themselves.
    violations: Vec<Violation>,
    /// When the last fault ended.
    last_end: u64,
    /// etcd's Raft term when the last fault ended.
    term: u64,
    /// A client that bypasses the proxies.
    operator: LockClient,
}

/// Builds the commands that start client processes.
struct ClientCommands {
    program: PathBuf,
    resource: SocketAddr,
    options: Options,
    started: u32,
}

impl ClientCommands {
    fn client(&mut self, url: &str, clock: &ShiftedClock, host: Option<&Host>) -> (Command, u32) {
        let number = self.started;
        self.started += 1;
        let seed = self.options.seed.wrapping_mul(1_000_000) + u64::from(number);
        let mut command = match host {
            Some(host) => host.command(&self.program),
            None => Command::new(&self.program),
        };
        command
            .arg("client")
            .args(["--url", url])
            .args(["--resource", &self.resource.to_string()])
            .args(["--keys", &self.options.keys.to_string()])
            .args(["--tasks", &self.options.tasks.to_string()])
            .args(["--seed", &seed.to_string()]);
        if let Some(bug) = self.options.bug {
            command.args(["--bug", &name(bug)]);
        }
        clock.apply(&mut command);
        (command, number)
    }
}

/// Adds to a URL of Sentinel or Cluster how many replicas must acknowledge a lock.
fn with_acks(servers: &Servers, url: String, acks: u8) -> String {
    match servers {
        Servers::Sentinel(_) | Servers::Cluster(_) if acks > 0 => format!("{url}?acks={acks}"),
        _ => url,
    }
}

/// Returns the command-line spelling of an enum value.
fn name(choice: impl clap::ValueEnum) -> String {
    let value = choice.to_possible_value();
    value
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

/// Returns the name of a lock, with special characters to exercise escaping.
fn lock_name(key: u32) -> String {
    format!("campaign/}}{key}{{é*")
}

/// Runs fault injection. `program` must have the subcommands `client` and `resource`.
///
/// # Panics
///
/// When a server, a proxy or a client does not start.
pub async fn run(options: Options, program: &Path) -> Report {
    let folder = &options.folder;
    std::fs::create_dir_all(folder).expect("the report directory is created");
    let stem = format!("{}-{}", name(options.store), options.seed);
    let writes = folder.join(format!("{stem}.writes"));
    let hosts = hosts(&options);
    let resource = ResourceProcess::start(
        Command::new(program)
            .args(["resource", "--leniency", &name(options.leniency)])
            .args(["--address", &gateway(hosts.first()).to_string()])
            .arg("--log")
            .arg(&writes),
    );
    let mut harness = Harness::start(&options, program, resource.address(), hosts).await;
    let mut report = Report::new(&options, harness.server.version().await);
    let mut kinds = if options.only.is_empty() {
        Kind::of(options.store)
    } else {
        options.only.clone()
    };
    if harness.hosts.is_empty() {
        kinds.retain(|kind| !kind.drops_packets());
    }

    harness.wait_for_first_grants().await;
    let begin = Instant::now();
    let limit = Duration::from_secs_f64(options.minutes * 60.0);
    let mut last_progress = Instant::now();
    for fault in Schedule::new(options.seed, harness.clients.len(), kinds) {
        sleep(Duration::from_millis(fault.after)).await;
        // A run without a stale write would be void, so allow up to twice the time for a pause to cause one.
        let has_stale_write = resource.tally().expect("the resource answers").stale_writes > 0;
        if begin.elapsed() > if has_stale_write { limit } else { 2 * limit } {
            break;
        }
        report.faults.push(harness.inject(fault).await);
        if last_progress.elapsed() > Duration::from_secs(5) {
            last_progress = Instant::now();
            report.progress(begin.elapsed(), &harness.log.lock());
        }
        if has_seeded_bug(&options) && harness.has_violation(&resource, &writes) {
            break;
        }
    }
    report.seconds = begin.elapsed().as_secs_f64();
    if has_seeded_bug(&options) && harness.has_violation(&resource, &writes) {
        report.found_after = Some(report.seconds);
    }

    let stuck = harness.check_recovery(&mut report).await;
    let unanswered = harness.stop().await;
    report.tally = resource.tally().expect("the resource answers");
    let written = fenced::read_log(&writes).expect("the log of the resource");
    let log = harness.log.lock();
    report.take(&log);
    let mut findings = checker::holds(&log.holds, &harness.allowed_overlaps);
    report.violations.append(&mut findings.violations);
    report.violations.extend(checker::writes(&written));
    report.violations.extend(stuck);
    report.violations.extend_from_slice(&harness.violations);
    if unanswered > 0 {
        let count = unanswered as u64;
        report.violations.push(Violation::Unanswered { count });
    }
    report.excused = findings.excused;
    report.set_verdict();
    report.write(&folder.join(format!("{stem}.json")), &log.holds);
    drop(log);
    report
}

/// Starts a network namespace for each client, if the deployment and the machine support packet loss.
fn hosts(options: &Options) -> Vec<Host> {
    let wanted = match options.store {
        Deployment::Sentinel
        | Deployment::Cluster
        | Deployment::Pair
        | Deployment::MysqlPair
        | Deployment::Sqlite => 0,
        _ => options.clients,
    };
    let hosts: io::Result<_> = (0..wanted).map(|_| Host::start()).collect();
    hosts.unwrap_or_else(|why| {
        assert!(
            env::var_os("CI").is_none(),
            "packet loss needs network namespaces: {why}"
        );
        eprintln!("skipping packet loss: cannot create network namespaces: {why}");
        Vec::new()
    })
}

/// Returns the address at which a client on `host` reaches this process.
fn gateway(host: Option<&Host>) -> Ipv4Addr {
    host.map_or(Ipv4Addr::LOCALHOST, Host::gateway)
}

fn has_seeded_bug(options: &Options) -> bool {
    options.bug.is_some() || options.leniency != FenceBug::None
}

impl Harness {
    async fn start(
        options: &Options,
        program: &Path,
        resource: SocketAddr,
        hosts: Vec<Host>,
    ) -> Self {
        let clock = Arc::new(ShiftedClock::new());
        let server = Servers::start_for_faults(options.store, &clock);
        let mut proxies = Vec::new();
        for client in 0..options.clients as usize {
            let mut own = Vec::new();
            if server.discovered().is_empty() {
                for address in server.addresses() {
                    let proxy = Proxy::start_at(gateway(hosts.get(client)), address).await;
                    own.push(proxy.expect("a proxy starts"));
                }
            } else {
                own = Network::to(&server).await.into_proxies();
            }
            proxies.push(own);
        }
        let url = with_acks(&server, server.url(), options.acks);
        let operator = distlock::connect(&url).await.expect("the store opens");
        let clients = options.clients as usize;
        let mut harness = Self {
            store: options.store,
            keys: options.keys,
            client_clocks: match server {
                // SQLite expires leases by the clients' clock.
                Servers::Sqlite(_) => vec![clock.clone(); clients],
                _ => (0..clients).map(|_| Arc::default()).collect(),
            },
            clock,
            server,
            other: None,
            hosts,
            proxies,
            clients: Vec::new(),
            commands: ClientCommands {
                program: program.to_owned(),
                resource,
                options: options.clone(),
                started: 0,
            },
            log: Arc::default(),
            allowed_overlaps: Vec::new(),
            violations: Vec::new(),
            caught_up: Instant::now(),
            last_end: 0,
            term: 0,
            operator,
        };
        for client in 0..clients {
            let client = harness.new_client(client);
            harness.clients.push(client);
        }
        harness
    }

    fn new_client(&mut self, index: usize) -> Client {
        let named = self.server.addresses().len();
        let own = self.proxies[index].iter().take(named);
        let addresses: Vec<_> = own.map(|proxy| proxy.address().to_string()).collect();
        let url = if addresses.is_empty() {
            self.server.url()
        } else {
            self.server.url_at(&addresses)
        };
        let url = with_acks(&self.server, url, self.commands.options.acks);
        let (mut command, number) =
            self.commands
                .client(&url, &self.client_clocks[index], self.hosts.get(index));
        Client::start(&mut command, number, &self.log)
    }

    /// Replaces a client process that has exited.
    fn start_client(&mut self, index: usize) {
        self.clients[index] = self.new_client(index);
    }

    /// Waits until every lock has been granted once.
    async fn wait_for_first_grants(&self) {
        let begin = Instant::now();
        let is_granted = |key| self.log.lock().last_grant.contains_key(&key);
        while !(0..self.keys).all(is_granted) {
            assert!(
                begin.elapsed() < Duration::from_secs(120),
                "the clients did not acquire all locks in time"
            );
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Whether the history so far has a violation.
    fn has_violation(&self, resource: &ResourceProcess, writes: &Path) -> bool {
        let flushed = resource.tally().is_ok();
        let written = fenced::read_log(writes).unwrap_or_default();
        flushed && !checker::writes(&written).is_empty()
            || !checker::holds(&self.log.lock().holds, &self.allowed_overlaps)
                .violations
                .is_empty()
    }

    /// Checks that every lock is granted again in time after the last fault.
    async fn check_recovery(&mut self, report: &mut Report) -> Vec<Violation> {
        let begin = now();
        let limit = self.recovery_limit();
        let patience = 6 * limit;
        // The time until each lock's first grant.
        let mut first = BTreeMap::new();
        let mut wanted = Vec::new();
        let mut is_logged = false;
        while first.len() < self.keys as usize && Duration::from_nanos(now() - begin) < patience {
            for (key, at) in &self.log.lock().last_grant {
                if *key < self.keys && *at > begin {
                    first
                        .entry(*key)
                        .or_insert(Duration::from_nanos(at - begin));
                }
            }
            // Clients that choose among all locks can ignore a free one for longer than the limit.
            let missing = Vec::from_iter((0..self.keys).filter(|key| !first.contains_key(key)));
            if missing != wanted {
                wanted = missing;
                for client in &mut self.clients {
                    client.send(&format!("want {wanted:?}"));
                }
            }
            if !is_logged && Duration::from_nanos(now() - begin) > limit {
                is_logged = true;
                for &key in &wanted {
                    let seen = self.operator.inspect(lock_name(key)).await;
                    eprintln!("lock {key} was not granted within the recovery limit: {seen:#?}");
                }
            }
            sleep(Duration::from_millis(5)).await;
        }
        (0..self.keys)
            .filter_map(|key| {
                let granted = first.get(&key).copied();
                let waited = granted.unwrap_or(patience);
                let millis = waited.as_millis() as u64;
                report.recovery_ms = report.recovery_ms.max(millis);
                match granted {
                    None => Some(Violation::Stuck { key, millis }),
                    Some(_) => (waited > limit).then_some(Violation::SlowRecovery { key, millis }),
                }
            })
            .collect()
    }

    /// Stops the clients gracefully, and returns the number of acquires and holds whose end was never reported.
    async fn stop(&mut self) -> usize {
        for client in &mut self.clients {
            client.send("stop");
        }
        for client in &mut self.clients {
            if !tokio::task::block_in_place(|| client.wait_for_exit()) {
                eprintln!("client {} did not exit cleanly", client.process.pid());
            }
        }
        self.log.lock().unanswered()
    }
}
