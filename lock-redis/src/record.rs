//! The keys of a lock and their values. docs/storage.md defines the values that all stores share.
//!
//! `NAME` is the lock key with `%`, `{` and `}` percent-encoded. The braces form a hash tag that keeps a lock's keys in
//! one slot. Each key below starts with `PREFIX:{NAME}:`.
//!
//! | Key | Type | Value | Expires |
//! | --- | --- | --- | --- |
//! | `claim` | string | The holder; absent when free | With the lease, or the claim window after a handover |
//! | `queue` | sorted set | Waiting holds, scored by strictly increasing arrival time in Unix µs | `token_retention` after the last arrival |
//! | `waiters` | hash | An entry per queued hold; `owner:OWNER` while that owner waits; `many:OWNER` if it had several waits at once; `offered`, the channel of a handover until the waiter takes the lock | With `queue` |
//! | `token` | string | The last token in decimal, followed by `+` if there may be waiters | `token_retention` after the grant |
//! | `members` | hash | Shared locks: `token`, without which the rest is invalid; `used`, the total permits; an entry per owner | 1 s after `claim` |
//! | `leases` | sorted set | Shared locks: owners, scored by lease expiry in Unix ms | 1 s after `claim` |
//! | `limit` | string | The `set_limit` override | Never |
//!
//! `claim` has these lines:
//!
//! ```text
//! -OWNER           +OWNER if there may be waiters
//! HOLD,HOLD,...
//! TOKEN            decimal
//! SINCE            Unix µs, server clock
//! PID              with a leading 0 if the holder cannot publish, so waiters must poll
//! HOST
//! LABEL            may be empty
//! REVOCATION       only after a release request
//! ```
//!
//! A `waiters` entry has the lines `OWNER`, `CHANNEL`, `SINCE`, `PID`, `HOST` and `LABEL`. Values have no trailing
//! newline unless the label is empty. `lua/lib/record.lua` reads and writes all records.
//!
//! # Queue markers
//!
//! Joining the queue sets the `+` in both `claim` and `token`, so uncontended operations can skip the queue. A stale
//! `+` is harmless; a missing one lets the queue be overtaken once.
//!
//! # Channels
//!
//! A client subscribes to `PREFIX:wake:DATABASE:ID`, with a random `ID`, before it first queues. It changes the `ID`
//! after a restart or failover, so that its former waiters in an old copy of a queue count as dead. On a cluster, the `ID`
//! ends with `@` and the node's `run_id`, so that another node does not take the waiter for dead. The database number
//! is included because pub/sub ignores databases. A message is a space-separated list: `HOLD` means retry now, and
//! `+HOLD` means retry after the claim window. The channel
//! `-` marks a polling waiter. A release may name its own channel to receive those notifications in the reply.
//!
//! # Operations
//!
//! Each is a script in `lua/`, whose header documents its keys, arguments and replies. A prepended line sets `WINDOW`
//! and `RETENTION` in milliseconds, and `--include` lines insert the functions of `lua/lib/`.
//!
//! * *Acquire* grants the lock if it has no holder or waiter, comparing tokens as decimal strings. For the current
//!   owner, it adds the hold and extends the lease. If there is a queue but no holder, it first performs a handover.
//!   Otherwise the hold may join the queue, at the back or at its previous position.
//!   If a waiter finds that the server has lost data, it first sets `claim` for one lease, with an owner of 32 times `e`.
//! * *Renew* requires a matching owner and hold. No operation shortens a lease.
//! * *Release* removes the hold from `claim` or the queue. Removing the last hold triggers a handover.
//! * *Request release* appends `REVOCATION` if absent.
//! * *Handover* pops the first waiter, skipping any whose channel has no subscriber (if `PUBSUB NUMSUB` is permitted).
//!   It reserves the lock for the claim window and notifies the waiter, which must then acquire the full lease. With an
//!   empty queue, it deletes `claim`. If `claim` has expired, it first *probes* all waiters with the channel `offered`:
//!   it notifies each and prepends `00` to its `PID`, or removes it if those zeros are already there. A waiter's next
//!   attempt removes the zeros. `offered` is only a hint, and can be missing.
//!
//! # Shared locks
//!
//! `claim` contains the group owner, the first member in place of the holds, and the label `shared`. It expires with
//! the last member. An owner's entry in `members` has comma-separated `HOLD:PERMITS:LIMIT` items, followed by the lines
//! `SINCE`, `PID`, `HOST` and `LABEL`. A shared waiter adds `mode:HOLD` with the value `PERMITS/LIMIT` to `waiters`. An
//! exclusive hold counts as 2⁴⁰ permits, and a sole exclusive member is stored as an ordinary holder. A shared waiter
//! that receives a handover converts the lock to a group.
//!
//! To detect a dead first waiter, a blocked shared request probes it, and sets `told` in `members` to `HOLD MILLIS`. If no
//! attempt comes within the claim window, the waiter is removed, and the others with its channel are probed.
//!
//! A member that joins while `claim` has a `REVOCATION` gets the field `request:OWNER` in `members`, which replaces it
//! and is empty until the next release request. `REVOCATION` is replaced or removed when no member has it any longer.
//! While a member has both shared and exclusive holds, the field `writes` lists the latter's own expiry as
//! comma-separated `HOLD:MILLIS` items.
//!
//! # Redlock
//!
//! Two more keys, which never expire, decide whether a server's votes count. `PREFIX:redlock:data` has the Unix time
//! since which its data is complete, or 0 if it has been part of the set from the start. `PREFIX:redlock:seen` has the
//! time at which a client without `INFO` first saw its process; it is valid while the script `return 'TIME' --
//! distlock` is cached.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use lock_core::{
    Asker, Busy, Claim, FencingToken, Holder, LockInfo, LockKey, Mode, OwnerId, StoreError, Ttl,
    Waiter,
};
use redis::{Cmd, Value};
use uuid::Uuid;

