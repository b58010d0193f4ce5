//! Redlock: a majority of independent servers must grant each lock.

use std::{cell::RefCell, sync::Arc, time::Instant};

use futures_util::future::join_all;
use integration_tests::{
    claims::{claim, granted, with_ttl},
    clock::ShiftedClock,
    proxy::Proxy,
    servers::{Shared, redis::RedisServer},
};
use lock_core::{
    Claim, DistributedLock, Error, FenceGate, FencingToken, HoldId, LockClient, Mode, Renewal,
    Severity, conformance::Subject,
};
use lock_redis::RedisLock;

use crate::{
    frozen::{assert_order_behind_unpolled_waiter, assert_two_missed_turns},
    sharing::assert_readers_skip_dead_writer,
    support::{Fixture, PATIENCE, eventually, ms, queued, user},
};

/// Starts three servers that persist every write.
fn durable_servers() -> [RedisServer; 3] {
    [(); 3].map(|()| RedisServer::durable())
}

fn url(servers: &[RedisServer]) -> String {
    let addresses: Vec<_> = servers.iter().map(RedisServer::address).collect();
    format!("redlock://{}", addresses.join(","))
}

/// The environment variable for the number of servers in the conformance suite. The default is 3.
const SERVERS: &str = "DISTLOCK_TEST_REDLOCK_SERVERS";

fn shared() -> Fixture<Vec<RedisServer>> {
    static SHARED: Shared<Vec<RedisServer>> = Shared::new();
    let servers = SHARED.get_or_start(|| {
        let count = std::env::var(SERVERS).map_or(3, |count| count.parse().unwrap());
        (0..count).map(|_| RedisServer::durable()).collect()
    });
    // The suite uses TTLs of up to an hour for leases that must not expire.
    Fixture::new(servers, |servers| format!("{}?max_ttl=3600", url(servers)))
}

lock_core::conformance_tests!(shared());

async fn open_store(servers: &[RedisServer]) -> Arc<dyn DistributedLock> {
    let builder = RedisLock::builder(&url(servers)).unwrap();
    builder.open().await.unwrap()
}

async fn client_of(servers: &[RedisServer]) -> LockClient {
    LockClient::new(open_store(servers).await)
}

#[tokio::test]
async fn locks_survive_killing_any_one_server() {
    let mut servers = durable_servers();
    for gone in 0..3 {
        let holder = client_of(&servers).await;
        let guard = holder.lock("l").ttl(ms(3000)).acquire().await.unwrap();
        servers[gone].kill();
        guard.renew(ms(3000)).await.unwrap();
        // This client connects while the server is down.
        let other = client_of(&servers).await;
        let refused = other.lock("l").try_acquire().await;
        assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");
        let (next, released) = tokio::join!(other.lock("l").wait(PATIENCE).acquire(), async {
            queued(&**holder.store(), "l", 1).await;
            let token = guard.token();
            guard.release().await.map(|()| token)
        });
        let next = next.unwrap();
        assert!(next.token() > released.unwrap());
        servers[gone].launch();
        next.release().await.unwrap();
        // The server restores the old lock from its log, and cannot vote until that lock is released there too.
        eventually("the server has caught up", async || {
            servers[gone].keys("distlock:{l}:claim").is_empty()
        })
        .await;
    }
}

