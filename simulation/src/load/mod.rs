//! Compares admission control with strict FIFO, on a store whose requests cost time.

mod generate;

use std::{
    cell::{Cell, RefCell},
    fmt,
    ops::Range,
    rc::Rc,
    time::Duration,
};

use fastrand::Rng;
use lock_core::{Error, LockClient, LockKey};

use crate::{Engine, Process, SECOND, Server, now, simulate, sleep, sleep_until, timeout};

/// The grants and timeouts before it are not counted: they belong to the start or to a passing disturbance.
const MEASURED: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(10);

/// Below this number of grants, a tenth is within the scatter.
const ENOUGH_GRANTS: u32 = 100;

/// How long after its deadline a call may return, by clause 13 of docs/guarantees.md.
const GRACE: Duration = Duration::from_millis(100);

/// Clients that compete for a few locks.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Load {
    pub clients: usize,
    pub keys: usize,
    pub latency: Duration,
    /// How long the server works on one request.
    pub cost: Duration,
    pub hold: Duration,
    pub slow_holder: Option<SlowHolder>,
    pub callers: Vec<Callers>,
}

/// Another client that keeps the first lock once. Calls that begin before its release may time out.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct SlowHolder {
    pub arrives_at: Duration,
    pub hold: Duration,
}

/// Callers that behave alike, spread evenly over some clients.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Callers {
    pub clients: Range<usize>,
    pub arrivals: Arrivals,
    pub lock: Lock,
    pub wait: Duration,
    /// Whether a timeout around the future ends the wait, so that the client does not know the deadline.
    pub is_dropped: bool,
}

/// When calls begin.
#[derive(Clone, Copy, Debug)]
pub enum Arrivals {
    /// So many workers each call again as soon as they are done.
    Workers(usize),
    /// So many calls arrive in a second, at random times.
    PerSecond(u32),
}

/// What a call acquires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Lock {
    Exclusive,
    Read,
    /// One of four permits.
    Permit,
    /// An exclusive lock, with a new explicit owner.
    Owned,
    /// Two exclusive locks.
    Pair,
}

/// What the calls of each client have got.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)]
pub struct Tally {
    pub grants: Vec<u32>,
    /// The calls that timed out or were dropped.
    pub timeouts: u32,
    /// The calls that failed in another way.
    pub errors: u32,
    /// The calls that returned too long after their deadline.
    pub late: u32,
    /// The waiters in the store's queue for the first lock, at the end.
    pub queued: usize,
    /// The requests of all kinds that the clients have sent.
    pub requests: usize,
}

impl Tally {
    /// Returns the grants of all clients.
    pub fn total(&self) -> u32 {
        self.grants.iter().sum()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} grants, {} timeouts, {} errors, {} late, {} queued, {} requests",
            self.total(),
            self.timeouts,
            self.errors,
            self.late,
            self.queued,
            self.requests
        )
    }
}

impl Load {
    /// Runs the workload. The same seed gives the same arrivals with both settings.
    pub fn run(&self, seed: u64, strict_fifo: bool) -> Tally {
        let main = Rc::new(self.clone()).main(Rng::with_seed(seed), strict_fifo);
        simulate(seed, false, main).0.expect("the workload ends")
    }

    /// Returns how the default does worse than strict FIFO, if it does.
    pub fn compare(&self, seed: u64) -> Option<Harm> {
        let (default, strict) = (self.run(seed, false), self.run(seed, true));
        let is_less =
            |default: u32, strict: u32| strict >= ENOUGH_GRANTS && default * 10 < strict * 9;
        let mut clients = default.grants.iter().zip(&strict.grants);
        let kind = if strict.timeouts + strict.errors == 0 && default.timeouts + default.errors > 0
        {
            HarmKind::Timeouts
        } else if strict.late == 0 && default.late > 0 {
            HarmKind::Late
        } else if is_less(default.total(), strict.total()) {
            HarmKind::Throughput
        } else if clients.any(|(default, strict)| is_less(*default, *strict)) {
            if strict.timeouts * 10 < strict.total() {
                HarmKind::Share
            } else {
                HarmKind::ShareInOverload
            }
        } else {
            return None;
        };
        Some(Harm {
            kind,
            default,
            strict,
        })
    }

