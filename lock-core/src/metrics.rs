//! The client's metrics, reported through the [`metrics`] facade, and the tracing span of an acquisition.
//!
//! docs/metrics.md is the list for operators.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use metrics::{
    Counter, Gauge, Histogram, Label, Unit, counter, describe_counter, describe_gauge,
    describe_histogram, gauge, histogram,
};
use tracing::{Span, debug_span, field};

use crate::{
    Busy, Error, FencingToken, LockKey, LostReason, Moment, OwnerId, Release, Renewal, StoreError,
    instruments::register,
};

/// The shortest time between two warnings of one kind from a client.
pub(crate) const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The instruments of one client, or of one lock of a client that labels by key.
#[derive(Debug)]
pub(crate) struct Metrics {
    labels: Vec<Label>,
    by_key: bool,
    attempts: Counter,
    acquires: [Counter; Outcome::ALL.len()],
    wait: Histogram,
    queue: Histogram,
    local_waiters: Gauge,
    /// Registered only for the client, because it applies to all locks.
    adaptive_limit: Gauge,
    shed: [Counter; Shed::ALL.len()],
    held: Gauge,
    hold: Histogram,
    renewals: [Counter; RENEWALS.len()],
    renewal: Histogram,
    lost: [Counter; LOST.len()],
    releases: [Counter; RELEASES.len()],
    server_changes: Counter,
}

/// How an acquisition ended.
#[derive(Clone, Copy)]
enum Outcome {
    Granted,
    Entered,
    Busy,
    Timeout,
    Failed,
    Cancelled,
}

impl Outcome {
    const ALL: [&'static str; 6] = [
        "granted",
        "entered",
        "busy",
        "timeout",
        "failed",
        "cancelled",
    ];
}

/// Why a call ended without a request to the store.
#[derive(Clone, Copy)]
pub(crate) enum Shed {
    /// The call gave up as a local waiter.
    Overload,
    MaxWaiters,
}

impl Shed {
    const ALL: [&'static str; 2] = ["overload", "max_waiters"];
}

const RENEWALS: [&str; 3] = ["renewed", "gone", "failed"];
const RELEASES: [&str; 3] = ["released", "gone", "failed"];
const LOST: [(LostReason, &str); 5] = [
    (LostReason::Expired, "expired"),
    (LostReason::TakenOver, "taken_over"),
    (LostReason::ForceReleased, "force_released"),
    (LostReason::Unreachable, "unreachable"),
    (LostReason::MaxHold, "max_hold"),
];

impl Metrics {
    /// Registers a client's instruments with the currently installed recorder.
    pub(crate) fn new(store: &'static str, client: Option<&str>, by_key: bool) -> Self {
        register(describe);
        let client = client.unwrap_or_default().to_owned();
        let labels = vec![Label::new("store", store), Label::new("client", client)];
        register(|| Self {
            adaptive_limit: gauge!("distlock_adaptive_limit", labels.clone()),
            ..Self::with(labels, by_key)
        })
    }

    /// The instruments for one lock: the client's own, unless it labels by key.
    pub(crate) fn of(self: &Arc<Self>, key: &LockKey) -> Arc<Self> {
        if !self.by_key {
            return self.clone();
        }
        let mut labels = self.labels.clone();
        labels.push(Label::new("key", key.as_str().to_owned()));
        Arc::new(register(|| Self::with(labels, true)))
    }

