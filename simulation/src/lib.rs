//! Runs real lock clients on one thread in virtual time, so that a seed replays a race exactly.
//!
//! * A [`Scenario`] is a random workload under random faults, with checks of the guarantees. `make simulate` runs
//!   many of them. A seed is valid for one commit only, so turn each failure into a scripted test.
//! * A scripted test calls [`run`], starts a [`Server`] and perhaps more [`Process`]es, and chooses each [`Fault`].

mod batch;
mod check;
mod executor;
mod faults;
mod fleet;
pub mod load;
mod moves;
mod plan;
mod process;
pub mod random;
mod record;
mod scenario;
mod store;
mod workload;

use std::time::Duration;

pub use batch::Batch;
pub use check::exemptions::{EXEMPTIONS, Exemption, Limit};
pub use executor::{Sleep, now, run, simulate, sleep, sleep_until, timeout};

pub use plan::Topology;
pub use process::{Drift, Join, Process};
pub use record::Record;
pub use scenario::{Scenario, Wrapper};
pub use store::{Engine, Fault, Operation, Request, Server};

/// One millisecond.
pub const MS: Duration = Duration::from_millis(1);
/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
