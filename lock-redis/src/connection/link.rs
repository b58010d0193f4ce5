//! Sending a command over a connection.

use lock_core::backend::connection::{Liveness, NextRequest};
use redis::{Cmd, RedisError, Value};
use tokio::select;

use crate::connection::{
    sentinel::Sentinels,
    server::{Link, Server},
};

impl Link {
    pub(crate) fn is_at_latest(&self, sentinels: &Sentinels) -> bool {
        let master = self.master.as_ref();
        master.is_some_and(|master| sentinels.is_latest(master))
    }

    /// Whether the connection can carry the next command; an idle one is checked first.
    pub(crate) async fn is_alive(&self, next: NextRequest) -> bool {
        let ping = || {
            let mut connection = self.connection.clone();
            // Unlike PING, the ACL rule in the manual allows TIME.
            let time = redis::cmd("TIME");
            Box::pin(async move { connection.send_packed_command(&time).await.is_ok() }) as _
        };
        self.idle.run(next, ping).await == Liveness::Alive
    }

    /// Sends a command, and waits until `acks` replicas have acknowledged it. Returns how many have.
    /// Fails as soon as another server becomes master.
    pub(crate) async fn send(
        &mut self,
        command: &Cmd,
        acks: u32,
        server: &Server,
    ) -> Result<(Value, u32), RedisError> {
        if self.master.is_none() && acks == 0 {
            return Ok((self.connection.send_packed_command(command).await?, 0));
        }
        let sent = Box::pin(async {
            if acks == 0 {
                return Ok((self.connection.send_packed_command(command).await?, 0));
            }
            let limit = server.operation_timeout() / 2;
            self.acks
                .send(&mut self.connection, command, acks, limit)
                .await
        });
        select! {
            answer = sent => answer,
            () = server.replaced(self.master.as_ref()) => {
                Err(std::io::Error::other("another server is master now").into())
            }
        }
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