use crate::error::foreign_value;

/// One of the keys of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Part {
    Claim,
    Queue,
    Waiters,
    Token,
    Members,
    Leases,
    Limit,
}

impl Part {
    /// The `KEYS` of most scripts.
    pub(crate) const ALL: [Self; 4] = [Self::Claim, Self::Queue, Self::Waiters, Self::Token];
    /// The `KEYS` of the scripts for shared locks.
    pub(crate) const GROUP: [Self; 7] = [
        Self::Claim,
        Self::Queue,
        Self::Waiters,
        Self::Token,
        Self::Members,
        Self::Leases,
        Self::Limit,
    ];
    /// The `KEYS` of group_batch.lua for each lock.
    pub(crate) const GROUP_WITHOUT_QUEUE: [Self; 5] = [
        Self::Claim,
        Self::Token,
        Self::Members,
        Self::Leases,
        Self::Limit,
    ];
    /// The `KEYS` of inspect.lua for each lock.
    pub(crate) const STATE: [Self; 3] = [Self::Claim, Self::Queue, Self::Waiters];

    fn name(self) -> &'static str {
        match self {
            Self::Claim => "claim",
            Self::Queue => "queue",
            Self::Waiters => "waiters",
            Self::Token => "token",
            Self::Members => "members",
            Self::Leases => "leases",
            Self::Limit => "limit",
        }
    }
}

/// Adds the names of a lock's keys to a command.
///
/// A name is `PREFIX:{KEY}:PART`. The braces make a hash tag, so that all keys of a lock are in one slot
/// of a cluster. The prefix has no braces, and those of the key are escaped.
pub(crate) fn add_keys(command: &mut Cmd, prefix: &str, key: &LockKey, parts: &[Part]) {
    let mut name = String::with_capacity(prefix.len() + key.as_str().len() + 16);
    name.push_str(prefix);
    name.push_str(":{");
    escape(key.as_str(), &mut name);
    name.push_str("}:");
    let stem = name.len();
    for part in parts {
        name.push_str(part.name());
        command.arg(name.as_bytes());
        name.truncate(stem);
    }
}

/// Returns the hash tag of a lock's keys, without the braces.
pub(crate) fn tag(key: &LockKey) -> String {
    let mut tag = String::new();
    escape(key.as_str(), &mut tag);
    tag
}

fn escape(text: &str, into: &mut String) {
    if !text.bytes().any(|byte| matches!(byte, b'%' | b'{' | b'}')) {
        return into.push_str(text);
    }
    for c in text.chars() {
        match c {
            '%' => into.push_str("%25"),
            '{' => into.push_str("%7B"),
            '}' => into.push_str("%7D"),
            c => into.push(c),
        }
    }
}

/// The pattern for SCAN that matches the keys of all locks whose name starts with `start`.
pub(crate) fn pattern(prefix: &str, start: &str) -> String {
    let mut plain = format!("{prefix}:{{");
    escape(start, &mut plain);
    let mut pattern = String::new();
    for c in plain.chars() {
        if matches!(c, '*' | '?' | '[' | ']' | '\\' | '^') {
            pattern.push('\\');
        }
        pattern.push(c);
    }
    pattern.push('*');
    pattern
}

