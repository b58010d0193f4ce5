//! Random histories of readers, writers and users of permits, with the memory store and with a
//! model that checks the whole list of claims each time.
use std::{num::NonZeroU32, sync::Arc};

use futures_util::FutureExt;
use lock_core::{
    Asker, Attempt, Claim, DistributedLock, HoldId, LockKey, ManualClock, MemoryLock, Mode,
    OwnerId, Release, Renewal, SharedAttempt, SharedRenewal, Ttl,
};
use proptest::prelude::*;

const HOLDS: usize = 8;
const OWNERS: usize = 5;

/// The mode of a claim: a number of permits, or 0 for an exclusive one.
type Wants = u32;

#[derive(Clone, Copy, Debug)]
enum Step {
    Acquire(usize, bool),
    Release(usize),
    /// Downgrades to a reader.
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

/// A hold that is granted, or waits.
#[derive(Clone, Copy, Debug, PartialEq)]
struct One {
    hold: usize,
    wants: Wants,
}

impl One {
    fn owner(self) -> usize {
        self.hold % OWNERS
    }
}

#[derive(Debug, Default)]
struct Model {
    inside: Vec<One>,
    waiting: Vec<One>,
    limit: u32,
}

impl Model {
    /// The modes of the owners of these claims: for each the largest one.
    fn together(claims: &[One]) -> Vec<Wants> {
        let its = |owner| claims.iter().filter(move |one| one.owner() == owner);
        let owners = (0..OWNERS).filter(|owner| its(*owner).next().is_some());
        let largest = |owner| {
            let alone = its(owner).any(|one| one.wants == 0);
            if alone {
                0
            } else {
                its(owner).map(|one| one.wants).max().unwrap()
            }
        };
        owners.map(largest).collect()
    }

    fn may_be(&self, all: &[Wants]) -> bool {
        let in_use: u32 = all.iter().map(|wants| wants.min(&self.limit)).sum();
        all.len() == 1 || !all.contains(&0) && in_use <= self.limit
    }

    /// Whether it may enter: its owner has as much already, or it fits next to the others with all
    /// waiters ahead of it.
    fn admits(&self, one: One) -> bool {
        let mine: Vec<_> = self
            .inside
            .iter()
            .filter(|other| other.owner() == one.owner())
            .collect();
        if mine
            .iter()
            .any(|had| had.wants == 0 || one.wants != 0 && had.wants >= one.wants)
        {
            return true;
        }
        let others: Vec<_> = self
            .inside
            .iter()
            .copied()
            .filter(|o| o.owner() != one.owner())
            .collect();
        let mut all = Self::together(&others);
        let ahead = self
            .waiting
            .iter()
            .take_while(|other| other.hold != one.hold);
        all.extend(ahead.map(|other| other.wants));
        all.push(one.wants);
        self.may_be(&all)
    }
}

struct World {
    store: MemoryLock,
    claims: Vec<Claim>,
    wants: Vec<Wants>,
    model: Model,
}

fn number(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).unwrap()
}

fn mode(wants: Wants) -> Mode {
    match NonZeroU32::new(wants) {
        None => Mode::Exclusive,
        Some(permits) => Mode::shared(permits, number(100)),
    }
}

impl World {
    fn new(wants: Vec<Wants>) -> Self {
        let owners: Vec<_> = (0..OWNERS).map(|_| OwnerId::random()).collect();
        let claim = |hold| Claim {
            key: LockKey::new("k").unwrap(),
            owner: owners[hold % OWNERS],
            hold: HoldId::random(),
            ttl: Ttl::from_millis(1000).unwrap(),
            queue: true,
            asker: Arc::new(Asker::this_process(None).unwrap()),
        };
        let mut world = Self {
            store: MemoryLock::with_clock(Arc::new(ManualClock::new())),
            claims: (0..HOLDS).map(claim).collect(),
            wants,
            model: Model::default(),
        };
        world.set_limit(4);
        world
    }

    fn set_limit(&mut self, limit: u32) {
        now(self
            .store
            .set_limit(&self.claims[0].key, Some(number(limit))))
        .unwrap();
        self.model.limit = limit;
    }

