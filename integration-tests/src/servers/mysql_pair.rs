//! A MariaDB or MySQL primary with a semisynchronous replica, behind one address.

use std::{
    fs, mem,
    path::Path,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    thread,
};

use sqlx::{AssertSqlSafe, Connection, Row};
use tokio::runtime::{Builder, Runtime};

use super::{mysql::MySqlServer, until};
use crate::proxy::Proxy;

/// Two servers with the settings of `docs/stores/mysql.md`. Its methods block, inside or outside a runtime.
#[derive(Debug)]
pub struct MySqlPair {
    /// Accepts writes.
    pub primary: MySqlServer,
    /// Acknowledges every commit, and can take over.
    pub replica: MySqlServer,
    /// Stands in for a virtual IP address that points to the primary.
    proxy: Proxy,
    runtime: BackgroundRuntime,
}

impl MySqlPair {
    /// Starts both servers.
    ///
    /// # Panics
    ///
    /// When a server does not start.
    pub fn start() -> Self {
        let runtime = BackgroundRuntime::new();
        let primary = with_options(Role::Primary, MySqlServer::with);
        let replica = with_options(Role::Replica, |options| primary.snapshot(options));
        let proxy = runtime.block_on(Proxy::start(primary.address()));
        let pair = Self {
            primary,
            replica,
            proxy: proxy.expect("the proxy starts"),
            runtime,
        };
        pair.follow();
        pair
    }

    /// The address that leads to the primary, as `HOST:PORT`.
    pub fn address(&self) -> String {
        self.proxy.address().to_string()
    }

    /// The URL of the database `test` on the current primary.
    pub fn url(&self) -> String {
        format!("mysql://admin@{}/test", self.address())
    }

    /// Runs statements on the primary. MariaDB's names for the roles are translated for MySQL.
    pub fn on_primary(&self, statements: &str) -> Vec<String> {
        self.runtime
            .block_on(self.primary.sql(&dialect(statements)))
    }

    /// Like [`MySqlPair::on_primary`], on the replica.
    pub fn on_replica(&self, statements: &str) -> Vec<String> {
        self.runtime
            .block_on(self.replica.sql(&dialect(statements)))
    }

    /// Stops the replica from receiving changes, so that commits wait.
    pub fn cut_off_replica(&self) {
        self.on_replica("STOP REPLICA IO_THREAD");
    }

    /// Swaps the roles once the replica has applied its relay log. The new primary commits without acknowledgments
    /// until [`MySqlPair::rebuild_replica`]. Connections to the former primary stay open.
    pub fn promote(&mut self) {
        self.cut_off_replica();
        let catch_up = if MySqlServer::is_mariadb() {
            let status = value(&self.replica, "SHOW REPLICA STATUS", "Gtid_IO_Pos");
            let received = self.runtime.block_on(status);
            format!("SELECT MASTER_GTID_WAIT('{received}', 60)")
        } else {
            "SELECT WAIT_FOR_EXECUTED_GTID_SET(RECEIVED_TRANSACTION_SET, 60) \
             FROM performance_schema.replication_connection_status"
                .to_owned()
        };
        let caught_up = self.runtime.block_on(self.replica.sql(&catch_up));
        assert_eq!(caught_up, ["0"], "the replica applies its relay log");
        self.on_replica("STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF");
        mem::swap(&mut self.primary, &mut self.replica);
        self.primary.options = options(Role::Primary);
        self.proxy.retarget(self.primary.address());
    }

    /// Replaces the replica with a snapshot of the primary. A former primary may have changes that no replica got.
    pub fn rebuild_replica(&mut self) {
        self.replica.kill();
        self.replica = with_options(Role::Replica, |options| self.primary.snapshot(options));
        self.follow();
    }

    fn follow(&self) {
        let port = self.primary.port();
        let source = format!(
            "MASTER_HOST='127.0.0.1', MASTER_PORT={port}, MASTER_USER='admin', MASTER_CONNECT_RETRY=1"
        );
        self.on_replica(&if MySqlServer::is_mariadb() {
            format!(
                "SET GLOBAL gtid_slave_pos = @@gtid_binlog_pos; CHANGE MASTER TO {source}, MASTER_USE_GTID=slave_pos"
            )
        } else {
            // MySQL 9 gives up after ten attempts (`mysqld --verbose --help`), and a restart can take longer.
            format!(
                "CHANGE REPLICATION SOURCE TO {source}, MASTER_AUTO_POSITION=1, MASTER_RETRY_COUNT=86400"
            )
        });
        self.on_primary("SET GLOBAL rpl_semi_sync_master_enabled = ON");
        self.on_replica("START REPLICA");
        self.wait_for_replica();
    }

