//! Exclusive holds: one statement for each operation on an uncontended lock.

use std::collections::{HashMap, HashSet};

use lock_core::{
    Attempt, Busy, Claim, Grant, Release, Renewal, StoreError,
    backend::{Modes, permits},
};
use sqlx::{
    Sqlite, query,
    query::Query,
    sqlite::{SqliteArguments, SqliteRow},
};

use crate::{
    handle::SqliteLock,
    record::{self, get},
    statements::*,
};

/// The attempt limit for a lock that is busy on acquisition, but free by the time its holder is read.
const ATTEMPTS: u32 = 4;

impl SqliteLock {
    pub(crate) async fn attempt(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        // A write would make every process with waiters check all its locks.
        if self.waiters.is_idle(claim)
            && let Some(busy) = self.why_busy(claim).await?
            && busy.position.is_some()
        {
            return Ok(Attempt::Busy(busy));
        }
        let mut busy = None;
        for _ in 0..ATTEMPTS {
            let queues_first = claim.queue && self.waiters.has_waiters_ahead(claim);
            if !queues_first && let Some(grant) = self.acquire(claim).await? {
                return Ok(Attempt::Granted(grant));
            }
            busy = if claim.queue {
                self.enqueue(claim).await?
            } else {
                self.why_busy(claim).await?
            };
            if busy.is_some() {
                break;
            }
        }
        Ok(Attempt::Busy(busy.unwrap_or_default()))
    }

    async fn acquire(&self, claim: &Claim) -> Result<Option<Grant>, StoreError> {
        let ttl = self.ttl(claim);
        let answer = self
            .writer
            .row(bind_request(ACQUIRE, claim, ttl.as_millis() as i64))
            .await?;
        let Some(row) = answer else {
            return Ok(None);
        };
        self.waiters.unregister(claim);
        Ok(Some(Grant {
            token: record::token(&row).map_err(|error| self.invalid_value(error))?,
            ttl,
            holds: get(&row, "holds").map_err(|error| self.invalid_value(error))?,
            founder: None,
        }))
    }

    /// Queues a lock request, and returns why an exclusive request must wait. Returns `None` if the request is shared,
    /// need not wait, or could not be queued.
    pub(crate) async fn enqueue(&self, claim: &Claim) -> Result<Option<Busy>, StoreError> {
        let window = self.claim_window();
        let statement = match permits(claim.mode) {
            Some((permits, limit)) => bind_request(ENQUEUE_SHARED, claim, window)
                .bind(permits.get())
                .bind(limit.get()),
            None => bind_request(ENQUEUE, claim, window),
        };
        self.waiters.register(self.handle, claim);
        let rows = self.writer.rows(statement).await?;
        let (queued, busy) = match rows.as_slice() {
            [queued, busy] => (queued, Some(busy)),
            [queued] if !claim.mode.is_exclusive() => (queued, None),
            _ => return Ok(None),
        };
        let seq = get(queued, "seq").map_err(|error| self.invalid_value(error))?;
        self.waiters.mark_queued(self.handle, claim, seq);
        busy.map_or(Ok(None), |row| self.busy(row, claim))
    }

    fn busy(&self, row: &SqliteRow, claim: &Claim) -> Result<Option<Busy>, StoreError> {
        record::busy(row, claim.owner, &claim.hold.to_string())
            .map_err(|error| self.invalid_value(error))
    }

    async fn why_busy(&self, claim: &Claim) -> Result<Option<Busy>, StoreError> {
        let statement = query(WHY_BUSY)
            .bind(claim.key.as_str().to_owned())
            .bind(None::<String>)
            .bind(claim.hold.to_string());
        let row = self.reader.row(statement).await?;
        row.map_or(Ok(None), |row| self.busy(&row, claim))
    }

