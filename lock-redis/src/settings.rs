//! The settings, with their defaults and ranges.

use std::time::Duration;

use lock_core::backend::{
    NameRule,
    config::duration::{self, DAY, HOUR, MILLISECOND, SECOND},
};

use crate::RedisLockBuilder;

lock_core::declare_settings! {
    /// The `redis` section of the settings, with the options of [`RedisLockBuilder`].
    ///
    /// `acks` and `max_ttl` override the URL's parameters, unless they have their default values.
    pub struct RedisConfig for RedisLockBuilder {
        /// Command timeout, including connecting.
        ///
        /// A connection that times out is closed, and the next command opens a new one. Keep this below
        /// the client's operation timeout (5 s by default) and well below the TTL.
        #[serde(deserialize_with = "duration::required")]
        pub operation_timeout: Duration {
            default: 3 * SECOND,
            range: MILLISECOND..=366 * DAY,
            setter: operation_timeout(Duration),
        }

        /// How long a released lock is reserved for the first waiter.
        ///
        /// A hung waiter delays the queue by this long. A waiter whose process has exited does not
        /// delay it.
        #[serde(deserialize_with = "duration::required")]
        pub claim_window: Duration {
            default: 2 * SECOND,
            range: MILLISECOND..=366 * DAY,
            setter: claim_window(Duration),
        }

        /// How long the server keeps a lock's last fencing token.
        ///
        /// Tokens follow the server's clock, so the last one matters only if that clock is set back:
        /// tokens keep increasing if the step is shorter than this time. It costs one small key for
        /// each lock used within this time.
        #[serde(deserialize_with = "duration::required")]
        pub token_retention: Duration {
            default: 2 * HOUR,
            range: SECOND..=366 * DAY,
            setter: token_retention(Duration),
        }

        /// Replica acknowledgments required per grant or renewal; same as `?acks=`.
        ///
        /// A lock survives a failover to a replica that has acknowledged it. That is certain only if
        /// all replicas must acknowledge, in which case no lock can be acquired while one is
        /// unreachable. Too few acknowledgments are a transient error.
        pub acks: u32 {
            default: 0,
            range: 0..=100,
            setter: acks(u32),
        }

        /// Maximum TTL with Redlock, and how long a restarted server has no vote; same as `?max_ttl=SECONDS`.
        ///
        /// A restarted server may have forgotten locks, so its grants do not count for this long. All
        /// clients must use the same value.
        #[serde(deserialize_with = "duration::required")]
        pub max_ttl: Duration {
            default: 60 * SECOND,
            range: SECOND..=366 * DAY,
            setter: max_ttl(Duration),
        }
    }
}

pub(crate) const PREFIX: NameRule = NameRule {
    expected: "1 to 100 bytes, without braces and control characters",
    is_valid: |prefix| {
        let is_reserved = |c: char| c.is_control() || matches!(c, '{' | '}');
        (1..=100).contains(&prefix.len()) && !prefix.contains(is_reserved)
    },
};

#[cfg(test)]
mod tests {
    use super::*;

    /// The client times its retries by the common claim window.
    #[test]
    fn default_claim_window_is_that_of_the_client() {
        let expected = lock_core::backend::CLAIM_WINDOW;
        assert_eq!(RedisConfig::default().claim_window, expected);
    }
}
