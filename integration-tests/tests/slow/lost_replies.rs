//! A lost or late request or reply must not change an operation's result, or affect other holders and waiters.
//!
//! A store may instead report an unknown outcome with a transient error. The test then retries acquires, renewals and
//! releases, as the client does.
//!
//! Each operation that changes a lock runs in each initial state: first without a fault, and then with each `Fault`.
//! The connection is reset in place of the first reply, then of the second, and so on for all replies that the
//! operation needs.

use std::{cell::Cell, fmt, sync::Arc, time::Duration};

use futures_util::{
    future::join_all,
    stream::{self, StreamExt},
};
use integration_tests::{
    claims::connected,
    deployment::{Deployment, Network, Servers},
    test_deployments,
};
use lock_core::{
    Asker, Attempt, Claim, DistributedLock, FencingToken, Grant, HoldId, LockInfo, LockKey, Mode,
    OwnerId, Renewal, StoreError, Ttl,
};
use tokio::time::{Instant, sleep, timeout};

test_deployments! {
    exclusive_operations_tolerate_lost_reply,
        except Sqlite: "it has no network",
        except Pair | MysqlPair | Etcd3: "these send the requests that `postgres`, `mysql` and `etcd` cover";
    shared_operations_tolerate_lost_reply,
        except Sqlite: "it has no network",
        except Pair | MysqlPair | Etcd3: "these send the requests that `postgres`, `mysql` and `etcd` cover";
    resent_admin_operation_does_not_affect_next_holder, except Sqlite: "it has no network",
        except MysqlPair: "replication does not affect this test";
}

#[tokio::main(worker_threads = 2)]
async fn exclusive_operations_tolerate_lost_reply(deployment: Deployment) {
    check(&deployment.shared(), &EXCLUSIVE).await;
}

#[tokio::main(worker_threads = 2)]
async fn shared_operations_tolerate_lost_reply(deployment: Deployment) {
    let servers = deployment.shared();
    check(&servers, &SHARED).await;
    check(&servers, &DOWNGRADE).await;
}

/// Loses each reply of an operator's call in turn. As soon as the call has taken effect, and before a slow
/// connection can resend it, the holder's owner acquires the lock again. That grant must stay untouched.
#[tokio::main(worker_threads = 2)]
async fn resent_admin_operation_does_not_affect_next_holder(deployment: Deployment) {
    let servers = &deployment.shared();
    let others = distlock::open(&servers.url()).await.unwrap();
    let cases: [(Operation, &[Actor], &[Actor]); 3] = [
        (Operation::ForceRelease(Token::Any), &[SameOwner], &[]),
        (Operation::RequestRelease(Token::Any), &[SameOwner], &[]),
        (
            Operation::Remove(SameOwner),
            &[First, SameOwner],
            &[First, SameOwner],
        ),
    ];
    let check = async |(operation, initial_state, readers)| {
        // The first round has no fault, and warms the server's caches.
        for reply in 0.. {
            let (network, store) = open(servers).await;
            let fixture = Fixture::set(initial_state, readers, store, others.clone()).await;
            network.faults().delay_requests(Duration::from_millis(40));
            if reply > 0 {
                network.faults().lose_reply(reply);
            }
            let is_over = Cell::new(false);
            let call = async {
                fixture.call(operation, None).await;
                is_over.set(true);
            };
            let ((), next) = tokio::join!(call, fixture.acquire_again(&is_over));
            if let Some(next) = next {
                assert!(
                    fixture.is_untouched(&next).await,
                    "{operation:?}, reply {reply}"
                );
            }
            if reply > 0 && network.faults().cuts() == 0 {
                assert!(reply > 1, "no reply to {operation:?} was lost");
                break;
            }
        }
    };
    join_all(cases.map(check)).await;
}

/// A holder or waiter of the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Actor {
    /// Calls the operation under test, over the faulty connection.
    Caller,
    /// Another process of the same owner.
    SameOwner,
    First,
    Second,
}

use Actor::{Caller, First, SameOwner, Second};

/// Operations to test in each initial state. A state lists the actors that have requested the lock, in order.
struct Cases {
    initial_states: &'static [&'static [Actor]],
    operations: &'static [Operation],
    /// The actors that request a read lock.
    readers: &'static [Actor],
}

