//! The queue of a lock as a handle last read it. A poll updates it from a few rows, whatever its length.
//!
//! No index orders the waiters, so reading the front of a queue would read all of it. But waiters join only at the end,
//! and known ones can be looked up by their primary key. A wrong guess costs one attempt, which reads the whole queue.

use lock_core::backend::Queued;

use crate::record::Id;

/// The most waiters of a lock that a poll reads.
const SAMPLE: usize = 8;

#[derive(Debug, Default)]
pub(super) struct KnownQueue(pub(super) Vec<Queued>);

fn id(waiter: &Queued) -> Id {
    (waiter.owner, waiter.hold)
}

impl KnownQueue {
    /// Returns waiters at even distances, from the front to the first that `is_waiting` in this handle.
    pub(super) fn sample(&self, is_waiting: impl Fn(Id) -> bool) -> Vec<Id> {
        let Some(last) = self.0.iter().position(|it| is_waiting(id(it))) else {
            return Vec::new();
        };
        let mut sample = Vec::from_iter((0..SAMPLE).map(|n| id(&self.0[n * last / (SAMPLE - 1)])));
        sample.dedup();
        sample
    }

    /// Applies the waiters of a sample that are still `live`. The queue is FIFO, so where the first of the sample have
    /// left, those between them are assumed to have left too.
    pub(super) fn update(&mut self, sample: &[Id], live: &[Queued]) {
        let find = |wanted: Id| live.iter().find(|it| id(it) == wanted);
        let served = sample.iter().take_while(|it| find(**it).is_none()).last();
        let served = self.0.iter().position(|it| Some(&id(it)) == served);
        self.0.drain(..served.unwrap_or(0));
        self.0.retain_mut(|waiter| match find(id(waiter)) {
            Some(current) => {
                waiter.clone_from(current);
                true
            }
            None => {
                // Its lease is unknown, and no reason for another poll.
                waiter.alive_until = i64::MAX;
                !sample.contains(&id(waiter))
            }
        });
        // A waiter that joined again has kept its former place.
        self.0.sort_by_key(|it| (it.seq, it.hold));
    }
}
