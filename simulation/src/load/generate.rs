//! Seeded workloads for the comparison with strict FIFO.

use std::{ops::Range, time::Duration};

use super::{Arrivals, Callers, LatencyJump, Load, Lock, SlowHolder, WARM_UP};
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
    /// Generates a workload. A quarter of the seeds give a random mix of callers.
    pub fn generate(seed: u64) -> Self {
        random::seed(seed);
        match seed % 8 {
            0 => Self::light_clients_beside_a_pool(),
            1 => Self::slow_holder_in_a_fleet(),
            4 => Self::sale_of_many_items(),
            5 => Self::distant_store(),
            6 => Self::burst_beside_a_pool(),
            7 => Self::cancellations_behind_a_slow_holder(),
            _ => Self::mix(),
        }
    }

    /// Random callers, whose load ranges from light to twenty times the capacity of a lock.
    fn mix() -> Self {
        let clients = pick(&[log_uniform(4), log_uniform(100)]);
        let hold = between(MS, 40 * MS);
        let callers = |index: usize| Callers {
            clients: 0..if index == 0 || chance(0.5) {
                clients
            } else {
                1 + below(clients)
            },
            arrivals: if chance(0.5) {
                Arrivals::Workers(log_uniform(400))
            } else {
                let capacity = SECOND.div_duration_f64(hold);
                Arrivals::PerSecond((capacity * log_uniform(200) as f64 / 10.0).min(1500.0) as u32)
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
            ..Self::default()
        }
    }

    /// One client's worker pool keeps the queue long. The other clients' wait is one to three times the queuing time.
    fn light_clients_beside_a_pool() -> Self {
        let mut load = Self::without_callers(1 + log_uniform(20));
        let workers = 10 + log_uniform(100);
        let share = fraction() / 4.0;
        let queue_time = load.cycle_time().mul_f64(workers as f64 / (1.0 - share));
        let light = Callers {
            clients: 1..load.clients,
            arrivals: load.arrivals_for(share),
            lock: pick(&SINGLE_LOCKS),
            wait: between(queue_time, 3 * queue_time),
            is_dropped: chance(0.3),
        };
        load.callers = vec![pool(workers), light];
        load
    }

    /// The lock has capacity to spare, but one hold outlasts the waits and ends as the measurement begins.
    fn slow_holder_in_a_fleet() -> Self {
        let mut load = Self::without_callers(1 + log_uniform(50));
        let wait = between(200 * MS, 2 * SECOND);
        let hold = between(wait, 2 * wait);
        load.slow_holder = Some(SlowHolder {
            arrives_at: WARM_UP - hold,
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

    /// A sale whose load ranges from a tenth of the store's capacity to ten times that capacity.
    fn sale_of_many_items() -> Self {
        let mut load = Self::with_many_keys(log_uniform(100));
        (load.cost, load.is_sale) = (between(MS / 2, 2 * MS), true);
        let capacity = SECOND.div_duration_f64(2 * load.cost);
        let arrivals = if chance(0.2) {
            Arrivals::Workers(log_uniform(1000))
        } else {
            Arrivals::PerSecond((capacity * log_uniform(100) as f64 / 10.0) as u32)
        };
        load.callers = vec![load.buyers(arrivals)];
        load.stall = occasional_stall();
        load
    }

    /// The store has capacity to spare, but the link is slow or becomes slow.
    fn distant_store() -> Self {
        let mut load = Self::with_many_keys(log_uniform(10));
        let slow = between(10 * MS, 300 * MS);
        if chance(0.3) {
            load.latency = slow;
        } else {
            let at = between(3 * SECOND, 8 * SECOND);
            load.latency_jump = Some(LatencyJump { at, to: slow });
        }
        load.callers = vec![load.buyers(Arrivals::PerSecond(10 * log_uniform(60) as u32))];
        if chance(0.3) {
            let burst = Arrivals::Burst(log_uniform(2000), between(4 * SECOND, 8 * SECOND));
            load.callers.push(load.buyers(burst));
        }
        load.stall = occasional_stall();
        load
    }

    /// A client makes many calls at once, which FIFO order serves within their wait.
    fn burst_beside_a_pool() -> Self {
        let mut load = Self::without_callers(2);
        load.hold = between(2 * MS, 10 * MS);
        let (workers, calls) = (20 + below(150), 5 + below(100));
        let queue_time = load.cycle_time() * (workers + calls) as u32;
        let burst = Callers {
            clients: 1..2,
            wait: between(queue_time * 3 / 2, 3 * queue_time),
            ..load.buyers(Arrivals::Burst(calls, WARM_UP))
        };
        load.callers = vec![pool(workers), burst];
        load.cancellations = rare_cancellations();
        load
    }

    /// Calls with a long wait queue behind one long hold.
    fn cancellations_behind_a_slow_holder() -> Self {
        let mut load = Self::without_callers(1 + log_uniform(4));
        load.slow_holder = Some(SlowHolder {
            arrives_at: Duration::ZERO,
            hold: between(2 * SECOND, 7 * SECOND),
        });
        load.callers = vec![Callers {
            wait: 35 * SECOND,
            ..load.buyers(load.arrivals_for(fraction() / 3.0))
        }];
        load.cancellations = rare_cancellations();
        load
    }

    fn buyers(&self, arrivals: Arrivals) -> Callers {
        Callers {
            clients: 0..self.clients,
            arrivals,
            lock: pick(&SINGLE_LOCKS),
            wait: pick(&[between(100 * MS, 3 * SECOND), SECOND, 35 * SECOND]),
            is_dropped: chance(0.3),
        }
    }

    fn with_many_keys(clients: usize) -> Self {
        Self {
            keys: 50 * log_uniform(100),
            skew: pick(&[0.0, 0.5, 1.0]),
            ..Self::without_callers(clients)
        }
    }

    /// Clients of one lock on a responsive store.
    fn without_callers(clients: usize) -> Self {
        Self {
            clients,
            keys: 1,
            latency: between(MS / 20, MS),
            cost: between(MS / 50, MS / 2),
            hold: between(2 * MS, 30 * MS),
            ..Self::default()
        }
    }

    /// About how long one exclusive grant occupies the lock, with its release and the handover.
    fn cycle_time(&self) -> Duration {
        self.hold + 4 * self.latency + 2 * self.cost
    }

    /// Arrivals that use this share of an exclusive lock's time.
    fn arrivals_for(&self, share: f64) -> Arrivals {
        Arrivals::PerSecond((share / self.cycle_time().as_secs_f64()).ceil() as u32)
    }
}

/// Returns a pool of workers with a long wait, on the first client.
fn pool(workers: usize) -> Callers {
    Callers {
        clients: 0..1,
        arrivals: Arrivals::Workers(workers),
        lock: Lock::Exclusive,
        wait: 35 * SECOND,
        is_dropped: false,
    }
}

/// Returns an empty range for half of the seeds.
fn occasional_stall() -> Range<Duration> {
    let start = between(3 * SECOND, 7 * SECOND);
    start..start + between(200 * MS, 2 * SECOND) * u32::from(chance(0.5))
}

/// Returns up to three cancellation times, at least two seconds apart.
fn rare_cancellations() -> Vec<Duration> {
    let time = |index| 3 * SECOND * index + random::up_to(SECOND);
    (0..below(4) as u32).map(time).collect()
}

/// Returns a number from 1 to `max`, such that each order of magnitude is equally likely.
fn log_uniform(max: u32) -> usize {
    between(MS, MS * (max + 1)).as_millis() as usize
}
