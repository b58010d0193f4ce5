//! Determines the cluster's capabilities and health findings.

use std::{sync::Arc, time::Duration};

use etcd_client::{AlarmAction, AlarmType, GetOptions, KeyValue, StatusResponse};
use futures_util::future::{OptionFuture, join3, try_join_all};
use lock_core::{
    Capabilities, Durability, Finding, Sharing, StoreError, TokenSource, Ttl,
    backend::{connection::may_be_refusal, version_numbers},
};
use tokio::time::timeout;

use crate::{
    connection::{Connection, Link},
    error::Recovery,
    lease::requests::{grant, revoke, time_to_live},
    ops::statements::get,
    record::Names,
};

pub(crate) async fn examine(connection: &Connection) -> Result<Capabilities, StoreError> {
    // etcd grants no lease that is shorter than an election; that is two seconds with its defaults.
    const DEFAULT_MIN_TTL_SECS: u64 = 2;
    let lease = match grant(connection, 1).await {
        // The leases of other copies expire within seconds.
        Ok((lease, _)) => Some(lease),
        // Locks can still be inspected and released.
        Err(error) if error.recovery == Recovery::FreeSpace => None,
        Err(error) => return Err(error.error),
    };
    let limit = connection.cluster().operation_timeout();
    let (_, voters, status) = join3(
        OptionFuture::from(lease.map(|lease| revoke(connection, lease.id))),
        // The user may lack the permission for these requests.
        timeout(limit, voters(connection)),
        timeout(limit, connection.call(status_of)),
    )
    .await;
    let min_ttl = lease.map_or(DEFAULT_MIN_TTL_SECS, |lease| lease.seconds.max(1));
    let mut capabilities = Capabilities::new("etcd", TokenSource::Revision, Durability::Disk);
    capabilities.sharing = Sharing::Full;
    capabilities.min_ttl = Ttl::new(Duration::from_secs(min_ttl))
        .map_err(|error| StoreError::permanent(error.to_string()))?;
    if let Ok(Some(voters)) = voters
        && voters.len() >= 3
    {
        capabilities.durability = Durability::Replicated;
    }
    let status = status.ok().and_then(Result::ok);
    capabilities.warn(versions(status.as_ref().map(StatusResponse::version)));
    Ok(capabilities)
}

/// Collects the findings for `distlock doctor`.
///
/// # Errors
///
/// Fails if no member is reachable.
pub(crate) async fn findings(
    connection: &Connection,
    names: &Names,
    min_ttl: Ttl,
) -> Result<Vec<Finding>, StoreError> {
    let status = match connection.call(status_of).await {
        Ok(status) => Some(status),
        Err(error) if error.error.to_string().contains("no leader") => {
            let error = error.error.to_string();
            let meaning =
                "locks cannot be acquired, and held ones expire, until a leader is elected";
            return Ok(vec![Finding::failure("leader", error, meaning)]);
        }
        Err(error) if !may_be_refusal(&error.error) => return Err(error.error),
        // The user may lack the permission.
        Err(_) => None,
    };
    let mut findings = versions(status.as_ref().map(StatusResponse::version));
    let probes = connection.probe_members().await;
    findings.push(members(voters(connection).await.as_deref(), &probes));
    let raised = match &status {
        Some(status) => Some(status.errors().to_vec()),
        None => alarm_list(connection).await,
    };
    findings.extend(alarms(raised.as_deref()));
    findings.push(leases(connection, names).await?);
    let ttl = format!("no lease is shorter than {:?}", min_ttl.as_duration());
    findings.push(Finding::ok("ttl", ttl));
    Ok(findings)
}

fn versions(version: Option<&str>) -> Vec<Finding> {
    let unknown = || vec!["the server does not report its version to this user".to_owned()];
    let bugs = version.map_or_else(unknown, known_bugs);
    let warning = |bug| Finding::warning("version", bug, "a lock may be lost, or granted twice");
    bugs.into_iter().map(warning).collect()
}

