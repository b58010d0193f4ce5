//! Tries a lock that no application uses.

use distlock::{Error, LockClient, LockKey, OwnerId};

/// Returns why the store currently grants no locks, if so. It tries an unused lock.
pub(crate) async fn refusal(client: &LockClient) -> Option<String> {
    let taken = async { client.try_acquire(own_key()?).await?.release().await };
    let error = taken.await.err()?;
    // Without the name of that lock.
    Some(match error.store_error() {
        Some(error) => error.to_string(),
        None => error.to_string(),
    })
}

/// A random name, so that the probe blocks no application.
pub(crate) fn own_key() -> Result<LockKey, Error> {
    Ok(LockKey::new(format!(
        "distlock-doctor-{}",
        OwnerId::random()
    ))?)
}
