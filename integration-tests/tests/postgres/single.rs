//! A request that is sent alone.

use lock_core::{DistributedLock, Release};

use crate::support::{Place, claim, granted};

/// Has the function for batches fail.
async fn break_function(place: &Place) {
    let sql = format!(
        "DO $do$ BEGIN
            EXECUTE replace(pg_get_functiondef('\"{}\".distlock_run_v2'::regproc),
                E'\\nBEGIN\\n', E'\\nBEGIN\\n RAISE EXCEPTION ''the function was called'';\\n');
         END $do$",
        place.schema
    );
    place.server.sql(&sql).await;
}

/// Only what is not simple needs the function.
#[tokio::test]
async fn a_free_lock_is_acquired_and_released_without_the_function() {
    let place = Place::shared();
    let store = place.store().await;
    let mut last = None;
    // A new connection calls the function at first, since preparing the other statements takes time.
    for _ in 0..20 {
        let first = claim("k", 30_000);
        last = Some(granted(store.try_acquire(&first).await.unwrap()).token);
        store.release(&first).await.unwrap();
    }
    break_function(&place).await;

    for _ in 0..3 {
        let next = claim("k", 30_000);
        let token = granted(store.try_acquire(&next).await.unwrap()).token;
        assert!(last < Some(token));
        last = Some(token);
        let released = store.release(&next).await.unwrap();
        assert_eq!(released, Release::Released { holds: 0 });
    }

    let holder = claim("k", 30_000);
    granted(store.try_acquire(&holder).await.unwrap());
    let other = claim("k", 30_000);
    let refused = [
        store.try_acquire(&other).await.map(drop), // held by somebody else
        store.try_acquire(&holder).await.map(drop), // held already
        store.try_acquire(&claim("new", 30_000)).await.map(drop), // no row
        store.release(&other).await.map(drop),     // not the holder
    ];
    for (n, answer) in refused.into_iter().enumerate() {
        let error = answer.unwrap_err();
        assert!(
            error.to_string().contains("function was called"),
            "{n}: {error}"
        );
    }
    store.release(&holder).await.unwrap();
}
