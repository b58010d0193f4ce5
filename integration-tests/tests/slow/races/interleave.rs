//! Stops a victim's operation at each of its messages in turn, and runs other requests in that gap.

use std::{
    collections::BTreeMap,
    fmt::{self, Display},
    pin::pin,
    sync::Arc,
};

use futures_util::future::join_all;
use integration_tests::{
    claims::ms,
    deployment::{Deployment, Network, Servers},
    gate::{Gate, Stop},
};
use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinHandle,
    time::timeout,
};

use super::{
    rollback::Snapshot,
    script::{Script, Side},
};

/// How many cases run at a time.
const BENCHES: usize = 8;

/// An operation with more messages than this is retrying or polling.
const MAX_MESSAGES: u32 = 24;

/// Three [scripts](super::script): the starting state, the victim's operation, and what happens in its gap.
#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) state: &'static str,
    pub(super) victim: &'static str,
    pub(super) meanwhile: &'static str,
    pub(super) gap: Gap,
}

/// What becomes of the stopped message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Gap {
    /// It arrives after the other requests.
    Delayed,
    /// The same, but the victim's future is dropped first, and its request is canceled through another handle.
    Canceled,
    /// It is lost with its connection, after the other requests.
    Lost,
    /// It arrives last, after a copy that the victim has resent and after the other requests.
    Overtaken,
    /// The same, but the victim has also released or canceled all its requests by then.
    Late,
    /// Its connection breaks, and the server loses the last step of the starting state and all that followed. The other
    /// requests reach the server before the victim does again.
    RolledBack,
}

impl Gap {
    fn breaks_connection(self) -> bool {
        !matches!(self, Self::Delayed | Self::Canceled)
    }
}

impl Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            state,
            victim,
            meanwhile,
            gap,
        } = self;
        write!(f, "{state} | {victim} | {meanwhile} | {gap:?}")
    }
}

impl Case {
    /// Whether the deployment has what the case needs.
    pub(super) fn suits(&self, deployment: Deployment) -> bool {
        let has = |word| self.to_string().contains(word);
        let is = |all: &[Deployment]| all.contains(&deployment);
        let has_permits = has("/") || has("limit");
        !(has_permits && is(&[Deployment::Redlock])
            || has("transaction") && !is(&[Deployment::Postgres])
            || has("sweep") && !is(&[Deployment::Postgres, Deployment::Sqlite])
            || self.gap.breaks_connection() && is(&[Deployment::Sqlite])
            // These acknowledge a write only once a majority has it on disk.
            || self.gap == Gap::RolledBack && is(&[Deployment::Etcd, Deployment::Zookeeper]))
    }
}

/// Two handles on a store, of which the far one has a gate. SQLite has no network, so its gate stops the victim's thread
/// when that wakes up.
pub(super) struct Bench {
    near: Arc<Side>,
    far: Arc<Side>,
    network: Option<Network>,
    pub(super) thread_gate: Arc<Gate>,
    victim: Option<Runtime>,
}

impl Bench {
    /// `{}` in `url` stands for the URL of the servers.
    pub(super) async fn new(servers: &Servers, url: &str) -> Self {
        let network = match servers {
            Servers::Sqlite(_) => None,
            _ => Some(Network::to(servers).await),
        };
        let near = Side::open(&url.replace("{}", &servers.url())).await;
        let far = url.replace("{}", network.as_ref().map_or(&servers.url(), Network::url));
        let far = Side::open(&far).await;
        let thread_gate = Arc::new(Gate::default());
        let (gate, mut victim) = (thread_gate.clone(), Builder::new_multi_thread());
        victim.worker_threads(1).enable_all();
        let victim = victim
            .on_thread_unpark(move || gate.pass_blocking())
            .build();
        let bench = Self {
            near,
            far,
            network,
            thread_gate,
            victim: Some(victim.unwrap()),
        };
        // Connections and scripts are set up once, and do not count as the messages of the first case.
        let script = bench.script();
        script
            .run(
                "take a1 write, far queue b1 write, release a1, retry b1",
                false,
            )
            .await;
        script.wind_down(false).await;
        bench
    }

    pub(super) fn script(&self) -> Arc<Script> {
        Script::new(&self.near, &self.far)
    }

    /// The proxies' gate, or else the thread's.
    pub(super) fn gate(&self) -> &Gate {
        (self.network.as_ref()).map_or(&self.thread_gate, |it| it.faults().gate())
    }

