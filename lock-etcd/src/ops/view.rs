//! `inspect` and `list`: locks as an operator sees them.

use std::{collections::HashMap, ops::Range};

use etcd_client::{GetOptions, KeyValue};
use futures_util::future::try_join_all;
use lock_core::{GroupInfo, LockInfo, LockKey, LockPage, Page, StoreError, backend::end_of_prefix};

use crate::{
    handle::Handle,
    ops::{snapshot::Snapshot, statements::get},
    record::Entry,
};

pub(crate) async fn inspect(
    handle: &Handle,
    key: &LockKey,
) -> Result<Option<LockInfo>, StoreError> {
    let lock = handle.read_lock(key).await?;
    if lock.entries.is_empty() {
        return Ok(None);
    }
    info(handle, key.clone(), lock, false).await.map(Some)
}

/// Describes the members and the waiters of a lock.
pub(crate) async fn inspect_group(handle: &Handle, key: &LockKey) -> Result<GroupInfo, StoreError> {
    let lock = handle.read_lock(key).await?;
    let mut left = HashMap::new();
    for entry in lock.members() {
        left.insert(entry.lease, handle.remaining(entry.lease, false).await);
    }
    let remaining = |entry: &Entry| left.get(&entry.lease).copied().unwrap_or_default();
    Ok(lock.state(remaining).info())
}

pub(crate) async fn list(
    handle: &Handle,
    prefix: &str,
    page: Page,
) -> Result<LockPage, StoreError> {
    let names = &handle.shared.names;
    let start = names.locks(prefix);
    let end = end_of(&start);
    let limit = page.limit.clamp(1, 10_000);
    // Clamp the cursor to the prefix.
    let from = page.cursor.unwrap_or_default().max(start);
    if from >= end {
        return Ok(LockPage::default());
    }
    let (kvs, more) = read(handle, from..end, limit.max(50) * 2).await?;
    let last = kvs.last().filter(|_| more).and_then(|kv| kv.key_str().ok());
    let mut rest = last.map(|last| format!("{last}\0"));
    // Ignores keys that belong to no lock.
    let of_locks = |kvs: Vec<KeyValue>| {
        let lock = |kv: KeyValue| Some((names.read(kv.key())?, kv));
        kvs.into_iter().filter_map(lock).collect::<Vec<_>>()
    };
    let mut all = of_locks(kvs);
    if more && let Some((last, _)) = all.last().cloned() {
        // The last lock may have more keys than were read.
        let lock = names.lock(&last);
        all.retain(|(other, _)| *other != last);
        rest = Some(lock.clone());
        if all.is_empty() {
            // One lock with more waiters than a page has keys.
            let end = end_of(&lock);
            all = of_locks(read(handle, lock..end.clone(), 0).await?.0);
            rest = Some(end);
        }
    }
    let mut locks: Vec<(LockKey, Vec<KeyValue>)> = Vec::new();
    for (lock, kv) in all {
        match locks.last_mut() {
            Some((last, kvs)) if *last == lock => kvs.push(kv),
            _ => locks.push((lock, vec![kv])),
        }
    }
    if let Some((cut, _)) = locks.get(limit) {
        rest = Some(names.lock(cut));
        locks.truncate(limit);
    }
    let infos = locks.into_iter();
    let infos = infos.map(async |(key, kvs)| {
        let entries = kvs.iter().map(|kv| names.entry(kv));
        let lock = Snapshot::new(entries.collect::<Result<_, _>>()?);
        info(handle, key, lock, true).await
    });
    Ok(LockPage {
        locks: try_join_all(infos).await?,
        next: rest,
    })
}

/// Describes a lock. With `approximate`, the remaining lease may be overstated.
async fn info(
    handle: &Handle,
    key: LockKey,
    lock: Snapshot,
    approximate: bool,
) -> Result<LockInfo, StoreError> {
    let holder = match lock.entries.first() {
        Some(first) => {
            let remaining = handle.remaining(first.lease, approximate).await;
            if first.is_shared() {
                let state = lock.state(|_| remaining);
                state.group.and_then(|group| group.holder(state.now))
            } else {
                Some(first.holder(remaining)?)
            }
        }
        None => None,
    };
    Ok(LockInfo {
        key,
        holder,
        waiters: lock.waiters().map(Entry::waiter).collect(),
    })
}

/// Reads keys in order, at most `limit` unless that is 0. Returns whether there are more.
async fn read(
    handle: &Handle,
    range: Range<String>,
    limit: usize,
) -> Result<(Vec<KeyValue>, bool), StoreError> {
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let options = GetOptions::new().with_range(range.end).with_limit(limit);
    let mut response = get(&handle.connection, &range.start, options).await?;
    let more = response.more();
    Ok((response.take_kvs(), more))
}

fn end_of(start: &str) -> String {
    // The range always has an end, because no prefix consists only of `char::MAX`.
    end_of_prefix(start).unwrap_or_default()
}
