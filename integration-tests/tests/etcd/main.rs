//! Tests the etcd store against private clusters of one and three members.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod conformance_run;
mod connect;
mod counts;
mod errors;
mod examine;
mod holds;
mod late_copies;
mod leases;
mod links;
mod members;
mod model;
mod names;
mod queue;
mod runtimes;
mod server_changes;
mod support;
mod tokens;
