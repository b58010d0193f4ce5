//! The holders of a lock: one exclusive owner, or a group. Plain state for stores that decide in this process;
//! callers pass the time.

use std::{
    collections::{BTreeMap, HashMap},
    iter,
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use smallvec::SmallVec;

use super::membership::Membership;
use crate::{
    Asker, Claim, FencingToken, HoldId, Holder, Member, Mode, Moment, OwnerId, Ttl,
    types::mode::admitted_beside,
};

/// One grant of a lock, with all its members.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    pub token: FencingToken,
    /// The owner that was granted the token.
    pub founder: OwnerId,
    pub since: Moment,
    /// The release request that is shown for the group: that of the first member that has one.
    pub revocation: Option<Arc<str>>,
    /// In the order of their arrival.
    pub members: SmallVec<[GroupMember; 1]>,
}

/// One owner's holds in a group.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupMember {
    pub owner: OwnerId,
    /// Never empty.
    pub holds: Vec<(HoldId, Mode)>,
    pub asker: Arc<Asker>,
    pub since: Moment,
    pub expires: Moment,
    /// When each exclusive hold expires while the member also has shared holds, whose renewals do not extend it.
    ///
    /// A hold is listed once it is acquired or renewed in that state. Until then it may belong to an older client,
    /// which would not extend its entry.
    pub write_leases: BTreeMap<HoldId, Moment>,
    /// The reason of the first release request since the member joined.
    pub revocation: Option<Arc<str>>,
}

impl Group {
    /// Creates a grant without members.
    pub fn new(token: FencingToken, founder: OwnerId, since: Moment) -> Self {
        Self {
            token,
            founder,
            since,
            revocation: None,
            members: SmallVec::new(),
        }
    }

    /// Sets the members of a store that has a record for each hold. Records of one owner are merged.
    pub fn with_members(mut self, records: impl IntoIterator<Item = GroupMember>) -> Self {
        let mut index_of = HashMap::new();
        for record in records {
            let index = *index_of.entry(record.owner).or_insert(self.members.len());
            let Some(member) = self.members.get_mut(index) else {
                self.members.push(record);
                continue;
            };
            member.expires = member.expires.max(record.expires);
            member.revocation = member.revocation.take().or(record.revocation);
            for hold in record.holds {
                if member.holds.iter().all(|(other, _)| *other != hold.0) {
                    member.holds.push(hold);
                }
            }
        }
        self.update_revocation();
        self
    }

    /// Asks the current members to release the lock. Returns `false` and does nothing if `token` does not match.
    pub fn request_release(&mut self, token: Option<FencingToken>, reason: &Arc<str>) -> bool {
        if token.is_some_and(|token| token != self.token) {
            return false;
        }
        for member in &mut self.members {
            member.revocation.get_or_insert_with(|| reason.clone());
        }
        self.update_revocation();
        true
    }

    fn update_revocation(&mut self) {
        self.revocation = self
            .members
            .iter()
            .find_map(|member| member.revocation.clone());
    }

    /// The mode of each member.
    pub fn modes(&self) -> impl Iterator<Item = Mode> + Clone {
        self.members.iter().map(GroupMember::mode)
    }

    /// Whether the lock is held in a shared mode, even if only by one member.
    pub fn is_shared(&self) -> bool {
        self.modes().next().is_some_and(|mode| !mode.is_exclusive())
    }

    /// The mode of an owner, if it is a member.
    pub fn mode_of(&self, owner: OwnerId) -> Option<Mode> {
        self.find(owner).map(GroupMember::mode)
    }

    fn find(&self, owner: OwnerId) -> Option<&GroupMember> {
        self.members.iter().find(|member| member.owner == owner)
    }

