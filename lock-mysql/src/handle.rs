//! A handle to the database: its connection, its waiters and its background tasks.

use std::sync::Arc;

use lock_core::{
    Capabilities, Durability, Sharing, StoreError, TokenSource,
    backend::{RowEngine, SweepSchedule},
};
use tokio::task::JoinHandle;

use crate::{
    MySqlLockBuilder,
    connection::{Connection, Connector},
    error::is_missing_table,
    health,
    ops::rows::Tables,
    schema,
    wait::Waiters,
};

/// A store that keeps locks in a MySQL or MariaDB database.
///
/// It uses one connection, and one more for each [`dedicated`](lock_core::DistributedLock::dedicated)
/// handle, such as the watchdog's, regardless of the number of locks and waiters.
///
/// # Examples
///
/// ```no_run
/// # mod distlock { pub use {lock_core::*, lock_mysql as mysql}; }
/// use std::sync::Arc;
/// use distlock::LockClient;
/// use distlock::mysql::MySqlLock;
///
/// # async fn example() -> lock_core::Result<()> {
/// let store = MySqlLock::connect("mysql://app@localhost/shop").await?;
/// let client = LockClient::new(Arc::new(store));
/// let guard = client.acquire("orders/42").await?;
/// guard.release().await?;
/// # Ok(()) }
/// ```
pub struct MySqlLock {
    pub(crate) connection: Arc<Connection>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) capabilities: Capabilities,
    /// For a dedicated handle, the waiters of the handle that created it.
    pub(crate) origin: Option<Arc<Waiters>>,
    pub(crate) engine: RowEngine<Tables>,
    pub(crate) sweeps: Option<SweepSchedule>,
    /// Whether the store only reads, and has found no tables.
    pub(crate) may_lack_tables: bool,
}

impl std::fmt::Debug for MySqlLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MySqlLock").finish_non_exhaustive()
    }
}

impl MySqlLock {
    pub(crate) async fn open(options: MySqlLockBuilder) -> Result<Self, StoreError> {
        let mut capabilities =
            Capabilities::new("mysql", TokenSource::ServerClock, Durability::Disk);
        capabilities.sharing = Sharing::Full;
        capabilities.in_order = true;
        let mode = options.settings.schema_mode;
        let sweeps = options.settings.sweep_interval.map(SweepSchedule::new);
        let mut store = Self::new(Arc::new(Connector::new(options)), capabilities, None);
        store.sweeps = sweeps;
        // Concurrent, so that they share a round trip.
        let (has_tables, findings) = tokio::try_join!(
            schema::prepare(&store.connection, mode),
            health::server_findings(&store.connection)
        )?;
        store.may_lack_tables = !has_tables;
        store.capabilities.warn(findings);
        for warning in &store.capabilities.warnings {
            tracing::warn!(finding = true, "{warning}");
        }
        Ok(store)
    }

    /// Returns a handle with its own connection.
    pub(crate) fn dedicated_handle(&self) -> Self {
        let connector = self.connection.connector.clone();
        Self::new(
            connector,
            self.capabilities.clone(),
            Some(self.waiters.clone()),
        )
    }

    fn new(
        connector: Arc<Connector>,
        capabilities: Capabilities,
        origin: Option<Arc<Waiters>>,
    ) -> Self {
        let connection = Arc::new(Connection::new(connector, origin.is_some()));
        let waiters = Arc::new(Waiters::new(connection.clone()));
        Self {
            engine: RowEngine::new(Tables {
                connection: connection.clone(),
                waiters: waiters.clone(),
            }),
            waiters,
            connection,
            capabilities,
            origin,
            sweeps: None,
            may_lack_tables: false,
        }
    }

    /// Maps a missing-table error to an empty result, if the store was opened read-only without tables.
    pub(crate) fn empty_without_tables<T: Default>(
        &self,
        read: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        match read {
            Err(error) if self.may_lack_tables && is_missing_table(&error) => Ok(T::default()),
            read => read,
        }
    }

    /// Stops the background tasks. Returns the connection task, which exits after its last request.
    pub(crate) fn stop(&self) -> Option<JoinHandle<()>> {
        let task = self.connection.close();
        self.waiters.clear();
        task
    }
}

impl Drop for MySqlLock {
    fn drop(&mut self) {
        self.stop();
    }
}