const EXCLUSIVE: Cases = Cases {
    initial_states: &[
        &[],
        &[Caller],
        &[SameOwner],
        &[Caller, SameOwner],
        &[SameOwner, Caller],
        &[Caller, First, Second],
        &[Caller, SameOwner, First],
        &[First, Caller, Second],
        &[First, Second],
    ],
    operations: &[
        Operation::Acquire { queue: false },
        Operation::Acquire { queue: true },
        Operation::Renew(TTL),
        Operation::Renew(LONGER),
        Operation::Release,
        Operation::ForceRelease(Token::Any),
        Operation::ForceRelease(Token::Current),
        Operation::ForceRelease(Token::Other),
        Operation::RequestRelease(Token::Any),
        Operation::RequestRelease(Token::Current),
        Operation::RequestRelease(Token::Other),
    ],
    readers: &[],
};

/// Three readers, with `Second` as a writer.
const SHARED: Cases = Cases {
    initial_states: &[
        &[Second],
        &[Caller, SameOwner],
        &[Caller, First, Second],
        &[SameOwner, First, Second],
    ],
    operations: &[
        Operation::Acquire { queue: true },
        Operation::Renew(LONGER),
        Operation::Release,
        Operation::Remove(Caller),
        Operation::Remove(First),
        Operation::ForceRelease(Token::Any),
    ],
    readers: &[Caller, SameOwner, First],
};

/// A writer that becomes a reader, while others wait.
const DOWNGRADE: Cases = Cases {
    initial_states: &[&[Caller], &[Caller, First], &[Caller, First, Second]],
    operations: &[Operation::Downgrade],
    readers: &[First],
};

#[derive(Clone, Copy, Debug)]
enum Operation {
    Acquire {
        queue: bool,
    },
    Renew(Ttl),
    Release,
    ForceRelease(Token),
    RequestRelease(Token),
    /// Calls `remove_member`.
    Remove(Actor),
    /// Downgrades the caller's exclusive hold to a read lock.
    Downgrade,
}

/// The token that an operation is given.
#[derive(Clone, Copy, Debug)]
enum Token {
    Any,
    Current,
    Other,
}

// Both are within the limit of a stock ZooKeeper.
const TTL: Ttl = ttl(20);
const LONGER: Ttl = ttl(38);

/// How long Redis, Postgres and MySQL keep the position of a silent waiter. The waiters in this test are silent.
const CLAIM_WINDOW: Duration = Duration::from_secs(2);

const OLDER_GRANT: &str = "an older grant";

const fn ttl(seconds: u64) -> Ttl {
    match Ttl::from_millis(seconds * 1000) {
        Ok(ttl) => ttl,
        Err(_) => panic!("invalid TTL"),
    }
}

/// The fault to inject during an operation.
#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    /// The first request never arrives.
    RequestLost,
    /// The n-th reply is lost, after the server has applied its request.
    ReplyLost(u64),
    /// The caller times out before any reply arrives.
    ReplyLate,
}

/// Opens a store behind its own proxies.
async fn open(servers: &Servers) -> (Network, Arc<dyn DistributedLock>) {
    let network = Network::to(servers).await;
    let store = connected(async || distlock::open(network.url()).await).await;
    (network, store)
}

