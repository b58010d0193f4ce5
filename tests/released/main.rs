//! Programs written against the releases: commit 6172af1, in `second/` commit 67e6226, in `third/` commit 949bdaf,
//! in `fourth/` commit f3bfe24, in `fifth.rs` commit 8e64373, in `sixth/` commit f64f179, and in `seventh.rs` commit
//! 9b3b2e17. They use all that the crate offered then, as it was used then.
//!
//! What does not compile or pass any more breaks somebody's program. So nothing is changed here;
//! what is new is tested elsewhere. The contract for stores of one's own is in
//! `lock-core/tests/released.rs`, the command line in `lock-cli/tests/released.rs`.

#![allow(clippy::unwrap_used)]
#![allow(deprecated, reason = "former names go on working")]

mod client;
mod fifth;
mod fourth;
mod second;
mod settings;
mod seventh;
mod sixth;
mod stores;
mod third;
mod types;
mod urls;
