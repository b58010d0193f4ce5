//! Examines the settings of the server, and reports what weakens the guarantees.

mod setup;

use std::time::{Duration, SystemTime};

use lock_core::{
    Capabilities, Finding, StoreError, StoreErrorKind, backend::connection::may_be_refusal,
};
use redis::Value;

use self::setup::Setup;
use crate::{
    connection::Connection,
    error::Refusal,
    record::{entry, text},
    wait::probe,
};

/// Returns the server's capabilities, and whether it is known to be standalone. Only a standalone server lets a script
/// use the keys of several locks.
///
/// # Errors
///
/// Fails if the server is unreachable, rejects the user, or is too old.
pub(crate) async fn examine(connection: &Connection) -> Result<(Capabilities, bool), StoreError> {
    let replies = SetupReplies::ask(connection).await?;
    let setup = replies.setup();
    if setup.is_too_old() {
        return Err(StoreError::new(
            StoreErrorKind::NotSupported,
            format!(
                "the server is Redis {}; 6.2 or later is needed",
                setup.version().unwrap_or_default()
            ),
        ));
    }
    Ok((setup.capabilities(), setup.is_cluster() == Some(false)))
}

/// Fails if `acks` is set and the server has no `WAIT`.
pub(crate) async fn check_acks(connection: &Connection) -> Result<(), StoreError> {
    if connection.server().acks() == 0 {
        return Ok(());
    }
    match connection.call(redis::cmd("WAIT").arg(0).arg(1)).await {
        Err(failure) if failure.error.kind() == StoreErrorKind::NotSupported => {
            let message = format!("`acks` needs WAIT; remove that setting ({})", failure.error);
            Err(StoreError::new(StoreErrorKind::NotSupported, message))
        }
        _ => Ok(()),
    }
}

/// Collects the findings for `distlock doctor`.
///
/// # Errors
///
/// Fails if the server is unreachable.
pub(crate) async fn findings(
    connection: &Connection,
    prefix: &str,
) -> Result<Vec<Finding>, StoreError> {
    let replies = SetupReplies::ask(connection).await?;
    let setup = replies.setup();
    let mut findings = vec![setup.version_finding()];
    findings.extend(setup.findings());
    findings.extend(setup.disk());
    findings.extend(setup.spare_replica());
    if setup.is_node {
        findings.extend(cluster_findings(connection).await?);
    } else if setup.is_cluster() == Some(true) && hides_its_nodes(connection).await {
        findings.retain(|finding| finding.subject != "cluster");
        findings.push(Finding::note(
            "cluster",
            "the server reports a cluster but names no nodes, as a proxy does",
            "keep the URL redis://HOST; renewals are sent one by one",
        ));
    }
    findings.extend(clock(connection).await?);
    findings.extend(denied_commands(connection, prefix).await);
    findings.push(notifications(connection, prefix).await);
    if let Some(sentinels) = connection.server().sentinels() {
        findings.extend(sentinels.examine().await);
    }
    Ok(findings)
}

async fn hides_its_nodes(connection: &Connection) -> bool {
    let slots = connection.call(redis::cmd("CLUSTER").arg("SLOTS")).await;
    // A missing permission is a permanent error.
    slots.is_err_and(|it| may_be_refusal(&it.error) && it.error.kind() != StoreErrorKind::Permanent)
}

/// Reports the node's expected failover time and any slots that it is migrating.
async fn cluster_findings(connection: &Connection) -> Result<Vec<Finding>, StoreError> {
    const TIMEOUT: &str = "cluster-node-timeout";
    let timeout = call_if_allowed(connection, &["CONFIG", "GET", TIMEOUT]).await?;
    let timeout = entry(timeout.as_ref(), TIMEOUT).and_then(|it| it.parse().ok());
    let mut findings = vec![match timeout.map(Duration::from_millis) {
        // Reports of the failure spread with pings, which are sent after half the timeout (Redis cluster
        // specification, "Heartbeat and gossip messages").
        Some(timeout) => Finding::failover(timeout * 3 / 2, TIMEOUT),
        None => Finding::note(
            "failover",
            "it is unknown how long a failover takes",
            "CONFIG is refused",
        ),
    }];
    let nodes = call_if_allowed(connection, &["CLUSTER", "NODES"]).await?;
    // A node lists its own open slots as `[SLOT->-ID]`.
    match nodes.as_ref().and_then(text).map(|it| it.matches("->-").count()) {
        Some(0) => {}
        Some(open) => findings.push(Finding::warning(
            "migration",
            format!("slots that are being migrated: {open}"),
            "their locks cannot be acquired until that ends; `redis-cli --cluster fix` completes an interrupted reshard",
        )),
        None => findings.push(Finding::note(
            "migration",
            "it is unknown whether slots are being migrated",
            "CLUSTER NODES is refused",
        )),
    }
    Ok(findings)
}

async fn clock(connection: &Connection) -> Result<Option<Finding>, StoreError> {
    let sent = SystemTime::now();
    let reply = call_if_allowed(connection, &["TIME"]).await?;
    let answered = SystemTime::now();
    let Some(Value::Array(parts)) = reply else {
        return Ok(None);
    };
    let mut parts = parts.iter().map(|part| text(part)?.parse::<u64>().ok());
    let (Some(Some(seconds)), Some(Some(micros))) = (parts.next(), parts.next()) else {
        return Ok(None);
    };
    let server =
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(micros);
    Ok(Some(Finding::clock(server, sent, answered)))
}

