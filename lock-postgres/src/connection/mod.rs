//! Opens connections with the settings that distlock needs, and examines the server behind them.

pub(crate) mod metrics;
pub(crate) mod primary;
pub(crate) mod reconnect;
pub(crate) mod task;

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use lock_core::{StoreError, Ttl, backend::timeout};
use sqlx::{
    AssertSqlSafe, ConnectOptions, Connection, PgConnection, Row, postgres::PgConnectOptions,
};
use uuid::Uuid;

use crate::{
    builder::{Pooler, PostgresLockBuilder},
    connection::primary::{Log, Primary},
    error::{sqlstate, store_error},
    ops::{
        fast_path::Single,
        request::{Columns, Reply, Request},
    },
    schema::{self, LOCK_TIMEOUT, Names},
};

/// The size of the cache for prepared statements, whatever the application sets for its own connections.
/// distlock has fewer than this.
const STATEMENTS: usize = 32;

/// Opens connections that all have the same settings.
pub(crate) struct Connector {
    pub(crate) primary: Primary,
    settings: Vec<(&'static str, String)>,
    mode: AtomicU8,
    pub(crate) names: Names,
    pub(crate) request_timeout: Duration,
    pub(crate) process: Uuid,
    pub(crate) min_ttl: Ttl,
    lock_table: AtomicU32,
}

const UNKNOWN: u8 = 0;
const DIRECT: u8 = 1;
const POOLED: u8 = 2;

/// The settings of a server that matter for locks.
#[derive(Clone, Debug)]
pub(crate) struct ServerFacts {
    pub(crate) fsync: bool,
    pub(crate) full_page_writes: bool,
    pub(crate) synchronous_commit: String,
    pub(crate) synchronous_standbys: bool,
    /// When it was started.
    pub(crate) started: String,
    /// The version of the functions that are used; `None` if tables are missing.
    pub(crate) version: Option<i32>,
    /// The UNLOGGED tables of distlock, which a crash empties.
    pub(crate) unlogged: Vec<String>,
    /// Whether an operator has made the server, the database or the role read-only.
    pub(crate) read_only: bool,
}

/// Whether a new session would be read-only. Behind a pooler, this session may be older than the setting of
/// the role or the database. It reads these settings in their order of precedence.
const READ_ONLY: &str = "coalesce(
    (SELECT split_part(setting, '=', 2)::bool
        FROM pg_db_role_setting, unnest(setconfig) AS setting
        WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
            AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
            AND starts_with(setting, 'default_transaction_read_only=')
        ORDER BY setrole = 0, setdatabase = 0 LIMIT 1),
    current_setting('default_transaction_read_only')::bool)";

/// A session of the server. It only carries requests; no lock depends on it.
pub(crate) struct Session {
    pub(crate) connection: PgConnection,
    pooled: bool,
    run: Arc<str>,
    /// `None` behind a pooler, where planning its longer statements would take more time than they save.
    single: Option<Single>,
    pub(crate) begin: Arc<str>,
    pub(crate) backend: Backend,
    pub(crate) facts: ServerFacts,
    /// How often the primary had changed before.
    pub(crate) changes: u64,
}

/// Identifies a server process, even after its pid was reused.
#[derive(Clone, Debug)]
pub(crate) struct Backend {
    pid: i32,
    started: Option<String>,
}

impl Connector {
    pub(crate) fn new(builder: &PostgresLockBuilder, min_ttl: Ttl) -> Self {
        let mut settings = vec![
            ("default_transaction_isolation", "read committed".to_owned()),
            (
                "statement_timeout",
                format!("{}ms", builder.request_timeout.as_millis()),
            ),
            ("lock_timeout", LOCK_TIMEOUT.to_owned()),
            ("idle_in_transaction_session_timeout", "0".to_owned()),
            ("idle_session_timeout", "0".to_owned()),
            // Ends a session two minutes after its client has vanished.
            ("tcp_keepalives_idle", "60".to_owned()),
            ("tcp_keepalives_interval", "10".to_owned()),
            ("tcp_keepalives_count", "6".to_owned()),
            // A plan from when a table was small must not stay when it is large. With sequential scans off,
            // JIT could take their artificial cost for real.
            ("enable_seqscan", "off".to_owned()),
            ("jit", "off".to_owned()),
            // Planning a batch takes longer than running it.
            ("plan_cache_mode", "force_generic_plan".to_owned()),
            // On Postgres 14, anybody may create functions in `public`, and so replace one that distlock
            // calls.
            ("search_path", "pg_catalog".to_owned()),
        ];
        if let Some(level) = builder.synchronous_commit.setting() {
            settings.push(("synchronous_commit", level.to_owned()));
        }
        Self {
            primary: Primary::new(builder.server.clone()),
            settings,
            mode: AtomicU8::new(match builder.pooler {
                Pooler::Detect => UNKNOWN,
                Pooler::None => DIRECT,
                Pooler::Transaction => POOLED,
            }),
            names: builder.names.clone(),
            request_timeout: builder.request_timeout,
            process: Uuid::new_v4(),
            min_ttl,
            lock_table: AtomicU32::new(0),
        }
    }