    async fn main(self: Rc<Self>, mut rng: Rng, strict_fifo: bool) -> Tally {
        let server = Server::new("store", Engine::Memory);
        server.set_latency(self.latency);
        server.set_cost(self.cost);
        let client = |_| {
            LockClient::builder(server.connect())
                .strict_fifo(strict_fifo)
                .build()
        };
        let tally = Tally {
            grants: vec![0; self.clients],
            ..Tally::default()
        };
        let run = Rc::new(Run {
            clients: (0..self.clients).flat_map(client).collect(),
            tally: RefCell::new(tally),
            load: self.clone(),
            disturbed_until: Cell::default(),
        });
        for callers in &self.callers {
            Process::current().spawn(run.clone().start(callers.clone(), rng.fork()));
        }
        if let Some(slow) = self.slow_holder {
            let client = LockClient::new(server.connect());
            Process::current().spawn(run.clone().hold_slowly(client, slow));
        }
        sleep_until(MEASURED.start).await;
        let requests_before = server.all_requests();
        sleep_until(MEASURED.end).await;
        let first = LockKey::new("0").expect("a valid key");
        Tally {
            queued: server.view(&first).waiters.len(),
            requests: server.all_requests() - requests_before,
            ..run.tally.take()
        }
    }
}

/// A workload that the default serves worse than strict FIFO.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct Harm {
    pub kind: HarmKind,
    pub default: Tally,
    pub strict: Tally,
}

/// In what the default is worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HarmKind {
    /// Calls time out, although none does with strict FIFO.
    Timeouts,
    /// Calls outlast their wait, although none does with strict FIFO.
    Late,
    /// All clients together have less than 0.9 of the grants.
    Throughput,
    /// One client has.
    Share,
    /// One client has, while even strict FIFO has a timeout for every ten grants.
    ShareInOverload,
}

struct Run {
    load: Rc<Load>,
    clients: Vec<LockClient>,
    tally: RefCell<Tally>,
    /// When the slow holder has released its lock.
    disturbed_until: Cell<Duration>,
}

impl Run {
    async fn hold_slowly(self: Rc<Self>, client: LockClient, slow: SlowHolder) {
        sleep_until(slow.arrives_at).await;
        if let Ok(guard) = client.acquire("0").await {
            self.disturbed_until.set(Duration::MAX);
            sleep(slow.hold).await;
            guard.release().await.ok();
            self.disturbed_until.set(now());
        }
    }

    async fn start(self: Rc<Self>, callers: Callers, mut rng: Rng) {
        let callers = Rc::new(callers);
        for (count, client) in callers.clients.clone().cycle().enumerate() {
            let (run, shared, mut own_rng) = (self.clone(), callers.clone(), rng.fork());
            match callers.arrivals {
                Arrivals::Workers(workers) if count == workers => return,
                Arrivals::Workers(_) => drop(Process::current().spawn(async move {
                    sleep(SECOND.mul_f64(own_rng.f64() / 2.0)).await;
                    loop {
                        run.call(client, &shared, &mut own_rng).await;
                    }
                })),
                Arrivals::PerSecond(rate) => {
                    sleep((SECOND / rate.max(1)).mul_f64(-(1.0 - rng.f64()).ln())).await;
                    Process::current()
                        .spawn(async move { run.call(client, &shared, &mut own_rng).await });
                }
            }
        }
    }

    async fn call(&self, index: usize, callers: &Callers, rng: &mut Rng) {
        let (client, hold) = (&self.clients[index], self.load.hold);
        let [key, other] = [(); 2].map(|()| rng.u64(..self.load.keys as u64).to_string());
        let long = 3600 * SECOND;
        let (wait, patience) = if callers.is_dropped {
            (long, callers.wait)
        } else {
            (callers.wait, long)
        };
        let lock = match callers.lock {
            Lock::Exclusive | Lock::Pair => client.lock(&key),
            Lock::Read => client.read(&key),
            Lock::Permit => client.semaphore(&key, 4),
            Lock::Owned => client.owner().lock(&key),
        };
        let call = Call {
            client: index,
            began: now(),
            wait,
        };
        if callers.lock == Lock::Pair {
            let acquired =
                timeout(patience, client.lock_all([key, other]).wait(wait).acquire()).await;
            if let Some(guards) = self.count(call, acquired) {
                sleep(hold).await;
                guards.release().await.ok();
            }
        } else if let Some(guard) =
            self.count(call, timeout(patience, lock.wait(wait).acquire()).await)
        {
            sleep(hold).await;
            guard.release().await.ok();
        }
    }

    fn count<G>(&self, call: Call, acquired: Option<Result<G, Error>>) -> Option<G> {
        if MEASURED.contains(&now()) {
            let mut tally = self.tally.borrow_mut();
            match &acquired {
                Some(Ok(_)) => tally.grants[call.client] += 1,
                None | Some(Err(Error::Timeout { .. })) => {
                    tally.timeouts += u32::from(call.began >= self.disturbed_until.get());
                }
                Some(Err(_)) => tally.errors += 1,
            }
            tally.late += u32::from(now() > call.began + call.wait + GRACE);
        }
        acquired?.ok()
    }
}

#[derive(Clone, Copy)]
struct Call {
    client: usize,
    began: Duration,
    wait: Duration,
}
