//! Holds back the n-th message of a client, so that a test can act at exactly that point of an operation.

use std::{thread, time::Duration};

use tokio::sync::watch;

/// A gate that messages pass. A [`Proxy`](crate::proxy::Proxy) has one for its chunks.
#[derive(Debug, Default)]
pub struct Gate(watch::Sender<State>);

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum State {
    #[default]
    Open,
    /// So many more messages pass, and the next one is stopped.
    Counting(u32, Stop),
    Closed(Stop),
    /// The server has not answered a detached request yet.
    Delivering,
}

/// What happens to the message that closes a [`Gate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The message waits, as do later ones in the same direction of its connection.
    Hold,
    /// The request waits, and its client sees a reset, so a resent copy overtakes it. Replies are not counted.
    Detach,
}

impl Gate {
    /// Lets `passing` more messages pass, and stops the next one.
    pub fn close_after(&self, passing: u32, stop: Stop) {
        self.0.send_replace(State::Counting(passing, stop));
    }

    /// Whether a message has been stopped.
    pub fn is_closed(&self) -> bool {
        matches!(*self.0.borrow(), State::Closed(_))
    }

    /// Waits until a message has been stopped.
    pub async fn closed(&self) {
        self.until(|state| matches!(state, State::Closed(_))).await;
    }

    /// Lets the stopped message continue. For a detached request, this also waits for the server's reaction.
    pub async fn open(&self) {
        self.0.send_modify(|state| {
            *state = match state {
                State::Closed(Stop::Detach) => State::Delivering,
                _ => State::Open,
            }
        });
        self.until(|state| *state == State::Open).await;
    }

    /// Counts one step of a thread as a message, and blocks the thread if that closes the gate.
    pub fn pass_blocking(&self) {
        if self.arrive(true).is_some() {
            while self.is_closed() {
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    /// Counts a message, and returns how to stop it if it closes the gate.
    pub(super) fn arrive(&self, is_request: bool) -> Option<Stop> {
        let mut stopped = None;
        self.0.send_if_modified(|state| {
            match *state {
                State::Counting(_, Stop::Detach) if !is_request => {}
                State::Counting(0, stop) => (*state, stopped) = (State::Closed(stop), Some(stop)),
                State::Counting(left, stop) => *state = State::Counting(left - 1, stop),
                _ => {}
            }
            stopped.is_some()
        });
        stopped
    }

    pub(super) async fn opened(&self) {
        self.until(|state| !matches!(state, State::Closed(_))).await;
    }

    pub(super) fn delivered(&self) {
        self.0.send_replace(State::Open);
    }

    async fn until(&self, condition: impl FnMut(&State) -> bool) {
        self.0.subscribe().wait_for(condition).await.ok();
    }
}
