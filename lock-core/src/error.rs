//! The errors of the client and of the stores.

use std::{convert::Infallible, error::Error as StdError, fmt, iter, sync::Arc, time::Duration};

use crate::{Busy, Fenced, Holder, InvalidKey, InvalidTtl, LockKey, LostReason, OwnerId};

/// An error from a [`LockClient`](crate::LockClient) or a [`LockGuard`](crate::LockGuard).
///
/// Match on the variants, which are stable, rather than on messages. The message of an
/// [`Error::Store`] includes that of its [`StoreError`], so its [`source`](StdError::source) is the
/// first cause that adds to it. [`store_error`](Self::store_error) leads to all causes.
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// The key is invalid. Nothing was sent.
    InvalidKey(InvalidKey),
    /// A setting or a combination of settings is invalid. Nothing was sent.
    InvalidConfig {
        /// The setting, its value and the allowed values.
        what: String,
    },
    /// The lock is not available, and the call did not wait.
    Busy {
        /// The lock's key.
        key: LockKey,
        /// The holder, how long it has held the lock and when its lease expires.
        busy: Box<Busy>,
    },
    /// The wait elapsed before the lock was granted.
    Timeout {
        /// The lock's key.
        key: LockKey,
        /// How long the call waited.
        waited: Duration,
        /// The last known state of the lock, including its holder.
        busy: Option<Box<Busy>>,
    },
    /// The client can no longer prove that it holds the lock.
    Lost {
        /// The lock's key.
        key: LockKey,
        /// Why the lock was lost.
        reason: LostReason,
    },
    /// A fence has accepted a newer ticket for the lock. Nothing was written.
    Fenced(Fenced),
    /// The owner holds a shared lock and requested an upgrade or more permits, but it blocks a
    /// waiter ahead in the queue.
    ///
    /// The owner keeps what it holds. Release the lock and acquire it again.
    Deadlock {
        /// The lock's key.
        key: LockKey,
    },
    /// The owner's hold count has reached [`max_holds`](crate::LockClientBuilder::max_holds). Its
    /// existing holds are unaffected.
    TooManyHolds {
        /// The lock's key.
        key: LockKey,
        /// The client's `max_holds`.
        limit: u32,
    },
    /// The store failed; the request may or may not have taken effect.
    Store {
        /// The operation that failed, such as `acquire`.
        operation: &'static str,
        /// The lock's key, if the operation concerned a single lock.
        key: Option<LockKey>,
        /// The store's error.
        source: StoreError,
    },
    /// The client is draining or shut down, or was inherited by a forked child.
    Closed,
}

impl Error {
    /// Returns whether the same call may succeed later.
    ///
    /// This is the case for [`Error::Busy`], [`Error::Timeout`] and transient store errors.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Busy { .. } | Self::Timeout { .. } => true,
            Self::Store { source, .. } => source.kind() == StoreErrorKind::Transient,
            _ => false,
        }
    }

    /// Returns the store's error if this is an [`Error::Store`].
    pub fn store_error(&self) -> Option<&StoreError> {
        match self {
            Self::Store { source, .. } => Some(source),
            _ => None,
        }
    }

    pub(crate) fn store(operation: &'static str, key: &LockKey, source: StoreError) -> Self {
        Self::Store {
            operation,
            key: Some(key.clone()),
            source,
        }
    }
}

