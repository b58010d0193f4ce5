//! Tests of lock-core in virtual time: seeded scenarios, and scripted tests with exact time bounds.

#![allow(clippy::unwrap_used)]

mod acquire;
mod admission;
mod both;
mod deadline;
mod drain;
mod durations;
mod edges;
mod handles;
mod handoff;
mod late_requests;
mod majority;
mod migration;
mod minority;
mod own_release;
mod reconnect;
mod records;
mod release;
mod renew;
mod rows;
mod scenarios;
mod seeded_bugs;
mod slow_store;
mod support;
mod usage;
mod voters;
mod watchdog;
