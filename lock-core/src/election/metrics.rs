//! The metrics of a candidate.

use metrics::{Counter, Gauge, Label, counter, describe_counter, describe_gauge, gauge};

use crate::{LockKey, client::Inner, instruments::register};

/// The instruments of one candidate. They always have the label `key`, which names the election.
pub(super) struct Metrics {
    leading: Gauge,
    terms: Counter,
}

impl Metrics {
    /// Registers the instruments, so that a standby reports zero.
    pub(super) fn new(client: &Inner, key: &LockKey) -> Self {
        register(|| {
            describe_gauge!("distlock_leading", "Candidates that are leading now.");
            describe_counter!("distlock_terms_total", "Terms that a candidate has begun.");
            let name = client.asker.label().unwrap_or_default();
            let labels = vec![
                Label::new("store", client.store.capabilities().store),
                Label::new("client", name.to_owned()),
                Label::new("key", key.as_str().to_owned()),
            ];
            Self {
                leading: gauge!("distlock_leading", labels.clone()),
                terms: counter!("distlock_terms_total", labels),
            }
        })
    }

    pub(super) fn begin_term(&self) -> TermGuard<'_> {
        self.terms.increment(1);
        self.leading.increment(1.0);
        TermGuard(&self.leading)
    }
}

/// Counts a candidate as leading until it is dropped.
pub(super) struct TermGuard<'a>(&'a Gauge);

impl Drop for TermGuard<'_> {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
