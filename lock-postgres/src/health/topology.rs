//! Reports the servers, and what a failover between them would lose.

use std::time::Duration;

use futures_util::future::join_all;
use lock_core::{Finding, StoreError, backend::timeout};
use sqlx::{ConnectOptions, Connection, Row, postgres::PgConnectOptions};

use crate::{
    connection::{
        Connector, Session, look_up, no_answer, one,
        primary::{Timeline, name},
    },
    error::store_error,
};

/// What a host turned out to be.
enum Seen {
    /// With the time of its start, and its history.
    Primary(String, Option<Timeline>),
    /// A primary that is set to read-only, with a URL that skips those.
    ReadOnly,
    Standby,
    Nothing(StoreError),
}

/// How long a host may take to answer [`check`]. One that is late is checked when it is needed.
const SOON: Duration = Duration::from_millis(300);

/// Looks at the hosts after the primary that was found. If one of them was promoted since, it is used instead.
///
/// Fails if one is the primary of another database: each would grant the same locks.
pub(crate) async fn check(connector: &Connector) -> Result<(), StoreError> {
    let Some((own, others)) = connector.primary.untried() else {
        return Ok(());
    };
    let seen = others
        .iter()
        .map(|(_, host)| timeout(SOON, examine(connector, host)));
    for ((number, host), seen) in others.iter().zip(join_all(seen).await) {
        let Ok(Ok(Seen::Primary(started, Some(log)))) = seen else {
            continue;
        };
        if log.system == own.system && log.timeline > own.timeline {
            // This fails if an earlier host has an even later timeline.
            connector.primary.found(*number, &started, Some(log)).ok();
        } else if log.system != own.system {
            return Err(StoreError::permanent(format!(
                "{} and {} are not copies of each other, so each would grant the same locks; name only one of \
                 them",
                name(&connector.primary.host()),
                name(host)
            )));
        }
    }
    Ok(())
}

/// Examines each host, if the URL has several.
pub(crate) async fn hosts(connector: &Connector) -> Vec<Finding> {
    if !connector.primary.can_move() {
        return Vec::new();
    }
    let used = name(&connector.primary.host());
    let hosts = connector.primary.server().hosts();
    let seen = join_all(hosts.iter().map(async |host| {
        let seen = timeout(connector.request_timeout, examine(connector, host)).await;
        let seen = seen.unwrap_or_else(|_| Err(no_answer(connector.request_timeout)));
        (name(host), seen.unwrap_or_else(Seen::Nothing))
    }));
    let mut findings = Vec::new();
    let (mut same, mut standbys, mut others) = (Vec::new(), Vec::new(), Vec::new());
    let (mut read_only, mut systems) = (Vec::new(), Vec::new());
    for (host, seen) in seen.await {
        match seen {
            Seen::Primary(started, log) => {
                systems.extend(log.map(|log| log.system));
                if !connector.primary.is_at(&started) {
                    others.push(host);
                } else if host != used {
                    same.push(host);
                }
            }
            Seen::ReadOnly => read_only.push(host),
            Seen::Standby => standbys.push(host),
            Seen::Nothing(error) => findings.push(Finding::warning(
                "hosts",
                format!("{host} cannot be used: {error}"),
                "after a failover to it, no lock could be granted or renewed",
            )),
        }
    }
    let mut what = format!("{used} is used");
    for (role, hosts) in [
        ("the same server", &same),
        ("standby", &standbys),
        ("read-only", &read_only),
        ("also a primary", &others),
    ] {
        if !hosts.is_empty() {
            what += &format!("; {role}: {}", hosts.join(", "));
        }
    }
    let used = if others.is_empty() {
        Finding::ok("hosts", what)
    } else if systems.windows(2).all(|pair| pair[0] == pair[1]) {
        Finding::warning(
            "hosts",
            what,
            "each grants locks independently; stop the one that was replaced, since a process that cannot \
             reach its successor uses it",
        )
    } else {
        Finding::warning(
            "hosts",
            what,
            "they are not copies of each other, so each has its own locks; name only one of them",
        )
    };
    findings.insert(0, used);
    findings
}

