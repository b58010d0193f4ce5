//! Creates the schema in an empty file and validates an existing one. Other programs' databases are rejected.

use std::{
    io,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use lock_core::StoreError;
use sqlx::{Connection as _, Row, SqliteConnection};

use crate::{
    connection::{File, Session},
    disk,
};

/// "dlck": marks a file as distlock's, <https://www.sqlite.org/fileformat.html#application_id>.
const APPLICATION_ID: i64 = 0x646c_636b;
const VERSION: i64 = 1;

/// Replaces the `clock` view of version 0.1.0, which returns NULL with SQLite before 3.42.
const REPLACE_CLOCK_VIEW: &str = concat!("DROP VIEW clock;", include_str!("schema.sql"));

const CREATE: &str = concat!(
    "BEGIN IMMEDIATE;",
    include_str!("schema.sql"),
    "PRAGMA application_id = 1684824939; PRAGMA user_version = 1; COMMIT;"
);

/// Opens a connection, and creates the schema if the file is empty.
pub(crate) async fn open(file: &File) -> Result<Session, StoreError> {
    let until = Instant::now() + file.busy_timeout;
    loop {
        match try_open(file).await {
            // Several processes may start at once, and switching to WAL mode does not wait for the file lock.
            Err(error) if error.is_transient() && Instant::now() < until => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            opened => return opened,
        }
    }
}

async fn try_open(file: &File) -> Result<Session, StoreError> {
    check_permissions(file)?;
    let mut session = file.connect().await?;
    check_or_create(&mut session.connection, file).await?;
    if file.files.has_sharing.load(Ordering::Acquire) {
        add_sharing(&mut session.connection, file).await?;
    }
    session.record_open();
    Ok(session)
}

async fn check_or_create(connection: &mut SqliteConnection, file: &File) -> Result<(), StoreError> {
    let to_store_error = |error| file.error(error);
    let state = state(connection).await.map_err(to_store_error)?;
    let refuse = |what: String| {
        let path = file.path.display();
        Err(StoreError::permanent(format!("lock file {path}: {what}")))
    };
    match state {
        FileState::Ours {
            version: VERSION,
            has_old_clock,
        } => {
            if let Some(table) = table_without_key(connection)
                .await
                .map_err(to_store_error)?
            {
                return refuse(format!(
                    "its table {table} has no unique key, so a lock could have two holders; stop all programs \
                     that use it and delete the file"
                ));
            }
            if has_old_clock && let Err(error) = replace_clock_view(connection).await {
                tracing::debug!(%error, "cannot update the clock view");
            }
        }
        FileState::Empty => {
            use_wal(connection, file).await?;
            // An error drops the connection, which rolls back the transaction.
            sqlx::raw_sql(CREATE)
                .execute(&mut *connection)
                .await
                .map_err(to_store_error)?;
        }
        FileState::Ours { version, .. } => {
            return refuse(format!(
                "its tables have version {version}, but this program supports version {VERSION}; it was \
                 left untouched"
            ));
        }
        FileState::Foreign => {
            return refuse("it is a database of another program; it was left untouched".to_owned());
        }
    }
    use_wal(connection, file).await?;
    // SQLite opens the side files with the first read in WAL mode.
    let read = sqlx::raw_sql("PRAGMA schema_version")
        .execute(connection)
        .await;
    read.map(drop).map_err(to_store_error)
}

/// Adds the tables and columns for shared locks, if they are missing.
pub(crate) async fn add_sharing(
    connection: &mut SqliteConnection,
    file: &File,
) -> Result<(), StoreError> {
    let to_store_error = |error| file.error(error);
    let has_sharing = async |connection: &mut SqliteConnection| {
        let tables = "SELECT count(*) FROM sqlite_schema WHERE name = 'limits'";
        let tables = sqlx::query_scalar(tables).fetch_one(connection).await;
        tables.map(|tables: i64| tables > 0)
    };
    if has_sharing(connection).await.map_err(to_store_error)? {
        return Ok(());
    }
    let added = sqlx::raw_sql(include_str!("sharing.sql"))
        .execute(&mut *connection)
        .await;
    let Err(error) = added else {
        return Ok(());
    };
    // This fails if the transaction has not begun.
    let _ = sqlx::raw_sql("ROLLBACK").execute(&mut *connection).await;
    // Another process may have migrated the file first.
    match has_sharing(connection).await {
        Ok(true) => Ok(()),
        _ => Err(to_store_error(error)),
    }
}

/// Rejects a read-only file in a writable directory. SQLite would create auxiliary files owned by this user, which
/// would lock out the database's owner.
fn check_permissions(file: &File) -> Result<(), StoreError> {
    let directory_is_writable = file
        .path
        .parent()
        .is_some_and(|directory| disk::check_writable(directory).is_ok());
    match disk::check_writable(&file.path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound && directory_is_writable => {
            Err(StoreError::permanent(format!(
                "lock file {}: this user may not write it; inspecting its locks also requires write permission",
                file.path.display()
            ))
            .with_source(error))
        }
        _ => Ok(()),
    }
}

async fn replace_clock_view(connection: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    let mut transaction = connection.begin_with("BEGIN IMMEDIATE").await?;
    sqlx::raw_sql(REPLACE_CLOCK_VIEW)
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await
}

enum FileState {
    Empty,
    Ours { version: i64, has_old_clock: bool },
    Foreign,
}

async fn state(connection: &mut SqliteConnection) -> Result<FileState, sqlx::Error> {
    let row = sqlx::query(
        "SELECT (SELECT application_id FROM pragma_application_id),
                (SELECT user_version FROM pragma_user_version),
                (SELECT count(*) FROM sqlite_schema),
                (SELECT count(*) FROM sqlite_schema WHERE name = 'clock' AND sql LIKE '%subsec%')",
    )
    .fetch_one(connection)
    .await?;
    let (id, version, tables): (i64, i64, i64) =
        (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
    let has_old_clock = row.try_get::<i64, _>(3)? > 0;
    Ok(match (id, version, tables) {
        (APPLICATION_ID, version, 1..) => FileState::Ours {
            version,
            has_old_clock,
        },
        (0, 0, 0) => FileState::Empty,
        _ => FileState::Foreign,
    })
}

/// Returns a table that has lost its unique key, as happens when a tool copies or rebuilds it.
async fn table_without_key(
    connection: &mut SqliteConnection,
) -> Result<Option<String>, sqlx::Error> {
    sqlx::query_scalar(
        "WITH wanted (name, columns) AS (VALUES ('locks', 'key'), ('waiters', 'key,hold'), ('limits', 'key'))
         SELECT wanted.name FROM wanted JOIN sqlite_schema USING (name)
         WHERE NOT EXISTS (SELECT 1 FROM pragma_index_list(wanted.name) i WHERE i.[unique] AND NOT i.partial
             AND columns = (SELECT group_concat(c.name) FROM pragma_index_info(i.name) c))",
    )
    .fetch_optional(connection)
    .await
}

pub(crate) async fn sqlite_version(
    connection: &mut SqliteConnection,
) -> Result<String, sqlx::Error> {
    sqlx::query_scalar("SELECT sqlite_version()")
        .fetch_one(connection)
        .await
}

/// Enables WAL mode. The mode is persistent, so this writes nothing if it is already enabled.
async fn use_wal(connection: &mut SqliteConnection, file: &File) -> Result<(), StoreError> {
    let row = sqlx::query("PRAGMA journal_mode = WAL")
        .fetch_one(connection)
        .await
        .map_err(|error| file.error(error))?;
    let mode: String = row.try_get(0).map_err(|error| file.error(error))?;
    if mode == "wal" {
        return Ok(());
    }
    Err(StoreError::permanent(format!(
        "lock file {}: cannot enable WAL mode, which needs a file system that supports shared memory; \
         use a local disk",
        file.path.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_sets_application_id_and_user_version() {
        assert!(CREATE.contains(&format!("application_id = {APPLICATION_ID};")));
        assert!(CREATE.contains(&format!("user_version = {VERSION};")));
    }
}
