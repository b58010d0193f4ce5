//! Observing the current leader.

use std::{fmt, time::Duration};

use parking_lot::Mutex;

use crate::{
    Error, FencingToken, Holder, LockClient, LockKey, Moment, OwnerId, Result,
    client::shutdown::Phase, host, host::Boxed,
};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

impl LockClient {
    /// Returns an observer that reports each change of the holder of `key`.
    ///
    /// Nothing is sent until [`Observer::next`], which is also when an invalid key is reported. See
    /// [`Observer`] for an example.
    pub fn observe<K>(&self, key: K) -> Observer
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        Observer {
            client: self.clone(),
            key: key.try_into().map_err(Error::from),
            interval: DEFAULT_INTERVAL,
            next_poll: Moment::default(),
            in_flight: None,
            reported: LastReport::Nothing,
        }
    }
}

/// Reports changes of a lock's holder, such as the leader of an [election](crate::Acquire::lead).
///
/// An observer tells you where to send requests; only a guard tells a process that it may act. The
/// reported holder may already have crashed, or may be a paused candidate that the store has handed
/// the lock to. The observer polls the store while you await [`next`](Self::next), so it can miss a
/// short term.
///
/// # Examples
///
/// ```
/// # use std::{sync::Arc, time::Duration};
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
/// let mut leaders = locks.observe("scheduler").every(Duration::from_millis(100));
/// assert_eq!(leaders.next().await?, None);
///
/// let _term = locks.lock("scheduler").label("10.0.0.7:8080").await?;
/// let leader = leaders.next().await?.unwrap();
/// assert_eq!(leader.asker.label(), Some("10.0.0.7:8080"));
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "nothing is observed before `next`"]
pub struct Observer {
    client: LockClient,
    key: Result<LockKey>,
    interval: Duration,
    next_poll: Moment,
    /// Kept here, so that it survives a call of `next` that is dropped.
    in_flight: Option<Request>,
    reported: LastReport,
}

impl std::fmt::Debug for Observer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Observer")
            .field("key", &self.key)
            .field("interval", &self.interval)
            .finish_non_exhaustive()
    }
}

/// One poll of the store.
struct Request {
    sent: Moment,
    /// The mutex is never locked; it keeps the observer `Sync`.
    reply: Mutex<Boxed<Result<Option<Holder>>>>,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut request = f.debug_struct("Request");
        request.field("sent", &self.sent).finish_non_exhaustive()
    }
}

/// The last result that `next` returned.
#[derive(Debug, PartialEq, Eq)]
enum LastReport {
    Nothing,
    /// Compared for equality, not order: tokens go back when a store is restored from a backup.
    Holder(Option<(OwnerId, FencingToken)>),
    Outage,
}

impl Observer {
    /// Sets the polling interval, which must be greater than zero. The default is 1 s.
    ///
    /// Each pause is up to 20% shorter, so that observers do not poll in step. See [`Observer`] for
    /// an example.
    pub fn every(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Returns the current holder on the first call, and afterward waits for a different owner or
    /// token.
    ///
    /// `None` means that the lock has no holder. A shared lock is reported as
    /// [`OwnerId::GROUP`]; [`inspect_group`](LockClient::inspect_group) lists its members. See
    /// [`Observer`] for an example.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidKey`] or [`Error::InvalidConfig`] if the key or the interval is invalid.
    /// * [`Error::Store`] once per outage for a transient failure, and on every poll for a permanent
    ///   one. The next successful poll is reported even if the holder is unchanged.
    /// * [`Error::Closed`] if the client is shut down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: no change is lost, and the next call continues a poll that is in
    /// flight.
    pub async fn next(&mut self) -> Result<Option<Holder>> {
        let key = self.checked_key()?;
        let inner = &self.client.inner;
        // Discard a request that has not been polled for so long that its reply would be stale.
        let timeout = inner.options.operation_timeout;
        self.in_flight
            .take_if(|request| request.sent + 2 * timeout <= inner.clock.now());
        loop {
            if inner.clock.now() < self.next_poll {
                tokio::select! {
                    biased;
                    () = inner.clock.sleep_until(self.next_poll) => {}
                    () = inner.lifecycle.reached(Phase::Closed) => {}
                }
            }
            inner.check_open(Phase::Closed)?;
            let request = self.in_flight.get_or_insert_with(|| {
                let (client, key) = (self.client.clone(), key.clone());
                let reply = async move { Ok(client.inspect(key).await?.and_then(|it| it.holder)) };
                Request {
                    sent: inner.clock.now(),
                    reply: Mutex::new(Box::pin(reply)),
                }
            });
            let (sent, holder) = (request.sent, request.reply.get_mut().await);
            self.in_flight = None;
            let jitter = (self.interval / 5).mul_f64(host::random_fraction());
            self.next_poll = sent + (self.interval - jitter);
            let current = match &holder {
                Ok(holder) => LastReport::Holder(holder.as_ref().map(|it| (it.owner, it.token))),
                Err(error) if error.is_retryable() => LastReport::Outage,
                Err(_) => LastReport::Nothing,
            };
            if current != self.reported || current == LastReport::Nothing {
                self.reported = current;
                return holder;
            }
        }
    }

    fn checked_key(&self) -> Result<LockKey> {
        let invalid = |what| Err(Error::InvalidConfig { what });
        match &self.key {
            Err(Error::InvalidKey(error)) => Err(Error::InvalidKey(*error)),
            Err(error) => invalid(error.to_string()),
            Ok(_) if self.interval.is_zero() => {
                invalid("the observer's interval is zero; it must be greater than zero".into())
            }
            Ok(key) => Ok(key.clone()),
        }
    }
}
