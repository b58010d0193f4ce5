//! Runs scripts of requests for one lock, such as `take a1 read, queue b0 write, release a1, retry`.
//!
//! A request's name is its owner's letter and a digit, or any two words with a dot between them. With the digit 0, the client has made up the owner for that request, and
//! the owner's later requests are those of `guard.owner()`. A mode is `write`, `read`, or `PERMITS/LIMIT`.
//!
//! | Step | Meaning |
//! | --- | --- |
//! | `take NAME MODE`, `queue NAME MODE` | A new request, without or with a place in the queue. `briefly` adds the shortest TTL. |
//! | `retry NAME`, `retry` | Another attempt of one waiter, or of all |
//! | `wait NAME` | A short wait for a notification |
//! | `renew NAME`, `extend NAME`, `downgrade NAME` | A renewal: as it is, with a longer TTL, or as a read |
//! | `release NAME` | A release or a cancellation |
//! | `force`, `remove OWNER`, `limit N` | The operator's commands. The limit 0 removes the override. |
//! | `expire` | Waits until the brief leases have ended. |
//! | `compare` | Checks the lock in the store against the replies. |
//! | `crowd` | Many requests for another lock, so that a store batches the concurrent steps |
//! | `sweep` | Deletes idle rows. |
//! | `transaction` | `lock_in_transaction` |
//! | `far STEP` | The step on the victim's handle |
//! | `STEP & STEP` | Concurrent steps |
//!
//! A step does nothing if its request is not in a state for it. A request that has been on the far side stays there.

use std::{collections::HashMap, num::NonZeroU32, sync::Arc, time::Duration};

use distlock::{LockConfig, StoreUrl};
use futures_util::future::join_all;
use integration_tests::claims::{PATIENCE, claim, connected, ms};
use lock_core::{Busy, Claim, DistributedLock, HoldId, Mode, OwnerId, StoreError, Ttl};
use lock_postgres::PostgresLock;
use lock_sqlite::SqliteLockBuilder;
use parking_lot::Mutex;
use sqlx::{PgPool, PgTransaction};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::history::History;

/// A TTL that outlasts a history, and leaves room for longer ones within ZooKeeper's default maximum.
pub(super) const TTL: Duration = ms(20_000);

/// How much longer an extended lease is, so that the loss of that renewal shows.
pub(super) const LONGER: Duration = ms(4000);

const BRIEF: Duration = ms(1000);

/// One process's handle on the store.
pub(super) struct Side {
    pub(super) store: Arc<dyn DistributedLock>,
    inspector: Arc<dyn DistributedLock>,
    url: String,
    postgres: Option<Arc<PostgresLock>>,
}

impl Side {
    /// Opens a URL, or the two stores of a move: `NEW also OLD`.
    pub(super) async fn open(url: &str) -> Arc<Self> {
        let mut postgres = None;
        let store: Arc<dyn DistributedLock> = if let Some((new, old)) = url.split_once(" also ") {
            let mut config = LockConfig::new(new);
            config.also = Some(StoreUrl::new(old));
            connected(async || config.connect().await)
                .await
                .store()
                .clone()
        } else if url.starts_with("postgres") {
            let store = connected(async || PostgresLock::connect(url).await).await;
            postgres.insert(Arc::new(store)).clone()
        } else {
            connected(async || distlock::open(url).await).await
        };
        if url.contains("redis") {
            // "A call that queues at that moment can be overtaken" (docs/guarantees.md), so the subscriptions are kept
            // open. A cluster has one for each node, and these keys are spread over all.
            for index in 0..8 {
                let (store, nobody) = (store.clone(), claim(&format!("nobody {index}")));
                tokio::spawn(async move {
                    loop {
                        store.wait(&nobody, &Busy::default()).await;
                        sleep(ms(100)).await;
                    }
                });
            }
        }
        // "The process that acquired a hold reports its remaining lease without other processes' renewals" (docs/stores/etcd.md).
        let inspector = if url.starts_with("etcd") {
            connected(async || distlock::open(url).await).await
        } else {
            store.clone()
        };
        let url = url.to_owned();
        Arc::new(Self {
            store,
            inspector,
            url,
            postgres,
        })
    }

    pub(super) fn of(store: Arc<dyn DistributedLock>) -> Arc<Self> {
        let (url, postgres) = (String::new(), None);
        Arc::new(Self {
            inspector: store.clone(),
            store,
            url,
            postgres,
        })
    }

