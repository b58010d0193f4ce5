//! What the cluster offers, and what an operator should know about it.

use std::{sync::Arc, time::Duration};

use etcd_client::StatusResponse;
use lock_core::{
    Capabilities, Durability, Finding, Sharing, StoreError, TokenSource, Ttl,
    backend::version_numbers,
};
use tokio::time::timeout;

use crate::{
    connection::{Connection, Link},
    error::Recovery,
    lease_requests::{grant, revoke},
};

pub(crate) async fn examine(connection: &Connection) -> Result<Capabilities, StoreError> {
    // etcd grants no lease that is shorter than an election; that is two seconds with its defaults.
    const USUAL: u64 = 2;
    let least = match grant(connection, 1).await {
        Ok(lease) => {
            revoke(connection, lease.id).await.ok();
            lease.seconds.max(1)
        }
        // Locks can still be inspected and released.
        Err(why) if why.recovery == Recovery::FreeSpace => USUAL,
        Err(why) => return Err(why.error),
    };
    let mut capabilities = Capabilities::new("etcd", TokenSource::Revision, Durability::Disk);
    capabilities.sharing = Sharing::Full;
    capabilities.min_ttl = Ttl::new(Duration::from_secs(least))
        .map_err(|why| StoreError::permanent(why.to_string()))?;
    // A user may lack the right to ask.
    let limit = connection.cluster().operation_timeout();
    if let Ok(Some(voters)) = timeout(limit, voters(connection)).await
        && voters >= 3
    {
        capabilities.durability = Durability::Replicated;
    }
    let status = timeout(limit, connection.call(status_of)).await;
    let status = status.ok().and_then(Result::ok);
    capabilities.warn(versions(status.as_ref().map(StatusResponse::version)));
    Ok(capabilities)
}

/// The findings for an operator.
///
/// # Errors
///
/// When no member can be reached.
pub(crate) async fn findings(
    connection: &Connection,
    least: Ttl,
) -> Result<Vec<Finding>, StoreError> {
    let status = match connection.call(status_of).await {
        Ok(status) => Some(status),
        Err(why) if why.error.to_string().contains("no leader") => {
            let why = why.error.to_string();
            let meaning = "locks cannot be acquired, and held ones expire, until there is one";
            return Ok(vec![Finding::failure("leader", why, meaning)]);
        }
        Err(why) if why.error.is_transient() => return Err(why.error),
        // A user may lack the right to ask.
        Err(_) => None,
    };
    let mut findings = versions(status.as_ref().map(StatusResponse::version));
    findings.push(members(voters(connection).await));
    findings.extend(alarms(status.as_ref().map_or(&[], StatusResponse::errors)));
    let ttl = format!("no lease is shorter than {:?}", least.as_duration());
    findings.push(Finding::ok("ttl", ttl));
    Ok(findings)
}

fn versions(version: Option<&str>) -> Vec<Finding> {
    let unknown = || vec!["the server does not tell its version to this user".to_owned()];
    let bugs = version.map_or_else(unknown, known_bugs);
    if let (Some(version), []) = (version, bugs.as_slice()) {
        let what = format!("the server is etcd {version}, without known faults of leases");
        return vec![Finding::ok("version", what)];
    }
    let warning = |bug| Finding::warning("version", bug, "a lock may be lost, or granted twice");
    bugs.into_iter().map(warning).collect()
}

fn members(voters: Option<usize>) -> Finding {
    let note = |what: &str, meaning| Finding::note("members", what, meaning);
    match voters {
        None => note(
            "it is unknown how many members vote",
            "the user may not ask",
        ),
        Some(1) => {
            let meaning = "locks survive its restart, but wait for it, and do not survive its disk";
            note("the cluster has one member", meaning)
        }
        Some(voters) if voters % 2 == 0 => {
            let meaning = "an even number survives no more failures than one member less";
            note(&format!("{voters} members vote"), meaning)
        }
        Some(voters) => {
            let may_fail = voters / 2;
            let what = format!("{voters} members vote; {may_fail} of them may fail");
            Finding::ok("members", what)
        }
    }
}

