//! Locks that several owners hold together. Scripts decide who may enter; see `lib/group.lua`.

use std::{
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use lock_core::{
    Attempt, Busy, Claim, FencingToken, Grant, GroupInfo, GroupWaiter, HoldId, LockKey, Member,
    Membership, Mode, OwnerId, Release, Renewal, SharedAttempt, SharedRenewal, StoreError,
    backend::{larger, may_be_member},
};
use redis::Value;

use crate::{
    connection::Reply,
    error::{Failure, unexpected_reply},
    ops::{
        batch::{Request, Verb},
        exclusive::Node,
    },
    record::{self, Part, int, text},
};

/// The permits of an exclusive hold in the scripts.
const ALL: u64 = 1 << 40;

/// What enter/slow.lua does for a claim.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// Lets it enter if there is room.
    Enter,
    /// The same; otherwise the claim will queue.
    Queue,
    /// Renews its lease.
    Renew,
}

/// Which holds of a member leave/slow.lua ends.
#[derive(Clone, Copy, Debug)]
enum Holds {
    One(HoldId),
    /// All, if the owner joined at this time: a resent request must not end its next membership.
    All {
        since: u64,
    },
}

/// The reply of enter/slow.lua. The error says whether another owner has the lock.
type Entered = Result<Membership, bool>;

impl Node {
    async fn enter(&self, claim: &Claim, mode: Mode, action: Action) -> Result<Entered, Failure> {
        self.enter_above(claim, mode, action, None).await
    }

    /// The same, perhaps for a lock that other servers have granted with a token.
    async fn enter_above(
        &self,
        claim: &Claim,
        mode: Mode,
        action: Action,
        given: Option<FencingToken>,
    ) -> Result<Entered, Failure> {
        self.shares.store(true, Ordering::Relaxed);
        let ttl = self.granted(claim.ttl);
        let (permits, limit) = demand(mode);
        let batcher = &self.batcher;
        let alone = || {
            let script = &batcher.scripts.enter;
            batcher.run(script, &claim.key, &Part::GROUP, move |command| {
                command
                    .arg(claim.owner.to_string())
                    .arg(claim.hold.to_string())
                    .arg(ttl.as_millis())
                    .arg(record::asker(&claim.asker, batcher.format.can_notify))
                    .arg(permits)
                    .arg(limit)
                    .arg(match action {
                        Action::Enter => "",
                        Action::Queue => "queue",
                        Action::Renew => "renew",
                    })
                    .arg(given.map(|token| token.to_string()));
            })
        };
        let reply = match mode {
            Mode::Shared { permits, limit, .. } if action != Action::Renew && given.is_none() => {
                let verb = Verb::Join {
                    ttl,
                    permits,
                    limit,
                };
                let claim = claim.clone();
                batcher.send(&Request { claim, verb }, alone).await?
            }
            _ => alone().await?,
        };
        let read = || {
            let parts = match &reply.value {
                Value::Array(parts) => parts,
                gone => return Some(Err(int(gone)? == 2)),
            };
            let [Value::Int(1), token, founder, holds, reason @ ..] = parts.as_slice() else {
                return None;
            };
            let holds = u32::try_from(int(holds)?).ok()?;
            let founder = text(founder)?.parse().ok()?;
            let mut member = Membership::new(ttl, holds, text(token)?.parse().ok()?, founder);
            member.revocation = reason.first().and_then(text).map(Arc::from);
            Some(Ok(member))
        };
        match (read(), reply.missing) {
            (Some(Ok(_)), Some(missing)) => Err(missing.into()),
            (Some(Ok(member)), None) => {
                if action != Action::Renew {
                    self.server().check_uptime()?;
                }
                Ok(Ok(member))
            }
            (Some(answer), _) => Ok(answer),
            (None, _) => Err(unexpected_reply(&reply.value).into()),
        }
    }

