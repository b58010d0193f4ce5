//! Sends requests one by one while there are few, and in batches when there are many.
//!
//! Under light load, batching thus adds no latency, while a busy process sends fewer and larger commands. A queued
//! request is sent when fewer than two batches are in flight and every ready task has run once: the server works on one
//! batch while this process prepares the next.

use std::{collections::VecDeque, fmt, ops::Deref, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::{
    StoreError,
    host::{self, Instant, timeout, yield_now},
};

/// The number of batches in flight at which the next one waits. It never waits for unbatched requests: that would add
/// a round trip to a burst, and their callers may have stopped polling them.
const MAX_IN_FLIGHT: usize = 2;
/// How long a request that may wait is delayed while no batch is in flight.
const MAX_DELAY: Duration = Duration::from_millis(1);

/// How a store sends batches.
pub trait Transport: Send + Sync + Sized + 'static {
    /// A request that can be part of a batch.
    type Request: Clone + Send;
    /// The reply to one request, whether batched or not.
    type Answer: Send;
    /// The error of a failed request.
    type Error: From<StoreError> + Send;

    /// The number of requests in flight, or in the last batch, at which further ones are queued.
    const BATCH_FROM: usize;

    /// Whether a request may be queued for a batch.
    fn may_queue(&self, request: &Self::Request, queue: &VecDeque<QueuedRequest<Self>>) -> bool;

    /// Whether a request may be delayed for a moment, so that others join its batch.
    fn may_wait(_request: &Self::Request) -> bool {
        false
    }

    /// Takes the next batch from the queue, given the number of requests `in_flight`.
    fn take_batch(
        &self,
        queue: &mut VecDeque<QueuedRequest<Self>>,
        in_flight: usize,
    ) -> Vec<QueuedRequest<Self>>;

    /// Sends a batch, which is not empty, and answers each of its requests.
    fn send_batch(&self, batch: Vec<QueuedRequest<Self>>) -> impl Future<Output = ()> + Send;

    /// Marks the reply to a request that may have been applied before.
    fn mark_repeated(answer: &mut Self::Answer);

    /// How long a request waits for the reply of its batch.
    fn operation_timeout(&self) -> Duration;

    /// Returns the error for a request that exceeds the operation timeout.
    fn no_answer(&self) -> StoreError;
}

/// A request in the queue or in a batch.
pub struct QueuedRequest<T: Transport> {
    /// The request.
    pub request: T::Request,
    outcome: oneshot::Sender<Outcome<T>>,
}

enum Outcome<T: Transport> {
    Answered(Result<T::Answer, T::Error>),
    SendAlone { repeated: bool },
}

impl<T: Transport> QueuedRequest<T> {
    /// Answers the caller, unless it is gone.
    pub fn answer(self, answer: Result<T::Answer, T::Error>) {
        let _ = self.outcome.send(Outcome::Answered(answer));
    }

    /// Tells the caller to send the request unbatched, because the batch could not decide it. With `repeated`, it
    /// may have been applied anyway.
    pub fn send_alone(self, repeated: bool) {
        let _ = self.outcome.send(Outcome::SendAlone { repeated });
    }
}

/// Tracks a store's queued and in-flight requests. It dereferences to the transport, which the store also uses for
/// requests that are never batched.
pub struct Batcher<T: Transport> {
    transport: T,
    state: Mutex<State<T>>,
}

struct State<T: Transport> {
    /// How many batches are in flight.
    batches: usize,
    /// How many requests are in flight, batched or not.
    requests: usize,
    /// The size of the last batch.
    last_batch: usize,
    queue: VecDeque<QueuedRequest<T>>,
}

impl<T: Transport + fmt::Debug> fmt::Debug for Batcher<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.transport.fmt(f)
    }
}

impl<T: Transport> Deref for Batcher<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.transport
    }
}

