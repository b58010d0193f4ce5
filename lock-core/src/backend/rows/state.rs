//! A snapshot of a lock's holders and waiters, as read by a row store.
//!
//! This module decides which requests are granted. The store writes the result if the row has not changed meanwhile.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{FRONT, Group, GroupMember, fits, next};
use crate::{
    Asker, Busy, Claim, FencingToken, GroupInfo, GroupWaiter, HoldId, LockInfo, LockKey, Mode,
    Moment, OwnerId, Ttl, Waiter, backend::Membership,
};

/// A snapshot of a lock.
#[derive(Debug)]
pub struct LockState {
    /// The store's time.
    pub now: Moment,
    /// The token for a new grant.
    pub next_token: FencingToken,
    /// The holders; at least one member.
    pub group: Option<Group>,
    /// The live waiters in queue order, or only the front of the queue. Excludes requests that hold the lock.
    waiters: Vec<Queued>,
    /// How many more waiters follow `waiters`.
    unread: u32,
    /// The waiters beyond the front that were loaded individually.
    beyond_front: Vec<Queued>,
    /// The limit override, which replaces the limits of the requests.
    pub limit: Option<NonZeroU32>,
}

/// A change of the holders of a lock.
#[derive(Clone, Debug)]
pub enum Change {
    /// Acquires the lock if possible.
    Enter(Claim, Ttl),
    /// Extends the lease of a hold, and downgrades the hold if the request's mode is smaller.
    Renew(Claim, Ttl),
    /// Shortens the lease of an owner's only hold to the request's TTL.
    Shorten(Claim),
    /// Releases a hold.
    Leave(Claim),
    /// Releases all holds of an owner.
    Remove(OwnerId),
    /// Asks the current members to release the lock, with a reason. A token restricts this to one grant.
    RequestRelease(Option<FencingToken>, Arc<str>),
    /// Releases all holds. A token restricts this to one grant.
    ForceRelease(Option<FencingToken>),
    /// Sets or clears the limit override.
    SetLimit(Option<NonZeroU32>),
}

/// The result of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request was granted.
    Member(Membership),
    /// The request has to wait.
    Busy {
        /// The state of the lock.
        busy: Busy,
        /// Whether the request is already queued in this mode.
        has_queued: bool,
    },
    /// There is no hold to renew.
    Gone {
        /// Whether another owner holds the lock now.
        taken_over: bool,
    },
    /// One or all holds of the owner were released. Contains the remaining hold count.
    Left(u32),
    /// The request had no hold, and was removed from the queue.
    Withdrawn,
    /// The release request, the limit or the shorter lease was recorded.
    Done,
    /// There was nothing to release, or no such grant.
    NotHeld,
}

/// A queued lock request. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Queued {
    /// The sequence number, which orders the queue.
    pub seq: i64,
    /// The owner that waits.
    pub owner: OwnerId,
    /// The requested hold.
    pub hold: HoldId,
    /// The requested mode.
    pub permits: Permits,
    /// The requesting process.
    #[serde(flatten)]
    pub asker: Arc<Asker>,
    /// When it joined the queue.
    pub since: i64,
    /// When the entry expires, unless a heartbeat extends it.
    pub alive_until: i64,
    /// Its queue position, if the waiters ahead of it were not all read.
    #[serde(default, skip_serializing)]
    pub position: Option<u32>,
}

/// The permits and limit of a shared hold, or `None` for an exclusive hold.
pub type Permits = Option<(NonZeroU32, NonZeroU32)>;

/// The stored form of a group. Times are milliseconds since the Unix epoch.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupRecord {
    founder: OwnerId,
    members: Vec<MemberRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
struct MemberRecord {
    owner: OwnerId,
    holds: Vec<(HoldId, Permits)>,
    #[serde(flatten)]
    asker: Arc<Asker>,
    since: i64,
    expires: i64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    write_leases: BTreeMap<HoldId, i64>,
    /// The member's release request, if it differs from the row's. An empty string means no request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    revocation: Option<Arc<str>>,
}

