//! The same thing again and again, on every store: acquires that are dropped, holders that stand
//! still, and whatever can be written as a name, a TTL and a wait.
//!
//! Each has a small size here; with `DISTLOCK_TEST_FULL=1` (`make endurance`) they are 10,000 drops,
//! 1,000 pauses and 100,000 names.

mod drops;
mod input;
mod pauses;
mod place;
