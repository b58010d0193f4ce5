//! What the tests of the stores share: private servers, faults, and checks that can fail.
//!
//! | module | what it is |
//! | --- | --- |
//! | [`servers`] | private servers: start, stop, kill, pause, restart, with and without their data |
//! | [`deployment`] | the deployments that every suite runs on, their network and their maintenance |
//! | [`claims`] | claims, and what a store says to them |
//! | [`proxy`] | a network that delays, drops, resets, swallows and cuts, one way or both |
//! | [`relay`] | a stock server that imitates a hosted service or a proxy |
//! | [`turns`] | the sequential round trips on that network |
//! | [`outages`] | what a client goes through when that network fails |
//! | [`host`] | its own host for a client, whose packets are lost below TCP |
//! | [`resolver`] | host names with a slow lookup or a silent address |
//! | [`program`] | `distlock`, of these sources and of version 0.1 |
//! | [`process`], [`taker`] | client processes that are driven over a pipe, paused and killed |
//! | [`clock`] | a wall clock that a test moves while a server runs on it |
//! | [`counters`] | what is counted through the `metrics` facade |
//! | [`fenced`] | a resource in its own process that checks fencing tokens |
//! | [`protected`] | data behind the fences of the store crates |
//! | [`history`] | what clients did, and when, as they saw it |
//! | [`checker`] | no two hold at once, tokens grow, everything is accounted for |
//! | [`model`] | random histories, on a store and on the model |
//! | [`sabotage`] | planted bugs, to show that all this finds them |
//! | [`campaign`] | all of it at once, for as long as wanted, from one seed |

pub mod campaign;
mod checks;
pub mod deployment;
mod faults;
pub mod servers;
mod support;

pub use self::{checks::*, faults::*, support::*};
