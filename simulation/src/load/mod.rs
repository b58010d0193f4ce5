//! Compares admission control with strict FIFO, on a store whose requests cost time.

mod compare;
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

pub use self::compare::{Regression, RegressionKind};
use crate::{
    Engine, Fault, Process, SECOND, Server, executor::at, now, simulate, sleep, sleep_until,
    timeout,
};

/// When the measurement begins. Earlier grants and timeouts belong to the warm-up or to a transient disturbance.
const WARM_UP: Duration = Duration::from_secs(5);

/// How long after its deadline a call may return, by clause 13 of docs/guarantees.md.
const GRACE: Duration = Duration::from_millis(100);

/// Clients that compete for locks.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)]
pub struct Load {
    pub clients: usize,
    pub keys: usize,
    /// The exponent of Zipf's law for the popularity of the keys; 0 makes them equally popular.
    pub skew: f64,
    /// The time that a message takes in each direction.
    pub latency: Duration,
    pub latency_jump: Option<LatencyJump>,
    /// When the store answers nothing. It then serves the requests that have waited.
    pub stall: Range<Duration>,
    /// Whether the run lasts 30 s instead of 10, since a saturated store can also fail after a good start.
    pub is_sale: bool,
    /// How long the server works on one request.
    pub cost: Duration,
    pub hold: Duration,
    pub slow_holder: Option<SlowHolder>,
    pub callers: Vec<Callers>,
    /// When the first client makes an extra call for the first lock, which it cancels after [`CANCELED_AFTER`].
    pub cancellations: Vec<Duration>,
}

/// How long a call of [`Load::cancellations`] waits.
pub const CANCELED_AFTER: Duration = Duration::from_millis(50);

/// A permanent increase in latency.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct LatencyJump {
    pub at: Duration,
    pub to: Duration,
}

/// An extra client that holds the first lock once. Calls that begin before its release may time out.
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
    /// This many workers call in a loop, without pauses.
    Workers(usize),
    /// This many calls arrive per second, at random times.
    PerSecond(u32),
    /// This many calls arrive simultaneously at the given time.
    Burst(usize, Duration),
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
    /// An exclusive lock, with an owner that another process may know.
    Named,
    /// Two exclusive locks.
    Pair,
}

/// The statistics of one run of a workload.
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
    /// Whether any call has timed out or failed. This field and the following ones cover the whole run.
    pub has_failures: bool,
    /// The largest head start of an exclusive call that was served after a later one.
    pub overtaken_by: Duration,
    /// The largest number of calls that waited for one lock at the same time.
    pub max_waiting: u32,
    /// The longest time that a request has spent in the server.
    pub max_store_delay: Duration,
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
            "{} grants, {} timeouts, {} errors, {} late, {} queued, {} requests, overtaken by {:.0?}",
            self.total(),
            self.timeouts,
            self.errors,
            self.late,
            self.queued,
            self.requests,
            self.overtaken_by
        )
    }
}

impl Load {
    /// Runs the workload. The same seed gives the same arrivals with both settings.
    pub fn run(&self, seed: u64, strict_fifo: bool) -> Tally {
        let main = Rc::new(self.clone()).main(Rng::with_seed(seed), strict_fifo);
        simulate(seed, false, main).0.expect("the workload ends")
    }

    fn end(&self) -> Duration {
        SECOND * if self.is_sale { 30 } else { 10 }
    }

