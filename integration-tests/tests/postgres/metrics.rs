//! The store's metrics, and their coverage in the dashboard and the manual.

use std::{collections::BTreeSet, sync::Arc};

use integration_tests::counters::{Counters, Series};
use lock_core::{DistributedLock, LockClient};
use metrics::with_local_recorder;

use crate::support::{Fixture, claim_for, grant_of, ms, queuing_for, secs, until};

#[test]
fn counts_connections_conflicts_and_swept_rows() {
    let counters = Counters::default();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    with_local_recorder(&counters, || runtime.block_on(run_workload(&counters)));
    for name in counters.names() {
        assert!(!name.contains("secret"), "{name} contains a lock name");
    }
    assert_dashboard_matches(&counters.exported());
    assert_documented(&counters.exported());
}

/// Checks that docs/grafana.json queries exactly the exported metrics, and only by labels that they have.
fn assert_dashboard_matches(exported: &BTreeSet<Series>) {
    let dashboard = include_str!("../../../docs/grafana.json");
    let dashboard: serde_json::Value = serde_json::from_str(dashboard).unwrap();
    let mut shown = BTreeSet::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            for (name, label) in queried_series(target["expr"].as_str().unwrap()) {
                let is_exported = exported.contains(&(name.clone(), label.clone()));
                assert!(is_exported, "{name} has no label {label}");
                shown.insert(name);
            }
        }
    }
    let exported: BTreeSet<_> = exported.iter().map(|(name, _)| name.clone()).collect();
    assert_eq!(shown, exported);
    assert_eq!(shown.len(), 17, "{shown:?}");
}

/// Checks that docs/metrics.md has a row for every metric, with its labels.
fn assert_documented(exported: &BTreeSet<Series>) {
    let page = include_str!("../../../docs/metrics.md");
    for (name, label) in exported {
        let name = name.trim_end_matches("_bucket");
        let row = page
            .lines()
            .find(|line| line.starts_with(&format!("| `{name}` |")));
        let row = row.unwrap_or_else(|| panic!("{name} has no row"));
        let is_documented =
            ["store", "client"].contains(&label.as_str()) || row.contains(&format!("`{label}`"));
        assert!(is_documented, "{row} does not name {label}");
    }
}

/// Returns the metrics in a PromQL expression, each with the labels that it is selected or grouped by.
fn queried_series(expression: &str) -> BTreeSet<Series> {
    let mut series = BTreeSet::new();
    let groups = expression.split(" by (").skip(1);
    let groups = groups.flat_map(|rest| rest.split(')').next().unwrap().split(", "));
    // The exporter adds `le` to histogram buckets.
    let groups: Vec<_> = groups.filter(|label| *label != "le").collect();
    for rest in expression.split("distlock_").skip(1) {
        let (name, rest) = rest.split_once('{').expect("a selection of labels");
        let (labels, _) = rest.split_once('}').unwrap();
        let labels = labels
            .split(',')
            .map(|label| label.split(['=', '!']).next().unwrap());
        for label in labels.chain(groups.iter().copied()) {
            series.insert((format!("distlock_{name}"), label.to_owned()));
        }
    }
    series
}

async fn run_workload(counters: &Counters) {
    const REQUESTS: &str = "distlock_connections_total store=postgres for=requests";
    const LISTEN: &str = "distlock_connections_total store=postgres for=listen";
    const SWEPT: &str = "distlock_swept_rows_total store=postgres";
    const CONFLICTS: &str = "distlock_conflicts_total store=postgres";

    let fixture = Fixture::on(Arc::new(
        integration_tests::servers::postgres::PostgresServer::start(),
    ));
    let builder = fixture.builder().sweep_interval(ms(50));
    let store = builder.keep_idle(ms(1)).connect().await.unwrap();
    let a = claim_for("secret", 30_000);
    grant_of(store.try_acquire(&a).await.unwrap());
    assert_eq!(counters.count(REQUESTS), 1);
    let store: Arc<dyn DistributedLock> = Arc::new(store);
    let _client = LockClient::new(store.clone());
    let _ = store
        .try_acquire(&queuing_for("secret", 1_000))
        .await
        .unwrap();
    until(secs(20), async || counters.count(LISTEN) == 1).await;

    fixture
        .server
        .sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
             WHERE application_name = 'distlock'",
        )
        .await;
    until(secs(20), async || store.renew(&a).await.is_ok()).await;
    until(secs(20), async || {
        counters.count(REQUESTS) >= 2 && counters.count(LISTEN) >= 2
    })
    .await;

    let (schema, lock) = (&fixture.schema, fixture.table("lock"));
    fixture
        .server
        .sql(&format!(
            "CREATE SEQUENCE \"{schema}\".times;
             CREATE FUNCTION \"{schema}\".fail() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN
                IF nextval('\"{schema}\".times') <= 2 THEN
                    RAISE EXCEPTION USING ERRCODE = '40001';
                END IF;
                RETURN NEW;
             END $$;
             CREATE TRIGGER fail BEFORE UPDATE ON {lock}
                FOR EACH ROW EXECUTE FUNCTION \"{schema}\".fail()"
        ))
        .await;
    store.release(&a).await.unwrap();
    assert_eq!(counters.count(CONFLICTS), 2);
    for n in 0..7 {
        let a = claim_for(&format!("secret {n}"), 1_000);
        grant_of(store.try_acquire(&a).await.unwrap());
        store.release(&a).await.unwrap();
    }
    until(secs(20), async || {
        let _ = store
            .try_acquire(&claim_for("secret", 1_000))
            .await
            .unwrap();
        counters.count(SWEPT) >= 7
    })
    .await;
    store.close().await.unwrap();
}
