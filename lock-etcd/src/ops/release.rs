//! Releasing a lock, or leaving its queue.

use lock_core::{Claim, Release, StoreError};

use crate::{
    error::contended,
    handle::{Handle, claims::State},
    ops::{
        batcher::Change,
        statements::{TRIES, change, delete, put},
    },
};

impl Handle {
    /// Releases a held or queued claim. That is one transaction if this process knows the key and nobody
    /// has changed it.
    pub(crate) async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let claims = &self.shared.claims;
        let name = self.shared.names.of(claim);
        let mut known = claims.find(&name.id);
        self.start_upkeep(); // the lease may have to be revoked
        // What an earlier copy of the request, which was not answered, has done if the hold is gone.
        let mut done = Release::NotHeld;
        for _ in 0..TRIES {
            // How many holds the owner has in other keys.
            let mut others_left = 0;
            let (mut own, holds) = match known.take() {
                // The holds in the owner's other keys have to be read.
                Some((State::Held, own)) if !own.has_siblings => (vec![own], true),
                Some((State::Queued(_), own)) => (vec![own], false),
                _ => {
                    let lock = self.read_lock(&claim.key).await?;
                    let holds = lock.is_held_by(claim);
                    let others = lock.members().filter(|e| e.is_of(claim) && !e.has(claim));
                    others_left = others.map(|e| e.value.holds.len() as u32).sum();
                    // The claim can have a key in the queue beside the one that holds the lock.
                    let all = lock.entries.into_iter();
                    let (own, others) = all.partition::<Vec<_>, _>(|e| e.has(claim));
                    if own.is_empty() {
                        // Another process of the owner may hold the lock with the key of this one; then
                        // that still needs its lease.
                        if let Some(own) = claims.forget(&name.id)
                            && others.iter().all(|other| other.lease != own.lease)
                        {
                            self.shared.leases.end(own.lease);
                        }
                        return Ok(done);
                    }
                    (own, holds)
                }
            };
            let mut entry = own.remove(0);
            entry.value.holds.retain(|hold| *hold != claim.hold);
            entry.value.shared.remove(&claim.hold);
            let left = entry.value.holds.len() as u32;
            let leave = if left == 0 {
                delete(&entry)
            } else {
                put(&entry, None)
            };
            let mut to = vec![leave];
            to.extend(own.iter().map(delete));
            let only_deletes = left == 0 && own.is_empty();
            let txn = change(&entry, to);
            // A batch may delete a key twice, but not write it twice.
            let answer = if only_deletes {
                let leave = Change {
                    txn,
                    joins: None,
                    may_wait: false,
                };
                self.send_change(&leave).await?
            } else {
                self.txn(txn).await?
            };
            let released = Release::Released {
                holds: left + others_left,
            };
            let release = if holds { released } else { Release::Withdrawn };
            if !answer.succeeded {
                if answer.repeated {
                    done = release;
                }
                continue;
            }
            claims.forget(&name.id);
            own.extend((left == 0).then_some(entry));
            for entry in own {
                self.shared.last_group.left(&claim.key, &entry);
                self.shared.leases.put_back(entry.lease);
            }
            return Ok(release);
        }
        Err(contended())
    }
}
