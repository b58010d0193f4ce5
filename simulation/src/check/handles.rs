//! Checks that the number of handles that a process opens does not depend on its locks (clause 11).

use super::{violated, with_history};
use crate::{Process, Server, now, store::OPERATION_TIMEOUT};

/// How many handles the watchdog may open per TTL: 15 for late renewals, and its two permanent ones.
const HANDLES_PER_TTL: usize = 17;

/// Records that the current process has opened a dedicated handle on `server`.
pub(crate) fn opened_handle(server: &Server) {
    let process = Process::current();
    let (opened, ttl) = with_history(|history| {
        let ttl = history.rules.min_ttl;
        let times = history.handles.entry((process, server.to_string()));
        let times = times.or_default();
        times.push(now());
        times.retain(|at| *at + ttl > now());
        (times.len(), ttl)
    });
    // A release that times out replaces its handle.
    let replaced = ttl.div_duration_f64(OPERATION_TIMEOUT).ceil() as usize;
    if opened > HANDLES_PER_TTL + replaced {
        violated(
            "clause 11",
            format_args!("{process} opened {opened} handles on {server} within {ttl:?}"),
        );
    }
}
