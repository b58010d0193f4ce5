//! The seeded generator behind every choice in a simulation.

use std::{cell::RefCell, time::Duration};

use fastrand::Rng;

thread_local! {
    static RNG: RefCell<Rng> = const { RefCell::new(Rng::with_seed(0)) };
}

/// Restarts the sequence of random numbers.
pub fn seed(seed: u64) {
    RNG.set(Rng::with_seed(seed));
}

pub(crate) fn fill(bytes: &mut [u8]) {
    RNG.with_borrow_mut(|rng| rng.fill(bytes));
}

/// Returns a number from 0 to 1.
pub fn fraction() -> f64 {
    RNG.with_borrow_mut(Rng::f64)
}

/// Returns a number below `end`.
pub fn below(end: usize) -> usize {
    // The same on every platform, unlike `Rng::usize`.
    RNG.with_borrow_mut(|rng| rng.u64(..end as u64)) as usize
}

/// Returns `true` with this probability.
pub fn chance(probability: f64) -> bool {
    fraction() < probability
}

/// Returns one of `items`.
pub fn pick<T: Clone>(items: &[T]) -> T {
    items[below(items.len())].clone()
}

/// Puts `items` in a random order.
pub fn shuffle<T>(items: &mut [T]) {
    for last in (1..items.len()).rev() {
        items.swap(last, below(last + 1));
    }
}

/// Returns a duration up to `max`.
pub fn up_to(max: Duration) -> Duration {
    max.mul_f64(fraction())
}

/// Returns a duration from `min` to `max`, such that each order of magnitude is equally likely.
pub fn between(min: Duration, max: Duration) -> Duration {
    min.mul_f64(max.div_duration_f64(min).powf(fraction()))
}
