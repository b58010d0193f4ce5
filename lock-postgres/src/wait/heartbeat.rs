//! Heartbeats keep a process's waiters queued, and report which of them should retry.
//!
//! Their interval also bounds the cost of a lost notification. The server's downtime from a restart or a promotion does not
//! count as a waiter's silence.

use std::{mem, sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::Instant};

use crate::{
    builder::Listen,
    connection::Connector,
    wait::{
        listener::{Waiters, listen},
        stale_waiters::RemoveStaleWaiters,
    },
};

/// How often a process with waiters sends a heartbeat. After 2 s without one, its waiters count as dead.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(600);

/// How long the listener outlasts the last waiter. It would otherwise reconnect to a serverless database that has
/// suspended, and so resume it.
const LISTENER_IDLE: Duration = Duration::from_secs(30);

/// The settings for heartbeats and the listener, which only the store's main connection task runs.
#[derive(Clone)]
pub(crate) struct HeartbeatOptions {
    pub(crate) listen: Listen,
    pub(crate) poll_interval: Duration,
}

pub(crate) struct Heartbeat {
    connector: Arc<Connector>,
    waiters: Arc<Waiters>,
    listen: Listen,
    poll_interval: Duration,
    next: Instant,
    /// How many heartbeats have made shared waiters poll.
    polls: u32,
    listener: JoinSet<()>,
    /// The server has fewer of this process's waiters than expected.
    missing: Mismatch,
    /// The server has more of this process's waiters than expected.
    surplus: Mismatch,
    has_stale_waiters: bool,
}

/// Detects that the server's queues disagree with this process. A waiter that has just joined or left looks the same,
/// so it takes several heartbeats.
#[derive(Default)]
struct Mismatch {
    /// The number of consecutive heartbeats with a mismatch.
    beats: u32,
}

impl Mismatch {
    /// Records a heartbeat's result. Returns `true` on every third consecutive mismatch.
    fn observe(&mut self, is_found: bool) -> bool {
        self.beats = if is_found { self.beats + 1 } else { 0 };
        let lasts = self.beats == 3;
        if lasts {
            self.beats = 0;
        }
        lasts
    }
}

impl Heartbeat {
    pub(crate) fn new(
        connector: Arc<Connector>,
        waiters: Arc<Waiters>,
        background: &HeartbeatOptions,
    ) -> Self {
        Self {
            connector,
            waiters,
            listen: background.listen.clone(),
            poll_interval: background.poll_interval,
            // Only a heartbeat starts the listener, so the first waiter must not wait for one.
            next: Instant::now(),
            polls: 0,
            listener: JoinSet::new(),
            missing: Mismatch::default(),
            surplus: Mismatch::default(),
            has_stale_waiters: false,
        }
    }

    /// When the next heartbeat is due or, without waiters, when the listener stops.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        if self.waiters.waiting() > 0 {
            Some(self.next)
        } else if self.listener.is_empty() {
            None
        } else {
            Some(self.next + LISTENER_IDLE)
        }
    }

    /// Returns whether a heartbeat is due, and if so schedules the next one.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        if self.waiters.waiting() == 0 {
            if !self.listener.is_empty() && now >= self.next + LISTENER_IDLE {
                self.listener = JoinSet::new();
                self.waiters.stopped_listening();
            }
            return false;
        }
        let has_missed = self.waiters.take_missed();
        if now < self.next && !has_missed {
            return false;
        }
        let is_listening = self.waiters.is_listening();
        if has_missed || !is_listening {
            self.polls = self.polls.wrapping_add(1);
            self.waiters.notify_shared_waiters(self.polls);
        }
        self.next = now
            + if is_listening {
                HEARTBEAT
            } else {
                self.poll_interval
            };
        self.listen();
        true
    }

    /// Handles the reply: the number of waiters of this process in the server's queues.
    pub(crate) fn on_reply(&mut self, queued: usize) {
        if self.missing.observe(queued < self.waiters.waiting()) {
            self.waiters.notify_all();
        }
        self.has_stale_waiters |= self.surplus.observe(queued > self.waiters.registered());
    }

    /// The statement that removes stale waiters, if heartbeats have found some since the last call.
    pub(crate) fn take_removal(&mut self) -> Option<RemoveStaleWaiters> {
        mem::take(&mut self.has_stale_waiters).then(|| RemoveStaleWaiters {
            process: self.connector.process,
            current: self.waiters.holds(),
        })
    }

    /// Starts the listener if there is none.
    fn listen(&mut self) {
        if !self.listener.is_empty() {
            return;
        }
        let server = match &self.listen {
            Listen::Url(hosts) => Some(hosts.each.clone()),
            Listen::SameUrl if !self.connector.is_pooled() => None,
            // A pooler does not forward notifications; `capabilities` reports that.
            Listen::SameUrl | Listen::Never => return,
        };
        let task = listen(server, self.connector.clone(), self.waiters.clone());
        self.listener.spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use lock_core::{HoldId, Ttl};

    use super::*;
    use crate::PostgresLock;

    #[test]
    fn first_heartbeat_is_due_with_the_first_waiter() {
        let builder = PostgresLock::builder("postgres://localhost/unused").unwrap();
        let connector = Arc::new(Connector::new(&builder, Ttl::from_millis(1).unwrap()));
        let background = HeartbeatOptions {
            listen: Listen::Never,
            poll_interval: HEARTBEAT,
        };
        let (waiters, hold) = (Arc::<Waiters>::default(), HoldId::from_u128(1));
        let mut heartbeat = Heartbeat::new(connector, waiters.clone(), &background);
        waiters.register(hold);
        waiters.queued(hold, 1);
        assert!(heartbeat.take_due(Instant::now()));
    }

    #[test]
    fn mismatch_requires_three_consecutive_heartbeats() {
        let mut missing = Mismatch::default();
        // How many of two waiters each heartbeat finds, and whether a mismatch is reported.
        let beats = [
            (1, false),
            (1, false),
            (2, false),
            (1, false),
            (0, false),
            (1, true),
            (1, false),
            (1, false),
            (1, true),
        ];
        for (n, (queued, lost)) in beats.into_iter().enumerate() {
            assert_eq!(missing.observe(queued < 2), lost, "beat {n}");
        }
    }
}
