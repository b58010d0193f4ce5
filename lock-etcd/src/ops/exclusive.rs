//! Exclusive attempts: one transaction for a free lock, and one more for a contended one.

use std::sync::Arc;

use etcd_client::TxnOpResponse;
use futures_util::future::join;
use lock_core::{Attempt, Busy, Claim, Clock, Grant, Moment, StoreError, SystemClock, Ttl};

use crate::{
    error::{Failure, Recovery, contended, unexpected_reply},
    handle::{
        Handle,
        claims::{LocalClaim, State},
        state::StoreState,
    },
    ops::{
        batcher::Change,
        statements::{self, MAX_TRIES, View},
    },
    record::{Entry, Name, Value, token},
};

/// From this position on, a waiter learns about its lock from the watch. To find the first key, the server would
/// load and sort all of them (`Range` in etcd's `server/etcdserver/apply.go`), and serve nothing else meanwhile.
/// A late watch can only delay such a waiter; those near the front read from the server.
const FAR_BACK: u32 = 32;

impl Handle {
    /// Makes one attempt. It puts the request's key if that is missing, and is granted if that key is the first.
    pub(crate) async fn attempt(self: &Arc<Self>, claim: &Claim) -> Result<Attempt, StoreError> {
        let (claims, leases) = (&self.shared.claims, &self.shared.leases);
        let (name, ttl) = (
            self.shared.names.of(claim),
            self.shared.granted_ttl(claim.ttl),
        );
        let began = SystemClock.now();
        for _ in 0..MAX_TRIES {
            let known = claims.find(&name.id);
            if let Some((State::Queued(_), own)) = &known
                && let Some(view) = self.wakeup.view_of(name.lock(), own)
                && view.is_blocked_for(claim)
                && view.position.is_some_and(|position| position > FAR_BACK)
            {
                return self.busy(view).await;
            }
            let mut view = match &known {
                Some((state, own)) if *state != State::Trying => {
                    match self.wakeup.proven_first(name.lock(), own) {
                        Some(first) => View::of_first(first, 0),
                        None => self.read_view(&name, Some(own)).await?,
                    }
                }
                unanswered => match self
                    .put(claim, &name, ttl, began, unanswered.as_ref())
                    .await
                {
                    Ok(Some(view)) => view,
                    Ok(None) => continue,
                    Err(error) if error.recovery == Recovery::FreeSpace => {
                        self.read_without_space(claim, &name, error).await?
                    }
                    Err(error) => return Err(error.error),
                },
            };
            let needs_group = |first: &Entry| {
                let is_own = |own: &Entry| own.key == first.key;
                let is_granted = first.has(claim) && view.own.as_ref().is_none_or(is_own);
                let is_plain = is_granted && first.value.group.is_none();
                first.is_shared() || first.is_of(claim) && !is_plain
            };
            if view.first.as_ref().is_some_and(needs_group) {
                // The lock may be shared, or the owner's hold or token may be in another key.
                // Boxed, so that the future of every attempt stays small.
                return Box::pin(self.attempt_in_group(claim)).await;
            }
            let Some(first) = view.first.take_if(|first| first.has(claim)) else {
                if self.record_waiting(claim, &name, &view) {
                    return self.busy(view).await;
                }
                continue;
            };
            let lease = match known {
                // A watch reports events in the order of the server's history. So the request's key was
                // alive when the key before it was deleted, and its lease needs no check until it could
                // have expired.
                Some((State::Queued(lease), _)) if view.term == 0 => lease,
                _ => leases.find(first.lease).filter(|_| view.term > 0),
            };
            let confirmed = self.confirm_hold(claim, ttl, began, first, lease, view.term);
            let Some(entry) = confirmed.await? else {
                claims.forget(&name.id);
                continue;
            };
            let grant = Grant {
                token: token(entry.created)?,
                ttl,
                holds: entry.value.holds.len() as u32,
                founder: None,
            };
            claims.set(&name.id, State::Held, entry);
            return Ok(Attempt::Granted(grant));
        }
        Err(contended())
    }

