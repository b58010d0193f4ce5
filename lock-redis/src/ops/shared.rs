//! Shared locks. The scripts decide which requests are granted; see `lib/group.lua`.

use std::{num::NonZeroU32, sync::atomic::Ordering};

use futures_util::future::{BoxFuture, join_all};
use lock_core::{
    Attempt, Busy, Claim, FencingToken, GroupInfo, HoldId, LockKey, Mode, OwnerId, Release,
    Renewal, Ticket,
    backend::{Membership, Modes, may_be_upgrade},
};
use redis::Value;

use crate::{
    connection::Reply,
    error::{Failure, unexpected_reply},
    node::Node,
    ops::{
        batch::{Operation, Request},
        proposed_token::{Backing, ProposedToken},
        reply::{self, MemberReply},
    },
    record::{self, Part, permits_and_limit},
    wait::place::Place,
};

/// What the script `acquire_shared` does with a request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Action<'a> {
    /// Grants the request if it fits, with the proposed token, if any.
    Join(Option<ProposedToken>),
    /// Grants the request if it fits, and otherwise describes the holder. With a channel, the request then queues.
    Attempt {
        channel: Option<&'a str>,
        place: Option<Place>,
    },
    /// Renews the member's lease.
    Renew,
}

/// The holds of a member that the script `release_shared` releases.
#[derive(Clone, Copy, Debug)]
enum HoldSelector {
    One(HoldId),
    /// All holds, if the owner joined at `since`. A resent request must not release a later membership.
    All {
        since: u64,
    },
}

impl Modes for Node {
    type Error = Failure;

    async fn acquire_exclusive(&self, claim: &Claim) -> Result<Attempt, Failure> {
        self.attempt_or_queue(claim).await
    }

    /// A canceled request may have blocked others, which are then notified.
    async fn release_exclusive(&self, claim: &Claim) -> Result<Option<Release>, Failure> {
        let (answer, may_be_member) = self.release_or_withdraw(claim).await?;
        if answer == Release::NotHeld {
            return Ok((!may_be_member).then_some(answer));
        }
        // A late copy of an attempt queues a hold that is in the group already.
        if may_be_member
            && let released @ Release::Released { .. } = self.release_member(claim).await?
        {
            return Ok(Some(released));
        }
        if answer == Release::Withdrawn && self.shares.load(Ordering::Relaxed) {
            let batcher = &self.batcher;
            let notified = batcher.run(&batcher.scripts.notify, &claim.key, &Part::GROUP, |_| ());
            if let Err(error) = notified.await {
                tracing::debug!(error = %error.error, "waiters were not notified; they poll");
            }
        }
        Ok(Some(answer))
    }

    async fn acquire_member(&self, claim: &Claim) -> Result<Attempt, Failure> {
        self.attempt_or_queue(claim).await
    }

    async fn upgrade_member(&self, claim: &Claim, busy: Busy) -> Result<Attempt, Failure> {
        let joined = self.join_group(claim, None);
        let Some(member) = joined.await? else {
            return Ok(Attempt::Busy(busy));
        };
        self.waiters.forget(claim.hold);
        Ok(member.granted(claim))
    }

    async fn renew_member(&self, claim: &Claim) -> Result<Renewal, Failure> {
        let reply = self.run_acquire_shared(claim, Action::Renew).await?;
        Ok(match self.read_membership(claim, &reply)? {
            MemberReply::Granted(member) => member.renewed(claim),
            MemberReply::Refused { taken_over } => Renewal::Gone { taken_over },
        })
    }

    async fn release_member(&self, claim: &Claim) -> Result<Release, Failure> {
        let request = Request {
            claim: claim.clone(),
            operation: Operation::ReleaseShared,
        };
        let unbatched =
            || self.release_holds(&claim.key, claim.owner, HoldSelector::One(claim.hold));
        let reply = self.batcher.send(&request, unbatched).await?;
        let release = reply::release(&reply.value, reply.resent)?;
        if release != Release::NotHeld {
            self.waiters.forget(claim.hold);
        }
        Ok(release)
    }

