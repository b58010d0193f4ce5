//! The SQL for locks and waiters.
//!
//! Statements are sent as text, so that several fit in one round trip and none has to be prepared. They contain only
//! numbers and hexadecimal literals, whose meaning depends on no character set and no `sql_mode`.

mod leases;

use std::{fmt, time::Duration};

use lock_core::{
    Claim, HoldId, LockKey, Ttl,
    backend::{Queued, end_of_prefix},
};

use self::leases::{HoldInGroup, LeaseMerge, MAX_RENEWALS};
use crate::record::{Id, LockRecord, OldRow, holder, id, id_bytes, json, mode_bytes};

/// The start of the statement in microseconds. `UNIX_TIMESTAMP(NOW(6))` is ambiguous in the repeated autumn hour.
pub(crate) const NOW_MICROS: &str = "TIMESTAMPDIFF(MICROSECOND,'1970-01-01',UTC_TIMESTAMP(6))";
/// The start of the statement in milliseconds, rounded down.
pub(crate) const NOW: &str = "(TIMESTAMPDIFF(MICROSECOND,'1970-01-01',UTC_TIMESTAMP(6)) DIV 1000)";
/// A condition of every write, because `read_only` does not stop administrators. It is compared as a string, since
/// servers show it either as a number or as a word.
pub(crate) const WRITABLE: &str = "CONCAT(@@global.read_only) IN ('0','OFF')";

/// Tells the servers of a replication topology apart, each of which must have a unique ID (the manuals' `server_id`).
const SERVER: &str = "@@global.server_id";

/// How long a waiter stays in the queue without a heartbeat: just below the two seconds that are guaranteed.
pub(crate) const WAITER_LEASE: Duration = Duration::from_millis(1900);

const COLUMNS: &str = "name,version,token,since,expires,permit_limit,holder,state";

/// A binary literal.
pub(crate) struct Hex<T>(pub(crate) T);

impl<T: AsRef<[u8]>> fmt::Display for Hex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut text = String::with_capacity(2 * self.0.as_ref().len());
        for byte in self.0.as_ref() {
            text.push(char::from(DIGITS[usize::from(byte >> 4)]));
            text.push(char::from(DIGITS[usize::from(byte & 15)]));
        }
        write!(f, "X'{text}'")
    }
}

pub(crate) fn join(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(separator)
}

fn name(key: &LockKey) -> Hex<&str> {
    Hex(key.as_str())
}

/// The `version` for a write. It is random, so that a row that was deleted and created again never matches an old one.
pub(crate) fn new_version() -> i64 {
    HoldId::random().as_u128() as i64 & i64::MAX
}

/// The end of a lease that starts now. The extra millisecond makes up for rounding down.
fn lease_end(ttl: Ttl) -> String {
    format!("{NOW}+{}", ttl.as_millis() + 1)
}

/// The condition for a live waiter. A lease that ends too far ahead was written before the clock was set back, maybe by
/// a waiter that has died since. The margin is for heartbeats that began after this statement.
fn is_alive() -> String {
    let latest = 2 * WAITER_LEASE.as_millis();
    format!("alive_until BETWEEN {NOW}+1 AND {NOW}+{latest}")
}

/// The waiters that leave and join the queue of a lock.
#[derive(Clone, Debug)]
pub(crate) struct QueueChange {
    pub(crate) key: LockKey,
    pub(crate) leaving: Vec<Id>,
    pub(crate) joining: Vec<Queued>,
}

/// How much of each queue a read returns.
#[derive(Debug, PartialEq)]
pub(crate) enum Detail {
    /// Only these waiters.
    Sample(Vec<(LockKey, Vec<Id>)>),
    Waiters,
    /// All waiters with their requesters, for operators.
    Requesters,
}

/// The statements for one pair of tables.
#[derive(Debug)]
pub(crate) struct Statements {
    /// The table of locks, quoted.
    pub(crate) locks: String,
    /// The table of waiters, quoted.
    pub(crate) waiters: String,
}