/// Parses the name of a claim or queue key. Returns `None` for other keys.
pub(crate) fn lock_of(prefix: &str, name: &[u8]) -> Option<(LockKey, Part)> {
    let rest = std::str::from_utf8(name).ok()?.strip_prefix(prefix)?;
    let (escaped, part) = rest.strip_prefix(":{")?.split_once("}:")?;
    let part = [Part::Claim, Part::Queue]
        .into_iter()
        .find(|known| known.name() == part)?;
    let name = escaped
        .replace("%7B", "{")
        .replace("%7D", "}")
        .replace("%25", "%");
    Some((LockKey::new(name).ok()?, part))
}

/// Returns `-OWNER\nHOLD\n`, the start of the claim key's value for a single hold without waiters.
pub(crate) fn id(claim: &Claim) -> [u8; 67] {
    let mut id = [b'\n'; 67];
    id[0] = b'-';
    for (start, number) in [(1, claim.owner.as_u128()), (34, claim.hold.as_u128())] {
        Uuid::from_u128(number)
            .simple()
            .encode_lower(&mut id[start..]);
    }
    id
}

/// Formats `PID\nHOST\nLABEL`; the label may be empty. The PID has a leading zero if the process may not notify
/// waiters.
pub(crate) fn asker(asker: &Asker, can_notify: bool) -> String {
    let (host, label) = (asker.host(), asker.label().unwrap_or_default());
    let mut text = String::with_capacity(12 + host.len() + label.len());
    if !can_notify {
        text.push('0');
    }
    // Writing to a string cannot fail.
    let _ = write!(text, "{}", asker.pid());
    text.extend(["\n", host, "\n", label]);
    text
}

fn read_asker(text: &str) -> Option<Arc<Asker>> {
    let mut parts = text.splitn(3, '\n');
    let pid = parts.next()?.parse().ok()?;
    let host = parts.next()?.to_owned();
    let label = parts.next().filter(|label| !label.is_empty());
    Asker::new(label.map(str::to_owned), host, pid)
        .ok()
        .map(Arc::new)
}

/// The value of the claim key.
#[derive(Debug)]
enum ClaimValue {
    Free,
    Held {
        owner: OwnerId,
        holds: u32,
        token: FencingToken,
        since: u64,
        asker: Arc<Asker>,
        revocation: Option<Arc<str>>,
    },
}

/// An entry of the waiters key.
#[derive(Debug)]
struct WaiterEntry {
    owner: OwnerId,
    since: u64,
    asker: Arc<Asker>,
}

impl WaiterEntry {
    fn read(text: &str) -> Option<Self> {
        let mut parts = text.splitn(4, '\n');
        let owner = parts.next()?.parse().ok()?;
        let _channel = parts.next()?;
        let since = parts.next()?.parse().ok()?;
        let asker = read_asker(parts.next()?)?;
        Some(Self {
            owner,
            since,
            asker,
        })
    }

    fn waiter(self, now: u64) -> Waiter {
        Waiter {
            owner: self.owner,
            asker: self.asker,
            waiting_for: Duration::from_micros(now.saturating_sub(self.since)),
        }
    }
}

impl ClaimValue {
    fn read(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::Free);
        }
        // An additional line is the reason of a release request.
        let (text, revocation) = match text.match_indices('\n').nth(6) {
            Some((end, _)) => (&text[..end], Some(text[end + 1..].into())),
            None => (text, None),
        };
        let mut parts = text.strip_prefix(['-', '+'])?.splitn(5, '\n');
        Some(Self::Held {
            owner: parts.next()?.parse().ok()?,
            holds: parts.next()?.split(',').count() as u32,
            token: parts.next()?.parse().ok()?,
            since: parts.next()?.parse().ok()?,
            asker: read_asker(parts.next()?)?,
            revocation,
        })
    }

    fn holder(&self, now: u64, remaining: Duration) -> Option<Holder> {
        let Self::Held {
            owner,
            holds,
            token,
            since,
            asker,
            revocation,
        } = self
        else {
            return None;
        };
        Some(Holder {
            owner: *owner,
            asker: asker.clone(),
            token: *token,
            holds: *holds,
            held_for: Duration::from_micros(now.saturating_sub(*since)),
            remaining,
            revocation: revocation.clone(),
        })
    }
}

/// An entry of the members key.
#[derive(Debug)]
pub(crate) struct MemberEntry {
    /// The mode of each hold.
    pub(crate) modes: Vec<Mode>,
    pub(crate) since: u64,
    pub(crate) asker: Arc<Asker>,
}

