//! The stored format, and the parsers of its rows. docs/storage.md defines the values that all stores share.
//!
//! The file uses WAL mode, `application_id` 1684824939 (`dlck`) and `user_version` 1; `schema.sql` defines it. Times
//! are Unix milliseconds from the `clock` view.
//!
//! `locks` has a row per recently used lock. It is held while `owner` is not NULL and `expires` is in the future.
//!
//! | Column | Content |
//! | --- | --- |
//! | `key`, `token` | The lock key and its last token |
//! | `owner` | NULL after release |
//! | `holds` | Hold IDs, each followed by a space; empty after release |
//! | `label`, `host`, `pid`, `since` | The last grant's requester and start time |
//! | `expires` | The end of the lease plus 1 ms for rounding, or the time of release |
//! | `revocation` | The release request, or NULL |
//!
//! `waiters` is the queue, ordered by `seq`, which is never reused. A row has `key`, `owner`, `hold`, the requester,
//! `since` and `alive_until`. A waiter is skipped after `alive_until`, which may be at most ten seconds ahead; the
//! `live_waiters` view shows the rest. A request is granted when the lock is free and no live waiter precedes it. A
//! returning waiter keeps its position if its row still exists.
//!
//! # Shared locks
//!
//! `holds` is a JSON object, padded with spaces to a multiple of 33 characters. It contains `founder`, the owner that
//! was granted the token, and `members`. Each member has `owner`, `holds` (each hold with `[PERMITS, LIMIT]`, or `null`
//! if exclusive), its requester, `since` and `expires`. A member whose release request differs from the row's has its
//! own `revocation`, which is empty if it has none. `write_leases` maps exclusive holds to their own expiry while the
//! member also has shared ones; it is omitted if empty. The row expires with its last member and is updated by
//! compare-and-swap. The first shared lock applies `sharing.sql`, which adds `permits` and `permit_limit` to `waiters`
//! (NULL if exclusive) and a `limits` table for `set_limit`.
//!
//! A group that an earlier version wrote may lack `write_leases` and per-member release requests, in Postgres too.
//!
//! # Cleanup
//!
//! Free locks without waiters may be deleted after a day, and dead waiters after a minute. The single row in `swept`
//! holds the sweep's `cursor` and a `token` at least as large as any deleted one; new rows start above it.
//!
//! # Other clients
//!
//! On Linux, the extended attribute `user.distlock.next` identifies the last waiter notified. It is safe to delete.
//!
//! A compatible client must:
//!
//! * use SQLite 3.38 or later, preferably 3.51.3, for all access, because closing the file by other means drops the
//!   process's POSIX locks on it;
//! * run the statements in `statements.rs`, individually or inside `BEGIN IMMEDIATE`;
//! * set `busy_timeout`, and `synchronous = NORMAL` or stricter;
//! * set its waiters' `alive_until` 1.9 s ahead about every 0.6 s;
//! * poll `PRAGMA data_version` for changes, unless it watches the file with inotify.

use std::{sync::Arc, time::Duration};

use lock_core::{Asker, Busy, FencingToken, Holder, LockInfo, LockKey, OwnerId, Waiter};
use sqlx::{Decode, Row as _, Sqlite, Type, sqlite::SqliteRow};

/// Describes a stored value that this crate cannot have written.
pub(crate) struct InvalidValue(pub(crate) String);

/// Parses why a lock request must wait. Returns `None` if it need not.
pub(crate) fn busy(
    row: &SqliteRow,
    requester: OwnerId,
    hold: &str,
) -> Result<Option<Busy>, InvalidValue> {
    let holder = holder(row)?;
    let first: Option<String> = get(row, "first_hold")?;
    let held_or_reserved = match &holder {
        Some(holder) => holder.owner != requester,
        None => first.as_deref().is_some_and(|first| first != hold),
    };
    if !held_or_reserved {
        return Ok(None);
    }
    let remaining = match &holder {
        Some(holder) => holder.remaining,
        None => until(row, "first_until")?,
    };
    let position: u32 = get(row, "position")?;
    Ok(Some(Busy {
        holder,
        remaining,
        position: (position > 0).then_some(position),
        queued: get(row, "queued")?,
    }))
}

/// Parses rows, ordered by key and queue position, into one entry per lock.
pub(crate) fn infos(rows: &[SqliteRow]) -> Result<Vec<LockInfo>, InvalidValue> {
    let mut infos: Vec<LockInfo> = Vec::new();
    for row in rows {
        let key: String = get(row, "key")?;
        if infos.last().is_none_or(|last| last.key.as_str() != key) {
            infos.push(LockInfo {
                key: LockKey::new(&key).map_err(|_| InvalidValue(format!("the key {key:?}")))?,
                holder: holder(row)?,
                waiters: Vec::new(),
            });
        }
        if let (Some(info), Some(waiter)) = (infos.last_mut(), waiter(row)?) {
            info.waiters.push(waiter);
        }
    }
    Ok(infos)
}

pub(crate) fn token(row: &SqliteRow) -> Result<FencingToken, InvalidValue> {
    let token: i64 = get(row, "token")?;
    u64::try_from(token)
        .ok()
        .and_then(FencingToken::new)
        .ok_or_else(|| InvalidValue(format!("the token {token}")))
}

/// Reads a column whose type is guaranteed by the statement or the table.
pub(crate) fn get<'r, T>(row: &'r SqliteRow, column: &str) -> Result<T, InvalidValue>
where
    T: Decode<'r, Sqlite> + Type<Sqlite>,
{
    row.try_get(column)
        .map_err(|error| InvalidValue(format!("column {column} ({error})")))
}

