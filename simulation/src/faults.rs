//! Injects faults into a fleet during its fault period. Faults can overlap.

use std::{rc::Rc, sync::Arc, time::Duration};

use lock_core::Member;
use parking_lot::Mutex;

use crate::{
    Fault, MS, Operation, Process, Request, SECOND, Server, Topology, check,
    executor::at,
    fleet::{Fleet, Instance},
    now,
    plan::MIN_TTL_FOR_SILENCE,
    random::{below, between, chance, pick, shuffle, up_to},
    record::{count, trace},
    sleep, sleep_until,
    store::OPERATION_TIMEOUT,
};

/// The maximum replication lag. A failover loses the changes within the lag.
pub(crate) const MAX_REPLICATION_LAG: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disturbance {
    /// One process cannot reach some of the servers.
    Partition,
    /// No process can reach one server.
    Outage,
    /// Some requests to some of the servers have faults.
    FlakyNetwork,
    /// All replies of some of the servers are slow, also beyond the stores' timeout.
    SlowStore,
    /// The replies of all servers get slower and slower, as behind a growing queue, and then recover at once. Only plans
    /// with a long queue have it.
    SlowingLink,
    /// One renewal of a process fails at some of the servers.
    FailedRenewal,
    /// Lost and spurious notifications. A record store has none, and gets stale reads instead.
    Notifications,
    Pause,
    BlockedRuntime,
    Crash,
    /// A drain whose timeout may cancel work, followed by an exit.
    Restart,
    /// A failover that loses the latest changes. A voter restarts instead, with all of its data or none.
    DataLoss,
}

impl Disturbance {
    pub(crate) const ALL: &[Self] = &[
        Self::Partition,
        Self::Outage,
        Self::FlakyNetwork,
        Self::FlakyNetwork,
        Self::SlowStore,
        Self::FailedRenewal,
        Self::Notifications,
        Self::Pause,
        Self::BlockedRuntime,
        Self::Crash,
        Self::Restart,
        Self::DataLoss,
    ];
}

/// The counters that must be nonzero after a batch of runs. Otherwise the batch is void.
pub(crate) const FAULT_KINDS: &[&str] = &[
    "fault: blocked runtime",
    "fault: clock drift",
    "fault: crash",
    "fault: data loss",
    "fault: delayed reply",
    "fault: delayed request",
    "fault: duplicated request",
    "fault: late copy",
    "fault: late request",
    "fault: lost reply",
    "fault: lost request",
    "fault: pause",
    "fault: refused request",
    "fault: reset connection",
    "fault: slow reply",
    "fault: unpolled future",
];

/// A temporary network problem between the clients and one server.
struct Condition {
    /// If set, only this process is affected.
    process: Option<Process>,
    /// If set, only the next request of this kind is affected.
    only_next: Option<Operation>,
    until: Duration,
    probability: f64,
    /// The faults to choose from. Their durations are upper bounds, except for a slow reply.
    faults: Vec<Fault>,
}

type Conditions = Arc<Mutex<Vec<Condition>>>;

fn choose_fault(conditions: &Conditions, request: Request) -> Option<Fault> {
    let mut conditions = conditions.lock();
    conditions.retain(|it| now() < it.until);
    let applies = |it: &&mut Condition| {
        it.process.is_none_or(|only| only == request.process)
            && it.only_next.is_none_or(|only| only == request.operation)
    };
    let condition = conditions
        .iter_mut()
        .filter(applies)
        .find(|it| chance(it.probability))?;
    if condition.only_next.is_some() {
        condition.until = now();
    }
    let random_delay = |max| between(MS, max);
    Some(match pick(&condition.faults) {
        // TCP delivers everything when the partition heals.
        Fault::Delayed(Duration::MAX) => Fault::Delayed(condition.until - now()),
        Fault::Delayed(max) => Fault::Delayed(random_delay(max)),
        Fault::ReplyDelayed(max) => Fault::ReplyDelayed(random_delay(max)),
        Fault::Late(max) => Fault::Late(random_delay(max)),
        Fault::LateCopy(max) => Fault::LateCopy(random_delay(max)),
        fault => fault,
    })
}