/// The other servers reply, so each renewal stops waiting for the silent one long before the operation timeout.
#[tokio::test]
async fn renewal_replaces_half_open_connection_to_one_server() {
    const CLAIM: &str = "distlock:{l}:claim";
    let [a, b, server] = &durable_servers();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let (a, b) = (a.address(), b.address());
    let url = format!("redlock://{a},{b},{}", proxy.address());
    let holder = distlock::connect(&url).await.unwrap();
    let guard = holder.lock("l").ttl(ms(6000)).await.unwrap();
    let restores_the_vote = async |what| {
        server.command(&["DEL", CLAIM]);
        eventually(what, async || !server.keys(CLAIM).is_empty()).await;
    };
    restores_the_vote("renewals have a connection").await;
    proxy.forget_all();
    restores_the_vote("renewals have a new connection").await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn acquire_without_majority_fails_and_leaves_no_key() {
    let mut servers = durable_servers();
    let client = client_of(&servers).await;
    let guard = client.lock("held").ttl(ms(2000)).acquire().await.unwrap();
    for server in &mut servers[1..] {
        server.kill();
    }
    let begin = Instant::now();
    let refused = client.lock("l").try_acquire().await;
    assert!(begin.elapsed() < ms(5000), "{:?}", begin.elapsed());
    let error = refused.unwrap_err();
    assert!(matches!(error, Error::Store { .. }), "{error:?}");
    assert!(error.to_string().contains("1 of 3 stores"), "{error}");
    assert!(error.is_retryable());
    eventually("the partial grant is released", async || {
        servers[0].keys("distlock:{l}:claim").is_empty()
    })
    .await;
    guard.lost().await;
    for server in &mut servers[1..] {
        server.launch();
    }
    let guard = client.lock("l").wait(PATIENCE).acquire().await.unwrap();
    guard.release().await.unwrap();
}

/// Otherwise it could form a majority with a server that never had the lock.
#[tokio::test]
async fn server_that_lost_its_data_cannot_vote() {
    let mut servers = durable_servers();
    let holder = client_of(&servers).await;
    servers[2].kill();
    // A renewal would restore the votes.
    let guard = holder.lock("l").manual_renewal().await.unwrap();
    servers[2].launch();
    servers[0].restart_empty();
    let other = client_of(&servers).await;
    for attempt in [other.read("l"), other.lock("l")] {
        let refused = attempt.try_acquire().await;
        assert!(refused.is_err(), "two holders: {refused:?}");
    }
    drop(guard);
    let findings = open_store(&servers).await.examine().await.unwrap();
    let restart = findings.iter().find(|found| found.subject == "restart");
    let restart = restart.expect("`examine` reports the restart");
    assert_eq!(restart.severity, Severity::Warning);
    assert!(restart.what.contains("store 1: "), "{}", restart.what);
}

#[tokio::test]
async fn tolerates_clock_jump_on_one_server() {
    let mut servers = durable_servers();
    let clock = ShiftedClock::new();
    servers[0].restart_with_clock(&clock);
    let holder = client_of(&servers).await;
    let other = client_of(&servers).await;
    let mut last = None;
    for jump in [60_000, -120_000, 60_000] {
        let guard = holder.lock("l").ttl(ms(10_000)).wait(PATIENCE);
        let guard = guard.acquire().await.unwrap();
        assert!(last.is_none_or(|last| last < guard.token()));
        clock.advance(jump);
        let refused = other.lock("l").try_acquire().await;
        assert!(refused.is_err(), "two holders: {refused:?}");
        guard.renew(ms(10_000)).await.unwrap();
        last = Some(guard.token());
        guard.release().await.unwrap();
    }
}

/// Retrying at random times could starve a client.
#[tokio::test]
async fn waiters_acquire_in_fifo_order() {
    let servers = durable_servers();
    let clients = join_all((0..16).map(|_| client_of(&servers))).await;
    let order = RefCell::new(Vec::new());
    let all = clients.iter().enumerate().map(async |(index, client)| {
        for _ in 0..3 {
            let guard = client.lock("l").wait(PATIENCE).acquire().await.unwrap();
            order.borrow_mut().push(index);
            // Until the last round, all the others are waiting when the lock becomes free.
            if order.borrow().len() <= 2 * clients.len() + 1 {
                queued(&**client.store(), "l", clients.len() - 1).await;
            }
            guard.release().await.unwrap();
        }
    });
    join_all(all).await;
    let order = order.into_inner();
    assert_eq!(order, order[..clients.len()].repeat(3));
}

#[tokio::test]
async fn rejects_ttl_above_max_ttl() {
    let servers = durable_servers();
    let client = client_of(&servers).await;
    let error = client.lock("l").ttl(ms(61_000)).try_acquire().await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("at most 60s"), "{error}");
    assert!(RedisLock::builder("redlock://a,b").is_err());
}

/// Groups begin and end at different moments on each server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_neither_refuse_nor_fence_each_other() {
    let (servers, gate) = (shared(), Arc::new(FenceGate::default()));
    let stores = join_all((0..4).map(|_| servers.open())).await;
    let readers = stores.into_iter().zip(0..).map(|(store, reader)| {
        let (client, gate) = (LockClient::new(store), gate.clone());
        tokio::spawn(async move {
            for turn in 0..60 {
                tokio::time::sleep(ms((turn * 7 + reader * turn) % 11)).await;
                let guard = client.read("l").try_acquire().await.unwrap();
                drop(gate.pass(&guard.ticket()).await.unwrap());
                guard.release().await.unwrap();
            }
        })
    });
    for reader in join_all(readers).await {
        reader.unwrap();
    }
}

#[tokio::test]
async fn dead_writer_delays_readers_briefly() {
    assert_readers_skip_dead_writer(&shared()).await;
}

#[tokio::test]
async fn frozen_process_misses_two_turns_at_most() {
    let subject = shared();
    tokio::join!(
        assert_two_missed_turns(&subject, "mutex", lock_core::Mode::Exclusive),
        assert_two_missed_turns(&subject, "readers", lock_core::Mode::READ),
    );
}

