//! Measures the stores of distlock side by side, next to a baseline (the bare store) and to other libraries.
//!
//! A [`Contender`] opens [`Locks`] on a [`Target`], and the scenarios measure what these locks cost. Each
//! round measures every contender, so that a slow minute of the machine affects all of them. The result is a
//! [`Report`]: records for scripts, and a page and tables for humans.
//!
//! Two programs use it: `distlock bench`, and the crate `peers`, which adds other libraries and
//! starts private servers.
//!
//! | module | what it is |
//! | --- | --- |
//! | `contender`, `ours`, `floor` | what is measured: other libraries, distlock, the baseline |
//! | `probe` | asks a store for its version and the number of its requests |
//! | `scenario` | what the benchmark does with the locks |
//! | `relay` | adds a delay to each round trip |
//! | `awake` | keeps idle processors awake |
//! | `clock`, `statistics` | times, medians and percentiles |
//! | `worker`, `serve` | run a contender in another process: the caller's side, and the process |
//! | `record`, `report` | the results |

mod args;
mod awake;
mod bench;
mod clock;
mod contender;
mod error;
mod floor;
mod ours;
mod plan;
mod probe;
mod record;
mod relay;
mod report;
mod scenario;
mod serve;
mod statistics;
mod worker;

pub use args::Args;
pub use bench::{Bench, Outcome, Outputs};
pub use contender::{Contender, Features, Held, Kind, Locks, Roster, Target};
pub use error::{Error, Result};
pub use ours::ours;
pub use plan::{Plan, Sale, Scenario};
pub use record::{Metric, Record};
pub use report::{Distribution, FeatureRow, Gap, Report};
pub use serve::serve;
pub use statistics::{median, percentile};
pub use worker::WORKER;
