//! Checks that a script's notification reaches a subscriber.
//!
//! Some services accept `PUBLISH` only outside of scripts, or only for the slot of the script's keys. Others deliver
//! messages in a form that the driver ignores.

use std::{sync::Arc, time::Duration};

use lock_core::{StoreError, backend::timeout};
use redis::Value;
use tokio::sync::Notify;

use crate::connection::server::{Link, Server};

/// Replies with the error of `PUBLISH`, or with 1.
const SCRIPT: &str = "local sent = redis.pcall('PUBLISH', ARGV[1], '') return type(sent) == 'table' and sent.err or 1";

/// How much later than the script's reply its message may arrive, on the same connection.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Like [`Server::subscribe`], but fails if notifications do not arrive.
pub(crate) async fn subscribe(
    server: &Server,
    prefix: &str,
    channel: &str,
    on_message: impl Fn(Option<&[u8]>) + Send + Sync + 'static,
) -> Result<Link, StoreError> {
    let arrived = Arc::new(Notify::new());
    let arrival = arrived.clone();
    let on_message = move |message: Option<&[u8]>| match message {
        Some([]) => arrival.notify_one(),
        _ => on_message(message),
    };
    let key = format!("{prefix}:{{examine}}:claim");
    let probe = redis::cmd("EVAL")
        .arg(SCRIPT)
        .arg(1)
        .arg(key)
        .arg(channel)
        .take();
    let (link, reply) = server.subscribe(channel, on_message, Some(&probe)).await?;
    let reason = match reply {
        Some(Value::BulkString(error)) => {
            format!(
                "scripts cannot publish: {}",
                String::from_utf8_lossy(&error)
            )
        }
        Some(Value::Int(_)) if timeout(MAX_DELAY, arrived.notified()).await.is_err() => {
            "published messages do not arrive".to_owned()
        }
        // A script that did not run, as on another node of a cluster, proves nothing.
        _ => return Ok(link),
    };
    Err(StoreError::permanent(reason))
}