async fn examine(connector: &Connector, host: &PgConnectOptions) -> Result<Seen, StoreError> {
    let connect = |address| async move {
        let options = connector.options(host, address).await;
        let connected = options.extra_float_digits(None).connect().await;
        connected.map_err(store_error)
    };
    let addresses = look_up(host.clone()).await?;
    let mut connection = addresses
        .connect(connector.request_timeout, connect)
        .await?;
    let sql = "SELECT CASE WHEN NOT pg_is_in_recovery()
        THEN extract(epoch FROM pg_postmaster_start_time())::text END AS started,
        current_setting('default_transaction_read_only')::bool AS read_only";
    let row = sqlx::raw_sql(sql).fetch_one(&mut connection).await;
    let role = row.and_then(|row| Ok((row.try_get("started")?, row.try_get("read_only")?)));
    let seen = match role.map_err(store_error)? {
        (None, _) => Seen::Standby,
        (Some(_), true) if connector.primary.skips_read_only() => Seen::ReadOnly,
        (Some(started), _) => Seen::Primary(started, Timeline::read(&mut connection).await),
    };
    drop(connection.close().await);
    Ok(seen)
}

/// Examines the standbys of this server, as far as the role may see them. Backups, archives of the log and
/// subscribers also replicate it, but cannot take over.
pub(crate) async fn standbys(
    connector: &Connector,
    session: &mut Session,
) -> Result<Option<Finding>, StoreError> {
    let row = one(
        session,
        "SELECT count(*) AS total, count(*) FILTER (WHERE sync_state IN ('sync', 'quorum')) AS synchronous,
            count(*) FILTER (WHERE sync_state IS NULL) AS hidden, current_user::text AS role,
            count(*) FILTER (WHERE sync_state = 'quorum') AS candidates
         FROM pg_stat_replication r
         WHERE state IS DISTINCT FROM 'backup' AND application_name IS DISTINCT FROM 'pg_receivewal'
            AND NOT EXISTS (SELECT FROM pg_replication_slots s
                WHERE s.active_pid = r.pid AND s.slot_type = 'logical')",
    )
    .await?;
    let all: i64 = row.try_get("total").map_err(store_error)?;
    let synchronous: i64 = row.try_get("synchronous").map_err(store_error)?;
    let hidden: i64 = row.try_get("hidden").map_err(store_error)?;
    let role: String = row.try_get("role").map_err(store_error)?;
    // Any one of these may have confirmed a lock.
    let candidates: i64 = row.try_get("candidates").map_err(store_error)?;
    let successor = if candidates > 1 {
        "the one that has received the most"
    } else {
        "one"
    };
    Ok(match (all, synchronous) {
        (0, _) if connector.primary.can_move() => Some(Finding::warning(
            "replication",
            "no standby follows this server",
            "a failover to another host loses the locks that it has not received",
        )),
        (0, _) => None,
        // Whatever is hidden, the server answers no commit before a synchronous standby has it.
        _ if hidden > 0 && session.facts.waits_for_standbys() => Some(Finding::ok(
            "replication",
            "a synchronous standby has every lock before it is granted; a failover to that one keeps it",
        )),
        _ if hidden > 0 => Some(Finding::note(
            "replication",
            format!("the role {role} may not see how this server is replicated (standbys: {all})"),
            "a failover to an asynchronous standby may lose the last locks; GRANT pg_read_all_stats to \
             find out",
        )),
        (_, 0) => Some(Finding::warning(
            "replication",
            format!("replication is asynchronous (standbys: {all})"),
            "a failover may lose the last locks, and then there are two holders until the older one's next \
             renewal",
        )),
        _ if session.facts.waits_for_standbys() => Some(Finding::ok(
            "replication",
            format!(
                "{synchronous} of {all} standbys are synchronous; a failover to \
                 {successor} keeps every lock"
            ),
        )),
        _ => None, // `durability` has reported that commits do not wait for them
    })
}