#[tokio::test]
async fn unpolled_waiter_keeps_order_of_other_calls() {
    assert_order_behind_unpolled_waiter(&shared()).await;
}

#[tokio::test]
async fn lock_survives_rolling_restart_with_data_loss() {
    let mut servers = durable_servers();
    let client = client_of(&servers).await;
    let guard = client.lock("l").ttl(ms(60_000)).await.unwrap();
    let all_vote = async |servers: &[RedisServer]| {
        let has_vote = |server: &RedisServer| !server.keys("distlock:{l}:claim").is_empty();
        eventually("every server has the lock", async || {
            guard.renew(ms(60_000)).await.is_ok() && servers.iter().all(has_vote)
        })
        .await;
    };
    all_vote(&servers).await;
    for index in 0..servers.len() {
        servers[index].restart_empty();
        all_vote(&servers).await;
    }
    let holder = client.inspect("l").await.unwrap().unwrap().holder.unwrap();
    assert_eq!(holder.token, guard.token());
    guard.release().await.unwrap();
}

/// Connects directly to one of the servers.
async fn single_server_store(server: &RedisServer) -> Arc<dyn DistributedLock> {
    Arc::new(RedisLock::connect(&server.url()).await.unwrap())
}

/// The server that lost the vote has since issued a larger token to a rival.
#[tokio::test]
async fn restored_vote_keeps_original_ticket() {
    let servers = durable_servers();
    let (client, first) = (
        client_of(&servers).await,
        single_server_store(&servers[0]).await,
    );
    let founder = client.read("shared").await.unwrap();
    for guard in [client.acquire("l").await, client.read("shared").await] {
        let guard = guard.unwrap();
        let ticket = guard.ticket();
        first.force_release(guard.key(), None).await.unwrap();
        let rival = claim(guard.key().as_str());
        let larger = granted(&*first, &rival).await.token;
        first.release(&rival).await.unwrap();
        eventually("the server has the grant's token", async || {
            guard.renew(ms(30_000)).await.unwrap();
            let info = first.inspect(guard.key()).await.unwrap();
            info.and_then(|it| it.holder).map(|it| it.token) == Some(ticket.token)
        })
        .await;
        guard.renew(ms(30_000)).await.unwrap();
        assert_eq!(guard.ticket(), ticket);
        first.force_release(guard.key(), None).await.unwrap();
        assert!(granted(&*first, &rival).await.token > larger);
    }
    drop(founder);
}

/// The writer has the default owner, and the server that lacks its vote still has that owner's read.
#[tokio::test]
async fn write_vote_is_restored_beside_read_of_its_owner() {
    let servers = durable_servers();
    let (store, first) = (
        open_store(&servers).await,
        single_server_store(&servers[0]).await,
    );
    let read = claim("l");
    let write = Claim {
        hold: HoldId::from_u128(read.owner.as_u128()),
        ..read.clone()
    };
    let holds = async || {
        let members = first.inspect_group(&read.key).await.unwrap().members;
        members.first().map(|member| member.holds)
    };
    granted(&*store, &write).await;
    drop(
        store
            .try_acquire(&read.with_mode(Mode::READ))
            .await
            .unwrap(),
    );
    eventually("the server has both holds", async || {
        holds().await == Some(2)
    })
    .await;
    first.release(&write.with_mode(Mode::READ)).await.unwrap();
    eventually("the vote is restored", async || {
        let renewal = store.renew(&write).await.unwrap();
        assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
        holds().await == Some(2)
    })
    .await;
}

/// An earlier hold has a different token on each server.
#[tokio::test]
async fn joining_grant_adopts_largest_token() {
    let servers = durable_servers();
    let client = client_of(&servers).await;
    for (key, mode) in [("l", Mode::Exclusive), ("shared", Mode::READ)] {
        let earlier = claim(key).with_mode(mode);
        let tokens = [30, 10, 20].map(|token| FencingToken::new(token).unwrap());
        for (server, token) in servers.iter().zip(tokens) {
            let store = single_server_store(server).await;
            let attempt = store.composition().try_acquire_above(&earlier, token);
            let _ = attempt.await.unwrap();
            let request = store.request_release(&earlier.key, None, "please");
            request.await.unwrap();
        }
        let guard = if mode.is_exclusive() {
            client.lock(key).owner(earlier.owner).try_acquire().await
        } else {
            client.read(key).try_acquire().await
        };
        let ticket = guard.unwrap().ticket();
        assert_eq!((ticket.token, ticket.owner), (tokens[0], earlier.owner));
        let holder = client.inspect(key).await.unwrap().unwrap().holder.unwrap();
        assert_eq!(holder.token, tokens[0]);
        assert_eq!(holder.revocation.as_deref(), Some("please"));
    }
}

