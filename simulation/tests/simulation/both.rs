//! Holding locks in two stores, and switching the tokens from one to the other.

use std::{sync::Arc, time::Duration};

use lock_core::{
    Both, Capabilities, Clock, DistributedLock, Error, FencingToken, LockClient, LockGuard,
    LockKey, LostReason, Majority, ManualClock, MemoryLock, Moment, Page, Severity, StoreErrorKind,
    SwitchError, TokenOffset, TokenSource, Wait,
    store::{Decorated, Decorator},
};

use simulation::{MS, SECOND, run, sleep, timeout};

use crate::support::{Fault, Faulty, assert_within, is_free, spawn};

const KEY: &str = "stock";
const LONG: Duration = Duration::from_secs(3600);

/// Two stores with manual clocks, each behind a wrapper that injects faults.
struct Fixture {
    clocks: [ManualClock; 2],
    new: MemoryLock,
    old: MemoryLock,
    to_new: Faulty,
    to_old: Faulty,
}

impl Fixture {
    /// The old store's tokens are ahead by `lead`.
    fn new(lead: Duration) -> Self {
        let clocks = [(); 2].map(|()| ManualClock::new());
        clocks[1].advance(lead);
        let [new, old] = clocks
            .clone()
            .map(|clock| MemoryLock::with_clock(Arc::new(clock)));
        Self {
            clocks,
            to_new: Faulty::new(&new),
            to_old: Faulty::new(&old),
            new,
            old,
        }
    }

    async fn both(&self) -> Both {
        let both = Both::open(self.to_new.store(), self.to_old.store()).await;
        both.unwrap().with_move("test").unwrap()
    }

    async fn client(&self) -> LockClient {
        client(self.both().await)
    }

    fn advance(&self, by: Duration) {
        self.clocks.iter().for_each(|clock| clock.advance(by));
    }

    async fn is_free(&self) -> bool {
        is_free(&self.new, KEY).await && is_free(&self.old, KEY).await
    }

    /// Switches the tokens while the clocks run.
    async fn switch(&self, both: &Both) -> Result<(), SwitchError> {
        tokio::select! {
            biased;
            switched = both.switch_tokens() => switched,
            () = self.run_clocks() => unreachable!(),
        }
    }

    async fn run_clocks(&self) {
        loop {
            sleep(10 * MS).await;
            self.advance(100 * MS);
        }
    }
}

fn client(store: impl DistributedLock) -> LockClient {
    let builder = LockClient::builder(Arc::new(store))
        .ttl(LONG)
        .wait(Wait::Forever);
    builder.operation_timeout(60 * SECOND).build().unwrap()
}

async fn cycle(locks: &LockClient) -> FencingToken {
    locks
        .lock(KEY)
        .run(async |guard| guard.token())
        .await
        .unwrap()
}

async fn waiters(store: &MemoryLock) -> usize {
    let lock = store.inspect(&LockKey::new(KEY).unwrap()).await.unwrap();
    lock.map_or(0, |lock| lock.waiters.len())
}

async fn inspected_token(locks: &LockClient) -> FencingToken {
    locks
        .inspect(KEY)
        .await
        .unwrap()
        .unwrap()
        .holder
        .unwrap()
        .token
}

#[test]
fn both_conflicts_with_clients_of_either_store() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let both = fixture.client().await;
        for single in [&fixture.new, &fixture.old].map(|store| client(store.handle())) {
            let guard = both.acquire(KEY).await.unwrap();
            assert!(matches!(
                single.try_acquire(KEY).await,
                Err(Error::Busy { .. })
            ));
            guard.release().await.unwrap();

            let guard = single.read(KEY).await.unwrap();
            assert!(matches!(
                both.try_acquire(KEY).await,
                Err(Error::Busy { .. })
            ));
            both.read(KEY).await.unwrap().release().await.unwrap();
            guard.release().await.unwrap();
            assert!(fixture.is_free().await);
        }
    });
}

