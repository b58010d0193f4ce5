//! Merges requests into as few statements as possible, and splits the results.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use lock_core::{
    Claim, LockKey, Moment, StoreError, Ttl,
    backend::{Group, Membership, Outcome, Tried, moment},
};
use tokio::sync::oneshot;

use super::{Execution, ExecutionReply, Output, Shortcut, Snapshot};
use crate::{
    error::read_only,
    record::LockRecord,
    statements::{Detail, NOW, QueueChange, Statements, new_version},
};

/// The maximum number of holds in one group that a statement extends, because it searches the group once per hold.
/// Above this, one load and one write are cheaper.
const MAX_EXTENDED_HOLDS: usize = 128;

pub(super) type Reply<T> = oneshot::Sender<Result<T, StoreError>>;
type ShortcutRequest = (Claim, Reply<Tried>);
type LoadRequest = (Vec<LockKey>, Reply<Arc<Snapshot>>);

#[derive(Debug)]
pub(super) enum Request {
    Shortcut(Shortcut, ShortcutRequest),
    Load(Detail, LoadRequest),
    Queue(QueueChange, Reply<ExecutionReply>),
    Script(Option<LockKey>, Vec<String>, Reply<ExecutionReply>),
}

impl Request {
    pub(super) fn may_release(&self) -> bool {
        matches!(
            self,
            Self::Shortcut(Shortcut::Release, _) | Self::Script(Some(_), ..)
        )
    }

    pub(super) fn is_canceled(&self) -> bool {
        match self {
            Self::Shortcut(_, (.., reply)) => reply.is_closed(),
            Self::Load(_, (_, reply)) => reply.is_closed(),
            Self::Queue(_, reply) | Self::Script(.., reply) => reply.is_closed(),
        }
    }
}

/// Statements, and the requests that they serve.
pub(super) struct Batch {
    pub(super) statements: Vec<String>,
    /// Whether the batch was already sent on a connection that failed.
    is_repeated: bool,
    callers: Callers,
}

enum Callers {
    Shortcut(Shortcut, Vec<ShortcutRequest>),
    Load(Vec<LoadRequest>),
    Queue(Vec<Reply<ExecutionReply>>),
    Script {
        row: Option<LockKey>,
        has_probe: bool,
        reply: Reply<ExecutionReply>,
    },
}

/// Merges requests. Reads come last, so that they see the writes.
///
/// A row that `is_locked` by another session is left out of shortcuts and probed before it is written, so that it
/// stalls the connection only once.
pub(super) fn merge(
    requests: Vec<Request>,
    sql: &Statements,
    is_locked: impl Fn(&LockKey) -> bool,
) -> Vec<Batch> {
    let (mut shortcuts, mut scripts, mut loads) = (Vec::new(), Vec::new(), Vec::new());
    let mut queues = Vec::new();
    for request in requests {
        match request {
            Request::Shortcut(_, (claim, reply)) if is_locked(&claim.key) => {
                let _ = reply.send(Ok(Tried::Missed));
            }
            Request::Shortcut(shortcut, request) => add(&mut shortcuts, shortcut, request),
            Request::Load(detail, request) => add(&mut loads, detail, request),
            Request::Queue(change, reply) => queues.push((change, reply)),
            Request::Script(row, statements, reply) => {
                let probe = row
                    .as_ref()
                    .filter(|key| is_locked(key))
                    .map(|key| sql.probe(key));
                let has_probe = probe.is_some();
                let statements = probe.into_iter().chain(statements).collect();
                scripts.push(Batch::new(
                    statements,
                    Callers::Script {
                        row,
                        has_probe,
                        reply,
                    },
                ));
            }
        }
    }
    for (_, requests) in &mut shortcuts {
        decline_large_groups(requests);
    }
    let shortcuts = shortcuts
        .into_iter()
        .filter(|(_, requests)| !requests.is_empty())
        .map(|(shortcut, requests)| Batch::shortcut(sql, shortcut, requests));
    let loads = loads.into_iter().map(|(detail, requests)| {
        let keys = requests.iter().flat_map(|(keys, _)| keys);
        Batch::new(vec![sql.load(keys, &detail)], Callers::Load(requests))
    });
    let queues = (!queues.is_empty()).then(|| Batch::queues(sql, queues));
    shortcuts
        .chain(scripts)
        .chain(queues)
        .chain(loads)
        .collect()
}

