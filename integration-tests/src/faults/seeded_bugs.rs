//! Seeded bugs: a store with a mistake that real lock libraries have made.
//!
//! `tests/slow/seeded_bugs.rs` shows that the conformance suite or fault injection finds each.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use async_trait::async_trait;
use clap::ValueEnum;
use lock_core::{
    Attempt, Busy, Claim, Clock, DistributedLock, FencingToken, Grant, HoldId, LockKey, Mode,
    OwnerId, Release, Renewal, StoreError, SystemClock, Ttl,
    store::{Decorated, Decorator},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A bug that can be seeded into a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Bug {
    /// a release does not check the owner
    ReleaseWithoutOwner,
    /// releasing one reentrant hold releases all of them
    ReleaseEndsAllHolds,
    /// the deadline counts from the reply instead of the request
    DeadlineFromReply,
    /// the store grants half of the lease that it promises
    HalfALease,
    /// lease expiry depends on the client's wall clock
    ClientsClock,
    /// one failed renewal stops the watchdog
    OneFailureEndsWatchdog,
    /// a renewal succeeds without reaching the store
    RenewalNotSent,
    /// renewing an expired lease reacquires the lock
    RenewalRecreates,
    /// a renewal never reports that the lock is lost
    LossNotTold,
    /// tokens come from a counter that a restart of the client resets
    TokenFromRestart,
    /// tokens are the time in whole seconds
    TokenTooCoarse,
    /// a wakeup is treated as a grant
    WakeUpIsGrant,
    /// a grant that arrives after cancellation is not released
    LateGrantStays,
    /// a store error is reported as a busy lock
    ErrorIsBusy,
    /// a repeated attempt counts as another hold
    RepeatCountsTwice,
    /// each retry moves a waiter to the end of the queue
    QueueForgetsOrder,
    /// a dead waiter stays in the queue
    DeadWaiterStays,
    /// lock names are case-insensitive
    NamesFolded,
    /// a semaphore exceeds its limit by one
    LimitOffByOne,
    /// a reader overtakes a waiting writer
    ReaderOvertakes,
    /// one member's renewal extends the leases of the whole group
    RenewalKeepsAll,
    /// an upgrade keeps the token of the group
    UpgradeKeepsToken,
}

impl Bug {
    /// Returns every bug.
    pub fn all() -> &'static [Self] {
        Self::value_variants()
    }
}

impl fmt::Display for Bug {
    /// Writes the variant's description.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value();
        let help = value.as_ref().and_then(|value| value.get_help());
        f.write_str(&help.map(ToString::to_string).unwrap_or_default())
    }
}

/// A decorator that seeds a bug into a store.
#[derive(Debug)]
pub struct BuggyStore {
    bug: Bug,
    shared: Arc<Shared>,
    /// The tokens that this handle has returned since it was opened.
    granted: Mutex<HashMap<(LockKey, OwnerId), u64>>,
}

/// The state that all handles of one store share.
#[derive(Debug)]
pub struct Shared {
    started: (Instant, SystemTime),
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Holds whose renewal has failed once.
    failed: HashSet<HoldId>,
    /// Claims whose attempt was answered.
    answered: HashSet<HoldId>,
    /// Claims that were woken up.
    woken: HashSet<HoldId>,
    /// The largest token granted for any key.
    last_token: u64,
    /// Claims in the queue.
    queued: Vec<Claim>,
    /// Claims that were admitted to a shared lock.
    members: Vec<Claim>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            started: (Instant::now(), SystemTime::now()),
            state: Mutex::default(),
        }
    }
}

impl BuggyStore {
    /// Seeds `bug` into a handle; handles of one store get the same `shared`.
    pub fn new(store: Arc<dyn DistributedLock>, bug: Bug, shared: Arc<Shared>) -> Decorated<Self> {
        let granted = Mutex::default();
        Decorated::new(
            store,
            Self {
                bug,
                shared,
                granted,
            },
        )
    }

    /// Applies the bug to a claim on its way to the store.
    fn alter_claim(&self, claim: &Claim) -> Claim {
        let mut claim = claim.clone();
        match self.bug {
            Bug::HalfALease => claim.ttl = millis(claim.ttl.as_millis() / 2),
            Bug::ClientsClock => {
                let (begin, wall) = self.shared.started;
                let here = match SystemTime::now().duration_since(wall) {
                    Ok(ahead) => ahead.as_millis() as i64,
                    Err(back) => -(back.duration().as_millis() as i64),
                };
                let ahead = here - begin.elapsed().as_millis() as i64;
                claim.ttl = millis(claim.ttl.as_millis().saturating_add_signed(ahead));
            }
            Bug::NamesFolded => {
                if let Ok(key) = LockKey::new(claim.key.as_str().to_lowercase()) {
                    claim.key = key;
                }
            }
            Bug::RepeatCountsTwice if self.shared.state.lock().answered.contains(&claim.hold) => {
                claim.hold = HoldId::random();
            }
            _ => {}
        }
        claim
    }