    /// Whether a request can be granted now: its owner's mode already covers it, or it is compatible with the other
    /// members and all waiters `ahead`.
    pub fn admits(
        &self,
        (owner, hold, mode): (OwnerId, HoldId, Mode),
        ahead: impl Iterator<Item = Mode> + Clone,
        limit: Option<NonZeroU32>,
    ) -> bool {
        if let Some(own) = self.find(owner)
            && (own.has(hold, mode) || own.mode().covers(mode))
        {
            return true;
        }
        let others = self.members.iter().filter(|member| member.owner != owner);
        fits(others.map(GroupMember::mode), ahead, mode, limit)
    }

    /// Adds the hold of an admitted request. A member that becomes the exclusive owner gets `token`.
    pub fn enter(
        &mut self,
        claim: &Claim,
        ttl: Ttl,
        token: FencingToken,
        now: Moment,
    ) -> Membership {
        let index = self.members.iter().position(|m| m.owner == claim.owner);
        let index = index.unwrap_or_else(|| {
            self.members.push(GroupMember {
                owner: claim.owner,
                holds: Vec::with_capacity(1),
                asker: claim.asker.clone(),
                since: now,
                expires: now,
                write_leases: BTreeMap::new(),
                revocation: None,
            });
            self.members.len() - 1
        });
        let member = &mut self.members[index];
        if claim.mode.is_exclusive() && !member.holds.is_empty() && !member.mode().is_exclusive() {
            // A new token fences off former members, which still have the old one.
            (self.token, self.founder, self.revocation) = (token, claim.owner, None);
            member.revocation = None;
        }
        self.grant(index, claim.hold, claim.mode, ttl, now)
    }

    /// Extends the lease of a hold, and downgrades it if the request's mode is smaller.
    pub fn renew(&mut self, claim: &Claim, ttl: Ttl, now: Moment) -> Option<Membership> {
        let is_match = |member: &GroupMember| {
            member.owner == claim.owner && member.has(claim.hold, claim.mode)
        };
        let index = self.members.iter().position(is_match)?;
        Some(self.grant(index, claim.hold, claim.mode, ttl, now))
    }

    /// Ends a member's lease within the TTL of `claim`, if that is its only hold. Returns whether it is.
    pub fn shorten(&mut self, claim: &Claim, now: Moment) -> bool {
        let is_only_hold = |member: &&mut GroupMember| {
            member.owner == claim.owner
                && matches!(member.holds[..], [(hold, _)] if hold == claim.hold)
        };
        let Some(member) = self.members.iter_mut().find(is_only_hold) else {
            return false;
        };
        member.expires = member.expires.min(now + claim.ttl.as_duration());
        true
    }

    /// Returns the membership of a hold that has exactly this mode, if its lease lasts for `ttl` after `start`. This
    /// confirms a renewal that the server has made.
    pub fn confirm(&self, claim: &Claim, ttl: Ttl, start: Moment) -> Option<Membership> {
        let member = self.find(claim.owner)?;
        if !member.holds.contains(&(claim.hold, claim.mode))
            || member.expires < start + ttl.as_duration()
        {
            return None;
        }
        Some(self.membership(member, ttl))
    }

    fn grant(
        &mut self,
        index: usize,
        hold: HoldId,
        mode: Mode,
        ttl: Ttl,
        now: Moment,
    ) -> Membership {
        self.members[index].grant(hold, mode, now + ttl.as_duration());
        self.membership(&self.members[index], ttl)
    }

    fn membership(&self, member: &GroupMember, ttl: Ttl) -> Membership {
        Membership {
            revocation: member.revocation.clone(),
            ..Membership::new(ttl, member.holds.len() as u32, self.token, self.founder)
        }
    }

    /// Releases one hold. Returns its owner's remaining hold count.
    pub fn leave(&mut self, claim: &Claim) -> Option<u32> {
        let member = self
            .members
            .iter_mut()
            .find(|member| member.owner == claim.owner)?;
        let index = member
            .holds
            .iter()
            .position(|(hold, _)| *hold == claim.hold)?;
        member.holds.swap_remove(index);
        member.prune_write_leases();
        let left = member.holds.len() as u32;
        self.retain(|member| !member.holds.is_empty());
        Some(left)
    }

