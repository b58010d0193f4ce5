//! A lock with all its holders and waiters, as a store with rows reads it at one moment.
//!
//! This module decides who may enter. The store writes the result if its row has not changed meanwhile.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{FRONT, Group, GroupMember, fits, next};
use crate::{
    Asker, Busy, Claim, FencingToken, GroupInfo, GroupWaiter, HoldId, LockInfo, LockKey,
    Membership, Mode, Moment, OwnerId, Ttl, Waiter,
};

/// A lock at one moment.
#[derive(Debug)]
pub struct LockState {
    /// The store's time.
    pub now: Moment,
    /// The token for a new grant.
    pub next_token: FencingToken,
    /// The holders; at least one member.
    pub group: Option<Group>,
    /// The live waiters in the order of the queue, or only its front; without claims that hold the lock.
    waiters: Vec<Queued>,
    /// How many waiters are behind those.
    unread: u32,
    /// The ones among them that were read.
    far_back: Vec<Queued>,
    /// The limit that replaces those of the claims.
    pub limit: Option<NonZeroU32>,
}

/// A change of the holders of a lock.
#[derive(Clone, Debug)]
pub enum Change {
    /// The claim enters in this mode, if it may.
    Enter(Claim, Mode, Ttl),
    /// The lease of the claim's hold is extended, and the hold is downgraded if this mode is smaller.
    Renew(Claim, Mode, Ttl),
    /// The claim's hold ends.
    Leave(Claim),
    /// All holds of an owner end.
    Remove(OwnerId),
    /// The current members are asked to release the lock, for this reason; with a token, only if the grant has it.
    RequestRelease(Option<FencingToken>, Arc<str>),
    /// All holds end; with a token, only if the grant has it.
    ForceRelease(Option<FencingToken>),
    /// The limit that replaces those of the claims is set or cleared.
    SetLimit(Option<NonZeroU32>),
}

/// The result of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The claim has the lock.
    Member(Membership),
    /// The claim has to wait.
    Busy {
        /// Why.
        busy: Busy,
        /// Whether it is in the queue already, in this mode.
        has_queued: bool,
    },
    /// The claim has no hold that could be renewed.
    Gone {
        /// Whether another owner holds the lock now.
        taken_over: bool,
    },
    /// The hold, or all holds of the owner, have ended; how many the owner has left.
    Left(u32),
    /// The claim had no hold, and has left the queue.
    Withdrawn,
    /// The members are asked to release the lock, or the limit is set.
    Done,
    /// There was nothing to end, or no such grant.
    NotHeld,
}

/// A claim in the queue. Times are milliseconds since 1970.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Queued {
    /// Its number in the order of the queue.
    pub seq: i64,
    /// The owner that waits.
    pub owner: OwnerId,
    /// The hold that it asks for.
    pub hold: HoldId,
    /// How it wants to hold the lock.
    pub permits: Permits,
    /// Who is asking.
    #[serde(flatten)]
    pub asker: Arc<Asker>,
    /// When it joined the queue.
    pub since: i64,
    /// When it counts as dead, unless it reports again before.
    pub alive_until: i64,
    /// Its queue position, if the waiters ahead of it were not all read.
    #[serde(default, skip_serializing)]
    pub position: Option<u32>,
}

/// Permits and limit; none for a hold that is exclusive.
pub type Permits = Option<(NonZeroU32, NonZeroU32)>;

/// What a store writes of a group. Times are milliseconds since 1970.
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
    /// Its release request where that differs from the row's; empty if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    revocation: Option<Arc<str>>,
}

/// Added to the store's time, which is rounded down: no lease must end early.
const MILLISECOND: Duration = Duration::from_millis(1);

/// The moment so many milliseconds after 1970.
pub fn moment(millis: i64) -> Moment {
    Moment::from_nanos(u64::try_from(millis).unwrap_or(0).saturating_mul(1_000_000))
}

/// The milliseconds since 1970.
pub fn millis(moment: Moment) -> i64 {
    (moment.as_nanos() / 1_000_000) as i64
}

fn mode(permits: Permits) -> Mode {
    permits.map_or(Mode::Exclusive, |(permits, limit)| {
        Mode::shared(permits, limit)
    })
}

