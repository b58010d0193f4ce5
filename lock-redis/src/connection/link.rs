//! Sending a command over a connection.

use lock_core::backend::Boxed;
use redis::{Cmd, RedisError, Value};
use tokio::select;

use crate::connection::{
    sentinel::Sentinels,
    server::{Link, Server},
};

impl Link {
    pub(crate) fn uses_current_master(&self, sentinels: &Sentinels) -> bool {
        let master = self.master.as_ref();
        master.is_some_and(|master| sentinels.is_latest(master))
    }

    /// Returns whether the server answers, and is still the master.
    pub(crate) fn ping(&self, server: &Server) -> Boxed<bool> {
        let (mut connection, master) = (self.connection.clone(), self.master.clone());
        let server = server.clone();
        Box::pin(async move {
            // The manual's ACL rule allows TIME, but not PING.
            let time = redis::cmd("TIME");
            select! {
                answer = connection.send_packed_command(&time) => answer.is_ok(),
                () = server.replaced(master.as_ref()) => false,
            }
        })
    }

    /// Sends a command, and waits until `acks` replicas have acknowledged it. Returns how many have.
    /// Fails as soon as another server becomes master.
    pub(crate) async fn send(
        &self,
        command: &Cmd,
        acks: u32,
        server: &Server,
    ) -> Result<(Value, u32), RedisError> {
        let mut connection = self.connection.clone();
        if self.master.is_none() && acks == 0 {
            return Ok((connection.send_packed_command(command).await?, 0));
        }
        // Boxed, so that the future of a request to a single server stays small.
        Box::pin(async {
            let sent = async {
                if acks == 0 {
                    return Ok((connection.send_packed_command(command).await?, 0));
                }
                let limit = server.operation_timeout() / 2;
                self.acks.send(&mut connection, command, acks, limit).await
            };
            select! {
                answer = sent => answer,
                () = server.replaced(self.master.as_ref()) => {
                    Err(std::io::Error::other("another server is master now").into())
                }
            }
        })
        .await
    }

    /// Sends a command to a node to which the slot is being moved. The connection must not be shared, since ASKING
    /// applies to the next command.
    pub(crate) async fn ask(
        &mut self,
        command: &Cmd,
        acks: u32,
        server: &Server,
    ) -> Result<(Value, u32), RedisError> {
        let asking = redis::cmd("ASKING");
        self.connection.send_packed_command(&asking).await?;
        self.send(command, acks, server).await
    }
}
