//! Random histories of exclusive and shared requests on the memory store, compared with a model that scans all requests
//! at each step.
use std::{num::NonZeroU32, sync::Arc};

use futures_util::FutureExt;
use lock_core::{
    Asker, Attempt, Claim, DistributedLock, HoldId, LockKey, ManualClock, MemoryLock, Mode,
    OwnerId, Release, Renewal, Ttl,
};
use proptest::prelude::*;

const HOLDS: usize = 8;
const OWNERS: usize = 5;

/// The mode of a request: a number of permits, or 0 for exclusive.
type Permits = u32;

#[derive(Clone, Copy, Debug)]
enum Step {
    Acquire(usize, bool),
    Release(usize),
    /// Renews a hold. The flag downgrades it to one permit.
    Renew(usize, bool),
    Limit(u32),
    Remove(usize),
    Force,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..HOLDS, any::<bool>()).prop_map(|(hold, queue)| Step::Acquire(hold, queue)),
        6 => (0..HOLDS).prop_map(Step::Release),
        2 => (0..HOLDS, any::<bool>()).prop_map(|(hold, down)| Step::Renew(hold, down)),
        1 => (1..6_u32).prop_map(Step::Limit),
        1 => (0..OWNERS).prop_map(Step::Remove),
        1 => Just(Step::Force),
    ]
}

/// A granted or queued request.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Request {
    hold: usize,
    wants: Permits,
}

impl Request {
    fn owner(self) -> usize {
        self.hold % OWNERS
    }
}

#[derive(Debug, Default)]
struct Model {
    granted: Vec<Request>,
    waiting: Vec<Request>,
    limit: u32,
}

impl Model {
    /// Returns the strongest mode of each owner in `claims`.
    fn modes_by_owner(claims: &[Request]) -> Vec<Permits> {
        let requests_of = |owner| {
            claims
                .iter()
                .filter(move |request| request.owner() == owner)
        };
        let owners = (0..OWNERS).filter(|owner| requests_of(*owner).next().is_some());
        let largest = |owner| {
            let is_exclusive = requests_of(owner).any(|request| request.wants == 0);
            if is_exclusive {
                0
            } else {
                requests_of(owner)
                    .map(|request| request.wants)
                    .max()
                    .unwrap()
            }
        };
        owners.map(largest).collect()
    }

    fn are_compatible(&self, all: &[Permits]) -> bool {
        let in_use: u32 = all.iter().map(|wants| wants.min(&self.limit)).sum();
        all.len() == 1 || !all.contains(&0) && in_use <= self.limit
    }

    /// Returns whether the request can be granted: its owner already holds as much, or it is compatible with the other
    /// holders and all waiters ahead of it.
    fn admits(&self, request: Request) -> bool {
        let mine: Vec<_> = self
            .granted
            .iter()
            .filter(|other| other.owner() == request.owner())
            .collect();
        if mine
            .iter()
            .any(|had| had.wants == 0 || request.wants != 0 && had.wants >= request.wants)
        {
            return true;
        }
        let others: Vec<_> = self
            .granted
            .iter()
            .copied()
            .filter(|o| o.owner() != request.owner())
            .collect();
        let mut all = Self::modes_by_owner(&others);
        let ahead = self
            .waiting
            .iter()
            .take_while(|other| other.hold != request.hold);
        all.extend(ahead.map(|other| other.wants));
        all.push(request.wants);
        self.are_compatible(&all)
    }
}

struct Fixture {
    store: MemoryLock,
    claims: Vec<Claim>,
    wants: Vec<Permits>,
    model: Model,
}

fn nonzero(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).unwrap()
}

fn mode(wants: Permits) -> Mode {
    match NonZeroU32::new(wants) {
        None => Mode::Exclusive,
        Some(permits) => Mode::shared(permits, nonzero(100)),
    }
}

impl Fixture {
    fn new(wants: Vec<Permits>) -> Self {
        let owners: Vec<_> = (0..OWNERS).map(|_| OwnerId::random()).collect();
        let claim = |hold| Claim {
            key: LockKey::new("k").unwrap(),
            owner: owners[hold % OWNERS],
            hold: HoldId::random(),
            mode: Mode::Exclusive,
            ttl: Ttl::from_millis(1000).unwrap(),
            queue: true,
            asker: Arc::new(Asker::this_process(None).unwrap()),
        };
        let mut fixture = Self {
            store: MemoryLock::with_clock(Arc::new(ManualClock::new())),
            claims: (0..HOLDS).map(claim).collect(),
            wants,
            model: Model::default(),
        };
        fixture.set_limit(4);
        fixture
    }

    fn set_limit(&mut self, limit: u32) {
        now(self
            .store
            .set_limit(&self.claims[0].key, Some(nonzero(limit))))
        .unwrap();
        self.model.limit = limit;
    }

