//! Finds the primary among several hosts, and notices when another server has taken over.

use std::{borrow::Cow, fmt, path::Path, time::Duration};

use lock_core::StoreError;
use sqlx::{PgConnection, PgPool, Row, postgres::PgConnectOptions};
use tokio::sync::watch;

use crate::url::Hosts;

/// How to reach the server.
#[derive(Clone)]
pub(crate) enum Server {
    At(Hosts),
    /// With the current options of an application's pool.
    Of(PgPool),
}

impl Server {
    /// The parameter of the URL that has raised `sslmode`.
    pub(crate) fn raised_by(&self) -> Option<&str> {
        match self {
            Self::At(hosts) => hosts.raised_by.as_deref(),
            Self::Of(_) => None,
        }
    }

    /// The options for each of its hosts; at least one.
    pub(crate) fn hosts(&self) -> Cow<'_, [PgConnectOptions]> {
        match self {
            Self::At(hosts) => Cow::Borrowed(&hosts.each),
            Self::Of(pool) => Cow::Owned(vec![PgConnectOptions::clone(&pool.connect_options())]),
        }
    }
}

impl fmt::Debug for Server {
    /// Without the password.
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
    found: watch::Sender<Found>,
}

/// The server to which the last connection led.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// The index of its host.
    host: usize,
    /// The index of the host to try first.
    first: usize,
    /// When it was started, which identifies it.
    started: Option<String>,
    log: Option<Timeline>,
    /// How often the server has changed.
    changes: u64,
}

impl Found {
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
    /// Asks a primary; `None` if the service or the role does not allow it.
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

