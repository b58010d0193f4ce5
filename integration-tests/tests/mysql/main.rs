//! The MySQL store against a private server: Debian's MariaDB, or the one that `make versions` names.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod conflicts;
mod conformance;
mod connection;
mod groups;
mod lost_commits;
mod replication;
mod scale;
mod server;
mod setup;
mod support;
mod sweeping;