/// Added to the store's time, which is rounded down, so that no lease expires early.
const MILLISECOND: Duration = Duration::from_millis(1);

/// Converts milliseconds since the Unix epoch to a moment.
pub fn moment(millis: i64) -> Moment {
    Moment::from_nanos(u64::try_from(millis).unwrap_or(0).saturating_mul(1_000_000))
}

/// Converts a moment to milliseconds since the Unix epoch.
pub fn millis(moment: Moment) -> i64 {
    (moment.as_nanos() / 1_000_000) as i64
}

fn mode(permits: Permits) -> Mode {
    permits.map_or(Mode::Exclusive, |(permits, limit)| {
        Mode::shared(permits, limit)
    })
}

/// Converts a mode to its stored form.
pub fn permits(mode: Mode) -> Permits {
    match mode {
        Mode::Shared { permits, limit } => Some((permits, limit)),
        Mode::Exclusive => None,
    }
}

impl GroupRecord {
    /// The record of a group; `None` when the lock is held exclusively.
    pub fn of(group: &Group) -> Option<Self> {
        let mut holds = group.members.iter().flat_map(|part| &part.holds);
        holds
            .any(|(_, mode)| !mode.is_exclusive())
            .then(|| Self::new(group))
    }

    /// The record of any holders, including an exclusive one.
    pub fn new(group: &Group) -> Self {
        let member = |part: &GroupMember| MemberRecord {
            owner: part.owner,
            holds: part
                .holds
                .iter()
                .map(|(hold, mode)| (*hold, permits(*mode)))
                .collect(),
            asker: part.asker.clone(),
            since: millis(part.since),
            expires: millis(part.expires),
            write_leases: part
                .write_leases
                .iter()
                .map(|(hold, end)| (*hold, millis(*end)))
                .collect(),
            revocation: (part.revocation != group.revocation)
                .then(|| part.revocation.clone().unwrap_or_default()),
        };
        Self {
            founder: group.founder,
            members: group.members.iter().map(member).collect(),
        }
    }

    /// Restores the members of `group`, which must already have the row's release request.
    pub fn restore(self, group: &mut Group) {
        group.founder = self.founder;
        let part = |member: MemberRecord| GroupMember {
            owner: member.owner,
            holds: member
                .holds
                .into_iter()
                .map(|(hold, stored)| (hold, mode(stored)))
                .collect(),
            asker: member.asker,
            since: moment(member.since),
            expires: moment(member.expires),
            write_leases: member
                .write_leases
                .into_iter()
                .map(|(hold, end)| (hold, moment(end)))
                .collect(),
            revocation: match member.revocation {
                Some(own) => (!own.is_empty()).then_some(own),
                None => group.revocation.clone(),
            },
        };
        group.members = self.members.into_iter().map(part).collect();
    }
}

impl Queued {
    fn claim(&self) -> (OwnerId, HoldId, Mode) {
        (self.owner, self.hold, mode(self.permits))
    }
}

impl LockState {
    /// Creates a snapshot, omitting the members whose lease has expired.
    ///
    /// `waiters` may be just the [`FRONT`] of a queue of `queue_length`, and others with their positions.
    pub fn new(
        now: Moment,
        next_token: FencingToken,
        group: Option<Group>,
        waiters: Vec<Queued>,
        queue_length: u32,
        limit: Option<NonZeroU32>,
    ) -> Self {
        let group = group.and_then(|mut group| {
            group.expire(now);
            (!group.members.is_empty()).then_some(group)
        });
        let (mut waiters, beyond_front): (Vec<_>, _) =
            waiters.into_iter().partition(|it| it.position.is_none());
        let unread = match waiters.len() {
            ..FRONT => 0,
            read => queue_length.saturating_sub(read as u32),
        };
        if let Some(group) = group.as_ref().filter(|_| !waiters.is_empty()) {
            let holds = group.members.iter().flat_map(|member| &member.holds);
            let holds: HashSet<_> = holds.map(|(hold, _)| hold).collect();
            waiters.retain(|queued| !holds.contains(&queued.hold));
        }
        Self {
            now,
            next_token,
            group,
            waiters,
            unread,
            beyond_front,
            limit,
        }
    }

