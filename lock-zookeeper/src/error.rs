//! ZooKeeper's errors as errors of the contract.

use std::error::Error as _;

use lock_core::{StoreError, StoreErrorKind};
use zookeeper_client::Error;

/// The error of a failed request, with its kind.
pub(crate) fn store_error(error: Error) -> StoreError {
    let kind = match error {
        Error::NoAuth | Error::InvalidAcl | Error::BadArguments(_) => StoreErrorKind::Permanent,
        Error::Unimplemented => StoreErrorKind::NotSupported,
        // Connections, sessions, elections and quotas: all of them may pass.
        _ => StoreErrorKind::Transient,
    };
    let hint = match error {
        Error::NoAuth => "; the locks belong to another user, or one with another password",
        Error::AuthFailed => "; it refuses the user or the password, or demands them",
        Error::InvalidAcl => {
            "; it does not know the user: for SASL it needs the setting \
             authProvider.sasl=org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
        }
        _ => "",
    };
    StoreError::new(kind, format!("ZooKeeper: {error}{hint}")).with_source(error)
}

/// Converts the error of opening a session.
///
/// Only here is a rejected login permanent. An open session reconnects with its original password
/// (`send_sasl` in zookeeper-client), and if that has rotated, the next session may succeed.
pub(crate) fn connect_error(error: Error) -> StoreError {
    match error {
        Error::AuthFailed => {
            StoreError::permanent(store_error(error).to_string()).with_source(Error::AuthFailed)
        }
        _ => store_error(error),
    }
}

/// Runs an idempotent operation, and again whenever its connection breaks. The client holds new requests back until
/// it has reconnected; the caller sets the time limit.
pub(crate) async fn repeat_if_disconnected<T, F>(
    mut operation: impl FnMut() -> F,
) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    loop {
        match operation().await {
            Err(error) if is_disconnection(&error) => {}
            outcome => return outcome,
        }
    }
}

/// The client reports I/O errors and silent connections as `Custom` (`serve_session` in its source).
pub(crate) fn is_disconnection(error: &StoreError) -> bool {
    let source = error.source().and_then(|source| source.downcast_ref());
    matches!(source, Some(Error::ConnectionLoss | Error::Custom(_)))
}
