//! Random histories on the memory store, compared with a minimal model. The model is a list of grants. It has no queue,
//! because no request here queues.
use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use lock_core::{
    Asker, Attempt, Claim, DistributedLock, FencingToken, HoldId, LockKey, ManualClock, MemoryLock,
    Mode, OwnerId, Page, Release, Renewal, Ttl,
};
use proptest::prelude::*;

const OWNERS: usize = 3;
const HOLDS: usize = 2;
const KEYS: usize = 2;

/// The indexes of a request's key, owner and hold.
type RequestId = (usize, usize, usize);

#[derive(Clone, Copy, Debug)]
enum Step {
    Acquire(RequestId, u64),
    Renew(RequestId, u64),
    RenewAll([RequestId; 3], u64),
    Release(RequestId),
    /// Force-releases a key with no token (`None`), the current token (`Some(true)`) or a wrong one (`Some(false)`).
    Force(usize, Option<bool>),
    /// Requests a release. The fields are those of `Force`.
    RequestRelease(usize, Option<bool>),
    Advance(u64),
    /// Only inspects the lock.
    Inspect,
}

fn request() -> impl Strategy<Value = RequestId> {
    (0..KEYS, 0..OWNERS, 0..HOLDS)
}

fn step() -> impl Strategy<Value = Step> {
    let ttl = || 1..400_u64;
    prop_oneof![
        4 => (request(), ttl()).prop_map(|(request, ttl)| Step::Acquire(request, ttl)),
        3 => (request(), ttl()).prop_map(|(request, ttl)| Step::Renew(request, ttl)),
        1 => ([request(), request(), request()], ttl()).prop_map(|(request, ttl)| Step::RenewAll(request, ttl)),
        3 => request().prop_map(Step::Release),
        1 => (0..KEYS, any::<Option<bool>>()).prop_map(|(key, token)| Step::Force(key, token)),
        1 => (0..KEYS, any::<Option<bool>>()).prop_map(|(key, token)| Step::RequestRelease(key, token)),
        3 => prop_oneof![0..30_u64, 30..500_u64].prop_map(Step::Advance),
        1 => Just(Step::Inspect),
    ]
}

/// A grant of one key, past or present.
#[derive(Debug)]
struct ModelGrant {
    owner: usize,
    token: FencingToken,
    holds: Vec<usize>,
    /// The end of the lease, in milliseconds of the model's time.
    expires_at: u64,
    /// The reason of the first release request.
    asked: Option<Arc<str>>,
}

/// The expected state: all grants of each key; only the last one can be alive.
#[derive(Debug, Default)]
struct Model {
    now: u64,
    grants: [Vec<ModelGrant>; KEYS],
}

impl Model {
    fn alive(&mut self, key: usize) -> Option<&mut ModelGrant> {
        let now = self.now;
        let last = self.grants[key].last_mut()?;
        (last.expires_at > now && !last.holds.is_empty()).then_some(last)
    }

    /// Returns when a lease of `ttl` expires. The store grants at least 10 ms.
    fn expires_at(&self, ttl: u64) -> u64 {
        self.now + ttl.max(10)
    }
}

