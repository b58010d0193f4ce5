//! An external `RecordStore`, and the format of its records.

use std::{
    collections::HashMap,
    num::NonZeroU32,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use distlock::{
    LockClient, LockKey, Mode, OwnerId,
    error_types::StoreError,
    inspection::{Asker, Page},
    records::{RecordLock, RecordStore, Snapshot},
    store::{
        Capabilities, Claim, DistributedLock, Durability, HoldId, TokenSource, Ttl, async_trait,
    },
};
use serde_json::Value;

/// The record that commit f64f179 wrote at each step of [`apply`], one per line. Never regenerate this file.
const RECORDS: &str = include_str!("records.jsonl");
const STEPS: usize = 13;

#[tokio::test]
async fn record_lock_serves_a_client_from_an_external_record_store() {
    let table = Table::before_step(0);
    let store: Arc<RecordLock<Table>> = Arc::new(RecordLock::new(table.clone()));
    let client = LockClient::new(store.clone());
    let guard = client.lock("k").await.unwrap();
    assert!(client.try_acquire("k").await.is_err());
    guard.renew(guard.ttl()).await.unwrap();
    assert_eq!(
        store.list("", Page::default()).await.unwrap().locks.len(),
        1
    );
    guard.release().await.unwrap();

    let Snapshot { record, time, .. } = table.read(&key()).await.unwrap();
    let _: (Option<(Vec<u8>, Version)>, SystemTime) = (record, time);
}

#[tokio::test]
async fn inspect_group_reads_a_released_record() {
    let store = RecordLock::new(Table::before_step(9));
    let group = store.inspect_group(&key()).await.unwrap();
    let members = group
        .members
        .iter()
        .map(|it| (it.owner, it.asker.clone(), it.mode));
    let waiters = group
        .waiters
        .iter()
        .map(|it| (it.waiter.owner, it.waiter.asker.clone(), it.mode));
    let expected = |owner, mode| (OwnerId::from_u128(owner), claim(owner, 0).asker, mode);
    assert_eq!(
        Vec::from_iter(members),
        [expected(0xa, Mode::READ), expected(0xb, Mode::READ)]
    );
    assert_eq!(
        Vec::from_iter(waiters),
        [expected(0xc, Mode::Exclusive), expected(0xd, PERMITS)]
    );
    assert_eq!(group.limit, NonZeroU32::new(7));
}

/// Each step starts from a released record, so a field that is misread or dropped changes the result.
#[tokio::test]
async fn record_lock_writes_the_same_records_as_the_release() {
    assert_eq!(RECORDS.lines().count(), STEPS);
    for (step, released) in RECORDS.lines().enumerate() {
        let table = Table::before_step(step);
        apply(step, &RecordLock::new(table.clone())).await.unwrap();
        let (written, _) = table.read(&key()).await.unwrap().record.unwrap();
        assert_eq!(
            without_write_id(&written),
            without_write_id(released.as_bytes()),
            "step {step}"
        );
    }
}

const PERMITS: Mode = Mode::shared(NonZeroU32::new(2).unwrap(), NonZeroU32::new(5).unwrap());

/// Applies one step of a history that uses every field of a record.
async fn apply(step: usize, store: &dyn DistributedLock) -> Result<(), StoreError> {
    match step {
        0 => _ = store.try_acquire(&claim(0xa, 1)).await?,
        1 => {
            _ = store
                .try_acquire(&claim(0xa, 2).with_mode(Mode::READ))
                .await?
        }
        2 => _ = store.renew(&claim(0xa, 1)).await?,
        3 => _ = store.request_release(&key(), None, "deploy").await?,
        4 => store.set_limit(&key(), NonZeroU32::new(7)).await?,
        5 => _ = store.release(&claim(0xa, 1)).await?,
        6 => {
            _ = store
                .try_acquire(&claim(0xb, 3).with_mode(Mode::READ))
                .await?
        }
        7 => _ = store.try_acquire(&claim(0xc, 4)).await?,
        8 => _ = store.try_acquire(&claim(0xd, 5).with_mode(PERMITS)).await?,
        9 => _ = store.release(&claim(0xc, 4)).await?,
        10 => _ = store.force_release(&key(), None).await?,
        11 => _ = store.try_acquire(&claim(0xd, 5).with_mode(PERMITS)).await?,
        12 => _ = store.release(&claim(0xd, 5).with_mode(Mode::READ)).await?,
        _ => unreachable!(),
    }
    Ok(())
}

/// Parses a record, and removes the random ID of its latest write.
fn without_write_id(record: &[u8]) -> Value {
    let mut record: Value = serde_json::from_slice(record).unwrap();
    assert!(
        record["writes"]
            .as_array_mut()
            .unwrap()
            .pop()
            .unwrap()
            .is_u64()
    );
    record
}

fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

fn claim(owner: u128, hold: u128) -> Claim {
    let label = owner.is_multiple_of(2).then(|| format!("job {owner}"));
    Claim {
        key: key(),
        owner: OwnerId::from_u128(owner),
        hold: HoldId::from_u128(hold),
        mode: Mode::Exclusive,
        ttl: Ttl::from_millis(30_000).unwrap(),
        queue: true,
        asker: Arc::new(Asker::new(label, "h".to_owned(), 7).unwrap()),
    }
}

/// A database with a stopped clock.
#[derive(Clone)]
struct Table {
    records: Arc<Mutex<HashMap<LockKey, Vec<u8>>>>,
    time: SystemTime,
}

/// Implements no trait, so that a new bound on `RecordStore::Version` fails to compile.
struct Version(Vec<u8>);

impl Table {
    fn before_step(step: usize) -> Self {
        let record = RECORDS.lines().take(step).last();
        let records = HashMap::from_iter(record.map(|it| (key(), it.into())));
        Self {
            records: Arc::new(Mutex::new(records)),
            time: UNIX_EPOCH + Duration::from_millis(1_700_000_000_000 + 100 * step as u64),
        }
    }
}

#[async_trait]
impl RecordStore for Table {
    type Version = Version;

    fn capabilities(&self) -> Capabilities {
        Capabilities::new("table", TokenSource::ServerClock, Durability::Volatile)
    }

    fn clock_error(&self) -> Duration {
        Duration::ZERO
    }

    async fn read(&self, key: &LockKey) -> Result<Snapshot<Version>, StoreError> {
        let record = self.records.lock().unwrap().get(key).cloned();
        Ok(Snapshot::new(
            record.map(|it| (it.clone(), Version(it))),
            self.time,
        ))
    }

    async fn replace(
        &self,
        key: &LockKey,
        expected: Option<&Version>,
        record: Vec<u8>,
    ) -> Result<bool, StoreError> {
        let mut records = self.records.lock().unwrap();
        let is_unchanged = records.get(key) == expected.map(|it| &it.0);
        if is_unchanged {
            records.insert(key.clone(), record);
        }
        Ok(is_unchanged)
    }

    async fn keys(&self, _prefix: &str) -> Result<Vec<LockKey>, StoreError> {
        Ok(self.records.lock().unwrap().keys().cloned().collect())
    }

    async fn dedicated(&self) -> Result<Self, StoreError> {
        Ok(self.clone())
    }
}
