//! Code that the stores of this workspace share. It may change with every release, so other stores must not use it.
//!
//! Each directory solves one problem: `connection/` keeps connections alive, `batching/` combines requests, `rows/` decides
//! on a lock that is stored as a row, and `settings/` reads URLs. The client uses none of this.

mod batching;
pub mod connection;
pub mod instruments;
mod rows;
mod settings;
mod text;

pub use batching::*;
pub use connection::{Rotation, certificates, tls};
pub use rows::*;
pub use settings::*;
pub use text::{end_of_prefix, version_numbers};

pub use crate::host::{Boxed, Elapsed, timeout};
#[cfg(feature = "simulation")]
pub use crate::host::{Host, enter as enter_host};
pub use crate::store::renewals::{RenewByMode, only};
pub use crate::timing::{CLAIM_WINDOW, backoff, jitter};

/// Returns user and password for a new connection.
pub type Credentials =
    std::sync::Arc<dyn Fn() -> Boxed<Result<(String, String), crate::StoreError>> + Send + Sync>;
