//! Finds the primary among several hosts, and detects failovers.
//!
//! The last working host is tried first. An unresponsive host costs its `connect_timeout` or its share of the operation
//! timeout, and is then tried last. A new process compares the timelines of the hosts that reply promptly.

use std::{borrow::Cow, fmt, path::Path, time::Duration};

use lock_core::{StoreError, backend::connection::warn_of_failover};
use sqlx::{PgConnection, PgPool, Row, postgres::PgConnectOptions};
use tokio::sync::watch;

use crate::url::Hosts;

/// How to reach the server.
#[derive(Clone)]
pub(crate) enum Server {
    Hosts(Hosts),
    /// Uses the current options of the application's pool.
    Pool(PgPool),
}

impl Server {
    /// The parameter of the URL that has raised `sslmode`.
    pub(crate) fn raised_by(&self) -> Option<&str> {
        match self {
            Self::Hosts(hosts) => hosts.raised_by.as_deref(),
            Self::Pool(_) => None,
        }
    }

    /// Returns the options for each host. The list is never empty.
    pub(crate) fn hosts(&self) -> Cow<'_, [PgConnectOptions]> {
        match self {
            Self::Hosts(hosts) => Cow::Borrowed(&hosts.each),
            Self::Pool(pool) => Cow::Owned(vec![PgConnectOptions::clone(&pool.connect_options())]),
        }
    }
}

impl fmt::Debug for Server {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.hosts().iter().map(name))
            .finish()
    }
}

/// The name of a host in messages.
pub(crate) fn name(host: &PgConnectOptions) -> String {
    let socket = host
        .get_socket()
        .map(|socket| Path::display(socket).to_string());
    let address = socket.unwrap_or_else(|| host.get_host().to_owned());
    format!("{address}:{}", host.get_port())
}

/// Finds the primary for all connections of a store.
pub(crate) struct Primary {
    server: Server,
    last: watch::Sender<LastPrimary>,
}

/// The primary that the most recent connection reached.
#[derive(Debug, Default)]
pub(crate) struct LastPrimary {
    /// The index of its host.
    host: usize,
    /// The index of the host to try first.
    first: usize,
    /// The postmaster's start time, which identifies the server.
    started: Option<String>,
    log: Option<Timeline>,
    /// How many times the server has changed.
    changes: u64,
}

impl LastPrimary {
    pub(crate) fn is(&self, started: &str) -> bool {
        self.started.as_deref() == Some(started)
    }
}

/// Identifies the history of a database: copies have the same system identifier, and each promotion starts a
/// new timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timeline {
    pub(crate) system: i64,
    pub(crate) timeline: u32,
}

impl Timeline {
    /// Reads a primary's timeline. Returns `None` if the service or the role does not allow that.
    pub(crate) async fn read(connection: &mut PgConnection) -> Option<Self> {
        // A pooler may send a query that begins with SELECT to a replica.
        let sql = "BEGIN; SELECT (SELECT system_identifier FROM pg_control_system()) AS system,
            left(pg_walfile_name(pg_current_wal_lsn()), 8) AS timeline; COMMIT";
        match sqlx::raw_sql(sql).fetch_all(&mut *connection).await {
            Ok(rows) => {
                let row = rows.first()?;
                Some(Self {
                    system: row.try_get("system").ok()?,
                    timeline: u32::from_str_radix(row.try_get("timeline").ok()?, 16).ok()?,
                })
            }
            Err(_) => {
                // If the connection is broken, the next statement reports that.
                let _ = sqlx::raw_sql("ROLLBACK").execute(connection).await;
                None
            }
        }
    }

    /// Fails if this primary is on an older timeline than `latest`, or is an unrelated database. On the same host, an
    /// unrelated database is accepted as a replacement.
    fn check_successor_of(self, latest: Self, is_same_host: bool) -> Result<(), StoreError> {
        if self.system != latest.system {
            return if is_same_host {
                Ok(())
            } else {
                Err(StoreError::transient(
                    "the server is not a copy of the one that was used before, so it lacks the existing locks",
                ))
            };
        }
        if self.timeline < latest.timeline {
            return Err(StoreError::transient(format!(
                "the server is a former primary: its timeline is {}, and another server was promoted to {}",
                self.timeline, latest.timeline
            )));
        }
        Ok(())
    }
}

impl Primary {
    pub(crate) fn new(server: Server) -> Self {
        Self {
            server,
            last: watch::Sender::default(),
        }
    }

    /// Whether there are several hosts to fail over between.
    pub(crate) fn has_multiple_hosts(&self) -> bool {
        matches!(&self.server, Server::Hosts(hosts) if hosts.each.len() > 1)
    }

    /// Whether a primary that is set to read-only is used only if no host is writable.
    pub(crate) fn skips_read_only(&self) -> bool {
        matches!(&self.server, Server::Hosts(hosts) if hosts.read_write)
    }

    pub(crate) fn server(&self) -> &Server {
        &self.server
    }

    /// The host of the last known primary.
    pub(crate) fn host(&self) -> PgConnectOptions {
        self.server.hosts()[self.last.borrow().host].clone()
    }

    /// Whether `started` is the start time of the last known primary.
    pub(crate) fn is_at(&self, started: &str) -> bool {
        self.last.borrow().is(started)
    }