    /// Whether there is a pooler in transaction mode; known after the first connection.
    pub(crate) fn is_pooled(&self) -> bool {
        self.mode.load(Ordering::Relaxed) == POOLED
    }

    /// The last known OID of the table with the locks.
    pub(crate) fn lock_table(&self) -> u32 {
        self.lock_table.load(Ordering::Relaxed)
    }

    pub(crate) fn found_lock_table(&self, oid: u32) {
        self.lock_table.store(oid, Ordering::Relaxed);
    }

    /// Whether a session leads to the latest primary. A former one might renew locks that others have by now.
    pub(crate) fn is_current(&self, session: &Session) -> bool {
        self.primary.is_latest(session.changes)
    }

    /// Opens a session on the primary, and checks the schema.
    pub(crate) async fn connect(&self) -> Result<Session, StoreError> {
        let mut session = self.open().await?;
        if session.facts.version.is_none() {
            // Its error names what is missing.
            let checked = schema::check(&mut session.connection, &self.names);
            match timeout(self.request_timeout, checked).await {
                Ok(checked) => checked?,
                Err(_) => return Err(no_answer(self.request_timeout)),
            }
            return Err(StoreError::permanent(
                "a function of distlock has other parameters than this version expects",
            ));
        }
        metrics::connected("requests");
        Ok(session)
    }

    /// Creates the missing tables and functions.
    pub(crate) async fn ensure_schema(&self) -> Result<(), StoreError> {
        let mut session = self.open().await?;
        let limit = self.request_timeout.max(Duration::from_secs(30));
        let created = schema::ensure(&mut session.connection, &session.begin, &self.names);
        match timeout(limit, created).await {
            Ok(created) => created?,
            Err(_) => return Err(no_answer(limit)),
        }
        drop(session.connection.close().await);
        Ok(())
    }

    /// Opens a session on the primary, whichever host that is.
    async fn open(&self) -> Result<Session, StoreError> {
        let begin = Instant::now();
        let hosts = self.primary.candidates();
        let mut left = self.request_timeout;
        let mut refusals = Vec::new();
        let mut read_only = None;
        for (tried, (number, host)) in hosts.iter().enumerate() {
            let share = self.primary.share(left, hosts.len() - tried);
            let opened = timeout(share, self.open_at(host)).await;
            match opened.unwrap_or_else(|_| Err(no_answer(share))) {
                Ok((session, log)) if session.facts.read_only && self.primary.skips_read_only() => {
                    read_only.get_or_insert((*number, session, log));
                }
                opened => match opened.and_then(|(it, log)| self.adopt(*number, it, log)) {
                    Ok(session) => return Ok(session),
                    Err(why) => refusals.push((primary::name(host), why)),
                },
            }
            let rest = self.request_timeout.saturating_sub(begin.elapsed());
            left = Duration::from_millis(rest.as_millis() as u64);
        }
        match read_only {
            // Locks can still be inspected there, and a write reports why it fails.
            Some((number, session, log)) => self.adopt(number, session, log),
            None => Err(primary::none_of(refusals)),
        }
    }

    async fn open_at(&self, host: &PgConnectOptions) -> Result<(Session, Option<Log>), StoreError> {
        let host = with_defaults(host.clone());
        let session = self.log_in(&host).await;
        let mut session = session.map_err(|why| refused(&host, why))??;
        let log = if self.primary.can_move() {
            Log::read(&mut session.connection).await
        } else {
            None
        };
        Ok((session, log))
    }

    /// Makes the session's host the primary, unless it is outdated.
    fn adopt(
        &self,
        host: usize,
        mut session: Session,
        log: Option<Log>,
    ) -> Result<Session, StoreError> {
        session.changes = self.primary.found(host, &session.facts.started, log)?;
        Ok(session)
    }