    async fn attempt(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        let state = &self.shared.state;
        match self.bug {
            Bug::WakeUpIsGrant if state.lock().woken.remove(&claim.hold) => {
                let token = state.lock().last_token + 1;
                return Ok(granted(token, claim.ttl, 1));
            }
            Bug::DeadWaiterStays => {
                let dead = state.lock().queued.clone();
                for other in dead.iter().filter(|other| other.key == claim.key) {
                    let mut other = other.clone();
                    other.ttl = Ttl::MAX;
                    let _ = store.try_acquire(&other).await?;
                }
            }
            _ => {}
        }
        let reply = store.try_acquire(&self.alter_claim(claim)).await;
        match (self.bug, reply) {
            (Bug::ErrorIsBusy, Err(_)) => Ok(Attempt::Busy(Busy::default())),
            (Bug::QueueForgetsOrder, Ok(Attempt::Busy(_))) if claim.queue => {
                store.release(claim).await?;
                store.try_acquire(claim).await
            }
            (_, reply) => reply,
        }
    }

    /// Applies the bug to a grant on its way to the client.
    fn granted(&self, claim: &Claim, grant: Grant, took: Duration) -> Attempt {
        let token = match self.bug {
            Bug::TokenFromRestart => {
                let mut granted = self.granted.lock();
                let next = granted.len() as u64 + 1;
                *granted
                    .entry((claim.key.clone(), claim.owner))
                    .or_insert(next)
            }
            Bug::TokenTooCoarse => grant.token.as_u64() / 1_000_000,
            Bug::UpgradeKeepsToken => {
                let granted = self.granted.lock();
                let before = granted.get(&(claim.key.clone(), claim.owner));
                before.copied().unwrap_or(grant.token.as_u64())
            }
            _ => grant.token.as_u64(),
        };
        let ttl = match self.bug {
            Bug::DeadlineFromReply => extend_ttl(grant.ttl, took),
            Bug::HalfALease | Bug::ClientsClock => claim.ttl.max(grant.ttl),
            _ => grant.ttl,
        };
        granted(token, ttl, grant.holds)
    }

    async fn attempt_shared(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        let mode = match (self.bug, claim.mode) {
            (Bug::LimitOffByOne, Mode::Shared { permits, limit, .. }) => {
                Mode::shared(permits, limit.saturating_add(1))
            }
            (_, mode) => mode,
        };
        let claim = &claim.with_mode(mode);
        let reply = store.try_acquire(claim).await?;
        let members = self.shared.state.lock().members.clone();
        match reply {
            Attempt::Granted(member) => {
                let name = (claim.key.clone(), claim.owner);
                self.granted.lock().insert(name, member.token.as_u64());
                let mut state = self.shared.state.lock();
                state.members.push(claim.clone());
                Ok(Attempt::Granted(member))
            }
            Attempt::Busy(_) if self.bug == Bug::ReaderOvertakes && !members.is_empty() => {
                // Pose as a member, because a reentrant acquire bypasses the queue.
                let claim = Claim {
                    owner: members[0].owner,
                    ..claim.clone()
                };
                store.try_acquire(&claim).await
            }
            busy => Ok(busy),
        }
    }

