//! `Majority` over voters that behave like Redis: tokens converge, and a minority never determines a result.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use lock_core::{
    Asker, Attempt, Both, Claim, DistributedLock, Error, FencingToken, Handoff, HoldId, LockClient,
    LockKey, Majority, Mode, OwnerId, TokenOffset, Ttl,
};
use simulation::{Engine, Fault, MS, Operation, SECOND, Server, now, run, sleep, timeout};

use crate::support::{spawn, with_short_leases};

pub(crate) const TTL: Duration = Duration::from_secs(30);

pub(crate) fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

pub(crate) fn voters() -> [Server; 3] {
    ["s0", "s1", "s2"].map(|name| Server::new(name, Engine::Voter))
}

fn store(servers: &[Server]) -> Arc<dyn DistributedLock> {
    Arc::new(Majority::new(servers.iter().map(Server::connect)).unwrap())
}

/// A client that shares no state with any other.
pub(crate) fn client(servers: &[Server]) -> LockClient {
    LockClient::new(store(servers))
}

pub(crate) fn claim() -> Claim {
    Claim {
        key: key(),
        owner: OwnerId::random(),
        hold: HoldId::random(),
        mode: Mode::Exclusive,
        ttl: Ttl::new(TTL).unwrap(),
        queue: false,
        asker: Arc::new(Asker::this_process(None).unwrap()),
    }
}

fn set_down(server: &Server, is_down: bool) {
    server.set_faults(move |_| is_down.then_some(Fault::Refused));
}

pub(crate) async fn token_in(server: &Server) -> Option<FencingToken> {
    let lock = server.connect().inspect(&key()).await.unwrap();
    Some(lock?.holder?.token)
}

/// Grants a request in one server, with at least this token.
pub(crate) async fn vote(server: &Server, claim: &Claim, mode: Mode, token: u64) {
    let (store, token) = (server.connect(), FencingToken::new(token).unwrap());
    let attempt = store
        .composition()
        .try_acquire_above(&claim.with_mode(mode), token)
        .await
        .unwrap();
    assert!(matches!(attempt, Attempt::Granted(_)));
}

/// Force-releases the lock on one server, where another client then acquires it with a larger token and releases it.
async fn take_vote(server: &Server) {
    let rival = LockClient::new(server.connect());
    rival.force_release("k", None).await.unwrap();
    rival.lock("k").with(async |_| ()).await.unwrap();
}

#[test]
fn renew_fails_if_only_minority_confirms() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).acquire("k").await.unwrap();
        set_down(&servers[1], true);
        set_down(&servers[2], true);
        assert!(guard.renew(TTL).await.unwrap_err().is_retryable());
        sleep(TTL).await;
        assert!(!guard.is_held());
    });
}

/// Otherwise that vote would leave the next holder with a bare majority for a TTL.
#[test]
fn lost_holder_releases_its_remaining_vote() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).lock("k").min_hold(TTL).await.unwrap();
        take_vote(&servers[0]).await;
        take_vote(&servers[1]).await;
        assert!(matches!(guard.renew(TTL).await, Err(Error::Lost { .. })));
        drop(guard);
        sleep(SECOND).await;
        assert_eq!(token_in(&servers[2]).await, None);
    });
}

#[test]
fn long_reader_blocks_no_reader_during_rolling_restart() {
    run(async || {
        let servers = voters();
        let long = client(&servers).read("k").await.unwrap();
        for server in &servers {
            server.wipe(SECOND, TTL);
            let end = now() + TTL + SECOND;
            while now() < end {
                let reader = client(&servers).read("k").try_acquire().await.unwrap();
                reader.release().await.unwrap();
                sleep(SECOND).await;
            }
        }
        let reader = client(&servers).read("k").await.unwrap();
        assert_eq!(reader.ticket(), long.ticket());
    });
}

#[test]
fn a_grant_keeps_its_ticket_while_each_vote_is_lost_and_restored() {
    for is_shared in [false, true] {
        run(|| async move {
            let servers = voters();
            let locks = client(&servers);
            let guard = if is_shared {
                let _founder = locks.read("k").await.unwrap();
                locks.read("k").await.unwrap()
            } else {
                locks.acquire("k").await.unwrap()
            };
            let ticket = guard.ticket();
            for server in &servers {
                take_vote(server).await;
                sleep(TTL / 2).await;
                assert_eq!(token_in(server).await, Some(ticket.token));
            }
            guard.renew(TTL).await.unwrap();
            assert_eq!(guard.ticket(), ticket);
        });
    }
}

