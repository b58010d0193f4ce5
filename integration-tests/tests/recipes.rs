//! The leader of docs/recipes.md where leading ends at once, and where the store refuses for a while. The
//! function stands here as it stands there.

#![allow(clippy::unwrap_used)]

use std::{
    sync::atomic::{AtomicU32, Ordering::SeqCst},
    time::{Duration, Instant},
};

use distlock::{Error, LockClient, Wait};
use integration_tests::servers::{etcd::EtcdCluster, postgres::PostgresServer, redis::RedisServer};

async fn lead_whenever_possible(locks: &LockClient) {
    while !locks.is_draining() {
        // `lead` is canceled if the lock is lost; this instance then rejoins the queue.
        let term = locks.lock("leader").wait(Wait::Forever).run(async |guard| {
            tokio::select! {
                () = lead() => {}
                () = guard.draining() => {}
            }
        });
        if let Err(error) = term.await {
            eprintln!("not the leader: {error}");
        }
        // Avoid spinning if `lead` returns immediately or the store rejects requests.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[test]
fn the_page_has_this_function() {
    let function = |text: &str| {
        let begin = "\nasync fn lead_whenever_possible(";
        let (_, rest) = text.split_once(begin).unwrap();
        rest.split_once("\n}\n").unwrap().0.to_owned()
    };
    let page = include_str!("../../docs/recipes.md");
    assert_eq!(function(page), function(include_str!("recipes.rs")));
}

static TERMS: AtomicU32 = AtomicU32::new(0);

/// It ends at once.
async fn lead() {
    TERMS.fetch_add(1, SeqCst);
}

#[tokio::test]
async fn a_leader_goes_on_when_the_store_has_refused() {
    let server = RedisServer::start();
    let locks = distlock::connect(&server.url()).await.unwrap();
    let until_it_leads = async || {
        let (begin, before) = (Instant::now(), TERMS.load(SeqCst));
        while TERMS.load(SeqCst) == before {
            assert!(begin.elapsed() < Duration::from_secs(60), "nobody leads");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let begin = Instant::now();
    let change = async {
        until_it_leads().await;
        let mut admin = redis::Client::open(server.url())
            .unwrap()
            .get_connection()
            .unwrap();
        let mut send = |command: &str| {
            let mut parts = command.split(' ');
            let mut request = redis::cmd(parts.next().unwrap());
            for part in parts {
                request.arg(part);
            }
            request.exec(&mut admin).unwrap();
        };
        send("CONFIG SET requirepass new");
        send("CLIENT KILL TYPE normal");
        tokio::time::sleep(Duration::from_secs(2)).await;
        send("CONFIG SET requirepass ");
        until_it_leads().await;
    };
    tokio::select! {
        () = lead_whenever_possible(&locks) => {}
        () = change => {}
    }
    let most = begin.elapsed().as_secs() + 1;
    assert!(
        u64::from(TERMS.load(SeqCst)) <= most,
        "it is busy with nothing"
    );
}

/// Tests of applications pause tokio's time, which then runs ahead of a server that answers.
#[tokio::test(start_paused = true)]
async fn a_server_has_its_time_where_tokio_has_none() {
    let folder = tempfile::tempdir().unwrap();
    let file = format!("sqlite://{}/locks.db", folder.path().display());
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    let etcd = EtcdCluster::one();
    for url in [file, redis.url(), postgres.url(), etcd.url()] {
        let locks = distlock::connect(&url).await.unwrap();
        let guard = locks.acquire("k").await.unwrap();
        let busy = locks.try_acquire("k").await;
        assert!(matches!(busy, Err(Error::Busy { .. })), "{url}: {busy:?}");
        guard.release().await.unwrap();
    }
}
