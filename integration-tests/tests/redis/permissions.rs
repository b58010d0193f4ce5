//! ACL rules, credentials and connection names.

use std::sync::Arc;

use integration_tests::servers::redis::RedisServer;
use lock_core::{DistributedLock, Error, Finding, LockClient, Mode, Page, Release, Severity};
use lock_redis::{RedisLock, ScriptFence};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::support::*;

/// The ACL rule from docs/stores/redis.md.
const RULE: &str = "resetkeys resetchannels ~distlock:* &distlock:wake:* -@all \
    +eval +evalsha +eval_ro +evalsha_ro +time +get +set +getrange +setrange +del +exists +pexpire \
    +pttl +zadd +zcard +zpopmin +zrange +zrank +zrem +hdel +hget +hgetall +hmget +hset +hsetnx \
    +publish +subscribe +pubsub|numsub +scan +select +role +info +config|get +client|setname";

#[tokio::test]
async fn documented_acl_rule_allows_every_operation() {
    let server = RedisServer::start();
    let page = std::fs::read_to_string("../docs/stores/redis.md").unwrap();
    let page: Vec<_> = page.split_whitespace().collect();
    let mut rule: Vec<_> = RULE.split_whitespace().collect();
    assert!(page.windows(rule.len()).any(|words| words == rule));
    if !server.has_version(7, "EVAL_RO") {
        rule.retain(|word| !word.ends_with("_ro"));
    }
    let url = user(&server, &rule);
    let (holder, waiter) = (
        client_at(&url).await.build().unwrap(),
        client_at(&url).await.build().unwrap(),
    );
    for finding in holder.store().examine().await.unwrap() {
        assert!(!finding.what.contains("unknown"), "{finding}");
        assert!(finding.subject != "rights" || finding.severity == Severity::Ok);
    }
    let guard = holder.acquire("l").await.unwrap();
    guard.renew(ms(30_000)).await.unwrap();
    assert!(matches!(
        holder.try_acquire("l").await,
        Err(Error::Busy { .. })
    ));
    let waiting = tokio::spawn(async move { waiter.acquire("l").await });
    queued(&**holder.store(), "l", 1).await;
    let key = guard.ticket().key;
    let store = holder.store();
    assert!(store.request_release(&key, None, "please").await.unwrap());
    guard.release().await.unwrap();
    let guard = waiting.await.unwrap().unwrap();
    assert_eq!(
        store.list("", Page::default()).await.unwrap().locks.len(),
        1
    );
    assert!(store.force_release(&key, None).await.unwrap());
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    // Concurrent requests are batched.
    let cycle = async |n: usize| {
        let claim = claim(&format!("l {n}"));
        granted(&**store, &claim).await;
        store.release(&claim).await.unwrap()
    };
    let released = futures_util::future::join_all((0..100).map(cycle)).await;
    assert!(
        released
            .iter()
            .all(|end| *end == Release::Released { holds: 0 })
    );
    let refused = server.command(&["ACL", "LOG"]);
    // The driver sends CLIENT SETINFO, which Redis 6.2 logs without its subcommand.
    let is_setinfo = refused.contains("client|setinfo") || refused.contains("object\nclient\n");
    assert!(refused.is_empty() || is_setinfo, "{refused}");
}

/// These categories do not include TIME.
#[tokio::test]
async fn denied_command_in_script_points_to_acl_rule() {
    let server = RedisServer::start();
    let rule = "~* &* +@read +@write +@connection +@scripting +@pubsub";
    let store = open(&user(&server, &Vec::from_iter(rule.split(' ')))).await;
    let error = store
        .try_acquire(&claim("l"))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("docs/stores/redis.md"), "{error}");
}

#[tokio::test]
async fn inspect_and_list_need_only_read_permission() {
    let server = RedisServer::start();
    if !server.has_version(7, "read-only key patterns") {
        return;
    }
    let holder = client(&server).await;
    let guard = holder.acquire("l").await.unwrap();
    let reader = open(&user(&server, &["%R~*", "&*", "+@all"])).await;
    let page = reader.list("", Page::default()).await.unwrap();
    assert_eq!(page.locks[0].holder.as_ref().unwrap().owner, guard.owner());
    assert!(reader.inspect(&guard.ticket().key).await.unwrap().is_some());
    assert!(reader.try_acquire(&claim("m")).await.is_err());
}

/// An ACL rule may predate EVAL_RO.
#[tokio::test]
async fn inspect_falls_back_to_eval_without_eval_ro_permission() {
    let server = RedisServer::start();
    if !server.has_version(7, "EVAL_RO") {
        return;
    }
    let store = open(&user(
        &server,
        &["~*", "&*", "+@all", "-eval_ro", "-evalsha_ro"],
    ))
    .await;
    let held = claim("l");
    granted(&store, &held).await;
    assert!(store.inspect(&held.key).await.unwrap().is_some());
    server.command(&["CONFIG", "RESETSTAT"]);
    assert!(store.inspect(&held.key).await.unwrap().is_some());
    assert_eq!(scripts(&server), 1);
}