    async fn main(self: Rc<Self>, mut rng: Rng, strict_fifo: bool) -> Tally {
        let server = Server::new("store", Engine::Memory);
        server.set_latency(self.latency);
        server.set_cost(self.cost);
        let stall = self.stall.clone();
        server.set_faults(move |_| {
            (stall.contains(&now())).then(|| Fault::Delayed(stall.end - now()))
        });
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
            popularity: Vec::from_iter((1..=self.keys).scan(0.0, |sum, rank| {
                *sum += (rank as f64).powf(-self.skew);
                Some(*sum)
            })),
            keys: RefCell::new(vec![KeyState::default(); self.keys]),
        });
        for callers in &self.callers {
            Process::current().spawn(run.clone().start(callers.clone(), rng.fork()));
        }
        if let Some(slow) = self.slow_holder {
            let client = LockClient::new(server.connect());
            Process::current().spawn(run.clone().hold_slowly(client, slow));
        }
        if let Some(jump) = self.latency_jump {
            let server = server.clone();
            at(jump.at, move || server.set_latency(jump.to));
        }
        for &time in &self.cancellations {
            let client = run.clients[0].clone();
            Process::current().spawn(async move {
                sleep_until(time).await;
                timeout(CANCELED_AFTER, client.acquire("0")).await;
            });
        }
        sleep_until(WARM_UP).await;
        let requests_before = server.all_requests();
        sleep_until(self.end()).await;
        let first = LockKey::new("0").expect("a valid key");
        Tally {
            queued: server.view(&first).waiters.len(),
            requests: server.all_requests() - requests_before,
            max_store_delay: server.max_delay(),
            ..run.tally.take()
        }
    }
}

struct Run {
    load: Rc<Load>,
    clients: Vec<LockClient>,
    tally: RefCell<Tally>,
    /// When the slow holder has released its lock.
    disturbed_until: Cell<Duration>,
    /// The cumulative weights of the keys.
    popularity: Vec<f64>,
    keys: RefCell<Vec<KeyState>>,
}

#[derive(Clone, Default)]
struct KeyState {
    waiting: u32,
    /// The latest start time of any exclusive call that was granted.
    newest_served: Duration,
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
                Arrivals::Workers(all) | Arrivals::Burst(all, _) if count == all => return,
                Arrivals::Burst(_, time) => drop(Process::current().spawn(async move {
                    sleep_until(time).await;
                    run.call(client, &shared, &mut own_rng).await;
                })),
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
        let numbers = [(); 2].map(|()| self.pick_key(rng));
        let [key, other] = numbers.map(|number| number.to_string());
        self.keys.borrow_mut()[numbers[0]].waiting += 1;
        let long = 3600 * SECOND;
        let (wait, drop_after) = if callers.is_dropped {
            (long, callers.wait)
        } else {
            (callers.wait, long)
        };
        let lock = match callers.lock {
            Lock::Exclusive | Lock::Pair => client.lock(&key),
            Lock::Read => client.read(&key),
            Lock::Permit => client.semaphore(&key, 4),
            Lock::Owned => client.owner().lock(&key),
            Lock::Named => client.lock(&key).owner(client.owner().id()),
        };
        let call = Call {
            client: index,
            key: numbers[0],
            lock: callers.lock,
            began: now(),
            wait,
        };
        if callers.lock == Lock::Pair {
            let acquired = timeout(
                drop_after,
                client.lock_all([key, other]).wait(wait).acquire(),
            )
            .await;
            if let Some(guards) = self.count(call, acquired) {
                sleep(hold).await;
                guards.release().await.ok();
            }
        } else if let Some(guard) =
            self.count(call, timeout(drop_after, lock.wait(wait).acquire()).await)
        {
            sleep(hold).await;
            guard.release().await.ok();
        }
    }

    fn pick_key(&self, rng: &mut Rng) -> usize {
        let point = rng.f64() * self.popularity[self.load.keys - 1];
        self.popularity.partition_point(|sum| *sum < point)
    }

    fn record_order(&self, call: Call, is_granted: bool) {
        let (mut tally, key) = (
            self.tally.borrow_mut(),
            &mut self.keys.borrow_mut()[call.key],
        );
        tally.has_failures |= !is_granted;
        tally.max_waiting = tally.max_waiting.max(key.waiting);
        key.waiting -= 1;
        if is_granted && matches!(call.lock, Lock::Exclusive | Lock::Owned | Lock::Named) {
            key.newest_served = key.newest_served.max(call.began);
            tally.overtaken_by = tally.overtaken_by.max(key.newest_served - call.began);
        }
    }

    fn count<G>(&self, call: Call, acquired: Option<Result<G, Error>>) -> Option<G> {
        self.record_order(call, matches!(acquired, Some(Ok(_))));
        if (WARM_UP..self.load.end()).contains(&now()) {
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
    key: usize,
    lock: Lock,
    began: Duration,
    wait: Duration,
}
