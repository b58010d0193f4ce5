//! The processes of a scenario, which crash, drain and restart.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use lock_core::{Both, DistributedLock, LockClient, Majority, backend::CLAIM_WINDOW};

use crate::{
    Drift, Engine, MS, Process, SECOND, Server, Topology, Wrapper,
    executor::at,
    now,
    plan::{Move, Plan},
    random::{below, chance, up_to},
    record::trace,
    sleep, workload,
};

pub(crate) struct Fleet {
    pub(crate) plan: Plan,
    pub(crate) servers: Vec<Server>,
    wrapper: Wrapper,
    /// The running instances, by their slots. A restarted instance keeps its slot.
    instances: RefCell<BTreeMap<usize, Instance>>,
}

#[derive(Clone)]
pub(crate) struct Instance {
    pub(crate) slot: usize,
    pub(crate) process: Process,
    pub(crate) client: LockClient,
}

impl Fleet {
    pub(crate) fn start(plan: Plan, wrapper: Wrapper) -> Rc<Self> {
        let (names, engine): (&[_], _) = match plan.topology {
            Topology::Rows if chance(0.5) => (&["mysql"], Engine::RowsAndQueue),
            Topology::Rows => (&["sql"], Engine::Rows),
            Topology::Both => (&["new", "old"], Engine::Memory),
            _ => (&["s0", "s1", "s2", "s3", "s4"], Engine::Memory),
        };
        let server = |name: &&'static str| {
            let server = Server::with_drift(name, engine, drift(&plan, 200 * MS, 500));
            server.set_latency(plan.latency / 2 + up_to(plan.latency / 2));
            server
        };
        let fleet = Rc::new(Self {
            servers: names[..plan.servers].iter().map(server).collect(),
            plan,
            wrapper,
            instances: RefCell::default(),
        });
        for slot in 0..fleet.plan.processes {
            fleet.boot(slot, Duration::ZERO);
        }
        fleet
    }

    fn boot(self: &Rc<Self>, slot: usize, delay: Duration) {
        // With the servers' drift, that is just within the client's margin of 1%.
        let process = Process::with_drift(drift(&self.plan, 3600 * SECOND, 9000));
        let fleet = self.clone();
        process.spawn(async move {
            sleep(delay).await;
            let builder = LockClient::builder((fleet.wrapper)(fleet.open(slot).await));
            let builder = builder
                .ttl(fleet.plan.ttl)
                .strict_fifo(fleet.plan.strict_fifo);
            let instance = Instance {
                slot,
                process,
                client: builder.build().expect("valid options"),
            };
            trace!("{process} starts in slot {slot}");
            fleet.instances.borrow_mut().insert(slot, instance.clone());
            workload::start(&fleet, &instance);
        });
    }

    /// The index of the only server that a slot uses during a move, if it does not use both.
    fn only_server(&self, slot: usize) -> Option<usize> {
        match self.plan.step? {
            Move::Beginning if slot % 2 == 1 => Some(1),
            Move::Ending if slot % 2 == 1 => Some(0),
            _ => None,
        }
    }

    async fn open(&self, slot: usize) -> Arc<dyn DistributedLock> {
        match self.plan.topology {
            Topology::Majority => {
                let stores = self.servers.iter().map(Server::connect);
                Arc::new(Majority::new(stores).expect("enough stores"))
            }
            Topology::Both if self.only_server(slot).is_none() => Arc::new(self.open_both().await),
            _ => self.servers[self.only_server(slot).unwrap_or(0)].connect(),
        }
    }

    pub(crate) async fn open_both(&self) -> Both {
        loop {
            match Both::open(self.servers[0].connect(), self.servers[1].connect()).await {
                Ok(both) if self.plan.step == Some(Move::Ending) => return both,
                Ok(both) => return both.with_move("move").expect("a valid name"),
                Err(_) => sleep(200 * MS).await,
            }
        }
    }

    pub(crate) fn instances(&self) -> Vec<Instance> {
        self.instances.borrow().values().cloned().collect()
    }

    /// Returns a random instance that uses the same stores as the one in `slot`.
    pub(crate) fn peer_of(&self, slot: usize) -> Option<Instance> {
        let mut peers = self.instances();
        peers.retain(|it| self.only_server(it.slot) == self.only_server(slot));
        (!peers.is_empty()).then(|| peers.swap_remove(below(peers.len())))
    }

    /// Keeps faults and peers away from an instance that is about to exit.
    pub(crate) fn retire(&self, instance: &Instance) {
        let retired = self.instances.borrow_mut().remove(&instance.slot);
        drop(retired);
    }

    /// Ends a process without running its destructors, and starts its successor.
    pub(crate) fn exit(self: &Rc<Self>, Instance { slot, process, .. }: Instance) {
        trace!("{process} exits");
        process.crash();
        for server in self.servers.clone() {
            at(now() + CLAIM_WINDOW, move || {
                server.drop_waiters_of(process)
            });
        }
        self.boot(slot, up_to(SECOND));
    }
}

fn drift(plan: &Plan, max_offset: Duration, max_ppm: usize) -> Drift {
    if !plan.has_drift {
        return Drift::default();
    }
    crate::record::count("fault: clock drift");
    Drift {
        offset: up_to(max_offset),
        ppm: below(2 * max_ppm + 1) as i32 - max_ppm as i32,
    }
}
