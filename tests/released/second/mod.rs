//! What the second release, commit 67e6226, added to the first.

mod client;
mod settings;
mod sharing;
mod stores;
mod types;
mod urls;
