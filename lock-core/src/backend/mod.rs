//! Code that the stores of this workspace share. It may change with every release, so other stores must not use it.
//!
//! Each directory solves one problem: `connection/` keeps connections alive, `batching/` combines requests, `rows/` decides
//! on a lock that is stored as a row, `settings/` reads URLs and `instruments/` counts events. Read `adapter.rs` first: it
//! turns a store's three operations into the public trait.

mod adapter;
mod batching;
pub mod connection;
pub mod instruments;
mod rows;
mod settings;
mod text;
mod time;

pub use batching::*;
pub use connection::{Rotation, certificates, tls};
pub use rows::*;
pub use settings::*;
pub use text::{end_of_prefix, version_numbers};
pub use time::{backoff, jitter};

pub use crate::host::{Elapsed, timeout};
#[cfg(feature = "simulation")]
pub use crate::host::{Host, enter as enter_host};
pub use crate::store::operations::{Holds, Operations, RenewalResult, Renewed};

/// A future that is compiled only in the crate that creates it. An `async fn` is compiled again in each crate
/// that awaits it, with everything that it awaits.
pub type Boxed<T> = std::pin::Pin<Box<dyn Future<Output = T> + Send>>;

/// Returns user and password for a new connection.
pub type Credentials =
    std::sync::Arc<dyn Fn() -> Boxed<Result<(String, String), crate::StoreError>> + Send + Sync>;

/// How long the first waiter has to claim a lock that became free, before the next one may.
pub const CLAIM_WINDOW: std::time::Duration = std::time::Duration::from_secs(2);

/// The longest outage after which the client still removes canceled waiters from the store's queue, and checks a held
/// lock for the effect of an abandoned attempt.
pub(crate) const MAX_OUTAGE: std::time::Duration = std::time::Duration::from_secs(600);