    /// Uses another lock through a handle that keeps no idle rows, so that it deletes them.
    async fn sweep(&self) {
        let store: Box<dyn DistributedLock> = if self.postgres.is_some() {
            let builder = PostgresLock::builder(&self.url).unwrap().keep_idle(ms(0));
            Box::new(builder.sweep_interval(ms(1)).connect().await.unwrap())
        } else {
            let builder = SqliteLockBuilder::from_url(&self.url).unwrap();
            Box::new(builder.forget_after(ms(0)).open().await.unwrap())
        };
        let name = HoldId::random().to_string();
        for round in 1..20 {
            // SQLite sweeps after the release of a hold with such an ID.
            let hold = HoldId::from_u128(round << 8);
            let other = Claim {
                hold,
                ..claim(&name)
            };
            drop(store.try_acquire(&other).await.unwrap());
            store.release(&other).await.unwrap();
        }
    }
}

pub(super) struct Script {
    pub(super) history: History,
    near: Arc<Side>,
    far: Arc<Side>,
    owners: Mutex<HashMap<String, OwnerId>>,
    /// The requests whose last step was on the far side.
    far_names: Mutex<Vec<String>>,
    brief_until: Mutex<Instant>,
    transaction: Mutex<Option<PgTransaction<'static>>>,
}

impl Script {
    pub(super) fn new(near: &Arc<Side>, far: &Arc<Side>) -> Arc<Self> {
        Arc::new(Self {
            history: History::new(),
            near: near.clone(),
            far: far.clone(),
            owners: Mutex::default(),
            far_names: Mutex::default(),
            brief_until: Mutex::new(Instant::now()),
            transaction: Mutex::default(),
        })
    }

    /// Runs the steps. As the client does, it repeats each one after a transient error.
    pub(super) async fn run(&self, steps: &str, is_far: bool) {
        for batch in steps.split(", ").filter(|it| !it.is_empty()) {
            let steps = batch.split(" & ").map(|step| async move {
                let (step, is_far) = step
                    .strip_prefix("far ")
                    .map_or((step, is_far), |it| (it, true));
                let (mut words, end) = (Vec::from_iter(step.split(' ')), Instant::now() + PATIENCE);
                while let Err(error) = self.step(&words, is_far).await {
                    assert!(
                        error.is_transient() && Instant::now() < end,
                        "{step}: {error}"
                    );
                    // Several stores may have released a partial grant, and a hold is never attempted after a release.
                    let url = &self.near.url;
                    let has_several = url.starts_with("redlock") || url.contains(" also ");
                    if has_several && matches!(words[..], ["take" | "queue" | "retry", _, ..]) {
                        words = vec!["release", words[1]];
                    }
                    sleep(ms(20)).await;
                }
            });
            join_all(steps).await;
        }
    }

    /// The store on which a request has made its last step.
    pub(super) fn store_of(&self, name: &str) -> &dyn DistributedLock {
        &*if self.is_far(name) {
            &self.far
        } else {
            &self.near
        }
        .store
    }

    fn is_far(&self, name: &str) -> bool {
        self.far_names.lock().iter().any(|it| it == name)
    }

    /// Runs one step for a request, on its own side.
    pub(super) async fn apply(&self, operation: &str, name: &str) {
        self.run(&format!("{operation} {name}"), self.is_far(name))
            .await;
    }

    pub(super) fn far_names(&self) -> Vec<String> {
        self.far_names.lock().clone()
    }

    fn owner(&self, name: &str) -> OwnerId {
        let owner = name.split_once('.').map_or(&name[..1], |(owner, _)| owner);
        let mut owners = self.owners.lock();
        *owners
            .entry(owner.to_owned())
            .or_insert_with(OwnerId::random)
    }

    fn add(&self, name: &str, mode: &str, queue: bool, ttl: Duration) {
        let (key, owner) = (self.history.key.clone(), self.owner(name));
        let mut claim = Claim::new(key, owner, Ttl::new(ttl).unwrap());
        claim.queue = queue;
        if &name[1..] == "0" || name.ends_with(".0") {
            claim.hold = HoldId::from_u128(owner.as_u128());
        }
        let number = |text: &str| text.parse::<NonZeroU32>().unwrap();
        let mode = match mode.split_once('/') {
            Some((permits, limit)) => Mode::shared(number(permits), number(limit)),
            None if mode == "read" => Mode::READ,
            None => Mode::Exclusive,
        };
        self.history.add(name, claim, mode);
    }

