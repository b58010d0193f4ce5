//! A handle to a file: its connections and its waiters.

use crate::{
    connection::{Connection, File},
    disk,
    error::invalid_value_error,
    health::version,
    ops::shared::GroupRows,
    record::InvalidValue,
    schema,
    settings::SqliteConfig,
    wait::{
        claims::HandleId,
        waiters::{Waiters, waiters_of},
    },
};
use lock_core::{
    Capabilities, Claim, Durability, Sharing, StoreError, TokenSource, Ttl,
    backend::{KeyBatcher, RowEngine},
};
use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// A store that keeps locks in one SQLite file, for the processes of one machine.
///
/// Its futures must run on a tokio runtime with the timer enabled. Within a process, all handles to
/// one file know each other's waiters, even across runtimes.
///
/// It uses one connection for writing and one for reading, regardless of the number of locks and
/// waiters.
pub struct SqliteLock {
    pub(crate) settings: SqliteConfig,
    pub(crate) writer: Connection,
    pub(crate) reader: Connection,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) groups: RowEngine<GroupRows>,
    /// Lets concurrent requests share one migration that adds the tables for shared locks.
    pub(crate) migration: KeyBatcher<(), (), ()>,
    pub(crate) handle: HandleId,
    pub(crate) file: File,
    pub(crate) capabilities: Capabilities,
    pub(crate) closed: AtomicBool,
}

impl std::fmt::Debug for SqliteLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SqliteLock")
            .field("path", &self.file.path)
            .finish_non_exhaustive()
    }
}

impl Drop for SqliteLock {
    fn drop(&mut self) {
        self.waiters.forget(self.handle);
    }
}

impl SqliteLock {
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(crate) fn claim_window(&self) -> i64 {
        self.settings.claim_window.as_millis() as i64
    }

    pub(crate) fn invalid_value(&self, error: InvalidValue) -> StoreError {
        invalid_value_error(&self.file.path, &error.0)
    }

    pub(crate) fn json(&self, list: &impl serde::Serialize) -> Result<String, StoreError> {
        serde_json::to_string(list)
            .map_err(|error| StoreError::permanent("cannot serialize JSON").with_source(error))
    }

    pub(crate) fn ttl(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.capabilities.min_ttl)
    }

    pub(crate) async fn ensure_sharing(&self) -> Result<(), StoreError> {
        if self.is_closed() {
            return Err(StoreError::closed());
        }
        let has_sharing = &self.file.files.has_sharing;
        if has_sharing.load(Ordering::Acquire) {
            return Ok(());
        }
        let file = self.file.clone();
        let add = move |requests: Vec<()>| {
            let file = file.clone();
            async move {
                let add = async {
                    let mut session = schema::open(&file).await?;
                    schema::add_sharing(&mut session.connection, &file).await
                };
                file.with_timeout(add).await?;
                Ok(requests)
            }
        };
        self.migration.send((), (), add).await?;
        has_sharing.store(true, Ordering::Release);
        Ok(())
    }
}

pub(crate) async fn open(path: PathBuf, settings: SqliteConfig) -> Result<SqliteLock, StoreError> {
    let file = File::new(path, settings.busy_timeout);
    let mut session = file.with_timeout(schema::open(&file)).await?;
    let version = schema::sqlite_version(&mut session.connection).await;
    let version = version.map_err(|error| file.error(error))?;
    let mut capabilities = Capabilities::new("sqlite", TokenSource::ServerClock, Durability::Disk);
    capabilities.sharing = Sharing::Full;
    capabilities.in_order = true;
    capabilities.warn([disk::finding(&file.path), version::finding(&version)]);
    for warning in &capabilities.warnings {
        tracing::warn!(finding = true, file = %file.path.display(), "{warning}");
    }
    let writer = Connection::open(file.clone(), session).await?;
    let waiters = waiters_of(&file.path, settings.claim_window);
    Ok(SqliteLock {
        capabilities,
        settings,
        groups: RowEngine::new(GroupRows {
            writer: writer.clone(),
            waiters: waiters.clone(),
        }),
        writer,
        reader: Connection::unopened(file.clone()),
        waiters,
        migration: KeyBatcher::default(),
        handle: HandleId::new(),
        file,
        closed: AtomicBool::new(false),
    })
}