/// Reports on fault tolerance. `probes` has each known member's address, and its ID if it is serving requests.
fn members(voters: Option<&[u64]>, probes: &[(Arc<str>, Option<u64>)]) -> Finding {
    let note = |what: &str, meaning| Finding::note("members", what, meaning);
    let silent = probes.iter().filter(|(_, id)| id.is_none());
    let silent: Vec<_> = silent.map(|(address, _)| &**address).collect();
    let serves = |voter: &&u64| probes.iter().any(|(_, id)| *id == Some(**voter));
    let serving = voters.unwrap_or_default().iter().filter(serves).count();
    match voters.map(<[u64]>::len) {
        // The URL may name a member that has been replaced, or a learner.
        voters if !silent.is_empty() && voters != Some(serving) => Finding::warning(
            "members",
            format!("no voting member answers at {}", silent.join(", ")),
            "fewer members may fail before the cluster stops; restore them, or correct the URL",
        ),
        None => note(
            "it is unknown how many members vote",
            "the user may not list the members",
        ),
        Some(1) => {
            let meaning = "locks are unavailable while it restarts, and lost if its disk fails";
            note("the cluster has one member", meaning)
        }
        Some(voters) if serving < voters => note(
            &format!("{voters} members vote, but only {serving} of them could be checked"),
            "list all members in the URL, so that clients can fail over to them",
        ),
        Some(voters) if voters % 2 == 0 => {
            let meaning = "a cluster with one member fewer tolerates as many failures";
            note(&format!("{voters} members vote"), meaning)
        }
        Some(voters) => {
            let may_fail = voters / 2;
            let what = format!("{voters} members vote; {may_fail} of them may fail");
            Finding::ok("members", what)
        }
    }
}

/// Converts the errors that a member reports, such as NOSPACE or CORRUPT, to findings.
fn alarms(errors: Option<&[String]>) -> Vec<Finding> {
    let failure = |error: &String| {
        let meaning = match error {
            e if e.contains("NOSPACE") => {
                "no lock can be acquired; compact, defragment each member (move leadership away from it first) or \
                 raise the quota, then disarm the alarm"
            }
            e if e.contains("CORRUPT") => "nothing is guaranteed; replace the damaged member",
            _ => "locks cannot be acquired until it clears",
        };
        Finding::failure("alarm", format!("the server reports {error}"), meaning)
    };
    match errors {
        None => vec![Finding::note(
            "alarm",
            "it is unknown whether an alarm is raised",
            "this user may not list alarms; run `etcdctl alarm list` as root",
        )],
        Some([]) => vec![Finding::ok("alarm", "no alarm is raised")],
        Some(errors) => errors.iter().map(failure).collect(),
    }
}

/// The raised alarms. Some versions show them to a user who may not read the status (`v3rpc/maintenance.go`).
async fn alarm_list(connection: &Connection) -> Option<Vec<String>> {
    let list = connection.call(|link| {
        let mut maintenance = link.client.maintenance_client();
        async move {
            maintenance
                .alarm(AlarmAction::Get, AlarmType::None, None)
                .await
        }
    });
    let list = list.await.ok()?;
    let alarms = list.alarms().iter();
    Some(
        alarms
            .map(|it| format!("the alarm {}", it.alarm().as_str_name()))
            .collect(),
    )
}

/// Looks for a lock whose lease should have been revoked.
async fn leases(connection: &Connection, names: &Names) -> Result<Finding, StoreError> {
    const MAX_KEYS: i64 = 100;
    let options = GetOptions::new().with_prefix().with_limit(MAX_KEYS);
    let keys = match get(connection, &names.locks(""), options).await {
        Ok(keys) => keys,
        Err(failure) if !may_be_refusal(&failure.error) => return Err(failure.error),
        Err(failure) => {
            let what = "it is unknown whether a lease is overdue";
            return Ok(Finding::note("leases", what, failure.error.to_string()));
        }
    };
    let leases = keys.kvs().iter().map(KeyValue::lease).filter(|id| *id != 0);
    let answers = try_join_all(leases.map(|lease| time_to_live(connection, lease))).await?;
    let shortest = answers.iter().map(|answer| answer.ttl()).min();
    Ok(match shortest.and_then(overdue) {
        Some(finding) => finding,
        None if keys.more() => Finding::note(
            "leases",
            format!("{MAX_KEYS} of {} lock requests were checked", keys.count()),
            "none of those has an overdue lease; the rest is unknown",
        ),
        None => Finding::ok("leases", "no lock has an overdue lease"),
    })
}

