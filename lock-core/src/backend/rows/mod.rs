//! The state of a lock as a store has read it, the decisions on that state, and writing them back.
//!
//! A store that cannot run distlock's rules on its server loads a lock's row, decides in the client, and writes the row
//! back unless it has changed. Read `state.rs` first for the decisions, and then `engine.rs` for that loop.

mod engine;
mod grant;
mod group;
mod membership;
mod modes;
mod queue;
mod state;
mod sweep;

pub use engine::{FRONT, Focus, RowEngine, Rows, Sent, Tried, Update, Written, outcome_unknown};
pub use grant::change_grant;
pub use group::{Group, GroupMember, fits, larger, next, shared_asker, sole_member};
pub use membership::Membership;
pub use modes::{Modes, may_be_upgrade};
pub use queue::{Capacity, Queue, QueueUpdate, RequestId, request_id};
pub use state::{
    Change, GroupRecord, LockState, Outcome, Permits, Queued, millis, moment, permits,
};
pub use sweep::{SweepRound, SweepSchedule};
