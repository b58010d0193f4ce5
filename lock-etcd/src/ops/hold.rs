//! Decides whether a request holds its lock. Every grant and renewal relies on this.

use std::time::Duration;

use lock_core::{Claim, Clock, Moment, StoreError, SystemClock, Ttl};

use crate::{
    error::{contended, unexpected_reply},
    handle::Handle,
    lease::pool::{Lease, length_for},
    ops::statements::{self, MAX_TRIES, put},
    record::Entry,
};

/// The status of a hold, which determines the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldStatus {
    /// The request holds the lock for its TTL.
    Held,
    /// The request holds the lock, and needs a lease of another length.
    Replace,
    /// The lease may have expired: send a keep-alive, then read the key again.
    ReadAgain,
    /// The hold no longer exists.
    Gone,
}

/// Decides whether a request holds its lock until at least `from + ttl`.
///
/// `entry` is the first key of the lock and `term` the Raft term of the member that it was read from.
/// `lease` is its lease as known from a keep-alive that was not sent after that read.
pub(crate) fn hold_status(
    entry: Option<&Entry>,
    lease: Option<Lease>,
    term: u64,
    claim: &Claim,
    ttl: Ttl,
    from: Moment,
) -> HoldStatus {
    let Some(entry) = entry.filter(|entry| entry.has(claim)) else {
        return HoldStatus::Gone;
    };
    match lease.filter(|lease| lease.id == entry.lease) {
        Some(lease) if lease.seconds * 1000 < ttl.as_millis() => HoldStatus::Replace,
        Some(lease)
            if is_oversized(entry, lease, ttl) && lease.end() < from + ttl.as_duration() =>
        {
            HoldStatus::Replace
        }
        // In an earlier term, the keep-alive may have been answered by a former leader, without effect.
        Some(lease) if lease.term >= term && lease.end() >= from + ttl.as_duration() => {
            HoldStatus::Held
        }
        _ => HoldStatus::ReadAgain,
    }
}

/// Whether a lease is longer than the TTL needs, such as a first lease that covered `min_hold`. A keep-alive would
/// restart its full length, so it is left to run down to the TTL and then replaced. Keys with several holds are exempt,
/// because another hold may need the longer lease.
pub(crate) fn is_oversized(entry: &Entry, lease: Lease, ttl: Ttl) -> bool {
    entry.value.holds.len() == 1 && lease.seconds > length_for(ttl.as_millis() / 1000)
}

impl Handle {
    /// Ensures that a hold lasts for its TTL, counted from `from`. Returns `None` if it is gone.
    ///
    /// The other arguments are those of [`hold_status`].
    pub(crate) async fn confirm_hold(
        &self,
        claim: &Claim,
        ttl: Ttl,
        from: Moment,
        entry: Entry,
        mut lease: Option<Lease>,
        mut term: u64,
    ) -> Result<Option<Entry>, StoreError> {
        let mut found = Some(entry);
        for _ in 0..MAX_TRIES {
            let status = hold_status(found.as_ref(), lease, term, claim, ttl, from);
            let Some(entry) = found.take().filter(|_| status != HoldStatus::Gone) else {
                return Ok(None);
            };
            match status {
                HoldStatus::Held | HoldStatus::Gone => return Ok(Some(entry)),
                HoldStatus::ReadAgain => {
                    lease = self.renew_lease(entry.lease).await?;
                    let Some(lease) = lease else { return Ok(None) };
                    let mut read = self.read_all(&[&entry.key]).await?;
                    let (current, read_term) = read.pop().ok_or_else(unexpected_reply)?;
                    (found, term) = (current.filter(|it| it.created == entry.created), read_term);
                    if lease.term < term {
                        self.connection.change_member().await;
                    }
                }
                HoldStatus::Replace => {
                    let replaced = self.replace_lease(claim, ttl, from, entry).await?;
                    (found, lease, term) = (replaced.entry, Some(replaced.lease), replaced.term);
                }
            }
        }
        Err(contended())
    }

