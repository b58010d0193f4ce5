//! Checks of the servers' leases: they back every guard until its deadline (clauses 5 and 6), and a renewal restores
//! the votes that a holder has lost.

use std::time::Duration;

use lock_core::{LockGuard, LockKey, Mode, OwnerId};

use super::{History, Hold, exemptions::UNNOTICED_END, holds::Holder, violated, with_history};
use crate::{Process, SECOND, executor::at, now};

/// Checks the last known deadlines of a key's guards, after a request that may have ended a lease.
pub(crate) fn leases_changed(key: &LockKey) {
    with_history(|history| {
        if !history.keys.contains_key(key) {
            return;
        }
        history.track_tokens(key);
        let mut unbacked = Vec::new();
        for (call, hold) in &history.keys[key].holds.by_call {
            if history.backed_until(key, hold.holder) < hold.valid_until {
                unbacked.push(*call);
            }
        }
        for call in unbacked {
            if let Some(hold) = history.key(key).holds.by_call.get_mut(&call) {
                hold.unbacked_at.get_or_insert(now());
                hold.challenged.notify_one();
            }
        }
    });
}

impl History {
    /// Returns the time until which enough servers have the holder's lease to exclude other owners.
    fn backed_until(&self, key: &LockKey, holder: Holder) -> Duration {
        let servers = self.servers_of[&holder.process].iter();
        let end = |index: &usize| self.servers[*index].lease_end(key, holder.owner, holder.mode);
        let mut ends: Vec<_> = servers.map(end).collect();
        ends.sort_unstable();
        if self.rules.has_voters {
            ends[(ends.len() - 1) / 2]
        } else {
            ends[0]
        }
    }

    /// Checks the deadline of a guard that is held. A loss is final, so it was also held at `unbacked_at`.
    pub(super) fn check_backing(
        &self,
        key: &LockKey,
        holder: Holder,
        deadline: Duration,
        unbacked_at: Option<Duration>,
    ) {
        let backed_until = unbacked_at.unwrap_or_else(|| self.backed_until(key, holder));
        // A blocked runtime can delay this check until long after a failover has restored the lease.
        let seen_at = unbacked_at
            .filter(|_| self.backed_until(key, holder) >= deadline)
            .unwrap_or(now());
        if (unbacked_at.is_some() || backed_until < deadline)
            && !self.was_exempt(UNNOTICED_END, self.grant_ended_at(holder.job, key), seen_at)
        {
            let call = holder.call;
            violated(
                "clause 6",
                format_args!(
                    "the guard of c{call} for {key} is valid until {deadline:?}, but its leases end at {backed_until:?}"
                ),
            );
        }
    }

    /// Checks that the next renewal restores the holder's vote on each voter where the lock is free.
    pub(super) fn check_votes(&mut self, guard: &LockGuard, holder: Holder) {
        let (key, call) = (guard.key(), holder.call);
        if !self.rules.has_voters || self.jobs[holder.job].may_expire {
            return;
        }
        for index in 0..self.servers.len() {
            let unused_since = self.servers[index].unused_since(key);
            let Some(hold) = self.key(key).holds.by_call.get_mut(&call) else {
                return;
            };
            let Some(unused_since) = unused_since else {
                hold.missing_votes.remove(&index);
                continue;
            };
            let since = unused_since.max(*hold.missing_votes.entry(index).or_insert(now()));
            if now() > since + guard.ttl() * 11 / 30 + SECOND
                && self.is_undisturbed_since(holder.process, since)
                && !self.may_lose(holder.job, key)
            {
                let server = &self.servers[index];
                violated(
                    "renewal",
                    format_args!("the vote of c{call} for {key} was not restored on {server}"),
                );
            }
        }
    }

    /// Returns whether `owner` holds the lock exclusively on any server that `process` uses.
    fn is_exclusive_in_store(&self, key: &LockKey, process: Process, owner: OwnerId) -> bool {
        self.servers_of[&process].iter().any(|index| {
            let members = self.servers[*index].view(key).members;
            members
                .iter()
                .any(|it| it.owner == owner && it.mode.is_exclusive())
        })
    }
}

impl Hold {
    /// Checks that the stores have downgraded the lock.
    pub(crate) fn check_downgraded(&self, guard: &LockGuard) {
        let (process, owner) = (Process::current(), guard.owner());
        let is_exclusive = with_history(|history| {
            history.is_exclusive_in_store(&self.key, process, owner)
                && !history.may_disagree_on(&self.key)
        });
        let is_done = guard.mode() != Mode::Exclusive && !(is_exclusive && self.job.is_calm());
        self.job.expect(
            &self.key,
            is_done,
            "downgrade",
            "the lock is still exclusive",
        );
    }

    /// Checks that the stores keep the lock for `min_hold` from the start of the call, even if the guard is dropped.
    pub(crate) fn expect_min_hold(&self, min_hold: Duration) {
        let key = self.key.clone();
        let Some(holder) =
            with_history(|history| Some(history.keys[&key].holds.by_call.get(&self.call)?.holder))
        else {
            return;
        };
        // Allow for a clock that runs up to 1% fast.
        let end =
            with_history(|history| history.calls[self.call].place_since) + min_hold.mul_f64(0.99);
        if end <= now() {
            return;
        }
        at(end, move || {
            with_history(|history| {
                if history.backed_until(&key, holder) >= end {
                    history.key(&key).held_at = now();
                } else if !history.may_lose(holder.job, &key) {
                    let call = holder.call;
                    violated("min_hold", format_args!("c{call} freed {key} too early"));
                }
            });
        });
    }
}
