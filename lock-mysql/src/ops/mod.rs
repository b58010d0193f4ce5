//! Applies the requests for one lock: by a shortcut, or by reading the lock, deciding here, and writing it if it is
//! unchanged.

pub(crate) mod admin;
mod plan;

use std::{num::NonZeroU32, sync::Arc, time::Instant};

use lock_core::{
    FencingToken, LockKey, Membership, Mode, StoreError,
    backend::{Change, Outcome, conflict_pause, outcome_unknown},
};

use self::plan::Plan;
use crate::{
    connection::{Connection, Shortcut, Tried},
    wait::Waiters,
};

#[derive(Debug)]
pub(crate) enum Request {
    /// A refused `Enter` also joins the queue if its claim says so, and `Leave` also leaves it.
    Change(Change),
    ForceRelease(Option<FencingToken>),
    AskToRelease(Option<FencingToken>, Arc<str>),
    SetLimit(Option<NonZeroU32>),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Changed(Outcome),
    /// The request has left the queue.
    Withdrawn,
    /// Whether an operator's request has found its grant.
    Found(bool),
}

impl Request {
    pub(crate) fn is_release(&self) -> bool {
        matches!(self, Self::Change(Change::Leave(_)))
    }

    /// Whether it applies to the current holder instead of a specific hold.
    fn is_override(&self) -> bool {
        matches!(
            self,
            Self::ForceRelease(_) | Self::AskToRelease(..) | Self::Change(Change::Remove(_))
        )
    }
}

/// Returns a reply for each request. There must be no concurrent call for the same lock and connection.
pub(crate) async fn apply(
    connection: &Connection,
    waiters: &Arc<Waiters>,
    key: &LockKey,
    requests: &[Request],
) -> Result<Vec<Reply>, StoreError> {
    let mut may_be_applied = false;
    // With local waiters a grant cannot succeed, and after a release the next of them has to be found.
    if let [Request::Change(change)] = requests
        && (matches!(change, Change::Renew(..)) || !waiters.has(key))
    {
        match try_shortcut(connection, change).await? {
            Ok(outcome) => return Ok(vec![Reply::Changed(outcome)]),
            Err(is_uncertain) => may_be_applied = is_uncertain,
        }
    }
    // Their heartbeats must stop even if the server cannot be reached.
    let canceled = waiters.remove(key, plan::releases(requests));
    let (begin, limit) = (
        Instant::now(),
        connection.connector.options.operation_timeout,
    );
    let mut tries = 0;
    loop {
        let read_at = Instant::now();
        let loaded = connection.load(vec![key.clone()], false).await?.lock(key)?;
        let is_waiting = |id| canceled.contains(&id) || waiters.contains(key, id);
        let plan = Plan::new(key, loaded, requests, is_waiting);
        if may_be_applied && plan.replies.contains(&Reply::Changed(Outcome::NotHeld)) {
            return Err(outcome_unknown());
        }
        let (is_written, is_repeated) = plan.write(connection).await?;
        if is_written {
            waiters.update(
                key,
                &plan.waiting,
                &plan.queue.leaving,
                &plan.loaded.state,
                read_at,
            );
            return Ok(plan.replies);
        }
        // Another try could reach a grant that has begun since the first copy was applied.
        if is_repeated && requests.iter().any(Request::is_override) {
            return Err(outcome_unknown());
        }
        may_be_applied |= is_repeated;
        if begin.elapsed() > limit {
            let message = "other sessions keep changing the row of the lock";
            return Err(StoreError::transient(message));
        }
        tries += 1;
        if let Some(pause) = conflict_pause(tries) {
            tokio::time::sleep(pause).await;
        }
    }
}

/// Returns the outcome, or else whether the change may have been applied nevertheless.
async fn try_shortcut(
    connection: &Connection,
    change: &Change,
) -> Result<Result<Outcome, bool>, StoreError> {
    let (shortcut, claim, mode) = match change {
        Change::Enter(claim, mode, ttl) => (Shortcut::Grant(*ttl), claim, *mode),
        Change::Renew(claim, mode, ttl) => (Shortcut::Renew(*ttl), claim, *mode),
        Change::Leave(claim) => (Shortcut::Release, claim, Mode::Exclusive),
        _ => return Ok(Err(false)),
    };
    Ok(
        match (
            connection.try_shortcut(shortcut, claim, mode).await?,
            shortcut,
        ) {
            (Tried::Held(token), Shortcut::Grant(ttl) | Shortcut::Renew(ttl)) => {
                Ok(Outcome::Member(Membership::new(ttl, 1, token, claim.owner)))
            }
            (Tried::Missed { may_be_applied }, _) => Err(may_be_applied),
            _ => Ok(Outcome::Left(0)),
        },
    )
}
