//! What the command line says about Postgres setups that share, expose or hide the locks.

use integration_tests::servers::postgres::PostgresServer;

use crate::commands::command;

/// Returns the exit code, stdout and stderr.
fn distlock(url: &str, args: &str) -> (i32, String, String) {
    let output = command(url, args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code().unwrap(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[test]
fn search_path_that_does_not_separate_the_locks_names_postgres_schema() {
    let server = PostgresServer::start();
    server.psql(
        "CREATE ROLE shop LOGIN; CREATE SCHEMA AUTHORIZATION shop; REVOKE CREATE ON SCHEMA public FROM PUBLIC;
         CREATE ROLE staging LOGIN SUPERUSER; ALTER ROLE staging SET search_path = 'Staging', public;
         CREATE ROLE hosted LOGIN SUPERUSER; ALTER ROLE hosted SET search_path = \"$user\", public, extensions",
    );
    let of = |role| server.url_of(role, "postgres");
    let with_path = |role, path| format!("{}?options=-csearch_path%3D{path}", of(role));
    let (code, _, error) = distlock(&of("shop"), "run k -- true");
    assert!(code != 0 && error.contains("postgres.schema"), "{error}");

    let (code, _, warning) = distlock(&with_path("postgres", "blue,public"), "run k -- true");
    assert!(
        code == 0 && warning.contains("blue") && warning.contains("postgres.schema"),
        "{warning}"
    );
    server.psql("GRANT ALL ON ALL TABLES IN SCHEMA public TO shop");
    for (role, schema) in [("staging", "Staging"), ("shop", "shop")] {
        let (_, _, warning) = distlock(&of(role), "--verbose run k -- true");
        assert!(
            warning.contains(&format!("begins with {schema},")),
            "{warning}"
        );
        let (_, report, _) = distlock(&of(role), "doctor");
        assert!(report.contains("postgres.schema"), "{report}");
    }

    for url in [of("postgres"), of("hosted"), with_path("staging", "public")] {
        let (_, _, log) = distlock(&url, "--verbose run k -- true");
        assert!(!log.contains("search_path"), "{log}");
    }
    for variable in ["DISTLOCK_POSTGRES__SCHEMA", "DISTLOCK_PREFIX"] {
        let mut run = command(&with_path("postgres", "blue"), "run k -- true");
        assert_eq!(run.env(variable, "blue").output().unwrap().stderr, b"");
    }
}

#[test]
fn tables_are_closed_to_roles_of_web_api() {
    let server = PostgresServer::start();
    server.psql(
        "CREATE ROLE anon; CREATE ROLE authenticated; CREATE ROLE writers; CREATE ROLE app LOGIN IN ROLE writers;
         ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO anon, authenticated, writers",
    );
    assert_eq!(distlock(&server.url(), "try k").0, 0);
    let (code, _, error) = distlock(
        &server.url_of("app", "postgres"),
        "run --shared other -- true",
    );
    assert_eq!(code, 0, "{error}");
    let grantees =
        "SELECT string_agg(DISTINCT grantee, ' ') FROM information_schema.table_privileges
        WHERE table_name LIKE 'distlock%'";
    assert_eq!(server.psql(grantees).trim(), "postgres writers");
}

#[test]
fn config_shows_address_from_libpq_variables() {
    let mut config = command("postgres://app@db.example", "config");
    let output = config
        .env("PGDATABASE", "reports")
        .env_remove("PGPORT")
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    for row in [
        "url.host db.example variable DISTLOCK_URL",
        "url.port 5432 by default",
        "url.database reports variable PGDATABASE",
    ] {
        assert!(text.contains(row), "{text}");
    }
}

#[test]
fn other_writers_and_row_level_security_are_reported() {
    let server = PostgresServer::start();
    server.psql(
        "CREATE ROLE api; CREATE ROLE reader; CREATE ROLE app LOGIN;
         ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO api, app;
         ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO reader",
    );
    let (owner, app) = (server.url(), server.url_of("app", "postgres"));
    assert_eq!(distlock(&owner, "try k --ttl 10m").0, 0);
    let (_, report, _) = distlock(&owner, "doctor");
    let names_both = |line: &str| line.starts_with("note") && line.ends_with(": api, app");
    assert!(report.lines().any(names_both), "{report}");

    server.psql("ALTER TABLE distlock_lock ENABLE ROW LEVEL SECURITY");
    assert_eq!(distlock(&owner, "inspect k").2, "");
    for args in [
        "inspect k",
        "list",
        "release --force k",
        "run k -- true",
        "doctor",
    ] {
        let (code, _, error) = distlock(&app, args);
        assert!(
            code != 0 && error.contains("row-level security"),
            "{args}: {error}"
        );
    }

    server.psql("CREATE POLICY everything ON distlock_lock TO app USING (true)");
    assert_eq!(distlock(&app, "run other -- true").0, 0);
    let (code, _, warning) = distlock(&app, "inspect k");
    assert!(
        code == 0 && warning.contains("row-level security"),
        "{warning}"
    );
    let (_, report, _) = distlock(&app, "doctor");
    let warns = |line: &str| line.starts_with("WARNING") && line.contains("row-level security");
    assert!(report.lines().any(warns), "{report}");
}

#[test]
fn locks_work_without_access_to_other_tenants_catalogs() {
    let server = PostgresServer::start();
    assert_eq!(distlock(&server.url(), "run k -- true").0, 0);
    server.psql(
        "CREATE ROLE app LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO app;
         REVOKE SELECT ON pg_namespace, pg_db_role_setting FROM PUBLIC",
    );
    let (code, _, log) = distlock(&server.url_of("app", "postgres"), "run k -- true");
    assert_eq!((code, &*log), (0, ""));
}