impl MemberEntry {
    pub(crate) fn read(text: &str) -> Option<Self> {
        let mut lines = text.splitn(3, '\n');
        let modes = lines.next()?.split(',').map(|hold| {
            let mut parts = hold.split(':').skip(1);
            mode(parts.next()?, parts.next()?)
        });
        Some(Self {
            modes: modes.collect::<Option<_>>()?,
            since: lines.next()?.parse().ok()?,
            asker: read_asker(lines.next()?)?,
        })
    }
}

/// The stored permits of an exclusive hold.
const ALL_PERMITS: u64 = 1 << 40;

/// A mode as it is stored.
pub(crate) fn permits_and_limit(mode: Mode) -> (u64, u64) {
    match mode {
        Mode::Shared { permits, limit, .. } => (permits.get().into(), limit.get().into()),
        _ => (ALL_PERMITS, ALL_PERMITS),
    }
}

fn mode(permits: &str, limit: &str) -> Option<Mode> {
    if permits.parse() == Ok(ALL_PERMITS) {
        return Some(Mode::Exclusive);
    }
    Some(Mode::shared(permits.parse().ok()?, limit.parse().ok()?))
}

/// Reads the `mode:HOLD` field of a waiter, which an exclusive one lacks.
pub(crate) fn waiter_mode(text: &str) -> Option<Mode> {
    match text.split_once('/') {
        Some((permits, limit)) => mode(permits, limit),
        None => Some(Mode::Exclusive),
    }
}

/// Reads `[claim, ms left, position, queued, now, notified]`, the busy reply of acquire.lua.
pub(crate) fn busy(parts: &[Value]) -> Option<Busy> {
    let [claim, left, position, queued, now, _notified] = parts else {
        return None;
    };
    Some(Busy {
        holder: holder(claim, left, text(now)?.parse().ok()?)?,
        remaining: remaining_time(int(left)?),
        position: u32::try_from(int(position)?)
            .ok()
            .filter(|position| *position > 0),
        queued: u32::try_from(int(queued)?).ok()?,
    })
}

/// Reads the server's time in µs since 1970 from a busy reply of acquire.lua, and whether a release will
/// notify the waiter.
pub(crate) fn queued(reply: &Value) -> (Option<u64>, bool) {
    let Value::Array(parts) = reply else {
        return (None, false);
    };
    match parts.as_slice() {
        [.., now, notified] => (
            text(now).and_then(|now| now.parse().ok()),
            int(notified) == Some(1),
        ),
        _ => (None, false),
    }
}

/// Whether a reply of inspect.lua has a claim.
pub(crate) fn has_claim(reply: &Value) -> bool {
    match reply {
        Value::Array(parts) => parts.first().and_then(text) != Some(""),
        _ => false,
    }
}

/// Reads the holder, if there is one; `left` is the claim key's PTTL.
pub(crate) fn holder(claim: &Value, left: &Value, now: u64) -> Option<Option<Holder>> {
    let remaining = remaining_time(int(left)?);
    Some(ClaimValue::read(text(claim)?)?.holder(now, remaining))
}

/// Reads an entry of the waiters key.
pub(crate) fn waiter(entry: &Value, now: u64) -> Option<Waiter> {
    Some(WaiterEntry::read(text(entry)?)?.waiter(now))
}

/// Reads the reply of inspect.lua.
pub(crate) fn info(key: &LockKey, reply: &Value) -> Result<Option<LockInfo>, StoreError> {
    let read = || {
        let Value::Array(parts) = reply else {
            return None;
        };
        let [claim, left, now, waiters @ ..] = parts.as_slice() else {
            return None;
        };
        let now = text(now)?.parse().ok()?;
        let waiters = waiters.iter().map(|entry| waiter(entry, now));
        Some(LockInfo {
            key: key.clone(),
            holder: holder(claim, left, now)?,
            waiters: waiters.collect::<Option<_>>()?,
        })
    };
    match reply {
        Value::Nil => Ok(None),
        _ => read().map(Some).ok_or_else(foreign_value),
    }
}

/// Reads a reply of PTTL: -1 for a key without expiry, -2 for a missing key.
fn remaining_time(millis: i64) -> Duration {
    match millis {
        -1 => Ttl::MAX.as_duration(),
        millis => Duration::from_millis(u64::try_from(millis).unwrap_or(0)),
    }
}