impl<T: Transport> Batcher<T> {
    /// Creates an empty batcher.
    pub fn new(transport: T) -> Self {
        let state = State {
            batches: 0,
            requests: 0,
            last_batch: 0,
            queue: VecDeque::new(),
        };
        Self {
            transport,
            state: Mutex::new(state),
        }
    }

    /// Sends a request with `alone`, or in a batch with others.
    ///
    /// # Errors
    ///
    /// Returns the error of `alone` or of the batch, or a transient error if the batch times out.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request may still be sent.
    pub async fn send<F>(
        self: &Arc<Self>,
        request: &T::Request,
        alone: impl FnOnce() -> F,
    ) -> Result<T::Answer, T::Error>
    where
        F: Future<Output = Result<T::Answer, T::Error>>,
    {
        let (_in_flight, repeated) = match self.start_or_queue(request) {
            Ok(in_flight) => (in_flight, false),
            // Boxed, so that the future of an unbatched request stays small.
            Err(outcome) => match Box::pin(self.outcome(outcome, T::may_wait(request))).await {
                Outcome::Answered(answer) => return answer,
                Outcome::SendAlone { repeated } => (None, repeated),
            },
        };
        let mut answer = alone().await?;
        if repeated {
            T::mark_repeated(&mut answer);
        }
        Ok(answer)
    }

    /// Lets the caller send a request unbatched, usually counted as in flight; or queues it, and returns the
    /// receiver for its outcome.
    fn start_or_queue(
        self: &Arc<Self>,
        request: &T::Request,
    ) -> Result<Option<InFlight<T>>, oneshot::Receiver<Outcome<T>>> {
        let mut state = self.state.lock();
        if !self.transport.may_queue(request, &state.queue) {
            return Ok(None);
        }
        // After a large batch, more requests will follow.
        let is_light = state.requests.max(state.last_batch) < T::BATCH_FROM;
        if is_light && state.queue.is_empty() && !T::may_wait(request) {
            state.requests += 1;
            return Ok(Some(InFlight {
                batcher: self.clone(),
                is_batch: false,
                requests: Some(1),
            }));
        }
        let (outcome, receiver) = oneshot::channel();
        state.queue.push_back(QueuedRequest {
            request: request.clone(),
            outcome,
        });
        self.flush(state, false);
        Err(receiver)
    }

    async fn outcome(
        self: &Arc<Self>,
        mut outcome: oneshot::Receiver<Outcome<T>>,
        may_wait: bool,
    ) -> Outcome<T> {
        let (start, limit) = (Instant::now(), self.transport.operation_timeout());
        loop {
            let left = limit.saturating_sub(start.elapsed());
            let pause = if may_wait { left.min(MAX_DELAY) } else { left };
            match timeout(pause, &mut outcome).await {
                // If the channel was closed, the task that was to send the request has ended, for example
                // with its runtime. It may have sent it.
                Ok(outcome) => return outcome.unwrap_or(Outcome::SendAlone { repeated: true }),
                Err(_) if start.elapsed() >= limit => {
                    return Outcome::Answered(Err(self.transport.no_answer().into()));
                }
                Err(_) => self.flush(self.state.lock(), true),
            }
        }
    }

    /// Schedules a batch if there is room for one and a queued request may not wait. `is_late` means that a request has
    /// waited for `MAX_DELAY`, which also triggers a batch if none is in flight.
    fn flush(self: &Arc<Self>, mut state: MutexGuard<'_, State<T>>, is_late: bool) {
        let is_late = is_late && state.batches == 0;
        let is_due = |queued: &QueuedRequest<T>| is_late || !T::may_wait(&queued.request);
        if state.batches >= MAX_IN_FLIGHT || !state.queue.iter().any(is_due) {
            return;
        }
        if !host::has_runtime() {
            // Without a runtime here, the callers see the closed channel and send unbatched.
            return state.queue.clear();
        }
        state.batches += 1;
        drop(state);
        let mut in_flight = InFlight {
            batcher: self.clone(),
            is_batch: true,
            requests: None,
        };
        host::spawn(async move {
            yield_now().await;
            let batch = in_flight.take_batch();
            if !batch.is_empty() {
                in_flight.batcher.transport.send_batch(batch).await;
            }
        });
    }
}

