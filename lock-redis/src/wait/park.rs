//! A handover in one round trip: the first waiter sends its request before the release, and it waits in the server.
//!
//! `BZPOPMIN` on the waiter's bell blocks the subscription's connection, which still receives notifications.
//! `claim.lua` is pipelined behind it, and the handover rings the bell. The grant is the reply to the waiter's own
//! request, so its lease counts from the send time and `WAIT` covers it. After any other outcome, the waiter makes an
//! ordinary attempt.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use lock_core::{Busy, Claim, FencingToken, Ttl};
use parking_lot::Mutex;
use redis::{Pipeline, RedisError, Value};
use tokio::{select, sync::Notify, time::sleep};

use crate::{
    connection::server::{Link, Server},
    error::{Failure, Refusal},
    record::{self, Part, add_keys, int, text},
};

/// How long a request is parked. It is below the 100 ms by which a call may exceed its deadline. An idle server
/// notices the timeout only at its next tick, up to 100 ms later (`hz` in redis.conf).
const PARK: Duration = Duration::from_millis(50);

/// The shortest TTL and operation timeout that can spare that time. Fault injection, whose TTLs are below a second,
/// covers parked requests only as long as this is too.
const MIN_TIMEOUT: Duration = PARK.saturating_mul(10);

/// The parked requests of one handle.
#[derive(Debug)]
pub(crate) struct Parking {
    server: Server,
    /// The current subscription keeps this alive.
    slot: Mutex<Weak<Slot>>,
    support: Arc<Mutex<Support>>,
}

/// The connection of a subscription, which one request at a time may block.
#[derive(Debug)]
pub(crate) struct Slot {
    link: tokio::sync::Mutex<Link>,
    /// [`Server::changes`] when the connection was opened.
    changes: u64,
}

/// Whether the server, and any proxy before it, accepts parked requests.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Support {
    Unknown,
    Confirmed,
    Refused,
}

impl Support {
    /// A proxy may refuse with any error, or close the connection. After a success, those are ordinary faults.
    fn after(self, failure: Option<Failure>) -> Self {
        match failure {
            None => Self::Confirmed,
            Some(failure) if self == Self::Confirmed && !failure.is(Refusal::NoCommand) => self,
            Some(failure) => {
                tracing::debug!(error = %failure.error, "handovers will take two round trips");
                Self::Refused
            }
        }
    }
}

/// Whether the clients of a server park. On Redlock, the other servers' round trip follows anyway.
fn parks(server: &Server) -> bool {
    server.voter().is_none() && server.operation_timeout() >= MIN_TIMEOUT
}

/// The end of a channel's name, which tells the scripts whether its waiters park.
pub(crate) fn channel_suffix(server: &Server) -> &'static str {
    if parks(server) { ":park" } else { "" }
}

/// Whether a refusal shows a waiter that is next behind a recent grant to another process.
pub(crate) fn is_next_soon(claim: &Claim, busy: &Busy) -> bool {
    let Some(holder) = &busy.holder else {
        return false;
    };
    let is_local =
        holder.asker.pid() == claim.asker.pid() && holder.asker.host() == claim.asker.host();
    busy.position == Some(1) && holder.held_for < PARK && !is_local
}

impl Parking {
    pub(crate) fn new(server: Server) -> Self {
        Self {
            server,
            slot: Mutex::default(),
            support: Arc::new(Mutex::new(Support::Unknown)),
        }
    }

    /// Parks requests on `link` until the result is dropped.
    pub(crate) fn offer(&self, link: Link, changes: u64) -> Arc<Slot> {
        let link = tokio::sync::Mutex::new(link);
        let slot = Arc::new(Slot { link, changes });
        *self.slot.lock() = Arc::downgrade(&slot);
        slot
    }

    /// Whether a request with this TTL could be parked now.
    pub(crate) fn is_available(&self, ttl: Ttl) -> bool {
        parks(&self.server)
            && ttl.as_duration() >= MIN_TIMEOUT
            && *self.support.lock() != Support::Refused
            && self.free_slot().is_some()
    }

    fn free_slot(&self) -> Option<Arc<Slot>> {
        let slot = self.slot.lock().upgrade()?;
        let is_free = slot.link.try_lock().is_ok();
        is_free.then_some(slot)
    }

    /// Parks a request, and returns its token if it is granted in time. `try_again` ends the wait, since a release
    /// by an older version notifies the waiter without ringing its bell.
    pub(crate) async fn park(
        &self,
        prefix: &str,
        claim: &Claim,
        ttl: Ttl,
        try_again: &Notify,
    ) -> Option<FencingToken> {
        let slot = self.free_slot()?;
        let request = self.request(prefix, claim, ttl);
        let (server, support) = (self.server.clone(), self.support.clone());
        // A task keeps the slot for exactly as long as the connection is blocked, whatever happens to this future.
        let task = tokio::spawn(async move {
            let mut link = slot.link.try_lock().ok()?;
            let replies = send(&mut link, &request).await;
            let mut support = support.lock();
            *support = support.after(replies.clone().err().map(Failure::from));
            let token = read_grant(&replies.ok()?, server.acks())?;
            is_master(&server, &link, slot.changes).then_some(token)
        });
        select! {
            biased;
            token = task => token.ok()?,
            () = try_again.notified() => None,
            () = sleep(PARK) => None,
        }
    }

    fn request(&self, prefix: &str, claim: &Claim, ttl: Ttl) -> Pipeline {
        let mut request = redis::pipe();
        // A subscription does not select the database.
        if self.server.database() != 0 {
            request.cmd("SELECT").arg(self.server.database());
        }
        let bell = record::bell(prefix, claim);
        request.cmd("BZPOPMIN").arg(bell).arg(PARK.as_secs_f64());
        let mut script = redis::cmd("EVAL");
        script.arg(include_str!("../lua/claim.lua")).arg(1);
        add_keys(&mut script, prefix, &claim.key, &[Part::Claim]);
        script.arg(&record::id(claim)[..]).arg(ttl.as_millis());
        request.add_command(script);
        if self.server.acks() > 0 {
            let limit = PARK.as_millis() as u64;
            request.cmd("WAIT").arg(self.server.acks()).arg(limit);
        }
        request
    }
}

/// Sends a pipeline, and fails if any of its commands fails.
async fn send(link: &mut Link, request: &Pipeline) -> Result<Vec<Value>, RedisError> {
    let connection = &mut link.connection;
    let replies = connection.send_packed_commands(request, 0, request.len());
    replies
        .await?
        .into_iter()
        .map(Value::extract_error)
        .collect()
}

/// The token from the replies to a parked request, if it is granted and `acks` replicas have acknowledged that.
fn read_grant(replies: &[Value], acks: u32) -> Option<FencingToken> {
    let token = match replies {
        [.., token] if acks == 0 => token,
        [.., token, count] if int(count)? >= acks.into() => token,
        _ => return None,
    };
    text(token)?.parse().ok()
}

/// Whether a link still leads to the server that gets the other requests, and no failover has begun.
fn is_master(server: &Server, link: &Link, changes: u64) -> bool {
    if let Some(sentinels) = server.sentinels()
        && (sentinels.is_promoting() || !link.is_at_latest(sentinels))
    {
        return false;
    }
    server.changes() == changes
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn a_broken_connection_is_a_refusal_only_before_the_first_success() {
        let broken = || Some(RedisError::from(io::Error::other("reset")).into());
        assert_eq!(Support::Unknown.after(broken()), Support::Refused);
        let confirmed = Support::Unknown.after(None);
        assert_eq!(confirmed.after(broken()), Support::Confirmed);
    }
}
