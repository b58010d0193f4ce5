//! Records that released versions wrote with `--json` still load, and scripts find the same names in
//! new ones.

#![allow(clippy::unwrap_used)]

use lock_bench::Record;
use serde_json::{Value, json};

const STORES: &str = "memory sqlite redis postgres etcd redlock zookeeper mysql";
const SCENARIOS: &str = "pairs reentry handover handover_processes death held waiting waiting_apart \
    clients growth rush rush_many readers semaphore lock_all latency";
const METRICS: &str = "pair_latency pairs_per_second reentry_latency handover_latency \
    handovers_per_second turns_per_second requests_per_handover death_to_grant requests_per_second \
    connections client_cpu client_memory cpu_per_renewal memory_per_lock sales_per_second longest_wait \
    failed_buyers added_delay smallest_share round_trips permits_in_use";

fn record() -> Value {
    json!({
        "store": "redis", "contender": "distlock", "scenario": "pairs", "tasks": 16,
        "metric": "pair_latency", "unit": "us", "median": 110.5, "p99": 220.5, "rounds": 5,
        "ratio": 1.25, "to_distlock": null, "low": 100.5, "high": 120.5,
    })
}

#[test]
fn released_records_load_and_keep_their_members() {
    for (member, names) in [
        ("store", STORES),
        ("scenario", SCENARIOS),
        ("metric", METRICS),
    ] {
        for name in names.split_whitespace() {
            let mut released = record();
            released[member] = json!(name);
            let loaded: Record = serde_json::from_value(released.clone()).unwrap();
            let written = json!(loaded);
            for (member, value) in released.as_object().unwrap() {
                assert_eq!(written.get(member), Some(value), "{member} of {released}");
            }
        }
    }
}