async fn check(servers: &Servers, cases: &Cases) {
    // Opening a store is most of the cost, so the runs of a case share one unless it has leases or sessions, or
    // remembers which servers have failed.
    let is_stateless = !matches!(
        servers,
        Servers::Etcd(_) | Servers::Zookeeper(_) | Servers::Redlock(_)
    );
    let others = distlock::open(&servers.url()).await.unwrap();
    let count = cases.initial_states.len() * cases.operations.len();
    let readers = cases.readers;
    let cases = cases.initial_states.iter().flat_map(|initial_state| {
        cases
            .operations
            .iter()
            .map(|operation| (*initial_state, *operation))
    });
    let checked = stream::iter(cases).map(async |(initial_state, operation)| {
        let idle = Cell::new(None);
        let run = async |fault| {
            let (network, store) = match idle.take() {
                Some(caller) => caller,
                None => open(servers).await,
            };
            // An earlier fault may have broken the connection.
            retry_transient(async || store.inspect(&LockKey::new("warm").unwrap()).await).await;
            let closes = !is_stateless || matches!(fault, Fault::ReplyLate);
            let begin = Instant::now();
            let fixture = Fixture::set(initial_state, readers, store.clone(), others.clone()).await;
            let (mut outcome, was_disturbed) = fixture
                .run_with_fault(operation, &network, fault, closes)
                .await;
            // Only one server has the queue. If its reply is lost, the majority still knows that nothing was held.
            if matches!(servers, Servers::Redlock(_)) {
                outcome.answer = outcome.answer.map(|it| it.replace("Withdrawn", "NotHeld"));
            }
            idle.set((!closes).then_some((network, store)));
            (outcome, was_disturbed, begin.elapsed() >= CLAIM_WINDOW)
        };
        // Repeats a run that took so long that a waiter may have expired, unless `is_accepted` accepts its outcome or a
        // token has decreased.
        let run = async |fault, is_accepted: &dyn Fn(&Outcome) -> bool| {
            let end = Instant::now() + Duration::from_secs(60);
            loop {
                let (outcome, was_disturbed, stalled) = run(fault).await;
                let token_decreased = format!("{outcome:?}").contains(OLDER_GRANT);
                if !stalled || is_accepted(&outcome) || token_decreased || Instant::now() > end {
                    return (outcome, was_disturbed);
                }
            }
        };
        let (expected, _) = run(Fault::None, &|_| false).await;
        let mut wrong = Vec::new();
        let mut disturbed = 0;
        let mut faults = vec![Fault::ReplyLate, Fault::RequestLost, Fault::ReplyLost(1)];
        while let Some(fault) = faults.pop() {
            let (outcome, was_disturbed) = run(fault, &|outcome| outcome.agrees(&expected)).await;
            if !outcome.agrees(&expected) {
                wrong.push(format!(
                    "{operation:?} by {Caller:?} after {initial_state:?}, {fault:?}:\n  \
                     {outcome:?}\nexpected\n  {expected:?}"
                ));
            }
            disturbed += u64::from(was_disturbed);
            if let (Fault::ReplyLost(n), true) = (fault, was_disturbed) {
                faults.push(Fault::ReplyLost(n + 1));
            }
        }
        (disturbed, wrong)
    });
    let checked: Vec<_> = checked.buffer_unordered(8).collect().await;
    let disturbed: u64 = checked.iter().map(|(disturbed, _)| disturbed).sum();
    let wrong: Vec<_> = checked.into_iter().flat_map(|(_, wrong)| wrong).collect();
    assert!(
        wrong.is_empty(),
        "{} wrong outcomes in {disturbed} calls with a fault:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
    assert!(
        disturbed >= 3 * count as u64,
        "faults affected only {disturbed} calls"
    );
}

/// One lock and its actors.
struct Fixture {
    store: Arc<dyn DistributedLock>,
    others: Arc<dyn DistributedLock>,
    claims: [(Actor, Claim); 4],
    readers: &'static [Actor],
}

/// An operation's reply, and its effect on the lock.
struct Outcome {
    /// `None` if the outcome is unknown.
    answer: Option<String>,
    /// Whether the call was repeated until it succeeded.
    is_applied: bool,
    before: String,
    /// The lock after the reply, and again after the caller's store may have been closed.
    lock: [String; 2],
}

impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [after, closed] = &self.lock;
        write!(f, "{:?}; then {after}; in the end {closed}", self.answer)
    }
}

impl Outcome {
    fn agrees(&self, expected: &Self) -> bool {
        match &self.answer {
            Some(_) => self.answer == expected.answer && self.lock == expected.lock,
            None if self.is_applied => self.lock == expected.lock,
            // The operation was applied either completely or not at all.
            None => self.lock == expected.lock || self.lock[0] == self.before,
        }
    }
}

impl Fixture {
    async fn set(
        initial_state: &[Actor],
        readers: &'static [Actor],
        store: Arc<dyn DistributedLock>,
        others: Arc<dyn DistributedLock>,
    ) -> Self {
        let key = LockKey::new(format!("lost answer {}", HoldId::random())).unwrap();
        let owner = OwnerId::random();
        let claims = [Caller, SameOwner, First, Second].map(|actor| {
            let claim = Claim {
                key: key.clone(),
                owner: match actor {
                    Caller | SameOwner => owner,
                    First | Second => OwnerId::random(),
                },
                hold: HoldId::random(),
                mode: Mode::Exclusive,
                ttl: TTL,
                queue: true,
                asker: Arc::new(Asker::this_process(None).unwrap()),
            };
            (actor, claim)
        });
        let fixture = Self {
            store,
            others,
            claims,
            readers,
        };
        for actor in initial_state {
            let claim = fixture.claim(*actor);
            let _ = retry_transient(async || fixture.attempt(*actor, claim).await).await;
        }
        fixture
    }

    fn claim(&self, actor: Actor) -> &Claim {
        let found = self.claims.iter().find(|(other, _)| *other == actor);
        &found.unwrap().1
    }

    fn store_of(&self, actor: Actor) -> &dyn DistributedLock {
        match actor {
            Caller => &*self.store,
            _ => &*self.others,
        }
    }