    /// Whether this primary knows the grants of the `latest` one, as far as that can be told. Another database at
    /// the same host has replaced the one that was there.
    fn check_successor_of(self, latest: Self, is_same_host: bool) -> Result<(), StoreError> {
        if self.system != latest.system {
            return if is_same_host {
                Ok(())
            } else {
                Err(StoreError::transient(
                    "the server is not a copy of the one that was used before, so it does not know its locks",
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
            found: watch::Sender::default(),
        }
    }

    /// Whether there are several hosts, so that it can move.
    pub(crate) fn can_move(&self) -> bool {
        matches!(&self.server, Server::At(hosts) if hosts.each.len() > 1)
    }

    /// Whether a primary that is set to read-only is used only if no host is writable.
    pub(crate) fn skips_read_only(&self) -> bool {
        matches!(&self.server, Server::At(hosts) if hosts.read_write)
    }

    pub(crate) fn server(&self) -> &Server {
        &self.server
    }

    /// The host where it was last found.
    pub(crate) fn host(&self) -> PgConnectOptions {
        self.server.hosts()[self.found.borrow().host].clone()
    }

    /// Whether the server that was started at this time is the one that was last found.
    pub(crate) fn is_at(&self, started: &str) -> bool {
        self.found.borrow().is(started)
    }

    /// The hosts with their indices. The one where the primary was last found comes first, unless it has not
    /// answered since.
    pub(crate) fn candidates(&self) -> Vec<(usize, PgConnectOptions)> {
        let hosts = self.server.hosts();
        let mut hosts: Vec<_> = hosts.iter().cloned().enumerate().collect();
        hosts.rotate_left(self.found.borrow().first);
        hosts
    }

    /// How long to try the next host, if `left` is the time for all remaining `hosts`.
    pub(crate) fn share(&self, left: Duration, hosts: usize) -> Duration {
        let share = left / u32::try_from(hosts).unwrap_or(u32::MAX).max(1);
        match &self.server {
            Server::At(Hosts {
                connect_timeout: Some(limit),
                ..
            }) => share.min(*limit),
            _ => share,
        }
    }

    /// The database that was last found, and the hosts that were not tried before it, with their indices.
    pub(crate) fn untried(&self) -> Option<(Timeline, Vec<(usize, PgConnectOptions)>)> {
        let found = self.found.borrow();
        let hosts = self.server.hosts().into_owned().into_iter().enumerate();
        Some((found.log?, hosts.skip(found.host + 1).collect()))
    }

    /// Records that a connection leads to a primary. Returns how often the primary has changed.
    ///
    /// # Errors
    ///
    /// When it does not know the grants of the latest primary: it is a former primary that still runs, or not a
    /// copy of the same database.
    pub(crate) fn found(
        &self,
        host: usize,
        started: &str,
        log: Option<Timeline>,
    ) -> Result<u64, StoreError> {
        let mut answer = Ok(0);
        self.found.send_if_modified(|found| {
            if let (Some(log), Some(latest)) = (log, found.log)
                && let Err(error) = log.check_successor_of(latest, host == found.host)
            {
                answer = Err(error);
                return false;
            }
            let is_change = found.started.is_some() && !found.is(started);
            *found = Found {
                host,
                first: host,
                started: Some(started.to_owned()),
                log: log.or(found.log),
                changes: found.changes + u64::from(is_change),
            };
            answer = Ok(found.changes);
            is_change
        });
        answer
    }

    /// Tries the other hosts first from now on, since the primary has not answered: it may hang, or wait for a
    /// standby that was promoted.
    pub(crate) fn try_others_first(&self, changes: u64) {
        let hosts = self.server.hosts().len();
        self.found.send_if_modified(|found| {
            if found.changes == changes {
                found.first = (found.host + 1) % hosts;
            }
            false // it is still the same server
        });
    }

    /// Whether a connection leads to the primary that was last found. With a single host, always: then its
    /// name decides.
    pub(crate) fn is_latest(&self, changes: u64) -> bool {
        !self.can_move() || self.found.borrow().changes == changes
    }

    /// Changes when a connection leads to another server than the previous one.
    pub(crate) fn changes(&self) -> watch::Receiver<Found> {
        self.found.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primary() -> Primary {
        let url = "postgres://a,b,c/d?connect_timeout=2";
        Primary::new(Server::At(crate::url::parse(url).unwrap().hosts))
    }

    fn log(system: i64, timeline: u32) -> Option<Timeline> {
        Some(Timeline { system, timeline })
    }

    #[test]
    fn the_host_that_worked_last_comes_first() {
        let primary = primary();
        primary.found(1, "now", None).unwrap();
        let order = || {
            let candidates = primary.candidates().into_iter();
            candidates.map(|(host, _)| host).collect::<Vec<_>>()
        };
        assert_eq!(order(), [1, 2, 0]);
        primary.try_others_first(0);
        assert_eq!(order(), [2, 0, 1], "it did not answer");
    }

    #[test]
    fn a_former_primary_is_refused() {
        let primary = primary();
        assert_eq!(primary.found(0, "a", log(1, 1)).unwrap(), 0);
        assert_eq!(primary.found(1, "b", log(1, 2)).unwrap(), 1);
        let error = primary.found(0, "a", log(1, 1)).unwrap_err();
        assert!(
            error.is_transient() && error.to_string().contains("former"),
            "{error}"
        );
        assert!(primary.is_latest(1) && !primary.is_latest(0));
        // Servers with an unknown history are accepted.
        assert_eq!(primary.found(2, "c", None).unwrap(), 2);
        assert!(primary.found(0, "a", log(1, 1)).is_err());
    }

    #[test]
    fn another_database_is_accepted_only_where_it_has_replaced_the_latest() {
        let primary = primary();
        primary.found(0, "a", log(1, 2)).unwrap();
        let error = primary.found(1, "b", log(2, 3)).unwrap_err();
        assert!(
            error.is_transient() && error.to_string().contains("not a copy"),
            "{error}"
        );
        assert_eq!(primary.found(0, "c", log(2, 1)).unwrap(), 1);
        assert_eq!(primary.found(1, "b", log(2, 3)).unwrap(), 2);
    }

    #[test]
    fn each_host_has_its_share_of_the_time() {
        let seconds = Duration::from_secs;
        assert_eq!(primary().share(seconds(3), 3), seconds(1));
        assert_eq!(primary().share(seconds(30), 3), seconds(2));
    }
}
