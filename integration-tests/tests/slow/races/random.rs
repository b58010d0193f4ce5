//! Short random histories, in which any thread can pause between two round trips.
//!
//! Each history has a new key, a few threads and a random subset of the features. A seed repeats the plan, but not the timing.

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime},
};

use async_trait::async_trait;
use futures_util::future::{join_all, try_join_all};
use integration_tests::{
    claims::ms,
    deployment::Deployment,
    model::{FIRST_SEED, number_from_env},
    servers::{pgbouncer::PgBouncer, postgres::PostgresServer},
    test_deployments,
};
use lock_core::{
    Capabilities, Durability, LockKey, Sharing, StoreError, TokenSource,
    records::{RecordLock, RecordStore, Snapshot},
};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::{
    runtime::{Builder, Runtime},
    time::{sleep, timeout},
};

use super::script::{Script, Side};

/// How many histories run at a time, each with its own two handles.
const WORLDS: usize = 6;

/// A history has two such phases. The store is compared with the replies after each.
const PHASE: Duration = ms(300);

test_deployments! {
    random_histories_keep_the_guarantees,
        except Sentinel | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
}

#[tokio::main]
async fn random_histories_keep_the_guarantees(deployment: Deployment) {
    let servers = deployment.start();
    explore(async || Side::open(&servers.url()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_random_histories_keep_the_guarantees_behind_pgbouncer() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server);
    explore(async || Side::open(&pooler.url()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_histories_keep_the_guarantees_on_record_store() {
    let map = Map::default();
    explore(async || Side::of(Arc::new(RecordLock::new(map.clone())))).await;
}

/// Runs histories for `DISTLOCK_TEST_SECONDS`, and panics with the seeds that have a fault.
async fn explore(open: impl AsyncFn() -> Arc<Side>) {
    let length = Duration::from_secs(number_from_env("DISTLOCK_TEST_SECONDS").unwrap_or(30));
    let (first, end) = (
        number_from_env(FIRST_SEED).unwrap_or(0),
        Instant::now() + length,
    );
    let (seeds, grants) = (Mutex::new(first..), Mutex::new(0));
    let faults = Mutex::new(BTreeMap::new());
    let worlds = (0..WORLDS).map(async |_| {
        let (near, far) = (open().await, open().await);
        let has_permits = near.store.capabilities().sharing == Sharing::Full;
        let threads = [(); 4].map(|()| PausingThread::new());
        while Instant::now() < end {
            let seed = seeds.lock().next().unwrap();
            let plan = Plan::new(StdRng::seed_from_u64(seed), has_permits);
            let script = Script::new(&near, &far);
            plan.run(&script, &threads).await;
            *grants.lock() += script.history.names(|it| it.was_granted()).len();
            if let Some((fault, log)) = script.history.fault() {
                println!("== seed {seed}: {plan:?}\n{log}");
                faults.lock().insert(seed, fault);
            }
        }
    });
    join_all(worlds).await;
    let (histories, grants) = (seeds.into_inner().start - first, grants.into_inner());
    println!("{histories} histories from seed {first}, with {grants} grants");
    assert!(grants as u64 > histories, "too few requests were granted");
    assert!(faults.lock().is_empty(), "{:#?}", faults.lock());
}

/// The features of one history.
#[derive(Clone, Debug)]
struct Plan {
    /// The limits that requests choose from. Without any, shared requests are reads.
    limits: Vec<u32>,
    max_permits: u32,
    /// The shares of exclusive requests, of dropped attempts, and of steps that change the override.
    exclusive: f64,
    drops: f64,
    overrides: f64,
    /// Whether a named owner is that of a current holder, as with `guard.owner()`, or else one of so many.
    adopts: bool,
    owners: u32,
    roles: Vec<Role>,
}

/// How the users of one thread behave. The fractions are the shares of steps.
#[derive(Clone, Copy, Debug)]
struct Role {
    seed: u64,
    is_far: bool,
    users: u32,
    names_owner: bool,
    queues: bool,
    waits: bool,
    releases: f64,
    renews: f64,
    pauses: f64,
    longest_pause: Duration,
}

fn pick<T: Copy>(random: &mut StdRng, values: &[T]) -> T {
    *values.choose(random).unwrap()
}

impl Plan {
    fn new(mut random: StdRng, has_permits: bool) -> Self {
        let random = &mut random;
        let (has_owners, renews) = (random.random_bool(0.5), pick(random, &[0.0, 0.0, 0.3]));
        let roles = Vec::from_iter((0..random.random_range(3..=4)).map(|_| Role {
            seed: random.random(),
            is_far: random.random(),
            users: pick(random, &[1, 1, 2, 4]),
            names_owner: has_owners && random.random_bool(0.7),
            queues: random.random_bool(0.7),
            waits: random.random(),
            releases: pick(random, &[0.2, 0.4, 0.7]),
            renews,
            pauses: pick(random, &[0.0, 0.2, 0.6]),
            longest_pause: ms(pick(random, &[10, 40])),
        }));
        // The limit is near the demand, so that the lock is sometimes full and sometimes has no queue.
        let users: u32 = roles
            .iter()
            .map(|it| if it.names_owner { 1 } else { it.users })
            .sum();
        let max_permits = random.random_range(1..=3);
        let limit =
            (users * (1 + max_permits) * random.random_range(25..85) / 200).max(max_permits);
        let limits = [limit, limit + random.random_range(1..3)];
        let count = if has_permits {
            pick(random, &[0, 1, 1, 1, 2, 2])
        } else {
            0
        };
        Self {
            limits: limits[..count].to_vec(),
            max_permits,
            exclusive: pick(random, &[0.0, 0.0, 0.1, 0.4, 0.4, 1.0]),
            drops: pick(random, &[0.0, 0.0, 0.15]),
            overrides: if count > 0 {
                pick(random, &[0.0, 0.0, 0.05])
            } else {
                0.0
            },
            adopts: random.random_bool(0.3),
            owners: pick(random, &[1, 1, 2]),
            roles,
        }
    }

    async fn run(&self, script: &Arc<Script>, threads: &[PausingThread]) {
        let users = self.roles.iter().enumerate().map(|(thread, role)| {
            let user = |index| User {
                id: format!("t{thread}u{index}"),
                plan: self.clone(),
                role: *role,
                random: StdRng::seed_from_u64(role.seed + u64::from(index)),
                requests: 0,
                request: String::new(),
            };
            Vec::from_iter((0..role.users).map(user))
        });
        let mut users = Vec::from_iter(users);
        for _ in 0..2 {
            let end = Instant::now() + PHASE;
            let tasks = users.drain(..).zip(threads).map(|(mut users, thread)| {
                let script = script.clone();
                *thread.role.lock() = Some(users[0].role);
                thread.runtime.as_ref().unwrap().spawn(async move {
                    while Instant::now() < end {
                        join_all(users.iter_mut().map(|user| user.act(&script))).await;
                        sleep(ms(users[0].random.random_range(0..8))).await;
                    }
                    users
                })
            });
            users = try_join_all(Vec::from_iter(tasks)).await.unwrap();
            script.run("compare", false).await;
        }
        script.history.finish(|name| script.store_of(name)).await;
    }
}

/// Makes one request after the other.
struct User {
    id: String,
    plan: Plan,
    role: Role,
    random: StdRng,
    requests: u32,
    request: String,
}

impl User {
    async fn act(&mut self, script: &Script) {
        let Some(steps) = self.next_steps(script) else {
            return;
        };
        let is_attempt = ["take", "queue", "retry"]
            .iter()
            .any(|it| steps.starts_with(it));
        let mut limit = Duration::MAX;
        if is_attempt && self.random.random_bool(self.plan.drops) {
            limit = ms(self.random.random_range(0..10));
        }
        if timeout(limit, script.run(&steps, self.role.is_far))
            .await
            .is_err()
        {
            let cancellation = format!("release {}", self.request);
            script.run(&cancellation, self.role.is_far).await;
        }
    }

    fn next_steps(&mut self, script: &Script) -> Option<String> {
        let (
            Self {
                plan,
                role,
                random,
                request: name,
                ..
            },
            history,
        ) = (&mut *self, &script.history);
        let request = history
            .get(name)
            .filter(|it| it.is_granted() || it.is_waiting());
        let can_extend = request
            .as_ref()
            .is_some_and(|it| it.claim.ttl.as_duration() < ms(32_000));
        Some(match request {
            _ if random.random_bool(0.3) => return None,
            _ if random.random_bool(plan.overrides) => {
                format!(
                    "limit {}",
                    pick(random, &[0, 1, plan.limits[0] - 1, plan.limits[0] + 2])
                )
            }
            None => self.new_request(script),
            Some(it) if it.is_waiting() && random.random_bool(0.1) => format!("release {name}"),
            Some(it) if it.is_waiting() && role.waits => format!("wait {name}, retry {name}"),
            Some(it) if it.is_waiting() => format!("retry {name}"),
            Some(_) if random.random_bool(role.releases) => format!("release {name}"),
            Some(_) if random.random_bool(role.renews) => {
                let operations = ["renew", "downgrade", "extend"];
                format!(
                    "{} {name}",
                    pick(random, &operations[..2 + usize::from(can_extend)])
                )
            }
            Some(_) => return None,
        })
    }

    fn new_request(&mut self, script: &Script) -> String {
        let (plan, random) = (&self.plan, &mut self.random);
        self.requests += 1;
        let id = format!("{}r{}", self.id, self.requests);
        let holders = script.history.names(|it| it.is_granted());
        let holder = holders.first().and_then(|name| name.split('.').next());
        self.request = match (self.role.names_owner, plan.adopts, holder) {
            (true, true, Some(owner)) => format!("{owner}.{id}"),
            (true, false, _) => format!("named{}.{id}", random.random_range(0..plan.owners)),
            _ => format!("{id}.0"),
        };
        let mode = match plan.limits.choose(random) {
            _ if random.random_bool(plan.exclusive) => "write".to_owned(),
            Some(limit) => format!("{}/{limit}", random.random_range(1..=plan.max_permits)),
            None => "read".to_owned(),
        };
        let operation = if self.role.queues { "queue" } else { "take" };
        format!("{operation} {} {mode}", self.request)
    }
}

/// A runtime whose thread may pause whenever it wakes up. That also delays the tasks that the store has spawned on it.
struct PausingThread {
    role: Arc<Mutex<Option<Role>>>,
    runtime: Option<Runtime>,
}

impl PausingThread {
    fn new() -> Self {
        let role = Arc::new(Mutex::new(None::<Role>));
        let current = role.clone();
        let pause = move || {
            let role = *current.lock();
            if let Some(role) = role.filter(|it| rand::random_bool(it.pauses)) {
                thread::sleep(role.longest_pause.mul_f64(rand::random()));
            }
        };
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .enable_all()
            .on_thread_unpark(pause);
        let runtime = Some(builder.build().unwrap());
        Self { role, runtime }
    }
}

impl Drop for PausingThread {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

/// A record store in memory, with a round trip for each request. A record is its own version.
#[derive(Clone, Debug, Default)]
struct Map(Arc<Mutex<BTreeMap<LockKey, Vec<u8>>>>);

#[async_trait]
impl RecordStore for Map {
    type Version = Vec<u8>;

    fn capabilities(&self) -> Capabilities {
        Capabilities::new("map", TokenSource::ServerClock, Durability::Volatile)
    }

    fn clock_error(&self) -> Duration {
        Duration::ZERO
    }

    async fn read(&self, key: &LockKey) -> Result<Snapshot<Vec<u8>>, StoreError> {
        let record = self.0.lock().get(key).cloned();
        let snapshot = Snapshot::new(record.clone().zip(record), SystemTime::now());
        sleep(ms(1)).await;
        Ok(snapshot)
    }

    async fn replace(
        &self,
        key: &LockKey,
        old: Option<&Vec<u8>>,
        new: Vec<u8>,
    ) -> Result<bool, StoreError> {
        let is_written = {
            let mut records = self.0.lock();
            let is_unchanged = records.get(key) == old;
            is_unchanged
                .then(|| records.insert(key.clone(), new))
                .is_some()
        };
        sleep(ms(1)).await;
        Ok(is_written)
    }

    async fn keys(&self, _: &str) -> Result<Vec<LockKey>, StoreError> {
        Ok(self.0.lock().keys().cloned().collect())
    }

    async fn dedicated(&self) -> Result<Self, StoreError> {
        Ok(self.clone())
    }
}