fn holder(row: &SqliteRow) -> Result<Option<Holder>, InvalidValue> {
    let left = until(row, "expires")?;
    let Some(owner) = get::<Option<String>>(row, "owner")? else {
        return Ok(None);
    };
    if left.is_zero() {
        return Ok(None);
    }
    let owner = id(&owner)?;
    Ok(Some(Holder {
        owner,
        asker: asker(row, "label", "host", "pid")?,
        token: token(row)?,
        holds: if owner == OwnerId::GROUP {
            1
        } else {
            get(row, "holds")?
        },
        held_for: since(row, "since")?,
        // Subtract the millisecond that was added to keep the lease from expiring early.
        remaining: left - Duration::from_millis(1),
        revocation: revocation(row)?,
    }))
}

/// Reads the reason given with a release request.
pub(crate) fn revocation(row: &SqliteRow) -> Result<Option<Arc<str>>, InvalidValue> {
    Ok(get::<Option<String>>(row, "revocation")?.map(Arc::from))
}

fn waiter(row: &SqliteRow) -> Result<Option<Waiter>, InvalidValue> {
    let Some(owner) = get::<Option<String>>(row, "waiter")? else {
        return Ok(None);
    };
    Ok(Some(Waiter {
        owner: id(&owner)?,
        asker: asker(row, "waiter_label", "waiter_host", "waiter_pid")?,
        waiting_for: since(row, "waiter_since")?,
    }))
}

pub(crate) fn id(text: &str) -> Result<OwnerId, InvalidValue> {
    text.parse()
        .map_err(|_| InvalidValue(format!("the owner {text:?}")))
}

pub(crate) fn asker(
    row: &SqliteRow,
    label: &str,
    host: &str,
    pid: &str,
) -> Result<Arc<Asker>, InvalidValue> {
    let asker = Asker::new(get(row, label)?, get(row, host)?, get(row, pid)?);
    asker
        .map(Arc::new)
        .map_err(|error| InvalidValue(error.to_string()))
}

fn until(row: &SqliteRow, column: &str) -> Result<Duration, InvalidValue> {
    let end: i64 = get(row, column)?;
    Ok(millis(end.saturating_sub(get(row, "now")?)))
}

fn since(row: &SqliteRow, column: &str) -> Result<Duration, InvalidValue> {
    let now: i64 = get(row, "now")?;
    Ok(millis(now.saturating_sub(get(row, column)?)))
}

fn millis(millis: i64) -> Duration {
    Duration::from_millis(u64::try_from(millis).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};
    use sqlx::{Connection, SqliteConnection};

    use super::*;

    /// A held lock with one waiter.
    const ROW: &str =
        "SELECT 'k' AS key, ?1 AS owner, ?2 AS label, 'h' AS host, ?3 AS pid, ?4 AS token,
        ?3 AS holds, ?5 AS since, ?6 AS expires, ?7 AS now, ?2 AS revocation, ?1 AS waiter,
        ?2 AS waiter_label, 'h' AS waiter_host, ?3 AS waiter_pid, ?5 AS waiter_since,
        ?1 AS first_hold, ?6 AS first_until, ?3 AS position, 1 AS queued";

    /// Runs [`ROW`] with `numbers` as parameters 3 to 7.
    fn row(owner: &str, label: Option<&str>, numbers: [i64; 5]) -> SqliteRow {
        let query = sqlx::query(ROW).bind(owner).bind(label);
        let query = numbers.into_iter().fold(query, |query, it| query.bind(it));
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(async {
            let mut connection = SqliteConnection::connect("sqlite::memory:").await.unwrap();
            query.fetch_one(&mut connection).await.unwrap()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 100,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn infos_parses_holder_and_waiter(
            owner in 0..u128::MAX,
            label in prop::option::of("\\PC{1,20}"),
            (count, token) in (1_u32.., 1_i64..),
            (now, age, left) in (0..1_i64 << 42, 0..1_i64 << 30, 1..1_i64 << 30),
        ) {
            let owner = OwnerId::from_u128(owner);
            let numbers = [count.into(), token, now - age, now + left, now];
            let rows = [row(&owner.to_string(), label.as_deref(), numbers)];
            let asker = Arc::new(Asker::new(label.clone(), "h".to_owned(), count).unwrap());
            let holder = Holder {
                owner,
                asker: asker.clone(),
                token: FencingToken::new(token as u64).unwrap(),
                holds: count,
                held_for: millis(age),
                remaining: millis(left - 1),
                revocation: label.map(Arc::from),
            };
            let expected = LockInfo {
                key: LockKey::new("k").unwrap(),
                holder: Some(holder),
                waiters: vec![Waiter { owner, asker, waiting_for: millis(age) }],
            };
            prop_assert_eq!(infos(&rows).map_err(|error| error.0), Ok(vec![expected]));
        }

        #[test]
        fn infos_and_busy_never_panic(
            owner in "[0-9a-f]{32}|[0-9a-f\u{e9}+-]{0,33}",
            label in prop::option::of(".{0,4}"),
            numbers in prop::array::uniform5(prop_oneof![any::<i64>(), -1..9_i64, Just(i64::MIN)]),
        ) {
            let rows = [row(&owner, label.as_deref(), numbers)];
            drop(busy(&rows[0], OwnerId::GROUP, ""));
            prop_assert!(infos(&rows).is_err() || id(&owner).is_ok());
        }
    }
}