/// A finding for a lease that still exists long after its end. The server reports the seconds left as a negative
/// number then, and as -1 for a lease that is gone (`leaseTimeToLive` in etcd's `v3_server.go`).
pub(crate) fn overdue(seconds_left: i64) -> Option<Finding> {
    const GRACE_SECS: i64 = 5;
    (seconds_left < -GRACE_SECS).then(|| {
        Finding::warning(
            "leases",
            format!("etcd has not revoked a lease that expired {}s ago", -seconds_left),
            "its lock stays held; with `--auth-token jwt`, every member needs the private key (`priv-key`)",
        )
    })
}

async fn voters(connection: &Connection) -> Option<Vec<u64>> {
    let list = connection.call(|link| {
        let mut cluster = link.client.cluster_client();
        async move { cluster.member_list().await }
    });
    let list = list.await.ok()?;
    let voters = list.members().iter().filter(|member| !member.is_learner());
    Some(voters.map(|member| member.id()).collect())
}

fn status_of(
    link: &Arc<Link>,
) -> impl Future<Output = Result<StatusResponse, etcd_client::Error>> + use<> {
    let mut maintenance = link.client.maintenance_client();
    async move { maintenance.status().await }
}

/// etcd bugs that can lose a lock, from its changelogs and issues. Each lists the affected minor versions with their
/// first fixed patch release.
#[rustfmt::skip]
const KNOWN_BUGS: [(&str, &[(u32, u32)]); 7] = [
    ("may corrupt its data when it is killed", &[(5, 3)]),
    ("may revoke leases early after a slow leader is replaced (issue 15247)", &[(4, 31), (5, 13)]),
    ("may renew an expired lease", &[(4, 38), (5, 23), (6, 5)]),
    ("may serve stale reads after a pause or a leader change (issue 20418)", &[(4, 42), (5, 28), (6, 9)]),
    ("may crash when a renewal is canceled (issue 14110)", &[(5, 7)]),
    ("cannot renew or release locks when out of space (issue 14884)", &[(4, 20), (5, 7)]),
    ("may lose a lock if a single-member cluster crashes (issue 14370)", &[(4, 21), (5, 5)]),
];

/// No version fixes this: `revokeExpiredLeases` and `ensureLeadership` in `etcdserver/server.go` have the same logic
/// up to 3.7.1.
const PAUSED_LEADER: &str =
    "may revoke live leases if its leader pauses for longer than their TTL and is replaced";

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
    let bugs = KNOWN_BUGS.iter().filter_map(|(what, lines)| {
        let (line, fixed) = has(lines)?;
        Some(format!(
            "etcd {version} {what}; use 3.{line}.{fixed} or later"
        ))
    });
    let unfixed = format!("etcd {version} {PAUSED_LEADER}; check fencing tokens at the resource");
    bugs.chain([unfixed]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_alarms_yield_a_note() {
        assert_eq!(alarms(None)[0].severity, lock_core::Severity::Note);
    }

    #[test]
    fn overdue_allows_grace_period_after_expiry() {
        assert_eq!(
            [30, 0, -1, -6].map(|left| overdue(left).is_some()),
            [false, false, false, true]
        );
    }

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
            ("3.6.1", 3),
            ("3.6.4", 3),
            ("3.6.8", 2),
            ("3.6.9", 1),
            ("3.7.1", 1),
        ] {
            let found = known_bugs(version);
            assert_eq!(found.len(), bugs, "{found:?}");
            assert!(found.iter().all(|bug| bug.contains(version)));
        }
    }
}
