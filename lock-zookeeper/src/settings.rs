//! The settings, with their defaults and ranges.

use std::time::Duration;

use lock_core::backend::{
    NameRule,
    config::duration::{self, HOUR, MILLISECOND, SECOND},
};

use crate::ZooKeeperLockBuilder;

lock_core::declare_settings! {
    /// The `zookeeper` section of the settings, with the options of [`ZooKeeperLockBuilder`].
    pub struct ZooKeeperConfig for ZooKeeperLockBuilder {
        /// Request timeout, including connecting.
        #[serde(deserialize_with = "duration::required")]
        pub operation_timeout: Duration {
            default: 3 * SECOND,
            range: MILLISECOND..=HOUR,
            setter: operation_timeout(Duration),
        }
    }
}

pub(crate) const PREFIX: NameRule = NameRule {
    expected: "1 to 100 bytes that form a valid node name",
    is_valid: |prefix| prefix.len() <= 100 && is_name(prefix),
};

/// Whether ZooKeeper accepts `text` as a node name (`PathUtils.validatePath` in its source).
pub(crate) fn is_name(text: &str) -> bool {
    let is_bad = |c: char| {
        c == '/' || c.is_control() || ('\u{e000}'..='\u{f8ff}').contains(&c) || c >= '\u{fff0}'
    };
    !matches!(text, "" | "." | "..") && !text.contains(is_bad)
}