    /// Moves a key with one hold to a lease that ends after the request's TTL, rounded up. The server cannot shorten one.
    pub(crate) async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        let (name, ttl) = (
            self.shared.names.of(claim),
            self.shared.granted_ttl(claim.ttl),
        );
        let from = SystemClock.now();
        let end = from + Duration::from_secs(length_for(ttl.as_millis() / 1000));
        let mut found = self.held(&name);
        for _ in 0..MAX_TRIES {
            let outlasts = |entry: &Entry| {
                let lease = self.shared.leases.find(entry.lease);
                lease.is_some_and(|lease| lease.end() > end)
            };
            let is_sole = |entry: &Entry| entry.has(claim) && entry.value.holds.len() == 1;
            let Some(entry) = found.filter(|it| is_sole(it) && outlasts(it)) else {
                return Ok(());
            };
            let has_siblings = entry.has_siblings;
            let replaced = self.replace_lease(claim, ttl, from, entry).await?;
            found = replaced.entry;
            if let Some(entry) = found.as_ref().filter(|it| it.lease == replaced.lease.id) {
                self.shared
                    .claims
                    .update_held(&name.id, entry, has_siblings);
                return Ok(());
            }
        }
        Err(contended())
    }

    /// Moves a key to a lease that lasts until `from + ttl`, unless the key has changed.
    async fn replace_lease(
        &self,
        claim: &Claim,
        ttl: Ttl,
        from: Moment,
        mut entry: Entry,
    ) -> Result<Replacement, StoreError> {
        let leases = &self.shared.leases;
        let mut lease = self.lease(ttl).await?;
        // A pooled lease may expire before the one that it replaces.
        if lease.end() < from + ttl.as_duration() {
            let kept = self.renew_lease(lease.id).await?;
            lease = kept.ok_or_else(contended)?;
        }
        let replace = statements::change(&entry, [put(&entry, Some(lease.id))]);
        // After an error, the key may have the new lease, which therefore is not revoked.
        let reply = self.track_write(claim, &entry, self.txn(replace)).await?;
        leases.answered(lease.id);
        let entry = if reply.succeeded {
            // The key is still named after the old lease, so that is not reused.
            leases.revoke_later(entry.lease);
            (entry.lease, entry.modified) = (lease.id, reply.revision);
            Some(entry)
        } else {
            // An earlier, unanswered copy of the request may have replaced it.
            let found = statements::conflicting_entry(&self.shared.names, &reply)?;
            if found.as_ref().is_none_or(|now| now.lease != lease.id) {
                leases.put_back(lease.id);
            }
            found
        };
        Ok(Replacement {
            entry,
            lease,
            term: reply.term,
        })
    }
}

/// The result of [`Handle::replace_lease`].
struct Replacement {
    /// The key as it is now, if it still exists.
    entry: Option<Entry>,
    /// The new lease, which the key may not have.
    lease: Lease,
    term: u64,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lock_core::{Asker, HoldId, LockKey, Mode, OwnerId};

    use super::*;
    use crate::record::Value;

    fn claim(owner: OwnerId) -> Claim {
        Claim {
            key: LockKey::new("l").unwrap(),
            owner,
            hold: HoldId::random(),
            mode: Mode::Exclusive,
            ttl: Ttl::MAX,
            queue: true,
            asker: Arc::new(Asker::this_process(None).unwrap()),
        }
    }

    #[test]
    fn hold_status_requires_key_and_lease_renewed_in_current_term() {
        let claim = claim(OwnerId::random());
        let entry = |claim: &Claim| Entry::new("k".to_owned(), Value::new(claim), 7);
        let (own, another_hold) = (entry(&claim), entry(&self::claim(claim.owner)));
        let stranger = entry(&self::claim(OwnerId::random()));
        let from = SystemClock.now();
        // `age` is the time since its last keep-alive, in milliseconds.
        let lease = |id, seconds, term, age| {
            let renewed = from - Duration::from_millis(age);
            Some(Lease::new(id, seconds, renewed, term))
        };
        // The key, its lease, the term of the read, and the decision for a TTL of 30 s.
        let cases = [
            (None, lease(7, 30, 5, 0), 5, HoldStatus::Gone),
            (Some(&stranger), lease(7, 30, 5, 0), 5, HoldStatus::Gone),
            (Some(&another_hold), lease(7, 30, 5, 0), 5, HoldStatus::Gone),
            (Some(&stranger), None, 5, HoldStatus::Gone),
            (Some(&own), None, 0, HoldStatus::ReadAgain),
            (Some(&own), lease(7, 30, 4, 0), 5, HoldStatus::ReadAgain),
            (Some(&own), lease(7, 30, 5, 1), 5, HoldStatus::ReadAgain),
            (Some(&own), lease(7, 31, 5, 1001), 5, HoldStatus::ReadAgain),
            (Some(&own), lease(8, 30, 5, 0), 5, HoldStatus::ReadAgain),
            (Some(&own), lease(8, 29, 5, 0), 5, HoldStatus::ReadAgain),
            (Some(&own), lease(7, 29, 5, 0), 5, HoldStatus::Replace),
            (Some(&own), lease(7, 29, 4, 0), 5, HoldStatus::Replace),
            (Some(&own), lease(7, 30, 5, 0), 5, HoldStatus::Held),
            (Some(&own), lease(7, 30, 6, 0), 5, HoldStatus::Held),
            (Some(&own), lease(7, 31, 5, 1000), 5, HoldStatus::Held),
        ];
        let ttl = Ttl::from_millis(30_000).unwrap();
        for (entry, lease, term, expected) in cases {
            let status = hold_status(entry, lease, term, &claim, ttl, from);
            assert_eq!(status, expected, "{entry:?} {lease:?} {term}");
        }
    }
}