    /// A client that has not shared a lock reads the holder first: it needs the permissions for a group's keys
    /// only if there is a group.
    async fn may_be_member(&self, claim: &Claim) -> Result<bool, Failure> {
        if self.shares.load(Ordering::Relaxed) {
            return Ok(true);
        }
        let holder = self.inspect(&claim.key).await?.and_then(|info| info.holder);
        Ok(holder.is_some_and(|holder| [OwnerId::GROUP, claim.owner].contains(&holder.owner)))
    }
}

impl Node {
    /// Makes one shared attempt, and also returns the raw reply. The arguments are the same as for an exclusive
    /// attempt.
    pub(super) async fn attempt_shared(
        &self,
        claim: &Claim,
        channel: Option<&str>,
        place: Option<Place>,
    ) -> Result<(Attempt, Value), Failure> {
        let action = Action::Attempt { channel, place };
        let reply = self.run_acquire_shared(claim, action).await?;
        let attempt = match reply::busy(&reply.value) {
            Some(busy) => Some(Attempt::Busy(busy)),
            None => self
                .read_join(claim, &reply)?
                .map(|member| member.granted(claim)),
        };
        let attempt = attempt.ok_or_else(|| unexpected_reply(&reply.value))?;
        Ok((attempt, reply.value))
    }

    /// Makes one attempt to join the group. `proposed` is the token that other Redlock servers have granted.
    async fn join_group(
        &self,
        claim: &Claim,
        proposed: Option<ProposedToken>,
    ) -> Result<Option<Membership>, Failure> {
        let reply = self.run_acquire_shared(claim, Action::Join(proposed));
        self.read_join(claim, &reply.await?)
    }

    fn read_join(&self, claim: &Claim, reply: &Reply) -> Result<Option<Membership>, Failure> {
        let MemberReply::Granted(member) = self.read_membership(claim, reply)? else {
            return Ok(None);
        };
        self.server().check_uptime()?;
        Ok(Some(member))
    }

    fn read_membership(&self, claim: &Claim, reply: &Reply) -> Result<MemberReply, Failure> {
        let outcome = reply::membership(&reply.value, self.granted_ttl(claim.ttl));
        match (outcome, &reply.missing) {
            (Some(MemberReply::Granted(_)), Some(missing)) => Err(missing.clone().into()),
            (Some(outcome), _) => Ok(outcome),
            (None, _) => Err(unexpected_reply(&reply.value).into()),
        }
    }

    async fn run_acquire_shared(
        &self,
        claim: &Claim,
        action: Action<'_>,
    ) -> Result<Reply, Failure> {
        self.shares.store(true, Ordering::Relaxed);
        let ttl = self.granted_ttl(claim.ttl);
        let (permits, limit) = permits_and_limit(claim.mode);
        let batcher = &self.batcher;
        let unbatched = || {
            let script = match action {
                Action::Attempt { .. } | Action::Join(None) => &batcher.scripts.attempt_shared,
                Action::Join(Some(_)) | Action::Renew => &batcher.scripts.acquire_shared,
            };
            batcher.run(script, &claim.key, &Part::GROUP, move |command| {
                command
                    .arg(claim.owner.to_string())
                    .arg(claim.hold.to_string())
                    .arg(ttl.as_millis())
                    .arg(record::asker(&claim.asker, batcher.format.can_notify))
                    .arg(permits)
                    .arg(limit);
                match action {
                    Action::Renew => command.arg("renew"),
                    Action::Join(None) => command.arg("join"),
                    Action::Join(Some(proposed)) => command.arg("above").arg(&proposed.arguments()),
                    Action::Attempt { channel, place } => {
                        command.arg("attempt").arg(&record::id(claim)[..]);
                        command.arg(channel);
                        if let Some(place) = place {
                            place.add_to(command, self.server());
                        }
                        command
                    }
                };
            })
        };
        match (claim.mode, action) {
            // The batch script only handles locks without waiters.
            (Mode::Shared { permits, limit, .. }, Action::Attempt { place: None, .. }) => {
                let operation = Operation::Join {
                    ttl,
                    permits,
                    limit,
                };
                let claim = claim.clone();
                batcher.send(&Request { claim, operation }, unbatched).await
            }
            _ => unbatched().await,
        }
    }

