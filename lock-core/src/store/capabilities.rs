//! The features and guarantees of a store.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use serde::Serialize;

use crate::{Finding, Mode, Severity, Ttl};

/// The features and guarantees of a store, including any that are weaker than usual.
///
/// See [`LockClient::capabilities`](crate::LockClient::capabilities) for an example.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Capabilities {
    /// The store's name, such as `redis`.
    pub store: &'static str,
    /// The old store's name, if every lock is [also held there](crate::Both).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub also: Option<&'static str>,
    /// The order in which waiters are served.
    pub fairness: Fairness,
    /// The minimum TTL. The store rounds a shorter one up.
    pub min_ttl: Ttl,
    /// The maximum TTL. The client rejects a longer one.
    pub max_ttl: Ttl,
    /// The setting that determines [`max_ttl`](Self::max_ttl), for error messages.
    #[serde(skip)]
    pub max_ttl_setting: Option<&'static str>,
    /// The source of fencing tokens.
    pub tokens: TokenSource,
    /// The [offset](crate::TokenOffset) that is added to them.
    #[serde(skip)]
    pub(crate) token_offset: u64,
    /// The part of that offset that comes from the settings, and not from the store's record.
    #[serde(skip)]
    pub(crate) configured_offset: u64,
    /// The offset that a move had recorded in the store when it was opened. All copies share it, so that it can be
    /// read through the open store.
    #[serde(skip)]
    pub(crate) recorded_offset: Arc<OnceLock<u64>>,
    /// How long that read took, which tells a new client how far away the store is.
    #[doc(hidden)]
    #[serde(skip)]
    pub reply_time: ReplyTime,
    /// Whether the store combines several others. The holder that it reports can then have another token than its guard.
    #[serde(skip)]
    pub(crate) is_combined: bool,
    /// The maximum difference between simultaneous readings of the store's clock.
    #[serde(skip)]
    pub(crate) clock_error: Duration,
    /// The failures that a granted lock survives.
    pub durability: Durability,
    /// The supported kinds of shared lock.
    pub sharing: Sharing,
    /// Whether the store processes a handle's requests in the order they were sent.
    ///
    /// If so, a client pipelines its first waiter's next attempt behind a release instead of
    /// waiting for the reply.
    #[serde(skip)]
    pub in_order: bool,
    /// Human-readable warnings about store settings that weaken the guarantees.
    ///
    /// [`findings`](Self::findings) returns them in structured form.
    pub warnings: Vec<String>,
    /// The findings behind some of the warnings.
    #[serde(skip)]
    details: Vec<Finding>,
}

impl Capabilities {
    /// Creates the capabilities of a FIFO store with exclusive locks only and no warnings.
    ///
    /// Change the fields that differ for your store.
    pub fn new(store: &'static str, tokens: TokenSource, durability: Durability) -> Self {
        Self {
            store,
            also: None,
            fairness: Fairness::Fifo,
            min_ttl: MIN_TTL,
            max_ttl: Ttl::MAX,
            max_ttl_setting: None,
            tokens,
            token_offset: 0,
            configured_offset: 0,
            recorded_offset: Arc::default(),
            reply_time: ReplyTime::default(),
            is_combined: false,
            clock_error: Duration::ZERO,
            durability,
            sharing: Sharing::default(),
            in_order: false,
            warnings: Vec::new(),
            details: Vec::new(),
        }
    }

    /// Adds findings of severity [`Warning`](Severity::Warning) or higher to the
    /// [`warnings`](Self::warnings), and ignores the rest.
    pub fn warn(&mut self, findings: impl IntoIterator<Item = Finding>) {
        let findings = findings.into_iter();
        for finding in findings.filter(|finding| finding.severity >= Severity::Warning) {
            self.warnings.push(finding.to_string());
            self.details.push(finding);
        }
    }

    /// Returns the [`warnings`](Self::warnings) as findings, each with a subject and a severity.
    ///
    /// # Examples
    ///
    /// ```
    /// # use lock_core as distlock;
    /// use distlock::{Capabilities, Durability, Finding, TokenSource};
    ///
    /// let mut store = Capabilities::new("mine", TokenSource::ServerClock, Durability::Volatile);
    /// store.warn([Finding::warning("persistence", "it has no disk", "a restart loses locks")]);
    /// assert_eq!(store.findings()[0].subject, "persistence");
    /// assert_eq!(store.warnings, ["it has no disk: a restart loses locks"]);
    /// ```
    pub fn findings(&self) -> Vec<Finding> {
        let finding = |warning: &String| {
            let mut details = self.details.iter();
            let known = details.find(|finding| finding.to_string() == *warning);
            known
                .cloned()
                .unwrap_or_else(|| Finding::from_warning(warning))
        };
        self.warnings.iter().map(finding).collect()
    }
}

/// A measurement that all copies share. It does not make two stores' capabilities unequal.
#[derive(Clone, Debug, Default, Eq)]
pub struct ReplyTime(Arc<OnceLock<Duration>>);

impl ReplyTime {
    /// Keeps the first measurement.
    pub fn record(&self, time: Duration) {
        self.0.get_or_init(|| time);
    }

    /// Returns zero if no request was measured.
    pub(crate) fn get(&self) -> Duration {
        self.0.get().copied().unwrap_or_default()
    }
}

impl PartialEq for ReplyTime {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

const MIN_TTL: Ttl = match Ttl::from_millis(10) {
    Ok(ttl) => ttl,
    Err(_) => unreachable!(),
};

/// The order in which a store serves waiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Fairness {
    /// FIFO order across all processes.
    Fifo,
    /// No guaranteed order. The store may have no queue at all.
    None,
}

/// The lock modes that a store supports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sharing {
    /// Exclusive locks only.
    #[default]
    None,
    /// Exclusive and read-write locks.
    Readers,
    /// All modes, including semaphores and limit overrides.
    Full,
}

impl Sharing {
    /// Returns whether the store supports `mode`.
    pub fn allows(self, mode: Mode) -> bool {
        match self {
            Self::None => mode.is_exclusive(),
            Self::Readers => mode.is_exclusive() || mode == Mode::READ,
            Self::Full => true,
        }
    }
}

/// The source of a store's fencing tokens.
///
/// All keys share one source. A counter per key is not enough, because a [move](crate::Both) to another store
/// takes the token of a new key as a bound for all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TokenSource {
    /// The larger of the last token plus one and the store's clock in microseconds.
    ServerClock,
    /// A revision of a replicated log.
    Revision,
    /// None: tokens identify grants but do not increase. Such a store can only be the old one in
    /// [`Both`](crate::Both).
    None,
}

/// The failures that a granted lock survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Durability {
    /// None: locks are in the memory of one process, or of a server without persistence.
    Volatile,
    /// A restart of the store on the same disk.
    Disk,
    /// The loss of a minority of the store's members.
    Replicated,
}