impl Statements {
    pub(crate) fn new(prefix: &str) -> Self {
        Self {
            locks: format!("`{prefix}_lock`"),
            waiters: format!("`{prefix}_waiter`"),
        }
    }

    /// Grants those locks that have neither holders nor waiters. The statement checks both, and a sole holder fits any
    /// limit.
    ///
    /// No assignment reads a column that an earlier one has set, so MariaDB's `SIMULTANEOUS_ASSIGNMENT` changes
    /// nothing.
    pub(crate) fn grant(&self, claims: &[&Claim], ttl: Ttl, version: i64) -> String {
        let Self { locks, waiters } = self;
        let values = |claim: &&Claim| {
            let (holder, asker) = (holder(id(claim), claim.mode), json(&claim.asker));
            [
                name(&claim.key).to_string(),
                Hex(holder).to_string(),
                Hex(asker).to_string(),
            ]
        };
        let (source, [key, holder, state]) = match claims {
            // This saves a temporary table.
            [claim] => ("DUAL".to_owned(), values(claim)),
            _ => {
                let rows = claims.iter().map(values);
                let rows = rows.map(|[k, h, s]| format!("SELECT {k} k,{h} h,{s} s"));
                let source = format!("({}) v", join(rows, " UNION ALL "));
                (source, ["v.k", "v.h", "v.s"].map(String::from))
            }
        };
        let expires = lease_end(ttl);
        let if_free = [
            ("version", version.to_string()),
            ("token", format!("GREATEST({locks}.token+1,{NOW_MICROS})")),
            ("since", format!("{NOW}+1")),
            ("holder", holder.clone()),
            ("state", state.clone()),
            ("expires", expires.clone()),
        ]
        .map(|(column, new)| {
            format!("{locks}.{column}=IF({locks}.expires<={NOW},{new},{locks}.{column})")
        });
        format!(
            "INSERT INTO {locks} ({COLUMNS}) \
             SELECT {key},{version},{NOW_MICROS},{NOW}+1,{expires},0,{holder},{state} FROM {source} \
             WHERE {WRITABLE} AND NOT EXISTS (SELECT 1 FROM {waiters} w WHERE w.name={key} AND w.{}) \
             ON DUPLICATE KEY UPDATE {}",
            is_alive(),
            if_free.join(",")
        )
    }

    /// Extends the leases of those locks whose only hold is the given one, in the same mode.
    pub(crate) fn renew(&self, claims: &[&Claim], ttl: Ttl, version: i64) -> String {
        let change = format!("expires=GREATEST(expires,{})", lease_end(ttl));
        self.update_held(&change, only_holds(claims), version)
    }