    /// Releases all holds of an owner. Returns whether it had any.
    pub fn remove(&mut self, owner: OwnerId) -> bool {
        self.retain(|member| member.owner != owner)
    }

    /// Removes the members and the exclusive holds whose lease has ended by `now`. Returns whether there were any.
    pub fn expire(&mut self, now: Moment) -> bool {
        let mut has_expired = self.retain(|member| member.expires > now);
        for member in &mut self.members {
            has_expired |= member.expire_writes(now);
        }
        has_expired
    }

    fn retain(&mut self, keep: impl Fn(&GroupMember) -> bool) -> bool {
        let before = self.members.len();
        self.members.retain(|member| keep(member));
        let has_removed = self.members.len() < before;
        if has_removed && self.revocation.is_some() {
            self.update_revocation();
        }
        has_removed
    }

    /// When the last lease ends.
    pub fn expires(&self) -> Moment {
        let ends = self.members.iter().map(|member| member.expires);
        ends.max().unwrap_or_default()
    }

    /// How long the group blocks a request in this mode without renewals. One expired lease may make room for
    /// another member, but an exclusive request needs all to expire.
    pub fn remaining(&self, mode: Mode, now: Moment) -> Duration {
        let first = self.members.iter().map(GroupMember::next_expiry).min();
        match first {
            Some(first) if !mode.is_exclusive() => first.since(now),
            _ => self.expires().since(now),
        }
    }

    /// Summarizes the group as a single holder.
    pub fn holder(&self, now: Moment) -> Option<Holder> {
        let first = self.members.first()?;
        let (owner, asker, holds) = if self.is_shared() {
            (OwnerId::GROUP, shared_asker(&first.asker), 1)
        } else {
            let holds = first.holds.len() as u32;
            (first.owner, first.asker.clone(), holds)
        };
        Some(Holder {
            owner,
            asker,
            token: self.token,
            holds,
            held_for: now.since(self.since),
            remaining: self.expires().since(now),
            revocation: self.revocation.clone(),
        })
    }

    /// All members, as an operator sees them.
    pub fn info(&self, now: Moment) -> Vec<Member> {
        let info = |member: &GroupMember| Member {
            owner: member.owner,
            asker: member.asker.clone(),
            mode: member.mode(),
            holds: member.holds.len() as u32,
            held_for: now.since(member.since),
            remaining: member.expires.since(now),
        };
        self.members.iter().map(info).collect()
    }
}

/// The larger of two modes. With the same number of permits it is the one with the smaller limit, so that
/// their order does not matter.
pub fn larger(one: Mode, other: Mode) -> Mode {
    let limit = |mode| match mode {
        Mode::Shared { limit, .. } => limit.get(),
        Mode::Exclusive => 0,
    };
    match (one.covers(other), other.covers(one)) {
        (true, true) if limit(other) < limit(one) => other,
        (true, _) => one,
        (false, _) => other,
    }
}

impl GroupMember {
    /// The largest mode of its holds.
    pub fn mode(&self) -> Mode {
        let modes = self.holds.iter().map(|(_, mode)| *mode);
        modes.reduce(larger).unwrap_or(Mode::READ)
    }

    /// Whether a request for `hold` in `mode` is a duplicate. An exclusive request for a shared hold is not.
    fn has(&self, hold: HoldId, mode: Mode) -> bool {
        let mut holds = self.holds.iter();
        holds.any(|(id, current)| *id == hold && (!mode.is_exclusive() || current.is_exclusive()))
    }

    /// When the first of its leases ends.
    pub fn next_expiry(&self) -> Moment {
        let writes = self.write_leases.values().copied();
        writes.fold(self.expires, Moment::min)
    }

