//! Errors and futures work with anyhow, thiserror and axum.

#![allow(clippy::unwrap_used)]

use axum::{Router, extract::State, http::StatusCode, routing::post};
use distlock::{Error, LockClient, StoreError, Wait};

struct NotDebug;

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Lock(#[from] Error),
}

#[tokio::test]
async fn error_converts_to_anyhow_and_thiserror_in_spawned_task() {
    async fn with_anyhow(locks: LockClient) -> anyhow::Result<usize> {
        let name = String::from("borrowed");
        let NotDebug = locks.lock("k").run(async |_| NotDebug).await?;
        Ok(locks.lock("k").with(async |_| name.as_str()).await?.len())
    }
    async fn with_thiserror(locks: LockClient) -> Result<u8, AppError> {
        let one = locks.lock("k").with_spawned(|_| async { 1 }).await?;
        Ok(one + locks.lock_all(["a", "b"]).with(async |_| 2).await?)
    }
    let locks = distlock::connect("memory:").await.unwrap();
    assert_eq!(
        tokio::spawn(with_anyhow(locks.clone()))
            .await
            .unwrap()
            .unwrap(),
        8
    );
    assert_eq!(
        tokio::spawn(with_thiserror(locks)).await.unwrap().unwrap(),
        3
    );
}

#[tokio::test]
async fn busy_error_downcasts_from_anyhow_in_handler() {
    async fn sell(locks: &LockClient) -> anyhow::Result<()> {
        Ok(locks.lock("k").wait(Wait::No).with(async |_| ()).await?)
    }
    async fn buy(State(locks): State<LockClient>) -> StatusCode {
        match sell(&locks).await {
            Ok(()) => StatusCode::OK,
            Err(error) if error.downcast_ref().is_some_and(Error::is_retryable) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
    let locks = distlock::connect("memory:").await.unwrap();
    let _: Router = Router::new()
        .route("/", post(buy))
        .with_state(locks.clone());
    let _held = locks.acquire("k").await.unwrap();
    assert_eq!(buy(State(locks)).await, StatusCode::SERVICE_UNAVAILABLE);
}

#[test]
fn anyhow_prints_each_cause_once_and_store_error_keeps_all() {
    for (cause, printed) in [
        (
            "reset by peer",
            "cannot connect: no connection: reset by peer",
        ),
        ("no connection", "cannot connect: no connection"),
    ] {
        let error = anyhow::Error::from(Error::Store {
            operation: "connect",
            key: None,
            source: StoreError::transient("no connection").with_source(cause),
        });
        assert_eq!(format!("{error:#}"), printed);
        let store_error = error.downcast_ref().and_then(Error::store_error).unwrap();
        let source = std::error::Error::source(store_error).unwrap();
        assert_eq!(source.to_string(), cause);
    }
}