    fn with(labels: Vec<Label>, by_key: bool) -> Self {
        let each = |name: &'static str, label: &'static str, value: &'static str| {
            let mut labels = labels.clone();
            labels.push(Label::new(label, value));
            counter!(name, labels)
        };
        Self {
            attempts: counter!("distlock_attempts_total", labels.clone()),
            acquires: Outcome::ALL.map(|it| each("distlock_acquires_total", "outcome", it)),
            wait: histogram!("distlock_wait_seconds", labels.clone()),
            queue: histogram!("distlock_queue_length", labels.clone()),
            local_waiters: gauge!("distlock_local_waiters", labels.clone()),
            adaptive_limit: Gauge::noop(),
            shed: Shed::ALL.map(|it| each("distlock_shed_total", "reason", it)),
            held: gauge!("distlock_held", labels.clone()),
            hold: histogram!("distlock_hold_seconds", labels.clone()),
            renewals: RENEWALS.map(|it| each("distlock_renewals_total", "outcome", it)),
            renewal: histogram!("distlock_renewal_seconds", labels.clone()),
            lost: LOST.map(|(_, it)| each("distlock_lost_total", "reason", it)),
            releases: RELEASES.map(|it| each("distlock_releases_total", "outcome", it)),
            server_changes: counter!("distlock_server_changes_total", labels.clone()),
            labels,
            by_key,
        }
    }

    /// Counts an acquire request.
    pub(crate) fn attempt(&self) {
        self.attempts.increment(1);
    }

    /// Records the queue length after a first attempt has found the lock busy.
    pub(crate) fn busy(&self, busy: &Busy) {
        self.queue.record(f64::from(busy.queued));
    }

    pub(crate) fn add_local_waiters(&self, count: f64) {
        self.local_waiters.increment(count);
    }

    pub(crate) fn set_adaptive_limit(&self, limit: f64) {
        self.adaptive_limit.set(limit);
    }

    pub(crate) fn shed(&self, reason: Shed) {
        self.shed[reason as usize].increment(1);
    }

    /// Starts measuring an acquisition. It counts as canceled if dropped without an outcome.
    pub(crate) fn acquiring(self: &Arc<Self>, key: &LockKey) -> AcquireMetrics {
        use field::Empty;
        AcquireMetrics {
            metrics: self.clone(),
            span: debug_span!("acquire", %key, owner = Empty, token = Empty, outcome = Empty),
            outcome: Outcome::Cancelled,
        }
    }

    /// Starts counting a lock as held.
    pub(crate) fn holding(self: &Arc<Self>, since: Moment) -> HoldMetrics {
        self.held.increment(1.0);
        HoldMetrics {
            metrics: self.clone(),
            since,
            over: AtomicBool::new(false),
            is_loss_counted: AtomicBool::new(false),
            is_loss_ignored: AtomicBool::new(false),
        }
    }

    /// Records the outcome and latency of a renewal.
    pub(crate) fn renewed(&self, answer: Result<&Renewal, &StoreError>, after: Duration) {
        let outcome = match answer {
            Ok(Renewal::Renewed { .. }) => 0,
            Ok(Renewal::Gone { .. }) => 1,
            Err(_) => 2,
        };
        self.renewals[outcome].increment(1);
        self.renewal.record(after);
    }

    /// Counts a closed connection, a failover or a server restart.
    pub(crate) fn server_changed(&self) {
        self.server_changes.increment(1);
    }

    /// Records the outcome of a release.
    pub(crate) fn released(&self, answer: &Result<Release, StoreError>) {
        let outcome = match answer {
            Ok(Release::Released { .. }) => 0,
            Ok(_) => 1,
            Err(_) => 2,
        };
        self.releases[outcome].increment(1);
    }
}

/// Measures an acquisition in progress, and records its outcome on drop.
pub(crate) struct AcquireMetrics {
    metrics: Arc<Metrics>,
    span: Span,
    outcome: Outcome,
}

impl AcquireMetrics {
    pub(crate) fn span(&self) -> Span {
        self.span.clone()
    }

    /// Records a grant; without attempts, it was reentrant.
    pub(crate) fn granted(
        mut self,
        owner: OwnerId,
        token: FencingToken,
        attempts: u32,
        waited: Duration,
    ) {
        self.span.record("owner", field::display(owner));
        self.span.record("token", field::display(token));
        self.outcome = Outcome::Entered;
        if attempts > 0 {
            self.metrics.wait.record(waited);
            self.outcome = Outcome::Granted;
        }
    }

