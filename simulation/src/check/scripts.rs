//! Scripted runs under the checks: what an exemption covers, and a seeded bug just outside of it.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use lock_core::{
    Attempt, Both, Busy, Claim, DistributedLock, FenceGate, FencingToken, LockClient, LockGuard,
    LockKey, Mode, OwnerId, StoreError, TokenOffset, Wait,
    store::{Decorated, Decorator, async_trait},
};

use super::{
    Hold, Job, Order, Rules, Supervision,
    exemptions::{DOWNGRADE_ACROSS_SWITCH, Exemption, IN_FLIGHT_TOKEN, REVIVED_GRANT},
};
use crate::{Engine, Fault, MS, Operation, Process, SECOND, Server, check, simulate, sleep};

fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

/// Starts the checks as in a period of faults. The last server is the one that backs every hold.
fn start<const N: usize>(engine: Engine) -> [Server; N] {
    let servers = [(); N].map(|()| Server::new("server", engine));
    check::start(Rules {
        max_ttl: 30 * SECOND,
        ..Rules::default()
    });
    check::set_servers(servers.to_vec());
    check::uses_servers(Process::current(), vec![N - 1]);
    servers
}

/// A job whose calls have one owner.
struct User(Job, OwnerId);

impl User {
    fn new() -> Self {
        Self(Job::start(), OwnerId::random())
    }

    async fn call(&self, store: Store, mode: Mode, order: Order) -> Option<(LockGuard, Hold)> {
        let call = self.0.call(vec![(key(), mode)], Wait::No, order);
        let client = LockClient::new(store);
        let acquire = if mode.is_exclusive() {
            client.lock("k")
        } else {
            client.read("k")
        };
        let acquired = acquire.owner(self.1).label(call.label()).try_acquire();
        let guard = acquired.await.ok()?;
        let hold = call.granted(&guard);
        Some((guard, hold))
    }

    async fn write(&self, store: Store) -> (LockGuard, Hold) {
        self.call(store, Mode::Exclusive, Order::Fifo)
            .await
            .unwrap()
    }

    /// Acquires and releases the lock, and returns its token.
    async fn round(&self, store: Store) -> FencingToken {
        let (guard, _) = self.write(store).await;
        let token = guard.token();
        guard.release().await.ok();
        token
    }
}

type Store = Arc<dyn DistributedLock>;

#[derive(Debug)]
enum Bug {
    GrantsToken(FencingToken),
    Refuses,
}

impl Bug {
    fn in_store_of(self, server: &Server) -> Store {
        Arc::new(Decorated::new(server.connect(), self))
    }
}

#[async_trait]
impl Decorator for Bug {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        let Self::GrantsToken(token) = self else {
            let (holder, position, remaining) = (None, None, SECOND);
            return Ok(Attempt::Busy(Busy {
                holder,
                position,
                remaining,
                queued: 0,
            }));
        };
        let mut attempt = store.try_acquire(claim).await?;
        if let Attempt::Granted(membership) = &mut attempt {
            membership.token = *token;
        }
        Ok(attempt)
    }
}

#[track_caller]
fn assert_needs(exemption: Exemption, script: impl Future<Output = ()> + 'static) {
    let (result, record) = simulate(0, false, script);
    assert_eq!(result, Ok(()));
    assert!(record.counts.contains_key(exemption.name), "{record:?}");
}

#[track_caller]
fn assert_violates(clause: &str, script: impl Future<Output = ()> + 'static) {
    let failure = simulate(0, false, script).0.unwrap_err();
    assert!(failure.starts_with(clause), "{failure}");
}

#[test]
fn acquisition_in_flight_during_failover_gets_smaller_token() {
    for engine in [Engine::Records(Duration::ZERO), Engine::Rows] {
        assert_needs(IN_FLIGHT_TOKEN, async move {
            let [server] = start(engine);
            let mut delay = Some(Fault::Delayed(SECOND / 2));
            server
                .set_faults(move |request| delay.take_if(|_| request.operation == Operation::Swap));
            let (valid, stale) = (User::new(), User::new());
            let overtake = async {
                sleep(100 * MS).await;
                let (guard, _) = stale.write(server.connect()).await;
                check::fail_over(&server, &[key()], 50 * MS);
                guard
            };
            let ((valid, _), stale) = join(valid.write(server.connect()), overtake).await;
            let fence = FenceGate::default();
            assert!(fence.pass(&valid.ticket()).await.is_ok());
            assert!(fence.pass(&stale.ticket()).await.is_ok());
            assert!(fence.pass(&valid.ticket()).await.is_err());
        });
    }
}

/// Only the exemptions for a failover could cover this token, but no server has had it since.
#[test]
fn token_that_no_failover_has_restored_is_a_violation() {
    for mode in [Mode::READ, Mode::Exclusive] {
        assert_violates("clause 4", async move {
            let [server] = start(Engine::Rows);
            let old = User::new().round(server.connect()).await;
            sleep(SECOND).await;
            User::new().round(server.connect()).await;
            check::fail_over(&server, &[key()], 100 * MS);
            let store = Bug::GrantsToken(old).in_store_of(&server);
            User::new().call(store, mode, Order::Fifo).await;
        });
    }
}

