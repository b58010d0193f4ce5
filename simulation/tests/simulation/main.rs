//! The core in virtual time: seeded scenarios, and scripted tests whose bounds are exact.

#![allow(clippy::unwrap_used)]

mod edges;
mod late_requests;
mod scenarios;
mod seeded_bugs;
