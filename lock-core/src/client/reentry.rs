//! Reentrancy within a process: the locks that each owner holds here, so that it enters them again without
//! a request.

use std::{
    collections::{HashMap, hash_map},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::{Notify, futures::OwnedNotified};

use crate::{Error, LockKey, Mode, Moment, OwnerId, Result, client::Inner, watchdog::held::Held};

/// The locks that explicit owners hold, or are acquiring, in this process, each in its mode.
#[derive(Debug, Default)]
pub(crate) struct ReentryTable(Mutex<HashMap<SlotKey, Slot>>);

type SlotKey = (OwnerId, LockKey, Mode);

#[derive(Debug)]
enum Slot {
    /// One task is acquiring the lock; the owner's other tasks wait for the result.
    Acquiring(Arc<Progress>),
    Held(Arc<Held>),
}

/// How far the task that acquires a lock for its owner has come.
#[derive(Debug, Default)]
struct Progress {
    /// Whether it has found that it must wait.
    is_waiting: AtomicBool,
    /// Notified when it begins to wait, and when it ends.
    changed: Arc<Notify>,
}

/// What an owner finds in the table.
pub(crate) enum Entry {
    /// It held the lock, and has entered it once more.
    Reentered(Arc<Held>),
    /// It does not hold the lock; this caller is the one to acquire it.
    First(AcquirePermit),
    /// Another task is acquiring the lock for the same owner.
    Wait {
        /// Ends when that task begins to wait, or ends.
        changed: OwnedNotified,
        /// Whether that task is waiting for the lock.
        is_busy: bool,
    },
}

impl ReentryTable {
    pub(crate) fn enter(
        &self,
        owner: OwnerId,
        key: &LockKey,
        mode: Mode,
        inner: &Arc<Inner>,
        now: Moment,
    ) -> Result<Entry> {
        let mut slots = self.0.lock();
        if let Some(Slot::Held(held)) = slots.get(&(owner, key.clone(), Mode::Exclusive)) {
            check_held(held, now)?;
        }
        // Each mode has its own hold in the store. So a read inside a write outlasts it as a read.
        let holds_as = |other| {
            let slot = || slots.get(&(owner, key.clone(), other));
            other != mode && matches!(slot(), Some(Slot::Held(_)))
        };
        let is_holder = holds_as(Mode::Exclusive) || holds_as(Mode::READ);
        match slots.entry((owner, key.clone(), mode)) {
            hash_map::Entry::Vacant(vacant) => {
                let progress = Arc::<Progress>::default();
                let key = vacant.key().clone();
                vacant.insert(Slot::Acquiring(progress.clone()));
                let inner = inner.clone();
                Ok(Entry::First(AcquirePermit {
                    inner,
                    key,
                    progress,
                    is_holder,
                }))
            }
            hash_map::Entry::Occupied(slot) => match slot.get() {
                Slot::Acquiring(progress) => Ok(Entry::Wait {
                    changed: progress.changed.clone().notified_owned(),
                    is_busy: progress.is_waiting.load(Ordering::SeqCst),
                }),
                Slot::Held(held) => {
                    enter_again(held, inner, now)?;
                    Ok(Entry::Reentered(held.clone()))
                }
            },
        }
    }

    /// One guard less; `true` when it was the last.
    pub(crate) fn leave(&self, held: &Arc<Held>) -> bool {
        if !held.reentrant {
            return held.guards.fetch_sub(1, Ordering::SeqCst) == 1;
        }
        let mut slots = self.0.lock();
        if held.guards.fetch_sub(1, Ordering::SeqCst) > 1 {
            return false;
        }
        forget(&mut slots, held);
        true
    }

    /// Downgrades an exclusive lock to `mode`; `false` if its owner has other guards, which may rely on
    /// the lock being exclusive.
    pub(crate) fn downgrade(&self, held: &Arc<Held>, mode: Mode) -> bool {
        let mut slots = self.0.lock();
        if held.guards.load(Ordering::Relaxed) > 1 {
            return false;
        }
        forget(&mut slots, held);
        held.downgrade(mode);
        if held.reentrant {
            let slot = slots.entry(slot_key(held));
            slot.or_insert_with(|| Slot::Held(held.clone()));
        }
        true
    }
}

fn slot_key(held: &Held) -> SlotKey {
    (held.claim.owner, held.claim.key.clone(), held.mode())
}

fn forget(slots: &mut HashMap<SlotKey, Slot>, held: &Arc<Held>) {
    if let hash_map::Entry::Occupied(slot) = slots.entry(slot_key(held))
        && matches!(slot.get(), Slot::Held(other) if Arc::ptr_eq(other, held))
    {
        slot.remove();
    }
}

fn check_held(held: &Held, now: Moment) -> Result<()> {
    held.check_lost(now).map_or(Ok(()), |reason| {
        let key = held.claim.key.clone();
        Err(Error::Lost { key, reason })
    })
}

fn enter_again(held: &Held, inner: &Inner, now: Moment) -> Result<()> {
    check_held(held, now)?;
    let key = &held.claim.key;
    let limit = inner.options.max_holds;
    let holds = held
        .guards
        .load(Ordering::Relaxed)
        .saturating_add(held.others);
    if holds >= limit {
        return Err(Error::TooManyHolds {
            key: key.clone(),
            limit,
        });
    }
    held.guards.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

/// The right to acquire a lock for an owner; given back when it is dropped.
pub(crate) struct AcquirePermit {
    inner: Arc<Inner>,
    key: SlotKey,
    progress: Arc<Progress>,
    /// Whether the owner is known to hold the lock in another mode.
    pub(crate) is_holder: bool,
}

impl AcquirePermit {
    /// The acquisition has to wait: the owner's tasks that cannot wait may give up.
    pub(crate) fn set_waiting(&self) {
        if !self.progress.is_waiting.swap(true, Ordering::SeqCst) {
            self.progress.changed.notify_waiters();
        }
    }

    /// The lock is acquired: the owner's other tasks may enter it.
    pub(crate) fn complete(self, held: &Arc<Held>) {
        let mut slots = self.inner.reentry.0.lock();
        slots.insert(self.key.clone(), Slot::Held(held.clone()));
    }
}

impl Drop for AcquirePermit {
    fn drop(&mut self) {
        let mut slots = self.inner.reentry.0.lock();
        if let hash_map::Entry::Occupied(slot) = slots.entry(self.key.clone())
            && matches!(slot.get(), Slot::Acquiring(progress) if Arc::ptr_eq(progress, &self.progress))
        {
            slot.remove();
        }
        drop(slots);
        self.progress.changed.notify_waiters();
    }
}