pub(crate) async fn disturb(fleet: Rc<Fleet>) {
    let script = |server: &Server| {
        let conditions = Conditions::default();
        let shared = conditions.clone();
        server.set_faults(move |request| choose_fault(&shared, request));
        conditions
    };
    let network: Vec<_> = fleet.servers.iter().map(script).collect();
    let plan = &fleet.plan;
    sleep_until(plan.fault_period.start).await;
    if plan.only_minority {
        return disturb_minorities(&fleet, &network).await;
    }
    if plan.loses_voter {
        let (fleet, period) = (fleet.clone(), &plan.fault_period);
        at(now() + up_to(period.end - period.start), move || {
            stop_voter(&fleet)
        });
    }
    while now() < plan.fault_period.end {
        let instances = fleet.instances();
        if !instances.is_empty() {
            let longest = 3 * plan.ttl + 10 * SECOND;
            let length = pick(&[between(20 * MS, longest), up_to(longest)]);
            let length = length.min(plan.fault_period.end - now());
            let target = (pick(&instances), below(network.len()));
            apply(&fleet, &network, pick(&plan.disturbances), target, length);
        }
        sleep(up_to(plan.max_fault_gap)).await;
    }
}

/// Injects faults into one minority at a time, with the pause that the manual requires for a rolling restart.
async fn disturb_minorities(fleet: &Rc<Fleet>, network: &[Conditions]) {
    use Disturbance::{DataLoss, FlakyNetwork, Outage, Partition};

    let plan = &fleet.plan;
    let mut voters = Vec::from_iter(0..plan.servers);
    while now() + 2 * plan.max_ttl() + OPERATION_TIMEOUT < plan.fault_period.end {
        let length = pick(&[MS, between(MS, 3 * plan.ttl), up_to(3 * plan.ttl)]);
        let length = length.min(plan.fault_period.end - now());
        let disturbance = pick(&[DataLoss, DataLoss, Outage, Outage, Partition, FlakyNetwork]);
        shuffle(&mut voters);
        let minority = &voters[..1 + below(plan.servers / 2)];
        report_bare_majorities(fleet, minority);
        for &index in minority {
            apply(
                fleet,
                network,
                disturbance,
                (pick(&fleet.instances()), index),
                length,
            );
        }
        // A fault of the network lasts until its last request has arrived or timed out.
        let stragglers = match disturbance {
            DataLoss => Duration::ZERO,
            _ => plan.max_ttl().max(OPERATION_TIMEOUT),
        };
        sleep(length + stragglers + plan.max_ttl()).await;
    }
    if plan.loses_voter && now() < plan.fault_period.end {
        stop_voter(fleet);
    }
}

/// Applies a disturbance to `instance`, or to the server at `index`.
fn apply(
    fleet: &Rc<Fleet>,
    network: &[Conditions],
    disturbance: Disturbance,
    (instance, index): (Instance, usize),
    length: Duration,
) {
    let (plan, process, server) = (&fleet.plan, instance.process, fleet.servers[index].clone());
    trace!("*** {disturbance:?} of {process} or {server} for {length:?}");
    let condition = |process, probability, faults| Condition {
        process,
        only_next: None,
        until: now() + length,
        probability,
        faults,
    };
    let stall = Fault::Delayed(Duration::MAX);
    let cut = pick(&[Fault::Refused, Fault::RequestLost, Fault::ReplyLost, stall]);
    let share = if plan.only_minority {
        0.0
    } else {
        pick(&[0.0, 0.5, 1.0])
    };
    let mut affected = Vec::new();
    for (other, conditions) in network.iter().enumerate() {
        if other == index || chance(share) {
            affected.push(conditions);
        }
    }
    match disturbance {
        Disturbance::Partition => {
            for conditions in affected {
                conditions
                    .lock()
                    .push(condition(Some(process), 1.0, vec![cut]));
            }
        }
        Disturbance::Outage => network[index].lock().push(condition(None, 1.0, vec![cut])),
        Disturbance::FlakyNetwork => {
            let max = plan.max_ttl();
            let mut faults = vec![Fault::Refused, Fault::RequestLost, Fault::ReplyLost];
            faults.extend([
                Fault::Reset,
                Fault::Duplicated,
                Fault::Late(max),
                Fault::LateCopy(max),
            ]);
            faults.extend([Fault::Delayed(max), Fault::ReplyDelayed(max)]);
            let faults: Vec<_> = (0..1 + below(4)).map(|_| pick(&faults)).collect();
            let probability = pick(&[0.02, 0.1, 0.3, 0.6]);
            for conditions in affected {
                conditions
                    .lock()
                    .push(condition(None, probability, faults.clone()));
            }
        }
        Disturbance::SlowStore => {
            let slow = Fault::Slow(between(plan.ttl / 30, plan.slowest_reply()));
            for conditions in affected {
                conditions.lock().push(condition(None, 1.0, vec![slow]));
            }
        }
        Disturbance::SlowingLink => {
            const STEPS: u32 = 40;
            let length = length.min(between(2 * SECOND, 6 * SECOND));
            let growth = plan.slowest_reply().div_duration_f64(50 * MS);
            for conditions in network {
                // The first condition that has not ended applies.
                conditions.lock().extend((1..=STEPS).map(|step| {
                    let delay = (50 * MS).mul_f64(growth.powf(f64::from(step) / f64::from(STEPS)));
                    Condition {
                        until: now() + length * step / STEPS,
                        ..condition(
                            None,
                            1.0,
                            vec![Fault::Slow(delay.min(plan.slowest_reply()))],
                        )
                    }
                }));
            }
        }
        Disturbance::FailedRenewal => {
            for conditions in affected {
                conditions.lock().push(Condition {
                    only_next: Some(Operation::Renew),
                    ..condition(Some(process), 1.0, vec![Fault::Refused])
                });
            }
        }
        Disturbance::Notifications if plan.topology == Topology::Records => {
            server.set_stale_reads(pick(&[0.1, 0.5]));
            at(now() + length, move || server.set_stale_reads(0.0));
        }
        Disturbance::Notifications => {
            server.set_notification_faults(pick(&[0.1, 0.5, 1.0]), pick(&[0.0, 0.1, 0.9]));
            at(now() + length, move || {
                server.set_notification_faults(0.0, 0.0)
            });
        }
        Disturbance::Pause => {
            count("fault: pause");
            process.pause(length);
        }
        Disturbance::BlockedRuntime => {
            count("fault: blocked runtime");
            process.block_application(length);
        }
        Disturbance::Crash => {
            count("fault: crash");
            fleet.retire(&instance);
            fleet.exit(instance);
        }
        Disturbance::Restart => restart(fleet, instance, length),
        Disturbance::DataLoss if plan.topology == Topology::Majority => {
            report_bare_majorities(fleet, &[index]);
            let downtime = between(MS, plan.max_ttl()).min(length);
            if chance(0.3) {
                count("fault: restart with data");
                server.restart(downtime);
            } else if server.wipe(downtime, plan.max_ttl()) > 0 {
                count("fault: data loss");
            }
        }
        // Within one tick, lost data can repeat a token; see "Removing old records" in docs/writing-a-store.md.
        Disturbance::DataLoss if server.has_coarse_clock() => server.restart(length),
        Disturbance::DataLoss => fail_over(fleet, &server),
    }
}