/// A delayed request left a grant with an old token on the first server, and the second server lost its larger token in
/// a restart.
#[tokio::test]
async fn restarted_server_does_not_confirm_stale_token() {
    let mut servers = [(); 3].map(|()| RedisServer::start());
    let mut later = Vec::new();
    for key in ["l", "shared"] {
        for server in &servers[1..] {
            let (store, writer) = (single_server_store(server).await, claim(key));
            later.push(granted(&*store, &writer).await.token);
            store.release(&writer).await.unwrap();
        }
    }
    servers[1].restart();
    servers[2].kill();
    let url = url(&servers) + "?max_ttl=2";
    let client = LockClient::new(RedisLock::builder(&url).unwrap().open().await.unwrap());
    let probe = client.lock("votes count").ttl(ms(2000)).wait(PATIENCE);
    probe.await.unwrap().release().await.unwrap();
    let first = single_server_store(&servers[0]).await;
    for (key, mode) in [("l", Mode::Exclusive), ("shared", Mode::READ)] {
        let (late, token) = (
            with_ttl(claim(key), 600_000),
            FencingToken::new(10).unwrap(),
        );
        let _ = first
            .composition()
            .try_acquire_above(&late.with_mode(mode), token)
            .await
            .unwrap();
        let request = if mode.is_exclusive() {
            client.lock(key).owner(late.owner)
        } else {
            client.read(key)
        };
        let token = request.ttl(ms(2000)).wait(PATIENCE).await.unwrap().token();
        assert!(later.iter().all(|it| token > *it), "{token}, {later:?}");
    }
}

#[tokio::test]
async fn acquire_on_just_started_servers_fails_without_writing() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let client = client_of(&servers).await;
    for wait in [ms(100), ms(0)] {
        let error = client.lock("l").wait(wait).await.unwrap_err();
        assert!(error.to_string().contains("just started"), "{error}");
    }
    assert!(servers.iter().all(|it| it.calls("set") == 0));
}

#[tokio::test]
async fn without_info_permission_only_first_client_waits_for_max_ttl() {
    let mut servers = [(); 3].map(|()| RedisServer::start());
    let restrict = |server: &RedisServer| user(server, &["~*", "&*", "+@all", "-info", "-config"]);
    servers.iter().map(restrict).for_each(drop);
    let url = url(&servers).replace("://", "://app:pw@") + "?max_ttl=2";
    let acquire = async |wait| {
        let store = RedisLock::builder(&url).unwrap().open().await.unwrap();
        let guard = LockClient::new(store)
            .lock("l")
            .ttl(ms(2000))
            .wait(wait)
            .await?;
        guard.release().await
    };
    acquire(PATIENCE).await.unwrap();
    let seen = |server: &RedisServer| server.command(&["GET", "distlock:redlock:seen"]);
    let first = seen(&servers[0]);
    eventually("a new client does not wait", async || {
        acquire(ms(0)).await.is_ok()
    })
    .await;
    assert_eq!(seen(&servers[0]), first);

    // A snapshot restores the `seen` key, but not locks that were acquired later.
    servers[0].command(&["SAVE"]);
    servers[0].restart();
    restrict(&servers[0]);
    assert_eq!(seen(&servers[0]), first);
    acquire(PATIENCE).await.unwrap();
    eventually("the restart is noticed", async || {
        acquire(PATIENCE).await.is_ok() && seen(&servers[0]) != first
    })
    .await;
}

#[tokio::test]
async fn open_rejects_duplicate_server() {
    let servers = shared().servers;
    let url = format!("{},localhost:{}", url(&servers[..2]), servers[0].port());
    eventually("`open` fails", async || {
        // `open` cannot detect the duplicate if a server replies late.
        let error = RedisLock::builder(&url).unwrap().open().await.err();
        error.is_some_and(|error| error.to_string().contains("the same server"))
    })
    .await;
}

#[tokio::test]
async fn auth_failure_on_one_server_loses_only_its_vote() {
    let servers = durable_servers();
    servers[2].command(&["CONFIG", "SET", "requirepass", "secret"]);
    let client = client_of(&servers).await;
    client.acquire("l").await.unwrap().release().await.unwrap();
    let findings = client.examine().await.unwrap();
    let is_auth_finding = |what: &str| what.contains("store 3") && what.contains("password");
    assert!(
        findings.iter().any(|it| is_auth_finding(&it.what)),
        "{findings:?}"
    );

    let [a, b, c] = servers.each_ref().map(RedisServer::address);
    let url = format!("redlock://@{a},@{b},:secret@{c}");
    let store = RedisLock::builder(&url).unwrap().open().await.unwrap();
    assert_eq!(store.examine().await.unwrap()[0].severity, Severity::Ok);
}
