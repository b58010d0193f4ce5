//! External stores and stored bytes, as the releases had them. A check here is never changed.

#![allow(clippy::unwrap_used)]

mod exclusive_store;
mod group_record;
mod sharing_store;
