//! Slow tests that span stores: lost replies, outages, migrations, fault injection and soak tests.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod certificates;
mod distant_groups;
mod fault_injection;
mod first_program;
mod lost_replies;
mod migration;
mod outage;
mod packets;
mod proxied;
mod queued_readers;
mod races;
mod rolling_restarts;
mod round_trips;
mod sale;
mod seeded_bugs;
mod soak;
mod suite;
