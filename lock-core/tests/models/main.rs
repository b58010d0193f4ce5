//! Random histories, compared with simple models.

#![allow(clippy::unwrap_used)]

mod client;
mod memory;
mod sharing;