#[test]
fn inspect_does_not_report_waiter_in_old_store_as_holder() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let (both, old) = (fixture.client().await, client(fixture.old.handle()));
        let holder = old.acquire(KEY).await.unwrap();
        let elsewhere = old.acquire("elsewhere").await.unwrap();
        let waiter = spawn(both.lock(KEY).acquire());
        assert_within(5 * SECOND, "the waiter is queued", async || {
            waiters(&fixture.old).await == 1
        })
        .await;

        let lock = both.inspect(KEY).await.unwrap().unwrap();
        assert_eq!(
            (lock.holder.unwrap().owner, lock.waiters.len()),
            (holder.owner(), 1)
        );
        let Err(Error::Busy { busy, .. }) = both.try_acquire(KEY).await else {
            panic!("expected `Error::Busy`");
        };
        assert_eq!(busy.holder.unwrap().owner, holder.owner());
        let listed = both.list("", Page::default()).await.unwrap().locks;
        let holders = listed
            .iter()
            .map(|lock| (lock.key.as_str(), lock.holder.as_ref().unwrap().token));
        assert_eq!(
            holders.collect::<Vec<_>>(),
            [(KEY, holder.token()), ("elsewhere", elsewhere.token())]
        );

        assert!(both.force_release(KEY, Some(holder.token())).await.unwrap());
        waiter.await.unwrap().unwrap().release().await.unwrap();
        assert!(fixture.is_free().await);
    });
}

#[test]
fn a_waiter_renews_its_grant_in_the_new_store() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let _holder = client(fixture.old.handle()).acquire(KEY).await.unwrap();
        let before = fixture.to_new.faults.acquire.calls();
        let waiting = fixture.client().await.lock(KEY).ttl(300 * MS).acquire();
        assert!(timeout(SECOND, waiting).await.is_none());
        assert!(fixture.to_new.faults.acquire.calls() - before >= 6);
    });
}

#[test]
fn a_waiter_that_loses_the_new_store_leaves_the_old_queue() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let new = client(fixture.new.handle());
        let _holder = client(fixture.old.handle()).acquire(KEY).await.unwrap();
        spawn(fixture.client().await.lock(KEY).ttl(300 * MS).acquire());
        assert_within(5 * SECOND, "the waiter is queued", async || {
            waiters(&fixture.old).await == 1
        })
        .await;
        assert!(new.force_release(KEY, None).await.unwrap());
        let _rival = new.try_acquire(KEY).await.unwrap();
        let has_moved =
            async || (waiters(&fixture.new).await, waiters(&fixture.old).await) == (1, 0);
        assert_within(
            5 * SECOND,
            "the waiter is queued only in the new store",
            has_moved,
        )
        .await;
    });
}

#[test]
fn force_release_in_one_store_loses_guard_and_frees_other_store() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let both = fixture.client().await;
        for store in [&fixture.new, &fixture.old] {
            for request in [both.write(KEY), both.read(KEY)] {
                let guard = request.await.unwrap();
                assert!(store.force_release(guard.key(), None).await.unwrap());
                guard.renew(LONG).await.unwrap_err();
                assert_eq!(guard.lost().await, LostReason::ForceReleased);
                assert!(fixture.is_free().await);
            }
        }
    });
}

#[test]
fn acquire_error_names_failed_store_and_frees_other_store() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let both = fixture.client().await;
        for (link, name) in [
            (&fixture.to_new, "the new store"),
            (&fixture.to_old, "the old store"),
        ] {
            for (fault, wait, kind) in [
                (Fault::Forbid, Wait::Forever, StoreErrorKind::Permanent),
                (Fault::Refuse, Wait::No, StoreErrorKind::Transient),
                (
                    Fault::Refuse,
                    Wait::AtMost(50 * MS),
                    StoreErrorKind::Transient,
                ),
            ] {
                link.faults.acquire.set(fault);
                // Use a new key, because the client keeps canceling the failed request for a while.
                let key = format!("{name} {fault:?} {wait:?}");
                let error = both.lock(key.as_str()).wait(wait).await.unwrap_err();
                let error = error.store_error().unwrap();
                assert!(
                    error.kind() == kind && error.to_string().contains(name),
                    "{error}"
                );
                let is_clean =
                    async || is_free(&fixture.new, &key).await && is_free(&fixture.old, &key).await;
                assert_within(5 * SECOND, "both stores are free", is_clean).await;
            }
            link.faults.acquire.set(Fault::None);
        }
    });
}

#[test]
fn release_frees_new_store_while_old_store_hangs() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let guard = fixture.client().await.acquire(KEY).await.unwrap();
        fixture.to_old.faults.release.set_for(1, Fault::Hang);
        let mut release = spawn(guard.release());
        assert_within(5 * SECOND, "the new store is free", async || {
            is_free(&fixture.new, KEY).await
        })
        .await;
        assert!(futures_util::poll!(&mut release).is_pending());
    });
}

