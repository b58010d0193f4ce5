//! Creates and checks the tables and functions.

use std::{sync::Arc, time::Duration};

use lock_core::{
    Result, StoreError,
    backend::{DEFAULT_PREFIX, jitter},
};
use sqlx::{AssertSqlSafe, Connection, PgConnection, Row};

use crate::{
    error::{sqlstate, store_error},
    settings::DEFAULT_SCHEMA,
};

/// The tables and functions. They are in a file for operators who migrate by hand.
const SCHEMA: &str = include_str!("../sql/schema.sql");

/// How long a statement waits at most for a table that another session alters, or for a name that it
/// creates. It never waits for an existing row.
pub(crate) const LOCK_TIMEOUT: &str = "1s";

/// The schema of the tables, and the prefix of their names.
#[derive(Clone, Debug)]
pub(crate) struct Names {
    pub(crate) schema: String,
    pub(crate) prefix: String,
}

impl Default for Names {
    fn default() -> Self {
        Self {
            schema: DEFAULT_SCHEMA.to_owned(),
            prefix: DEFAULT_PREFIX.to_owned(),
        }
    }
}

impl Names {
    /// Replaces the default names in a statement.
    pub(crate) fn sql(&self, statement: &str) -> Arc<str> {
        statement
            .replace(
                "public.distlock_",
                &format!("\"{}\".{}_", self.schema, self.prefix),
            )
            .replace(
                "INDEX IF NOT EXISTS distlock_",
                &format!("INDEX IF NOT EXISTS {}_", self.prefix),
            )
            .into()
    }
}

/// The last function of each step. A database that has it has the whole step.
const STEPS: [&str; 4] = [
    "run_v1(uuid,boolean,text[],text[],uuid[],uuid[],bigint[],text[],text[],bigint[],boolean[])",
    "run_v2(uuid,boolean,text[],text[],uuid[],uuid[],bigint[],text[],text[],bigint[],boolean[])",
    "share_v3(uuid,boolean,text,text,bigint,uuid,uuid[],text,text,text,bigint,bigint,bigint,text,uuid[],uuid[])",
    "share_v4(uuid,boolean,text,text,bigint,uuid,uuid[],text,text,text,bigint,bigint,bigint,text,uuid[],uuid[])",
];

/// The newest version of the functions that this program knows.
pub(crate) const VERSION: i32 = STEPS.len() as i32;

/// The version that added shared locks.
const SHARING: i32 = 3;

/// The version that made the cost of a request independent of dead rows.
const STEADY_COST: i32 = 4;

/// The columns that one version of the schema has given a table.
struct Columns {
    version: i32,
    table: &'static str,
    /// These have no value that existing rows could get.
    required: &'static [&'static str],
    /// Each with its type.
    nullable: &'static [(&'static str, &'static str)],
}

#[rustfmt::skip]
const COLUMNS: [Columns; 7] = [
    Columns {
        version: 1, table: "lock",
        required: &["key", "token", "owner", "holds", "since", "expires", "waiters"],
        nullable: &[
            ("label", "text"), ("host", "text"), ("pid", "bigint"), ("revocation", "text"),
            ("turn", "uuid"), ("turn_until", "timestamptz"),
        ],
    },
    Columns {
        version: 1, table: "queue",
        required: &["key", "hold", "place", "owner", "process", "since", "host", "pid"],
        nullable: &[("label", "text")],
    },
    Columns { version: 1, table: "process", required: &["id", "alive"], nullable: &[] },
    Columns { version: 1, table: "floor", required: &["id", "token"], nullable: &[] },
    Columns { version: SHARING, table: "lock", required: &[], nullable: &[("members", "text")] },
    Columns {
        version: SHARING, table: "queue",
        required: &[],
        nullable: &[("permits", "bigint"), ("permit_limit", "bigint")],
    },
    Columns { version: SHARING, table: "limit", required: &["key", "permits"], nullable: &[] },
];