#[test]
fn restored_vote_gets_its_ticket_whichever_request_is_lost() {
    for (lost, is_shared) in (0..10).flat_map(|it| [(it, false), (it, true)]) {
        run(|| async move {
            let servers = voters();
            let locks = client(&servers);
            let guard = if is_shared {
                locks.read("k").await.unwrap()
            } else {
                locks.acquire("k").await.unwrap()
            };
            take_vote(&servers[2]).await;
            let mut requests = 0..;
            servers[2]
                .set_faults(move |_| (requests.next() == Some(lost)).then_some(Fault::RequestLost));
            sleep(10 * TTL).await;
            let token = token_in(&servers[2]).await;
            assert_eq!(token, Some(guard.token()), "request {lost}");

            let inspections = servers[2].requests(Operation::Inspect);
            sleep(TTL).await;
            assert_eq!(servers[2].requests(Operation::Inspect), inspections);
        });
    }
}

#[test]
fn renewal_does_not_repeat_restoration_in_progress() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).acquire("k").await.unwrap();
        take_vote(&servers[2]).await;
        let before = servers[2].requests(Operation::Acquire);
        let slow = Fault::ReplyDelayed(SECOND);
        servers[2].set_faults(move |it| (it.operation == Operation::Acquire).then_some(slow));
        for _ in 0..20 {
            guard.renew(TTL).await.unwrap();
            sleep(200 * MS).await;
        }
        // One request restores the vote, and one replaces its ticket.
        assert_eq!(servers[2].requests(Operation::Acquire) - before, 2);
    });
}

/// The first server has missed the release, so the late vote makes a majority for the former grant.
#[test]
fn late_restored_vote_does_not_revive_old_token() {
    run(async || {
        let (servers, holder) = (voters(), claim());
        for server in [&servers[0], &servers[2]] {
            vote(server, &holder, Mode::Exclusive, 10).await;
        }
        let mut delay = Some(Fault::Delayed(SECOND));
        servers[1].set_faults(move |it| delay.take_if(|_| it.operation == Operation::Acquire));
        let _ = store(&servers).renew(&holder).await.unwrap();
        sleep(100 * MS).await;
        servers[2].connect().release(&holder).await.unwrap();
        set_down(&servers[0], true);
        let between = client(&servers).lock("k").run(async |it| it.token()).await;
        set_down(&servers[0], false);
        sleep(2 * SECOND).await;
        let again = client(&servers).lock("k").owner(holder.owner).await;
        assert!(again.unwrap().token() > between.unwrap());
    });
}

/// A late request has left a group in the first server, which has missed the writer.
#[test]
fn wiped_server_does_not_confirm_old_token() {
    run(async || {
        let servers = voters();
        set_down(&servers[0], true);
        let written = client(&servers).lock("k").run(async |it| it.token()).await;
        set_down(&servers[0], false);
        servers[1].wipe(SECOND, TTL);
        sleep(TTL + SECOND).await;
        vote(&servers[0], &claim(), Mode::READ, 10).await;
        let reader = client(&servers).read("k").await.unwrap();
        assert!(reader.token() > written.unwrap());
    });
}

/// Only the first server has granted the request, and its client keeps retrying on the restarted servers.
#[test]
fn ineligible_voter_does_not_record_old_token() {
    run(async || {
        let (servers, stale) = (voters(), claim());
        vote(&servers[0], &stale, Mode::Exclusive, 10).await;
        set_down(&servers[0], true);
        let written = client(&servers).lock("k").run(async |it| it.token()).await;
        set_down(&servers[0], false);
        servers[1].wipe(MS, 5 * SECOND);
        servers[2].wipe(MS, 5 * SECOND);
        let guard = client(&servers).lock("k").owner(stale.owner).await;
        assert!(guard.unwrap().token() > written.unwrap());
    });
}

