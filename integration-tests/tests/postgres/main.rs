//! The Postgres store against a private server, directly and through PgBouncer.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod commits;
mod conflicts;
mod conformance;
mod connection;
mod contention;
mod cost;
mod counting;
mod examine;
mod expiry;
mod faults;
mod groups;
mod latches;
mod late_requests;
mod lost_commits;
mod metrics;
mod migration;
mod model;
mod notifications;
mod repair;
mod schema;
mod settings;
mod shared_waiters;
mod support;
mod sweeping;
mod transactions;
