//! Serves the requests for one key in batches: those that arrive while a batch is in flight form the next.

use std::{
    collections::{HashMap, hash_map::Entry},
    fmt,
    hash::Hash,
    mem,
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{
    StoreError,
    backend::connection::PendingRenewals,
    host::{self, yield_now},
};

/// Batches of requests `R` with answers `A`. Each key has at most one batch in flight, and keys do not wait
/// for each other. Batches run in a task, so no caller depends on another one being polled.
pub struct KeyBatcher<K, R, A>(Arc<Queues<K, R, A>>);

/// A key has an entry while its task runs.
type Queues<K, R, A> = Mutex<HashMap<K, Vec<(R, Reply<A>, PendingRenewals)>>>;
type Reply<A> = oneshot::Sender<Result<A, StoreError>>;

impl<K, R, A> Default for KeyBatcher<K, R, A> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K, R, A> fmt::Debug for KeyBatcher<K, R, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyBatcher").finish_non_exhaustive()
    }
}

impl<K, R, A> KeyBatcher<K, R, A>
where
    K: Clone + Eq + Hash + Send + 'static,
    R: Send + 'static,
    A: Send + 'static,
{
    /// Sends a request in the next batch of its key. `serve` gets the requests in their order of arrival and
    /// returns a reply for each. It must be the same for all callers with this key.
    ///
    /// # Errors
    ///
    /// The error of `serve`; a transient one if the runtime of the batch has shut down.
    ///
    /// # Cancel safety
    ///
    /// A request that is in a batch may still be applied. The batch is canceled when its last caller is dropped.
    pub async fn send<S>(
        &self,
        key: K,
        request: R,
        serve: impl Fn(Vec<R>) -> S + Send + 'static,
    ) -> Result<A, StoreError>
    where
        S: Future<Output = Result<Vec<A>, StoreError>> + Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        let queued = (request, reply, PendingRenewals::current());
        let is_first = match self.0.lock().entry(key.clone()) {
            Entry::Occupied(mut queue) => {
                queue.get_mut().push(queued);
                false
            }
            Entry::Vacant(queue) => {
                queue.insert(vec![queued]);
                true
            }
        };
        if is_first {
            let (queues, key) = (self.0.clone(), Some(key));
            host::spawn(Task { queues, key }.run(serve));
        }
        let ended = || StoreError::transient("the runtime that sent this request has shut down");
        answer.await.unwrap_or_else(|_| Err(ended()))
    }
}

/// The task that serves one key. If its runtime shuts down, the waiting requests fail.
struct Task<K: Eq + Hash, R, A> {
    queues: Arc<Queues<K, R, A>>,
    /// `None` once its entry is removed.
    key: Option<K>,
}

impl<K: Eq + Hash, R, A> Task<K, R, A> {
    async fn run<S>(mut self, serve: impl Fn(Vec<R>) -> S)
    where
        S: Future<Output = Result<Vec<A>, StoreError>>,
    {
        while self.key.is_some() {
            // Every ready task runs once, so that concurrent requests share a batch.
            yield_now().await;
            let (requests, mut replies, renewals) = self.take();
            let served = renewals.scope(serve(requests));
            let answers = tokio::select! {
                biased;
                () = all_closed(&mut replies) => Ok(Vec::new()),
                answers = served => answers,
            };
            // Clean up first: a caller may never run this runtime again once it has its reply.
            self.end_if_idle();
            match answers {
                Ok(answers) => {
                    for (reply, answer) in replies.into_iter().zip(answers) {
                        reply.send(Ok(answer)).ok();
                    }
                }
                Err(error) => {
                    for reply in replies {
                        reply.send(Err(error.clone())).ok();
                    }
                }
            }
        }
    }

    /// Takes the waiting requests, without those whose caller is gone.
    fn take(&self) -> (Vec<R>, Vec<Reply<A>>, PendingRenewals) {
        let mut queues = self.queues.lock();
        let queue = self.key.as_ref().and_then(|key| queues.get_mut(key));
        let waiting = queue.map(mem::take).unwrap_or_default().into_iter();
        let mut renewals = PendingRenewals::default();
        let (requests, replies) = waiting
            .filter(|(_, reply, _)| !reply.is_closed())
            .map(|(request, reply, own)| {
                renewals.add(&own);
                (request, reply)
            })
            .unzip();
        (requests, replies, renewals)
    }

    fn end_if_idle(&mut self) {
        let mut queues = self.queues.lock();
        let is_idle = |key: &mut K| queues.get(key).is_none_or(Vec::is_empty);
        if let Some(key) = self.key.take_if(is_idle) {
            queues.remove(&key);
        }
    }
}

impl<K: Eq + Hash, R, A> Drop for Task<K, R, A> {
    fn drop(&mut self) {
        if let Some(key) = &self.key {
            self.queues.lock().remove(key);
        }
    }
}

async fn all_closed<A>(replies: &mut [Reply<A>]) {
    for reply in replies {
        reply.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::{future::join_all, poll};
    use tokio::sync::Semaphore;

    use super::*;

    /// Doubles numbers, one batch for each permit.
    #[derive(Clone)]
    struct Doubler {
        batcher: Arc<KeyBatcher<&'static str, u32, u32>>,
        batches: Arc<Mutex<Vec<Vec<u32>>>>,
        permits: Arc<Semaphore>,
    }

    /// A batch with this number never ends.
    const SILENT: u32 = 100;

    impl Doubler {
        fn new(permits: usize) -> Self {
            Self {
                batcher: Arc::default(),
                batches: Arc::default(),
                permits: Arc::new(Semaphore::new(permits)),
            }
        }

        async fn send(&self, key: &'static str, number: u32) -> u32 {
            let this = self.clone();
            let serve = move |numbers: Vec<u32>| this.clone().serve(numbers);
            self.batcher.send(key, number, serve).await.unwrap()
        }

        async fn serve(self, numbers: Vec<u32>) -> Result<Vec<u32>, StoreError> {
            self.batches.lock().push(numbers.clone());
            if numbers.contains(&SILENT) {
                pending::<()>().await;
            }
            self.permits.acquire().await.unwrap().forget();
            Ok(numbers.iter().map(|number| number * 2).collect())
        }

        async fn wait_for_batches(&self, batches: usize) {
            while self.batches.lock().len() < batches {
                yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn send_batches_requests_that_arrive_during_a_batch() {
        let doubler = Doubler::new(0);
        // This future is not polled again until the end of the test.
        let mut first = Box::pin(doubler.send("k", 0));
        assert!(poll!(&mut first).is_pending());
        doubler.wait_for_batches(1).await;
        let mut dropped = Box::pin(doubler.send("k", 9));
        assert!(poll!(&mut dropped).is_pending());
        drop(dropped);
        let mut others = Box::pin(join_all([1, 2, 3].map(|n| doubler.send("k", n))));
        assert!(poll!(&mut others).is_pending());
        doubler.permits.add_permits(2);
        assert_eq!(others.await, [2, 4, 6]);
        assert_eq!(first.await, 0);
        assert_eq!(*doubler.batches.lock(), [vec![0], vec![1, 2, 3]]);
        assert!(doubler.batcher.0.lock().is_empty());
    }

    #[tokio::test]
    async fn stuck_send_blocks_only_its_key_until_dropped() {
        let doubler = Doubler::new(2);
        let mut stuck = Box::pin(doubler.send("k", SILENT));
        assert!(poll!(&mut stuck).is_pending());
        doubler.wait_for_batches(1).await;
        assert_eq!(doubler.send("other", 1).await, 2);
        drop(stuck);
        assert_eq!(doubler.send("k", 2).await, 4);
    }
}