    /// Reads a lock when the server accepts no new keys. The request may already have one, and a request that
    /// does not queue only needs to learn the holder.
    async fn read_without_space(
        &self,
        claim: &Claim,
        name: &Name,
        error: Failure,
    ) -> Result<View, StoreError> {
        let own = self.shared.claims.find(&name.id).map(|(_, own)| own);
        let view = self.read_view(name, own.as_ref()).await?;
        let is_answer = view.own.is_some() || view.is_of(claim) || !claim.queue;
        if view.first.is_none() || !is_answer {
            return Err(error.error);
        }
        Ok(view)
    }

    /// Records whether a refused request is queued. Returns `false` if the attempt must be retried.
    fn record_waiting(&self, claim: &Claim, name: &Name, view: &View) -> bool {
        let Some(own) = &view.own else {
            self.shared.claims.forget(&name.id);
            return !claim.queue && view.first.is_some();
        };
        let lease = self.shared.leases.find(own.lease);
        // A member that has missed an election may show the key of an expired lease.
        let certain = lease.filter(|lease| (1..=lease.term).contains(&view.term));
        let claims = &self.shared.claims;
        claims.set(&name.id, State::Queued(certain), own.clone());
        // The position is unknown if an earlier attempt, whose reply was lost, has put the key.
        view.position.is_some()
    }

    /// Puts the request's key if the lock is free, or at the end of the queue. Returns `None` if the caller should retry.
    async fn put(
        &self,
        claim: &Claim,
        name: &Name,
        ttl: Ttl,
        began: Moment,
        unanswered: Option<&LocalClaim>,
    ) -> Result<Option<View>, Failure> {
        let (leases, claims) = (&self.shared.leases, &self.shared.claims);
        // With the same lease the key has the same name, so a late copy of the request puts no second one.
        let reused = unanswered.and_then(|(_, earlier)| leases.reuse(earlier.lease));
        if let Some((_, earlier)) = unanswered {
            let now = claims.find(&name.id);
            if now.is_none_or(|(_, now)| now.lease != earlier.lease) {
                // A concurrent attempt was answered in the meantime, and no longer uses the lease.
                reused.inspect(|lease| leases.answered(lease.id));
                return Ok(None);
            }
        }
        let lease = match reused {
            Some(lease) => lease,
            None => self.lease(ttl).await?,
        };
        leases.assign(lease.id, claim.hold);
        let own = Entry::new(name.key(lease.id), Value::new(claim), lease.id);
        claims.set(&name.id, State::Trying, own.clone());
        // If the keep-alive fails, the lease is checked after the grant.
        let extended = async {
            if lease.end() < began + ttl.as_duration() {
                self.renew_lease(lease.id).await.ok();
            }
        };
        let (sent, ()) = join(self.send(claim, name, &own, unanswered.is_some()), extended).await;
        let (mut view, repeated) = match sent {
            Ok(sent) => sent,
            Err(error) => {
                self.handle_put_error(name, &error);
                let may_try_again = error.recovery == Recovery::NewLease;
                return if may_try_again { Ok(None) } else { Err(error) };
            }
        };
        if !repeated {
            leases.answered(lease.id);
        }
        if self.retire_lease(claim, lease.id).await? && view.own.is_none() {
            view = self.read_view(name, Some(&own)).await?;
        }
        if view.own.as_ref().is_none_or(|own| own.lease != lease.id) {
            claims.forget(&name.id);
            leases.put_back(lease.id);
        }
        Ok(Some(view))
    }

