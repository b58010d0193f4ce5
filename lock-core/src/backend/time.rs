//! Timeouts and pauses.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use tokio::time::error::Elapsed;

/// Like [`tokio::time::timeout`], but by the machine's clock: a server takes real time to answer, even
/// in a test that has paused tokio's time.
///
/// # Errors
///
/// When `limit` has passed.
///
/// # Cancel safety
///
/// That of `work`.
pub async fn timeout<F: Future>(limit: Duration, work: F) -> Result<F::Output, Elapsed> {
    let start = Instant::now();
    let mut work = pin!(work);
    loop {
        let left = limit.saturating_sub(start.elapsed());
        match tokio::time::timeout(left, &mut work).await {
            Err(_) if start.elapsed() < limit => {}
            outcome => return outcome,
        }
    }
}

/// The pause after the n-th failure in a row: it doubles from `first` on, up to `max`, with jitter, so
/// that clients which failed together do not return together.
pub fn backoff(failures: u32, first: Duration, max: Duration) -> Duration {
    let doubled = first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)));
    doubled.min(max).mul_f64(0.5 + fastrand::f64() / 2.0)
}

/// A random time between a tenth of `max` and `max`.
pub fn jitter(max: Duration) -> Duration {
    max.mul_f64(0.1 + 0.9 * fastrand::f64())
}

#[cfg(test)]
mod tests {
    use std::{future::pending, thread};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_takes_real_time_arrives_in_paused_time() {
        let (answer, answered) = tokio::sync::oneshot::channel();
        thread::spawn(move || {
            thread::sleep(20 * MS);
            answer.send("here")
        });
        assert_eq!(timeout(10_000 * MS, answered).await, Ok(Ok("here")));
        let start = Instant::now();
        assert!(timeout(20 * MS, pending::<()>()).await.is_err());
        assert!(start.elapsed() >= 20 * MS);
    }

    #[test]
    fn pauses_double_up_to_the_longest() {
        for (failures, longest) in [
            (0, 10),
            (1, 10),
            (2, 20),
            (4, 80),
            (7, 500),
            (u32::MAX, 500),
        ] {
            let pauses: Vec<_> = (0..100)
                .map(|_| backoff(failures, 10 * MS, 500 * MS))
                .collect();
            let longest = longest * MS;
            assert!(
                pauses
                    .iter()
                    .all(|pause| (longest / 2..=longest).contains(pause))
            );
            assert!(pauses.iter().any(|pause| *pause != pauses[0]));
        }
    }
}