/// Counts a command as in flight until it is dropped.
struct InFlight<T: Transport> {
    batcher: Arc<Batcher<T>>,
    is_batch: bool,
    /// How many requests the command contains; `None` until it is sent.
    requests: Option<usize>,
}

impl<T: Transport> InFlight<T> {
    /// Takes the next batch, without the requests whose caller is gone.
    fn take_batch(&mut self) -> Vec<QueuedRequest<T>> {
        let Batcher { transport, state } = &*self.batcher;
        let mut state = state.lock();
        let in_flight = state.requests;
        let mut batch = transport.take_batch(&mut state.queue, in_flight);
        state.last_batch = batch.len();
        state.requests += batch.len();
        self.requests = Some(batch.len());
        drop(state);
        batch.retain(|queued| !queued.outcome.is_closed());
        batch
    }
}

impl<T: Transport> Drop for InFlight<T> {
    fn drop(&mut self) {
        let mut state = self.batcher.state.lock();
        state.batches -= usize::from(self.is_batch);
        match self.requests {
            Some(requests) => {
                state.requests -= requests;
                self.batcher.flush(state, false);
            }
            // The runtime shut down before the batch was sent. The callers see the closed channel and send unbatched.
            None => state.queue.clear(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::{future::join_all, poll};
    use tokio::{runtime::Builder, time::sleep};

    use super::*;

    /// Doubles numbers, and says whether one may have been sent before.
    #[derive(Debug)]
    struct Doubler {
        limit: Duration,
        batches: Mutex<Vec<Vec<u32>>>,
    }

    /// A request that a batch cannot decide.
    const UNDECIDED: u32 = 100;
    /// A request whose batch gets no reply.
    const SILENT: u32 = 101;
    /// Numbers from this one on may wait.
    const DELAYABLE: u32 = 1000;

    impl Transport for Doubler {
        type Request = u32;
        type Answer = (u32, bool);
        type Error = StoreError;

        const BATCH_FROM: usize = 2;

        fn may_queue(&self, _: &u32, queue: &VecDeque<QueuedRequest<Self>>) -> bool {
            queue.len() < 5
        }

        fn may_wait(number: &u32) -> bool {
            *number >= DELAYABLE
        }

        fn take_batch(
            &self,
            queue: &mut VecDeque<QueuedRequest<Self>>,
            _: usize,
        ) -> Vec<QueuedRequest<Self>> {
            queue.drain(..queue.len().min(4)).collect()
        }

        async fn send_batch(&self, batch: Vec<QueuedRequest<Self>>) {
            let numbers: Vec<_> = batch.iter().map(|queued| queued.request).collect();
            self.batches.lock().push(numbers);
            for queued in batch {
                match queued.request {
                    UNDECIDED => queued.send_alone(true),
                    SILENT => pending().await,
                    number => queued.answer(Ok((number * 2, false))),
                }
            }
        }

        fn mark_repeated((_, repeated): &mut (u32, bool)) {
            *repeated = true;
        }

        fn operation_timeout(&self) -> Duration {
            self.limit
        }

        fn no_answer(&self) -> StoreError {
            StoreError::transient("silence")
        }
    }

    fn batcher() -> Arc<Batcher<Doubler>> {
        Arc::new(Batcher::new(Doubler {
            limit: Duration::from_secs(60),
            batches: Mutex::default(),
        }))
    }

    /// Sends a number. Unbatched, it is in flight for a millisecond.
    async fn double(batcher: &Arc<Batcher<Doubler>>, number: u32) -> Result<(u32, bool), String> {
        let alone = async || {
            sleep(Duration::from_millis(1)).await;
            Ok((number * 2, false))
        };
        let sent = batcher.send(&number, alone).await;
        sent.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn send_batches_only_under_load() {
        let batcher = batcher();
        for number in 0..5 {
            assert_eq!(double(&batcher, number).await, Ok((number * 2, false)));
        }
        assert!(batcher.batches.lock().is_empty());
        // Two are sent unbatched, five are queued, and the last finds the queue full.
        let answers = join_all((0..8).map(|number| double(&batcher, number))).await;
        let doubles = (0..8).map(|number| Ok((number * 2, false)));
        assert_eq!(answers, doubles.collect::<Vec<_>>());
        assert_eq!(*batcher.batches.lock(), [vec![2, 3, 4, 5], vec![6]]);
    }

    #[tokio::test]
    async fn send_alone_resends_undecided_request() {
        let batcher = batcher();
        let answers = join_all([0, 1, UNDECIDED, 3].map(|number| double(&batcher, number))).await;
        assert_eq!(answers[2..], [Ok((2 * UNDECIDED, true)), Ok((6, false))]);
        assert_eq!(*batcher.batches.lock(), [[UNDECIDED, 3]]);
    }

    #[tokio::test]
    async fn take_batch_skips_dropped_request() {
        let batcher = batcher();
        let others = join_all([0, 1].map(|number| double(&batcher, number)));
        let queued = async {
            let mut gone = Box::pin(double(&batcher, 2));
            assert!(poll!(&mut gone).is_pending());
            drop(gone);
            double(&batcher, 3).await
        };
        assert_eq!(tokio::join!(others, queued).1, Ok((6, false)));
        assert_eq!(*batcher.batches.lock(), [[3]]);
    }

    #[tokio::test]
    async fn unpolled_send_does_not_block_batches() {
        let batcher = batcher();
        let mut parked = Box::pin(join_all([0, 1].map(|number| double(&batcher, number))));
        assert!(poll!(&mut parked).is_pending());
        assert_eq!(double(&batcher, 2).await, Ok((4, false)));
        assert_eq!(parked.await, [Ok((0, false)), Ok((2, false))]);
        let state = batcher.state.lock();
        assert_eq!((state.batches, state.requests), (0, 0));
    }

    #[tokio::test]
    async fn send_fails_after_operation_timeout() {
        let mut batcher = batcher();
        Arc::get_mut(&mut batcher).unwrap().transport.limit = Duration::from_millis(20);
        let answers = join_all([0, 1, SILENT].map(|number| double(&batcher, number))).await;
        assert!(answers[2].as_ref().unwrap_err().contains("silence"));
    }

    #[tokio::test]
    async fn may_wait_delays_until_next_batch_or_max_delay() {
        let batcher = batcher();
        let numbers = [DELAYABLE, DELAYABLE + 1, 3];
        join_all(numbers.map(|number| double(&batcher, number))).await;
        assert_eq!(*batcher.batches.lock(), [numbers]);
        assert_eq!(
            double(&batcher, DELAYABLE).await,
            Ok((2 * DELAYABLE, false))
        );
        assert_eq!(batcher.batches.lock()[1], [DELAYABLE]);
    }

    #[test]
    fn send_falls_back_to_unbatched_after_runtime_shutdown() {
        let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
        let (ended, other) = (runtime(), runtime());
        let batcher = batcher();
        batcher.state.lock().last_batch = 2; // so that all are queued
        let mut sent = Box::pin(join_all((0..3).map(|number| double(&batcher, number))));
        ended.block_on(async { assert!(poll!(&mut sent).is_pending()) });
        drop(ended);
        assert_eq!(
            other.block_on(sent),
            [0, 1, 2].map(|number| Ok((number * 2, true)))
        );
        assert!(batcher.batches.lock().is_empty());
        assert_eq!(batcher.state.lock().batches, 0);
    }
}