    /// Adds or renews a hold, so that it lasts at least `until`.
    fn grant(&mut self, hold: HoldId, mode: Mode, until: Moment) {
        if mode.is_exclusive() && self.has_shared_hold() {
            // An existing hold was promised the member's lease, which must not be shortened.
            let is_new = self.holds.iter().all(|(other, _)| *other != hold);
            let promised = if is_new { until } else { self.expires };
            let lease = self.write_leases.entry(hold).or_insert(promised);
            *lease = until.max(*lease);
        }
        self.enter(hold, mode);
        self.expires = self.expires.max(until);
        self.prune_write_leases();
    }

    fn has_shared_hold(&self) -> bool {
        self.holds.iter().any(|(_, mode)| !mode.is_exclusive())
    }

    /// Keeps write leases only for the exclusive holds of a member that also has a shared hold.
    fn prune_write_leases(&mut self) {
        if self.write_leases.is_empty() {
            return;
        }
        let (is_mixed, holds) = (self.has_shared_hold(), &self.holds);
        self.write_leases
            .retain(|hold, _| is_mixed && holds.contains(&(*hold, Mode::Exclusive)));
    }

    /// Removes the exclusive holds whose own lease has ended by `now`. Returns whether there were any.
    fn expire_writes(&mut self, now: Moment) -> bool {
        let (before, leases) = (self.holds.len(), &self.write_leases);
        self.holds
            .retain(|(hold, _)| leases.get(hold).is_none_or(|end| *end > now));
        self.prune_write_leases();
        self.holds.len() < before
    }

    /// Adds a hold, downgrades it, or upgrades it to exclusive.
    fn enter(&mut self, hold: HoldId, mode: Mode) {
        match self.holds.iter_mut().find(|(id, _)| *id == hold) {
            Some((_, current)) if current.covers(mode) || mode.is_exclusive() => *current = mode,
            Some(_) => {}
            None => self.holds.push((hold, mode)),
        }
    }
}

/// Returns how many waiters at the front of the queue can be granted now: all that are compatible, or just the first if
/// it is a member that is upgrading.
pub fn next(
    group: Option<&Group>,
    waiting: impl Iterator<Item = (OwnerId, HoldId, Mode)> + Clone,
    limit: Option<NonZeroU32>,
) -> usize {
    let inside = group.into_iter().flat_map(Group::modes);
    let modes = waiting.clone().map(|(_, _, mode)| mode);
    match admitted_beside(inside, modes, limit) {
        0 => {
            let mut first = group.into_iter().zip(waiting);
            let wants_more =
                |(group, first): (&Group, _)| group.admits(first, iter::empty(), limit);
            usize::from(first.next().is_some_and(wants_more))
        }
        next => next,
    }
}

/// Whether a request is compatible with the other holders and the waiters ahead of it.
pub fn fits(
    holders: impl IntoIterator<Item = Mode>,
    ahead: impl Iterator<Item = Mode> + Clone,
    mode: Mode,
    limit: Option<NonZeroU32>,
) -> bool {
    // This reads no further than the first incompatible request.
    let mut claims = ahead.chain([mode]);
    let count = admitted_beside(holders, claims.clone(), limit);
    claims.nth(count).is_none()
}

/// The asker that is shown for a group: "shared", with the host and the process of its first member.
pub fn shared_asker(first: &Asker) -> Arc<Asker> {
    let label = Some("shared".to_owned());
    let asker = Asker::new(label, first.host().to_owned(), first.pid());
    Arc::new(asker.unwrap_or_else(|_| unreachable!("both names are valid")))
}

/// Describes an exclusive holder as the only member of a group.
pub fn sole_member(holder: Holder) -> Member {
    let mut member = Member::new(
        holder.owner,
        holder.asker,
        Mode::Exclusive,
        holder.held_for,
        holder.remaining,
    );
    member.holds = holder.holds;
    member
}