/// Drains an instance, exits without destructors, and starts its successor.
pub(crate) fn restart(fleet: &Rc<Fleet>, instance: Instance, limit: Duration) {
    fleet.retire(&instance);
    let fleet = fleet.clone();
    instance.process.spawn(async move {
        count("drains");
        check::draining(instance.process);
        trace!("{} drains", instance.process);
        instance.client.clone().drain(limit).await;
        fleet.exit(instance);
    });
}

fn stop_voter(fleet: &Fleet) {
    let index = below(fleet.servers.len());
    let server = &fleet.servers[index];
    trace!("*** {server} stops permanently");
    count("fault: stopped voter");
    report_bare_majorities(fleet, &[index]);
    let is_silent = fleet.plan.ttl >= MIN_TTL_FOR_SILENCE && chance(0.5);
    server.stop(if is_silent {
        Fault::RequestLost
    } else {
        Fault::Refused
    });
}

/// Tells the checks which holders have no majority with a current lease once the `failing` voters are gone.
fn report_bare_majorities(fleet: &Fleet, failing: &[usize]) {
    // One renewal reaches the servers at slightly different times.
    let spread = fleet.plan.ttl / 200;
    for key in fleet.keys() {
        let views: Vec<_> = fleet.servers.iter().map(|it| it.view(&key)).collect();
        let others = views
            .iter()
            .enumerate()
            .filter(|(index, _)| !failing.contains(index));
        for lost in failing.iter().flat_map(|index| &views[*index].members) {
            let is_current = |it: &&Member| {
                it.owner == lost.owner
                    && it.remaining + spread >= lost.remaining
                    && it.holds >= lost.holds
                    && it.mode == lost.mode
            };
            let votes = others
                .clone()
                .flat_map(|(_, it)| &it.members)
                .filter(is_current);
            if votes.count() <= fleet.servers.len() / 2 {
                check::majority_lost(&key, &lost.asker);
            }
        }
    }
}

fn fail_over(fleet: &Fleet, server: &Server) {
    let marker_keys = fleet.settings_of(0).marker_keys();
    let count_marks = || {
        marker_keys
            .iter()
            .filter(|key| server.view(key).limit.is_some())
            .count()
    };
    let marks_before = count_marks();
    let lost = check::fail_over(server, &fleet.keys(), between(MS, MAX_REPLICATION_LAG));
    if count_marks() < marks_before {
        count("moves: lost switch");
        check::switch_lost();
    }
    if lost > 0 {
        count("fault: data loss");
    }
}
