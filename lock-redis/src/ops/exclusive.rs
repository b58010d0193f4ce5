//! Exclusive holds; each operation runs one script.

use lock_core::{Attempt, Claim, Release, Renewal, Ttl};
use redis::Value;

use crate::{
    connection::Reply,
    error::{Failure, unexpected_reply},
    node::Node,
    ops::{
        batch::{Operation, Request},
        proposed_token::ProposedToken,
        reply,
    },
    record::{self, Part, add_keys},
    wait::place::Place,
};

impl Node {
    /// Makes one attempt, and also returns the raw reply. With a channel, the request queues, or keeps its
    /// `place`.
    async fn attempt(
        &self,
        claim: &Claim,
        channel: Option<&str>,
        place: Option<Place>,
    ) -> Result<(Attempt, Value), Failure> {
        if !claim.mode.is_exclusive() {
            return Box::pin(self.attempt_shared(claim, channel, place)).await;
        }
        let ttl = self.granted_ttl(claim.ttl);
        let batcher = &self.batcher;
        let request = Request {
            claim: claim.clone(),
            operation: place.map_or(Operation::Acquire(ttl), |_| Operation::Retry),
        };
        let unbatched = || {
            let script = &batcher.scripts.acquire;
            batcher.run(script, &claim.key, &Part::ALL, |command| {
                command
                    .arg(&record::id(claim)[..])
                    .arg(ttl.as_millis())
                    .arg(record::asker(&claim.asker, batcher.format.can_notify))
                    .arg(channel);
                if let Some(place) = place {
                    place.add_to(command, self.server());
                }
            })
        };
        let reply = batcher.send(&request, unbatched).await?;
        self.read_attempt(reply, ttl)
    }

    fn read_attempt(&self, reply: Reply, ttl: Ttl) -> Result<(Attempt, Value), Failure> {
        match (reply::attempt(&reply.value, ttl), reply.missing) {
            (Some(Attempt::Granted(_)), Some(missing)) => Err(missing.into()),
            (Some(answer @ Attempt::Granted(_)), None) => {
                self.server().check_uptime()?;
                Ok((answer, reply.value))
            }
            (Some(answer), _) => Ok((answer, reply.value)),
            (None, _) => Err(unexpected_reply(&reply.value).into()),
        }
    }

    pub(crate) async fn attempt_or_queue(&self, claim: &Claim) -> Result<Attempt, Failure> {
        self.check_vote().await?;
        if !claim.queue {
            return Ok(self.attempt(claim, None, None).await?.0);
        }
        let place = self.waiters.begin(claim.hold);
        if place.is_some() {
            // The attempt depends on whether the server has changed, which a new connection finds out.
            let ready = Box::pin(self.batcher.connection.reconnect_if_closed());
            ready.await.map_err(Failure::broken)?;
        }
        let mut open = self.wakeup.open();
        if open.is_none() {
            // The store has no subscription yet. Most locks are free, so a new request tries first without
            // queueing, and subscribes only if the lock is busy.
            if place.is_none()
                && let (granted @ Attempt::Granted(_), _) = self.attempt(claim, None, None).await?
            {
                self.waiters.forget(claim.hold);
                return Ok(granted);
            }
            open = Box::pin(self.wakeup.listen()).await;
        }
        let channel = open.map(|_| self.wakeup.channel());
        let channel = channel.as_deref().unwrap_or("-");
        self.waiters.register(claim);
        let (answer, reply) = self.attempt(claim, Some(channel), place).await?;
        match &answer {
            Attempt::Busy(busy) => {
                let (now, will_be_notified) = record::queued(&reply);
                let place = now.map(|now| Place::after(place, busy, now, claim.ttl));
                self.waiters.queued(claim, place, will_be_notified);
                self.wakeup.queued(claim.hold, open);
            }
            _ => self.waiters.forget(claim.hold),
        }
        Ok(answer)
    }

    /// Makes an attempt for a lock that other Redlock servers have granted with the proposed token.
    pub(crate) async fn attempt_above(
        &self,
        claim: &Claim,
        proposed: ProposedToken,
    ) -> Result<Attempt, Failure> {
        let ttl = self.granted_ttl(claim.ttl);
        let batcher = &self.batcher;
        let script = &batcher.scripts.acquire_above;
        let sent = batcher.run(script, &claim.key, &Part::ALL, |command| {
            command
                .arg(&record::id(claim)[..])
                .arg(ttl.as_millis())
                .arg(record::asker(&claim.asker, batcher.format.can_notify))
                .arg(&proposed.arguments());
        });
        Ok(self.read_attempt(sent.await?, ttl)?.0)
    }

    pub(crate) async fn renew(&self, claim: &Claim) -> Result<Renewal, Failure> {
        let answers = self.renew_all(std::slice::from_ref(claim)).await;
        let answer = answers.into_iter().next();
        answer.unwrap_or_else(|| Err(unexpected_reply(&Value::Nil).into()))
    }

    /// Also returns whether the lock's group may have the hold.
    pub(crate) async fn release_or_withdraw(
        &self,
        claim: &Claim,
    ) -> Result<(Release, bool), Failure> {
        let batcher = &self.batcher;
        let request = Request {
            claim: claim.clone(),
            operation: Operation::Release,
        };
        self.waiters.forget(claim.hold);
        // The reply may contain a notification for a waiter of this store.
        let own_channel = self.wakeup.open().map(|_| self.wakeup.channel());
        let own_channel = own_channel.as_deref();
        let pending = own_channel.map(|_| self.wakeup.expect_reply(&claim.key));
        let unbatched = || {
            let script = &batcher.scripts.release;
            batcher.run(script, &claim.key, &Part::ALL, move |command| {
                command.arg(&record::id(claim)[..]).arg(own_channel);
            })
        };
        let reply = batcher.send(&request, unbatched).await?;
        if let Some(pending) = pending {
            pending.arrived();
        }
        let (answer, notification) = match &reply.value {
            Value::Array(parts) => match parts.as_slice() {
                [answer, Value::BulkString(notification)] => (answer, Some(notification)),
                _ => (&reply.value, None),
            },
            answer => (answer, None),
        };
        if let Some(notification) = notification {
            self.wakeup.on_notification(notification);
        }
        let release = reply::release(answer, reply.resent)?;
        Ok((release, reply::may_be_member(answer)))
    }

    /// Renews exclusive holds that are in no group. The results are in the order of `claims`.
    pub(crate) async fn renew_exclusive<'a>(
        &self,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = Result<Renewal, Failure>> + use<'_, 'a> {
        let batcher = &self.batcher;
        let answers = batcher.run_for_each(&batcher.scripts.renew, claims, |command, claims| {
            command.arg(claims.len());
            for claim in claims {
                add_keys(command, &self.options.prefix, &claim.key, &[Part::Claim]);
            }
            for claim in claims {
                command
                    .arg(claim.owner.to_string())
                    .arg(claim.hold.to_string())
                    .arg(self.granted_ttl(claim.ttl).as_millis());
            }
        });
        let answers = answers.await.into_iter().zip(claims);
        answers.map(|(answer, claim)| Ok(reply::renewal(&answer?, self.granted_ttl(claim.ttl))?))
    }
}
