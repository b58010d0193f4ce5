//! Saves one lock's data on the servers, and restores it, as a crash or a failover that loses the latest commits would.

use integration_tests::{deployment::Servers, servers::redis::RedisServer};
use lock_core::LockKey;
use redis::Connection;

/// The commands that restore a lock.
pub(super) enum Snapshot {
    /// For each of the lock's keys: its name, the value from `DUMP`, and its TTL.
    Redis(Vec<(String, Option<Vec<u8>>, i64)>),
    Sql(String),
}

const REDIS_KEYS: [&str; 7] = [
    "claim", "queue", "waiters", "token", "members", "leases", "limit",
];

const POSTGRES_TABLES: [&str; 3] = ["distlock_lock", "distlock_queue", "distlock_limit"];

/// Each table with its columns. A row gets its former version back.
const MYSQL_TABLES: [(&str, &str); 2] = [
    (
        "distlock_lock",
        "name version token since expires permit_limit holder state",
    ),
    (
        "distlock_waiter",
        "name id mode place since alive_until asker",
    ),
];

impl Snapshot {
    pub(super) async fn take(servers: &Servers, key: &LockKey) -> Self {
        match servers {
            Servers::Postgres(server) => {
                let mut statements = String::new();
                for table in POSTGRES_TABLES {
                    let rows = format!("{table} t WHERE key = '{key}'");
                    let json = format!("SELECT coalesce(json_agg(t), '[]')::text FROM {rows}");
                    let json: String = server.value(&json).await;
                    statements += &format!(
                        "DELETE FROM {rows}; INSERT INTO {table} OVERRIDING SYSTEM VALUE \
                         SELECT * FROM json_populate_recordset(NULL::{table}, $j${json}$j$);"
                    );
                }
                // No write finds the lock without its row. Waiting for a second table could deadlock, so the exception handler
                // releases the first.
                Self::Sql(format!(
                    "BEGIN; DO $$ BEGIN LOOP BEGIN
                        LOCK distlock_lock IN EXCLUSIVE MODE;
                        LOCK distlock_queue, distlock_limit IN EXCLUSIVE MODE NOWAIT;
                        RETURN;
                    EXCEPTION WHEN lock_not_available THEN PERFORM pg_sleep(0.002);
                    END; END LOOP; END $$; {statements} COMMIT"
                ))
            }
            Servers::Mysql(server) => {
                let mut statements = String::new();
                for (table, columns) in MYSQL_TABLES {
                    let rows = format!("test.{table} WHERE name = '{key}'");
                    let literal =
                        |column| format!("CONCAT('UNHEX(\\'', HEX(CONCAT({column})), '\\')')");
                    let values = Vec::from_iter(columns.split(' ').map(literal)).join(", ");
                    statements += &format!("DELETE FROM {rows};");
                    let select =
                        format!("SELECT CAST(CONCAT_WS(',', {values}) AS CHAR) FROM {rows}");
                    for row in server.sql(&select).await {
                        statements += &format!("INSERT INTO test.{table} VALUES ({row});");
                    }
                }
                Self::Sql(format!(
                    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; BEGIN; {statements} COMMIT"
                ))
            }
            _ => {
                let mut redis = connect(servers);
                let mut read = redis::pipe();
                let names = REDIS_KEYS.map(|part| format!("distlock:{{{key}}}:{part}"));
                for name in &names {
                    read.atomic().cmd("DUMP").arg(name).cmd("PTTL").arg(name);
                }
                let values: Vec<(Option<Vec<u8>>, i64)> = read.query(&mut redis).unwrap();
                let keys = names.into_iter().zip(values);
                Self::Redis(
                    keys.map(|(name, (value, ttl))| (name, value, ttl))
                        .collect(),
                )
            }
        }
    }

    pub(super) async fn restore(&self, servers: &Servers) {
        match (self, servers) {
            (Self::Sql(statements), Servers::Postgres(server)) => {
                drop(server.sql(statements).await)
            }
            (Self::Sql(statements), Servers::Mysql(server)) => drop(server.sql(statements).await),
            (Self::Redis(keys), _) => {
                let mut write = redis::pipe();
                for (name, value, ttl) in keys {
                    write.atomic().del(name);
                    if let Some(value) = value {
                        let ttl = if *ttl == -1 { 0 } else { (*ttl).max(1) };
                        write.cmd("RESTORE").arg(name).arg(ttl).arg(value);
                    }
                }
                write.exec(&mut connect(servers)).unwrap();
            }
            _ => unreachable!("the snapshot is of these servers"),
        }
    }
}

/// On Redlock, the server that keeps the queue loses its data.
fn connect(servers: &Servers) -> Connection {
    let server: &RedisServer = match servers {
        Servers::Redis(server) | Servers::Redlock([server, ..]) => server,
        _ => unreachable!("this store cannot lose commits"),
    };
    redis::Client::open(server.url())
        .unwrap()
        .get_connection()
        .unwrap()
}