    /// Runs steps on the thread that has a gate.
    pub(super) fn spawn(
        &self,
        script: &Arc<Script>,
        steps: &'static str,
        is_far: bool,
    ) -> JoinHandle<()> {
        let script = script.clone();
        self.victim
            .as_ref()
            .unwrap()
            .spawn(async move { script.run(steps, is_far).await })
    }

    /// Runs a case in which so many messages pass the gate. Returns `None` if the victim has no further one.
    async fn run(&self, servers: &Servers, case: Case, passing: u32) -> Option<Arc<Script>> {
        let (script, network) = (self.script(), self.network.as_ref());
        let (history, gate) = (&script.history, self.gate());
        let (durable, last_step) = case.state.rsplit_once(", ").unwrap_or(("", case.state));
        script.run(durable, false).await;
        let mut saved = None;
        if case.gap == Gap::RolledBack {
            saved = Some((
                Snapshot::take(servers, &history.key).await,
                history.durable(),
            ));
        }
        script.run(last_step, false).await;
        let stop = if matches!(case.gap, Gap::Overtaken | Gap::Late) {
            Stop::Detach
        } else {
            Stop::Hold
        };
        gate.close_after(passing, stop);
        let mut victim = self.spawn(&script, case.victim, true);
        let mut is_done = tokio::select! {
            () = gate.closed(), if stop == Stop::Hold => false,
            done = &mut victim => done.map(|()| true).unwrap(),
        };
        let is_stopped = gate.is_closed();
        if !is_stopped {
            gate.open().await;
            history.finish(|name| script.store_of(name)).await;
            return None;
        }
        history.log("the gate", "has closed");
        if case.gap.breaks_connection() {
            script
                .far_names()
                .iter()
                .for_each(|name| history.disconnected(name));
        }
        if case.gap == Gap::Late {
            for name in script.far_names() {
                script.apply("release", &name).await;
            }
        }
        if let Some((snapshot, durable)) = saved {
            history.roll_back(&durable, snapshot.restore(servers)).await;
        }
        let mut canceling = pin!(async {
            let store = self.far.store.dedicated().await.unwrap();
            for name in history.names(|it| it.is_unanswered()) {
                history.release(&name, &*store).await.ok();
            }
            store.close().await.ok();
        });
        let mut is_canceling = false;
        if case.gap == Gap::Canceled && !is_done {
            victim.abort();
            // A thread that is stopped cannot drop the future, and on ZooKeeper all handles share the stopped session.
            is_done = timeout(ms(100), &mut victim).await.is_ok();
            is_canceling = is_done && timeout(ms(300), &mut canceling).await.is_err();
        }
        tokio::join!(
            async {
                script.run(case.meanwhile, false).await;
                network
                    .filter(|_| matches!(case.gap, Gap::Lost | Gap::RolledBack))
                    .inspect(|it| it.reset_all());
                history.log("the gate", "opens");
                gate.open().await;
            },
            async {
                if is_canceling {
                    canceling.await;
                }
            }
        );
        if !is_done && let Err(error) = victim.await {
            assert!(error.is_cancelled(), "{case}: {error}");
        }
        script.wind_down(passing % 2 == 1).await;
        Some(script.clone())
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.victim.take().unwrap().shutdown_background();
    }
}

/// Runs each case with a gap at each message, and panics with the faults. `url` is as for [`Bench::new`].
pub(super) async fn check_cases(
    deployment: Deployment,
    url: &str,
    cases: impl IntoIterator<Item = Case>,
) {
    let cases = Vec::from_iter(cases.into_iter().filter(|it| it.suits(deployment)));
    let (servers, left) = (deployment.shared(), Mutex::new(cases.iter()));
    let (runs, faults) = (Mutex::new(0), Mutex::new(BTreeMap::new()));
    let next = || left.lock().next().copied();
    let benches = (0..BENCHES.min(cases.len())).map(async |_| {
        let bench = Bench::new(&servers, url).await;
        while let Some(case) = next() {
            for passing in 0..MAX_MESSAGES {
                let Some(script) = bench.run(&servers, case, passing).await else {
                    break;
                };
                *runs.lock() += 1;
                if let Some((fault, log)) = script.history.fault() {
                    println!("== {case}, after {passing} messages\n{log}");
                    faults.lock().insert(case.to_string(), fault);
                    break;
                }
            }
        }
    });
    join_all(benches).await;
    let (runs, faults) = (runs.into_inner(), faults.into_inner());
    println!(
        "{deployment:?}: {} cases, {runs} interleavings",
        cases.len()
    );
    assert!(runs >= cases.len(), "the gate has stopped too few messages");
    assert!(faults.is_empty(), "{faults:#?}");
}
