//! Compares the database with the schema, and runs the steps that it lacks.

use std::time::Duration;

use lock_core::{StoreError, backend::jitter};
use sqlx::{AssertSqlSafe, Connection, PgConnection, Row};

use super::{
    LOCK_TIMEOUT, Names, SHARING, VERSION,
    catalog::{COLUMNS, Columns, become_owner, incomplete_version, newest_version},
    steps,
};
use crate::error::{sqlstate, store_error};

pub(crate) const FLOOR_IS_LOST: &str =
    "the token floor is lost, so call raise_token_floor again if you had raised it";

/// The tables whose rows nothing restores, each with its version and the consequence of losing it.
const LOSSES: [(&str, i32, &str); 3] = [
    ("lock", 1, "all locks and their last tokens are lost"),
    ("floor", 1, FLOOR_IS_LOST),
    (
        "limit",
        SHARING,
        "all limit overrides are lost, so set them again",
    ),
];

/// Returns a table or column for shared locks that is missing, although their step has run.
pub(crate) async fn lost(
    connection: &mut PgConnection,
    names: &Names,
) -> Result<Option<String>, StoreError> {
    let found = Found::examine(connection, names).await;
    Ok(found.map_err(store_error)?.lost)
}

/// Fails if a table, column or function is missing, with its name.
pub(crate) async fn check(connection: &mut PgConnection, names: &Names) -> Result<(), StoreError> {
    let found = Found::examine(connection, names)
        .await
        .map_err(store_error)?;
    match found.missing {
        None => Ok(()),
        Some(what) => Err(StoreError::permanent(format!(
            "{what} is missing, or this role cannot see it; run ensure_schema() with a role that may \
             create it, or sql/schema.sql"
        ))),
    }
}

/// Runs the missing steps; sends no DDL if there are none. Any number of processes may do this at the same
/// time, while others use the tables.
///
/// If newer functions cannot be created, the older ones are used.
pub(crate) async fn ensure(
    connection: &mut PgConnection,
    begin: &str,
    names: &Names,
) -> Result<(), StoreError> {
    let mut attempts = 0;
    let mut last_step = None;
    loop {
        let found = Found::examine(connection, names).await;
        let found = found.map_err(store_error)?;
        if let Some(what) = &found.beyond_repair {
            return Err(StoreError::permanent(format!(
                "{what} is missing and cannot be restored; if the table is distlock's, drop it, and otherwise \
                 choose another prefix"
            )));
        }
        // A step has no effect on the version if its functions belong to another role than the tables.
        if found.next_step() <= last_step {
            return Ok(());
        }
        let error = match do_next_step(connection, begin, names).await {
            Ok(step) => {
                last_step = last_step.max(step);
                continue;
            }
            Err(error) => error,
        };
        attempts += 1;
        let is_stuck = found.missing.is_none() && sqlstate(&error).as_deref() == Some("55P03");
        if attempts < 20 && is_race(&error) && !is_stuck {
            // Version 0.1 or an operator creates them at the same time: IF NOT EXISTS is not atomic.
            tokio::time::sleep(jitter(Duration::from_millis(100))).await;
            continue;
        }
        let error = store_error(error);
        let Some(what) = found.missing else {
            tracing::warn!(%error, "cannot add newer functions to the database; the older ones are used");
            return Ok(());
        };
        let message = format!("{what} is missing and cannot be created: {error}");
        return Err(StoreError::new(error.kind(), message).with_source(error));
    }
}

/// What the database contains.
#[derive(Default)]
struct Found {
    has_schema: bool,
    /// The first table, column or function of version 1 that is missing.
    missing: Option<String>,
    /// The first table or column for shared locks that is missing, if the database has their function.
    lost: Option<String>,
    /// A missing column of version 1 that cannot be added again.
    beyond_repair: Option<String>,
    /// The statements that add the other missing columns of version 1. Step 1 creates only whole tables.
    repairs: String,
    /// A warning for each table that was dropped while its functions stayed, with the table's version.
    losses: Vec<(i32, String)>,
    /// The last version up to which nothing is missing.
    version: i32,
    /// Whether the role may add to what is there.
    may_add: bool,
}

impl Found {
    async fn examine(connection: &mut PgConnection, names: &Names) -> Result<Self, sqlx::Error> {
        // Literals are safe, since `Names::check` has checked them. Without parameters it is one message:
        // behind a pooler, two messages may reach two servers.
        let Names { schema, prefix } = names;
        let version = names.sql(&format!(
            "least(coalesce({}, 1), greatest(coalesce({} - 1, {VERSION}), 1))",
            newest_version(),
            incomplete_version()
        ));
        let sql = format!(
            "SET LOCAL search_path = pg_catalog;
             SELECT ARRAY(SELECT relname || '.' || attname FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
                    WHERE relnamespace = n.oid AND starts_with(relname, '{prefix}_')) AS columns,
                ARRAY(SELECT proname::text FROM pg_proc
                    WHERE pronamespace = n.oid AND starts_with(proname, '{prefix}_')) AS functions,
                CASE WHEN has_schema_privilege(n.oid, 'USAGE') THEN {version} END AS version,
                has_schema_privilege(n.oid, 'CREATE') AND (SELECT pg_has_role(relowner, 'USAGE')
                    FROM pg_class WHERE relnamespace = n.oid AND relname = '{prefix}_lock') AS may_add
             FROM pg_namespace n WHERE n.nspname = '{schema}'"
        );
        let row = sqlx::raw_sql(AssertSqlSafe(sql))
            .fetch_optional(connection)
            .await?;
        let Some(row) = row else {
            return Ok(Self {
                missing: Some(format!("the schema {schema}")),
                may_add: true,
                ..Self::default()
            });
        };
        let mut found = Self {
            has_schema: true,
            version: row.try_get::<Option<i32>, _>("version")?.unwrap_or(1),
            may_add: row.try_get::<Option<bool>, _>("may_add")?.unwrap_or(false),
            ..Self::default()
        };
        let columns: Vec<String> = row.try_get("columns")?;
        for expected in &COLUMNS {
            found.compare(expected, &columns, names);
        }
        let functions: Vec<String> = row.try_get("functions")?;
        let has_function = |name| functions.contains(&format!("{prefix}_{name}"));
        for name in ["tell_v1", "run_v1"] {
            if !has_function(name) {
                found
                    .missing
                    .get_or_insert(format!("the function {schema}.{prefix}_{name}"));
            }
        }
        if !has_function("share_v3") {
            found.lost = None;
        }
        for (table, version, consequence) in LOSSES {
            let witness = if version == SHARING {
                "share_v3"
            } else {
                "run_v1"
            };
            if has_function(witness) && !columns.contains(&format!("{prefix}_{table}.ctid")) {
                let table = format!("{schema}.{prefix}_{table}");
                let warning =
                    format!("the table {table} was missing and has been recreated; {consequence}");
                found.losses.push((version, warning));
            }
        }
        Ok(found)
    }

