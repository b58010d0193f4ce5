//! Reads the replies of the scripts. Each script's header lists them.

use std::{sync::Arc, time::Duration};

use lock_core::{
    Attempt, Busy, Grant, GroupInfo, GroupWaiter, Member, OwnerId, Release, Renewal, StoreError,
    Ttl,
    backend::{Membership, larger, sole_member},
};
use redis::Value;

use crate::{
    error::{reply_error, unexpected_reply},
    record::{self, MemberEntry, int, text},
};

const REFUSED: i64 = 0;
const GRANTED: i64 = 1;
const TAKEN_OVER: i64 = 2;
const WITHDRAWN: i64 = -1;
const NOT_HELD: i64 = -2;
const WITHDRAWN_BESIDE_GROUP: i64 = -3;
const NOT_HELD_BESIDE_GROUP: i64 = -4;

/// Parses the reply of acquire.lua.
pub(crate) fn attempt(reply: &Value, ttl: Ttl) -> Option<Attempt> {
    let parts = match reply {
        Value::Array(parts) => parts,
        token => {
            return Some(Attempt::Granted(Grant {
                token: text(token)?.parse().ok()?,
                ttl,
                holds: 1,
                founder: None,
            }));
        }
    };
    match parts.as_slice() {
        [Value::Int(GRANTED), token, holds] => Some(Attempt::Granted(Grant {
            token: text(token)?.parse().ok()?,
            ttl,
            holds: u32::try_from(int(holds)?).ok()?,
            founder: None,
        })),
        _ => busy(reply).map(Attempt::Busy),
    }
}

/// Parses one lock's entry in the reply of renew.lua.
pub(crate) fn renewal(answer: &Value, ttl: Ttl) -> Result<Renewal, StoreError> {
    match answer {
        Value::Int(GRANTED) => Ok(Renewal::Renewed {
            ttl,
            revocation: None,
            grant: None,
        }),
        Value::Array(parts) => match parts.as_slice() {
            [Value::BulkString(reason)] => Ok(Renewal::Renewed {
                ttl,
                revocation: Some(String::from_utf8_lossy(reason).into()),
                grant: None,
            }),
            _ => Err(unexpected_reply(answer)),
        },
        Value::Int(REFUSED) => Ok(Renewal::Gone { taken_over: false }),
        Value::Int(TAKEN_OVER) => Ok(Renewal::Gone { taken_over: true }),
        other => match text(other) {
            Some(error) => Err(reply_error(error)),
            None => Err(unexpected_reply(other)),
        },
    }
}

/// The reply of acquire_shared.lua.
pub(crate) enum MemberReply {
    Granted(Membership),
    Refused { taken_over: bool },
}

/// Parses the reply of acquire_shared.lua, for an attempt or a renewal.
pub(crate) fn membership(reply: &Value, ttl: Ttl) -> Option<MemberReply> {
    let Value::Array(parts) = reply else {
        let taken_over = int(reply)? == TAKEN_OVER;
        return Some(MemberReply::Refused { taken_over });
    };
    let [Value::Int(GRANTED), token, founder, holds, reason @ ..] = parts.as_slice() else {
        return None;
    };
    let holds = u32::try_from(int(holds)?).ok()?;
    let founder = text(founder)?.parse().ok()?;
    let mut member = Membership::new(ttl, holds, text(token)?.parse().ok()?, founder);
    member.revocation = reason.first().and_then(text).map(Arc::from);
    Some(MemberReply::Granted(member))
}

/// Parses a busy reply to an attempt in any mode.
pub(crate) fn busy(reply: &Value) -> Option<Busy> {
    match reply.as_sequence()? {
        [Value::Int(REFUSED), parts @ ..] => record::busy(parts),
        _ => None,
    }
}

/// Parses the reply of release.lua and release_shared.lua, without its notification.
pub(crate) fn release(reply: &Value, was_resent: bool) -> Result<Release, StoreError> {
    match int(reply) {
        Some(WITHDRAWN | WITHDRAWN_BESIDE_GROUP) => Ok(Release::Withdrawn),
        // The first request may have released it.
        Some(NOT_HELD | NOT_HELD_BESIDE_GROUP) if was_resent => Err(StoreError::transient(
            "the connection broke during the release, which may have been applied",
        )),
        Some(NOT_HELD | NOT_HELD_BESIDE_GROUP) => Ok(Release::NotHeld),
        Some(holds) if holds >= 0 => Ok(Release::Released {
            holds: holds as u32,
        }),
        _ => Err(unexpected_reply(reply)),
    }
}

/// Whether the reply of release.lua says that the lock's group may have the hold.
pub(crate) fn may_be_member(reply: &Value) -> bool {
    matches!(
        int(reply),
        Some(WITHDRAWN_BESIDE_GROUP | NOT_HELD_BESIDE_GROUP)
    )
}

/// When an owner joined the group, from the reply of members.lua.
pub(crate) fn member_since(reply: &Value, owner: OwnerId) -> Option<u64> {
    let members = reply.as_sequence()?.get(4)?.as_sequence()?;
    let owner = owner.to_string();
    let mut members = members.as_chunks::<3>().0.iter();
    let member = members.find(|member| text(&member[0]) == Some(&owner))?;
    Some(MemberEntry::read(text(&member[2])?)?.since)
}

/// Parses the reply of members.lua.
pub(crate) fn group(reply: &Value) -> Option<GroupInfo> {
    let [
        now,
        limit,
        claim,
        left,
        Value::Array(members),
        Value::Array(waiters),
    ] = reply.as_sequence()?
    else {
        return None;
    };
    let now: u64 = text(now)?.parse().ok()?;
    let members = members.chunks(3).map(|parts| member(parts, now));
    let mut members: Vec<_> = members.collect::<Option<_>>()?;
    members.sort_by_key(|(since, _)| *since);
    let mut members: Vec<Member> = members.into_iter().map(|(_, member)| member).collect();
    let holder = record::holder(claim, left, now)?;
    members.extend(
        holder
            .filter(|holder| holder.owner != OwnerId::GROUP)
            .map(sole_member),
    );
    let waiters = waiters.chunks(2).map(|parts| waiter(parts, now));
    let waiters = waiters.collect::<Option<_>>()?;
    Some(GroupInfo::new(members, waiters, text(limit)?.parse().ok()))
}

/// Parses a member and its join time. That time and `now` are in µs.
fn member(parts: &[Value], now: u64) -> Option<(u64, Member)> {
    let [owner, end, entry] = parts else {
        return None;
    };
    let MemberEntry {
        modes,
        since,
        asker,
    } = MemberEntry::read(text(entry)?)?;
    let end: f64 = text(end)?.parse().ok()?;
    let mut member = Member::new(
        text(owner)?.parse().ok()?,
        asker,
        modes.iter().copied().reduce(larger)?,
        Duration::from_micros(now.saturating_sub(since)),
        Duration::from_millis((end as u64).saturating_sub(now / 1000)),
    );
    member.holds = modes.len() as u32;
    Some((since, member))
}

fn waiter(parts: &[Value], now: u64) -> Option<GroupWaiter> {
    let waiter = record::waiter(&parts[0], now)?;
    Some(GroupWaiter::new(
        waiter,
        record::waiter_mode(text(parts.get(1)?)?)?,
    ))
}