    /// Sends the attempt. Returns what it found, and whether a copy of it may still be in flight.
    async fn send(
        &self,
        claim: &Claim,
        name: &Name,
        own: &Entry,
        is_repeat: bool,
    ) -> Result<(View, bool), Failure> {
        let mut repeated = false;
        // On a lock that seems free, the first transaction neither queues nor reads the queue.
        let mut is_busy = is_repeat || self.wakeup.first(name.lock()).is_some();
        let mut may_wait = false;
        loop {
            let queue = is_busy && claim.queue;
            if queue && !is_repeat {
                // Another process may have queued this request already, or its owner may hold the lock.
                let mut view = self.wakeup.read_view(name.lock(), claim).await?;
                if let Some(own) = view.own.take() {
                    // The watch may be late: the key may be gone, or belong to another request by now.
                    view = self.read_view(name, Some(&own)).await?;
                    view.own.take_if(|own| !own.has(claim));
                }
                if view.own.is_some() || view.is_of(claim) {
                    return Ok((view, repeated));
                }
                // Another waiter gets the lock first, so queueing is not urgent.
                may_wait = view.count > 1;
                if view.count >= FAR_BACK && view.is_blocked_for(claim) {
                    let (view, join_repeated) = self.join_far_back(name, own, view).await?;
                    return Ok((view, repeated || join_repeated));
                }
            }
            let attempt = Change {
                txn: statements::attempt(&self.shared.names, name, own, queue),
                joins: Some(name.lock().to_owned()),
                may_wait,
            };
            let reply = self.send_change(&attempt).await?;
            repeated |= reply.repeated;
            if reply.succeeded {
                let (created, modified) = (reply.revision, reply.revision);
                let own = Entry {
                    created,
                    modified,
                    ..own.clone()
                };
                return Ok((View::of_first(own, reply.term), repeated));
            }
            let view = View::read(&self.shared.names, &reply)?;
            if queue == claim.queue || view.own.is_some() || view.is_of(claim) {
                return Ok((view, repeated));
            }
            is_busy = true;
        }
    }

    /// Puts a key at the end of a long queue without reading the queue. `view` is from the watch.
    async fn join_far_back(
        &self,
        name: &Name,
        own: &Entry,
        view: View,
    ) -> Result<(View, bool), Failure> {
        let join = Change {
            txn: statements::join(&self.shared.names, name, own),
            joins: Some(name.lock().to_owned()),
            may_wait: true,
        };
        let reply = self.send_change(&join).await?;
        if !reply.succeeded {
            // An earlier copy of the request has put it, or its lease is retired.
            return Ok((self.read_view(name, Some(own)).await?, reply.repeated));
        }
        let Some(TxnOpResponse::Get(counted)) = reply.responses.last() else {
            return Err(unexpected_reply().into());
        };
        let own = Entry {
            created: reply.revision,
            modified: reply.revision,
            joined_at: Some(counted.count() as u32),
            ..own.clone()
        };
        let view = View {
            first: view.first,
            own: Some(own),
            position: Some(view.count + 1),
            count: view.count + 1,
            term: reply.term,
        };
        Ok((view, reply.repeated))
    }

    /// Forgets a request whose key was rejected permanently, or because its lease had expired.
    pub(crate) fn handle_put_error(&self, name: &Name, error: &Failure) {
        let has_expired = error.recovery == Recovery::NewLease;
        if has_expired {
            // The lease came from the pool, whose other leases may have expired too.
            self.shared.leases.revoke_unused_later();
        }
        if has_expired || !error.error.is_transient() {
            let StoreState { claims, leases, .. } = &*self.shared;
            if let Some((State::Trying, own)) = claims.forget(&name.id) {
                leases.answered(own.lease);
                leases.revoke_later(own.lease);
            }
        }
    }

    async fn busy(&self, view: View) -> Result<Attempt, StoreError> {
        let remaining = match &view.first {
            // An estimate is enough for a waiter, because the watch wakes it.
            Some(first) => self.remaining(first.lease, view.own.is_some()).await,
            None => std::time::Duration::ZERO,
        };
        let holder = view.first.as_ref().map(|first| first.holder(remaining));
        Ok(Attempt::Busy(Busy {
            holder: holder.transpose()?,
            remaining,
            // The first key holds the lock and is not in the queue.
            position: view
                .position
                .map(|position| position.saturating_sub(1).max(1)),
            queued: view.count.saturating_sub(1),
        }))
    }
}
