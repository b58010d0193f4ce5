//! The core of [distlock](https://docs.rs/distlock): the lock client, and the trait that every
//! store implements.
//!
//! Applications normally depend on `distlock`, which re-exports these types and adds the stores.
//!
//! * To acquire locks, start with [`LockClient`]. [`Acquire`] configures one acquisition,
//!   [`LockGuard`] represents a held lock, and [`Owner`] makes locks reentrant.
//! * To test code that uses locks, use [`MemoryLock`], an in-memory store, or [`testing`].
//! * To add a store, implement [`DistributedLock`] with the types in [`store`](mod@store), and run
//!   the `conformance` suite.

// docs.rs shows which feature an item needs; that takes a nightly compiler.
#![cfg_attr(docsrs, feature(doc_cfg))]

mod acquire;
mod admission;
mod answer;
#[doc(hidden)]
pub mod backend;
mod builder;
mod capabilities;
mod claim;
mod client;
mod clock;
mod compete;
#[cfg(feature = "conformance")]
pub mod conformance;
mod decorator;
mod error;
mod fallible;
mod fence;
mod finding;
mod guard;
mod handoff;
mod held;
mod id;
mod info;
mod key;
mod lease;
mod lost;
mod majority;
mod memory;
mod metrics;
mod millis;
mod mode;
mod once;
mod options;
mod owner;
mod pending;
mod random_ids;
mod reentry;
mod run;
mod several;
mod sharing;
mod shutdown;
pub mod store;
pub mod testing;
mod ticket;
mod token;
mod ttl;
mod verbs;
mod wait;
mod watchdog;

/// The atomics of `lease.rs`; `tests/lease.rs` replaces them with loom's.
mod atomic {
    pub(crate) use std::sync::atomic::{AtomicU64, Ordering};
}

pub use acquire::Acquire;
pub use answer::{Busy, Holder};
pub use builder::LockClientBuilder;
pub use capabilities::{Capabilities, Durability, Fairness, Sharing, TokenSource};
pub use claim::Asker;
pub use client::LockClient;
pub use clock::{Clock, ManualClock, Moment, SystemClock};
pub use error::{Error, RunError, StoreError, StoreErrorKind};
pub use fence::{FenceGate, Passage};
pub use finding::{Finding, Severity};
pub use guard::LockGuard;
pub use handoff::Handoff;
pub use id::{InvalidId, OwnerId};
pub use info::{GroupInfo, GroupWaiter, LockInfo, LockPage, Member, Page, Waiter};
pub use key::{InvalidKey, LockKey};
pub use lost::LostReason;
pub use majority::Majority;
pub use memory::MemoryLock;
pub use mode::Mode;
pub use once::Outcome;
pub use owner::Owner;
pub use several::{AcquireAll, GuardSet};
pub use shutdown::ShutdownReport;
#[doc(inline)]
pub use store::DistributedLock;
#[doc(no_inline)]
pub use store::{
    Attempt, Claim, Grant, HoldId, Membership, Release, Renewal, SharedAttempt, SharedRenewal,
    admitted,
};
pub use ticket::{Fenced, Ticket};
pub use token::FencingToken;
pub use ttl::{InvalidTtl, Ttl};
pub use wait::Wait;

/// A result whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;
