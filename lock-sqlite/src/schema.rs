//! The tables: created in an empty file, checked in one of distlock, and never added to any other.

use std::{
    io,
    time::{Duration, Instant},
};

use lock_core::StoreError;
use sqlx::{ConnectOptions, Connection as _, Row, SqliteConnection};

use crate::{connection::File, disk};

/// "dlck": marks a file as distlock's, <https://www.sqlite.org/fileformat.html#application_id>.
const APPLICATION_ID: i64 = 0x646c_636b;
const VERSION: i64 = 1;

/// Files of version 0.1 have a view `clock` that is NULL for programs with an SQLite before 3.42.
const RENEW_CLOCK: &str = concat!("DROP VIEW clock;", include_str!("schema.sql"));

const CREATE: &str = concat!(
    "BEGIN IMMEDIATE;",
    include_str!("schema.sql"),
    "PRAGMA application_id = 1684824939; PRAGMA user_version = 1; COMMIT;"
);

/// A connection to the file, with its tables.
pub(crate) async fn open(file: &File) -> Result<SqliteConnection, StoreError> {
    let until = Instant::now() + file.busy_timeout;
    loop {
        match try_open(file).await {
            // Several processes may start at the same time, and the change to a write-ahead log does
            // not wait for a lock by itself.
            Err(error) if error.is_transient() && Instant::now() < until => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            opened => return opened,
        }
    }
}

async fn try_open(file: &File) -> Result<SqliteConnection, StoreError> {
    check_rights(file)?;
    let explain = |error| file.error(error);
    let options = file.options().create_if_missing(true);
    let mut connection = options.connect().await.map_err(explain)?;
    let state = state(&mut connection).await.map_err(explain)?;
    let refuse = |what: String| {
        let path = file.path.display();
        Err(StoreError::permanent(format!("lock file {path}: {what}")))
    };
    match state {
        FileState::Ours {
            version: VERSION,
            has_old_clock,
        } => {
            if let Some(table) = table_without_key(&mut connection).await.map_err(explain)? {
                return refuse(format!(
                    "its table {table} has no unique key, so a lock could have two holders; stop its users \
                     and delete the file"
                ));
            }
            if has_old_clock && let Err(error) = renew_clock(&mut connection).await {
                tracing::debug!(%error, "the view of the clock stays as it was");
            }
        }
        FileState::Empty => {
            use_wal(&mut connection, file).await?;
            // On an error the connection is dropped, and with it whatever it has begun.
            sqlx::raw_sql(CREATE)
                .execute(&mut connection)
                .await
                .map_err(explain)?;
        }
        FileState::Ours { version, .. } => {
            return refuse(format!(
                "its tables have version {version}, this program knows version {VERSION}; it was \
                 left untouched"
            ));
        }
        FileState::Foreign => {
            return refuse("it is a database of another program; it was left untouched".to_owned());
        }
    }
    use_wal(&mut connection, file).await?;
    Ok(connection)
}

/// Adds the tables and columns for shared locks, unless they are there.
pub(crate) async fn add_sharing(file: &File) -> Result<(), StoreError> {
    let explain = |error| file.error(error);
    let is_there = async |connection: &mut SqliteConnection| {
        let tables = "SELECT count(*) FROM sqlite_schema WHERE name = 'limits'";
        let tables = sqlx::query_scalar(tables).fetch_one(connection).await;
        tables.map(|tables: i64| tables > 0)
    };
    let mut connection = file.options().connect().await.map_err(explain)?;
    if is_there(&mut connection).await.map_err(explain)? {
        return Ok(());
    }
    // On an error the connection is dropped, and with it whatever it has begun.
    let added = sqlx::raw_sql(include_str!("sharing.sql"))
        .execute(&mut connection)
        .await;
    let Err(error) = added else {
        return Ok(());
    };
    drop(connection);
    // Another process may have been faster.
    let mut connection = file.options().connect().await.map_err(explain)?;
    match is_there(&mut connection).await {
        Ok(true) => Ok(()),
        _ => Err(explain(error)),
    }
}

/// Refuses a file that this user may not write, in a directory that this user may write: SQLite would leave
/// files of this user there, and its owner could not use the file any more.
fn check_rights(file: &File) -> Result<(), StoreError> {
    let folder_is_open = file
        .path
        .parent()
        .is_some_and(|folder| disk::may_write(folder).is_ok());
    match disk::may_write(&file.path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound && folder_is_open => {
            Err(StoreError::permanent(format!(
                "lock file {}: this user may not write it; inspecting its locks also requires write permission",
                file.path.display()
            ))
            .with_source(error))
        }
        _ => Ok(()),
    }
}

async fn renew_clock(connection: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    let mut transaction = connection.begin_with("BEGIN IMMEDIATE").await?;
    sqlx::raw_sql(RENEW_CLOCK)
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

/// Returns a table that a tool has copied or rebuilt without its key.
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

/// The version of the SQLite that is built in.
pub(crate) async fn sqlite_version(
    connection: &mut SqliteConnection,
) -> Result<String, sqlx::Error> {
    sqlx::query_scalar("SELECT sqlite_version()")
        .fetch_one(connection)
        .await
}

/// The mode stays in the file; a file that has it already is not written.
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
        "lock file {}: its file system cannot share memory between processes, which locks need; \
         use a local disk",
        file.path.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_statement_marks_the_file_as_ours() {
        assert!(CREATE.contains(&format!("application_id = {APPLICATION_ID};")));
        assert!(CREATE.contains(&format!("user_version = {VERSION};")));
    }
}
