//! What version 0.1.2, commit f3bfe24, added to the third release.

mod client;
mod stores;
