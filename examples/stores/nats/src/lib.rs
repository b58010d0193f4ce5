//! Locks in a key-value bucket of NATS JetStream. `README.md` has the setup and the permissions.

mod setup;

use std::{
    error::Error,
    iter,
    time::{Duration, SystemTime},
};

use async_nats::{
    ConnectOptions, ServerAddr,
    jetstream::{self, ErrorCode, kv, stream::LastRawMessageErrorKind},
};
use distlock::{
    LockKey, StoreError,
    records::{RecordStore, Snapshot},
    store::{Capabilities, async_trait},
};
use futures_util::{TryStreamExt, future::try_join};

type Result<T> = std::result::Result<T, StoreError>;

/// The subject that returns the account's statistics.
const STATISTICS: &str = "$SYS.REQ.ACCOUNT.PING.STATZ";

/// A connection to one bucket.
pub struct Bucket {
    servers: Vec<ServerAddr>,
    options: ConnectOptions,
    client: async_nats::Client,
    kv: kv::Store,
    capabilities: Capabilities,
}

impl Bucket {
    /// Reads from the stream's leader. `kv::Store::entry` may read from a stale replica.
    async fn record(&self, key: &LockKey) -> Result<Option<(Vec<u8>, u64)>> {
        let subject = format!("{}{}", self.kv.prefix, name_of(key));
        match self
            .kv
            .stream
            .get_last_raw_message_by_subject(&subject)
            .await
        {
            Ok(message) => Ok(Some((message.payload.into(), message.sequence))),
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    /// JetStream's replies lack the current time, but the account's statistics have it.
    async fn time(&self) -> Result<SystemTime> {
        let reply = self.client.request(STATISTICS, "{}".into()).await;
        let reply: serde_json::Value =
            serde_json::from_slice(&reply.map_err(failed)?.payload).map_err(failed)?;
        humantime::parse_rfc3339(reply["server"]["time"].as_str().unwrap_or_default())
            .map_err(failed)
    }
}

#[async_trait]
impl RecordStore for Bucket {
    type Version = u64;

    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    // Any server of a cluster may report the time, so their clocks must agree this closely.
    fn clock_error(&self) -> Duration {
        Duration::from_millis(100)
    }

    async fn read(&self, key: &LockKey) -> Result<Snapshot<u64>> {
        let (record, time) = try_join(self.record(key), self.time()).await?;
        Ok(Snapshot::new(record, time))
    }

    async fn replace(
        &self,
        key: &LockKey,
        expected: Option<&u64>,
        record: Vec<u8>,
    ) -> Result<bool> {
        // Revision 0 means that the key must not exist.
        let revision = expected.copied().unwrap_or(0);
        match self.kv.update(name_of(key), record.into(), revision).await {
            Ok(_) => Ok(true),
            Err(error) if is_conflict(&error) => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    async fn keys(&self, _prefix: &str) -> Result<Vec<LockKey>> {
        let subjects = self
            .kv
            .stream
            .info_with_subjects(">")
            .await
            .map_err(failed)?;
        let subjects: Vec<_> = subjects.try_collect().await.map_err(failed)?;
        Ok(subjects.iter().filter_map(|(it, _)| key_of(it)).collect())
    }

    async fn dedicated(&self) -> Result<Self> {
        Self::connect(&self.servers, self.options.clone(), &self.kv.name).await
    }
}

/// A replicated bucket rejects a write with another code while a concurrent one is in flight. async-nats 0.53 reports
/// that as `Other` (`next_with_timeout` in its `jetstream/context.rs`).
fn is_conflict(error: &kv::UpdateError) -> bool {
    let sources = iter::successors(error.source(), |it| (*it).source());
    let mut replies = sources.filter_map(|it| it.downcast_ref::<jetstream::Error>());
    error.kind() == kv::UpdateErrorKind::WrongLastRevision
        || replies.any(|it| it.error_code() == ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT)
}

/// A lock's key can be any string, but NATS allows only a few characters.
fn name_of(key: &LockKey) -> String {
    hex::encode(key.as_str())
}

fn key_of(subject: &str) -> Option<LockKey> {
    let bytes = hex::decode(subject.rsplit('.').next()?).ok()?;
    LockKey::new(String::from_utf8(bytes).ok()?).ok()
}

fn failed(error: impl Error + Send + Sync + 'static) -> StoreError {
    StoreError::transient("a request to NATS failed").with_source(error)
}

#[cfg(test)]
mod tests {
    use async_nats::jetstream::context::{PublishError, PublishErrorKind};

    use super::*;

    #[test]
    fn is_conflict_recognizes_a_write_in_flight() {
        for (code, expected) in [(10164, true), (10077, false)] {
            let reply = serde_json::json!({ "code": 400, "err_code": code });
            let reply: jetstream::Error = serde_json::from_value(reply).unwrap();
            let error = PublishError::with_source(PublishErrorKind::Other, reply);
            assert_eq!(is_conflict(&error.into()), expected, "{code}");
        }
    }
}
