//! `server_changed` reports a connection that has closed.

use std::sync::Arc;

use futures_util::poll;
use integration_tests::{claims::PATIENCE, proxy::Proxy, servers::postgres::PostgresServer};
use lock_core::DistributedLock;
use tokio::time::timeout;

use crate::support::{Fixture, claim_for, grant_of};

#[tokio::test]
async fn server_changed_reports_closed_idle_connection_of_dedicated_handle() {
    let mut server = PostgresServer::start();
    let store = lock_postgres::PostgresLock::connect(&server.url()).await;
    let store = Arc::new(store.unwrap());
    let dedicated = store.dedicated().await.unwrap();
    let held = claim_for("k", 600_000);
    grant_of(store.try_acquire(&held).await.unwrap());
    for crashes in [false, true] {
        let _ = dedicated.renew(&held).await.unwrap();
        let mut waits = [(); 3].map(|()| store.server_changed());
        for changed in &mut waits {
            assert!(poll!(changed).is_pending());
        }
        let [dropped, first, second] = waits;
        drop(dropped);
        if crashes {
            server.kill();
        } else {
            let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                WHERE application_name = 'distlock'";
            server.sql(terminate).await;
        }
        timeout(PATIENCE, first).await.unwrap();
        assert!(poll!(second).is_ready());
    }
}

#[tokio::test]
async fn server_changed_reports_resent_request_but_not_own_close() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let url = format!("postgres://postgres@{}/postgres", proxy.address());
    let store = fixture.builder_at(&url).connect().await.unwrap();
    let mut changed = store.server_changed();
    assert!(poll!(&mut changed).is_pending());

    let (refused, closed) = (store.dedicated().await, store.dedicated().await);
    let (refused, closed) = (refused.unwrap(), closed.unwrap());
    let held = claim_for("k", 600_000);
    grant_of(closed.try_acquire(&held).await.unwrap());
    closed.close().await.unwrap();
    proxy.faults().refuse(true);
    refused.renew(&held).await.unwrap_err();
    proxy.faults().refuse(false);
    let _ = store.renew(&held).await.unwrap();
    assert!(poll!(&mut changed).is_pending());

    proxy.faults().lose_reply(1);
    grant_of(store.try_acquire(&held).await.unwrap());
    assert!(poll!(changed).is_ready());
}
