//! Checks the tables, and creates missing ones. It never alters a table that exists.

use lock_core::StoreError;

use crate::{SchemaMode, connection::Connection};

const SCHEMA: &str = include_str!("../sql/schema.sql");

/// The suffix of each table, its columns and its primary key, in the order of [`SCHEMA`].
const TABLES: [(&str, &str, &str); 2] = [
    (
        "lock",
        "name varbinary(255), version bigint, token bigint, since bigint, expires bigint, permit_limit bigint, \
         holder varbinary(40), state mediumblob",
        "name",
    ),
    (
        "waiter",
        "name varbinary(255), id binary(32), mode varbinary(8), place bigint, since bigint, alive_until bigint, \
         asker blob",
        "name, id",
    ),
];

/// Makes sure that both tables exist and are suitable. Returns `false` if a store that only reads finds neither.
pub(crate) async fn prepare(connection: &Connection, mode: SchemaMode) -> Result<bool, StoreError> {
    let options = &connection.connector.options;
    let prefix = &options.prefix;
    let mut missing = missing_tables(connection).await?;
    if options.settings.only_reads && missing.len() == TABLES.len() {
        return Ok(false);
    }
    // `IF NOT EXISTS` needs the CREATE permission even if the table exists.
    if mode == SchemaMode::Ensure && !options.settings.only_reads && !missing.is_empty() {
        let statements = SCHEMA.split("CREATE TABLE").skip(1).map(|definition| {
            let definition = definition.trim_end().trim_end_matches(';');
            format!(
                "CREATE TABLE{}",
                definition.replace("`distlock_", &format!("`{prefix}_"))
            )
        });
        let is_missing = |statement: &String| {
            missing
                .iter()
                .any(|table| statement.contains(&format!("`{table}`")))
        };
        connection
            .execute(None, statements.filter(is_missing).collect())
            .await?;
        if missing == [format!("{prefix}_lock")] {
            tracing::warn!(
                "the table {prefix}_lock was missing and has been recreated; its locks, last tokens and limit \
                 overrides are lost"
            );
        }
        missing = missing_tables(connection).await?;
    }
    match missing.first() {
        None => Ok(true),
        Some(table) => Err(StoreError::permanent(format!(
            "the table {table} is missing, or the user has no permission for it; run lock-mysql/sql/schema.sql, \
             then GRANT SELECT, INSERT, UPDATE, DELETE on both tables"
        ))),
    }
}

/// Returns the names of the missing tables.
///
/// # Errors
///
/// Fails if a table exists but is unsuitable.
pub(crate) async fn missing_tables(connection: &Connection) -> Result<Vec<String>, StoreError> {
    let prefix = &connection.connector.options.prefix;
    let names = TABLES.map(|(suffix, ..)| format!("{prefix}_{suffix}"));
    // The table that is created last is read first, so that a concurrent first start does not resemble a lost table.
    let statements = names.iter().rev().flat_map(|name| describe(name)).collect();
    let outputs = connection.read(statements).await?;
    let values = outputs
        .iter()
        .map(|it| it.rows.first().map(|row| row.text(0)).unwrap_or_default());
    let values: Vec<_> = values.collect();
    let mut missing = Vec::new();
    for ((name, (_, columns, key)), found) in names
        .into_iter()
        .zip(TABLES)
        .zip(values.as_chunks().0.iter().rev())
    {
        let [engine, found_columns, found_key] = found;
        // Another process may have created the table between these statements.
        if engine.is_empty() {
            missing.push(name);
        } else if columns == found_columns && found_key.is_empty() {
            return Err(StoreError::permanent(format!(
                "the table {name} has no primary key, so a lock could have two holders; stop its clients, delete \
                 duplicate rows and run ALTER TABLE {name} ADD PRIMARY KEY ({key})"
            )));
        } else if (columns, key) != (found_columns, found_key) {
            return Err(StoreError::permanent(format!(
                "the table {name} belongs to another program or was altered: it has the columns ({found_columns}) \
                 and the key ({found_key}), not those of lock-mysql/sql/schema.sql; choose another prefix"
            )));
        } else if engine != "InnoDB" {
            return Err(StoreError::permanent(format!(
                "the table {name} uses the engine {engine}, which can lose locks; run ALTER TABLE {name} ENGINE = InnoDB"
            )));
        }
    }
    Ok(missing)
}

/// The statements that return the engine, the columns and the primary key of a table.
fn describe(table: &str) -> [String; 3] {
    let of_table = format!("WHERE TABLE_SCHEMA=DATABASE() AND TABLE_NAME='{table}'");
    [
        format!("SELECT COALESCE(ENGINE,TABLE_TYPE) FROM information_schema.TABLES {of_table}"),
        // MariaDB shows a display width, and creates a BLOB as LONGBLOB with `sql_mode=ORACLE`.
        format!(
            "SELECT GROUP_CONCAT(COLUMN_NAME,' ',REPLACE(REPLACE(COLUMN_TYPE,'bigint(20)','bigint'),'longblob','blob') \
             ORDER BY ORDINAL_POSITION SEPARATOR ', ') FROM information_schema.COLUMNS {of_table}"
        ),
        // With `sql_mode=EMPTY_STRING_IS_NULL`, an empty literal would be NULL.
        format!(
            "SELECT GROUP_CONCAT(IF(SUB_PART IS NULL,COLUMN_NAME,CONCAT(COLUMN_NAME,' in part')) \
             ORDER BY SEQ_IN_INDEX SEPARATOR ', ') FROM information_schema.STATISTICS {of_table} AND INDEX_NAME='PRIMARY'"
        ),
    ]
}