impl Columns {
    fn names(&self) -> impl Iterator<Item = &'static str> {
        let nullable = self.nullable.iter().map(|(name, _)| name);
        self.required.iter().chain(nullable).copied()
    }
}

/// The steps of [`SCHEMA`]; each adds to the previous ones.
fn steps() -> impl Iterator<Item = &'static str> {
    let steps = SCHEMA.split("\n-- Step ").skip(1);
    steps.map(|step| {
        step.split_once('\n')
            .map_or("", |(_title, statements)| statements)
    })
}

/// An expression for the newest version of the functions that both this program and the database have.
///
/// Only functions of the tables' owner count, since others may be able to create functions in the schema. Functions
/// outlive their tables, so a version also needs its columns. A role may also lack EXECUTE on the newest ones.
pub(crate) fn newest_version() -> String {
    let steps: Vec<_> = (1..)
        .zip(STEPS)
        .map(|(version, made)| format!("({version}, 'public.distlock_{made}')"))
        .collect();
    let has_columns = COLUMNS.iter().map(|columns| {
        let Columns { version, table, .. } = columns;
        format!(
            "(version < {version} OR '{{{}}}' <@ ARRAY(SELECT attname FROM pg_attribute
                WHERE attrelid = to_regclass('public.distlock_{table}')))",
            Vec::from_iter(columns.names()).join(",")
        )
    });
    format!(
        "(SELECT max(version) FROM (VALUES {}) AS step (version, made)
            JOIN pg_proc ON pg_proc.oid = to_regprocedure(made)
            WHERE (version = 1 OR pg_has_role(proowner, (SELECT relowner FROM pg_class
                    WHERE pg_class.oid = to_regclass('public.distlock_lock')), 'USAGE'))
                AND (version < {STEADY_COST} OR has_function_privilege(pg_proc.oid, 'EXECUTE'))
                AND {})",
        steps.join(", "),
        Vec::from_iter(has_columns).join(" AND ")
    )
}

/// The newest function for batches in a database of this version.
pub(crate) fn run(version: i32) -> &'static str {
    match version {
        ..2 => "public.distlock_run_v1",
        2..STEADY_COST => "public.distlock_run_v2",
        _ => "public.distlock_run_v4",
    }
}

/// The newest function that writes a group.
pub(crate) fn share(version: i32) -> &'static str {
    match version {
        ..STEADY_COST => "public.distlock_share_v3",
        _ => "public.distlock_share_v4",
    }
}

/// The rows in the queue of the lock `l`.
pub(crate) fn waiters(version: i32) -> &'static str {
    match version {
        ..STEADY_COST => "(SELECT * FROM public.distlock_queue WHERE key = l.key)",
        _ => "public.distlock_waiters_v4(l.key, l.waiters)",
    }
}

/// The condition for the row of the hold `$2` in the queue of the lock `$1`.
pub(crate) fn waiter(version: i32) -> &'static str {
    match version {
        ..STEADY_COST => "key = $1 AND hold = $2",
        _ => "ctid = (SELECT public.distlock_waiter_v4($1, $2))",
    }
}

/// Whether several owners can hold a lock together in a database of this version.
pub(crate) fn can_share(version: i32) -> bool {
    version >= SHARING
}

/// The disadvantage of a database with older functions.
pub(crate) fn shortcoming(version: i32) -> Option<&'static str> {
    match version {
        ..2 => Some(
            "locks cannot be shared, and the promotion of a standby can change the order of waiters; run \
             ensure_schema() or sql/schema.sql as the owner of the tables",
        ),
        2..SHARING => Some(
            "locks cannot be shared; run ensure_schema() or sql/schema.sql as the owner of the tables",
        ),
        SHARING..STEADY_COST => Some(
            "a long transaction or a dump slows contended locks down; run ensure_schema() or sql/schema.sql as \
             the owner of the tables",
        ),
        _ => None,
    }
}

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
    version: i32,
    /// Whether the role may add to what is there.
    may_add: bool,
}