    async fn renew(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Renewal, StoreError> {
        let failed_before = self.shared.state.lock().failed.contains(&claim.hold);
        match self.bug {
            Bug::RenewalNotSent => {
                let ttl = claim.ttl.max(store.capabilities().min_ttl);
                return Ok(Renewal::Renewed {
                    ttl,
                    revocation: None,
                    grant: None,
                });
            }
            Bug::OneFailureEndsWatchdog if failed_before => {
                return Err(StoreError::transient("the watchdog has stopped"));
            }
            _ => {}
        }
        let begin = SystemClock.now();
        let reply = store.renew(&self.alter_claim(claim)).await;
        match (self.bug, reply) {
            (
                _,
                Ok(Renewal::Renewed {
                    ttl, revocation, ..
                }),
            ) => Ok(Renewal::Renewed {
                ttl: self.renewed(claim, ttl, SystemClock.now().since(begin)),
                revocation,
                grant: None,
            }),
            (Bug::RenewalRecreates, Ok(Renewal::Gone { taken_over: false })) => {
                let claim = Claim {
                    queue: false,
                    ..claim.clone()
                };
                match store.try_acquire(&claim).await? {
                    Attempt::Granted(grant) => Ok(Renewal::Renewed {
                        ttl: grant.ttl,
                        revocation: None,
                        grant: None,
                    }),
                    Attempt::Busy(_) => Ok(Renewal::Gone { taken_over: true }),
                }
            }
            (Bug::LossNotTold, Ok(Renewal::Gone { .. })) => Err(StoreError::transient("no answer")),
            (Bug::OneFailureEndsWatchdog, Err(error)) if error.is_transient() => {
                self.shared.state.lock().failed.insert(claim.hold);
                Err(error)
            }
            (_, reply) => reply,
        }
    }

    fn renewed(&self, claim: &Claim, granted: Ttl, took: Duration) -> Ttl {
        match self.bug {
            Bug::DeadlineFromReply => extend_ttl(granted, took),
            Bug::HalfALease | Bug::ClientsClock => claim.ttl.max(granted),
            _ => granted,
        }
    }
}

fn granted(token: u64, ttl: Ttl, holds: u32) -> Attempt {
    let token = FencingToken::new(token.max(1)).unwrap_or_else(|| unreachable!("at least 1"));
    Attempt::Granted(Grant {
        token,
        ttl,
        holds,
        founder: None,
    })
}

fn millis(millis: u64) -> Ttl {
    Ttl::from_millis(millis.clamp(10, Ttl::MAX.as_millis())).unwrap_or(Ttl::MAX)
}

fn extend_ttl(ttl: Ttl, by: Duration) -> Ttl {
    millis(ttl.as_millis() + by.as_millis() as u64)
}

#[async_trait]
impl Decorator for BuggyStore {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        if !claim.mode.is_exclusive() {
            return self.attempt_shared(store, claim).await;
        }
        let begin = SystemClock.now();
        let reply = self.attempt(store, claim).await?;
        let mut state = self.shared.state.lock();
        state.answered.insert(claim.hold);
        Ok(match reply {
            Attempt::Granted(grant) => {
                if self.bug != Bug::DeadWaiterStays {
                    state.queued.retain(|other| other.hold != claim.hold);
                }
                state.last_token = state.last_token.max(grant.token.as_u64());
                self.granted(claim, grant, SystemClock.now().since(begin))
            }
            Attempt::Busy(busy) => {
                if claim.queue && !state.queued.iter().any(|other| other.hold == claim.hold) {
                    state.queued.push(claim.clone());
                }
                Attempt::Busy(busy)
            }
        })
    }

    async fn renew_all(
        &self,
        store: &dyn DistributedLock,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        if self.bug == Bug::RenewalKeepsAll && claims.iter().any(|claim| !claim.mode.is_exclusive())
        {
            let members = self.shared.state.lock().members.clone();
            store.renew_all(&members).await;
        }
        let mut replies = Vec::with_capacity(claims.len());
        for claim in claims {
            replies.push(if claim.mode.is_exclusive() {
                self.renew(store, claim).await
            } else {
                store.renew(claim).await
            });
        }
        replies
    }

    async fn release(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Release, StoreError> {
        if !claim.mode.is_exclusive() {
            return store.release(claim).await;
        }
        {
            let mut state = self.shared.state.lock();
            if self.bug == Bug::LateGrantStays && !state.answered.contains(&claim.hold) {
                return Ok(Release::NotHeld);
            }
            state.queued.retain(|other| other.hold != claim.hold);
        }
        let claim = match self.bug {
            Bug::NamesFolded => &self.alter_claim(claim),
            _ => claim,
        };
        let reply = store.release(claim).await?;
        match (self.bug, reply) {
            (Bug::ReleaseWithoutOwner, Release::NotHeld)
            | (Bug::ReleaseEndsAllHolds, Release::Released { .. }) => {
                store.force_release(&claim.key, None).await?;
                Ok(Release::Released { holds: 0 })
            }
            (_, reply) => Ok(reply),
        }
    }

    async fn wait(&self, store: &dyn DistributedLock, claim: &Claim, busy: &Busy) {
        store.wait(claim, busy).await;
        self.shared.state.lock().woken.insert(claim.hold);
    }
}
