//! The results of checking a store's setup.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use serde::Serialize;

use crate::{Capabilities, Durability};

/// An observation about a store's setup, and its effect on the guarantees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// How serious the finding is.
    pub severity: Severity,
    /// A short, stable name for the topic, such as `persistence`.
    pub subject: &'static str,
    /// A human-readable description of what was found.
    pub what: String,
    /// The effect on the guarantees, or an empty string if there is none.
    pub meaning: String,
    /// The shortest TTL that is safe, if this finding is about one.
    #[serde(skip)]
    min_ttl: Option<Duration>,
    /// Whether the store can grant a lock twice while it is healthy, so that clients refuse it by default.
    #[doc(hidden)]
    #[serde(skip)]
    pub is_risk: bool,
}

/// How serious a [`Finding`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Severity {
    /// The check passed.
    Ok,
    /// Informational; every guarantee holds.
    Note,
    /// A guarantee is weaker than it could be.
    Warning,
    /// Locks cannot be used with this setup.
    Failure,
}

impl Finding {
    /// Creates a finding for a check that passed.
    pub fn ok(subject: &'static str, what: impl Into<String>) -> Self {
        Self::new(Severity::Ok, subject, what, "")
    }

    /// Creates an informational finding that weakens no guarantee.
    pub fn note(
        subject: &'static str,
        what: impl Into<String>,
        meaning: impl Into<String>,
    ) -> Self {
        Self::new(Severity::Note, subject, what, meaning)
    }

    /// Creates a finding that weakens a guarantee.
    pub fn warning(
        subject: &'static str,
        what: impl Into<String>,
        meaning: impl Into<String>,
    ) -> Self {
        Self::new(Severity::Warning, subject, what, meaning)
    }

    /// The subjects of all [risks](Self::risk).
    #[doc(hidden)]
    pub const RISKS: [&str; 4] = ["disk", "eviction", "replication", "version"];

    /// Creates a warning that a client must [allow](crate::LockClientBuilder::allow).
    #[doc(hidden)]
    pub fn risk(
        subject: &'static str,
        what: impl Into<String>,
        meaning: impl Into<String>,
    ) -> Self {
        debug_assert!(Self::RISKS.contains(&subject));
        Self {
            is_risk: true,
            ..Self::warning(subject, what, meaning)
        }
    }

    /// Creates a finding that prevents locks from being used.
    pub fn failure(
        subject: &'static str,
        what: impl Into<String>,
        meaning: impl Into<String>,
    ) -> Self {
        Self::new(Severity::Failure, subject, what, meaning)
    }

    fn new(
        severity: Severity,
        subject: &'static str,
        what: impl Into<String>,
        meaning: impl Into<String>,
    ) -> Self {
        Self {
            severity,
            subject,
            what: what.into(),
            meaning: meaning.into(),
            min_ttl: None,
            is_risk: false,
        }
    }

    /// Creates a note on how long the store is unavailable during a failover, by its `setting`.
    ///
    /// [`LockClient::examine`](crate::LockClient::examine) turns it into a warning if the client's
    /// locks would not survive that.
    pub fn failover(takes: Duration, setting: &str) -> Self {
        // A third of the lease may be gone when the failover begins, and work must stop before its end.
        let min_ttl = takes.saturating_mul(2);
        Self {
            min_ttl: Some(min_ttl),
            ..Self::note(
                "failover",
                format!("a failover takes about {takes:.0?} ({setting})"),
                format!("locks with a TTL below {min_ttl:.0?} can be lost in a failover"),
            )
        }
    }

    /// Applies the finding to a client whose default TTL is `ttl`.
    pub(crate) fn with_ttl(mut self, ttl: Duration) -> Self {
        if self.min_ttl.is_some_and(|min| ttl < min) {
            self.severity = Severity::Warning;
            self.meaning += &format!("; the TTL is {ttl:?}, so raise it or lower that setting");
        }
        self
    }

    /// Compares a server's wall clock with this machine's, and warns if they differ by 1 s or more.
    ///
    /// `server` is the time returned by a request that was sent at `sent` and answered at
    /// `answered`.
    pub fn clock(server: SystemTime, sent: SystemTime, answered: SystemTime) -> Self {
        const MAX_SKEW: Duration = Duration::from_secs(1);
        // The server may have read its clock at any time between the two.
        let skew = if server > answered {
            server.duration_since(answered)
        } else {
            sent.duration_since(server)
        };
        let skew = skew.unwrap_or_default();
        if skew < MAX_SKEW {
            return Self::ok("clock", "the server's clock and this machine's agree");
        }
        let direction = if server > answered {
            "ahead of"
        } else {
            "behind"
        };
        Self::warning(
            "clock",
            format!("the server's clock is {skew:.1?} {direction} this machine's"),
            "leases do not depend on the offset, but tokens follow the server's clock; setting it back lengthens leases, and setting it forward expires them early",
        )
    }

    /// Derives findings from `capabilities`, for a store that has no checks of its own.
    pub fn of_capabilities(capabilities: &Capabilities) -> Vec<Self> {
        let durability = match capabilities.durability {
            Durability::Volatile => Self::warning(
                "persistence",
                "the store keeps locks in memory only",
                "after a restart, every lock can be granted again",
            ),
            Durability::Disk => Self::ok("persistence", "locks survive a restart of the store"),
            Durability::Replicated => Self::ok(
                "persistence",
                "locks survive the loss of a minority of the store's members",
            ),
        };
        let warnings = capabilities.findings();
        [durability].into_iter().chain(warnings).collect()
    }

    /// Parses a plain warning of the form `what: meaning`.
    pub(crate) fn from_warning(warning: &str) -> Self {
        let (what, meaning) = warning.split_once(": ").unwrap_or((warning, ""));
        Self::warning("setup", what, meaning)
    }

    /// Attributes the finding to one of several stores, counted from 0.
    pub(crate) fn of_store(mut self, index: usize) -> Self {
        self.what = format!("store {}: {}", index + 1, self.what);
        self
    }
}

impl fmt::Display for Finding {
    /// Formats the finding as `what: meaning`, or as `what` if the meaning is empty.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        if self.meaning.is_empty() {
            return Ok(());
        }
        write!(f, ": {}", self.meaning)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_finding_allows_for_round_trip_time() {
        let sent = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let second = Duration::from_secs(1);
        let answered = sent + 5 * second;
        let severity = |server| Finding::clock(server, sent, answered).severity;
        assert_eq!(severity(sent), Severity::Ok);
        assert_eq!(severity(answered), Severity::Ok);
        assert_eq!(severity(answered + second), Severity::Warning);
        assert_eq!(severity(sent - second / 2), Severity::Ok);
        let ahead = Finding::clock(answered + 90 * second, sent, answered);
        assert_eq!(ahead.severity, Severity::Warning);
        assert!(ahead.what.contains("90.0s ahead"), "{ahead}");
        let behind = Finding::clock(sent - 2 * second, sent, answered);
        assert!(behind.what.contains("2.0s behind"), "{behind}");
    }
}