    async fn log_in(
        &self,
        host: &PgConnectOptions,
    ) -> Result<Result<Session, StoreError>, sqlx::Error> {
        #[cfg(feature = "tls")]
        if matches!(host.get_ssl_mode(), sqlx::postgres::PgSslMode::VerifyCa)
            && rustls::crypto::CryptoProvider::get_default().is_none()
        {
            // In this mode sqlx uses the provider of the process, and panics if there is none.
            let _ = rustls::crypto::ring::default_provider().install_default();
        }
        let mode = self.mode.load(Ordering::Relaxed);
        if mode != POOLED {
            // If the new session has this setting, there is no pooler: that would refuse or drop it.
            let ours = Uuid::new_v4().simple().to_string();
            let options = host
                .clone()
                .statement_cache_capacity(STATEMENTS)
                .options(self.settings.iter().map(|(name, value)| (*name, value)))
                .options([("distlock.session", &ours)]);
            match options.connect().await {
                Ok(connection) => {
                    let (session, found) = self.examine(connection, false).await?;
                    if found.as_ref() == Some(&ours) {
                        self.mode.store(DIRECT, Ordering::Relaxed);
                        return Ok(session);
                    }
                }
                Err(why) => match sqlstate(&why).as_deref() {
                    Some("08P01" | "0A000") => {}
                    // One of the settings is newer than the server.
                    Some("42704") => {
                        let what = format!("Postgres 14 or newer is needed: {}", store_error(why));
                        return Ok(Err(StoreError::permanent(what)));
                    }
                    // Supavisor uses `options=reference=TENANT` itself, and finds no tenant if more settings
                    // follow.
                    Some(_) if has_options_for_a_proxy(host) => {}
                    _ => return Err(why),
                },
            }
            if mode == DIRECT {
                return self.log_in_to_session_mode(host, &ours).await;
            }
            tracing::info!(
                "there is a pooler that does not forward settings: each request is a transaction"
            );
        }
        let connection = host
            .clone()
            .extra_float_digits(None)
            .statement_cache_capacity(0)
            .connect()
            .await?;
        let (session, _) = self.examine(connection, true).await?;
        self.mode.store(POOLED, Ordering::Relaxed);
        Ok(session)
    }

    /// Behind a pooler in session mode, the settings can be changed after the login.
    async fn log_in_to_session_mode(
        &self,
        host: &PgConnectOptions,
        ours: &str,
    ) -> Result<Result<Session, StoreError>, sqlx::Error> {
        let mut connection = host
            .clone()
            .extra_float_digits(None)
            .statement_cache_capacity(STATEMENTS)
            .connect()
            .await?;
        let mut sql = format!("SET distlock.session = '{ours}'");
        for (name, value) in &self.settings {
            sql += &format!("; SET {name} = '{value}'");
        }
        sqlx::raw_sql(AssertSqlSafe(sql))
            .execute(&mut connection)
            .await?;
        let (session, _) = self.examine(connection, false).await?;
        Ok(session)
    }