    /// If there is no room for the claim, acquire/fast.lua puts it into the queue as an exclusive one. That may
    /// grant it the whole lock, which it then shares.
    pub(crate) async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, Failure> {
        self.check_vote().await?;
        let action = if claim.queue {
            Action::Queue
        } else {
            Action::Enter
        };
        if !self.waiters.is_queued(claim.hold)
            && let Ok(member) = self.enter(claim, mode, action).await?
        {
            return Ok(SharedAttempt::Admitted(member));
        }
        loop {
            let attempt = self.try_acquire_alone(claim).await?;
            if let Attempt::Busy(busy) = &attempt
                && !claim.queue
            {
                return Ok(SharedAttempt::Busy(busy.clone()));
            }
            // A member may have left before the claim was in the queue.
            match (self.enter(claim, mode, action).await?, attempt) {
                (Ok(member), _) => {
                    self.waiters.forget(claim.hold);
                    return Ok(SharedAttempt::Admitted(member));
                }
                (Err(_), Attempt::Busy(busy)) => {
                    self.waiters.mark_shared(claim.hold);
                    return Ok(SharedAttempt::Busy(busy));
                }
                (Err(_), Attempt::Granted(_)) => {}
            }
        }
    }

    /// Under which owner an exclusive claim that was not found may still be: the group, if its owner reads too,
    /// perhaps in another process; or its own, if that group has just ended. Only for a group does a client
    /// without shared locks need the permissions for them.
    async fn possible_holder(&self, claim: &Claim) -> Result<Option<OwnerId>, Failure> {
        if !may_be_member(claim) {
            return Ok(None);
        }
        if self.shares.load(Ordering::Relaxed) {
            return Ok(Some(OwnerId::GROUP));
        }
        let holder = self.inspect(&claim.key).await?.and_then(|info| info.holder);
        let owner = holder.map(|holder| holder.owner);
        Ok(owner.filter(|owner| [OwnerId::GROUP, claim.owner].contains(owner)))
    }

    pub(crate) async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, Failure> {
        self.check_vote().await?;
        let attempt = self.try_acquire_alone(claim).await?;
        if let Attempt::Busy(busy) = &attempt
            && is_of_member(claim, busy)
            && let Ok(member) = self.enter(claim, Mode::Exclusive, Action::Enter).await?
        {
            self.waiters.forget(claim.hold);
            return Ok(SharedAttempt::Admitted(member).into());
        }
        Ok(attempt)
    }

    /// An attempt for a lock that other servers have granted with `token`.
    pub(crate) async fn try_acquire_above(
        &self,
        claim: &Claim,
        mode: Mode,
        token: FencingToken,
    ) -> Result<SharedAttempt, Failure> {
        // A server that does not count yet still records the hold, so that a holder gets its vote back.
        self.recheck_uptime().await.ok();
        let enter = || self.enter_above(claim, mode, Action::Enter, Some(token));
        if !mode.is_exclusive()
            && let Ok(member) = enter().await?
        {
            return Ok(SharedAttempt::Admitted(member));
        }
        match self.try_acquire_alone_above(claim, token).await? {
            Attempt::Granted(grant) if mode.is_exclusive() => {
                let Grant { token, ttl, holds } = grant;
                let alone = Membership::new(ttl, holds, token, claim.owner);
                Ok(SharedAttempt::Admitted(alone))
            }
            Attempt::Busy(busy) if !mode.is_exclusive() || !is_of_member(claim, &busy) => {
                Ok(SharedAttempt::Busy(busy))
            }
            // It has the lock alone, and shares it; or it wants it alone, and has a part in it.
            attempt => match (enter().await?, attempt) {
                (Ok(member), _) => Ok(SharedAttempt::Admitted(member)),
                (Err(_), Attempt::Busy(busy)) => Ok(SharedAttempt::Busy(busy)),
                (Err(_), Attempt::Granted(_)) => Ok(SharedAttempt::Busy(Busy::default())),
            },
        }
    }