    /// Notes what is missing of a table. `columns` has all existing ones as `TABLE.COLUMN`.
    fn compare(&mut self, expected: &Columns, columns: &[String], names: &Names) {
        let Names { schema, prefix } = names;
        let table = format!("{prefix}_{}", expected.table);
        let has = |column: &str| columns.contains(&format!("{table}.{column}"));
        let describe = |column: &str| format!("the column {schema}.{table}.{column}");
        // Every table has this system column.
        let has_table = has("ctid");
        let what = if has_table {
            expected.names().find(|column| !has(column)).map(describe)
        } else {
            Some(format!("the table {schema}.{table}"))
        };
        if expected.version == SHARING {
            self.lost = self.lost.take().or(what);
            return;
        }
        self.missing = self.missing.take().or(what);
        if !has_table {
            return;
        }
        if let Some(column) = expected.required.iter().find(|column| !has(column)) {
            self.beyond_repair = Some(describe(column));
        }
        for (column, kind) in expected.nullable.iter().filter(|(column, _)| !has(column)) {
            self.repairs += &format!(
                "ALTER TABLE \"{schema}\".{table} ADD COLUMN IF NOT EXISTS {column} {kind};"
            );
        }
    }

    /// The index of the next step to run.
    fn next_step(&self) -> Option<usize> {
        if self.missing.is_some() {
            return Some(0);
        }
        let next = usize::try_from(self.version).unwrap_or_default();
        (self.version < VERSION && self.may_add).then_some(next)
    }
}

/// Locks the two tables that step 3 alters. A request uses them in this order and a heartbeat in the other, so waiting
/// for the second would stall both until the lock timeout. The handler releases the first again.
const LOCK_TABLES: &str = "DO $$ DECLARE has_first boolean; BEGIN
    FOR attempt IN 1..50 LOOP
        has_first := false;
        BEGIN
            LOCK TABLE public.distlock_lock;
            has_first := true;
            LOCK TABLE public.distlock_queue NOWAIT;
            RETURN;
        EXCEPTION WHEN lock_not_available THEN
            IF NOT has_first THEN RAISE; END IF;
            PERFORM pg_catalog.pg_sleep(0.01);
        END;
    END LOOP;
END $$;";

/// Runs one step in a transaction, unless another process has done so in the meantime. Returns its index.
async fn do_next_step(
    connection: &mut PgConnection,
    begin: &str,
    names: &Names,
) -> Result<Option<usize>, sqlx::Error> {
    let begin = AssertSqlSafe(begin.to_owned());
    let mut transaction = connection.begin_with(begin).await?;
    // One process at a time; but none waits for long for one that hangs.
    let lock = format!(
        "SET LOCAL client_min_messages = warning; SET LOCAL statement_timeout = 0;
         SET LOCAL lock_timeout = '4s';
         SELECT pg_catalog.pg_advisory_xact_lock(
            pg_catalog.hashtextextended('{}.{}', 0));
         SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'",
        names.schema, names.prefix
    );
    sqlx::raw_sql(AssertSqlSafe(lock))
        .execute(&mut *transaction)
        .await?;
    let found = Found::examine(&mut transaction, names).await?;
    let next = found.next_step();
    if let Some((index, step)) = next.and_then(|index| steps().enumerate().nth(index)) {
        let mut statements = names.sql(&become_owner(index + 1)).to_string();
        if !found.has_schema {
            statements += &format!("CREATE SCHEMA IF NOT EXISTS \"{}\";", names.schema);
        }
        if found.missing.is_none() && found.version == SHARING - 1 {
            statements += &names.sql(LOCK_TABLES);
        }
        statements += &found.repairs;
        statements += &names.sql(step);
        sqlx::raw_sql(AssertSqlSafe(statements))
            .execute(&mut *transaction)
            .await?;
    }
    transaction.commit().await?;
    for (version, warning) in &found.losses {
        if next == usize::try_from(version - 1).ok() {
            tracing::warn!("{warning}");
        }
    }
    Ok(next)
}

fn is_race(error: &sqlx::Error) -> bool {
    sqlstate(error).is_some_and(|code| {
        matches!(
            code.as_str(),
            "23505" | "42P06" | "42P07" | "42710" | "42723" | "XX000" | "40P01" | "40001" | "55P03"
        )
    })
}