#[test]
fn vote_restored_after_release_is_released() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).acquire("k").await.unwrap();
        take_vote(&servers[2]).await;
        let delay = |operation| (operation == Operation::Acquire).then_some(Fault::Delayed(SECOND));
        servers[2].set_faults(move |it| delay(it.operation));
        guard.renew(TTL).await.unwrap();
        sleep(100 * MS).await;
        for server in &servers[..2] {
            server.connect().force_release(&key(), None).await.unwrap();
        }
        sleep(2 * SECOND).await;
        assert_eq!(token_in(&servers[2]).await, None);
    });
}

/// The second server has the hold, but its vote was not received. The release needs its answer once the first has lost the hold.
#[test]
fn restoration_that_restores_nothing_does_not_overtake_release() {
    for delay in 0..80 {
        run(move || async move {
            let servers = voters();
            servers.iter().for_each(|it| it.set_latency(5 * MS));
            let locks = client(&servers);
            servers[1].set_faults(|_| Some(Fault::Reset));
            let guard = locks.read("k").await.unwrap();
            servers[1].set_faults(|_| None);
            sleep(150 * MS).await;
            // After a failed attempt, the first server is no longer the last to get a reader's release.
            servers[0].wipe(20 * MS, 5 * SECOND);
            let other = locks.clone();
            spawn(async move { other.lock("other").with(async |_| ()).await });
            sleep(delay * MS).await;
            let released = guard.release().await;
            assert!(released.is_ok(), "after {delay} ms: {released:?}");
        });
    }
}

/// The holder renews while the forced release has reached only some of the servers.
#[test]
fn renewals_do_not_undo_forced_release() {
    for (count, gap) in [(3, 30), (3, 240), (5, 10), (5, 120)] {
        for is_shared in [false, true] {
            run(|| async move {
                let names = ["s0", "s1", "s2", "s3", "s4"].into_iter().take(count);
                let servers = Vec::from_iter(names.map(|it| Server::new(it, Engine::Voter)));
                let locks = LockClient::builder(store(&servers)).renew_every(20 * MS);
                let lock = locks.build().unwrap().lock("k");
                let guard = if is_shared { lock.shared() } else { lock }.await.unwrap();
                for server in &servers {
                    assert!(server.connect().force_release(&key(), None).await.unwrap());
                    sleep(gap * MS).await;
                }
                let lost = timeout(SECOND, guard.lost()).await;
                assert!(lost.is_some(), "{count} servers, {gap} ms apart");
            });
        }
    }
}

#[test]
fn vote_lost_just_after_another_is_restored_later() {
    run(async || {
        let servers = voters();
        let locks = LockClient::builder(store(&servers)).renew_every(20 * MS);
        let guard = locks.build().unwrap().acquire("k").await.unwrap();
        for server in &servers[..2] {
            take_vote(server).await;
            sleep(100 * MS).await;
        }
        sleep(SECOND).await;
        assert_eq!(token_in(&servers[1]).await, Some(guard.token()));
    });
}

/// A process may hold a lock only briefly between two handoffs.
#[test]
fn attach_restores_vote_at_once() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).acquire("k").await.unwrap();
        let handoff = guard.detach().unwrap();
        take_vote(&servers[2]).await;
        let guard = client(&servers).attach(&handoff, None).await.unwrap();
        sleep(100 * MS).await;
        assert_eq!(token_in(&servers[2]).await, Some(guard.token()));
    });
}

#[test]
fn vote_restored_during_downgrade_is_kept() {
    run(async || {
        let (servers, holder) = (voters(), claim());
        for server in &servers[..2] {
            vote(server, &holder, Mode::Exclusive, 10).await;
        }
        let mut delay = Some(Fault::ReplyDelayed(SECOND));
        servers[2].set_faults(move |it| delay.take_if(|_| it.operation == Operation::Acquire));
        let _ = store(&servers).renew(&holder).await.unwrap();
        sleep(100 * MS).await;
        let downgrade = [holder.with_mode(Mode::READ)];
        let _ = store(&servers)
            .renew_all(&downgrade)
            .await
            .remove(0)
            .unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(servers[2].view(&key()).members.len(), 1);
    });
}