/// How a store writes a mode.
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

    /// Gives a grant its members. It must already have the release request of its row.
    pub fn restore(self, group: &mut Group) {
        group.founder = self.founder;
        let part = |member: MemberRecord| GroupMember {
            owner: member.owner,
            holds: member
                .holds
                .into_iter()
                .map(|(hold, its)| (hold, mode(its)))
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
    /// The lock as it was read, without the members whose lease has ended.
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
        let (mut waiters, far_back): (Vec<_>, _) =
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
            far_back,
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

    /// Adds a waiter to a queue that was read completely. One that is in it already keeps its position.
    pub(super) fn enqueue(&mut self, new: Queued) {
        let is_same = |it: &&mut Queued| (it.owner, it.hold) == (new.owner, new.hold);
        match self.waiters.iter_mut().find(is_same) {
            Some(old) => (old.permits, old.alive_until) = (new.permits, new.alive_until),
            None => self.waiters.push(new),
        }
    }

    /// Removes a waiter.
    pub(super) fn dequeue(&mut self, owner: OwnerId, hold: HoldId) {
        self.waiters
            .retain(|it| (it.owner, it.hold) != (owner, hold));
    }

    /// Makes a change, if it can be made.
    pub fn change(&mut self, change: &Change) -> Outcome {
        let changed = match change {
            Change::Enter(claim, mode, ttl) => self.enter(claim, *mode, *ttl).map(Outcome::Member),
            Change::Renew(claim, mode, ttl) => self.renew(claim, *mode, *ttl).map(Outcome::Member),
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
                let is_meant = |group: &mut Group| token.is_none_or(|token| token == group.token);
                self.group.take_if(is_meant).map(|_| Outcome::Left(0))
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
            Change::Enter(claim, mode, _) => Outcome::Busy {
                busy: self.busy(claim, *mode),
                has_queued: self.has_queued(claim, *mode),
            },
            Change::Renew(claim, ..) => {
                let group = self.group.as_ref();
                let taken_over = group.is_some_and(|group| group.mode_of(claim.owner).is_none());
                Outcome::Gone { taken_over }
            }
            _ => Outcome::NotHeld,
        }
    }

    /// Whether a claim is in the queue, in this mode.
    fn has_queued(&self, claim: &Claim, mode: Mode) -> bool {
        let its = (claim.owner, claim.hold, mode);
        let mut all = self.queue().chain(&self.far_back);
        all.any(|queued| queued.claim() == its)
    }

    /// Whether a claim may enter now.
    pub fn admits(&self, claim: &Claim, mode: Mode) -> bool {
        // Waiters that were not read may be writers.
        let unread = (self.unread > 0).then_some((None, Mode::Exclusive));
        let all = self.queue().map(|it| (Some(it.hold), it.claim().2));
        let ahead = all.chain(unread);
        let ahead = ahead.take_while(|(hold, _)| *hold != Some(claim.hold));
        let ahead = ahead.map(|(_, mode)| mode);
        match &self.group {
            Some(group) => group.admits((claim.owner, claim.hold, mode), ahead, self.limit),
            None => fits([], ahead, mode, self.limit),
        }
    }

    fn enter(&mut self, claim: &Claim, mode: Mode, ttl: Ttl) -> Option<Membership> {
        if !self.admits(claim, mode) {
            return None;
        }
        self.waiters.retain(|queued| queued.hold != claim.hold);
        let (token, now) = (self.next_token, self.now + MILLISECOND);
        let group = self
            .group
            .get_or_insert_with(|| Group::new(token, claim.owner, now));
        let membership = group.enter(claim, mode, ttl, token, now);
        if membership.token == token {
            // A later change of the same batch may start another grant.
            self.next_token = FencingToken::new(token.as_u64().saturating_add(1)).unwrap_or(token);
        }
        Some(membership)
    }

    fn renew(&mut self, claim: &Claim, mode: Mode, ttl: Ttl) -> Option<Membership> {
        let now = self.now + MILLISECOND;
        self.group.as_mut()?.renew(claim, mode, ttl, now)
    }

    fn end<T>(&mut self, end: impl FnOnce(&mut Group) -> Option<T>) -> Option<T> {
        let ended = end(self.group.as_mut()?);
        self.group.take_if(|group| group.members.is_empty());
        ended
    }

    /// Why a claim has to wait.
    pub fn busy(&self, claim: &Claim, mode: Mode) -> Busy {
        let now = self.now + MILLISECOND;
        let group = self.group.as_ref();
        let first = self.queue().next();
        let is_own = |queued: &Queued| queued.hold == claim.hold;
        let position = match self.queue().position(is_own) {
            Some(index) => Some(index as u32 + 1),
            None => self
                .far_back
                .iter()
                .find_map(|it| it.position.filter(|_| is_own(it))),
        };
        Busy {
            holder: group.and_then(|group| group.holder(now)),
            remaining: match (group, first) {
                (Some(group), _) => group.remaining(mode, now),
                (None, Some(first)) => moment(first.alive_until).since(self.now),
                (None, None) => Duration::ZERO,
            },
            position,
            queued: self.waiters.len() as u32 + self.unread,
        }
    }

    /// The claims in the queue whose turn it is.
    pub fn next(&self) -> impl Iterator<Item = &Queued> {
        let next = next(
            self.group.as_ref(),
            self.queue().map(Queued::claim),
            self.limit,
        );
        let members = self.group.iter().flat_map(|group| &group.members);
        let members = members.filter(|_| !self.waiters.is_empty());
        let modes: HashMap<_, _> = members.map(|it| (it.owner, it.mode())).collect();
        let has_it = move |queued: &Queued| {
            let (owner, _, mode) = queued.claim();
            modes.get(&owner).is_some_and(|had| had.covers(mode))
        };
        let queue = self.queue().chain(&self.far_back).enumerate();
        queue
            .filter(move |(place, queued)| *place < next || has_it(queued))
            .map(|(_, queued)| queued)
    }

    /// How long until the end of a lease, or of a waiter that does not report, may change whose turn it is.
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
