//! The settings, with their defaults and ranges.

use std::time::Duration;

use lock_core::backend::{
    NameRule,
    config::duration::{self, DAY, MILLISECOND, SECOND},
};

use crate::EtcdLockBuilder;

lock_core::declare_settings! {
    /// The `etcd` section of the settings, with the options of [`EtcdLockBuilder`].
    pub struct EtcdConfig for EtcdLockBuilder {
        /// Request timeout, including connecting and retries on other members.
        ///
        /// Keep it below the client's operation timeout (5 s by default) and well below the TTL.
        #[serde(deserialize_with = "duration::required")]
        pub operation_timeout: Duration {
            default: 3 * SECOND,
            range: MILLISECOND..=366 * DAY,
            setter: operation_timeout(Duration),
        }

        /// Maximum idle leases kept for reuse.
        ///
        /// Reusing a lease saves one request, and 0 turns reuse off. Keep this above the number of locks that are acquired
        /// and released concurrently. A lease that is idle for a minute is revoked.
        pub lease_pool: u32 {
            default: 128,
            range: 0..=10_000,
        }
    }
}

impl EtcdLockBuilder {
    /// Sets [how many idle leases to keep](EtcdConfig::lease_pool) for reuse. The builder has no maximum.
    pub fn lease_pool(mut self, leases: usize) -> Self {
        self.settings.lease_pool = leases.try_into().unwrap_or(u32::MAX);
        self
    }
}

pub(crate) const PREFIX: NameRule = NameRule {
    expected: "1 to 100 bytes, without colons and control characters",
    is_valid: |prefix| {
        let is_reserved = |c: char| c.is_control() || c == ':';
        (1..=100).contains(&prefix.len()) && !prefix.contains(is_reserved)
    },
};