/// The store, its model and the IDs that requests use.
struct Fixture {
    store: MemoryLock,
    clock: ManualClock,
    keys: [LockKey; KEYS],
    owners: [OwnerId; OWNERS],
    holds: [[HoldId; HOLDS]; OWNERS],
    asker: Arc<Asker>,
    model: Model,
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        Self {
            store: MemoryLock::with_clock(Arc::new(clock.clone())),
            clock,
            keys: ["a", "ab"].map(|name| LockKey::new(name).unwrap()),
            owners: std::array::from_fn(|_| OwnerId::random()),
            holds: std::array::from_fn(|_| std::array::from_fn(|_| HoldId::random())),
            asker: Arc::new(Asker::this_process(None).unwrap()),
            model: Model::default(),
        }
    }

    fn claim(&self, (key, owner, hold): RequestId, ttl: u64) -> Claim {
        Claim {
            key: self.keys[key].clone(),
            owner: self.owners[owner],
            hold: self.holds[owner][hold],
            mode: Mode::Exclusive,
            ttl: Ttl::from_millis(ttl).unwrap(),
            queue: false,
            asker: self.asker.clone(),
        }
    }

    fn step(&mut self, step: Step) -> Result<(), TestCaseError> {
        match step {
            Step::Acquire(request, ttl) => self.acquire(request, ttl)?,
            Step::Renew(request, ttl) => {
                let reply = now(self.store.renew(&self.claim(request, ttl)));
                self.check_renewal(request, ttl, reply.unwrap())?;
            }
            Step::RenewAll(all, ttl) => {
                let claims = all.map(|request| self.claim(request, ttl));
                let replies = now(self.store.renew_all(&claims));
                prop_assert_eq!(replies.len(), all.len());
                for (request, reply) in all.into_iter().zip(replies) {
                    self.check_renewal(request, ttl, reply.unwrap())?;
                }
            }
            Step::Release(request) => self.release(request)?,
            Step::Force(key, token) => self.force(key, token)?,
            Step::RequestRelease(key, token) => self.request_release(key, token)?,
            Step::Advance(by) => {
                self.clock.advance(Duration::from_millis(by));
                self.model.now += by;
            }
            Step::Inspect => {}
        }
        self.check_state()
    }

    fn acquire(&mut self, request: RequestId, ttl: u64) -> Result<(), TestCaseError> {
        let (key, owner, hold) = request;
        let expires_at = self.model.expires_at(ttl);
        let reply = now(self.store.try_acquire(&self.claim(request, ttl))).unwrap();
        let latest = self.model.grants[key].last().map(|grant| grant.token);
        let Some(alive) = self.model.alive(key) else {
            let Attempt::Granted(grant) = reply else {
                return Err(TestCaseError::fail(format!(
                    "a free lock was not granted: {reply:?}"
                )));
            };
            prop_assert!(
                Some(grant.token) > latest,
                "{} after {latest:?}",
                grant.token
            );
            prop_assert_eq!((grant.holds, grant.ttl.as_millis()), (1, ttl.max(10)));
            self.model.grants[key].push(ModelGrant {
                owner,
                token: grant.token,
                holds: vec![hold],
                expires_at,
                asked: None,
            });
            return Ok(());
        };
        match reply {
            Attempt::Granted(grant) => {
                prop_assert_eq!(alive.owner, owner, "two owners");
                if !alive.holds.contains(&hold) {
                    alive.holds.push(hold);
                }
                alive.expires_at = alive.expires_at.max(expires_at);
                prop_assert_eq!(grant.token, alive.token);
                prop_assert_eq!(grant.holds as usize, alive.holds.len());
            }
            Attempt::Busy(busy) => {
                prop_assert_ne!(alive.owner, owner, "the owner is refused");
                let holder = busy.holder.unwrap();
                prop_assert_eq!(holder.owner, self.owners[alive.owner]);
                prop_assert_eq!((busy.position, busy.queued), (None, 0));
            }
        }
        Ok(())
    }

    fn check_renewal(
        &mut self,
        request: RequestId,
        ttl: u64,
        reply: Renewal,
    ) -> Result<(), TestCaseError> {
        let (key, owner, hold) = request;
        let expires_at = self.model.expires_at(ttl);
        let expected = match self.model.alive(key) {
            Some(alive) if alive.owner != owner => Renewal::Gone { taken_over: true },
            Some(alive) if alive.holds.contains(&hold) => {
                alive.expires_at = alive.expires_at.max(expires_at);
                Renewal::Renewed {
                    ttl: Ttl::from_millis(ttl.max(10)).unwrap(),
                    revocation: alive.asked.clone(),
                    grant: None,
                }
            }
            _ => Renewal::Gone { taken_over: false },
        };
        prop_assert_eq!(reply, expected);
        Ok(())
    }

    fn release(&mut self, request: RequestId) -> Result<(), TestCaseError> {
        let (key, owner, hold) = request;
        let reply = now(self.store.release(&self.claim(request, 1))).unwrap();
        let expected = match self.model.alive(key) {
            Some(alive) if alive.owner == owner && alive.holds.contains(&hold) => {
                alive.holds.retain(|other| *other != hold);
                let holds = alive.holds.len() as u32;
                Release::Released { holds }
            }
            _ => Release::NotHeld,
        };
        prop_assert_eq!(reply, expected);
        Ok(())
    }

    fn token(&self, key: usize, is_current: bool) -> FencingToken {
        match &self.model.grants[key][..] {
            [.., current] if is_current => current.token,
            [.., before, _] => before.token,
            // A token that no grant has.
            _ => FencingToken::new(u64::MAX).unwrap(),
        }
    }

    fn request_release(&mut self, key: usize, token: Option<bool>) -> Result<(), TestCaseError> {
        let token = token.map(|is_current| self.token(key, is_current));
        let reason = format!("at {}", self.model.now);
        let asked = now(self.store.request_release(&self.keys[key], token, &reason)).unwrap();
        let alive = self.model.alive(key);
        let alive = alive.filter(|alive| token.is_none_or(|token| token == alive.token));
        prop_assert_eq!(asked, alive.is_some());
        if let Some(alive) = alive {
            alive.asked.get_or_insert(reason.into());
        }
        Ok(())
    }

    fn force(&mut self, key: usize, token: Option<bool>) -> Result<(), TestCaseError> {
        let token = token.map(|is_current| self.token(key, is_current));
        let ended = now(self.store.force_release(&self.keys[key], token)).unwrap();
        let expected = match self.model.alive(key) {
            Some(alive) if token.is_none_or(|token| token == alive.token) => {
                alive.holds.clear();
                true
            }
            _ => false,
        };
        prop_assert_eq!(ended, expected);
        Ok(())
    }

    /// Checks that `inspect` and `list` match the model, to the millisecond.
    fn check_state(&mut self) -> Result<(), TestCaseError> {
        let mut in_use = Vec::new();
        for key in 0..KEYS {
            let seen = now(self.store.inspect(&self.keys[key])).unwrap();
            let time = self.model.now;
            let alive = self.model.alive(key);
            prop_assert_eq!(seen.is_some(), alive.is_some(), "key {}: {:?}", key, seen);
            let (Some(seen), Some(alive)) = (seen, alive) else {
                continue;
            };
            let held = seen.holder.unwrap();
            prop_assert_eq!(held.token, alive.token);
            prop_assert_eq!(held.holds as usize, alive.holds.len());
            prop_assert_eq!(
                held.remaining,
                Duration::from_millis(alive.expires_at - time)
            );
            prop_assert_eq!(held.owner, self.owners[alive.owner]);
            prop_assert_eq!(&held.revocation, &alive.asked);
            prop_assert_eq!(seen.waiters, []);
            in_use.push(self.keys[key].clone());
        }
        let listed = now(self.store.list("a", Page::default())).unwrap().locks;
        let listed: Vec<_> = listed.into_iter().map(|info| info.key).collect();
        prop_assert_eq!(listed, in_use);
        Ok(())
    }
}

/// The memory store answers at once.
fn now<T>(reply: impl Future<Output = T>) -> T {
    reply.now_or_never().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// Clauses 1 to 5 and 7, with two keys, three owners and two holds per owner.
    #[test]
    fn memory_lock_matches_model(history in proptest::collection::vec(step(), 1..60)) {
        let mut fixture = Fixture::new();
        for step in history {
            fixture.step(step)?;
        }
    }
}
