//! Stored bytes, and an external store that follows the documentation of the release. A check here is never changed.

#![allow(clippy::unwrap_used)]

mod group_record;
mod sharing_store;
