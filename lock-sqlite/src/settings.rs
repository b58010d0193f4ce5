//! The settings, with their defaults and ranges.

use std::time::Duration;

use lock_core::backend::config::duration::{self, DAY, MILLISECOND, MINUTE, SECOND};

use crate::SqliteLockBuilder;

lock_core::declare_settings! {
    /// The `sqlite` section of the settings, with the options of [`SqliteLockBuilder`].
    pub struct SqliteConfig for SqliteLockBuilder {
        /// How long a call waits while another program has the file locked.
        #[serde(deserialize_with = "duration::required")]
        pub busy_timeout: Duration {
            default: 3 * SECOND,
            range: Duration::ZERO..=MINUTE,
            setter: busy_timeout(Duration),
        }

        /// How often waiters poll the file for changes.
        ///
        /// Polling happens only while the file is changing, or if the system does not report changes.
        #[serde(deserialize_with = "duration::required")]
        pub poll_interval: Duration {
            default: 10 * MILLISECOND,
            range: MILLISECOND..=SECOND,
            setter: poll_interval(Duration),
        }

        /// How long an unresponsive waiter keeps its queue position.
        ///
        /// A killed waiter delays the queue by this long.
        #[serde(deserialize_with = "duration::required")]
        pub claim_window: Duration {
            default: 1900 * MILLISECOND,
            range: 100 * MILLISECOND..=10 * SECOND,
            setter: claim_window(Duration),
        }

        /// Idle time before a lock's row may be deleted.
        ///
        /// Later grants still get larger tokens.
        #[serde(deserialize_with = "duration::required")]
        pub forget_after: Duration {
            default: DAY,
            range: Duration::ZERO..=3660 * DAY,
            setter: forget_after(Duration),
        }
    }
}