/// The release falls between the restoration's read and its write. The owner still reads, as it would after a downgrade.
#[test]
fn vote_restored_after_release_is_released_while_owner_reads() {
    run(async || {
        let (servers, writer) = (voters(), claim());
        let reader = Claim {
            hold: HoldId::random(),
            ..writer.clone()
        };
        for server in &servers[..2] {
            vote(server, &writer, Mode::Exclusive, 10).await;
            vote(server, &reader, Mode::READ, 10).await;
        }
        let store = store(&servers);
        // The first renewal is the holder's, and the second is the restoration's read.
        let mut renewals = 0..;
        servers[2].set_faults(move |it| {
            let is_read = it.operation == Operation::Renew && renewals.next() == Some(1);
            is_read.then_some(Fault::ReplyDelayed(100 * MS))
        });
        let _ = store.renew(&writer).await.unwrap();
        sleep(50 * MS).await;
        store.release(&writer).await.unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(servers[2].view(&key()).members, []);
    });
}

/// One server has missed the owner's release, and another one is down.
#[test]
fn try_acquire_succeeds_despite_own_stale_vote() {
    for mode in [Mode::Exclusive, Mode::READ] {
        run(|| async move {
            let (servers, leftover) = (voters(), claim());
            vote(&servers[1], &leftover, mode, 10).await;
            set_down(&servers[2], true);
            let request = client(&servers).lock("k").owner(leftover.owner);
            let request = if mode.is_exclusive() {
                request
            } else {
                request.shared()
            };
            let token = request.try_acquire().await.unwrap().token();
            assert!(token.as_u64() > 10);
            assert_eq!(token_in(&servers[1]).await, Some(token));
        });
    }
}

/// The second server's token is ahead of the first server's clock.
#[test]
fn acquire_stores_token_on_every_reachable_server() {
    run(async || {
        let (servers, earlier) = (voters(), claim());
        for server in &servers[1..] {
            vote(server, &earlier, Mode::Exclusive, 1 << 50).await;
            server.connect().release(&earlier).await.unwrap();
        }
        let guard = client(&servers).acquire("k").await.unwrap();
        assert!(guard.token().as_u64() > 1 << 50);
        assert_eq!(token_in(&servers[0]).await, Some(guard.token()));
    });
}

/// Each server has a group with another token and another founder.
#[test]
fn readers_get_one_ticket_whichever_servers_answer() {
    run(async || {
        let servers = voters();
        let mut founder = None;
        for (server, token) in servers.iter().zip([10, 20, 30]) {
            let reader = claim();
            vote(server, &reader, Mode::READ, token).await;
            founder = Some(reader.owner);
        }
        let first = client(&servers).read("k").await.unwrap().ticket();
        assert_eq!((first.token.as_u64(), Some(first.owner)), (30, founder));
        for server in &servers {
            set_down(server, true);
            assert_eq!(client(&servers).read("k").await.unwrap().ticket(), first);
            set_down(server, false);
        }
    });
}

#[test]
fn shared_renewal_ignores_token_of_minority() {
    run(async || {
        let (servers, reader) = (voters(), claim());
        vote(&servers[0], &reader, Mode::READ, 20).await;
        vote(&servers[1], &reader, Mode::READ, 10).await;
        set_down(&servers[2], true);
        let renewals = store(&servers)
            .renew_all(&[reader.with_mode(Mode::READ)])
            .await;
        let Ok(lock_core::Renewal::Renewed {
            grant: Some(membership),
            ..
        }) = &renewals[0]
        else {
            panic!("{renewals:?}");
        };
        assert_eq!(membership.token.as_u64(), 10);
    });
}

/// A forced release has missed the second server, and reached the first before the long reader and the third after it.
#[test]
fn restored_vote_does_not_lower_token_of_next_reader() {
    for has_left in [false, true] {
        run(|| async move {
            let (servers, founder) = (voters(), claim());
            for server in &servers[1..] {
                vote(server, &founder, Mode::READ, 10).await;
            }
            vote(&servers[0], &claim(), Mode::READ, 20).await;
            let long = client(&servers).read("k").await.unwrap();
            assert_eq!(long.token().as_u64(), 10);
            let third = servers[2].connect();
            assert!(third.force_release(&key(), None).await.unwrap());
            let earlier = client(&servers).read("k").await.unwrap();
            let ticket = earlier.ticket();
            if has_left {
                earlier.release().await.unwrap();
            }
            for _ in 0..2 {
                long.renew(TTL).await.unwrap();
                sleep(SECOND).await;
            }
            let later = client(&servers).read("k").await.unwrap();
            assert_eq!(later.ticket(), ticket);
            assert_eq!(long.ticket(), ticket);
        });
    }
}

