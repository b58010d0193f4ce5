//! Finds setups in which the locks are shared with others than intended, or are hidden from this role.

use lock_core::{Finding, StoreError, backend::timeout};
use sqlx::Row;

use crate::{
    connection::{Connector, ServerFacts, Session, facts::TABLES, query_one, timeout_error},
    error::store_error,
    schema::Names,
    settings::DEFAULT_SCHEMA,
};

/// Reports a `search_path` that suggests separate locks, although distlock ignores it.
pub(crate) fn search_path(connector: &Connector, facts: &ServerFacts) -> Option<Finding> {
    if connector.names != Names::default() {
        return None;
    }
    let path = search_path_option(connector).or_else(|| facts.role_search_path.clone());
    let first = first_schema(
        path.as_deref().unwrap_or("$user"),
        facts.user_schema.as_deref(),
    )?;
    (!first.eq_ignore_ascii_case(DEFAULT_SCHEMA)).then(|| {
        Finding::note(
            "schema",
            format!("the search_path begins with {first}, but the locks are in the schema {DEFAULT_SCHEMA}"),
            "all users of this database share them; to separate them, set `postgres.schema` in every process",
        )
    })
}

/// Returns the rest of the connection's `options`, from the value of `search_path` on.
pub(crate) fn search_path_option(connector: &Connector) -> Option<String> {
    let host = connector.primary.host();
    let (_, path) = host.get_options()?.rsplit_once("search_path=")?;
    Some(path.to_owned())
}

/// Returns the schema in which the application's tables are created. `options` escapes spaces with a backslash.
fn first_schema<'a>(path: &'a str, user_schema: Option<&'a str>) -> Option<&'a str> {
    path.split(',').find_map(|entry| {
        match entry.split([' ', '\\', '"']).find(|it| !it.is_empty())? {
            "$user" => user_schema,
            name => (!name.starts_with("pg_") && !name.starts_with('-')).then_some(name),
        }
    })
}

pub(crate) fn row_security(facts: &ServerFacts) -> Option<Finding> {
    (!facts.row_security.is_empty()).then(|| {
        Finding::warning(
            "rights",
            format!("row-level security applies to this role in {}", facts.row_security.join(", ")),
            "a lock whose row it hides looks free and cannot be acquired; disable it on distlock's tables, and keep \
             other roles out with `postgres.schema`",
        )
    })
}

/// Fails if row-level security hides every lock. It does so unless a permissive policy applies to the role (the notes
/// of `CREATE POLICY`), and every lock would then look free.
pub(crate) async fn check_locks_are_visible(
    connector: &Connector,
    session: &mut Session,
) -> Result<(), StoreError> {
    let table = format!("{}_lock", connector.names.prefix);
    if !session.facts.row_security.contains(&table) {
        return Ok(());
    }
    // Role 0 is PUBLIC.
    let has_policy = "SELECT EXISTS (SELECT FROM pg_policy, unnest(polroles) AS role
        WHERE polrelid = 'public.distlock_lock'::regclass AND polpermissive AND polcmd IN ('r', '*')
            AND (role = 0 OR pg_has_role(role, 'USAGE')))";
    let (sql, limit) = (connector.names.sql(has_policy), connector.request_timeout);
    let row = timeout(limit, query_one(session, &sql)).await;
    let row = row.map_err(|_| timeout_error(limit))??;
    if row.try_get(0).map_err(store_error)? {
        return Ok(());
    }
    Err(StoreError::permanent(format!(
        "row-level security hides all rows of {table} from this role; disable it on distlock's tables, or add a \
         policy that allows this role everything"
    )))
}

/// Names the roles that have been granted a write on a table, apart from its owner and this role.
pub(super) async fn other_writers(
    connector: &Connector,
    session: &mut Session,
) -> Result<Option<Finding>, StoreError> {
    let sql = format!(
        "SELECT string_agg(DISTINCT name, ', ' ORDER BY name) FROM pg_class, aclexplode(relacl),
            LATERAL (SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_get_userbyid(grantee)::text END) AS role (name)
         WHERE oid IN ({TABLES}) AND privilege_type IN ('INSERT', 'UPDATE', 'DELETE', 'TRUNCATE')
            AND grantee <> relowner AND name <> current_user"
    );
    let row = query_one(session, &connector.names.sql(&sql)).await?;
    let roles: Option<String> = row.try_get(0).map_err(store_error)?;
    Ok(roles.map(|roles| {
        Finding::note(
            "other roles",
            format!("other roles may write the tables: {roles}"),
            "they can acquire and release any lock; if that is not intended, revoke their privileges, or set \
             `postgres.schema` to a schema that they cannot use",
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_schema_skips_system_schemas_and_a_missing_user_schema() {
        for (path, expected) in [
            ("blue -c jit=off", Some("blue")),
            ("\"$user\", public, extensions", Some("public")),
            ("pg_catalog,\\ \"Blue\"", Some("Blue")),
            (" -c jit=off", None),
            ("\"\"", None),
        ] {
            assert_eq!(first_schema(path, None), expected, "{path}");
        }
        assert_eq!(
            first_schema("\"$user\", public", Some("shop")),
            Some("shop")
        );
    }
}