    fn queue(&self) -> impl Iterator<Item = &Queued> + Clone {
        self.waiters.iter()
    }

    /// The front of the queue.
    pub fn waiters(&self) -> &[Queued] {
        &self.waiters
    }

    /// Adds a waiter to a fully loaded queue. An existing waiter keeps its position.
    pub(super) fn enqueue(&mut self, new: Queued) {
        let is_same = |it: &&mut Queued| (it.owner, it.hold) == (new.owner, new.hold);
        match self.waiters.iter_mut().find(is_same) {
            Some(old) => (old.permits, old.alive_until) = (new.permits, new.alive_until),
            None => self.waiters.push(new),
        }
    }

    pub(super) fn dequeue(&mut self, owner: OwnerId, hold: HoldId) {
        self.waiters
            .retain(|it| (it.owner, it.hold) != (owner, hold));
    }

    /// Applies a change, or returns its refusal.
    pub fn change(&mut self, change: &Change) -> Outcome {
        let changed = match change {
            Change::Enter(claim, ttl) => self.enter(claim, *ttl).map(Outcome::Member),
            Change::Renew(claim, ttl) => self.renew(claim, *ttl).map(Outcome::Member),
            Change::Shorten(claim) => {
                if let Some(group) = &mut self.group {
                    group.shorten(claim, self.now + MILLISECOND);
                }
                Some(Outcome::Done)
            }
            Change::Leave(claim) => self.end(|group| group.leave(claim)).map(Outcome::Left),
            Change::Remove(owner) => {
                let removed = self.end(|group| group.remove(*owner).then_some(()));
                removed.map(|()| Outcome::Left(0))
            }
            Change::RequestRelease(token, reason) => self.group.as_mut().and_then(|group| {
                group
                    .request_release(*token, reason)
                    .then_some(Outcome::Done)
            }),
            Change::ForceRelease(token) => {
                let matches_token =
                    |group: &mut Group| token.is_none_or(|token| token == group.token);
                self.group.take_if(matches_token).map(|_| Outcome::Left(0))
            }
            Change::SetLimit(limit) => {
                self.limit = *limit;
                Some(Outcome::Done)
            }
        };
        changed.unwrap_or_else(|| self.refusal(change))
    }

    /// The reply to a change that cannot be made.
    pub fn refusal(&self, change: &Change) -> Outcome {
        match change {
            Change::Enter(claim, _) => Outcome::Busy {
                busy: self.busy(claim),
                has_queued: self.has_queued(claim),
            },
            Change::Renew(claim, ..) => {
                let group = self.group.as_ref();
                let taken_over = group.is_some_and(|group| group.mode_of(claim.owner).is_none());
                Outcome::Gone { taken_over }
            }
            _ => Outcome::NotHeld,
        }
    }

    /// Whether a request is queued in this mode.
    fn has_queued(&self, claim: &Claim) -> bool {
        let request = (claim.owner, claim.hold, claim.mode);
        let mut all = self.queue().chain(&self.beyond_front);
        all.any(|queued| queued.claim() == request)
    }

    /// Whether a request can be granted now.
    pub fn admits(&self, claim: &Claim) -> bool {
        // Waiters that were not read may be writers.
        let unread = (self.unread > 0).then_some((None, Mode::Exclusive));
        let all = self.queue().map(|it| (Some(it.hold), it.claim().2));
        let ahead = all.chain(unread);
        let ahead = ahead.take_while(|(hold, _)| *hold != Some(claim.hold));
        let ahead = ahead.map(|(_, other)| other);
        match &self.group {
            Some(group) => group.admits((claim.owner, claim.hold, claim.mode), ahead, self.limit),
            None => fits([], ahead, claim.mode, self.limit),
        }
    }