    /// Extends the leases of shared holds, for sole holders and group members. `claims` must be sorted by key.
    ///
    /// The statement writes a row even if the holds are gone, which proves that the server has the current row. No
    /// assignment reads a column that an earlier one has set.
    pub(crate) fn extend(&self, claims: &[&Claim], ttl: Ttl) -> String {
        let end = lease_end(ttl);
        let (mut names, mut is_live, mut states) = (Vec::new(), Vec::new(), Vec::new());
        for claims in claims.chunk_by(|a, b| a.key == b.key) {
            let name = name(&claims[0].key);
            let (mut state, mut holds) = ("state".to_owned(), Vec::new());
            for claim in claims {
                let hold = HoldInGroup::new(claim);
                state = hold.extend(&state, &end);
                let alone = Hex(holder(id(claim), claim.mode));
                holds.push(format!("holder={alone} OR {}", hold.is_live()));
            }
            is_live.push(format!("WHEN {name} THEN ({})", holds.join(" OR ")));
            states.push(format!("WHEN {name} THEN {state}"));
            names.push(name);
        }
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET version=version+1,\
             expires=IF(expires>{NOW} AND CASE name {} END,GREATEST(expires,{end}),expires),\
             state=CASE name {} END WHERE name IN ({}) AND {WRITABLE}",
            self.locks,
            is_live.join(" "),
            states.join(" "),
            join(names, ",")
        )
    }

    /// Returns the [`COLUMNS`] of these locks.
    pub(crate) fn rows(&self, claims: &[&Claim]) -> String {
        let names = join(claims.iter().map(|claim| name(&claim.key)), ",");
        format!(
            "SELECT {COLUMNS} FROM {} WHERE name IN ({names})",
            self.locks
        )
    }

    /// Releases those locks whose only hold is the given one.
    pub(crate) fn release(&self, claims: &[&Claim], version: i64) -> String {
        let rows = claims.iter().map(|claim| {
            let id = Hex(id_bytes(id(claim)));
            format!("name={} AND LEFT(holder,32)={id}", name(&claim.key))
        });
        self.update_held(
            &format!("expires={NOW},holder=X'',state=X''"),
            rows,
            version,
        )
    }

    /// Updates unexpired locks. Without the index hint, the server would scan a small table and wait for the locks of
    /// unrelated rows.
    fn update_held(
        &self,
        change: &str,
        rows: impl Iterator<Item = String>,
        version: i64,
    ) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET version={version},{change} \
             WHERE ({}) AND expires>{NOW} AND {WRITABLE}",
            self.locks,
            join(rows, " OR ")
        )
    }

    /// Returns name and token of the rows that a statement has written, unless they have changed again.
    pub(crate) fn written(&self, claims: &[&Claim], version: i64) -> String {
        let names = join(claims.iter().map(|claim| name(&claim.key)), ",");
        let locks = &self.locks;
        format!("SELECT name,token FROM {locks} WHERE name IN ({names}) AND version={version}")
    }

    /// Returns name and token of the rows whose only hold is the given one, and whether they have `version`.
    pub(crate) fn renewed(&self, claims: &[&Claim], version: i64) -> String {
        let (locks, rows) = (&self.locks, join(only_holds(claims), " OR "));
        format!("SELECT name,token,version={version} FROM {locks} WHERE {rows}")
    }

    /// Returns the names of the locks whose rows have these holds, alone or among others.
    pub(crate) fn holding(&self, claims: &[&Claim]) -> String {
        let rows = claims.iter().map(|claim| {
            let (id, hold) = (Hex(id_bytes(id(claim))), Hex(json(&claim.hold)));
            format!(
                "name={} AND (LEFT(holder,32)={id} OR LOCATE({hold},state)>0)",
                name(&claim.key)
            )
        });
        format!(
            "SELECT name FROM {} WHERE {}",
            self.locks,
            join(rows, " OR ")
        )
    }

    /// Reads the clock and these locks in one snapshot.
    ///
    /// The clock's row has no name, and also has the [`SERVER`]. A lock has up to two rows: its [`COLUMNS`], and one without a version that has all
    /// its live waiters in the last column. One value is much cheaper to send and parse than a row for each waiter.
    pub(crate) fn load<'a>(
        &self,
        keys: impl Iterator<Item = &'a LockKey>,
        detail: &Detail,
    ) -> String {
        let Self { locks, waiters } = self;
        let names = join(keys.map(name), ",");
        let is_alive = is_alive();
        let details = if *detail == Detail::Requesters {
            ",since,HEX(asker)"
        } else {
            ""
        };
        let selected = match detail {
            Detail::Sample(samples) => {
                let samples = samples.iter().filter(|(_, ids)| !ids.is_empty());
                let rows = samples.map(|(key, ids)| waiter_rows(key, ids));
                join(rows.chain(["FALSE".to_owned()]), " OR ")
            }
            _ => format!("name IN ({names})"),
        };
        format!(
            "SELECT {COLUMNS} FROM {locks} WHERE name IN ({names}) \
             UNION ALL SELECT name,NULL,0,0,0,0,NULL,\
             GROUP_CONCAT(CONCAT_WS(',',HEX(id),HEX(mode),place,alive_until{details}) SEPARATOR ' ') \
             FROM {waiters} FORCE INDEX (PRIMARY) WHERE ({selected}) AND {is_alive} GROUP BY name \
             UNION ALL SELECT NULL,{NOW_MICROS},{WRITABLE},{SERVER},0,0,NULL,NULL"
        )
    }

    /// Returns the names of the locks that have not had their current single exclusive hold for at least `age`.
    pub(crate) fn unsettled(&self, keys: &[LockKey], age: Duration) -> String {
        format!(
            "SELECT name FROM {} WHERE name IN ({}) AND NOT (LENGTH(holder)=32 AND expires>{NOW} AND since<={NOW}-{})",
            self.locks,
            join(keys.iter().map(name), ","),
            age.as_millis()
        )
    }

    /// Writes a lock's row, provided that `deadline` has not passed and only member renewals have changed it since
    /// `old`.
    ///
    /// The write must reach the `server` that was read. Another one may have missed a grant since, whose token would be larger
    /// than the one in `record`. It also compares the lease, because a renewal only adds 1 to the version: after a crash has undone
    /// one renewal, the next gets the same version.
    ///
    /// If resent after a lost reply, the statement matches its own version and writes a new one. The server does not
    /// log a no-op write, so it would otherwise not wait for the first attempt to be replicated.
    pub(crate) fn store(
        &self,
        key: &LockKey,
        old: Option<&OldRow>,
        record: &LockRecord,
        server: u64,
        deadline: i64,
    ) -> String {
        let LockRecord {
            token,
            since,
            expires,
            permit_limit,
            ..
        } = record;
        let (locks, name, version) = (&self.locks, name(key), new_version());
        let next = new_version();
        let (holder, state) = (Hex(&record.holder), Hex(&record.state));
        let allowed = format!("{NOW}<{deadline} AND {WRITABLE}");
        match old {
            Some(OldRow {
                version: old,
                record: was,
                loaded_at,
            }) => {
                let mut is_unchanged = format!("version={old} AND expires={}", was.expires);
                let mut version_after = version.to_string();
                let (mut expires, mut state) = (expires.to_string(), state.to_string());
                if let Some(merged) = LeaseMerge::new(&was.state, *loaded_at, record) {
                    let latest = old.saturating_add(MAX_RENEWALS);
                    let mut conditions = vec![format!("version BETWEEN {old} AND {latest}")];
                    conditions.extend(merged.conditions);
                    is_unchanged = conditions.join(" AND ");
                    // A resent statement that was already applied must keep the values that it wrote.
                    expires = format!("IF(version={version},expires,{})", merged.expires);
                    state = format!("IF(version={version},state,{})", merged.state);
                    if merged.is_renewal && (was.token, was.permit_limit) == (*token, *permit_limit)
                    {
                        version_after = "version+1".to_owned();
                    }
                }
                // No assignment reads a column that an earlier one has set.
                format!(
                    "UPDATE {locks} SET expires={expires},state={state},token={token},since={since},\
                     permit_limit={permit_limit},holder={holder},version=IF(version={version},{next},{version_after}) \
                     WHERE name={name} AND (version={version} OR {is_unchanged} AND {SERVER}={server}) AND {allowed}"
                )
            }
            None => format!(
                "INSERT INTO {locks} ({COLUMNS}) \
                 SELECT {name},{version},{token},{since},{expires},{permit_limit},{holder},{state} \
                 FROM DUAL WHERE {SERVER}={server} AND {allowed}"
            ),
        }
    }

    /// Fails at once if another session has locked the row.
    pub(crate) fn probe(&self, key: &LockKey) -> String {
        let (locks, name) = (&self.locks, name(key));
        format!("SELECT 1 FROM {locks} WHERE name={name} FOR UPDATE NOWAIT")
    }

    /// Removes and adds waiters. A waiter that already has a row keeps its position.
    ///
    /// With `if_stored`, waiters are removed only if the previous statement wrote the lock. They are added even after a
    /// conflict, so the retry finds them queued.
    pub(crate) fn change_queues(&self, changes: &[&QueueChange], if_stored: bool) -> Vec<String> {
        let waiters = &self.waiters;
        let mut statements = Vec::new();
        let leaving = changes.iter().filter(|it| !it.leaving.is_empty());
        let leaving = join(leaving.map(|it| waiter_rows(&it.key, &it.leaving)), " OR ");
        if !leaving.is_empty() {
            let condition = if if_stored { "ROW_COUNT()=1" } else { WRITABLE };
            // Only this form of DELETE takes an index hint.
            statements.push(format!(
                "DELETE {waiters} FROM {waiters} FORCE INDEX (PRIMARY) WHERE ({leaving}) AND {condition}"
            ));
        }
        let joining = changes.iter().flat_map(|change| {
            change.joining.iter().map(|it| {
                let (id, mode) = (
                    Hex(id_bytes((it.owner, it.hold))),
                    Hex(mode_bytes(it.permits)),
                );
                let (place, since, asker) = (it.seq, it.since, Hex(json(&it.asker)));
                format!(
                    "SELECT {} k,{id} i,{mode} m,{place} p,{since} s,{asker} a",
                    name(&change.key)
                )
            })
        });
        let joining = join(joining, " UNION ALL ");
        if !joining.is_empty() {
            let alive_until = format!("{NOW}+{}", WAITER_LEASE.as_millis());
            statements.push(format!(
                "INSERT INTO {waiters} (name,id,mode,place,since,alive_until,asker) \
                 SELECT v.k,v.i,v.m,v.p,v.s,{alive_until},v.a FROM ({joining}) v WHERE {WRITABLE} \
                 ON DUPLICATE KEY UPDATE mode=v.m,alive_until={alive_until}"
            ));
        }
        statements
    }

    /// Extends the leases of waiters.
    pub(crate) fn heartbeat(&self, waiting: &[(LockKey, Vec<Id>)]) -> String {
        let rows = waiting.iter().map(|(key, ids)| waiter_rows(key, ids));
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET alive_until={NOW}+{} WHERE ({}) AND {WRITABLE}",
            self.waiters,
            WAITER_LEASE.as_millis(),
            join(rows, " OR ")
        )
    }

    /// Returns the first names after `cursor` that start with `prefix` and have a holder or a waiter.
    pub(crate) fn list(&self, prefix: &str, cursor: &str, limit: usize) -> String {
        let Self { locks, waiters } = self;
        let end = end_of_prefix(prefix).map(|end| format!(" AND name<{}", Hex(end)));
        let range = format!(
            "name>={} AND name>{}{}",
            Hex(prefix),
            Hex(cursor),
            end.unwrap_or_default()
        );
        let is_alive = is_alive();
        let first = format!("ORDER BY name LIMIT {limit}");
        format!(
            "(SELECT name FROM {locks} WHERE {range} AND expires>{NOW} {first}) \
             UNION (SELECT DISTINCT name FROM {waiters} WHERE {range} AND {is_alive} {first}) {first}"
        )
    }
}

/// For each hold, the condition that it is the only one of its lock, in this mode.
fn only_holds(claims: &[&Claim]) -> impl Iterator<Item = String> {
    claims.iter().map(|claim| {
        let holder = Hex(holder(id(claim), claim.mode));
        format!("name={} AND holder={holder}", name(&claim.key))
    })
}

fn waiter_rows(key: &LockKey, ids: &[Id]) -> String {
    let ids = join(ids.iter().map(|id| Hex(id_bytes(*id))), ",");
    format!("name={} AND id IN ({ids})", name(key))
}
