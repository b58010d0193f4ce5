//! The ranges and defaults of the settings.

use std::time::Duration;

use lock_core::backend::Setting;

pub(crate) const BUSY_TIMEOUT: Setting<Duration> = Setting {
    name: "busy_timeout",
    min: Duration::ZERO,
    max: Duration::from_secs(60),
    default: Duration::from_secs(3),
    about: "How long to wait for a locked database file.",
};

pub(crate) const POLL_INTERVAL: Setting<Duration> = Setting {
    name: "poll_interval",
    min: Duration::from_millis(1),
    max: Duration::from_secs(1),
    default: Duration::from_millis(10),
    about: "How often waiters poll the file for changes.",
};

pub(crate) const CLAIM_WINDOW: Setting<Duration> = Setting {
    name: "claim_window",
    min: Duration::from_millis(100),
    max: Duration::from_secs(10),
    default: Duration::from_millis(1900),
    about: "How long an unresponsive waiter keeps its queue position.",
};

pub(crate) const FORGET_AFTER: Setting<Duration> = Setting {
    name: "forget_after",
    min: Duration::ZERO,
    max: Duration::from_secs(10 * 366 * 24 * 60 * 60),
    default: Duration::from_secs(24 * 60 * 60),
    about: "Idle time before a lock's row may be deleted.",
};