    fn enter(&mut self, claim: &Claim, ttl: Ttl) -> Option<Membership> {
        if !self.admits(claim) {
            return None;
        }
        self.waiters.retain(|queued| queued.hold != claim.hold);
        let (token, now) = (self.next_token, self.now + MILLISECOND);
        let group = self
            .group
            .get_or_insert_with(|| Group::new(token, claim.owner, now));
        let membership = group.enter(claim, ttl, token, now);
        if membership.token == token {
            // A later change of the same batch may start another grant.
            self.next_token = FencingToken::new(token.as_u64().saturating_add(1)).unwrap_or(token);
        }
        Some(membership)
    }

    fn renew(&mut self, claim: &Claim, ttl: Ttl) -> Option<Membership> {
        let now = self.now + MILLISECOND;
        self.group.as_mut()?.renew(claim, ttl, now)
    }

    fn end<T>(&mut self, end: impl FnOnce(&mut Group) -> Option<T>) -> Option<T> {
        let ended = end(self.group.as_mut()?);
        self.group.take_if(|group| group.members.is_empty());
        ended
    }

    /// Describes the lock for a request that has to wait.
    pub fn busy(&self, claim: &Claim) -> Busy {
        let now = self.now + MILLISECOND;
        let group = self.group.as_ref();
        let first = self.queue().next();
        let is_own = |queued: &Queued| queued.hold == claim.hold;
        let position = match self.queue().position(is_own) {
            Some(index) => Some(index as u32 + 1),
            None => self
                .beyond_front
                .iter()
                .find_map(|it| it.position.filter(|_| is_own(it))),
        };
        Busy {
            holder: group.and_then(|group| group.holder(now)),
            remaining: match (group, first) {
                (Some(group), _) => group.remaining(claim.mode, now),
                (None, Some(first)) => moment(first.alive_until).since(self.now),
                (None, None) => Duration::ZERO,
            },
            position,
            queued: self.waiters.len() as u32 + self.unread,
        }
    }

    /// Returns the queued requests that can be granted now.
    pub fn next(&self) -> impl Iterator<Item = &Queued> {
        let next = next(
            self.group.as_ref(),
            self.queue().map(Queued::claim),
            self.limit,
        );
        let members = self.group.iter().flat_map(|group| &group.members);
        let members = members.filter(|_| !self.waiters.is_empty());
        let modes: HashMap<_, _> = members.map(|it| (it.owner, it.mode())).collect();
        let is_covered = move |queued: &Queued| {
            let (owner, _, mode) = queued.claim();
            modes.get(&owner).is_some_and(|had| had.covers(mode))
        };
        let queue = self.queue().chain(&self.beyond_front).enumerate();
        queue
            .filter(move |(index, queued)| *index < next || is_covered(queued))
            .map(|(_, queued)| queued)
    }

    /// Returns the time until a lease or the first waiter expires, which may change who is next.
    pub fn next_change(&self) -> Option<Duration> {
        let members = self.group.iter().flat_map(|group| &group.members);
        let ends = members.map(GroupMember::next_expiry);
        let ends = ends.chain(self.queue().next().map(|first| moment(first.alive_until)));
        Some(ends.min()?.since(self.now) + MILLISECOND)
    }

    /// The holder and the waiters, as an operator sees them; `None` if there are none.
    pub fn lock_info(&self, key: &LockKey) -> Option<LockInfo> {
        let group = self.group.as_ref();
        let holder = group.and_then(|group| group.holder(self.now + MILLISECOND));
        let waiters = self.info().waiters.into_iter();
        let waiters: Vec<_> = waiters.map(|it| it.waiter).collect();
        (holder.is_some() || !waiters.is_empty()).then(|| LockInfo {
            key: key.clone(),
            holder,
            waiters,
        })
    }

    /// All holders and waiters, as an operator sees them.
    pub fn info(&self) -> GroupInfo {
        let now = self.now + MILLISECOND;
        let waiter = |queued: &Queued| {
            let waiter = Waiter {
                owner: queued.owner,
                asker: queued.asker.clone(),
                waiting_for: now.since(moment(queued.since)),
            };
            GroupWaiter::new(waiter, queued.claim().2)
        };
        let members = self.group.as_ref().map(|group| group.info(now));
        let waiters = self.queue().map(waiter).collect();
        GroupInfo::new(members.unwrap_or_default(), waiters, self.limit)
    }
}