    pub(crate) async fn renew_member(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedRenewal, Failure> {
        Ok(match self.enter(claim, mode, Action::Renew).await? {
            Ok(member) => SharedRenewal::Renewed(member),
            Err(taken_over) => SharedRenewal::Gone { taken_over },
        })
    }

    /// The answers are in the order of the claims.
    pub(crate) async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, Failure>> {
        let mut answers: Vec<_> = self.renew_alone(claims).await.collect();
        for (answer, claim) in answers.iter_mut().zip(claims) {
            if matches!(answer, Ok(Renewal::Gone { taken_over: true })) {
                *answer = self.renew_in_group(claim).await;
            }
        }
        answers
    }

    /// Renews an exclusive hold of a lock that shows another holder, which may be a group of its owner.
    async fn renew_in_group(&self, claim: &Claim) -> Result<Renewal, Failure> {
        if self.possible_holder(claim).await?.is_none() {
            return Ok(Renewal::Gone { taken_over: true });
        }
        Ok(
            match self.enter(claim, Mode::Exclusive, Action::Renew).await? {
                Ok(Membership {
                    ttl, revocation, ..
                }) => Renewal::Renewed { ttl, revocation },
                Err(taken_over) => Renewal::Gone { taken_over },
            },
        )
    }

    pub(crate) async fn release(&self, claim: &Claim) -> Result<Release, Failure> {
        let answer = self.withdraw(claim).await?;
        if answer != Release::NotHeld {
            return Ok(answer);
        }
        match self.possible_holder(claim).await? {
            Some(OwnerId::GROUP) => self.leave(claim).await,
            Some(_) => self.withdraw(claim).await,
            None => Ok(answer),
        }
    }

    /// Releases a claim that belongs to no group, or removes it from the queue. There it may have blocked
    /// others, which are then notified.
    async fn withdraw(&self, claim: &Claim) -> Result<Release, Failure> {
        let answer = self.release_alone(claim).await?;
        if answer == Release::Withdrawn && self.shares.load(Ordering::Relaxed) {
            let batcher = &self.batcher;
            let notified = batcher.run(&batcher.scripts.tell, &claim.key, &Part::GROUP, |_| ());
            if let Err(why) = notified.await {
                tracing::debug!(why = %why.error, "waiters were not notified; they poll");
            }
        }
        Ok(answer)
    }

    pub(crate) async fn release_shared(&self, claim: &Claim) -> Result<Release, Failure> {
        match self.leave(claim).await? {
            Release::NotHeld => self.withdraw(claim).await,
            left => {
                self.waiters.forget(claim.hold);
                Ok(left)
            }
        }
    }

    /// Ends one hold of a member.
    async fn leave(&self, claim: &Claim) -> Result<Release, Failure> {
        let request = Request {
            claim: claim.clone(),
            verb: Verb::Leave,
        };
        let alone = || self.end_holds(&claim.key, claim.owner, Holds::One(claim.hold));
        read_release(&self.batcher.send(&request, alone).await?)
    }

    /// Ends holds of a member; returns the reply of leave/slow.lua.
    fn end_holds<'a>(
        &'a self,
        key: &'a LockKey,
        owner: OwnerId,
        holds: Holds,
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        let script = &self.batcher.scripts.leave;
        self.batcher.run(script, key, &Part::GROUP, move |command| {
            command.arg(owner.to_string());
            match holds {
                Holds::One(hold) => command.arg(hold.to_string()),
                Holds::All { since } => command.arg("").arg(since),
            };
        })
    }

    pub(crate) async fn remove_member(
        &self,
        key: &LockKey,
        owner: OwnerId,
    ) -> Result<bool, Failure> {
        while let Some(since) = member_since(&self.read_members(key).await?, owner) {
            let reply = self.end_holds(key, owner, Holds::All { since }).await?;
            if read_release(&reply)? != Release::NotHeld {
                return Ok(true);
            }
        }
        // An owner that holds the lock alone is in no group.
        let holder = self.inspect(key).await?.and_then(|info| info.holder);
        match holder.filter(|holder| holder.owner == owner) {
            Some(holder) => self.force_release(key, Some(holder.token)).await,
            None => Ok(false),
        }
    }

    pub(crate) async fn set_limit(
        &self,
        key: &LockKey,
        limit: Option<NonZeroU32>,
    ) -> Result<(), Failure> {
        let batcher = &self.batcher;
        let reply = batcher.run(&batcher.scripts.limit, key, &Part::GROUP, |command| {
            command.arg(limit.map(|limit| limit.to_string()).unwrap_or_default());
        });
        reply.await.map(drop)
    }

    pub(crate) async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, Failure> {
        let reply = self.read_members(key).await?;
        read_group(&reply).ok_or_else(|| unexpected_reply(&reply).into())
    }

    /// The reply of members.lua.
    async fn read_members(&self, key: &LockKey) -> Result<Value, Failure> {
        const PARTS: [Part; 6] = [
            Part::Claim,
            Part::Queue,
            Part::Waiters,
            Part::Members,
            Part::Leases,
            Part::Limit,
        ];
        let batcher = &self.batcher;
        let reply = batcher.run(&batcher.scripts.members, key, &PARTS, |_| ());
        Ok(reply.await?.value)
    }
}