fn decline_large_groups(requests: &mut Vec<ShortcutRequest>) {
    if requests.len() <= MAX_EXTENDED_HOLDS {
        return;
    }
    let mut counts = HashMap::<LockKey, usize>::new();
    for (claim, ..) in requests.iter() {
        *counts.entry(claim.key.clone()).or_default() += 1;
    }
    for (.., reply) in
        requests.extract_if(.., |(claim, ..)| counts[&claim.key] > MAX_EXTENDED_HOLDS)
    {
        let _ = reply.send(Ok(Tried::Missed));
    }
}

fn add<K: PartialEq, T>(groups: &mut Vec<(K, Vec<T>)>, kind: K, item: T) {
    match groups.iter_mut().find(|(other, _)| *other == kind) {
        Some((_, items)) => items.push(item),
        None => groups.push((kind, vec![item])),
    }
}

impl Batch {
    fn new(statements: Vec<String>, callers: Callers) -> Self {
        Self {
            statements,
            is_repeated: false,
            callers,
        }
    }

    fn shortcut(sql: &Statements, shortcut: Shortcut, mut requests: Vec<ShortcutRequest>) -> Self {
        // All sessions lock rows in the same order.
        requests.sort_unstable_by(|(a, ..), (b, ..)| a.key.as_str().cmp(b.key.as_str()));
        let statements = shortcut_statements(sql, shortcut, &requests);
        Self::new(statements, Callers::Shortcut(shortcut, requests))
    }

    /// Prepares the batch to be resent after a connection failure.
    ///
    /// A shortcut gets a new version. Otherwise it would mistake the first attempt's write for its own, although that
    /// write may not be replicated yet.
    pub(super) fn repeat(&mut self, sql: &Statements) {
        self.is_repeated = true;
        if let Callers::Shortcut(shortcut, requests) = &self.callers {
            self.statements = shortcut_statements(sql, *shortcut, requests);
        }
    }

    fn queues(sql: &Statements, requests: Vec<(QueueChange, Reply<ExecutionReply>)>) -> Self {
        let (changes, replies): (Vec<_>, _) = requests.into_iter().unzip();
        let statements = sql.change_queues(&changes.iter().collect::<Vec<_>>(), false);
        Self::new(statements, Callers::Queue(replies))
    }

    /// The keys of the lock rows that the batch writes.
    pub(super) fn rows(&self) -> Vec<&LockKey> {
        match &self.callers {
            Callers::Shortcut(_, requests) => {
                requests.iter().map(|(claim, ..)| &claim.key).collect()
            }
            Callers::Load(_) | Callers::Queue(_) => Vec::new(),
            Callers::Script { row, .. } => row.iter().collect(),
        }
    }

    pub(super) fn is_canceled(&self) -> bool {
        match &self.callers {
            Callers::Shortcut(_, requests) => requests.iter().all(|(.., reply)| reply.is_closed()),
            Callers::Load(requests) => requests.iter().all(|(_, reply)| reply.is_closed()),
            Callers::Queue(replies) => replies.iter().all(Reply::is_closed),
            Callers::Script { reply, .. } => reply.is_closed(),
        }
    }

