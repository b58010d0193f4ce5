//! The campaign, in its shortest form.

use std::process::Command;

use integration_tests::{
    campaign::{Kind, Report, Verdict},
    deployment::Deployment,
    test_deployments,
};

test_deployments! {
    #[ignore = "slow"]
    locks_hold_under_faults;
    #[ignore = "slow"]
    locks_hold_during_maintenance;
}

fn name(deployment: Deployment) -> String {
    format!("{deployment:?}").to_lowercase()
}

/// Runs the program and reads its report; checks that the exit code says the same.
fn campaign(store: &str, more: &[&str]) -> Report {
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_campaign"))
        .args(["--store", store, "--seed", "7", "--clients", "3"])
        .args(["--tasks", "6", "--keys", "12"])
        .args(more)
        .arg("--folder")
        .arg(folder.path())
        .output()
        .unwrap();
    let path = folder.path().join(format!("{store}-7.json"));
    let told = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    println!("{told}");
    let report: Report = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    assert_eq!(
        output.status.code(),
        Some(report.verdict.exit_code().into())
    );
    report
}

/// No fault causes a violation or a slow recovery. Whether each fault met a request, and whether a pause met a
/// write, depends on the machine; only a long run checks that.
fn locks_hold_under_faults(deployment: Deployment) {
    let report = campaign(&name(deployment), &["--minutes", "0.5", "--least", "1"]);
    assert_eq!(report.violations.first(), None, "{report}");
    let happened = report.faults.iter().filter(|fault| fault.evidence > 0);
    let happened = happened.count();
    assert!(happened >= Kind::of(deployment).len() / 4, "{report}");
    assert!(happened * 10 >= report.faults.len() * 9, "{report}");
    assert!(report.tally.written > 0, "{report}");
}

/// One round of each kind.
fn locks_hold_during_maintenance(deployment: Deployment) {
    // Sentinel promotes the replica while the master still accepts writes, which only acknowledgments make safe.
    let acks = u8::from(deployment == Deployment::Sentinel).to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_campaign"))
        .args(["maintenance", "--store", &name(deployment), "--acks", &acks])
        .output()
        .unwrap();
    let told = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    let passed = told.lines().filter(|line| line.starts_with("ok: ")).count();
    assert_eq!(passed, deployment.maintenance().len(), "{told}");
    assert!(output.status.success(), "{told}");
}

/// Without enough to do, without a stale write, a run has shown nothing, and says so.
#[test]
#[ignore = "slow"]
fn a_run_without_power_is_void() {
    let report = campaign(
        "sqlite",
        &[
            "--minutes",
            "0.02",
            "--only",
            "drop-acquires",
            "--least",
            "100000",
        ],
    );
    let Verdict::Void(error) = &report.verdict else {
        panic!("{report}");
    };
    assert!(error[0].contains("less than 100000 a second"), "{error:?}");
}

/// A resource that does not check lets late writers through, and the campaign sees it.
#[test]
#[ignore = "slow"]
fn a_resource_that_checks_nothing_is_found() {
    let report = campaign(
        "sqlite",
        &[
            "--minutes",
            "1",
            "--only",
            "pause-clients",
            "--leniency",
            "stale",
        ],
    );
    assert_eq!(report.verdict, Verdict::Bad, "{report}");
    assert!(report.found_after.is_some());
}
