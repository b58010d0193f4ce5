//! The ranges and defaults of the settings.

use std::time::Duration;

use lock_core::backend::{self, NameRule, Setting};

pub(crate) const OPERATION_TIMEOUT: Setting<Duration> = Setting {
    name: "operation_timeout",
    min: Duration::from_millis(1),
    max: Duration::from_secs(366 * 24 * 60 * 60),
    default: Duration::from_secs(3),
    about: "Command timeout, including connecting.",
};

pub(crate) const CLAIM_WINDOW: Setting<Duration> = Setting {
    name: "claim_window",
    min: Duration::from_millis(1),
    max: Duration::from_secs(366 * 24 * 60 * 60),
    default: backend::CLAIM_WINDOW,
    about: "How long a released lock is reserved for the first waiter.",
};

pub(crate) const TOKEN_RETENTION: Setting<Duration> = Setting {
    name: "token_retention",
    min: Duration::from_secs(1),
    max: Duration::from_secs(366 * 24 * 60 * 60),
    default: Duration::from_secs(2 * 60 * 60),
    about: "How long the server keeps a lock's last fencing token.",
};

pub(crate) const MAX_TTL: Setting<Duration> = Setting {
    name: "max_ttl",
    min: Duration::from_secs(1),
    max: Duration::from_secs(366 * 24 * 60 * 60),
    default: Duration::from_secs(60),
    about: "Maximum TTL with Redlock, and how long a restarted server has no vote; same as `?max_ttl=SECONDS`.",
};

pub(crate) const ACKS: Setting<usize> = Setting {
    name: "acks",
    min: 0,
    max: 100,
    default: 0,
    about: "Replica acknowledgments required per grant or renewal; same as `?acks=`.",
};

pub(crate) const PREFIX: NameRule = NameRule {
    expected: "1 to 100 bytes, without braces and control characters",
    is_valid: |prefix| {
        let is_reserved = |c: char| c.is_control() || matches!(c, '{' | '}');
        (1..=100).contains(&prefix.len()) && !prefix.contains(is_reserved)
    },
};
