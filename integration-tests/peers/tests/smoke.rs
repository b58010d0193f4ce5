//! Checks that a smoke run reports every expected metric for every contender. It does not judge performance.
#![allow(clippy::unwrap_used)]

use std::{fs, process::Command};

use serde_json::Value;

const STORES: [(&str, &[&str]); 8] = [
    ("memory", &[]),
    ("sqlite", &[]),
    ("redis", &["rslock", "rds_lock", "distributed-lock-redis"]),
    (
        "postgres",
        &[
            "sqlx-advisory",
            "distributed-lock-postgres",
            "distlock-async-commit",
        ],
    ),
    ("mysql", &["mysql-get-lock"]),
    ("etcd", &["etcd-lock-rpc", "tokio-etcd-lock"]),
    ("redlock", &["rslock"]),
    ("zookeeper", &[]),
];

#[test]
fn smoke_run_reports_every_metric_for_every_contender() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name);
    let output = Command::new(env!("CARGO_BIN_EXE_peers"))
        .arg("--smoke")
        .arg("--json")
        .arg(file("r.json"))
        .arg("--html")
        .arg(file("r.html"))
        .arg("--markdown")
        .arg(file("r.md"))
        .env_remove("DISTLOCK_BENCH_URL")
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let tables = fs::read_to_string(file("r.md")).unwrap();
    let records: Vec<Value> = serde_json::from_str(&fs::read_to_string(file("r.json")).unwrap())
        .expect("an array of records");
    for (store, others) in STORES {
        for contender in ["distlock", "floor"].iter().chain(others) {
            for (scenario, metric) in expected_metrics(store, contender) {
                let found = records.iter().filter(|record| {
                    record["store"] == store
                        && record["contender"] == *contender
                        && record["scenario"] == scenario
                        && record["metric"] == metric
                });
                let mut values = found.map(|record| record["median"].as_f64().unwrap());
                // Zero sales at one arrival rate are a valid result.
                let value = if metric == "sales_per_second" {
                    values.reduce(f64::max)
                } else {
                    values.next()
                };
                let what = format!("{store}, {contender}, {scenario}, {metric}");
                let value = value.unwrap_or_else(|| panic!("{what} is missing:\n{tables}"));
                let may_be_zero = MAY_BE_ZERO.contains(&metric);
                assert!(value.is_finite(), "{what}: {value}");
                assert!(
                    value > 0.0 || (may_be_zero && value == 0.0),
                    "{what}: {value}"
                );
            }
        }
    }
    let page = fs::read_to_string(file("r.html")).unwrap();
    assert!(page.contains("<svg") && page.ends_with("</html>"));
}

/// A short run may have no renewal, a few locks may need no new memory page, and SQLite opens no socket.
const MAY_BE_ZERO: [&str; 5] = [
    "failed_buyers",
    "requests_per_second",
    "connections",
    "client_memory",
    "memory_per_lock",
];

const SALE_CONTENDERS: [&str; 4] = [
    "distlock",
    "rslock",
    "rds_lock",
    "distributed-lock-postgres",
];

/// Returns the scenarios and metrics that the report must have for a contender.
fn expected_metrics(store: &str, contender: &str) -> Vec<(&'static str, &'static str)> {
    let (is_ours, is_baseline) = (contender == "distlock", contender == "floor");
    let is_shared = store != "memory";
    let has_server = !["memory", "sqlite"].contains(&store);
    let is_counted = has_server && store != "zookeeper";

    let mut metrics = vec![("pairs", "pair_latency"), ("pairs", "pairs_per_second")];
    if contender == "distlock-async-commit" {
        return metrics;
    }
    if (store, contender) == ("redlock", "rslock") {
        metrics.extend([("latency", "pair_latency"), ("latency", "turns_per_second")]);
        return metrics;
    }
    let mut contended = vec!["handover"];
    let mut idle = Vec::new();
    if is_shared {
        contended.push("handover_processes");
    }
    if is_shared && SALE_CONTENDERS.contains(&contender) {
        for metric in ["sales_per_second", "longest_wait", "failed_buyers"] {
            metrics.extend([("rush", metric), ("rush_many", metric)]);
        }
    }
    if is_shared && !is_baseline {
        metrics.push(("death", "death_to_grant"));
    }
    if has_server {
        metrics.extend([("latency", "pair_latency"), ("latency", "pairs_per_second")]);
        contended.push("latency");
        if is_baseline {
            metrics.push(("latency", "added_delay"));
        }
    }
    if contender == "rds_lock" || contender.starts_with("distributed-lock") {
        metrics.push(("readers", "pair_latency"));
    }
    if contender == "distributed-lock-redis" {
        metrics.push(("semaphore", "pairs_per_second"));
    }
    if contender == "distributed-lock-redis" || contender == "distlock" && store != "redlock" {
        metrics.push(("semaphore", "permits_in_use"));
    }
    if is_ours || is_baseline {
        metrics.extend([("readers", "pair_latency"), ("lock_all", "pair_latency")]);
        if store != "redlock" {
            metrics.push(("semaphore", "pairs_per_second"));
        }
    }
    if !["redlock", "zookeeper"].contains(&store) {
        idle.push("held");
        if !is_baseline {
            idle.push("waiting");
        }
        if is_ours {
            metrics.extend([
                ("reentry", "reentry_latency"),
                ("growth", "cpu_per_renewal"),
                ("growth", "memory_per_lock"),
            ]);
            idle.push("waiting_apart");
            if has_server {
                idle.push("clients");
            }
        }
    }
    for scenario in contended {
        metrics.extend([
            (scenario, "handover_latency"),
            (scenario, "handovers_per_second"),
            (scenario, "turns_per_second"),
        ]);
        if is_counted {
            metrics.push((scenario, "requests_per_handover"));
        }
    }
    for scenario in idle {
        metrics.extend([
            (scenario, "connections"),
            (scenario, "client_cpu"),
            (scenario, "client_memory"),
        ]);
        if is_counted {
            metrics.push((scenario, "requests_per_second"));
        }
    }
    metrics
}
