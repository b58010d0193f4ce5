//! Contention for one lock must not fail requests, either directly or behind PgBouncer.

use std::sync::Arc;

use futures_util::future::join_all;
use integration_tests::{proxy::Proxy, servers::pgbouncer::PgBouncer};
use lock_core::{Attempt, DistributedLock, LockClient, Mode, Release, Renewal};

use crate::support::{Fixture, claim_for, grant_of, key, ms, queuing_for, refusal_of, secs, until};

/// Drops the reply to each step of a request in turn, as if the client's process were paused there.
#[tokio::test]
async fn stalled_client_behind_pooler_does_not_block_others() {
    let fixture = Fixture::shared();
    let pooler = PgBouncer::start(&fixture.server);
    let store = fixture.builder_at(&pooler.url()).connect().await.unwrap();
    for mode in [Mode::Exclusive, Mode::READ] {
        for step in 1.. {
            let proxy = Proxy::start(format!("127.0.0.1:{}", pooler.port()));
            let proxy = proxy.await.unwrap();
            let url = format!("postgres://postgres@{}/postgres", proxy.address());
            let stalled = fixture.builder_at(&url).operation_timeout(secs(600));
            let stalled = stalled.connect().await.unwrap();
            let name = format!("{mode:?} {step}");
            let (first, second) = (claim_for(&name, 600_000), queuing_for(&name, 600_000));
            let _ = store.try_acquire(&first.with_mode(mode)).await.unwrap();

            proxy.faults().swallow_reply(step);
            let request = second.with_mode(mode);
            tokio::select! {
                biased;
                () = until(secs(60), async || proxy.faults().swallowed() > 0) => {}
                answer = stalled.try_acquire(&request) => {
                    if proxy.faults().swallowed() == 0 {
                        let _ = answer.unwrap();
                        break;
                    }
                }
            }
            let released = store.release(&first.with_mode(Mode::READ)).await;
            assert_eq!(released.unwrap(), Release::Released { holds: 0 }, "{name}");
        }
    }
}

/// Makes every write of a lock's row as slow as a commit with a distant standby, so that the row is always locked.
async fn slow_down(fixture: &Fixture) {
    fixture.store().await;
    let (schema, lock) = (&fixture.schema, fixture.table("lock"));
    let sql = format!(
        "CREATE FUNCTION \"{schema}\".slow() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN PERFORM pg_sleep(0.04); RETURN NEW; END $$;
         CREATE TRIGGER slow BEFORE UPDATE ON {lock} FOR EACH ROW EXECUTE FUNCTION \"{schema}\".slow()"
    );
    fixture.server.sql(&sql).await;
}

/// Clients continuously join and leave the queue while the holder renews, and then the holder releases.
async fn assert_contended_requests_succeed(fixture: &Fixture, url: &str) {
    slow_down(fixture).await;
    let open = async || {
        let builder = fixture.builder_at(url).operation_timeout(secs(60));
        builder.connect().await.unwrap()
    };
    let (holder, held) = (open().await, claim_for("k", 600_000));
    grant_of(holder.try_acquire(&held).await.unwrap());
    let stores = join_all((0..6).map(|_| open())).await;
    let waiters = stores.iter().map(async |store| {
        for _ in 0..6 {
            let waiter = queuing_for("k", 600_000);
            refusal_of(store.try_acquire(&waiter).await.unwrap());
            store.release(&waiter).await.unwrap();
        }
    });
    let renewals = async {
        for _ in 0..6 {
            let _ = holder.renew(&held).await.unwrap();
        }
    };
    tokio::join!(join_all(waiters), renewals);
    let released = holder.release(&held).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
}

#[tokio::test]
async fn contended_row_fails_no_request() {
    let fixture = Fixture::shared();
    assert_contended_requests_succeed(&fixture, &fixture.server.url()).await;
}

#[tokio::test]
async fn contended_row_fails_no_request_behind_pooler() {
    let fixture = Fixture::shared();
    let pooler = PgBouncer::start(&fixture.server);
    assert_contended_requests_succeed(&fixture, &pooler.url()).await;
}

/// A nearby reader changes the row many times during each round trip of the distant reader.
#[tokio::test]
async fn distant_reader_acquires_renews_and_releases_in_busy_group() {
    let fixture = Fixture::shared();
    let pooler = PgBouncer::start(&fixture.server);
    for port in [fixture.server.port(), pooler.port()] {
        let proxy = Proxy::start(format!("127.0.0.1:{port}")).await.unwrap();
        let url = format!("postgres://postgres@{}/postgres", proxy.address());
        let distant = fixture.builder_at(&url).operation_timeout(secs(20));
        let (distant, near) = (distant.connect().await.unwrap(), fixture.store().await);
        let first = claim_for("k", 600_000);
        let _ = near
            .try_acquire(&first.with_mode(Mode::READ))
            .await
            .unwrap();
        proxy.faults().delay_replies(ms(100));
        let renewals = async {
            loop {
                let renewed = near.renew_all(&[first.with_mode(Mode::READ)]).await;
                assert!(matches!(
                    renewed[0],
                    Ok(Renewal::Renewed { grant: Some(_), .. })
                ));
            }
        };
        let cycle = async {
            let reader = claim_for("k", 600_000);
            let attempt = distant.try_acquire(&reader.with_mode(Mode::READ)).await;
            assert!(matches!(attempt.unwrap(), Attempt::Granted(_)));
            let renewed = distant.renew_all(&[reader.with_mode(Mode::READ)]).await;
            assert!(matches!(
                renewed[0],
                Ok(Renewal::Renewed { grant: Some(_), .. })
            ));
            distant
                .release(&reader.with_mode(Mode::READ))
                .await
                .unwrap()
        };
        tokio::select! {
            () = renewals => {}
            released = cycle => assert_eq!(released, Release::Released { holds: 0 }),
        }
        let members = near.inspect_group(&first.key).await.unwrap().members;
        assert_eq!(members.len(), 1);
        near.release(&first.with_mode(Mode::READ)).await.unwrap();
    }
}

/// Behind a pooler, values are part of the statement's text.
#[tokio::test]
async fn values_are_escaped_behind_pooler() {
    let fixture = Fixture::shared();
    let pooler = PgBouncer::start(&fixture.server);
    let store = fixture.builder_at(&pooler.url()).connect().await.unwrap();
    let (pooled, direct) = (LockClient::new(Arc::new(store)), fixture.client().await);
    for text in ["it's", r"a\", r"\'", "$1 $$", "{\"a\",NULL}", "NULL", "ä🔒"] {
        for acquire in [pooled.write(text), pooled.read(text)] {
            let guard = acquire.label(text).await.unwrap();
            assert!(pooled.request_release(text, text).await.unwrap());
            for client in [&pooled, &direct] {
                let members = client.inspect_group(key(text)).await.unwrap().members;
                assert_eq!(members[0].asker.label(), Some(text));
            }
            guard.renew(secs(30)).await.unwrap();
            assert_eq!(guard.release_requested(), Some(text));
            guard.release().await.unwrap();
        }
    }
}