/// Names a holder in a message. A group's asker is only its first member, which is no more to blame than the others.
fn who(holder: &Holder) -> &dyn fmt::Display {
    match holder.owner {
        OwnerId::GROUP => &"readers or permit holders",
        _ => &holder.asker,
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidKey(error) => write!(f, "invalid lock key: {error}"),
            Self::InvalidConfig { what } => write!(f, "invalid configuration: {what}"),
            Self::Busy { key, busy } => {
                write!(f, "lock {key} is busy")?;
                busy.holder.as_ref().map_or(Ok(()), |holder| {
                    write!(
                        f,
                        ", held by {} for {:.0?}; its lease expires in {:.0?} unless it is renewed",
                        who(holder),
                        holder.held_for,
                        holder.remaining
                    )
                })
            }
            Self::Timeout { key, waited, busy } => {
                write!(f, "timed out waiting for lock {key} after {waited:.3?}")?;
                let holder = busy.as_ref().and_then(|busy| busy.holder.as_ref());
                holder.map_or(Ok(()), |holder| {
                    write!(f, ", held by {} (at the last attempt: for {:.0?}, with {:.0?} left on its lease)", who(holder), holder.held_for, holder.remaining)
                })
            }
            Self::Lost { key, reason } => write!(f, "lock {key} is lost: {reason}"),
            Self::Fenced(error) => error.fmt(f),
            Self::Deadlock { key } => write!(
                f,
                "lock {key} cannot be granted: a waiter ahead needs this owner to release it first"
            ),
            Self::TooManyHolds { key, limit } => write!(
                f,
                "lock {key} already has {limit} holds for this owner; release one or raise max_holds"
            ),
            Self::Store {
                operation,
                key: Some(key),
                source,
            } => write!(f, "cannot {operation} lock {key}: {source}"),
            Self::Store {
                operation, source, ..
            } => write!(f, "cannot {operation}: {source}"),
            Self::Closed => f.write_str("the lock client is closed"),
        }
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        let error = self.store_error()?;
        let causes = iter::successors(error.source(), |cause| (*cause).source());
        let repeated = causes.filter(|cause| is_repeated(&cause.to_string(), &error.message));
        repeated.last().map_or(error.source(), StdError::source)
    }
}

/// Returns whether `message` already contains `cause`. A driver may prefix the server's message with an error code, and
/// sqlx appends a line number from the server's source.
fn is_repeated(cause: &str, message: &str) -> bool {
    let words = cause.trim_end_matches(|c: char| c.is_ascii_digit());
    let words = words.strip_suffix(" at line ").unwrap_or(cause);
    let last = message.rsplit(": ").next().unwrap_or(message);
    message.contains(words)
        || words
            .trim_end_matches(')')
            .ends_with(last.trim_end_matches(')'))
}

impl From<InvalidKey> for Error {
    fn from(error: InvalidKey) -> Self {
        Self::InvalidKey(error)
    }
}

impl From<Fenced> for Error {
    fn from(error: Fenced) -> Self {
        Self::Fenced(error)
    }
}

impl From<InvalidTtl> for Error {
    fn from(error: InvalidTtl) -> Self {
        Self::InvalidConfig {
            what: error.to_string(),
        }
    }
}

impl From<Infallible> for Error {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

/// An error from [`Acquire::run`](crate::Acquire::run) and related methods.
///
/// `?` converts it to [`Error`], which discards the result of work that finished too late. If you
/// do not need that result, [`Acquire::with`](crate::Acquire::with) returns [`Error`] directly.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RunError<T> {
    /// The lock was not acquired, so the work never started.
    #[error(transparent)]
    NotAcquired(Error),
    /// The lock was lost. The work was canceled or finished too late.
    #[error("lock {key} is lost: {reason}")]
    Lost {
        /// The lock's key.
        key: LockKey,
        /// Why the lock was lost.
        reason: LostReason,
        /// The work's result, if it finished anyway.
        finished: Option<T>,
    },
}

/// Omits the work's result, so that this is an error type whatever the work returns.
impl<T> fmt::Debug for RunError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotAcquired(error) => f.debug_tuple("NotAcquired").field(error).finish(),
            Self::Lost {
                key,
                reason,
                finished,
            } => f
                .debug_struct("Lost")
                .field("key", key)
                .field("reason", reason)
                .field("finished", &finished.as_ref().map(|_| ..))
                .finish(),
        }
    }
}

impl<T> From<RunError<T>> for Error {
    fn from(error: RunError<T>) -> Self {
        match error {
            RunError::NotAcquired(error) => error,
            RunError::Lost { key, reason, .. } => Self::Lost { key, reason },
        }
    }
}