    /// Returns the hosts with their indices. The last known primary comes first, unless it has timed out since.
    pub(crate) fn candidates(&self) -> Vec<(usize, PgConnectOptions)> {
        let hosts = self.server.hosts();
        let mut hosts: Vec<_> = hosts.iter().cloned().enumerate().collect();
        hosts.rotate_left(self.last.borrow().first);
        hosts
    }

    /// How long to try the next host, if `left` is the time for all remaining `hosts`.
    pub(crate) fn host_timeout(&self, left: Duration, hosts: usize) -> Duration {
        let share = left / u32::try_from(hosts).unwrap_or(u32::MAX).max(1);
        match &self.server {
            Server::Hosts(Hosts {
                connect_timeout: Some(limit),
                ..
            }) => share.min(*limit),
            _ => share,
        }
    }

    /// Returns the primary's timeline, and the hosts listed after the primary with their indices.
    pub(crate) fn untried_hosts(&self) -> Option<(Timeline, Vec<(usize, PgConnectOptions)>)> {
        let last = self.last.borrow();
        let hosts = self.server.hosts().into_owned().into_iter().enumerate();
        Some((last.log?, hosts.skip(last.host + 1).collect()))
    }

    /// Records that a connection reached a primary. Returns the number of primary changes so far.
    ///
    /// # Errors
    ///
    /// Fails if the server lacks the latest grants, because it is a former primary or an unrelated database.
    pub(crate) fn record(
        &self,
        host: usize,
        started: &str,
        log: Option<Timeline>,
    ) -> Result<u64, StoreError> {
        let mut answer = Ok(0);
        let has_changed = self.last.send_if_modified(|last| {
            if let (Some(log), Some(latest)) = (log, last.log)
                && let Err(error) = log.check_successor_of(latest, host == last.host)
            {
                answer = Err(error);
                return false;
            }
            let is_change = last.started.is_some() && !last.is(started);
            *last = LastPrimary {
                host,
                first: host,
                started: Some(started.to_owned()),
                log: log.or(last.log),
                changes: last.changes + u64::from(is_change),
            };
            answer = Ok(last.changes);
            is_change
        });
        if has_changed && self.last.receiver_count() > 0 {
            warn_of_failover();
        }
        answer
    }

    /// Tries the other hosts first from now on, since the primary has not answered: it may hang, or wait for a
    /// standby that was promoted.
    pub(crate) fn try_others_first(&self, changes: u64) {
        let hosts = self.server.hosts().len();
        self.last.send_if_modified(|last| {
            if last.changes == changes {
                last.first = (last.host + 1) % hosts;
            }
            false // it is still the same server
        });
    }

    /// Whether a session that was opened after `changes` primary changes is still current. Always true with a single
    /// host, whose name determines the primary.
    pub(crate) fn is_latest(&self, changes: u64) -> bool {
        !self.has_multiple_hosts() || self.last.borrow().changes == changes
    }

    /// Subscribes to changes of the primary.
    pub(crate) fn changes(&self) -> watch::Receiver<LastPrimary> {
        self.last.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primary() -> Primary {
        let url = "postgres://a,b,c/d?connect_timeout=2";
        Primary::new(Server::Hosts(crate::url::parse(url).unwrap().hosts))
    }

    fn log(system: i64, timeline: u32) -> Option<Timeline> {
        Some(Timeline { system, timeline })
    }

    #[test]
    fn candidates_start_with_last_working_host() {
        let primary = primary();
        primary.record(1, "now", None).unwrap();
        let order = || {
            let candidates = primary.candidates().into_iter();
            candidates.map(|(host, _)| host).collect::<Vec<_>>()
        };
        assert_eq!(order(), [1, 2, 0]);
        primary.try_others_first(0);
        assert_eq!(order(), [2, 0, 1], "an unresponsive host comes last");
    }

    #[test]
    fn record_rejects_former_primary() {
        let primary = primary();
        assert_eq!(primary.record(0, "a", log(1, 1)).unwrap(), 0);
        assert_eq!(primary.record(1, "b", log(1, 2)).unwrap(), 1);
        let error = primary.record(0, "a", log(1, 1)).unwrap_err();
        assert!(
            error.is_transient() && error.to_string().contains("former"),
            "{error}"
        );
        assert!(primary.is_latest(1) && !primary.is_latest(0));
        // Servers with an unknown history are accepted.
        assert_eq!(primary.record(2, "c", None).unwrap(), 2);
        assert!(primary.record(0, "a", log(1, 1)).is_err());
    }

    #[test]
    fn record_accepts_unrelated_database_only_on_same_host() {
        let primary = primary();
        primary.record(0, "a", log(1, 2)).unwrap();
        let error = primary.record(1, "b", log(2, 3)).unwrap_err();
        assert!(
            error.is_transient() && error.to_string().contains("not a copy"),
            "{error}"
        );
        assert_eq!(primary.record(0, "c", log(2, 1)).unwrap(), 1);
        assert_eq!(primary.record(1, "b", log(2, 3)).unwrap(), 2);
    }

    #[test]
    fn host_timeout_splits_time_up_to_connect_timeout() {
        let seconds = Duration::from_secs;
        assert_eq!(primary().host_timeout(seconds(3), 3), seconds(1));
        assert_eq!(primary().host_timeout(seconds(30), 3), seconds(2));
    }
}