    /// Examines the server behind a new connection.
    async fn examine(
        &self,
        mut connection: PgConnection,
        pooled: bool,
    ) -> Result<(Result<Session, StoreError>, Option<String>), sqlx::Error> {
        // Without parameters, so that it is one simple query: behind a pooler, two messages may reach two
        // servers.
        let read_only = if pooled {
            READ_ONLY
        } else {
            "current_setting('default_transaction_read_only')::bool"
        };
        // Neon turns both settings off, since its own storage servers keep the data.
        let is_neon = "current_setting('neon.timeline_id', true) IS NOT NULL";
        let sql = self.names.sql(&format!(
            "SELECT pg_backend_pid(),
                    (SELECT extract(epoch FROM backend_start)::text
                        FROM pg_stat_get_activity(pg_backend_pid())),
                    pg_is_in_recovery(),
                    current_setting('server_version_num')::integer,
                    current_setting('server_encoding'),
                    current_setting('distlock.session', true),
                    current_setting('fsync')::bool OR {is_neon},
                    current_setting('full_page_writes')::bool OR {is_neon},
                    current_setting('synchronous_commit'),
                    current_setting('synchronous_standby_names') <> '',
                    to_regclass('public.distlock_lock')::oid::bigint,
                    {read_only},
                    (SELECT set_config(name, '0', false) FROM pg_settings
                        WHERE name = 'transaction_timeout'
                            AND current_setting('distlock.session', true) <> ''),
                    ARRAY(SELECT relname::text FROM pg_class WHERE relpersistence = 'u' AND oid IN (
                        to_regclass('public.distlock_lock'), to_regclass('public.distlock_queue'),
                        to_regclass('public.distlock_process'), to_regclass('public.distlock_floor'),
                        to_regclass('public.distlock_limit'))),
                    CASE WHEN to_regclass('public.distlock_lock') IS NOT NULL
                        AND to_regclass('public.distlock_queue') IS NOT NULL
                        AND to_regclass('public.distlock_process') IS NOT NULL
                        AND to_regclass('public.distlock_floor') IS NOT NULL
                    THEN {} END,
                    extract(epoch FROM pg_postmaster_start_time())::text",
            schema::newest_version()
        ));
        // A pooler may send a query that begins with SELECT to a replica.
        let sql = if pooled {
            format!("BEGIN; SET LOCAL search_path = pg_catalog; {sql}; COMMIT")
        } else {
            sql.to_string()
        };
        let rows = sqlx::raw_sql(AssertSqlSafe(sql))
            .fetch_all(&mut connection)
            .await?;
        let row = rows.first().ok_or(sqlx::Error::RowNotFound)?;
        let version: i32 = row.try_get(3)?;
        let encoding: String = row.try_get(4)?;
        let found: Option<String> = row.try_get(5)?;
        if row.try_get(2)? {
            let why = StoreError::transient("the server is a standby; locks need the primary");
            return Ok((Err(why), found));
        }
        if version < 140_000 {
            let why = format!(
                "Postgres 14 or newer is needed, this is {}",
                version / 10_000
            );
            return Ok((Err(StoreError::permanent(why)), found));
        }
        if encoding != "UTF8" {
            let why = format!("the database's encoding is {encoding}; locks need UTF8");
            return Ok((Err(StoreError::permanent(why)), found));
        }
        let lock_table: Option<i64> = row.try_get(10)?;
        let lock_table = lock_table.and_then(|oid| u32::try_from(oid).ok());
        if let Some(found) = lock_table {
            self.found_lock_table(found);
        }
        let facts = ServerFacts {
            fsync: row.try_get(6)?,
            full_page_writes: row.try_get(7)?,
            // Behind a pooler, each request sets it.
            synchronous_commit: match self.setting("synchronous_commit") {
                Some(level) => level.to_owned(),
                None => row.try_get(8)?,
            },
            synchronous_standbys: row.try_get(9)?,
            started: row.try_get(15)?,
            version: row.try_get(14)?,
            read_only: row.try_get(11)?,
            unlogged: row.try_get(13)?,
        };
        let backend = Backend {
            pid: row.try_get(0)?,
            started: row.try_get(1)?,
        };
        let run = format!(
            "SELECT * FROM {}($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)",
            schema::run(facts.version.unwrap_or(1))
        );
        let session = Session {
            connection,
            pooled,
            single: (!pooled).then(|| Single::new(&self.names, &run)),
            run: self.names.sql(&run),
            begin: if pooled {
                self.begin(&facts, version)
            } else {
                "BEGIN".into()
            },
            backend,
            facts,
            changes: 0,
        };
        Ok((Ok(session), found))
    }

    fn setting(&self, wanted: &str) -> Option<&str> {
        let mut settings = self.settings.iter();
        settings.find_map(|(name, value)| (*name == wanted).then_some(value.as_str()))
    }

    /// The statement that begins a transaction behind a pooler; it contains the settings.
    fn begin(&self, facts: &ServerFacts, version: i32) -> Arc<str> {
        let mut begin = String::from("BEGIN ISOLATION LEVEL READ COMMITTED");
        if facts.read_only {
            begin += ", READ ONLY"; // the pooler may have sessions from before the setting
        }
        if version >= 170_000 {
            begin += "; SET LOCAL transaction_timeout = 0";
        }
        for (name, value) in &self.settings {
            if matches!(
                *name,
                "statement_timeout"
                    | "lock_timeout"
                    | "synchronous_commit"
                    | "enable_seqscan"
                    | "jit"
                    | "plan_cache_mode"
                    | "search_path"
            ) {
                begin += &format!("; SET LOCAL {name} = '{value}'");
            }
        }
        begin.into()
    }
}

