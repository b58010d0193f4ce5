//! A Postgres primary with a standby.

use std::time::Duration;

use tokio::time::sleep;

use super::{postgres::PostgresServer, until};

/// A primary and its streaming standby.
#[derive(Debug)]
pub struct PostgresPair {
    /// The server that accepts writes.
    pub primary: PostgresServer,
    /// The server that replicates the primary.
    pub standby: PostgresServer,
}

impl PostgresPair {
    /// Starts both servers, with asynchronous replication.
    ///
    /// # Panics
    ///
    /// When a server does not start.
    pub fn start() -> Self {
        Self::with(&["max_connections=300"])
    }

    /// Like [`PostgresPair::start`], with these settings for both servers.
    pub fn with(settings: &[&str]) -> Self {
        let primary = PostgresServer::with(settings);
        let standby = primary.standby();
        Self { primary, standby }
    }

    /// Makes commits wait for the standby.
    ///
    /// # Panics
    ///
    /// When the standby does not become synchronous in time.
    pub async fn synchronize(&self) {
        self.make_synchronous();
    }

    /// Like [`PostgresPair::synchronize`], outside a runtime.
    pub fn make_synchronous(&self) {
        self.primary.set_synchronous_standbys("*");
        until("the standby is synchronous", || {
            self.primary
                .psql("SELECT sync_state FROM pg_stat_replication")
                == "sync"
        });
    }

    /// The URL with both servers. They are sorted by port, so a failover does not change the URL.
    pub fn url(&self) -> String {
        let mut ports = [self.primary.port(), self.standby.port()];
        ports.sort_unstable();
        let [first, second] = ports;
        format!("postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres")
    }

    /// Promotes the standby. The former primary keeps running for `meanwhile`, and is then rebuilt as a synchronous
    /// standby.
    ///
    /// # Panics
    ///
    /// When the promotion fails, or the new standby does not start.
    pub async fn fail_over(&mut self, meanwhile: Duration) {
        tokio::task::block_in_place(|| self.standby.promote());
        sleep(meanwhile).await;
        self.primary.kill();
        let port = self.primary.port();
        let follower = tokio::task::block_in_place(|| self.standby.standby_at(port));
        self.primary = std::mem::replace(&mut self.standby, follower);
        self.synchronize().await;
    }
}
