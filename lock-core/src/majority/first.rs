//! Finding the store that keeps the queue: the first one that answers.

use std::{future::pending, time::Duration};

use futures_util::{
    FutureExt, StreamExt,
    stream::{self, FuturesUnordered},
};

use super::{Majority, answers::no_answer, voters::STRAGGLER_TIMEOUT};
use crate::{
    Attempt, Claim, LockKey, StoreError,
    backend::timeout,
    host::{Instant, sleep},
};

/// How long to wait for the store that keeps the queue before trying the next store.
pub(super) const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// An attempt may have to connect and subscribe, so it can take this many times as long as a read.
const ROUND_TRIPS: u32 = 5;

impl Majority {
    /// Sends an attempt to `start`, or else to the store that keeps the queue. Returns the first reply and its store.
    pub(super) async fn first_answer(
        &self,
        claim: &Claim,
        start: Option<usize>,
    ) -> Result<(usize, Attempt), StoreError> {
        let mut order = Vec::from_iter(0..self.voters.len());
        order.sort_by_cached_key(|index| (start != Some(*index), self.voters[*index].is_suspect()));
        let (begin, mut failure) = (Instant::now(), no_answer());
        while !order.is_empty() {
            let index = order.remove(0);
            let voter = &self.voters[index];
            let attempt = voter.begin_first_attempt();
            let answer = timeout(FIRST_ANSWER_TIMEOUT, voter.store.try_acquire(claim));
            let outpaced = async {
                sleep((2 * STRAGGLER_TIMEOUT).saturating_sub(begin.elapsed())).await;
                self.outpaced(index, &claim.key).boxed().await
            };
            let answer = tokio::select! {
                biased;
                answer = answer => answer.ok(),
                silent = outpaced => {
                    silent.iter().for_each(|it| self.voters[*it].set_silent());
                    order.sort_by_key(|it| silent.contains(it));
                    None
                }
            };
            attempt.end(matches!(answer, Some(Ok(_))));
            match answer {
                Some(Ok(attempt)) => {
                    if start.is_some_and(|start| start != index) {
                        self.disputes.move_to(claim, index);
                    }
                    return Ok((index, attempt));
                }
                Some(Err(error)) => failure = error,
                None => voter.record(false),
            }
        }
        Err(failure)
    }

    /// Returns once a majority has shown that the delay is due to the store `slow`, and not to this process or its
    /// network. A fixed timeout that is short enough for callers would move the queue whenever the client is busy.
    ///
    /// The result lists the other stores that have been as slow, so that the caller need not wait for each in turn.
    async fn outpaced(&self, slow: usize, key: &LockKey) -> Vec<usize> {
        let (begin, mut answers) = (Instant::now(), 0);
        let mut silent = Vec::from_iter((0..self.voters.len()).filter(|it| *it != slow));
        let read = async |index: usize| (index, self.voters[index].store.inspect(key).await);
        let mut reads: FuturesUnordered<_> = silent.iter().copied().map(read).collect();
        while answers < self.voters.majority() {
            let Some((index, reply)) = reads.next().await else {
                return pending().await;
            };
            silent.retain(|it| *it != index);
            answers += usize::from(reply.is_ok());
        }
        let grace = sleep((begin.elapsed() * ROUND_TRIPS).max(STRAGGLER_TIMEOUT));
        let stragglers = reads.chain(stream::pending()).take_until(grace);
        let answered: Vec<_> = stragglers.map(|(index, _)| index).collect().await;
        silent.retain(|it| !answered.contains(it));
        silent
    }
}