    pub(crate) async fn release_or_withdraw(&self, claim: &Claim) -> Result<Release, StoreError> {
        let key = || claim.key.as_str().to_owned();
        let queued = self.waiters.unregister(claim);
        let statement = query(RELEASE)
            .bind(key())
            .bind(claim.owner.to_string())
            .bind(claim.hold.to_string());
        let mut answer = Release::NotHeld;
        if let Some(row) = self.writer.row(statement).await? {
            let holds = get(&row, "holds").map_err(|error| self.invalid_value(error))?;
            let next: Option<i64> = get(&row, "next").map_err(|error| self.invalid_value(error))?;
            if let (0, Some(next)) = (holds, next) {
                self.waiters.notify_next(next);
            }
            answer = Release::Released { holds };
        }
        if queued || answer == Release::NotHeld {
            let statement = query(WITHDRAW)
                .bind(key())
                .bind(claim.hold.to_string())
                .bind(claim.owner.to_string());
            let withdrawn = self.writer.row(statement).await?.is_some();
            if withdrawn && answer == Release::NotHeld {
                self.waiters.request_check();
                answer = Release::Withdrawn;
            }
        }
        self.sweep_if_due(claim).await;
        Ok(answer)
    }

    /// Renews holds in batches of distinct keys, because a statement can update each row only once.
    pub(crate) async fn renew_batches(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let mut answers: Vec<Option<Result<Renewal, StoreError>>> = Vec::new();
        answers.resize_with(claims.len(), || None);
        let mut left: Vec<usize> = (0..claims.len()).collect();
        while !left.is_empty() {
            let mut keys = HashSet::new();
            let (now, later): (Vec<usize>, Vec<usize>) =
                left.iter().partition(|&&at| keys.insert(&claims[at].key));
            let batch: Vec<&Claim> = now.iter().map(|&at| &claims[at]).collect();
            match self.renew_distinct(&batch).await {
                Ok(renewals) => {
                    for (&at, renewal) in now.iter().zip(renewals) {
                        answers[at] = Some(Ok(renewal));
                    }
                }
                Err(error) => {
                    for &at in &now {
                        answers[at] = Some(Err(error.clone()));
                    }
                }
            }
            left = later;
        }
        answers.into_iter().flatten().collect()
    }

    /// Renews holds with one statement. Their keys must be distinct.
    pub(crate) async fn renew_distinct(
        &self,
        claims: &[&Claim],
    ) -> Result<Vec<Renewal>, StoreError> {
        let asked: Vec<_> = claims
            .iter()
            .map(|claim| (&claim.key, claim.owner, claim.hold, self.ttl(claim)))
            .collect();
        let asked = self.json(&asked)?;
        let rows = self.writer.rows(query(RENEW).bind(asked.clone())).await?;
        let renewed = rows
            .iter()
            .map(|row| Ok((get::<String>(row, "key")?, record::revocation(row)?)));
        let renewed: Result<HashMap<_, _>, _> = renewed.collect();
        let mut renewed = renewed.map_err(|error| self.invalid_value(error))?;
        let taken_over = if renewed.len() == claims.len() {
            HashSet::new()
        } else {
            let rows = self.reader.rows(query(TAKEN_OVER).bind(asked)).await?;
            let keys = rows.iter().map(|row| get::<String>(row, "key"));
            let keys: Result<_, _> = keys.collect();
            keys.map_err(|error| self.invalid_value(error))?
        };
        let mut answers = Vec::with_capacity(claims.len());
        for claim in claims {
            let taken_over = taken_over.contains(claim.key.as_str());
            let renewal = match renewed.remove(claim.key.as_str()) {
                Some(revocation) => Renewal::Renewed {
                    ttl: self.ttl(claim),
                    revocation,
                    grant: None,
                },
                None => Renewal::Gone { taken_over },
            };
            answers.push(self.complete_renewal(claim, renewal).await?);
        }
        Ok(answers)
    }
}

fn bind_request(
    statement: &'static str,
    claim: &Claim,
    millis: i64,
) -> Query<'static, Sqlite, SqliteArguments> {
    query(statement)
        .bind(claim.key.as_str().to_owned())
        .bind(claim.owner.to_string())
        .bind(claim.hold.to_string())
        .bind(millis)
        .bind(claim.asker.label().map(str::to_owned))
        .bind(claim.asker.host().to_owned())
        .bind(claim.asker.pid())
}