    fn step(&mut self, step: Step) -> Result<(), TestCaseError> {
        let model = &mut self.model;
        match step {
            Step::Acquire(hold, queue) => {
                let request = Request {
                    hold,
                    wants: self.wants[hold],
                };
                let claim = Claim {
                    queue,
                    ..self.claims[hold].clone()
                };
                let was_granted = model.granted.contains(&request);
                let expected = was_granted || model.admits(request);
                let is_granted = if request.wants == 0 {
                    matches!(
                        now(self.store.try_acquire(&claim)).unwrap(),
                        Attempt::Granted(_)
                    )
                } else {
                    let claim = claim.with_mode(mode(request.wants));
                    matches!(
                        now(self.store.try_acquire(&claim)).unwrap(),
                        Attempt::Granted(_)
                    )
                };
                prop_assert_eq!(is_granted, expected, "{:?}", model);
                if is_granted {
                    model.waiting.retain(|other| other.hold != hold);
                    if !was_granted {
                        model.granted.push(request);
                    }
                } else if queue && !model.waiting.contains(&request) {
                    model.waiting.push(request);
                }
            }
            Step::Release(hold) => {
                let reply =
                    now(self.store.release(&self.claims[hold].with_mode(Mode::READ))).unwrap();
                let count = (model.granted.len(), model.waiting.len());
                model.granted.retain(|request| request.hold != hold);
                let holds = model
                    .granted
                    .iter()
                    .filter(|request| request.owner() == hold % OWNERS)
                    .count();
                let expected = if model.granted.len() < count.0 {
                    Release::Released {
                        holds: holds as u32,
                    }
                } else {
                    model.waiting.retain(|request| request.hold != hold);
                    if model.waiting.len() < count.1 {
                        Release::Withdrawn
                    } else {
                        Release::NotHeld
                    }
                };
                prop_assert_eq!(reply, expected);
            }
            Step::Renew(hold, down) => {
                let held = model
                    .granted
                    .iter_mut()
                    .find(|request| request.hold == hold);
                let expected = held.is_some();
                let claim = self.claims[hold].clone();
                let renewed = if self.wants[hold] == 0 && !down {
                    matches!(
                        now(self.store.renew(&claim)).unwrap(),
                        Renewal::Renewed { .. }
                    )
                } else {
                    let wants = if down { 1 } else { self.wants[hold] };
                    if let Some(request) = held {
                        (request.wants, self.wants[hold]) = (wants, wants);
                    }
                    let reply =
                        now(self.store.renew_all(&[claim.with_mode(mode(wants))])).remove(0);
                    matches!(reply.unwrap(), Renewal::Renewed { grant: Some(_), .. })
                };
                prop_assert_eq!(renewed, expected);
            }
            Step::Limit(limit) => self.set_limit(limit),
            Step::Remove(owner) => {
                let removed = self
                    .store
                    .remove_member(&self.claims[0].key, self.claims[owner].owner);
                let before = model.granted.len();
                model.granted.retain(|request| request.owner() != owner);
                prop_assert_eq!(now(removed).unwrap(), model.granted.len() < before);
            }
            Step::Force => {
                let forced = now(self.store.force_release(&self.claims[0].key, None)).unwrap();
                prop_assert_eq!(forced, !model.granted.is_empty());
                model.granted.clear();
            }
        }
        self.check_state()
    }

    /// Checks that the holders and waiters match the model.
    fn check_state(&self) -> Result<(), TestCaseError> {
        let group = now(self.store.inspect_group(&self.claims[0].key)).unwrap();
        let mut granted: Vec<_> = group
            .members
            .iter()
            .map(|m| (m.owner, m.holds as usize))
            .collect();
        let mut expected = Vec::new();
        for owner in 0..OWNERS {
            let holds = self
                .model
                .granted
                .iter()
                .filter(|request| request.owner() == owner)
                .count();
            if holds > 0 {
                expected.push((self.claims[owner].owner, holds));
            }
        }
        granted.sort_unstable();
        expected.sort_unstable();
        prop_assert_eq!(granted, expected);
        let waiting: Vec<_> = group
            .waiters
            .iter()
            .map(|w| (w.waiter.owner, w.mode))
            .collect();
        let queue = self.model.waiting.iter();
        let expected: Vec<_> = queue
            .map(|request| (self.claims[request.hold].owner, mode(request.wants)))
            .collect();
        prop_assert_eq!(waiting, expected);
        Ok(())
    }
}

/// The memory store answers at once.
fn now<T>(reply: impl Future<Output = T>) -> T {
    reply.now_or_never().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Clauses 1, 2, 3, 7 and 8 for shared locks.
    #[test]
    fn shared_memory_lock_matches_model(
        wants in proptest::collection::vec(0..5_u32, HOLDS),
        history in proptest::collection::vec(step(), 1..60),
    ) {
        let mut fixture = Fixture::new(wants);
        for step in history {
            fixture.step(step)?;
        }
    }
}