impl Session {
    /// Sends a batch. The answers are in the order of the requests. If it is `simple`, a request that is
    /// alone may be done without the function.
    pub(crate) async fn send(
        &mut self,
        connector: &Connector,
        requests: &[&Request],
        may_notify: bool,
        simple: bool,
    ) -> Result<Vec<Reply>, sqlx::Error> {
        let mut columns = Columns::default();
        for request in requests {
            columns.push(request, connector.min_ttl);
        }
        let single = match (requests, &mut self.single) {
            ([request], Some(single)) if simple => single.statement(request),
            _ => None,
        };
        let statement = single.unwrap_or_else(|| self.run.clone());
        let query = sqlx::query(AssertSqlSafe(statement))
            .persistent(!self.pooled)
            .bind(connector.process)
            .bind(may_notify)
            .bind(columns.verbs)
            .bind(columns.keys)
            .bind(columns.owners)
            .bind(columns.holds)
            .bind(columns.ttls)
            .bind(columns.labels)
            .bind(columns.hosts)
            .bind(columns.pids)
            .bind(columns.alone);
        let rows = if self.pooled {
            let begin = AssertSqlSafe(self.begin.clone());
            let mut transaction = self.connection.begin_with(begin).await?;
            let rows = query.fetch_all(&mut *transaction).await?;
            transaction.commit().await?;
            rows
        } else {
            query.fetch_all(&mut self.connection).await?
        };
        if rows.len() != requests.len() {
            return Err(sqlx::Error::Protocol(format!(
                "{} answers to {} requests",
                rows.len(),
                requests.len()
            )));
        }
        rows.iter()
            .zip(requests)
            .map(|(row, request)| Reply::read(row, request, connector.min_ttl))
            .collect()
    }

    /// Runs a query of one statement and returns its rows.
    pub(crate) async fn rows(
        &mut self,
        query: sqlx::query::Query<'_, sqlx::Postgres, sqlx::postgres::PgArguments>,
    ) -> Result<Vec<sqlx::postgres::PgRow>, sqlx::Error> {
        let query = query.persistent(!self.pooled);
        if self.pooled {
            let begin = AssertSqlSafe(self.begin.clone());
            let mut transaction = self.connection.begin_with(begin).await?;
            let rows = query.fetch_all(&mut *transaction).await?;
            transaction.commit().await?;
            Ok(rows)
        } else {
            query.fetch_all(&mut self.connection).await
        }
    }

    /// Ends a server process whose connection was abandoned during a statement, so that the statement cannot
    /// take effect after later ones.
    pub(crate) async fn terminate(&mut self, backend: &Backend) -> Result<(), sqlx::Error> {
        let (false, Some(started)) = (self.pooled, &backend.started) else {
            return Ok(());
        };
        let query = sqlx::query(
            "SELECT pg_terminate_backend(pid, 1000) FROM pg_stat_get_activity($1)
             WHERE extract(epoch FROM backend_start)::text = $2",
        )
        .bind(backend.pid)
        .bind(started.clone());
        match self.rows(query).await?.first() {
            Some(row) if !row.try_get::<bool, _>(0)? => Err(sqlx::Error::Protocol(
                "the server process does not terminate".into(),
            )),
            _ => Ok(()),
        }
    }
}

/// Runs a query that returns one row.
pub(crate) async fn one(
    session: &mut Session,
    sql: &str,
) -> Result<sqlx::postgres::PgRow, StoreError> {
    let query = sqlx::query(AssertSqlSafe(sql.to_owned()));
    let row = session.rows(query).await.map_err(store_error)?.pop();
    row.ok_or_else(|| StoreError::permanent("the server returned no row"))
}

/// The error for a host without a connection.
fn refused(host: &PgConnectOptions, why: sqlx::Error) -> StoreError {
    let is_socket = host.get_socket().is_some() || host.get_host().starts_with('/');
    match &why {
        // For a TCP address, these are the only files that the driver opens.
        sqlx::Error::Io(error) if error.kind() == io::ErrorKind::NotFound && !is_socket => {
            StoreError::permanent(format!(
                "a file that sslrootcert, sslcert or sslkey names is missing: {error}"
            ))
        }
        sqlx::Error::Protocol(what) if what.starts_with("unsupported") => {
            StoreError::permanent(format!("cannot log in: {what}"))
        }
        _ => store_error(why),
    }
}

fn has_options_for_a_proxy(host: &PgConnectOptions) -> bool {
    let given = host.get_options().unwrap_or("-");
    !given.trim_start().starts_with('-')
}

/// Gives the session a name for administrators, and turns off the logging of statements.
pub(crate) fn with_defaults(options: PgConnectOptions) -> PgConnectOptions {
    let options = match options.get_application_name() {
        Some(_) => options,
        None => options.application_name("distlock"),
    };
    options.disable_statement_logging()
}

pub(crate) fn no_answer(limit: Duration) -> StoreError {
    StoreError::transient(format!("no answer from the server within {limit:?}"))
}

impl fmt::Debug for Connector {
    /// Without the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector")
            .field("server", self.primary.server())
            .field("names", &self.names)
            .finish_non_exhaustive()
    }
}