/// What the member reports: no leader, no space, damaged data.
fn alarms(errors: &[String]) -> Vec<Finding> {
    let failure = |error: &String| {
        let meaning = match error {
            e if e.contains("NOSPACE") => {
                "no lock can be acquired; compact and defragment, raise the quota, disarm the alarm"
            }
            e if e.contains("CORRUPT") => "nothing is guaranteed; replace the damaged member",
            _ => "locks cannot be acquired until it clears",
        };
        Finding::failure("alarm", format!("the server reports {error}"), meaning)
    };
    match errors {
        [] => vec![Finding::ok("alarm", "no alarm is raised")],
        errors => errors.iter().map(failure).collect(),
    }
}

async fn voters(connection: &Connection) -> Option<usize> {
    let list = connection.call(|link| {
        let mut cluster = link.client.cluster_client();
        async move { cluster.member_list().await }
    });
    let list = list.await.ok()?;
    Some(list.members().iter().filter(|m| !m.is_learner()).count())
}

fn status_of(
    link: &Arc<Link>,
) -> impl Future<Output = Result<StatusResponse, etcd_client::Error>> + use<> {
    let mut maintenance = link.client.maintenance_client();
    async move { maintenance.status().await }
}

/// Bugs of etcd that can cost a lock, with the first fixed patch of each minor version that had them;
/// from its CHANGELOGs and issues.
#[rustfmt::skip]
const FAULTS: [(&str, &[(u32, u32)]); 8] = [
    ("may corrupt its data when it is killed", &[(5, 3)]),
    ("may end leases too early when its leader was slow and was replaced (issue 15247)", &[(4, 31), (5, 13)]),
    ("may renew a lease that has ended", &[(4, 38), (5, 23), (6, 5)]),
    ("may answer reads with old data after a pause or a change of its leader (issue 20418)", &[(4, 42), (5, 28), (6, 9)]),
    ("may crash when a renewal is given up (issue 14110)", &[(5, 7)]),
    ("keeps and releases no locks when it is out of space (issue 14884)", &[(4, 20), (5, 7)]),
    ("may forget a lock in a crash when it has one member (issue 14370)", &[(4, 21), (5, 5)]),
    ("may end leases when its leader stood still for longer than they last and was replaced", &[(4, NEVER), (5, NEVER)]),
];
const NEVER: u32 = u32::MAX;

/// The known bugs of a version of the server.
fn known_bugs(version: &str) -> Vec<String> {
    let [major, minor, patch] = version_numbers(version);
    if (major, minor) < (3, 4) {
        return vec![format!("etcd {version} is not tested; use 3.4 or later")];
    }
    let has = |lines: &[(u32, u32)]| {
        let fixed = lines.iter().find(|(line, _)| (3, *line) == (major, minor));
        fixed.filter(|(_, fixed)| patch < *fixed).copied()
    };
    let bugs = FAULTS.iter().filter_map(|(what, lines)| {
        Some(match has(lines)? {
            (_, NEVER) => format!("etcd {version} {what}; let the resource check tokens"),
            (line, fixed) => format!("etcd {version} {what}; use 3.{line}.{fixed} or later"),
        })
    });
    bugs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_bugs_are_reported_by_version() {
        for (version, bugs) in [
            ("3.3.27", 1),
            ("3.4.19", 6),
            ("3.4.20", 5),
            ("3.4.23", 4),
            ("3.4.31", 3),
            ("3.4.38", 2),
            ("3.4.42", 1),
            ("3.5.0-rc.1", 8),
            ("3.5.6", 6),
            ("3.5.13", 3),
            ("3.5.30", 1),
            ("3.6.1", 2),
            ("3.6.4", 2),
            ("3.6.8", 1),
            ("3.6.9", 0),
            ("4.0.0", 0),
        ] {
            let found = known_bugs(version);
            assert_eq!(found.len(), bugs, "{found:?}");
            assert!(found.iter().all(|bug| bug.contains(version)));
        }
    }
}