    pub(crate) fn failed(mut self, error: &Error) {
        self.outcome = match error {
            Error::Busy { .. } | Error::Deadlock { .. } => Outcome::Busy,
            Error::Timeout { .. } => Outcome::Timeout,
            _ => Outcome::Failed,
        };
    }
}

impl Drop for AcquireMetrics {
    fn drop(&mut self) {
        let outcome = self.outcome as usize;
        self.metrics.acquires[outcome].increment(1);
        self.span.record("outcome", Outcome::ALL[outcome]);
    }
}

/// Counts a lock as held until it is released or lost.
#[derive(Debug)]
pub(crate) struct HoldMetrics {
    metrics: Arc<Metrics>,
    /// When the request that got the lock was sent.
    pub(crate) since: Moment,
    over: AtomicBool,
    is_loss_counted: AtomicBool,
    is_loss_ignored: AtomicBool,
}

impl HoldMetrics {
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Stops counting the lock as held. Returns `true` on the first call.
    pub(crate) fn ended(&self, now: Moment) -> bool {
        let was_held = !self.over.swap(true, Ordering::Relaxed);
        if was_held {
            self.metrics.held.decrement(1.0);
            self.metrics.hold.record(now.since(self.since));
        }
        was_held
    }

    /// Records the loss of a lock, unless its release has begun. The release then reports the outcome.
    pub(crate) fn lost(&self, reason: LostReason, now: Moment) {
        if self.ended(now) {
            self.count_loss(reason);
        }
    }

    /// Keeps a loss out of the metrics and the warnings.
    pub(crate) fn ignore_loss(&self) {
        self.is_loss_ignored.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_loss_ignored(&self) -> bool {
        self.is_loss_ignored.load(Ordering::Relaxed)
    }

    /// Counts the loss once, unless the cause is a shutdown.
    pub(crate) fn count_loss(&self, reason: LostReason) {
        if let Some(reason) = LOST.iter().position(|(known, _)| *known == reason)
            && !self.is_loss_ignored()
            && !self.is_loss_counted.swap(true, Ordering::Relaxed)
        {
            self.metrics.lost[reason].increment(1);
        }
    }
}

fn describe() {
    describe_counter!(
        "distlock_attempts_total",
        "Requests to the store to acquire a lock."
    );
    describe_counter!(
        "distlock_acquires_total",
        "Acquisitions that ended, by outcome."
    );
    describe_histogram!(
        "distlock_wait_seconds",
        Unit::Seconds,
        "Time from the call to the grant."
    );
    describe_histogram!(
        "distlock_queue_length",
        "Queue length when a lock was found busy."
    );
    describe_gauge!(
        "distlock_local_waiters",
        "Calls that wait in the client for admission to the store's queue."
    );
    describe_gauge!(
        "distlock_adaptive_limit",
        "The limit on attempts in flight that the client has set itself, or 0 without one."
    );
    describe_counter!(
        "distlock_shed_total",
        "Calls that ended without a request to the store, by reason."
    );
    describe_gauge!("distlock_held", "Locks held now.");
    describe_histogram!(
        "distlock_hold_seconds",
        Unit::Seconds,
        "Time from grant to release or loss."
    );
    describe_counter!(
        "distlock_renewals_total",
        "Renewals of single locks, by outcome."
    );
    describe_histogram!(
        "distlock_renewal_seconds",
        Unit::Seconds,
        "Renewal latency."
    );
    describe_counter!(
        "distlock_lost_total",
        "Locks lost while they were held, by reason."
    );
    describe_counter!(
        "distlock_releases_total",
        "Releases sent for a guard, by outcome."
    );
    describe_counter!(
        "distlock_server_changes_total",
        "Closed connections, failovers and server restarts."
    );
}
