//! What version 0.1.1, commit 949bdaf, added to the second release.

mod client;
mod settings;
mod stores;