#[tokio::test]
async fn connections_set_client_name() {
    let server = RedisServer::start();
    let store = store(&server).await;
    granted(&*store, &claim("l")).await;
    busy(&*store, &queuing("l")).await;
    let clients = server.command(&["CLIENT", "LIST"]);
    let named = clients
        .lines()
        .filter(|client| client.contains("name=distlock "));
    assert_eq!(named.count(), 2, "{clients}"); // one for requests, one for the subscription
}

/// Redis keeps what a script wrote before an error.
#[tokio::test]
async fn denied_command_leaves_no_key_without_ttl() {
    let server = RedisServer::start();
    let holder = store(&server).await;
    let checks_all = server.has_version(7, "redis.acl_check_cmd");
    for command in [
        "del", "exists", "get", "getrange", "hdel", "hget", "hgetall", "hmget", "hset", "hsetnx",
        "pexpire", "pttl", "publish", "set", "setrange", "time", "zadd", "zcard", "zpopmin",
        "zrange", "zrank", "zrem",
    ] {
        let url = user(&server, &["~*", "&*", "+@all", &format!("-{command}")]);
        let limited = open(&url).await;
        // A missing PUBLISH only makes waiters poll.
        if command == "time" || command != "publish" && checks_all {
            let findings = limited.examine().await.unwrap();
            let names = |it: &Finding| it.what.ends_with(&format!("may not run +{command}"));
            assert!(findings.iter().any(names), "{command}: {findings:?}");
        }
        let (held, first, second) = (claim("l"), queuing("l"), queuing("l"));
        let check = |when: &str| {
            for key in server.keys("*") {
                let left: i64 = server.command(&["PTTL", &key]).parse().unwrap();
                assert!(
                    left > 0 || left == -2,
                    "{key} without {command}, after {when}"
                );
            }
        };
        granted(&*holder, &held).await;
        let _ = limited.try_acquire(&first).await;
        check("the first waiter");
        let _ = holder.try_acquire(&second).await;
        let _ = limited.try_acquire(&first).await;
        check("the second waiter");
        let _ = limited.release(&held).await;
        let _ = limited.release(&first).await;
        check("releases");
        server.command(&["FLUSHALL"]);

        let readers = [claim("l"), claim("l")];
        for reader in &readers {
            let _ = limited.try_acquire(&reader.with_mode(Mode::READ)).await;
            check("a reader");
        }
        server.command(&["FLUSHALL"]);
        granted(&*holder, &held).await;
        let _ = limited.renew_all(&[held.with_mode(Mode::READ)]).await;
        check("a downgrade");
        for reader in &readers {
            let _ = holder.try_acquire(&reader.with_mode(Mode::READ)).await;
        }
        let _ = limited.release(&readers[0].with_mode(Mode::READ)).await;
        check("a reader's release");
        server.command(&["FLUSHALL"]);
    }
}

/// Each new connection calls the provider for the current password.
#[tokio::test]
async fn credentials_provider_supports_password_rotation() {
    let server = RedisServer::start();
    let url = user(&server, &["~*", "&*", "+@all"]);
    let password = Arc::new(Mutex::new("pw"));
    let current = password.clone();
    let store = RedisLock::builder(&server.url())
        .unwrap()
        .credentials(move || {
            let password = (*current.lock()).to_owned();
            async { Ok(("app".to_owned(), password)) }
        })
        .connect()
        .await
        .unwrap();
    let client = LockClient::new(Arc::new(store));
    let guard = client.lock("l").ttl(ms(3000)).acquire().await.unwrap();
    server.command(&["ACL", "SETUSER", "app", "resetpass", ">new"]);
    server.command(&["CLIENT", "KILL", "USER", "app"]);
    let refused = client.inspect("l").await.unwrap_err();
    assert!(refused.is_retryable(), "{refused}");
    *password.lock() = "new";
    sleep(ms(4000)).await; // longer than its lease
    assert!(guard.is_held());
    guard.release().await.unwrap();
    let error = RedisLock::connect(&url).await.unwrap_err();
    assert!(error.to_string().contains("password"), "{error}");
}

/// Lua's `unpack` is limited to 8,000 values.
#[tokio::test]
async fn script_fence_accepts_arguments_beyond_unpack_limit() {
    let server = RedisServer::start();
    let client = client(&server).await;
    let guard = client.acquire("l").await.unwrap();
    let redis = lock_redis::redis::Client::open(server.url()).unwrap();
    let mut connection = redis.get_multiplexed_async_connection().await.unwrap();
    let numbers: Vec<_> = (0..20_000).collect();
    let count = ScriptFence::new("return { #KEYS, #ARGV, ARGV[1], ARGV[#ARGV] }");
    let counted: Vec<usize> = count
        .run(
            &mut connection,
            "fence",
            &guard.ticket(),
            &numbers,
            &numbers,
        )
        .await
        .unwrap();
    assert_eq!(counted, [20_000, 20_000, 0, 19_999]);
}
