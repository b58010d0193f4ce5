//! The requests in a batch and their replies, in the format of the function `distlock_run`.

use std::sync::Arc;

use lock_core::{
    Attempt, Busy, Claim, FencingToken, Grant, HoldId, Holder, LockKey, OwnerId, Release, Renewal,
    StoreError, Ttl,
};
use sqlx::{Row, postgres::PgRow};
use uuid::Uuid;

use crate::record::{asker, duration, hold_id, invalid_value, token};

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Acquire(Claim),
    /// An attempt with a lease of zero, which has ended as soon as it is granted. Its owner must hold nothing.
    Probe(Claim),
    Renew(Claim),
    Release(Claim),
    /// Force-releases the grant with this token.
    ForceRelease(LockKey, FencingToken),
    /// Asks the holder of the grant with this token to release it, with a reason.
    AskToRelease(LockKey, FencingToken, String),
    /// Removes dead waiters, as any release does, but releases no hold.
    Prune(LockKey),
    /// Keeps this process's waiters alive.
    Heartbeat,
}

impl Request {
    fn claim(&self) -> Option<&Claim> {
        match self {
            Self::Acquire(claim)
            | Self::Probe(claim)
            | Self::Renew(claim)
            | Self::Release(claim) => Some(claim),
            _ => None,
        }
    }

    pub(crate) fn hold(&self) -> Option<HoldId> {
        self.claim().map(|claim| claim.hold)
    }

    pub(crate) fn is_acquire(&self) -> bool {
        matches!(self, Self::Acquire(_) | Self::Probe(_))
    }

    pub(crate) fn is_release(&self) -> bool {
        matches!(self, Self::Release(_))
    }

    pub(crate) fn queues(&self) -> bool {
        matches!(self, Self::Acquire(claim) if claim.queue)
    }

    /// The function's name for the request.
    pub(super) fn operation(&self) -> &'static str {
        match self {
            Self::Acquire(claim) if claim.queue => "queue",
            Self::Acquire(_) | Self::Probe(_) => "try",
            Self::Renew(_) => "renew",
            Self::Release(_) | Self::Prune(_) => "release",
            Self::ForceRelease(..) => "force",
            Self::AskToRelease(..) => "ask",
            Self::Heartbeat => "beat",
        }
    }

    /// The TTL of the lease that the request asks for.
    pub(super) fn ttl(&self, min_ttl: Ttl) -> Ttl {
        self.claim().map_or(min_ttl, |claim| claim.ttl.max(min_ttl))
    }

    /// The sort key. All processes lock rows in this order, and a heartbeat comes last.
    pub(crate) fn key(&self) -> (bool, &str) {
        match self {
            Self::Acquire(claim)
            | Self::Probe(claim)
            | Self::Renew(claim)
            | Self::Release(claim) => (false, claim.key.as_str()),
            Self::ForceRelease(key, _) | Self::AskToRelease(key, ..) | Self::Prune(key) => {
                (false, key.as_str())
            }
            Self::Heartbeat => (true, ""),
        }
    }
}

/// The arguments of the function, one element for each request.
#[derive(Default)]
pub(crate) struct Columns<'a> {
    pub(crate) operations: Vec<&'static str>,
    pub(crate) keys: Vec<&'a str>,
    pub(crate) owners: Vec<Uuid>,
    pub(crate) holds: Vec<Uuid>,
    pub(crate) ttls: Vec<Option<i64>>,
    pub(crate) labels: Vec<Option<&'a str>>,
    pub(crate) hosts: Vec<&'a str>,
    pub(crate) pids: Vec<i64>,
    /// Whether no other request has the same key.
    pub(crate) alone: Vec<bool>,
}

impl<'a> Columns<'a> {
    pub(crate) fn push(&mut self, request: &'a Request, min_ttl: Ttl) {
        let claim = request.claim();
        let ttl = claim.map(|claim| claim.ttl.max(min_ttl).as_millis());
        let label = claim.and_then(|claim| claim.asker.label());
        // For an operator's requests, the function takes the token as the TTL, and the reason as the label.
        let (ttl, label) = match request {
            Request::ForceRelease(_, token) => (Some(token.as_u64()), None),
            Request::AskToRelease(_, token, reason) => {
                (Some(token.as_u64()), Some(reason.as_str()))
            }
            Request::Probe(_) => (Some(0), label),
            _ => (ttl, label),
        };
        self.operations.push(request.operation());
        let (_, key) = request.key();
        // Requests are sorted by key, so duplicates are adjacent.
        let alone = self.keys.last().is_none_or(|last| *last != key);
        if let (false, Some(last)) = (alone, self.alone.last_mut()) {
            *last = false;
        }
        self.alone.push(alone);
        self.keys.push(key);
        self.owners.push(Uuid::from_u128(
            claim.map_or(0, |claim| claim.owner.as_u128()),
        ));
        self.holds.push(Uuid::from_u128(
            claim.map_or(0, |claim| claim.hold.as_u128()),
        ));
        self.ttls.push(ttl.map(|ttl| ttl as i64));
        self.labels.push(label);
        self.hosts
            .push(claim.map_or("", |claim| claim.asker.host()));
        self.pids
            .push(claim.map_or(0, |claim| i64::from(claim.asker.pid())));
    }
}

