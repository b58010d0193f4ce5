//! The ranges and defaults of the settings.

use std::time::Duration;

use lock_core::backend::{NameRule, Setting};

pub(crate) const OPERATION_TIMEOUT: Setting<Duration> = Setting {
    name: "operation_timeout",
    min: Duration::from_millis(1),
    max: Duration::from_secs(366 * 24 * 60 * 60),
    default: Duration::from_secs(3),
    about: "Request timeout, including connecting and retries on other members.",
};

pub(crate) const LEASE_POOL: Setting<usize> = Setting {
    name: "lease_pool",
    min: 0,
    max: 10_000,
    default: 128,
    about: "Maximum idle leases kept for reuse.",
};

pub(crate) const PREFIX: NameRule = NameRule {
    expected: "1 to 100 bytes, without colons and control characters",
    is_valid: |prefix| {
        let is_reserved = |c: char| c.is_control() || c == ':';
        (1..=100).contains(&prefix.len()) && !prefix.contains(is_reserved)
    },
};
