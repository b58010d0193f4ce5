//! Seeded workloads for the comparison with strict FIFO.

use std::time::Duration;

use super::{Arrivals, Callers, Load, Lock, MEASURED, SlowHolder};
use crate::{
    MS, SECOND,
    random::{self, below, between, chance, fraction, pick},
};

/// The ways to acquire one lock.
const SINGLE_LOCKS: [Lock; 5] = [
    Lock::Exclusive,
    Lock::Exclusive,
    Lock::Read,
    Lock::Permit,
    Lock::Owned,
];

impl Load {
    /// Generates a workload. Half of the seeds give a random mix of callers.
    pub fn generate(seed: u64) -> Self {
        random::seed(seed);
        match seed % 4 {
            0 => Self::light_clients_beside_a_pool(),
            1 => Self::slow_holder_in_a_fleet(),
            _ => Self::mix(),
        }
    }

    /// From a light workload to twenty times what the locks can serve.
    fn mix() -> Self {
        let clients = pick(&[some(4), some(100)]);
        let hold = between(MS, 40 * MS);
        let callers = |index: usize| Callers {
            clients: 0..if index == 0 || chance(0.5) {
                clients
            } else {
                1 + below(clients)
            },
            arrivals: if chance(0.5) {
                Arrivals::Workers(some(400))
            } else {
                let capacity = SECOND.div_duration_f64(hold);
                Arrivals::PerSecond((capacity * some(200) as f64 / 10.0).min(1500.0) as u32)
            },
            lock: if chance(1.0 / 6.0) {
                Lock::Pair
            } else {
                pick(&SINGLE_LOCKS)
            },
            wait: pick(&[between(20 * MS, 3 * SECOND), SECOND, 35 * SECOND]),
            is_dropped: chance(0.3),
        };
        Self {
            callers: (0..1 + below(3)).map(callers).collect(),
            clients,
            keys: pick(&[1, 1, 2, 5]),
            latency: between(MS / 20, 5 * MS),
            cost: between(MS / 50, MS),
            hold,
            slow_holder: chance(0.3).then(|| SlowHolder {
                arrives_at: SECOND,
                hold: between(100 * MS, 1500 * MS),
            }),
        }
    }

    /// One client's patient workers keep the queue long. The other clients wait a little longer than it takes.
    fn light_clients_beside_a_pool() -> Self {
        let mut load = Self::without_callers(1 + some(20));
        let workers = 10 + some(100);
        let share = fraction() / 4.0;
        let queue_time = load.cycle().mul_f64(workers as f64 / (1.0 - share));
        let pool = Callers {
            clients: 0..1,
            arrivals: Arrivals::Workers(workers),
            lock: Lock::Exclusive,
            wait: 35 * SECOND,
            is_dropped: false,
        };
        let light = Callers {
            clients: 1..load.clients,
            arrivals: load.arrivals_for(share),
            lock: pick(&SINGLE_LOCKS),
            wait: between(queue_time, 3 * queue_time),
            is_dropped: chance(0.3),
        };
        load.callers = vec![pool, light];
        load
    }

    /// The lock has capacity to spare, but one hold outlasts the waits and ends as the measurement begins.
    fn slow_holder_in_a_fleet() -> Self {
        let mut load = Self::without_callers(1 + some(50));
        let wait = between(200 * MS, 2 * SECOND);
        let hold = between(wait, 2 * wait);
        load.slow_holder = Some(SlowHolder {
            arrives_at: MEASURED.start - hold,
            hold,
        });
        load.callers = vec![Callers {
            clients: 0..load.clients,
            arrivals: load.arrivals_for(0.05 + fraction() * 0.65),
            lock: pick(&SINGLE_LOCKS),
            wait,
            is_dropped: chance(0.3),
        }];
        load
    }

    /// Clients of one lock on a responsive store.
    fn without_callers(clients: usize) -> Self {
        Self {
            clients,
            keys: 1,
            latency: between(MS / 20, MS),
            cost: between(MS / 50, MS / 2),
            hold: between(2 * MS, 30 * MS),
            slow_holder: None,
            callers: Vec::new(),
        }
    }

    /// About how long one exclusive grant occupies the lock, with its release and the handover.
    fn cycle(&self) -> Duration {
        self.hold + 4 * self.latency + 2 * self.cost
    }

    /// Arrivals that use this share of an exclusive lock's time.
    fn arrivals_for(&self, share: f64) -> Arrivals {
        Arrivals::PerSecond((share / self.cycle().as_secs_f64()).ceil() as u32)
    }
}

/// Returns a number from 1 to `max`, such that each order of magnitude is equally likely.
fn some(max: u32) -> usize {
    between(MS, MS * (max + 1)).as_millis() as usize
}