/// The founder's release has reached the third server before the long reader, who has a larger token there.
#[test]
fn restored_vote_does_not_adopt_token_that_no_reader_has() {
    run(async || {
        let (servers, founder) = (voters(), claim());
        for server in &servers {
            vote(server, &founder, Mode::READ, 10).await;
        }
        let third = servers[2].connect();
        third.release(&founder.with_mode(Mode::READ)).await.unwrap();
        let long = client(&servers).read("k").await.unwrap();
        let (ticket, first) = (long.ticket(), servers[0].connect());
        assert!(first.force_release(&key(), None).await.unwrap());
        long.renew(TTL).await.unwrap();
        sleep(SECOND).await;
        let later = client(&servers).read("k").await.unwrap();
        assert_eq!(later.ticket(), ticket);
    });
}

/// The first server has an older group, and the owner's upgrade has reached only the second.
#[test]
fn renewal_keeps_token_of_grant_while_servers_disagree() {
    run(async || {
        let (servers, reader) = (voters(), claim());
        for (server, token) in servers.iter().zip([10, 20, 20]) {
            vote(server, &reader, Mode::READ, token).await;
        }
        let store = store(&servers);
        let granted = store
            .try_acquire(&reader.with_mode(Mode::READ))
            .await
            .unwrap();
        let Attempt::Granted(granted) = granted else {
            panic!("{granted:?}");
        };
        let upgrade = Claim {
            hold: HoldId::random(),
            ..reader.clone()
        };
        vote(&servers[1], &upgrade, Mode::Exclusive, 30).await;
        servers[1].connect().release(&upgrade).await.unwrap();
        let renewals = store.renew_all(&[reader.with_mode(Mode::READ)]).await;
        let Ok(lock_core::Renewal::Renewed {
            grant: Some(renewed),
            ..
        }) = &renewals[0]
        else {
            panic!("{renewals:?}");
        };
        assert_eq!(renewed, &granted);
    });
}

#[test]
fn attach_accepts_the_token_of_any_voter_but_no_other() {
    for (offset, has_old_store) in [(0, false), (1000, false), (0, true)] {
        run(|| async move {
            let (servers, old) = (voters(), Server::new("old", Engine::Memory));
            let client = async || {
                let new = TokenOffset::new(offset).unwrap().apply(store(&servers));
                if !has_old_store {
                    return LockClient::new(new);
                }
                LockClient::new(Arc::new(Both::open(new, old.connect()).await.unwrap()))
            };
            let earlier = claim();
            vote(&servers[1], &earlier, Mode::Exclusive, 1 << 50).await;
            servers[1].connect().release(&earlier).await.unwrap();
            let handoff = client().await.acquire("k").await.unwrap().detach().unwrap();
            set_down(&servers[2], true);

            let mut forged = serde_json::to_value(&handoff).unwrap();
            forged["token"] = serde_json::to_value(FencingToken::new(5000)).unwrap();
            let forged: Handoff = serde_json::from_value(forged).unwrap();
            let refused = client().await.attach(&forged, None).await;
            assert!(matches!(refused, Err(Error::Lost { .. })), "{refused:?}");
            let guard = client().await.attach(&handoff, None).await.unwrap();
            assert_eq!(guard.token(), handoff.token());
        });
    }
}

/// The watchdog's release overtakes the attempt, which is stuck in another connection.
#[test]
fn an_attempt_that_reaches_a_voter_after_its_release_is_undone() {
    run(async || {
        let (servers, delay) = (voters(), 10 * SECOND);
        servers[2].set_faults(move |it| {
            (it.operation == Operation::Acquire).then_some(Fault::Delayed(delay))
        });
        let locks = client(&servers);
        drop(locks.acquire("k").await.unwrap());
        sleep(delay + 3 * SECOND).await;
        assert_eq!(token_in(&servers[2]).await, None);
    });
}

