//! What the stores of this workspace share. It may change with every release, so other stores must not
//! use it.

mod adapter;
mod batcher;
pub mod certificates;
pub mod config;
pub mod connection;
mod grant;
mod group;
mod key_batcher;
mod modes;
pub mod parameter;
mod queue;
mod rotation;
mod rows;
pub mod security;
mod setting;
mod state;
mod sweep;
mod text;
mod time;
pub mod tls;
pub mod url;

pub use batcher::{Batcher, QueuedRequest, Transport};
pub use grant::change_grant;
pub use group::{Group, GroupMember, fits, larger, next, shared_asker, sole_member};
pub use key_batcher::KeyBatcher;
pub use modes::{Modes, may_be_upgrade};
pub use queue::{Capacity, Queue, QueueUpdate, RequestId, request_id};
pub use rotation::Rotation;
pub use rows::{FRONT, Focus, RowEngine, Rows, Sent, Tried, Update, Written, outcome_unknown};
pub use setting::{DEFAULT_PREFIX, NameRule, Setting};
pub use state::{
    Change, GroupRecord, LockState, Outcome, Permits, Queued, millis, moment, permits,
};
pub use sweep::{SweepRound, SweepSchedule};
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

/// How long a store may be out of reach, so that the waiters that have given up meanwhile still leave its queue.
pub(crate) const MAX_OUTAGE: std::time::Duration = std::time::Duration::from_secs(600);
