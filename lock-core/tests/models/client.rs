//! Seeded sequences of calls of the client API, compared with a model of who holds the lock.

use std::{sync::Arc, time::Duration};

use lock_core::{Error, LockClient, LockGuard, ManualClock, MemoryLock, Mode, OwnerId, RunError};

const SEEDS: u64 = 200;
const STEPS: usize = 60;
const TTL: Duration = Duration::from_secs(30);

/// One hold in the store. Reentrant guards of a client share it.
#[derive(Clone, Debug)]
struct Hold {
    client: usize,
    owner: OwnerId,
    is_exclusive: bool,
    /// Whether the owner's next acquisition in this client and mode reuses this hold.
    is_reentrant: bool,
    in_store: bool,
    is_known_lost: bool,
}

struct Fixture {
    clock: ManualClock,
    clients: [LockClient; 2],
    owners: [OwnerId; 3],
    holds: Vec<Hold>,
    /// Each guard with the index of its hold.
    guards: Vec<(LockGuard, usize)>,
    log: Vec<String>,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Ok,
    Busy,
    Lost,
    Rejected,
}

fn outcome<T>(result: &Result<T, Error>) -> Outcome {
    match result {
        Ok(_) => Outcome::Ok,
        Err(Error::Busy { .. }) => Outcome::Busy,
        Err(Error::Lost { .. }) => Outcome::Lost,
        Err(Error::InvalidConfig { .. }) => Outcome::Rejected,
        Err(other) => panic!("{other}"),
    }
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        let store = MemoryLock::with_clock(Arc::new(clock.clone()));
        let client = |()| {
            let client = LockClient::builder(Arc::new(store.handle())).ttl(TTL);
            client.clock(Arc::new(clock.clone())).build().unwrap()
        };
        Self {
            clients: [(); 2].map(client),
            owners: [(); 3].map(|()| OwnerId::random()),
            clock,
            holds: Vec::new(),
            guards: Vec::new(),
            log: Vec::new(),
        }
    }

    fn guards_of(&self, hold: usize) -> usize {
        self.guards.iter().filter(|(_, its)| *its == hold).count()
    }

    /// The hold that an acquisition would share without a request.
    fn reentrant_hold(&self, client: usize, owner: OwnerId, is_exclusive: bool) -> Option<usize> {
        let mut holds = self.guards.iter().map(|(_, hold)| *hold);
        holds.find(|index| {
            let it = &self.holds[*index];
            it.is_reentrant
                && (it.client, it.owner, it.is_exclusive) == (client, owner, is_exclusive)
        })
    }

    fn admits(&self, owner: OwnerId, is_exclusive: bool) -> bool {
        let mut others = self
            .holds
            .iter()
            .filter(|it| it.in_store && it.owner != owner);
        others.all(|other| !other.is_exclusive && !is_exclusive)
    }

    fn add(&mut self, client: usize, owner: OwnerId, is_exclusive: bool) -> usize {
        self.holds.push(Hold {
            client,
            owner,
            is_exclusive,
            is_reentrant: true,
            in_store: true,
            is_known_lost: false,
        });
        self.holds.len() - 1
    }

    /// A request about a hold reveals whether the store has it.
    fn probe(&mut self, hold: usize) -> Outcome {
        let hold = &mut self.holds[hold];
        hold.is_known_lost |= !hold.in_store;
        if hold.is_known_lost {
            Outcome::Lost
        } else {
            Outcome::Ok
        }
    }

    async fn acquire(
        &mut self,
        client: usize,
        owner: OwnerId,
        is_exclusive: bool,
    ) -> (Outcome, Outcome) {
        let lock = self.clients[client].lock("k").owner(owner).manual_renewal();
        let lock = if is_exclusive { lock } else { lock.shared() };
        let result = lock.try_acquire().await;
        let write = self.reentrant_hold(client, owner, true);
        let (hold, expected) = match self.reentrant_hold(client, owner, is_exclusive) {
            _ if write.is_some_and(|write| self.holds[write].is_known_lost) => {
                (None, Outcome::Lost)
            }
            Some(hold) if self.holds[hold].is_known_lost => (None, Outcome::Lost),
            Some(hold) => (Some(hold), Outcome::Ok),
            None if self.admits(owner, is_exclusive) => {
                (Some(self.add(client, owner, is_exclusive)), Outcome::Ok)
            }
            None => (None, Outcome::Busy),
        };
        let actual = outcome(&result);
        self.guards.extend(result.ok().zip(hold));
        (actual, expected)
    }

    async fn release(&mut self, index: usize) -> (Outcome, Outcome) {
        let (guard, hold) = self.guards.swap_remove(index);
        let actual = outcome(&guard.release().await);
        let expected = self.probe(hold);
        self.holds[hold].in_store = self.guards_of(hold) > 0 && expected == Outcome::Ok;
        (actual, expected)
    }

    async fn upgrade(&mut self, index: usize) -> (Outcome, Outcome) {
        let hold = self.guards[index].1;
        let it = self.holds[hold].clone();
        // The model leaves out an upgrade into an existing exclusive hold.
        if !it.is_exclusive && self.reentrant_hold(it.client, it.owner, true).is_some() {
            return (Outcome::Ok, Outcome::Ok);
        }
        let actual = outcome(&self.guards[index].0.try_upgrade().await);
        let expected = match () {
            () if it.is_known_lost => Outcome::Lost,
            () if it.is_exclusive => Outcome::Ok,
            () if !self.admits(it.owner, true) => Outcome::Busy,
            () => self.probe(hold),
        };
        if expected == Outcome::Ok && !it.is_exclusive {
            self.guards[index].1 = self.add(it.client, it.owner, true);
            self.holds[hold].in_store = self.guards_of(hold) > 0;
        }
        (actual, expected)
    }

    async fn downgrade(&mut self, index: usize) -> (Outcome, Outcome) {
        let hold = self.guards[index].1;
        let it = self.holds[hold].clone();
        let actual = outcome(&self.guards[index].0.downgrade().await);
        let expected = match () {
            () if it.is_known_lost => Outcome::Lost,
            () if !it.is_exclusive => Outcome::Ok,
            () if self.guards_of(hold) > 1 => Outcome::Rejected,
            () => {
                let is_first = self.reentrant_hold(it.client, it.owner, false).is_none();
                self.holds[hold].is_reentrant &= is_first;
                self.holds[hold].is_exclusive = false;
                self.probe(hold)
            }
        };
        (actual, expected)
    }

    async fn step(&mut self, rng: &mut fastrand::Rng) {
        let (client, owner) = (rng.usize(..2), self.owners[rng.usize(..3)]);
        let index = rng.usize(..self.guards.len().max(1));
        let kind = rng.u8(..if self.guards.is_empty() { 5 } else { 16 });
        self.log
            .push(format!("{kind}: client {client}, {owner}, guard {index}"));
        let (actual, expected) = match kind {
            0..=4 => self.acquire(client, owner, kind < 2).await,
            5..=8 => self.release(index).await,
            9..=10 => self.upgrade(index).await,
            11 => self.downgrade(index).await,
            12 => {
                let actual = outcome(&self.guards[index].0.renew(TTL).await);
                (actual, self.probe(self.guards[index].1))
            }
            _ => return self.lose(kind, owner).await,
        };
        assert_eq!(actual, expected, "{:#?}", self.log);
    }

    async fn lose(&mut self, kind: u8, owner: OwnerId) {
        match kind {
            13 => drop(self.clients[0].force_release("k", None).await.unwrap()),
            14 => drop(self.clients[0].remove_member("k", owner).await.unwrap()),
            _ => self.clock.advance(TTL),
        }
        for hold in self
            .holds
            .iter_mut()
            .filter(|it| kind != 14 || it.owner == owner)
        {
            hold.in_store = false;
            hold.is_known_lost |= kind == 15;
        }
    }

    /// Waits for the releases in the background, then compares the store and all guards with the model.
    async fn check(&mut self) {
        let expected = self.holds.iter().filter(|hold| hold.in_store).count() as u32;
        let start = std::time::Instant::now();
        loop {
            let members = self.clients[0].inspect_group("k").await.unwrap().members;
            if members.iter().map(|member| member.holds).sum::<u32>() == expected {
                break;
            }
            assert!(
                start.elapsed().as_secs() < 20,
                "{members:?} {:#?}",
                self.log
            );
            tokio::task::yield_now().await;
        }
        for (guard, hold) in &self.guards {
            let hold = &mut self.holds[*hold];
            // A reader's own write may reveal a loss early.
            hold.is_known_lost |= !hold.in_store && !guard.is_held();
            assert_eq!(guard.is_held(), !hold.is_known_lost, "{:#?}", self.log);
            assert_eq!(guard.mode() == Mode::Exclusive, hold.is_exclusive);
            let mut has_run = false;
            let done = guard.run(async { has_run = true }).await;
            assert_eq!(
                matches!(done, Err(RunError::Lost { .. })),
                hold.is_known_lost
            );
            assert_eq!(has_run, !hold.is_known_lost);
        }
    }
}

#[tokio::test]
async fn the_client_agrees_with_its_model() {
    for seed in 0..SEEDS {
        let (mut fixture, mut rng) = (Fixture::new(), fastrand::Rng::with_seed(seed));
        fixture.log.push(format!("seed {seed}"));
        for _ in 0..STEPS {
            fixture.step(&mut rng).await;
            fixture.check().await;
        }
    }
}
