//! Races within the stores' own code, on real servers.

mod directed;
mod history;
mod interleave;
mod known;
mod random;
mod rollback;
mod script;
mod sequences;

/// Whether to run everything, as the release check does.
fn is_full() -> bool {
    std::env::var_os("DISTLOCK_TEST_FULL").is_some()
}
