//! Asks several servers the same question.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::{StoreError, backend::connection::none_usable};
use tokio::time::{Instant, timeout_at};

/// How long to wait for a majority if fewer answers are enough.
const MAX_WAIT: Duration = Duration::from_millis(300);

/// How much longer the others may take after a majority. The last answer may be the only current one.
const LINGER: Duration = Duration::from_millis(50);

/// Returns the first answers: at least those of a majority, or fewer if the others are late or fail.
///
/// # Errors
///
/// The errors of all servers, if there is no reply at all.
pub(crate) async fn answers<T>(
    asked: impl Iterator<Item = impl Future<Output = Result<T, StoreError>>>,
) -> Result<Vec<T>, StoreError> {
    let late = Instant::now() + MAX_WAIT;
    let results = collect(asked, |has_majority| {
        Some(if has_majority {
            late.min(Instant::now() + LINGER)
        } else {
            late
        })
    });
    successes(results.await.into_iter().flatten())
}

/// The successful ones of `results`.
///
/// # Errors
///
/// The errors of all servers, if there is no success.
pub(crate) fn successes<T>(
    results: impl IntoIterator<Item = Result<T, StoreError>>,
) -> Result<Vec<T>, StoreError> {
    let mut answers = Vec::new();
    let mut failures = Vec::new();
    for result in results {
        match result {
            Ok(answer) => answers.push(answer),
            Err(error) => failures.push((String::new(), error)),
        }
    }
    if answers.is_empty() {
        return Err(none_usable(failures));
    }
    Ok(answers)
}

/// Returns the results in order; `None` for a server that is much slower than a successful majority.
pub(crate) async fn each<T>(
    asked: impl Iterator<Item = impl Future<Output = Result<T, StoreError>>>,
) -> Vec<Option<Result<T, StoreError>>> {
    let begin = Instant::now();
    let deadline = || Instant::now() + begin.elapsed() + MAX_WAIT;
    collect(asked, |has_majority| has_majority.then(deadline)).await
}

/// After each success, `deadline` says until when to wait for the next result.
async fn collect<T>(
    asked: impl Iterator<Item = impl Future<Output = Result<T, StoreError>>>,
    deadline: impl Fn(bool) -> Option<Instant>,
) -> Vec<Option<Result<T, StoreError>>> {
    let mut in_flight = FuturesUnordered::new();
    for (index, answer) in asked.enumerate() {
        in_flight.push(async move { (index, answer.await) });
    }
    let mut results: Vec<_> = (0..in_flight.len()).map(|_| None).collect();
    let (mut successes, mut until) = (0, None);
    loop {
        let next = match until {
            Some(until) => timeout_at(until, in_flight.next()).await.unwrap_or(None),
            None => in_flight.next().await,
        };
        let Some((index, result)) = next else {
            return results;
        };
        if result.is_ok() {
            successes += 1;
            until = deadline(successes > results.len() / 2);
        }
        results[index] = Some(result);
    }
}
