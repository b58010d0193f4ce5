//! Slow tests that span stores: lost replies, outages, migrations, fault injection and soak tests.

#![allow(clippy::unwrap_used, reason = "the helpers of tests are tests as well")]

mod campaign;
mod certificates;
mod distant_groups;
mod endurance;
mod first_program;
mod lost_answers;
mod migration;
mod outage;
mod packets;
mod planted;
mod proxied;
mod rolling_restarts;
mod round_trips;
mod sale;
mod suite;