/// Names the commands that the scripts need and the user may not run. The server's own error may name none.
async fn denied_commands(connection: &Connection, prefix: &str) -> Option<Finding> {
    let mut check = redis::cmd("EVAL");
    check.arg(include_str!("../lua/denied_commands.lua"));
    // The key is not declared, because no command touches it and any node of a cluster must answer.
    check.arg(0).arg(format!("{prefix}:{{examine}}:claim"));
    let denied = match connection.call(&check).await {
        Ok(denied) => text(&denied).filter(|it| !it.is_empty())?.to_owned(),
        Err(error) if error.is(Refusal::NoCommand) => "+eval".to_owned(),
        // A proxy may refuse a script without a key.
        Err(_) => return None,
    };
    Some(Finding::warning(
        "rights",
        format!("the user's scripts may not run {denied}"),
        "requests fail, and can leave a lock held until it expires; docs/stores/redis.md has the ACL rule",
    ))
}

/// Whether the user may notify waiters.
///
/// # Errors
///
/// Fails if the server is unreachable.
pub(crate) async fn can_notify(connection: &Connection, prefix: &str) -> Result<bool, StoreError> {
    let channel = test_channel(prefix);
    let published = call_if_allowed(connection, &["PUBLISH", &channel, ""]).await?;
    Ok(published.is_some())
}

/// A channel without subscribers, for which the user needs the same permissions as for the real ones.
fn test_channel(prefix: &str) -> String {
    format!("{prefix}:wake:examine")
}

/// Checks that notifications arrive and that the user may run PUBSUB NUMSUB.
async fn notifications(connection: &Connection, prefix: &str) -> Finding {
    let channel = test_channel(prefix);
    if let Err(error) = probe::subscribe(connection.server(), prefix, &channel, |_| {}).await {
        return Finding::note(
            "rights",
            format!("waiters cannot be notified ({error})"),
            "they poll twice a second instead",
        );
    }
    let asked = connection
        .call(redis::cmd("PUBSUB").arg("NUMSUB").arg(&channel))
        .await;
    match asked {
        Ok(_) => Finding::ok("rights", "the user may publish and subscribe"),
        Err(error) => Finding::note(
            "rights",
            format!("the user may not run PUBSUB NUMSUB ({})", error.error),
            "a waiter that has died delays those behind it by two seconds",
        ),
    }
}

/// The replies to HELLO, INFO and CONFIG GET; `None` for a denied command.
struct SetupReplies {
    hello: Option<Value>,
    info: Option<Value>,
    save: Option<Value>,
    fsync: Option<Value>,
    no_fsync_on_rewrite: Option<Value>,
    policy: Option<Value>,
    acks: u32,
    is_node: bool,
}

impl SetupReplies {
    async fn ask(connection: &Connection) -> Result<Self, StoreError> {
        let setting =
            async |name: &str| call_if_allowed(connection, &["CONFIG", "GET", name]).await;
        // Concurrent, so that they take one round trip.
        let (hello, info, save, fsync, no_fsync_on_rewrite, policy) = tokio::try_join!(
            call_if_allowed(connection, &["HELLO"]),
            call_if_allowed(connection, &["INFO"]),
            setting("save"),
            setting("appendfsync"),
            setting("no-appendfsync-on-rewrite"),
            setting("maxmemory-policy"),
        )?;
        let replies = Self {
            hello,
            info,
            save,
            fsync,
            no_fsync_on_rewrite,
            policy,
            acks: connection.server().acks(),
            is_node: connection.server().is_node(),
        };
        let version = replies
            .setup()
            .version()
            .map(lock_core::backend::version_numbers);
        if version.is_some_and(|version| version < [7, 0, 0]) {
            connection.skip_eval_ro();
        }
        Ok(replies)
    }

    fn setup(&self) -> Setup<'_> {
        Setup {
            info: self.info.as_ref().and_then(text).unwrap_or_default(),
            server: entry(self.hello.as_ref(), "server"),
            version: entry(self.hello.as_ref(), "version"),
            mode: entry(self.hello.as_ref(), "mode"),
            save: entry(self.save.as_ref(), "save"),
            fsync: entry(self.fsync.as_ref(), "appendfsync"),
            no_fsync_on_rewrite: entry(
                self.no_fsync_on_rewrite.as_ref(),
                "no-appendfsync-on-rewrite",
            ),
            policy: entry(self.policy.as_ref(), "maxmemory-policy"),
            acks: self.acks,
            is_node: self.is_node,
        }
    }
}

/// Sends a command, and returns `None` if it is denied or unsupported.
async fn call_if_allowed(
    connection: &Connection,
    command: &[&str],
) -> Result<Option<Value>, StoreError> {
    let mut request = redis::cmd(command[0]);
    request.arg(&command[1..]);
    match connection.call(&request).await {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is(Refusal::NoAccess) || !may_be_refusal(&error.error) => {
            Err(error.error)
        }
        Err(_) => Ok(None),
    }
}