/// The permits and the limit of a mode in the scripts.
pub(crate) fn demand(mode: Mode) -> (u64, u64) {
    match mode {
        Mode::Shared { permits, limit, .. } => (permits.get().into(), limit.get().into()),
        _ => (ALL, ALL),
    }
}

/// Whether an exclusive claim that was refused may be that of a member of the group.
fn is_of_member(claim: &Claim, busy: &Busy) -> bool {
    let holder = busy.holder.as_ref();
    holder.is_some_and(|holder| holder.owner == OwnerId::GROUP) && may_be_member(claim)
}

/// Reads the reply of leave/slow.lua.
fn read_release(reply: &Reply) -> Result<Release, Failure> {
    match int(&reply.value) {
        Some(-2) if reply.resent => Err(StoreError::transient(
            "the connection broke during the release, which may have been applied",
        )
        .into()),
        Some(-2) => Ok(Release::NotHeld),
        Some(holds) if holds >= 0 => Ok(Release::Released {
            holds: holds as u32,
        }),
        _ => Err(unexpected_reply(&reply.value).into()),
    }
}

/// When an owner joined the group, from the reply of members.lua.
fn member_since(reply: &Value, owner: OwnerId) -> Option<u64> {
    let members = reply.as_sequence()?.get(4)?.as_sequence()?;
    let owner = owner.to_string();
    let mut members = members.chunks_exact(3);
    let member = members.find(|member| text(&member[0]) == Some(&owner))?;
    text(&member[2])?.lines().nth(1)?.parse().ok()
}

fn read_group(reply: &Value) -> Option<GroupInfo> {
    let Value::Array(parts) = reply else {
        return None;
    };
    let [
        now,
        limit,
        claim,
        left,
        Value::Array(members),
        Value::Array(waiters),
    ] = parts.as_slice()
    else {
        return None;
    };
    let now: u64 = text(now)?.parse().ok()?;
    let member = |parts: &[Value]| {
        let [owner, end, entry] = parts else {
            return None;
        };
        let (holds, rest) = text(entry)?.split_once('\n')?;
        let (since, asker) = rest.split_once('\n')?;
        let since: u64 = since.parse().ok()?;
        let modes = holds.split(',').map(|hold| {
            let mut parts = hold.split(':').skip(1);
            mode(parts.next()?, parts.next()?)
        });
        let modes: Vec<Mode> = modes.collect::<Option<_>>()?;
        let holds = modes.len() as u32;
        let end: f64 = text(end)?.parse().ok()?;
        let left = Duration::from_millis((end as u64).saturating_sub(now / 1000));
        let mut member = Member::new(
            text(owner)?.parse().ok()?,
            record::read_asker(asker)?,
            modes.into_iter().reduce(larger)?,
            Duration::from_micros(now.saturating_sub(since)),
            left,
        );
        member.holds = holds;
        Some((since, member))
    };
    let mut group: Vec<_> = members.chunks(3).map(member).collect::<Option<_>>()?;
    group.sort_by_key(|(since, _)| *since);
    let mut members: Vec<Member> = group.into_iter().map(|(_, member)| member).collect();
    let holder = record::holder(claim, left, now)?;
    if let Some(holder) = holder.filter(|holder| holder.owner != OwnerId::GROUP) {
        let mut alone = Member::new(
            holder.owner,
            holder.asker,
            Mode::Exclusive,
            holder.held_for,
            holder.remaining,
        );
        alone.holds = holder.holds;
        members.push(alone);
    }
    let waiter = |parts: &[Value]| {
        let waiter = record::waiter(&parts[0], now)?;
        let mode = match text(parts.get(1)?)?.split_once('/') {
            Some((permits, limit)) => mode(permits, limit)?,
            None => Mode::Exclusive,
        };
        Some(GroupWaiter::new(waiter, mode))
    };
    let waiters = waiters.chunks(2).map(waiter).collect::<Option<_>>()?;
    Some(GroupInfo::new(members, waiters, text(limit)?.parse().ok()))
}

fn mode(permits: &str, limit: &str) -> Option<Mode> {
    if permits.parse() == Ok(ALL) {
        return Some(Mode::Exclusive);
    }
    Some(Mode::shared(permits.parse().ok()?, limit.parse().ok()?))
}