    /// Makes an attempt for a lock that other Redlock servers have granted with `token`.
    pub(crate) async fn try_acquire_above(
        &self,
        claim: &Claim,
        token: FencingToken,
        backing: Backing,
    ) -> Result<Attempt, Failure> {
        // Connect first, because the proposed token depends on the server's vote eligibility.
        let ready = Box::pin(self.batcher.connection.ready());
        ready.await.map_err(Failure::broken)?;
        // A server that cannot vote yet still records the hold, so that the holder regains that vote later.
        self.recheck_uptime().await.ok();
        let proposed = ProposedToken::new(token, backing, self.server());
        let join = || self.join_group(claim, Some(proposed));
        if !claim.mode.is_exclusive()
            && let Some(member) = join().await?
        {
            return Ok(member.granted(claim));
        }
        match self.attempt_above(claim, proposed).await? {
            granted @ Attempt::Granted(_) if claim.mode.is_exclusive() => Ok(granted),
            Attempt::Busy(busy) if !claim.mode.is_exclusive() || !may_be_upgrade(claim, &busy) => {
                Ok(Attempt::Busy(busy))
            }
            // Downgrade a new exclusive grant, or upgrade a member.
            attempt => Ok(match (join().await?, attempt) {
                (Some(member), _) => member.granted(claim),
                (None, Attempt::Busy(busy)) => Attempt::Busy(busy),
                (None, Attempt::Granted(_)) => Attempt::Busy(Busy::default()),
            }),
        }
    }

    /// Replaces the grant's ticket with that of the other servers, if its token is `current`.
    pub(crate) async fn replace_ticket(
        &self,
        current: FencingToken,
        ticket: &Ticket,
    ) -> Result<(), Failure> {
        // A client that has not shared a lock may lack the permissions for a group's keys.
        let parts: &[Part] = if self.shares.load(Ordering::Relaxed) {
            &Part::GROUP
        } else {
            &Part::ALL
        };
        let script = &self.batcher.scripts.replace_ticket;
        let reply = self.batcher.run(script, &ticket.key, parts, |command| {
            command
                .arg(current.to_string())
                .arg(ticket.token.to_string())
                .arg(ticket.owner.to_string());
        });
        reply.await.map(drop)
    }

    /// Renews exclusive holds. The results are in the order of the claims.
    pub(crate) async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, Failure>> {
        let mut results: Vec<_> = self.renew_exclusive(claims).await.collect();
        // To the script, a group is another owner.
        let missed = results
            .iter_mut()
            .zip(claims)
            .filter_map(|(result, claim)| {
                let gone @ Ok(Renewal::Gone { taken_over: true }) = result else {
                    return None;
                };
                let completed = self.complete_renewal(claim, Renewal::Gone { taken_over: true });
                Some(async { *gone = completed.await })
            });
        join_all(Vec::from_iter(missed)).await;
        results
    }

    pub(crate) async fn shorten(&self, claim: &Claim) -> Result<(), Failure> {
        let batcher = &self.batcher;
        let reply = batcher.run(
            &batcher.scripts.shorten,
            &claim.key,
            &Part::GROUP,
            |command| {
                command
                    .arg(claim.owner.to_string())
                    .arg(claim.hold.to_string());
                command.arg(claim.ttl.as_millis());
            },
        );
        reply.await.map(drop)
    }

    /// Releases holds of a member, and returns the script's reply.
    fn release_holds<'a>(
        &'a self,
        key: &'a LockKey,
        owner: OwnerId,
        holds: HoldSelector,
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        let script = &self.batcher.scripts.release_shared;
        self.batcher.run(script, key, &Part::GROUP, move |command| {
            command.arg(owner.to_string());
            match holds {
                HoldSelector::One(hold) => command.arg(hold.to_string()),
                HoldSelector::All { since } => command.arg("").arg(since),
            };
        })
    }

    pub(crate) async fn remove_member(
        &self,
        key: &LockKey,
        owner: OwnerId,
    ) -> Result<bool, Failure> {
        while let Some(since) = reply::member_since(&self.read_members(key).await?, owner) {
            let reply = self
                .release_holds(key, owner, HoldSelector::All { since })
                .await?;
            if reply::release(&reply.value, reply.resent)? != Release::NotHeld {
                return Ok(true);
            }
        }
        // An exclusive holder is in no group.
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
        reply::group(&reply).ok_or_else(|| unexpected_reply(&reply).into())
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