    /// Answers the callers with the output of each statement. Returns `false` if the server is read-only.
    pub(super) fn answer(self, mut outputs: Vec<Output>) -> bool {
        let is_repeated = self.is_repeated;
        match self.callers {
            Callers::Shortcut(Shortcut::Grant(ttl), requests) => {
                answer_leases(requests, ttl, &outputs, is_repeated);
            }
            Callers::Shortcut(Shortcut::Renew(ttl), requests) => {
                // A later try of a slow renewal can change the version before it is read. That does not matter if the
                // write has matched every row.
                if let [write, read] = &mut outputs[..]
                    && write.count != requests.len() as u64
                {
                    read.rows.retain(|row| row.bytes(2) == b"1");
                }
                answer_leases(requests, ttl, &outputs, is_repeated);
            }
            Callers::Shortcut(Shortcut::Extend(ttl), requests) => {
                answer_extensions(requests, ttl, &outputs);
            }
            Callers::Shortcut(Shortcut::Release, requests) => {
                answer_releases(requests, &outputs, is_repeated);
            }
            Callers::Script {
                has_probe, reply, ..
            } => {
                outputs.drain(..usize::from(has_probe));
                let _ = reply.send(Ok(ExecutionReply {
                    result: Execution::Done(outputs),
                    is_repeated,
                }));
            }
            Callers::Queue(replies) => {
                for reply in replies {
                    let _ = reply.send(Ok(ExecutionReply {
                        result: Execution::Done(Vec::new()),
                        is_repeated,
                    }));
                }
            }
            Callers::Load(requests) => {
                let snapshot = snapshot(outputs.pop().unwrap_or_default());
                for (_, reply) in requests {
                    let _ = reply.send(snapshot.clone());
                }
                return snapshot.is_ok();
            }
        }
        true
    }

    /// Replies to the callers when a statement hit a conflict or a row lock, after `done` statements succeeded.
    pub(super) fn answer_contended(self, done: usize, is_conflict: bool, error: &StoreError) {
        let is_repeated = self.is_repeated;
        match self.callers {
            Callers::Shortcut(_, requests) => {
                // The write is the second-to-last statement, or the only one.
                let may_be_applied = is_repeated || done > self.statements.len().saturating_sub(2);
                for (.., reply) in requests {
                    let _ = reply.send(Ok(missed(may_be_applied)));
                }
            }
            Callers::Script {
                has_probe, reply, ..
            } if is_conflict && done <= usize::from(has_probe) => {
                let _ = reply.send(Ok(ExecutionReply {
                    result: Execution::Conflict,
                    is_repeated,
                }));
            }
            Callers::Queue(replies) if is_conflict && done == 0 => {
                for reply in replies {
                    let _ = reply.send(Ok(ExecutionReply {
                        result: Execution::Conflict,
                        is_repeated,
                    }));
                }
            }
            _ => self.fail(error),
        }
    }

    /// Answers the callers after the server has rejected a statement. One lock may be the cause, so the engine repeats
    /// shortcuts lock by lock.
    pub(super) fn answer_rejected(self, error: &StoreError) {
        match self.callers {
            Callers::Shortcut(_, requests) if requests.len() > 1 => {
                for (.., reply) in requests {
                    let _ = reply.send(Ok(Tried::Unknown));
                }
            }
            _ => self.fail(error),
        }
    }

    pub(super) fn fail(self, error: &StoreError) {
        match self.callers {
            Callers::Shortcut(_, requests) => {
                for (.., reply) in requests {
                    let _ = reply.send(Err(error.clone()));
                }
            }
            Callers::Load(requests) => {
                for (_, reply) in requests {
                    let _ = reply.send(Err(error.clone()));
                }
            }
            Callers::Queue(replies) => {
                for reply in replies {
                    let _ = reply.send(Err(error.clone()));
                }
            }
            Callers::Script { reply, .. } => drop(reply.send(Err(error.clone()))),
        }
    }
}

fn shortcut_statements(
    sql: &Statements,
    shortcut: Shortcut,
    requests: &[ShortcutRequest],
) -> Vec<String> {
    let claims = Vec::from_iter(requests.iter().map(|(claim, _)| claim));
    let version = new_version();
    match shortcut {
        Shortcut::Grant(ttl) => vec![
            sql.grant(&claims, ttl, version),
            sql.written(&claims, version),
        ],
        Shortcut::Renew(ttl) => vec![
            sql.renew(&claims, ttl, version),
            sql.renewed(&claims, version),
        ],
        Shortcut::Extend(ttl) => vec![
            format!("SELECT {NOW}+1"),
            sql.extend(&claims, ttl),
            sql.rows(&claims),
        ],
        Shortcut::Release if claims.len() == 1 => vec![sql.release(&claims, version)],
        Shortcut::Release => {
            let holding = sql.holding(&claims);
            vec![holding.clone(), sql.release(&claims, version), holding]
        }
    }
}