/// The release that failed could still arrive, and would undo a grant of the same hold.
#[test]
fn a_hold_is_not_reused_after_an_unconfirmed_release() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let (both, new) = (fixture.client().await, client(fixture.new.handle()));
        let holder = client(fixture.old.handle()).acquire(KEY).await.unwrap();
        let owner = both.owner().id();
        let waiter = spawn(both.lock(KEY).owner(owner).ttl(300 * MS).acquire());
        assert_within(5 * SECOND, "the waiter is queued", async || {
            waiters(&fixture.old).await == 1
        })
        .await;

        fixture.to_old.faults.release.set_for(1, Fault::Refuse);
        assert!(new.force_release(KEY, None).await.unwrap());
        let rival = new.try_acquire(KEY).await.unwrap();
        // `Both` never retries the release; the client does when it abandons the hold.
        let has_moved =
            async || (waiters(&fixture.new).await, waiters(&fixture.old).await) == (1, 0);
        assert_within(5 * SECOND, "the hold is canceled", has_moved).await;
        rival.release().await.unwrap();
        holder.release().await.unwrap();
        assert_eq!(waiter.await.unwrap().unwrap().owner(), owner);
    });
}

#[test]
fn open_rejects_same_store_twice() {
    run(async || {
        let store = MemoryLock::new();
        let opened = Both::open(Arc::new(store.handle()), Arc::new(store.handle())).await;
        assert!(matches!(opened, Err(Error::InvalidConfig { what }) if what.contains("the same")));
        assert_eq!(store.list("", Page::default()).await.unwrap().locks, []);
    });
}

#[test]
fn rejects_invalid_move_settings() {
    run(async || {
        let memory = || Arc::new(MemoryLock::new()) as Arc<dyn DistributedLock>;
        let unnamed = Both::open(memory(), memory()).await.unwrap();
        let warnings = unnamed.capabilities().findings();
        assert_eq!(
            (warnings[0].subject, warnings[0].severity),
            ("move", Severity::Warning)
        );
        assert!(matches!(
            unnamed.switch_tokens().await,
            Err(SwitchError::Unnamed)
        ));
        for name in ["", "a/b", &"x".repeat(65)] {
            assert!(unnamed.clone().with_move(name).is_err(), "{name}");
        }
        let majority = Majority::new([memory(), memory(), memory()]).unwrap();
        let without_limits = Both::open(Arc::new(majority), memory()).await.unwrap();
        assert!(without_limits.with_move("m").is_err());
        assert!(TokenOffset::new(TokenOffset::MAX + 1).is_err());
    });
}

/// Makes a store report that its tokens are revisions, as etcd does.
#[derive(Debug)]
struct RevisionTokens;

impl Decorator for RevisionTokens {
    fn capabilities(&self, store: &dyn DistributedLock) -> Capabilities {
        let mut capabilities = store.capabilities();
        capabilities.tokens = TokenSource::Revision;
        capabilities
    }
}

#[test]
fn with_move_rejects_unrecorded_offset_of_previous_move() {
    run(async || {
        let offset = TokenOffset::new(1_800_000_000_000_000).unwrap();
        let new = offset.apply(Arc::new(MemoryLock::new()));
        let old = Arc::new(Decorated::new(Arc::new(MemoryLock::new()), RevisionTokens));
        let both = Both::open(new.clone(), old.clone()).await.unwrap();
        let refused = both.with_move("second").unwrap_err();
        assert!(refused.to_string().contains("`also` URL"), "{refused}");
        let both = Both::open(new, offset.apply(old)).await.unwrap();
        both.with_move("second").unwrap();
    });
}

#[test]
fn switch_tokens_rejects_lock_held_only_in_old_store() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        let (both, old) = (fixture.both().await, client(fixture.old.handle()));
        let member = client(both.clone()).read(KEY).await.unwrap();
        for request in [old.read(KEY), old.write("other")] {
            let straggler = request.await.unwrap();
            let refused = both.switch_tokens().await.unwrap_err();
            assert!(
                matches!(&refused, SwitchError::HeldOnlyInOldStore { key, .. } if key == straggler.key())
            );
            assert!(!both.is_switched().await.unwrap());
            straggler.release().await.unwrap();
        }
        member.release().await.unwrap();
        fixture.switch(&both).await.unwrap();
        assert!(both.is_switched().await.unwrap());
    });
}

#[test]
fn tokens_behind_error_proposes_sufficient_offset() {
    run(async || {
        let fixture = Fixture::new(3 * SECOND);
        let before = cycle(&fixture.client().await).await;
        let Err(SwitchError::TokensBehind {
            raise_offset_by, ..
        }) = fixture.both().await.switch_tokens().await
        else {
            panic!("expected `SwitchError::TokensBehind`");
        };
        let new = TokenOffset::new(raise_offset_by)
            .unwrap()
            .apply(fixture.to_new.store());
        let both = Both::open(new.clone(), fixture.to_old.store())
            .await
            .unwrap();
        fixture
            .switch(&both.with_move("test").unwrap())
            .await
            .unwrap();
        assert!(cycle(&LockClient::new(new)).await > before);
    });
}

