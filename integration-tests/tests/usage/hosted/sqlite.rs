use sqlx::{AssertSqlSafe, Connection, SqliteConnection};

use super::is_refused;

#[tokio::test]
async fn a_table_that_was_copied_without_its_key_is_refused() {
    for table in ["locks", "waiters", "limits"] {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite://{}/locks.db", directory.path().display());
        let client = distlock::connect(&url).await.unwrap();
        client.set_limit("k", Some(1)).await.unwrap();
        client.shutdown().await;
        let copy = format!(
            "CREATE TABLE copy AS SELECT * FROM {table}; DROP TABLE {table}; CREATE TABLE {table} AS SELECT * FROM copy"
        );
        let mut tool = SqliteConnection::connect(&url).await.unwrap();
        sqlx::raw_sql(AssertSqlSafe(copy))
            .execute(&mut tool)
            .await
            .unwrap();
        is_refused(&url, &format!("{table} has no unique key")).await;
    }
}
