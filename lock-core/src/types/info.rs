//! The results of inspecting and listing locks.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Asker, Holder, LockKey, Mode, OwnerId, types::millis};

/// The holder and waiters of a lock, returned by
/// [`LockClient::inspect`](crate::LockClient::inspect).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockInfo {
    /// The lock's key.
    pub key: LockKey,
    /// The holder, or `None` while the lock is reserved for the first waiter.
    pub holder: Option<Holder>,
    /// The waiters, in queue order.
    pub waiters: Vec<Waiter>,
}

/// An owner waiting in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// The owner's ID.
    pub owner: OwnerId,
    /// The waiting process.
    #[serde(flatten)]
    pub asker: Arc<Asker>,
    /// How long it has waited, by the store's clock.
    #[serde(rename = "waiting_for_ms", with = "millis")]
    pub waiting_for: Duration,
}

/// All holders and waiters of a lock with their modes, returned by
/// [`LockClient::inspect_group`](crate::LockClient::inspect_group).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The holders, in arrival order.
    pub members: Vec<Member>,
    /// The waiters, in queue order.
    pub waiters: Vec<GroupWaiter>,
    /// The limit override from [`set_limit`](crate::LockClient::set_limit), if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<NonZeroU32>,
}

/// An owner that holds a lock, either exclusively or as part of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// The owner's ID.
    pub owner: OwnerId,
    /// The process that acquired the lock.
    #[serde(flatten)]
    pub asker: Arc<Asker>,
    /// The strongest mode among the owner's holds.
    pub mode: Mode,
    /// The owner's hold count.
    pub holds: u32,
    /// How long the owner has held the lock, by the store's clock.
    #[serde(rename = "held_for_ms", with = "millis")]
    pub held_for: Duration,
    /// The time until the owner's lease expires, unless it is renewed.
    #[serde(rename = "remaining_ms", with = "millis")]
    pub remaining: Duration,
}

/// A waiter and the mode that it requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupWaiter {
    /// The waiter.
    #[serde(flatten)]
    pub waiter: Waiter,
    /// The requested mode.
    pub mode: Mode,
}

impl GroupInfo {
    /// Creates a `GroupInfo` from its parts.
    pub fn new(members: Vec<Member>, waiters: Vec<GroupWaiter>, limit: Option<NonZeroU32>) -> Self {
        Self {
            members,
            waiters,
            limit,
        }
    }
}

impl Member {
    /// Creates a member with a hold count of 1.
    pub fn new(
        owner: OwnerId,
        asker: Arc<Asker>,
        mode: Mode,
        held_for: Duration,
        remaining: Duration,
    ) -> Self {
        Self {
            owner,
            asker,
            mode,
            holds: 1,
            held_for,
            remaining,
        }
    }
}

impl GroupWaiter {
    /// Creates a `GroupWaiter` from its parts.
    pub fn new(waiter: Waiter, mode: Mode) -> Self {
        Self { waiter, mode }
    }
}

/// The page to request from [`LockClient::list`](crate::LockClient::list).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The approximate number of locks to return, at least 1. A store may return a few more or
    /// fewer.
    pub limit: usize,
    /// The previous page's [`LockPage::next`], or `None` for the first page.
    pub cursor: Option<String>,
}

impl Default for Page {
    /// Returns the first page, with a limit of 100.
    fn default() -> Self {
        Self {
            limit: 100,
            cursor: None,
        }
    }
}

/// One page of locks, returned by [`LockClient::list`](crate::LockClient::list).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockPage {
    /// The locks, in an order that depends on the store.
    pub locks: Vec<LockInfo>,
    /// The cursor for the next page, or `None` after the last one. An empty page is not necessarily
    /// the last.
    pub next: Option<String>,
}