/// The value for `name` in a reply: a map in RESP3, a list of names and values in RESP2.
pub(crate) fn entry<'a>(reply: Option<&'a Value>, name: &str) -> Option<&'a str> {
    match reply? {
        Value::Array(parts) => {
            let mut pairs = parts.as_chunks::<2>().0.iter();
            text(&pairs.find(|pair| text(&pair[0]) == Some(name))?[1])
        }
        Value::Map(pairs) => text(&pairs.iter().find(|(key, _)| text(key) == Some(name))?.1),
        _ => None,
    }
}

pub(crate) fn text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Some(text),
        _ => None,
    }
}

pub(crate) fn int(value: &Value) -> Option<i64> {
    match value {
        Value::Int(number) => Some(*number),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn names(key: &str) -> Vec<String> {
        let mut command = Cmd::new();
        add_keys(&mut command, "p", &LockKey::new(key).unwrap(), &Part::ALL);
        let bytes = command.args_iter().map(|arg| match arg {
            redis::Arg::Simple(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
            _ => unreachable!(),
        });
        bytes.collect()
    }

    #[test]
    fn add_keys_builds_unique_names_with_one_hash_tag() {
        assert_eq!(names("a/b")[0], "p:{a/b}:claim");
        assert_eq!(names("}x{")[3], "p:{%7Dx%7B}:token");
        let mut seen = std::collections::BTreeSet::new();
        for key in [
            "a", "ab", "a/b", "A", "}x{", "%7Dx%7B", "{}", "a}:claim", "%257B", "ключ",
        ] {
            for name in names(key) {
                let tag = name.split_once('{').unwrap().1.split_once('}').unwrap().0;
                assert!(!tag.is_empty());
                assert!(
                    !name
                        .replacen(&format!("{{{tag}}}"), "", 1)
                        .contains(['{', '}'])
                );
                assert!(seen.insert(name.clone()), "{name}");
                if name.ends_with("}:claim") {
                    let found = lock_of("p", name.as_bytes()).unwrap();
                    assert_eq!((found.0.as_str(), found.1), (key, Part::Claim));
                }
            }
        }
    }

    /// `list` finds a free lock with waiters by its queue key, and a held lock by its claim key.
    #[test]
    fn has_claim_is_false_for_free_lock() {
        let reply = |claim: &str| Value::Array(vec![Value::BulkString(claim.into())]);
        assert!(has_claim(&reply("+owner")));
        assert!(!has_claim(&reply("")));
        assert!(!has_claim(&Value::Nil));
    }

    #[test]
    fn pattern_escapes_wildcards_and_braces() {
        assert_eq!(pattern("p", "a*{"), "p:{a\\*%7B*");
    }

    #[test]
    fn text_accepts_all_string_reply_types() {
        let verbatim = redis::parse_redis_value(b"=5\r\ntxt:a\r\n").unwrap();
        assert_eq!(text(&verbatim), Some("a"));
        assert_eq!(text(&Value::SimpleString("a".into())), Some("a"));
        assert_eq!(text(&Value::BulkString("a".into())), Some("a"));
        assert_eq!(text(&Value::BulkString(vec![0xff])), None);
        assert_eq!(text(&Value::Int(1)), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn lock_of_round_trips_key_name(name in "([%{}:*a\u{e9} ]|%7B|%25|\\}:queue){1,12}") {
            let key = LockKey::new(name).unwrap();
            let stored = format!("p:{{{}}}:claim", tag(&key));
            prop_assert_eq!(lock_of("p", stored.as_bytes()), Some((key, Part::Claim)));
        }

        #[test]
        fn claim_value_round_trips_and_never_panics(
            label in "\\PC{1,20}",
            reason in proptest::option::of("\\PC{1,20}"),
            token in 1_u64..,
            cut in any::<prop::sample::Index>(),
            junk in "[\\n,0-9a\u{e9}+-]{0,6}",
        ) {
            let holder = Asker::new(Some(label), "host".to_owned(), 7).unwrap();
            let request = reason.as_ref().map(|it| format!("\n{it}")).unwrap_or_default();
            let stored = format!("-{0}\n{0}\n{token}\n5\n{1}{request}", OwnerId::GROUP, asker(&holder, true));
            let read = ClaimValue::read(&stored).unwrap().holder(5, Duration::ZERO).unwrap();
            prop_assert_eq!((&*read.asker, read.token.as_u64()), (&holder, token));
            prop_assert_eq!(read.revocation.as_deref(), reason.as_deref());

            let starts: Vec<_> = stored.char_indices().map(|(start, _)| start).collect();
            let (head, tail) = stored.split_at(*cut.get(&starts));
            for damaged in [head.to_owned(), format!("{head}{junk}{tail}")] {
                ClaimValue::read(&damaged);
                WaiterEntry::read(&damaged);
            }
        }
    }
}
