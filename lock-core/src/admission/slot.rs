//! Times a first attempt for the [limiter](super::limiter).

use std::{
    future::poll_fn,
    mem,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Wake, Waker},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::{
    controller::Sample,
    limiter::{Limiter, Outcome, outcome},
};
use crate::{Attempt, Moment, StoreError};

/// An attempt in flight. Dropping it before [`send`](Self::send) returns means that its call has given up.
#[derive(Debug)]
pub(crate) struct Slot {
    attempt: Arc<AttemptWaker>,
    /// See [`AttemptWaker`].
    poll_delay: Duration,
    has_waited: bool,
    outcome: Outcome,
    is_refused: bool,
}

impl Slot {
    pub(super) fn new(limiter: &Arc<Limiter>, sample: Sample, has_waited: bool) -> Self {
        Self {
            attempt: Arc::new(AttemptWaker {
                limiter: limiter.clone(),
                sample,
                task: AtomicWaker::new(),
                state: Mutex::new(WakeState::Waiting),
            }),
            poll_delay: Duration::ZERO,
            has_waited,
            outcome: None,
            is_refused: false,
        }
    }

    /// Awaits the attempt's `request`, and records its outcome.
    pub(crate) async fn send(
        &mut self,
        mut request: Pin<&mut impl Future<Output = Result<Attempt, StoreError>>>,
    ) -> Result<Attempt, StoreError> {
        let waker = Waker::from(self.attempt.clone());
        let reply = poll_fn(|context| {
            self.attempt.task.register(context.waker());
            self.poll_delay += self.attempt.take_wakeup(WakeState::Waiting);
            request.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await;
        self.outcome = outcome(&reply);
        self.is_refused = matches!(reply, Ok(Attempt::Busy(_)));
        reply
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.poll_delay += self.attempt.take_wakeup(WakeState::Ended);
        let (mut state, mut sample) = (self.attempt.limiter.current(), self.attempt.sample);
        sample.latency = state.now.since(sample.sent).saturating_sub(self.poll_delay);
        sample.is_refused = self.is_refused;
        if self.has_waited && self.outcome.is_none() {
            // FIFO order has admitted the call too late.
            state.gave_up(sample.started);
        }
        state.vacate(sample, self.outcome.take());
    }
}

/// Forwards the wakeups of an attempt to its task, and measures how long the task takes to poll the attempt. With
/// `buffer_unordered` and a slow consumer, for example, that can be seconds on an idle store.
#[derive(Debug)]
struct AttemptWaker {
    limiter: Arc<Limiter>,
    sample: Sample,
    task: AtomicWaker,
    state: Mutex<WakeState>,
}

#[derive(Debug)]
enum WakeState {
    Waiting,
    /// Contains the limiter's `next_update` at the wakeup.
    Woken(Arc<OnceLock<Moment>>),
    Ended,
}

impl AttemptWaker {
    /// Changes the state to `next`, and returns a lower bound on how long the attempt has been woken.
    fn take_wakeup(&self, next: WakeState) -> Duration {
        let mut wake_state = self.state.lock();
        let WakeState::Woken(update) = mem::replace(&mut *wake_state, next) else {
            return Duration::ZERO;
        };
        // Another wakeup must not count the attempt before this one is subtracted.
        self.limiter.state.lock().woken.add(self.sample.sent, -1);
        drop(wake_state);
        let since = |at: &Moment| self.limiter.clock.now().since(*at);
        update.get().map_or(Duration::ZERO, since)
    }
}

impl Wake for AttemptWaker {
    fn wake(self: Arc<Self>) {
        if let wake_state @ WakeState::Waiting = &mut *self.state.lock() {
            let mut state = self.limiter.state.lock();
            state.woken.add(self.sample.sent, 1);
            *wake_state = WakeState::Woken(state.next_update.clone());
        }
        self.task.wake();
    }
}
