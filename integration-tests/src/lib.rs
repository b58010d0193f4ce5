//! Shared infrastructure for the stores' tests: private servers, fault injection and history checks.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`servers`] | private servers: start, stop, kill, pause, restart, with and without their data |
//! | [`deployment`] | the deployments that every suite runs on, their network and their maintenance |
//! | [`claims`] | builders for lock requests, assertions on replies, and polling |
//! | [`proxy`] | a TCP proxy that delays or drops traffic and resets connections |
//! | [`gate`] | stops a client at its n-th message |
//! | [`relay`] | a stock server that imitates a hosted service or a proxy |
//! | [`turns`] | a counter of sequential round trips through proxies |
//! | [`outages`] | network outage scenarios |
//! | [`host`] | a network namespace with packet loss |
//! | [`resolver`] | host names with a slow lookup or a silent address |
//! | [`program`] | builds of `distlock`, from this checkout and from each release |
//! | [`process`], [`client_process`] | client processes that are driven over a pipe, paused and killed |
//! | [`clock`] | an adjustable wall clock for servers and clients |
//! | [`counters`] | a recorder for the `metrics` facade |
//! | [`fenced`] | a resource in its own process that checks fencing tokens |
//! | [`protected`] | a fenced value in each kind of server |
//! | [`history`] | the events that clients report |
//! | [`checker`] | checks for mutual exclusion, increasing tokens and lost updates |
//! | [`model`] | random histories that compare a store with `MemoryLock` |
//! | [`seeded_bugs`] | deliberate bugs, to show that the tests detect them |
//! | [`fault_injection`] | runs of random faults or maintenance under load |

mod checks;
pub mod deployment;
pub mod fault_injection;
mod faults;
pub mod servers;
mod support;

pub use self::{checks::*, faults::*, support::*};
