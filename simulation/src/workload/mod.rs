//! The application: workers that run random jobs, and a candidate for leadership.

mod free_locks;
mod jobs;
mod minority;

use std::{pin::pin, rc::Rc, time::Duration};

use lock_core::{LockKey, Mode, Wait};

pub(crate) use jobs::JobKind;

use crate::{
    MS, SECOND,
    check::{Job, Order, Supervision},
    fleet::{Fleet, Instance},
    now,
    random::{between, chance, pick, up_to},
    record::count,
    sleep, timeout,
};

/// A task of one instance.
#[derive(Clone)]
struct Worker {
    fleet: Rc<Fleet>,
    instance: Instance,
}

pub(crate) fn leader_key() -> LockKey {
    LockKey::new("leader").expect("a valid key")
}

pub(crate) fn start(fleet: &Rc<Fleet>, instance: &Instance) {
    let worker = Worker {
        fleet: fleet.clone(),
        instance: instance.clone(),
    };
    for _ in 0..fleet.plan.workers {
        instance.process.spawn(worker.clone().run_jobs());
    }
    if fleet.plan.only_minority {
        instance.process.spawn(worker.clone().acquire_free_locks());
        instance.process.spawn(worker.clone().lead_throughout());
    }
    if let Some(length) = fleet.plan.long_queue.filter(|_| instance.slot == 0) {
        instance
            .process
            .spawn(worker.clone().keep_long_queue(length));
    }
    if fleet.plan.has_election {
        instance.process.spawn(worker.run_candidate());
    }
}

/// Checks that each client gets a free lock promptly, whatever it is waiting for elsewhere.
pub(crate) fn expect_free_locks(fleet: &Rc<Fleet>) {
    for instance in fleet.instances() {
        let (fleet, process) = (fleet.clone(), instance.process);
        let worker = Worker { fleet, instance };
        process.spawn(async move { worker.expect_free_lock("free locks after the faults").await });
    }
}

impl Worker {
    /// Pauses between two jobs. Returns `false` when the workload is over.
    async fn pause(&self) -> bool {
        let plan = &self.fleet.plan;
        let is_recovering = (plan.fault_period.end..plan.recovered_at).contains(&now());
        let pause = between(MS, plan.max_pause) * if is_recovering { 4 } else { 1 };
        sleep(pause).await;
        now() < plan.end && !self.instance.client.is_draining()
    }

    async fn run_jobs(self) {
        while self.pause().await {
            self.run_job(pick(&self.fleet.plan.jobs), pick(&self.fleet.plan.keys))
                .await;
        }
    }

    /// Runs a job to completion, drops it partway, or stops polling it for a while.
    async fn run_job(&self, kind: JobKind, key: LockKey) {
        let (plan, job) = (&self.fleet.plan, Job::start());
        let mut running = pin!(self.job(kind, &job, key));
        let interrupt_after = between(MS / 10, 2 * SECOND);
        let resumes_at = now() + interrupt_after + between(MS, plan.max_ttl());
        let may_park =
            plan.fault_period.contains(&now()) && plan.fault_period.contains(&resumes_at);
        if chance(plan.dropped_share) {
            if timeout(interrupt_after, running).await.is_none() {
                count("dropped futures");
            }
            return;
        } else if may_park && chance(0.05) {
            if timeout(interrupt_after, &mut running).await.is_some() {
                return;
            }
            count("fault: unpolled future");
            job.park();
            crate::sleep_until(resumes_at).await;
        }
        running.await;
    }

    async fn run_candidate(self) {
        while self.pause().await {
            let job = Job::start();
            let locks = vec![(leader_key(), Mode::Exclusive)];
            let call = job.call(locks, Wait::Forever, Order::Fifo);
            let candidate = self.instance.client.lock(leader_key()).label(call.label());
            let led = candidate.lead(async |term| {
                count("terms");
                let hold = call.granted(term);
                if chance(0.5) {
                    // Nothing joins or cancels this task, so only its guard delays the release.
                    let (term, time) = (term.owned(), up_to(self.fleet.plan.ttl));
                    let task = async move {
                        hold.update(&term, time, Supervision::None).await;
                        drop(hold);
                    };
                    let task = self.instance.process.spawn(task);
                    timeout(up_to(2 * time), task).await;
                    return;
                }
                tokio::select! {
                    biased;
                    () = term.draining() => {}
                    () = hold.update(term, up_to(3 * self.fleet.plan.ttl), Supervision::Run) => {}
                }
            });
            call.check(led.await);
        }
    }

    fn hold_time(&self) -> Duration {
        let plan = &self.fleet.plan;
        if chance(plan.long_share) {
            up_to(plan.ttl * 5 / 2)
        } else {
            between(MS / 10, plan.max_hold)
        }
    }
}
