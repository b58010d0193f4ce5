//! A Postgres primary with a standby.

use std::time::Duration;

use tokio::time::sleep;

use super::{postgres::PostgresServer, until};

/// Two servers, one of which is the primary.
#[derive(Debug)]
pub struct PostgresPair {
    /// Commits are made here.
    pub primary: PostgresServer,
    /// It can take over.
    pub standby: PostgresServer,
}

impl PostgresPair {
    /// Starts both; the standby follows asynchronously.
    ///
    /// # Panics
    ///
    /// When they do not come up.
    pub fn start() -> Self {
        Self::with(&["max_connections=300"])
    }

    /// As [`PostgresPair::start`], with these settings for both servers.
    pub fn with(settings: &[&str]) -> Self {
        let primary = PostgresServer::with(settings);
        let standby = primary.standby();
        Self { primary, standby }
    }

    /// From now on the primary answers a commit when the standby has it.
    ///
    /// # Panics
    ///
    /// When the standby does not follow.
    pub async fn synchronise(&self) {
        self.make_synchronous();
    }

    /// As [`PostgresPair::synchronise`], outside a runtime.
    pub fn make_synchronous(&self) {
        self.primary.configure("synchronous_standby_names", "*");
        until("the standby is synchronous", || {
            self.primary
                .psql("SELECT sync_state FROM pg_stat_replication")
                == "sync"
        });
    }

    /// The URL with both, in the order of their ports, which stay.
    pub fn url(&self) -> String {
        let mut ports = [self.primary.port(), self.standby.port()];
        ports.sort_unstable();
        let [first, second] = ports;
        format!("postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres")
    }

    /// Promotes the standby. The former primary runs on for a while, and comes back as a synchronous
    /// standby.
    ///
    /// # Panics
    ///
    /// When one of them does not come up.
    pub async fn fail_over(&mut self, meanwhile: Duration) {
        tokio::task::block_in_place(|| self.standby.promote());
        sleep(meanwhile).await;
        self.primary.kill();
        let port = self.primary.port();
        let follower = tokio::task::block_in_place(|| self.standby.standby_at(port));
        self.primary = std::mem::replace(&mut self.standby, follower);
        self.synchronise().await;
    }
}
