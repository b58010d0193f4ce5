//! Tells a future that waits from one that is no longer polled.

use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    task::Waker,
};

use futures_util::task::AtomicWaker;

#[derive(Debug, Default)]
pub(crate) struct Pulse {
    is_awaited: AtomicBool,
    waker: AtomicWaker,
}

impl Pulse {
    /// Records a poll.
    pub(crate) fn beat(&self, waker: &Waker) {
        self.waker.register(waker);
        self.is_awaited.store(false, SeqCst);
    }

    /// Wakes the future.
    pub(super) fn request(&self) {
        self.is_awaited.store(true, SeqCst);
        self.waker.wake();
    }

    /// Whether the future has not been polled since it was last woken.
    pub(super) fn is_missing(&self) -> bool {
        self.is_awaited.load(SeqCst)
    }
}
