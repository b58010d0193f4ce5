//! Queue order, notifications, and waiters that die, hang or time out.

use std::sync::Arc;

use futures_util::{FutureExt, future::join_all};
use integration_tests::{client_process::ClientProcess, proxy::Proxy, servers::redis::RedisServer};
use lock_core::{DistributedLock, Error};
use tokio::time::{Instant, sleep, timeout};

use crate::support::*;

fn spawn_client(server: &RedisServer) -> ClientProcess {
    ClientProcess::start(env!("CARGO_BIN_EXE_campaign"), server.url())
}

/// Counts the notification channels that have a subscriber.
fn channels(server: &RedisServer) -> usize {
    let reply = server.command(&["PUBSUB", "CHANNELS", "distlock:wake:*"]);
    reply.lines().count()
}

/// The release happens after the first attempt, but before the subscription is confirmed.
#[tokio::test]
async fn release_before_subscription_wakes_waiter() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let holder = client(&server).await;
    let waiter = client_at(&format!("redis://{}", proxy.address()))
        .await
        .build()
        .unwrap();
    let guard = holder.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
    let opened = proxy.opened();
    proxy.faults().delay_requests(ms(300)); // also delays SUBSCRIBE
    let begin = Instant::now();
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(PATIENCE).acquire().await });
    eventually("the subscriber connects", async || proxy.opened() > opened).await;
    guard.release().await.unwrap();
    drop(waiting.await.unwrap().unwrap());
    assert!(begin.elapsed() < ms(10_000), "{:?}", begin.elapsed());
}

#[tokio::test]
async fn failed_subscription_is_retried_and_not_leaked() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let holder = client(&server).await;
    let waiter = client_at(&format!("redis://{}", proxy.address()))
        .await
        .build()
        .unwrap();
    waiter
        .acquire("warm")
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    for round in 0..2 {
        let guard = holder.acquire("l").await.unwrap();
        proxy.faults().refuse(round == 0); // the first subscription fails
        let waiting = tokio::spawn({
            let waiter = waiter.clone();
            async move { waiter.acquire("l").await }
        });
        queued(&**holder.store(), "l", 1).await;
        guard.release().await.unwrap();
        let begin = Instant::now();
        waiting.await.unwrap().unwrap().release().await.unwrap();
        assert!(begin.elapsed() < ms(10_000));
        proxy.faults().heal();
    }
    // The subscription is closed soon after the last waiter leaves.
    eventually("no channel is left", async || channels(&server) == 0).await;
}