    fn mode(&self, actor: Actor) -> Mode {
        if self.readers.contains(&actor) {
            Mode::READ
        } else {
            Mode::Exclusive
        }
    }

    async fn attempt(&self, actor: Actor, claim: &Claim) -> Result<Attempt, StoreError> {
        let claim = claim.with_mode(self.mode(actor));
        self.store_of(actor).try_acquire(&claim).await
    }

    /// Runs an operation under a fault. Also returns whether the fault took effect.
    async fn run_with_fault(
        self,
        operation: Operation,
        network: &Network,
        fault: Fault,
        closes: bool,
    ) -> (Outcome, bool) {
        let holder = self.inspect().await.and_then(|info| info.holder);
        let current = holder.map(|holder| holder.token);
        let before = self.settled_state(current).await;
        let cuts = network.faults().cuts();
        let mut patience = Duration::MAX;
        match fault {
            Fault::None => {}
            Fault::RequestLost => network.faults().lose_request(1),
            Fault::ReplyLost(n) => network.faults().lose_reply(n),
            Fault::ReplyLate => {
                network.faults().hold_replies(true);
                patience = Duration::from_millis(30);
            }
        }
        let answer = timeout(patience, self.call(operation, current)).await;
        let was_late = answer.is_err();
        network.faults().hold_replies(false);
        let mut answer = answer.ok().flatten();
        let is_repeatable = !matches!(
            operation,
            Operation::ForceRelease(_) | Operation::RequestRelease(_) | Operation::Remove(_)
        );
        if is_repeatable {
            let is_known = answer.is_some();
            while answer.is_none() {
                answer = self.call(operation, current).await;
            }
            // A retried release cannot report the result of the first attempt, so ignore its reply.
            answer = answer.filter(|_| is_known || !matches!(operation, Operation::Release));
        }
        let was_disturbed = was_late || network.faults().cuts() > cuts;
        network.faults().heal();
        let after = self.settled_state(current).await;
        if closes {
            self.store.close().await.unwrap();
        }
        let lock = [after, self.settled_state(current).await];
        let outcome = Outcome {
            answer,
            is_applied: is_repeatable,
            before,
            lock,
        };
        (outcome, was_disturbed)
    }

    /// Calls an operation and describes its reply. Returns `None` if the outcome is unknown.
    async fn call(&self, operation: Operation, current: Option<FencingToken>) -> Option<String> {
        let (store, mut claim) = (&self.store, self.claim(Caller).clone());
        let key = claim.key.clone();
        let token = |which| match which {
            Token::Any => None,
            Token::Current => current,
            Token::Other => FencingToken::new(current.map_or(1, |token| token.as_u64() + 1)),
        };
        let answer = match operation {
            Operation::Acquire { queue } => {
                claim.queue = queue;
                self.attempt(Caller, &claim)
                    .await
                    .map(|attempt| match attempt {
                        Attempt::Granted(Grant { token, holds, .. }) => {
                            format!("{}, {holds} holds", describe_token(token, current))
                        }
                        Attempt::Busy(busy) => {
                            format!("busy, position {:?} of {}", busy.position, busy.queued)
                        }
                    })
            }
            Operation::Renew(ttl) if self.readers.contains(&Caller) => {
                claim.ttl = ttl;
                self.renew_as_reader(claim).await
            }
            Operation::Downgrade => self.renew_as_reader(claim).await,
            Operation::Renew(ttl) => {
                claim.ttl = ttl;
                store.renew(&claim).await.map(|renewal| match renewal {
                    Renewal::Renewed { ttl: granted, .. } => {
                        format!("full TTL: {}", granted >= ttl)
                    }
                    gone => format!("{gone:?}"),
                })
            }
            Operation::Release => {
                let release = store.release(&claim.with_mode(self.mode(Caller))).await;
                release.map(|release| format!("{release:?}"))
            }
            Operation::Remove(actor) => {
                let removed = store.remove_member(&key, self.claim(actor).owner).await;
                removed.map(|removed| removed.to_string())
            }
            Operation::ForceRelease(which) => {
                let ended = store.force_release(&key, token(which)).await;
                ended.map(|ended| ended.to_string())
            }
            Operation::RequestRelease(which) => {
                let asked = store.request_release(&key, token(which), "a reason").await;
                asked.map(|asked| asked.to_string())
            }
        };
        match answer {
            Ok(answer) => Some(answer),
            Err(error) if error.is_transient() => None,
            Err(error) => panic!("{operation:?}: {error}"),
        }
    }