/// A reply, and the waiters of this process to wake.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) answer: Answer,
    pub(crate) wake: Vec<HoldId>,
    /// Whether the request was sent before on a connection that broke, and may have been applied then.
    pub(crate) repeated: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Answer {
    Attempt(Attempt),
    Renewal(Renewal),
    Release(Release),
    /// The release request is recorded.
    Requested,
    /// Nothing was done, since another session has locked the row.
    Locked,
    /// The reply to a heartbeat: how many waiters of this process are in the queue.
    Alive {
        waiting: usize,
    },
}

impl Reply {
    /// Creates a reply that wakes no waiter.
    pub(super) fn new(answer: Answer) -> Self {
        Self {
            answer,
            wake: Vec::new(),
            repeated: false,
        }
    }

    pub(crate) fn read(row: &PgRow, request: &Request, min_ttl: Ttl) -> Result<Self, sqlx::Error> {
        let ttl = request.ttl(min_ttl);
        let holds =
            || Ok::<_, sqlx::Error>(row.try_get::<Option<i32>, _>("r_holds")?.unwrap_or(0) as u32);
        let answer = match row.try_get::<&str, _>("answer")? {
            "granted" => Answer::Attempt(Attempt::Granted(Grant {
                token: token(row.try_get("r_token")?)?,
                ttl,
                holds: holds()?,
                founder: None,
            })),
            "busy" => Answer::Attempt(Attempt::Busy(busy(row)?)),
            "renewed" => Answer::Renewal(Renewal::Renewed {
                ttl,
                revocation: revocation(row)?,
                grant: None,
            }),
            "gone" => Answer::Renewal(Renewal::Gone { taken_over: false }),
            "taken over" => Answer::Renewal(Renewal::Gone { taken_over: true }),
            "released" => Answer::Release(Release::Released { holds: holds()? }),
            "withdrawn" => Answer::Release(Release::Withdrawn),
            "asked" => Answer::Requested,
            "not held" => Answer::Release(Release::NotHeld),
            "locked" => Answer::Locked,
            "alive" => Answer::Alive {
                waiting: row.try_get::<Option<i32>, _>("queued")?.unwrap_or(0) as usize,
            },
            other => return Err(invalid_value(format!("the answer {other:?}"))),
        };
        let wake = row
            .try_get::<Option<Vec<Uuid>>, _>("wake")?
            .unwrap_or_default();
        Ok(Self {
            answer,
            wake: wake.iter().map(hold_id).collect(),
            repeated: false,
        })
    }
}

fn busy(row: &PgRow) -> Result<Busy, sqlx::Error> {
    let holder = match row.try_get::<Option<Uuid>, _>("r_owner")? {
        None => None,
        Some(owner) => Some(Holder {
            owner: OwnerId::from_u128(owner.as_u128()),
            asker: asker(
                row.try_get("r_label")?,
                row.try_get("r_host")?,
                row.try_get("r_pid")?,
            )?,
            token: token(row.try_get("r_token")?)?,
            holds: row.try_get::<Option<i32>, _>("r_holds")?.unwrap_or(0) as u32,
            held_for: duration(row.try_get("held_us")?),
            remaining: duration(row.try_get("remaining_us")?),
            revocation: revocation(row)?,
        }),
    };
    Ok(Busy {
        holder,
        remaining: duration(row.try_get("remaining_us")?),
        position: row
            .try_get::<Option<i32>, _>("place")?
            .map(|place| place as u32),
        queued: row.try_get::<Option<i32>, _>("queued")?.unwrap_or(0) as u32,
    })
}

/// The reason of a release request.
fn revocation(row: &PgRow) -> Result<Option<Arc<str>>, sqlx::Error> {
    let reason: Option<&str> = row.try_get("r_revocation")?;
    Ok(reason.map(Arc::from))
}

pub(crate) fn unexpected_reply(answer: &Answer) -> StoreError {
    StoreError::permanent(format!("unexpected reply from the server: {answer:?}"))
}