/// Confirms grants and renewals by the version that was read back. The row count is ambiguous: an upsert reports 1 for
/// both an inserted and an unchanged row.
fn answer_leases(requests: Vec<ShortcutRequest>, ttl: Ttl, outputs: &[Output], is_repeated: bool) {
    let written = outputs.iter().flat_map(|output| &output.rows);
    let written: HashMap<_, _> = written.map(|row| (row.bytes(0), row)).collect();
    for (claim, reply) in requests {
        let member = |token| Outcome::Member(Membership::new(ttl, 1, token, claim.owner));
        let _ = reply.send(match written.get(claim.key.as_str().as_bytes()) {
            Some(row) => row.token(1).map(member).map(Tried::Done),
            None => Ok(missed(is_repeated)),
        });
    }
}

/// Confirms shared renewals from the rows read after the write, because other members can change the version at any
/// time. The write must have matched every row, or the rows may be stale or not yet durable.
fn answer_extensions(requests: Vec<ShortcutRequest>, ttl: Ttl, outputs: &[Output]) {
    let mut groups = HashMap::new();
    let mut start = Moment::default();
    if let [clock, write, read] = outputs
        && write.count == read.rows.len() as u64
        && let Some(Ok(millis)) = clock.rows.first().map(|row| row.number(0))
    {
        start = moment(millis);
        for row in &read.rows {
            let group = LockRecord::parse(row).ok().and_then(|it| it.group());
            groups.extend(group.map(|group| (row.bytes(0), group)));
        }
    }
    for (claim, reply) in requests {
        let group = groups.get(claim.key.as_str().as_bytes());
        let outcome = group.and_then(|group| extension_outcome(group, &claim, ttl, start));
        let _ = reply.send(Ok(outcome.map_or(Tried::Missed, Tried::Done)));
    }
}

/// Reports `Gone` only if the member is no longer in the row, because a delayed renewal could revive an expired one.
fn extension_outcome(group: &Group, claim: &Claim, ttl: Ttl, start: Moment) -> Option<Outcome> {
    if group.mode_of(claim.owner).is_none() {
        let taken_over = group.expires() > start;
        return Some(Outcome::Gone { taken_over });
    }
    group.confirm(claim, ttl, start).map(Outcome::Member)
}

/// Confirms releases by comparing the holds before and after the write, because the next holder may overwrite the
/// version at once. If the row count equals the number of holds that vanished, the write released exactly those.
fn answer_releases(requests: Vec<ShortcutRequest>, outputs: &[Output], is_repeated: bool) {
    fn names(output: &Output) -> HashSet<&[u8]> {
        output.rows.iter().map(|row| row.bytes(0)).collect()
    }
    let count = outputs.iter().map(|it| it.count as usize).sum::<usize>();
    let vanished = match outputs {
        [before, _, after] => &names(before) - &names(after),
        _ => HashSet::new(),
    };
    let (has_ended_all, is_exact) = (count == requests.len(), count == vanished.len());
    for (claim, reply) in requests {
        let has_vanished = vanished.contains(claim.key.as_str().as_bytes());
        let _ = reply.send(Ok(if has_ended_all || is_exact && has_vanished {
            Tried::Done(Outcome::Left(0))
        } else {
            missed(is_repeated || !is_exact && count > 0)
        }));
    }
}

fn missed(may_be_applied: bool) -> Tried {
    if may_be_applied {
        Tried::Unknown
    } else {
        Tried::Missed
    }
}

fn snapshot(output: Output) -> Result<Arc<Snapshot>, StoreError> {
    let mut rows = HashMap::<_, Vec<_>>::new();
    for row in output.rows {
        rows.entry(row.bytes(0).to_vec()).or_default().push(row);
    }
    let clock = rows.get(&b""[..]).and_then(|rows| rows.last());
    let clock = clock.filter(|clock| clock.bytes(2) == b"1");
    let clock = clock.ok_or_else(read_only)?;
    let (now_micros, server) = (clock.number(1)?, clock.number(3)?);
    Ok(Arc::new(Snapshot {
        now_micros,
        server,
        rows,
    }))
}