    /// Whether a hold of [`SameOwner`]'s owner has the lock, without a release request.
    async fn is_untouched(&self, claim: &Claim) -> bool {
        let claim = claim.with_mode(self.mode(SameOwner));
        let renewal = retry_transient(async || self.others.renew(&claim).await).await;
        matches!(
            renewal,
            Renewal::Renewed {
                revocation: None,
                ..
            }
        )
    }

    /// Waits until the hold of [`SameOwner`] is removed or has a release request, and then acquires a new hold. Returns
    /// `None` if `is_over` is set first.
    async fn acquire_again(&self, is_over: &Cell<bool>) -> Option<Claim> {
        let old = self.claim(SameOwner);
        loop {
            let group = retry_transient(async || self.others.inspect_group(&old.key).await).await;
            let holder = self.inspect().await.and_then(|info| info.holder);
            let is_asked = holder.is_some_and(|holder| holder.revocation.is_some());
            if is_asked || group.members.iter().all(|it| it.owner != old.owner) {
                break;
            }
            if is_over.get() {
                return None;
            }
            sleep(Duration::from_millis(2)).await;
        }
        retry_transient(async || self.others.release(old).await).await;
        let next = Claim {
            hold: HoldId::random(),
            ..old.clone()
        };
        let attempt = retry_transient(async || self.attempt(SameOwner, &next).await).await;
        assert!(matches!(attempt, Attempt::Granted(_)), "{attempt:?}");
        Some(next)
    }

    /// Renews the claim as a reader.
    async fn renew_as_reader(&self, claim: Claim) -> Result<String, StoreError> {
        let ttl = claim.ttl;
        let claims = [claim.with_mode(Mode::READ)];
        Ok(match self.store.renew_all(&claims).await.remove(0)? {
            Renewal::Renewed {
                grant: Some(member),
                ..
            } => format!("full TTL: {}", member.ttl >= ttl),
            gone => format!("{gone:?}"),
        })
    }

    async fn inspect(&self) -> Option<LockInfo> {
        let key = &self.claim(Caller).key;
        retry_transient(async || self.others.inspect(key).await).await
    }

    /// Describes the lock's state. If the store has reserved the lock for a waiter, completes that handover first.
    async fn settled_state(&self, before: Option<FencingToken>) -> String {
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            let Some(info) = self.inspect().await else {
                return "free".to_owned();
            };
            let Some(holder) = &info.holder else {
                assert!(
                    Instant::now() < end,
                    "no waiter acquired the free lock: {info:?}"
                );
                for actor in [First, Second] {
                    let is_next = info.waiters[0].owner == self.claim(actor).owner;
                    if is_next {
                        let _ = self.attempt(actor, self.claim(actor)).await.unwrap();
                    }
                }
                sleep(Duration::from_millis(5)).await;
                continue;
            };
            let actor = |owner| {
                let found = self.claims.iter().find(|(_, claim)| claim.owner == owner);
                found.unwrap().0
            };
            let waiters: Vec<_> = info.waiters.iter().map(|w| actor(w.owner)).collect();
            let mut holders = vec![(holder.owner, holder.holds, holder.remaining)];
            if holder.owner == OwnerId::GROUP {
                let key = &self.claim(Caller).key;
                let group = retry_transient(async || self.others.inspect_group(key).await).await;
                if group.members.is_empty() {
                    continue; // the group was released between the two reads
                }
                let members = group.members.iter();
                holders = members
                    .map(|it| (it.owner, it.holds, it.remaining))
                    .collect();
            }
            let holders = holders.iter().map(|(owner, holds, remaining)| {
                let is_long = *remaining > TTL.as_duration();
                format!("{:?} with {holds} holds, long {is_long}", actor(*owner))
            });
            return format!(
                "{}; {}, release request {:?}, waiters {waiters:?}",
                holders.collect::<Vec<_>>().join(", "),
                describe_token(holder.token, before),
                holder.revocation,
            );
        }
    }
}

/// Retries an idempotent request after transient errors, which a busy machine can cause.
async fn retry_transient<T>(request: impl AsyncFn() -> Result<T, StoreError>) -> T {
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        match request().await {
            Ok(answer) => return answer,
            Err(error) => assert!(error.is_transient() && Instant::now() < end, "{error}"),
        }
    }
}

fn describe_token(token: FencingToken, before: Option<FencingToken>) -> &'static str {
    match before {
        Some(before) if before == token => "the same grant",
        Some(before) if before > token => OLDER_GRANT,
        _ => "a new grant",
    }
}
