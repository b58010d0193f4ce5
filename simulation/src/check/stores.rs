//! Checks of what the servers hold: nothing outlives its job (clauses 2 and 12), and no waiter sleeps beside a free lock.

use std::{collections::BTreeMap, time::Duration};

use lock_core::{GroupInfo, LockKey};

use super::{History, calls::id_of, is_calm, violated, with};
use crate::{Server, now, sleep};

/// The bound of clause 12.
pub(super) const UNDONE_WITHIN: Duration = Duration::from_secs(1);

const INTERVAL: Duration = Duration::from_millis(250);

/// How long a handover may take. That is several round trips, and well below a waiter's own timer.
const HANDOVER: Duration = Duration::from_millis(750);

/// Looks at the servers during calm periods, forever.
pub(crate) async fn watch_servers(servers: Vec<Server>, keys: Vec<LockKey>) {
    // The first waiter of each free lock, and since when it has been that.
    let mut next = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let before = std::mem::take(&mut next);
        for (index, server) in servers.iter().enumerate().filter(|_| is_calm()) {
            for key in &keys {
                let lock = server.view(key);
                check_leftovers(server, key, &lock);
                let first = lock.waiters.first().filter(|_| lock.members.is_empty());
                let Some(call) = first.and_then(|it| id_of(&it.waiter.asker)) else {
                    continue;
                };
                // A waiter that has moved to another voter during a fault is a dead waiter here.
                let started = with(|history| history.jobs[history.calls[call].job].started);
                if with(|history| history.rules.has_voters && !history.is_calm_since(started)) {
                    continue;
                }
                let id = (index, key, call);
                let since = before.get(&id).copied().unwrap_or(now());
                next.insert(id, since);
                if now() >= since + HANDOVER {
                    violated(
                        "liveness",
                        format_args!("c{call} sleeps, but {key} is free in {server}"),
                    );
                }
            }
        }
    }
}

fn check_leftovers(server: &Server, key: &LockKey, lock: &GroupInfo) {
    let members = lock.members.iter().map(|it| &it.asker);
    let askers = members.chain(lock.waiters.iter().map(|it| &it.waiter.asker));
    for call in askers.filter_map(|asker| id_of(asker)) {
        let job = with(|history| history.jobs[history.calls[call].job]);
        // A forced release can miss a voter, and a job that outlasts a fault can leave it a dead waiter.
        let is_excused = |history: &mut History| {
            let ended_in_calm = job.ended.is_some_and(|at| history.is_calm_since(at));
            let outlasted_fault = ended_in_calm && !history.is_calm_since(job.started);
            history.rules.has_voters
                && (outlasted_fault || history.is_excused_since(key, job.started))
        };
        if with(is_excused) {
            continue;
        }
        if let Some(ended) = job
            .ended
            .filter(|at| *at + job.lingers + UNDONE_WITHIN < now())
        {
            let ago = now() - ended;
            violated(
                "clause 12",
                format_args!("{server} still has c{call} at {key}, {ago:?} after its job"),
            );
        }
    }
}

pub(crate) fn check_empty(servers: &[Server], keys: &[LockKey]) {
    for server in servers {
        for key in keys
            .iter()
            .filter(|key| server.view(key) != GroupInfo::default())
        {
            violated(
                "liveness",
                format_args!("{server} still has {key} at the end"),
            );
        }
    }
}
