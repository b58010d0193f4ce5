//! Server-wide settings that sessions inherit.

use std::sync::Arc;

use integration_tests::{claims::again, servers::postgres::PostgresServer};
use lock_core::{DistributedLock, Mode, Page, Release, Renewal};
use lock_postgres::{Pooler, SchemaMode};

use crate::support::{Fixture, claim_for, grant_of, join, key, queuing_for, refusal_of};

#[tokio::test]
async fn works_with_unusual_session_defaults() {
    let server = Arc::new(PostgresServer::with(&[
        "array_nulls=off",
        "backslash_quote=off",
        "bytea_output=escape",
        "DateStyle=German,DMY",
        "default_transaction_deferrable=on",
        "default_transaction_isolation=serializable",
        "extra_float_digits=-15",
        "IntervalStyle=sql_standard",
        "plpgsql.variable_conflict=use_variable",
        "quote_all_identifiers=on",
        "TimeZone=Pacific/Chatham",
        "transform_null_equals=on",
    ]));
    for pooler in [Pooler::None, Pooler::Transaction] {
        let fixture = Fixture::on(server.clone());
        fixture.builder().pooler(pooler).connect().await.unwrap();
        let builder = fixture.builder().schema_mode(SchemaMode::Check);
        let store = builder.pooler(pooler).connect().await.unwrap();
        let readers = [(); 2].map(|()| claim_for("it's \\", 600_000));
        let name = readers[0].key.as_str();
        let token = join(&store, &readers[0], Mode::READ).await.token;
        assert_eq!(join(&store, &readers[1], Mode::READ).await.token, token);
        let writer = queuing_for(name, 600_000);
        let busy = refusal_of(store.try_acquire(&writer).await.unwrap());
        assert_eq!(busy.position, Some(1));
        assert!((500..=600).contains(&busy.remaining.as_secs()), "{busy:?}");
        for reader in readers.clone() {
            let renewal = store.renew_all(&[reader.with_mode(Mode::READ)]).await;
            assert!(matches!(
                renewal[0],
                Ok(Renewal::Renewed { grant: Some(_), .. })
            ));
            let released = store.release(&reader.with_mode(Mode::READ)).await.unwrap();
            assert_eq!(released, Release::Released { holds: 0 });
        }
        assert!(grant_of(store.try_acquire(&writer).await.unwrap()).token > token);
        let reentrant = store.try_acquire(&again(&writer)).await.unwrap();
        assert_eq!(grant_of(reentrant).holds, 2);
        let listed = store.list("it", Page::default()).await.unwrap();
        assert_eq!(listed.locks.len(), 1);
        assert!(store.force_release(&key(name), None).await.unwrap());
    }
}
