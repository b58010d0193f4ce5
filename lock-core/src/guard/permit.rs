//! The permit that an item's guard keeps in its pool; see `acquire/any.rs`.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{LockGuard, watchdog::held::LossListener};

/// A permit that all guards of an item share. Dropping it releases it in the background.
pub(super) struct PoolPermit(Mutex<Option<LockGuard>>);

/// An application that is stuck may never drop its guard, and the pool would stay full although the item is free.
impl LossListener for PoolPermit {
    fn lost(&self) {
        self.give_up();
    }
}

impl LockGuard {
    /// Keeps `permit` until this lock is released or lost.
    pub(crate) fn keep_permit(&mut self, permit: LockGuard) {
        let permit = Arc::new(PoolPermit(Mutex::new(Some(permit))));
        let listener = Arc::downgrade(&permit);
        self.held.set_loss_listener(listener);
        if !self.is_held() {
            permit.give_up();
        }
        self.permit = Some(permit);
    }
}

impl PoolPermit {
    /// Releases the permit in the background, even during a `min_hold`.
    pub(super) fn give_up(&self) {
        let permit = self.0.lock().take();
        if let Some(mut permit) = permit {
            permit.keeps_min_hold = false;
        }
    }

    /// Leaves the release to the watchdog, unless another guard of the item still has the permit.
    pub(super) fn release_in_background(self: &Arc<Self>) {
        if Arc::strong_count(self) == 1 {
            let _permit = self.0.lock().take();
        }
    }

    /// Releases the permit, unless another guard of the item still has it.
    pub(super) async fn release(self: Arc<Self>) {
        if let Some(mut permit) = Arc::into_inner(self).and_then(|last| last.0.into_inner()) {
            // A permit protects nothing, and a failed release is repeated in the background.
            permit.release_hold().await.ok();
        }
    }
}