    /// Starts the primary after a crash, and waits for the replica.
    ///
    /// A kill can leave a partial event in the binary log. MariaDB keeps it, and cannot send a replica the events
    /// after it (error 1236), so the replica is rebuilt as an operator would.
    pub fn restart_primary(&mut self) {
        self.primary.launch();
        let directory = self.on_primary("SELECT @@datadir").remove(0);
        // Each start begins a new file.
        let files = self.on_primary("SHOW BINARY LOGS");
        let crashed = fs::read(Path::new(&directory).join(&files[files.len() - 2]));
        if has_only_whole_events(&crashed.expect("the binary log")) {
            return self.wait_for_replica();
        }
        // Unblock the commits that wait for an acknowledgment, so that the snapshot includes them.
        self.on_primary("SET GLOBAL rpl_semi_sync_master_enabled = OFF");
        self.rebuild_replica();
    }

    /// Waits until the replica is connected and acknowledges commits.
    pub fn wait_for_replica(&self) {
        let status = |name: &str| {
            let show = dialect(&format!("SHOW STATUS LIKE 'Rpl_semi_sync_master_{name}'"));
            self.runtime.block_on(value(&self.primary, &show, "Value"))
        };
        until("the replica is semisynchronous", || {
            status("clients") != "0" && status("status") == "ON"
        });
    }
}

impl Drop for MySqlPair {
    /// Prints the error logs of a failed test before they are deleted. Only they show why replication stopped.
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("primary:\n{}", self.primary.log_tail());
            eprintln!("replica:\n{}", self.replica.log_tail());
        }
    }
}

/// Events follow a magic number of four bytes. Each has its length at offset 9 of its header.
/// <https://mariadb.com/kb/en/2-binlog-event-header/>
fn has_only_whole_events(log: &[u8]) -> bool {
    let mut at = 4;
    while let Some(&[a, b, c, d]) = log.get(at + 9..at + 13) {
        at += u32::from_le_bytes([a, b, c, d]).max(1) as usize;
    }
    at == log.len()
}

#[derive(Clone, Copy)]
enum Role {
    Primary,
    Replica,
}

fn with_options(role: Role, start: impl FnOnce(&[&str]) -> MySqlServer) -> MySqlServer {
    start(&Vec::from_iter(options(role).iter().map(String::as_str)))
}

fn options(role: Role) -> Vec<String> {
    static NEXT_ID: AtomicU32 = AtomicU32::new(1);
    let id = NEXT_ID.fetch_add(1, Relaxed);
    let common = "--log-bin=bin --sync-binlog=1 --binlog-format=ROW --rpl-semi-sync-master-wait-point=AFTER_SYNC \
        --rpl-semi-sync-master-timeout=4294967295 --slave-net-timeout=5";
    let product_options = if MySqlServer::is_mariadb() {
        "--log-slave-updates"
    } else {
        "--plugin-load=semisync_source.so;semisync_replica.so --gtid-mode=ON --enforce-gtid-consistency"
    };
    let role_options = match role {
        Role::Primary => "--rpl-semi-sync-master-enabled=ON",
        Role::Replica => "--rpl-semi-sync-slave-enabled=ON --read-only",
    };
    let all = dialect(&format!(
        "--server-id={id} {product_options} {common} {role_options}"
    ));
    all.split(' ').map(String::from).collect()
}

/// Translates MariaDB's names for the two roles if the server is MySQL.
fn dialect(text: &str) -> String {
    if MySqlServer::is_mariadb() {
        return text.to_owned();
    }
    text.replace("master", "source")
        .replace("MASTER", "SOURCE")
        .replace("slave", "replica")
}

/// One column of the first row that a statement returns.
async fn value(server: &MySqlServer, statement: &str, column: &str) -> String {
    let mut admin = server.admin().await;
    let row = sqlx::raw_sql(AssertSqlSafe(statement)).fetch_one(&mut admin);
    let row = row.await.expect(statement);
    admin.close().await.expect("the connection closes");
    row.get_unchecked(column)
}

/// A runtime that can be used and dropped within another one.
#[derive(Debug)]
struct BackgroundRuntime(Option<Runtime>);

impl BackgroundRuntime {
    fn new() -> Self {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build();
        Self(Some(runtime.expect("a runtime")))
    }

    fn block_on<T: Send>(&self, job: impl Future<Output = T> + Send) -> T {
        let runtime = self.0.as_ref().expect("only `drop` takes the runtime");
        let done = thread::scope(|scope| scope.spawn(|| runtime.block_on(job)).join());
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