/// An error from a store.
///
/// Match on its [`kind`](Self::kind) rather than its message. A store must keep secrets, such as
/// the password in its URL, out of the message and the source.
#[derive(Clone)]
pub struct StoreError {
    kind: StoreErrorKind,
    message: String,
    source: Option<Arc<dyn StdError + Send + Sync>>,
    requires_new_hold: bool,
    /// See [`Self::with_stale_lease`]. In milliseconds, so that it does not enlarge the error.
    stale_lease: u32,
    is_timeout: bool,
    is_unknown: bool,
}

/// The category of a [`StoreError`], which determines whether to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreErrorKind {
    /// The error can clear without intervention: the store is unreachable, starting, failing over
    /// or overloaded, or a request timed out. An unrecognized error also has this kind.
    Transient,
    /// The error persists until the setup is fixed: missing permissions, a missing table or foreign
    /// data.
    Permanent,
    /// The store does not support the operation.
    NotSupported,
    /// The store handle was closed.
    Closed,
}

impl StoreError {
    /// Creates an error with a kind and a human-readable message.
    pub fn new(kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            source: None,
            requires_new_hold: false,
            stale_lease: 0,
            is_timeout: false,
            is_unknown: false,
        }
    }

    /// Creates a [`Transient`](StoreErrorKind::Transient) error.
    pub fn transient(message: impl Into<String>) -> Self {
        Self::new(StoreErrorKind::Transient, message)
    }

    /// Creates a [`Permanent`](StoreErrorKind::Permanent) error.
    pub fn permanent(message: impl Into<String>) -> Self {
        Self::new(StoreErrorKind::Permanent, message)
    }

    /// Creates a [`Closed`](StoreErrorKind::Closed) error.
    pub fn closed() -> Self {
        Self::new(StoreErrorKind::Closed, "the store is closed")
    }

    /// Sets the underlying cause of this error.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.source = Some(Arc::from(source.into()));
        self
    }

    /// Creates the transient error for a request that got no reply in time.
    pub(crate) fn timeout(message: impl Into<String>) -> Self {
        Self {
            is_timeout: true,
            ..Self::transient(message)
        }
    }

    /// Creates the transient error for a reply that the store does not recognize.
    pub(crate) fn unknown(message: impl Into<String>) -> Self {
        Self {
            is_unknown: true,
            ..Self::transient(message)
        }
    }

    pub(crate) fn is_timeout(&self) -> bool {
        self.is_timeout
    }

    pub(crate) fn is_unknown(&self) -> bool {
        self.is_unknown
    }

    /// Whether to report this error instead of an `earlier` one. A timeout is the least informative error.
    pub(crate) fn replaces(&self, earlier: &Self) -> bool {
        !self.is_timeout || earlier.is_timeout
    }

    /// Tells the client to cancel the lock request, and to retry with a new hold.
    pub(crate) fn requiring_new_hold(mut self) -> Self {
        self.requires_new_hold = true;
        self
    }

    /// Tells the client that a stale hold of the owner may be in the way, and that each attempt extends its `lease`.
    pub(crate) fn with_stale_lease(mut self, lease: Duration) -> Self {
        self.stale_lease = lease.as_millis().try_into().unwrap_or(u32::MAX);
        self
    }

    pub(crate) fn stale_lease(&self) -> Duration {
        Duration::from_millis(self.stale_lease.into())
    }

    pub(crate) fn requires_new_hold(&self) -> bool {
        self.requires_new_hold
    }

    /// Returns the category of this error.
    pub fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    /// Returns whether the error can clear without intervention.
    pub fn is_transient(&self) -> bool {
        self.kind == StoreErrorKind::Transient
    }
}

impl fmt::Debug for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("StoreError");
        debug
            .field("kind", &self.kind)
            .field("message", &self.message);
        if let Some(source) = &self.source {
            debug.field("source", source);
        }
        debug.finish()
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for StoreError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}