#[test]
fn a_release_is_repeated_at_a_voter_that_missed_it() {
    run(async || {
        let servers = voters();
        let locks = client(&servers);
        let guard = locks.acquire("k").await.unwrap();
        set_down(&servers[0], true);
        guard.release().await.unwrap();
        set_down(&servers[0], false);
        sleep(SECOND).await;
        assert_eq!(token_in(&servers[0]).await, None);
    });
}

/// The forced release reaches the last server after the next grant.
#[test]
fn late_force_release_does_not_affect_next_grant() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).acquire("k").await.unwrap();
        servers[2].set_faults(|it| {
            (it.operation == Operation::Override).then_some(Fault::Delayed(SECOND))
        });
        let operator = client(&servers);
        let forced = spawn(async move { operator.force_release("k", None).await });
        sleep(100 * MS).await;
        guard.release().await.ok();
        let next = client(&servers).acquire("k").await.unwrap();
        forced.await.unwrap().unwrap();
        assert_eq!(token_in(&servers[2]).await, Some(next.token()));
    });
}

#[test]
fn a_renewal_reports_a_lock_that_a_majority_has_lost() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).acquire("k").await.unwrap();
        take_vote(&servers[0]).await;
        take_vote(&servers[1]).await;
        let renewed = guard.renew(TTL).await;
        assert!(matches!(renewed, Err(Error::Lost { .. })), "{renewed:?}");
    });
}

#[test]
fn valid_for_uses_shortest_lease_of_voters() {
    run(async || {
        let mut stores = voters().each_ref().map(Server::connect);
        stores[1] = with_short_leases(stores[1].clone());
        let locks = LockClient::new(Arc::new(Majority::new(stores).unwrap()));
        let guard = locks.acquire("k").await.unwrap();
        assert!(guard.valid_for() < SECOND);
        guard.renew(TTL).await.unwrap();
        assert!(guard.valid_for() < SECOND);
    });
}

#[test]
fn failed_try_acquire_keeps_no_vote() {
    run(async || {
        let (servers, holder) = (voters(), claim());
        for server in &servers[1..] {
            vote(server, &holder, Mode::Exclusive, 10).await;
        }
        client(&servers).try_acquire("k").await.unwrap_err();
        assert_eq!(token_in(&servers[0]).await, None);
    });
}

/// The release that the dropped attempt sent would undo a later vote for the same hold.
#[test]
fn hold_is_not_reused_after_canceled_vote_release() {
    run(async || {
        let (servers, holder) = (voters(), claim());
        for server in &servers[1..] {
            vote(server, &holder, Mode::Exclusive, 10).await;
        }
        let waiter = Claim {
            queue: true,
            ..claim()
        };
        let majority = store(&servers);
        let _ = majority.try_acquire(&waiter).await.unwrap();
        sleep(2 * SECOND).await;
        for server in &servers {
            server
                .set_faults(|it| (it.operation == Operation::Release).then_some(Fault::ReplyLost));
        }
        assert!(
            timeout(SECOND, majority.try_acquire(&waiter))
                .await
                .is_none()
        );
        servers.iter().for_each(|server| set_down(server, false));
        majority.release(&holder).await.unwrap();
        assert!(majority.try_acquire(&waiter).await.is_err());
    });
}

#[test]
fn majority_rejects_semaphores() {
    run(async || {
        let mode = Mode::shared(NonZeroU32::MIN, NonZeroU32::new(2).unwrap());
        assert!(
            store(&voters())
                .try_acquire(&claim().with_mode(mode))
                .await
                .is_err()
        );
    });
}

/// Another owner has acquired and released the lock, and then the first server has granted the holder's old request.
#[test]
fn attach_refuses_a_token_that_only_a_minority_has_kept() {
    run(async || {
        let servers = voters();
        let handoff = client(&servers)
            .acquire("k")
            .await
            .unwrap()
            .detach()
            .unwrap();
        let fields = serde_json::to_value(&handoff).unwrap();
        let holder: Claim = serde_json::from_value(fields["claim"].clone()).unwrap();
        take_vote(&servers[0]).await;
        take_vote(&servers[1]).await;
        let _ = servers[0].connect().try_acquire(&holder).await.unwrap();
        let refused = client(&servers).attach(&handoff, None).await;
        assert!(matches!(refused, Err(Error::Lost { .. })), "{refused:?}");
    });
}