    async fn step(&self, words: &[&str], is_far: bool) -> Result<(), StoreError> {
        let (history, side) = (&self.history, if is_far { &self.far } else { &self.near });
        let (name, store) = (words.get(1).copied().unwrap_or(""), &*side.store);
        if let [operation @ ("take" | "queue"), _, mode, rest @ ..] = words
            && history.get(name).is_none()
        {
            self.add(
                name,
                mode,
                *operation == "queue",
                if rest.is_empty() { TTL } else { BRIEF },
            );
        }
        let request = history.get(name);
        if is_far && request.is_some() {
            self.far_names.lock().push(name.to_owned());
        } else if self.is_far(name) {
            return Ok(());
        }
        let granted = request.as_ref().filter(|it| it.is_granted());
        match (words[0], granted) {
            ("take" | "queue", _) if words.len() > 3 => {
                history.attempt(name, store).await?;
                let lease = BRIEF.max(store.capabilities().min_ttl.as_duration());
                *self.brief_until.lock() = Instant::now() + lease;
            }
            ("take" | "queue", _) => history.attempt(name, store).await?,
            ("retry", _) if name.is_empty() => {
                let waiters = history.names(|it| it.is_waiting());
                for name in waiters.iter().filter(|name| !self.is_far(name)) {
                    Box::pin(self.apply("retry", name)).await;
                }
            }
            ("retry", _) if request.as_ref().is_some_and(|it| it.is_waiting()) => {
                history.attempt(name, store).await?;
            }
            ("renew", Some(it)) => history.renew(name, store, it.mode, ms(0)).await?,
            ("extend", Some(it)) => history.renew(name, store, it.mode, LONGER).await?,
            ("downgrade", Some(it)) => {
                let mode = if it.mode.is_exclusive() {
                    Mode::READ
                } else {
                    it.mode
                };
                history.renew(name, store, mode, ms(0)).await?;
            }
            ("release", _) if request.is_some() => history.release(name, store).await?,
            ("retry" | "renew" | "extend" | "downgrade" | "release", _) => {}
            ("wait", _) => {
                let (claim, busy) = request.map(|it| (it.claim, it.refusal)).unwrap();
                timeout(ms(30), store.wait(&claim, &busy.unwrap_or_default()))
                    .await
                    .ok();
            }
            ("compare", _) => history.compare(&*self.near.inspector).await?,
            ("force", _) => history.force(None, store).await?,
            ("remove", _) => history.force(Some(self.owner(name)), store).await?,
            ("limit", _) => history.set_limit(name.parse().unwrap(), store).await?,
            ("expire", _) => {
                // etcd looks for expired leases twice a second.
                let end = *self.brief_until.lock() + ms(600);
                sleep_until(end).await;
            }
            ("crowd", _) => {
                let others = [(); 20].map(|()| claim("crowd"));
                join_all(others.iter().map(|other| store.release(other))).await;
            }
            ("sweep", _) => side.sweep().await,
            ("transaction", _) => self.lock_in_transaction(side).await,
            _ => panic!("there is no step {words:?}"),
        }
        Ok(())
    }

    async fn lock_in_transaction(&self, side: &Side) {
        let pool = PgPool::connect_lazy(&self.near.url).unwrap();
        let mut transaction = pool.begin().await.unwrap();
        self.add("t1", "write", false, TTL);
        let store = side.postgres.as_ref().unwrap();
        let locked = store
            .lock_in_transaction(&mut transaction, &self.history.key)
            .await;
        self.history.transaction("t1", locked.is_ok());
        *self.transaction.lock() = Some(transaction);
    }

    /// Checks the state that the script has led to, and then each state on the way to a free lock. After each release, the
    /// waiters retry, the remaining holds are renewed, and a stranger tries to read and to write.
    pub(super) async fn wind_down(&self, newest_first: bool) {
        let (history, transaction) = (&self.history, self.transaction.lock().take());
        if let Some(transaction) = transaction {
            history.transaction("t1", false);
            transaction.commit().await.unwrap();
        }
        for name in history.names(|it| it.is_unanswered()) {
            self.apply("release", &name).await;
        }
        for round in 1.. {
            history.log("the test", "winds down");
            for name in history.names(|it| it.is_waiting()) {
                self.apply("retry", &name).await;
            }
            let mut held = history.names(|it| it.is_granted());
            for (name, mode) in [
                (format!("y.{round}"), "read"),
                (format!("z.{round}"), "write"),
            ] {
                self.run(&format!("take {name} {mode}"), false).await;
                if history.get(&name).unwrap().is_granted() {
                    self.apply("release", &name).await;
                }
            }
            for name in &held {
                self.apply("renew", name).await;
            }
            self.run("compare", false).await;
            if newest_first {
                held.reverse();
            }
            let Some(name) = held.first() else { break };
            self.apply("release", name).await;
        }
        history.finish(|name| self.store_of(name)).await;
    }
}
