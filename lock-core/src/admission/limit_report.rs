//! Shows operators the adaptive limit, in the log and as a gauge.

use std::{mem, sync::Arc, time::Duration};

use crate::{
    Moment,
    host::contain,
    metrics::{Metrics, WARN_INTERVAL},
};

#[derive(Debug)]
pub(super) struct LimitReport {
    metrics: Arc<Metrics>,
    is_limited: bool,
    /// Whether the current limit has been logged. Only then is its end.
    has_warned: bool,
    next_warning: Moment,
}

impl LimitReport {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            metrics,
            is_limited: false,
            has_warned: false,
            next_warning: Moment::default(),
        }
    }

    /// `reply_time` is set only while calls are giving up. A limit that merely paces a batch needs no warning.
    pub(super) fn update(&mut self, limit: Option<f64>, reply_time: Option<Duration>, now: Moment) {
        // Clients with the same label share the gauge, so one without a limit leaves it alone.
        if mem::replace(&mut self.is_limited, limit.is_some()) || self.is_limited {
            self.metrics.set_adaptive_limit(limit.unwrap_or_default());
        }
        match (limit, reply_time) {
            (Some(limit), Some(reply_time)) if !self.has_warned && now >= self.next_warning => {
                (self.has_warned, self.next_warning) = (true, now + WARN_INTERVAL);
                tracing::warn!(
                    ?reply_time,
                    limit = %format_args!("{limit:.1}"),
                    "the store replies slowly, so this client limits its attempts in flight and calls time out"
                );
            }
            (None, _) if mem::take(&mut self.has_warned) => {
                tracing::info!("this client no longer limits its attempts in flight");
            }
            _ => {}
        }
    }
}

impl Drop for LimitReport {
    fn drop(&mut self) {
        if self.is_limited {
            contain(|| self.metrics.set_adaptive_limit(0.0));
        }
    }
}