/// A failover revives a group from before a switch. Then a reader joins it, with the boundary or with a `wrong` token.
async fn join_revived_group_after_switch(wrong: Option<FencingToken>) {
    let [old, new] = start(Engine::Memory);
    let both = Both::open(new.connect(), old.connect()).await.unwrap();
    let both = Arc::new(both.with_move("m").unwrap());
    check::uses_move("m");
    let first = User::new();
    let (read, hold) = (first.call(both.clone(), Mode::READ, Order::Fifo).await).unwrap();
    // The switch is recorded, although it reports the group.
    both.switch_tokens().await.unwrap_err();
    sleep(SECOND).await;
    drop(hold);
    read.release().await.unwrap();
    User::new().round(both.clone()).await;
    check::fail_over(&new, &[key()], 100 * MS);
    let store: Store = match wrong {
        Some(token) => Arc::new(Decorated::new(both, Bug::GrantsToken(token))),
        None => both,
    };
    let joined = User::new().call(store, Mode::READ, Order::Fifo).await;
    assert!(joined.is_some());
}

#[test]
fn revived_group_from_before_switch_has_boundary_as_token() {
    assert_needs(REVIVED_GRANT, join_revived_group_after_switch(None));
    let wrong = FencingToken::new(1);
    assert_violates("clause 4", join_revived_group_after_switch(wrong));
}

#[test]
fn write_released_before_its_read_splits_token_across_switch() {
    assert_needs(DOWNGRADE_ACROSS_SWITCH, async {
        let [old, new] = start(Engine::Memory);
        let only_new = || TokenOffset::new(1_000_000).unwrap().apply(new.connect());
        let both = Both::open(only_new(), old.connect()).await.unwrap();
        let both = Arc::new(both.with_move("m").unwrap());
        let user = User::new();
        let (write, write_hold) = user.write(both.clone()).await;
        both.switch_tokens().await.unwrap();
        check::switch_confirmed();
        let read = user.call(both, Mode::READ, Order::Reentrant).await;
        let (read, read_hold) = read.unwrap();
        drop(write_hold);
        write.release().await.unwrap();
        let joined = User::new().call(only_new(), Mode::READ, Order::Fifo).await;
        assert_ne!(joined.unwrap().0.token(), read.token());
        read_hold.verify(&read, Supervision::None);
    });
}

/// A write from before a switch becomes a group, which only step 4 processes keep alive. A reader with both stores joins
/// it and gets the boundary, and then another step 4 process, with the group's token or with a `wrong` one.
async fn join_downgraded_group_after_boundary(wrong: Option<FencingToken>) {
    let [old, new] = start(Engine::Memory);
    let both = Both::open(new.connect(), old.connect()).await.unwrap();
    let both = Arc::new(both.with_move("m").unwrap());
    check::uses_move("m");
    let user = User::new();
    let (write, write_hold) = user.write(both.clone()).await;
    both.switch_tokens().await.unwrap();
    check::switch_confirmed();
    let read = user.call(both.clone(), Mode::READ, Order::Reentrant).await;
    let (read, read_hold) = read.unwrap();
    drop(write_hold);
    write.release().await.unwrap();
    let users = [(); 3].map(|()| User::new());
    let join = async |user: &User, store| user.call(store, Mode::READ, Order::Fifo).await.unwrap();
    let (keeper, _hold) = join(&users[0], new.connect()).await;
    drop(read_hold);
    read.release().await.unwrap();
    let (boundary, _hold) = join(&users[1], both).await;
    assert!(boundary.token() > keeper.token());
    let store: Store = match wrong {
        Some(token) => Bug::GrantsToken(token).in_store_of(&new),
        None => new.connect(),
    };
    let _last = join(&users[2], store).await;
}

#[test]
fn downgraded_group_from_before_switch_has_boundary_as_token() {
    let script = join_downgraded_group_after_boundary;
    assert_needs(DOWNGRADE_ACROSS_SWITCH, script(None));
    assert_violates("clause 4", script(FencingToken::new(1)));
}

#[test]
fn ended_grant_does_not_cover_the_next_acquisition() {
    assert_violates("clause 4", async {
        let [server] = start(Engine::Memory);
        let user = User::new();
        let (ended, _) = user.write(server.connect()).await;
        check::force_release_started(&key());
        server.connect().force_release(&key(), None).await.unwrap();
        User::new().round(server.connect()).await;
        user.round(Bug::GrantsToken(ended.token()).in_store_of(&server))
            .await;
    });
}

#[test]
fn lost_switch_does_not_cover_a_refused_reentry() {
    assert_violates("clause 3", async {
        let [server] = start(Engine::Memory);
        let user = User::new();
        let _held = user.write(server.connect()).await;
        check::switch_lost();
        let store = Bug::Refuses.in_store_of(&server);
        if user
            .call(store, Mode::Exclusive, Order::Reentrant)
            .await
            .is_none()
        {
            user.0.refused_reentry(&key());
        }
    });
}

#[test]
fn repeated_token_after_a_release_that_arrived_is_a_violation() {
    assert_violates("clause 4", async {
        let [server] = start(Engine::Memory);
        let user = User::new();
        let token = user.round(server.connect()).await;
        user.round(Bug::GrantsToken(token).in_store_of(&server))
            .await;
    });
}
