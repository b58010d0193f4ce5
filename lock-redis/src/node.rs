//! A handle to one server, which may be a node of a cluster or a voter of a Redlock.

use crate::{
    builder::Options,
    connection::{Connection, server::Server},
    error::Failure,
    health,
    ops::{
        batch::Format,
        batcher::{Batcher, Commands},
        scripts::Scripts,
    },
    wait::{subscription::Wakeup, waiters::Waiters},
};
use lock_core::{Busy, Capabilities, Claim, Finding, HoldId, StoreError, Ttl};
use std::sync::{Arc, atomic::AtomicBool};

/// The locks of one server, which may be a node of a cluster.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) batcher: Arc<Batcher>,
    pub(crate) wakeup: Wakeup,
    pub(crate) waiters: Waiters,
    /// Whether any handle of the store has ever shared a lock.
    pub(crate) shares: Arc<AtomicBool>,
    pub(crate) options: Arc<Options>,
    pub(crate) capabilities: Arc<Capabilities>,
}

impl Node {
    /// Connects to a server, and examines its settings.
    pub(crate) async fn open(
        server: Server,
        options: Arc<Options>,
        waiters: Waiters,
    ) -> Result<Self, StoreError> {
        let connection = Connection::new(server);
        connection.ready().await?;
        let (examined, acks, can_notify) = tokio::join!(
            health::examine(&connection),
            health::check_acks(&connection),
            health::can_notify(&connection, &options.prefix)
        );
        let ((mut capabilities, is_single), can_notify) = (examined?, can_notify?);
        acks?;
        if let Some(voter) = connection.server().voter() {
            capabilities.max_ttl = Ttl::new(voter.max_ttl).unwrap_or(Ttl::MAX);
            capabilities.max_ttl_setting = Some("`redis.max_ttl`");
        }
        let scripts = Arc::new(Scripts::new(
            options.settings.claim_window,
            options.settings.token_retention,
        ));
        let may_batch = Arc::new(AtomicBool::new(is_single));
        let format = Format {
            prefix: options.prefix.clone(),
            can_notify,
        };
        let batcher = Batcher::new(Commands {
            connection,
            scripts,
            format,
            may_batch,
        });
        Ok(Self::assemble(
            batcher,
            waiters,
            Arc::default(),
            options,
            Arc::new(capabilities),
        ))
    }

    fn assemble(
        batcher: Batcher,
        waiters: Waiters,
        shares: Arc<AtomicBool>,
        options: Arc<Options>,
        capabilities: Arc<Capabilities>,
    ) -> Self {
        // All databases of a server share the channels, so the name contains the database.
        let channel_prefix = format!(
            "{}:wake:{}:{}",
            options.prefix,
            batcher.connection.server().database(),
            HoldId::random()
        );
        let wakeup = Wakeup::new(
            &batcher.connection,
            options.prefix.clone(),
            channel_prefix,
            options.settings.claim_window,
            waiters.clone(),
        );
        Self {
            batcher: Arc::new(batcher),
            wakeup,
            waiters,
            shares,
            options,
            capabilities,
        }
    }

    /// Creates a handle for `server`, which must have the same settings as this one. Both handles share their waiters.
    /// The new handle connects lazily, on the runtime that first uses it.
    pub(crate) fn for_server(&self, server: Server) -> Self {
        let batcher = Batcher::new(Commands {
            connection: Connection::new(server),
            scripts: self.batcher.scripts.clone(),
            format: self.batcher.format.clone(),
            may_batch: self.batcher.may_batch.clone(),
        });
        Self::assemble(
            batcher,
            self.waiters.clone(),
            self.shares.clone(),
            self.options.clone(),
            self.capabilities.clone(),
        )
    }

    pub(crate) fn server(&self) -> &Server {
        self.batcher.connection.server()
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// Notifies all waiters, including those on the other nodes of a cluster.
    pub(crate) fn notify_waiters(&self) {
        self.waiters.notify_all();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.batcher.connection.is_closed()
    }

    pub(crate) fn granted_ttl(&self, ttl: Ttl) -> Ttl {
        ttl.max(self.capabilities.min_ttl)
    }

    pub(crate) async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.wakeup.wait(claim, busy).await;
    }

    pub(crate) async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        if self.batcher.connection.is_closed() {
            return Err(StoreError::closed());
        }
        let mut findings = health::findings(&self.batcher.connection, &self.options.prefix).await?;
        if let Err(error) = self.server().check_uptime() {
            let meaning = "until then, it does not count toward a majority";
            findings.push(Finding::warning("restart", error.to_string(), meaning));
        }
        Ok(findings)
    }

    pub(crate) async fn server_changed(&self) {
        self.batcher.connection.server_changed().await;
    }

    pub(crate) fn close(&self) {
        self.batcher.connection.close();
        self.wakeup.close();
    }

    /// Fails if this Redlock server cannot vote yet, so that it neither grants a lock nor keeps the queue.
    pub(crate) async fn check_vote(&self) -> Result<(), Failure> {
        let server = self.server();
        if server.voter().is_none() {
            return Ok(());
        }
        let ready = Box::pin(self.batcher.connection.ready());
        ready.await.map_err(Failure::broken)?;
        Box::pin(self.recheck_uptime()).await
    }

    /// Like [`Server::check_uptime`], but rereads the marker in case another client has just marked the deployment as
    /// new.
    pub(crate) async fn recheck_uptime(&self) -> Result<(), Failure> {
        let server = self.server();
        if server.check_uptime().is_err()
            && server.eligibility().is_some_and(|it| it.has_new_data())
        {
            self.reread_marker().await?;
        }
        Ok(server.check_uptime()?)
    }

    pub(crate) async fn reread_marker(&self) -> Result<(), Failure> {
        let server = self.server();
        if let Some(voter) = server.voter() {
            let changes = server.changes();
            let marker = self.batcher.connection.call(&voter.read_marker()).await?;
            server.update_eligibility(changes, |eligibility| eligibility.update(&marker));
        }
        Ok(())
    }
}