    fn step(&mut self, step: Step) -> Result<(), TestCaseError> {
        let model = &mut self.model;
        match step {
            Step::Acquire(hold, queue) => {
                let one = One {
                    hold,
                    wants: self.wants[hold],
                };
                let claim = Claim {
                    queue,
                    ..self.claims[hold].clone()
                };
                let was_inside = model.inside.contains(&one);
                let expected = was_inside || model.admits(one);
                let is_in = if one.wants == 0 {
                    matches!(
                        now(self.store.try_acquire(&claim)).unwrap(),
                        Attempt::Granted(_)
                    )
                } else {
                    let attempt = self.store.try_acquire_shared(&claim, mode(one.wants));
                    matches!(now(attempt).unwrap(), SharedAttempt::Admitted(_))
                };
                prop_assert_eq!(is_in, expected, "{:?}", model);
                if is_in {
                    model.waiting.retain(|other| other.hold != hold);
                    if !was_inside {
                        model.inside.push(one);
                    }
                } else if queue && !model.waiting.contains(&one) {
                    model.waiting.push(one);
                }
            }
            Step::Release(hold) => {
                let answer = now(self.store.release_shared(&self.claims[hold])).unwrap();
                let count = (model.inside.len(), model.waiting.len());
                model.inside.retain(|one| one.hold != hold);
                let holds = model
                    .inside
                    .iter()
                    .filter(|one| one.owner() == hold % OWNERS)
                    .count();
                let expected = if model.inside.len() < count.0 {
                    Release::Released {
                        holds: holds as u32,
                    }
                } else {
                    model.waiting.retain(|one| one.hold != hold);
                    if model.waiting.len() < count.1 {
                        Release::Withdrawn
                    } else {
                        Release::NotHeld
                    }
                };
                prop_assert_eq!(answer, expected);
            }
            Step::Renew(hold, down) => {
                let is_inside = model.inside.iter_mut().find(|one| one.hold == hold);
                let expected = is_inside.is_some();
                let claim = self.claims[hold].clone();
                let renewed = if self.wants[hold] == 0 && !down {
                    matches!(
                        now(self.store.renew(&claim)).unwrap(),
                        Renewal::Renewed { .. }
                    )
                } else {
                    let wants = if down { 1 } else { self.wants[hold] };
                    if let Some(one) = is_inside {
                        (one.wants, self.wants[hold]) = (wants, wants);
                    }
                    let answer = now(self.store.renew_shared(&[(claim, mode(wants))])).remove(0);
                    matches!(answer.unwrap(), SharedRenewal::Renewed(_))
                };
                prop_assert_eq!(renewed, expected);
            }
            Step::Limit(limit) => self.set_limit(limit),
            Step::Remove(owner) => {
                let removed = self
                    .store
                    .remove_member(&self.claims[0].key, self.claims[owner].owner);
                let before = model.inside.len();
                model.inside.retain(|one| one.owner() != owner);
                prop_assert_eq!(now(removed).unwrap(), model.inside.len() < before);
            }
            Step::Force => {
                let forced = now(self.store.force_release(&self.claims[0].key, None)).unwrap();
                prop_assert_eq!(forced, !model.inside.is_empty());
                model.inside.clear();
            }
        }
        self.look()
    }

    /// Holders and waiters are those of the model, and every waiter that may enter is notified.
    fn look(&self) -> Result<(), TestCaseError> {
        let group = now(self.store.inspect_group(&self.claims[0].key)).unwrap();
        let mut inside: Vec<_> = group
            .members
            .iter()
            .map(|m| (m.owner, m.holds as usize))
            .collect();
        let mut expected = Vec::new();
        for owner in 0..OWNERS {
            let holds = self
                .model
                .inside
                .iter()
                .filter(|one| one.owner() == owner)
                .count();
            if holds > 0 {
                expected.push((self.claims[owner].owner, holds));
            }
        }
        inside.sort_unstable();
        expected.sort_unstable();
        prop_assert_eq!(inside, expected);
        let waiting: Vec<_> = group
            .waiters
            .iter()
            .map(|w| (w.waiter.owner, w.mode))
            .collect();
        let queue = self.model.waiting.iter();
        let expected: Vec<_> = queue
            .map(|one| (self.claims[one.hold].owner, mode(one.wants)))
            .collect();
        prop_assert_eq!(waiting, expected);
        Ok(())
    }
}

/// The memory store answers at once.
fn now<T>(answer: impl Future<Output = T>) -> T {
    answer.now_or_never().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Clauses 1, 2, 3, 7 and 8 for shared locks: the store answers like the model.
    #[test]
    fn a_shared_lock_is_the_model(
        wants in proptest::collection::vec(0..5_u32, HOLDS),
        history in proptest::collection::vec(step(), 1..60),
    ) {
        let mut world = World::new(wants);
        for step in history {
            world.step(step)?;
        }
    }
}