#[test]
fn tokens_increase_through_a_switch_to_a_store_that_lags() {
    run(async || {
        let fixture = Fixture::new(1500 * MS);
        let (old, new) = (client(fixture.old.handle()), client(fixture.new.handle()));
        let (both, locks) = (fixture.both().await, fixture.client().await);
        let mut tokens = vec![cycle(&old).await, cycle(&locks).await, cycle(&old).await];
        let load = async {
            loop {
                tokens.push(cycle(&locks).await);
                sleep(5 * MS).await;
            }
        };
        tokio::select! {
            switched = fixture.switch(&both) => switched.unwrap(),
            () = load => {}
        }
        for locks in [&new, &locks, &new, &fixture.client().await] {
            tokens.push(cycle(locks).await);
        }
        assert!(
            tokens.len() > 10 && tokens.is_sorted_by(|a, b| a < b),
            "{tokens:?}"
        );
        both.switch_tokens().await.unwrap();
    });
}

#[test]
fn renewal_during_the_switch_does_not_take_the_token_of_a_later_group() {
    run(async || {
        let fixture = Fixture::new(1500 * MS);
        let (both, locks) = (fixture.both().await, fixture.client().await);
        let mut first = locks.read(KEY).await.unwrap();
        // The clocks stand still, so the switch records the boundary, but no seal.
        assert!(timeout(5 * SECOND, both.switch_tokens()).await.is_none());
        assert!(both.is_switched().await.unwrap());

        // Only the old store passes the boundary. The upgrade is refused, but has raised the group's token there.
        fixture.advance(1200 * MS);
        assert!(timeout(100 * MS, first.upgrade()).await.is_none());
        first.renew(LONG).await.unwrap();
        let earlier = first.ticket();
        first.release().await.unwrap();

        // This hold stands for a request that reaches the new store before the seal, and completes after it.
        let _founder = client(fixture.new.handle()).read(KEY).await.unwrap();
        fixture.switch(&both).await.ok();
        let later = locks.read(KEY).await.unwrap().ticket();
        assert!(later.token > earlier.token, "{later:?} after {earlier:?}");
    });
}

#[test]
fn a_grant_keeps_its_token_across_the_switch() {
    run(async || {
        let fixture = Fixture::new(Duration::ZERO);
        fixture.clocks[0].advance(LONG);
        let locks = fixture.client().await;
        let owner = locks.owner();
        let (outer, reader) = (
            owner.lock(KEY).await.unwrap(),
            locks.read("prices").await.unwrap(),
        );
        let old_token = |guard: &LockGuard| {
            Moment::from_nanos(1000 * guard.token().as_u64()) < fixture.clocks[0].now() - LONG / 2
        };
        assert!(old_token(&outer) && old_token(&reader));
        let withheld = fixture.switch(&fixture.both().await).await.unwrap_err();
        assert!(
            matches!(&withheld, SwitchError::SharedAcrossSwitch { locks, .. } if locks.len() == 1),
            "{withheld}"
        );

        let other = fixture.client().await;
        let inner = other.owner_from(owner.id()).lock(KEY).await.unwrap();
        assert_eq!(
            [inner.token(), inspected_token(&other).await],
            [outer.token(); 2]
        );
        reader.renew(LONG).await.unwrap();
        assert!(old_token(&reader));
        assert_eq!(
            other.read("prices").await.unwrap().ticket(),
            reader.ticket()
        );

        inner.release().await.unwrap();
        outer.release().await.unwrap();
        let next = locks.acquire(KEY).await.unwrap();
        assert!(!old_token(&next));
        assert_eq!(inspected_token(&other).await, next.token());
    });
}

#[test]
fn abandoned_switch_delays_grants_and_keeps_old_tokens() {
    run(async || {
        let fixture = Fixture::new(SECOND);
        let locks = fixture.client().await;
        let mark = client(fixture.new.handle()).lock("distlock/moved/test");
        let _abandoned = mark.manual_renewal().await.unwrap();
        assert!(timeout(10 * SECOND, cycle(&locks)).await.is_none());

        fixture.advance(LONG);
        let token = cycle(&locks).await;
        assert!(token.as_u64() >= fixture.clocks[1].now().as_nanos() / 1000);
        assert!(!fixture.both().await.is_switched().await.unwrap());
    });
}