impl Found {
    async fn examine(connection: &mut PgConnection, names: &Names) -> Result<Self, sqlx::Error> {
        // Literals are safe, since `Names::check` has checked them. Without parameters it is one message:
        // behind a pooler, two messages may reach two servers.
        let Names { schema, prefix } = names;
        let version = names.sql(&newest_version());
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
    if let Some(step) = found.next_step().and_then(|step| steps().nth(step)) {
        let mut statements = String::new();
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
    Ok(found.next_step())
}

fn is_race(error: &sqlx::Error) -> bool {
    sqlstate(error).is_some_and(|code| {
        matches!(
            code.as_str(),
            "23505" | "42P06" | "42P07" | "42710" | "42723" | "XX000" | "40P01" | "40001" | "55P03"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_ends_with_its_version() {
        let last = |step: &'static str| step.rsplit("CREATE ").next().unwrap_or_default();
        for (made, step) in STEPS.iter().zip(steps()) {
            let (name, _) = made.split_once('(').unwrap_or_default();
            let begin = format!("OR REPLACE FUNCTION public.distlock_{name}(");
            assert!(last(step).starts_with(&begin), "{}", last(step));
        }
        assert_eq!(steps().count(), STEPS.len());
    }

    /// `UPDATE=1 cargo test -p lock-postgres --lib` regenerates the file.
    #[test]
    fn the_file_for_operators_consists_of_the_parts() {
        let parts = [
            include_str!("../sql/parts/0_header.sql"),
            include_str!("../sql/parts/1_tables.sql"),
            include_str!("../sql/parts/1_run_superseded.sql"),
            include_str!("../sql/parts/2_waiters.sql"),
            include_str!("../sql/parts/2_run.sql"),
            include_str!("../sql/parts/3_shared.sql"),
            include_str!("../sql/parts/4_waiters.sql"),
            include_str!("../sql/parts/4_run.sql"),
            include_str!("../sql/parts/4_shared.sql"),
        ];
        let whole = parts.join("\n");
        if std::env::var_os("UPDATE").is_some() {
            let file = concat!(env!("CARGO_MANIFEST_DIR"), "/sql/schema.sql");
            return std::fs::write(file, whole).expect("a writable file");
        }
        assert!(whole == SCHEMA, "edit sql/parts, and run with UPDATE=1");
    }

    /// A database that has a step never runs it again, so a change would reach only new databases.
    #[test]
    fn released_steps_are_frozen() {
        let checksum = |step: &str| {
            let statements = step.lines().filter(|line| !line.trim().starts_with("--"));
            let bytes = statements
                .flat_map(str::split_whitespace)
                .flat_map(str::bytes);
            bytes.fold(0_u32, |sum, byte| {
                sum.wrapping_mul(31).wrapping_add(byte.into())
            })
        };
        let released: Vec<_> = steps().take(4).map(checksum).collect();
        assert_eq!(
            released,
            [1_836_837_037, 3_765_329_143, 2_776_450_874, 3_288_192_005]
        );
    }

    #[test]
    fn names_are_words() {
        let is_valid = |schema: &str, prefix: &str| {
            (crate::settings::SCHEMA.is_valid)(schema) && (crate::settings::PREFIX.is_valid)(prefix)
        };
        assert!(is_valid("_App1", "_locks1"));
        assert!(is_valid(&"s".repeat(63), &"p".repeat(40)));
        for schema in ["", "1a", "a-b", "ä", &"s".repeat(64)] {
            assert!(!is_valid(schema, "p"), "{schema}");
        }
        for prefix in ["", "1a", "a-b", "A", "aB", &"p".repeat(41)] {
            assert!(!is_valid("s", prefix), "{prefix}");
        }
    }
}