/// The release comes before or after the subscription is restored. No subscriptions leak.
#[tokio::test]
async fn waiters_survive_killed_subscription() {
    let server = RedisServer::start();
    let (holder, waiter) = (client(&server).await, client(&server).await);
    for in_the_gap in [true, false] {
        let guard = holder.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
        let waiting = tokio::spawn({
            let waiter = waiter.clone();
            async move { waiter.lock("l").wait(PATIENCE).acquire().await }
        });
        queued(&**holder.store(), "l", 1).await;
        for _ in 0..3 {
            eventually("the waiter subscribes", async || channels(&server) == 1).await;
            server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        }
        if !in_the_gap {
            eventually("the waiter resubscribes", async || channels(&server) == 1).await;
            queued(&**holder.store(), "l", 1).await;
        }
        let begin = Instant::now();
        guard.release().await.unwrap();
        let guard = waiting.await.unwrap().unwrap();
        assert!(begin.elapsed() < ms(5000), "{:?}", begin.elapsed());
        assert!(channels(&server) <= 1);
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn data_loss_ends_hold_and_unblocks_waiter() {
    let mut server = RedisServer::start();
    let (holder, waiter) = (client(&server).await, client(&server).await);
    let guard = holder.lock("l").ttl(ms(3000)).acquire().await.unwrap();
    let token = guard.token();
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(ms(60_000)).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    server.restart_empty();
    // Either the waiter has taken the lock, or the renewal finds that it is gone.
    timeout(PATIENCE, guard.lost()).await.unwrap();
    let next = waiting.await.unwrap().unwrap();
    assert!(next.token() > token);
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    assert!(next.is_held());
}

/// The waiters' process is alive, so each stale entry would block the lock for a claim window.
#[tokio::test]
async fn stale_waiters_restored_from_snapshot_are_skipped() {
    let mut server = RedisServer::start();
    let (holder, waiter) = (client(&server).await, client(&server).await);
    let guard = holder.lock("l").ttl(ms(600_000)).acquire().await.unwrap();
    let store = waiter.store().clone();
    let former: Vec<_> = (0..100).map(|_| queuing("l")).collect();
    for claim in &former {
        busy(&*store, claim).await;
    }
    assert_eq!(server.command(&["SAVE"]), "OK");
    for claim in &former {
        store.release(claim).await.unwrap();
    }
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    server.restart();
    queued(&**holder.store(), "l", former.len() + 1).await;
    guard.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
}

/// Covers killed, timed-out and canceled waiters. Another client's pattern subscription must not make them appear
/// alive.
#[tokio::test]
async fn dead_waiters_do_not_delay_handover() {
    let server = RedisServer::start();
    let _monitor = server.open(&["PSUBSCRIBE", "*"]);
    let holder = client(&server).await;
    let guard = holder.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
    let mut killed: Vec<_> = (0..5).map(|_| spawn_client(&server)).collect();
    for (n, client_process) in killed.iter_mut().enumerate() {
        client_process.send("acquire l 60000 60000");
        queued(&**holder.store(), "l", n + 1).await;
    }
    let impatient = client(&server).await;
    let timed_out = join_all((0..3).map(|_| impatient.lock("l").wait(ms(300)).acquire())).await;
    assert!(
        timed_out
            .iter()
            .all(|end| matches!(end, Err(Error::Timeout { .. })))
    );
    let cancelled = tokio::spawn({
        let client = impatient.clone();
        async move { client.lock("l").wait(PATIENCE).acquire().await }
    });
    queued(&**holder.store(), "l", 6).await;
    let last = client(&server).await;
    let last = tokio::spawn(async move { last.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 7).await;
    cancelled.abort();
    queued(&**holder.store(), "l", 6).await;
    for client_process in &mut killed {
        client_process.process.kill();
    }
    eventually("the killed waiters' subscriptions are gone", async || {
        channels(&server) <= 2
    })
    .await;
    let begin = Instant::now();
    guard.release().await.unwrap();
    drop(last.await.unwrap().unwrap());
    assert!(begin.elapsed() < ms(1500), "{:?}", begin.elapsed());
}

/// The killed holder's lock expires after its TTL, and 20 killed waiters add at most 2.5 s.
#[tokio::test]
async fn delay_from_killed_holder_and_waiters_is_bounded() {
    let server = RedisServer::start();
    let watcher = store(&server).await;
    let mut holder = spawn_client(&server);
    let ttl = 4000;
    assert!(
        holder
            .ask(&format!("acquire l {ttl} 1000"))
            .starts_with("granted")
    );
    let mut dead: Vec<_> = (0..20).map(|_| spawn_client(&server)).collect();
    for (n, client_process) in dead.iter_mut().enumerate() {
        client_process.send("acquire l 60000 60000");
        queued(&*watcher, "l", n + 1).await;
    }
    let live = client(&server).await;
    let live = tokio::spawn(async move {
        let guard = live.lock("l").wait(ms(60_000)).acquire().await.unwrap();
        (Instant::now(), guard)
    });
    queued(&*watcher, "l", 21).await;
    // The holder has been renewing, so up to a full TTL remains.
    holder.process.kill();
    let begin = Instant::now();
    for client_process in &mut dead {
        client_process.process.kill();
    }
    let (granted, _guard) = live.await.unwrap();
    let waited = granted - begin;
    // Allow for the TTL plus 0.5 s, 2.5 s for the dead waiters, and a slow machine.
    assert!(waited < ms(ttl + 500 + 2500 + 1000), "{waited:?}");
    assert!(
        waited > ms(ttl / 3),
        "{waited:?}: granted before the lease expired"
    );
}

/// The waiter rejoins the queue when it resumes.
#[tokio::test]
async fn paused_waiter_blocks_lock_only_for_claim_window() {
    let server = RedisServer::start();
    let (holder, next) = (client(&server).await, client(&server).await);
    let guard = holder.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
    let mut hung = spawn_client(&server);
    hung.send("acquire l 60000 60000");
    queued(&**holder.store(), "l", 1).await;
    let waiting = tokio::spawn(async move { next.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 2).await;
    hung.process.pause();
    let begin = Instant::now();
    guard.release().await.unwrap();
    // The paused waiter now holds the lock, but only for the claim window.
    let refused = busy(&**holder.store(), &claim("l")).await;
    let current = refused.holder.unwrap();
    assert_eq!(
        current.asker.pid(),
        hung.process.pid().as_raw_nonzero().get().unsigned_abs()
    );
    assert_eq!(refused.queued, 1);
    assert!(refused.remaining <= ms(2000));
    let got = waiting.await.unwrap().unwrap();
    let waited = begin.elapsed();
    assert!((ms(1900)..ms(4000)).contains(&waited), "{waited:?}");
    hung.process.resume();
    queued(&**holder.store(), "l", 1).await;
    got.release().await.unwrap();
    assert!(hung.answer().starts_with("granted"));
}

/// Clause 9: malformed, duplicate and premature notifications only cause extra attempts.
#[tokio::test]
async fn spurious_notifications_do_not_grant_lock() {
    let server = RedisServer::start();
    let (holder, waiter) = (client(&server).await, client(&server).await);
    let guard = holder.acquire("l").await.unwrap();
    let waiting = tokio::spawn(async move { waiter.acquire("l").await });
    queued(&**holder.store(), "l", 1).await;
    let channel = server.command(&["PUBSUB", "CHANNELS", "distlock:wake:*"]);
    let hold = server.command(&["ZRANGE", "distlock:{l}:queue", "0", "0"]);
    for notification in [
        "",
        "garbage",
        "+",
        "\u{0}",
        &hold,
        &hold,
        &format!("{hold} +{hold}"),
        &format!("{hold}=18446744073709551615@1"), // a forged grant
    ] {
        server.command(&["PUBLISH", &channel, notification]);
    }
    sleep(ms(200)).await;
    assert!(guard.is_held() && !waiting.is_finished());
    guard.release().await.unwrap();
    drop(waiting.await.unwrap().unwrap());
}

/// The second request is granted reentrantly, ahead of another owner's request.
#[tokio::test]
async fn grant_wakes_queued_request_of_same_owner() {
    let server = RedisServer::start();
    let (one, two) = (store(&server).await, store(&server).await);
    let held = claim("l");
    granted(&*one, &held).await;
    let first = queuing("l");
    let second = again(&first);
    busy(&*one, &first).await;
    let rival = queuing("l");
    busy(&*one, &rival).await;
    let refused = busy(&*two, &second).await;
    let notified = tokio::spawn({
        let (two, second) = (two.clone(), second.clone());
        async move { two.wait(&second, &refused).await }
    });
    eventually("the waiter subscribes", async || channels(&server) == 2).await;
    sleep(ms(50)).await;
    one.release(&held).await.unwrap();
    let grant = granted(&*one, &first).await;
    timeout(PATIENCE, notified).await.unwrap().unwrap();
    let entered = granted(&*two, &second).await;
    assert_eq!((entered.token, entered.holds), (grant.token, 2));
}

#[tokio::test]
async fn waiter_polls_without_channel_permissions() {
    let server = RedisServer::start();
    let url = user(&server, &["~*", "+@all"]);
    let (holder, waiter) = (
        client_at(&url).await.build().unwrap(),
        client_at(&url).await.build().unwrap(),
    );
    let guard = holder.acquire("l").await.unwrap();
    let waiting = tokio::spawn(async move { waiter.acquire("l").await });
    queued(&**holder.store(), "l", 1).await;
    guard.release().await.unwrap();
    let begin = Instant::now();
    drop(waiting.await.unwrap().unwrap());
    assert!(begin.elapsed() < ms(5000));
}

/// The holder announces in advance that it cannot publish, so waiters poll even though they are subscribed.
#[tokio::test]
async fn waiters_poll_if_holder_cannot_publish() {
    let server = RedisServer::start();
    let url = user(&server, &["~*", "&*", "+@all", "-publish"]);
    let holder = client_at(&url).await.build().unwrap();
    let guard = holder.acquire("l").await.unwrap();
    let mut waiting = Vec::new();
    for n in 0..4 {
        // The last waiter may publish, but its predecessor cannot notify it.
        let waiter = match n {
            3 => client(&server).await,
            _ => client_at(&url).await.build().unwrap(),
        };
        waiting.push(tokio::spawn(async move {
            let guard = waiter.lock("l").wait(PATIENCE).acquire().await.unwrap();
            guard.release().await.unwrap();
        }));
        queued(&**holder.store(), "l", n + 1).await;
    }
    let begin = Instant::now();
    guard.release().await.unwrap();
    for task in waiting {
        task.await.unwrap();
    }
    // Each handover takes up to one poll interval of 500 ms.
    assert!(begin.elapsed() < ms(4000), "{:?}", begin.elapsed());
}

/// A release grants the lock to the waiter only for the claim window.
#[tokio::test]
async fn acquire_extends_handed_over_lock_to_full_ttl() {
    let server = RedisServer::start();
    let (one, two) = (store(&server).await, store(&server).await);
    let (held, waiting) = (claim("l"), queuing("l"));
    let token = granted(&*one, &held).await.token;
    let refused = busy(&*two, &waiting).await;
    let notified = tokio::spawn({
        let (two, waiting) = (two.clone(), waiting.clone());
        async move { two.wait(&waiting, &refused).await }
    });
    one.release(&held).await.unwrap();
    timeout(PATIENCE, notified).await.unwrap().unwrap();
    let left = || server.command(&["PTTL", "distlock:{l}:claim"]);
    assert!(left().parse::<u64>().unwrap() <= 2000);
    let grant = granted(&*two, &waiting).await;
    assert!(grant.token > token);
    assert_eq!((grant.ttl, grant.holds), (waiting.ttl, 1));
    assert!(left().parse::<u64>().unwrap() > 10_000);
}

#[tokio::test]
async fn skipped_waiter_regains_position_after_reconnect() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let proxied = open(&format!("redis://{}", proxy.address())).await;
    let store = store(&server).await;
    let held = claim("l");
    granted(&*store, &held).await;
    let [first, second, third] = [(); 3].map(|()| queuing("l"));
    assert_eq!(busy(&proxied, &first).await.position, Some(1));
    assert_eq!(busy(&*store, &second).await.position, Some(2));
    assert_eq!(busy(&*store, &third).await.position, Some(3));
    proxy.faults().refuse(true);
    proxy.reset_all();
    eventually("the first waiter's subscription is gone", async || {
        channels(&server) == 1
    })
    .await;
    store.release(&held).await.unwrap();
    assert_eq!(holder(&*store, "l").await, Some(second.owner));
    granted(&*store, &second).await;
    assert_eq!(busy(&*store, &third).await.position, Some(1));
    proxy.faults().heal();
    assert_eq!(busy(&proxied, &first).await.position, Some(1));
    store.release(&second).await.unwrap();
    assert_eq!(holder(&*store, "l").await, Some(first.owner));
}

/// A waiter in the same store is notified through the reply to the release. If that reply is lost or the release is
/// canceled, the waiter must retry immediately.
#[tokio::test]
async fn lost_release_reply_still_wakes_local_waiter() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let store = Arc::new(open(&format!("redis://{}", proxy.address())).await);
    // Load the script into the server's cache.
    store.release(&claim("l")).await.unwrap();
    for fault in ["dropped", "reset"] {
        let (held, waiting) = (claim("l"), queuing("l"));
        granted(&*store, &held).await;
        let refused = busy(&*store, &waiting).await;
        let notified = tokio::spawn({
            let (store, waiting) = (store.clone(), waiting.clone());
            async move { store.wait(&waiting, &refused).await }
        });
        eventually("the waiter subscribes", async || channels(&server) == 1).await;
        proxy.faults().hold_replies(true);
        let release = tokio::spawn({
            let (store, held) = (store.clone(), held.clone());
            async move { store.release(&held).await }
        });
        eventually("the lock is handed over", async || {
            server.command(&["ZCARD", "distlock:{l}:queue"]) == "0"
        })
        .await;
        match fault {
            "dropped" => release.abort(),
            _ => proxy.reset_all(),
        }
        proxy.faults().hold_replies(false);
        timeout(PATIENCE, notified).await.unwrap().unwrap();
        assert_eq!(granted(&*store, &waiting).await.holds, 1);
        store.release(&waiting).await.unwrap();
    }
}

#[tokio::test]
async fn canceled_release_wakes_only_waiters_of_its_lock() {
    let server = RedisServer::start();
    let store = store(&server).await;
    let mut waiters = Vec::new();
    for key in ["a", "b", "c"] {
        granted(&*store, &claim(key)).await;
        for waiter in [queuing(key), queuing(key)] {
            waiters.push((busy(&*store, &waiter).await, waiter));
        }
    }
    assert!(store.release(&queuing("b")).now_or_never().is_none());
    // Each waiter that wakes up costs a request.
    waiters.retain(|(busy, waiter)| store.wait(waiter, busy).now_or_never().is_some());
    let woken = waiters.iter().map(|(_, waiter)| waiter.key.as_str());
    assert_eq!(Vec::from_iter(woken), ["b", "b"]);
}
