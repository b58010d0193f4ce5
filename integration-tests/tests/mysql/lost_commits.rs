//! The server loses its latest commits between a load and the write that relies on it.

use integration_tests::{
    claims::{again, claim_for, granted, with_ttl},
    gate::Stop,
    proxy::Proxy,
    servers::mysql::MySqlServer,
};
use lock_core::{DistributedLock, Mode, Renewal};

use crate::support::{Fixture, builder, join};

const MINUTE: u64 = 60_000;

/// The messages of an attempt up to its write: a request and a reply for the shortcut and for the load.
const MESSAGES: u32 = 5;

/// Runs `call`, and `meanwhile` once `passing` of its messages have passed the proxy.
async fn interrupted<T>(
    proxy: &Proxy,
    passing: u32,
    call: impl Future<Output = T>,
    meanwhile: impl Future<Output = ()>,
) -> T {
    let gate = proxy.faults().gate();
    gate.close_after(passing, Stop::Hold);
    let meanwhile = async {
        gate.closed().await;
        meanwhile.await;
        gate.open().await;
    };
    tokio::join!(call, meanwhile).0
}

/// A renewal adds 1 to the version, so the one after a lost renewal repeats it.
#[tokio::test]
async fn shared_attempt_keeps_lease_renewed_after_lost_renewal() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let url = format!("mysql://admin@{}/test", proxy.address());
    let far = fixture.builder_at(&url).connect().await.unwrap();
    let near = fixture.store().await;
    for passing in 0..MESSAGES {
        let name = format!("k{passing}");
        let (first, second) = (claim_for(&name, MINUTE), claim_for(&name, MINUTE));
        join(&near, &first).await;
        let meanwhile = async {
            let undo = format!("UPDATE PREFIX_lock SET version=version-1 WHERE name='{name}'");
            fixture.sql(&undo).await;
            let longer = with_ttl(first.with_mode(Mode::READ), 60 * MINUTE);
            let renewal = near.renew_all(&[longer]).await;
            assert!(matches!(
                renewal[0],
                Ok(Renewal::Renewed { grant: Some(_), .. })
            ));
        };
        interrupted(&proxy, passing, join(&far, &second), meanwhile).await;
        let members = near.inspect_group(&first.key).await.unwrap().members;
        let remaining = members[0].remaining;
        assert!(remaining.as_secs() > 30 * 60, "{passing}: {remaining:?}");
    }
}

/// Restoring the row under another server ID imitates a failover behind a proxy that keeps its connections.
#[tokio::test]
async fn token_of_attempt_in_flight_exceeds_that_of_lost_grant() {
    let server = MySqlServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let url = format!("mysql://admin@{}/test", proxy.address());
    let far = builder(&url).connect().await.unwrap();
    let near = builder(&server.url()).connect().await.unwrap();
    for passing in 0..MESSAGES {
        let reader = claim_for(&format!("k{passing}"), MINUTE);
        join(&near, &reader).await;
        let mut lost = None;
        let failover = async {
            let replicate = "CREATE TABLE replica SELECT * FROM distlock_lock";
            server.sql(replicate).await;
            lost = Some(granted(&near, &again(&reader)).await.token);
            let promote = format!(
                "REPLACE INTO distlock_lock SELECT * FROM replica; DROP TABLE replica; SET GLOBAL server_id = 10{passing}"
            );
            server.sql(&promote).await;
        };
        let writer = again(&reader);
        let grant = interrupted(&proxy, passing, granted(&far, &writer), failover).await;
        assert!(Some(grant.token) > lost, "{passing}: {grant:?}, {lost:?}");
    }
}
