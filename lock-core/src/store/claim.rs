//! The lock request that a store's operations receive.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Error, HoldId, LockKey, Mode, OwnerId, Ttl, types::key::check_text};

/// A lock request: the key, owner, mode and TTL of one acquisition.
///
/// The client creates it before the first attempt and reuses its IDs, which makes retries
/// idempotent. Deserialization validates its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The lock's key.
    pub key: LockKey,
    /// The owner, which can reacquire the lock.
    pub owner: OwnerId,
    /// The ID of this acquisition.
    pub hold: HoldId,
    /// Exclusive or shared. After a downgrade, renewals and the release have the weaker mode.
    #[serde(default, skip_serializing_if = "is_exclusive")]
    pub mode: Mode,
    /// The TTL of the lease, serialized in milliseconds.
    pub ttl: Ttl,
    /// Whether the request joins the queue if the lock is busy.
    pub queue: bool,
    /// The requesting process, for operators who inspect the lock.
    pub asker: Arc<Asker>,
}

impl Claim {
    /// Creates an exclusive request of this process for a new hold, which does not join the queue.
    ///
    /// Another request with the same key and owner is reentrant. See
    /// [`DistributedLock`](crate::DistributedLock#examples) for an example.
    pub fn new(key: LockKey, owner: OwnerId, ttl: Ttl) -> Self {
        let asker = Asker {
            label: None,
            host: host_name(),
            pid: std::process::id(),
        };
        Self {
            key,
            owner,
            hold: HoldId::random(),
            mode: Mode::Exclusive,
            ttl,
            queue: false,
            asker: Arc::new(asker),
        }
    }

    /// Returns this request in another mode, for the same hold.
    #[must_use]
    pub fn with_mode(&self, mode: Mode) -> Self {
        Self {
            mode,
            ..self.clone()
        }
    }

    /// Returns this request with a TTL of `left`, rounded up.
    pub(crate) fn ending_after(&self, left: Duration) -> Self {
        Self {
            ttl: Ttl::from_millis(left.as_millis() as u64 + 1).unwrap_or(Ttl::MAX),
            ..self.clone()
        }
    }

    /// Returns whether this is certainly its owner's only hold, **until it is granted.**
    ///
    /// A client that creates an owner for a single acquisition gives both the same ID. Such a
    /// request is never reentrant, so its attempts need not look for the owner's other holds.
    ///
    /// Do not rely on this in a renewal or a release. It stays `true` when the application passes
    /// [`LockGuard::owner`](crate::LockGuard::owner) to further requests.
    pub fn is_only_hold(&self) -> bool {
        self.owner.as_u128() == self.hold.as_u128()
    }

    /// Returns the request that replaces this one once a release of it may be in flight. A store can predict it.
    #[expect(
        clippy::disallowed_methods,
        reason = "the request has not been granted"
    )]
    pub(crate) fn successor(&self) -> Self {
        let hold = self.hold.as_u128().wrapping_add(1);
        let mut next = self.clone();
        next.hold = HoldId::from_u128(hold);
        if self.is_only_hold() {
            next.owner = OwnerId::from_u128(hold);
        }
        next
    }
}

/// For `skip_serializing_if`, which passes a reference.
pub(crate) fn is_exclusive(mode: &Mode) -> bool {
    mode.is_exclusive()
}

/// The label, host and process ID behind a lock request.
///
/// It is shown to operators and never affects locking.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawAsker")]
pub struct Asker {
    label: Option<String>,
    host: String,
    pid: u32,
}

impl Asker {
    /// Describes the current process, with an optional label.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] unless the label is 1 to 255 bytes without control
    /// characters.
    pub fn this_process(label: Option<&str>) -> Result<Self, Error> {
        Self::new(label.map(str::to_owned), host_name(), std::process::id())
    }

    /// Creates an `Asker` from its parts, for example when a store reads one back.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] unless the label and the host are each 1 to 255 bytes
    /// without control characters.
    pub fn new(label: Option<String>, host: String, pid: u32) -> Result<Self, Error> {
        for (name, text) in [("label", label.as_ref()), ("host name", Some(&host))] {
            if let Some(text) = text {
                check_text(text).map_err(|error| Error::InvalidConfig {
                    what: format!("the {name} is invalid: {error}"),
                })?;
            }
        }
        Ok(Self { label, host, pid })
    }

    /// Returns the label that the application set, if any.
    pub fn label(&self) -> Option<&str> {
        self.label.as_deref()
    }

    /// Returns the host name.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the process ID on that host.
    pub fn pid(&self) -> u32 {
        self.pid
    }
}

impl std::fmt::Display for Asker {
    /// `label (host, pid 42)`, or `host, pid 42` without a label.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.label {
            Some(label) => write!(f, "{label} ({}, pid {})", self.host, self.pid),
            None => write!(f, "{}, pid {}", self.host, self.pid),
        }
    }
}

fn host_name() -> String {
    let name = gethostname::gethostname();
    let mut name = name.to_string_lossy().replace(char::is_control, "");
    while name.len() > LockKey::MAX_LEN {
        name.pop();
    }
    if name.is_empty() {
        name.push_str("localhost");
    }
    name
}

#[derive(Deserialize)]
struct RawAsker {
    label: Option<String>,
    host: String,
    pid: u32,
}

impl TryFrom<RawAsker> for Asker {
    type Error = Error;
    fn try_from(raw: RawAsker) -> Result<Self, Error> {
        Self::new(raw.label, raw.host, raw.pid)
    }
}
