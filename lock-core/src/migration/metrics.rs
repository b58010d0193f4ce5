//! The metrics of a pair of stores.

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};

use super::side::Side;
use crate::instruments::register;

#[derive(Clone, Debug)]
pub(super) struct Metrics {
    old_store_busy: Counter,
    switched: Gauge,
}

impl Metrics {
    pub(super) fn new(new: &Side, old: &Side) -> Self {
        register(|| {
            describe_counter!(
                "distlock_also_busy_total",
                "Attempts that the new store granted and the old store refused."
            );
            describe_gauge!(
                "distlock_also_switched",
                "1 once this process has seen the switch to the new store's tokens."
            );
            let labels = [("store", new.name), ("also", old.name)];
            Self {
                old_store_busy: counter!("distlock_also_busy_total", &labels),
                switched: gauge!("distlock_also_switched", &labels),
            }
        })
    }

    pub(super) fn old_store_busy(&self) {
        self.old_store_busy.increment(1);
    }

    pub(super) fn switched(&self) {
        self.switched.set(1.0);
    }
}
