//! Encodes batched requests, and decodes their replies.

use std::{cmp::Ordering, num::NonZeroU32, sync::Arc};

use lock_core::{Asker, Claim, Ttl};
use redis::{Cmd, Value};

use crate::{
    connection::script::Lua,
    ops::scripts::Scripts,
    record::{self, Part, add_keys, text},
};

/// A request that can be batched.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) claim: Claim,
    pub(crate) operation: Operation,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Operation {
    Release,
    Acquire(Ttl),
    /// Another exclusive attempt of a waiter. It needs its own script, which follows the batch that it has queued with.
    Retry,
    /// Releases a shared lock.
    ReleaseShared,
    /// Acquires `permits` of a shared lock, unless that would exceed the limit.
    Join {
        ttl: Ttl,
        permits: NonZeroU32,
        limit: NonZeroU32,
    },
}

impl Operation {
    pub(crate) fn is_shared(self) -> bool {
        matches!(self, Self::ReleaseShared | Self::Join { .. })
    }
}

/// The store-wide settings for encoding keys and arguments.
#[derive(Clone, Debug)]
pub(crate) struct Format {
    pub(crate) prefix: String,
    /// Whether the user may notify waiters.
    pub(crate) can_notify: bool,
}

/// The encoding of one batch script.
pub(crate) trait Batch {
    fn script(scripts: &Scripts) -> &Lua;

    /// The order in which the script takes its requests.
    fn order(a: &Request, b: &Request) -> Ordering;

    /// Adds the keys and arguments.
    fn fill(format: &Format, command: &mut Cmd, requests: &[&Request]);

    /// For each request, the reply that its own script would give; `None` if it must be sent unbatched. The whole
    /// result is `None` if the reply cannot be read.
    fn answers(reply: Value, requests: &[&Request]) -> Option<Vec<Option<Value>>>;
}

/// Exclusive locks; see batch.lua.
pub(crate) enum Exclusive {}

impl Batch for Exclusive {
    fn script(scripts: &Scripts) -> &Lua {
        &scripts.batch
    }

    fn order(a: &Request, b: &Request) -> Ordering {
        let is_attempt = |request: &Request| request.operation != Operation::Release;
        is_attempt(a).cmp(&is_attempt(b))
    }

    fn fill(format: &Format, command: &mut Cmd, requests: &[&Request]) {
        let releases = requests.partition_point(|request| request.operation == Operation::Release);
        command.arg(releases + 2 * (requests.len() - releases));
        for (index, request) in requests.iter().enumerate() {
            let parts: &[Part] = if index < releases {
                &[Part::Claim]
            } else {
                &[Part::Claim, Part::Token]
            };
            add_keys(command, &format.prefix, &request.claim.key, parts);
        }
        command.arg(releases);
        let mut previous = PreviousArgs::default();
        for request in requests {
            command.arg(&record::id(&request.claim)[..]);
            if let Operation::Acquire(ttl) = request.operation {
                previous.add(format, command, ttl.as_millis(), &request.claim.asker);
            }
        }
    }

    fn answers(reply: Value, requests: &[&Request]) -> Option<Vec<Option<Value>>> {
        let Value::Array(answers) = reply else {
            return None;
        };
        let answers = answers.into_iter().map(|answer| match answer {
            Value::Int(1) => Some(Value::Int(0)),
            Value::Int(_) => None,
            token => Some(token),
        });
        (answers.len() == requests.len()).then(|| answers.collect())
    }
}

/// Shared locks; see group_batch.lua.
pub(crate) enum Shared {}

impl Shared {
    /// Groups sorted requests by lock.
    fn locks<'a, 'b>(requests: &'a [&'b Request]) -> impl Iterator<Item = &'a [&'b Request]> {
        requests.chunk_by(|a, b| a.claim.key == b.claim.key)
    }
}

impl Batch for Shared {
    fn script(scripts: &Scripts) -> &Lua {
        &scripts.group_batch
    }

    fn order(a: &Request, b: &Request) -> Ordering {
        let is_attempt = |request: &Request| request.operation != Operation::ReleaseShared;
        let keys = a.claim.key.cmp(&b.claim.key);
        keys.then_with(|| is_attempt(a).cmp(&is_attempt(b)))
    }

    fn fill(format: &Format, command: &mut Cmd, requests: &[&Request]) {
        command.arg(Self::locks(requests).count() * Part::GROUP_WITHOUT_QUEUE.len());
        for lock in Self::locks(requests) {
            let key = &lock[0].claim.key;
            add_keys(command, &format.prefix, key, &Part::GROUP_WITHOUT_QUEUE);
        }
        let mut previous = PreviousArgs::default();
        for lock in Self::locks(requests) {
            let releases =
                lock.partition_point(|request| request.operation == Operation::ReleaseShared);
            command.arg(releases).arg(lock.len() - releases);
            for Request { claim, operation } in lock {
                command
                    .arg(claim.owner.to_string())
                    .arg(claim.hold.to_string());
                if let Operation::Join {
                    ttl,
                    permits,
                    limit,
                } = operation
                {
                    command.arg(permits.get()).arg(limit.get());
                    previous.add(format, command, ttl.as_millis(), &claim.asker);
                }
            }
        }
    }

    fn answers(reply: Value, requests: &[&Request]) -> Option<Vec<Option<Value>>> {
        let Value::Array(replies) = reply else {
            return None;
        };
        let mut answers = Vec::with_capacity(requests.len());
        for (reply, lock) in replies.iter().zip(Self::locks(requests)) {
            let Value::Array(parts) = reply else {
                return None;
            };
            let [done, token, founder] = parts.as_slice() else {
                return None;
            };
            let joined = || {
                Value::Array(vec![
                    Value::Int(1),
                    token.clone(),
                    founder.clone(),
                    Value::Int(1),
                ])
            };
            let done = text(done)?.bytes().zip(lock);
            answers.extend(done.map(|(done, request)| match (done, request.operation) {
                (b'0', _) => None,
                (_, Operation::ReleaseShared) => Some(Value::Int(0)),
                _ => Some(joined()),
            }));
        }
        (answers.len() == requests.len()).then_some(answers)
    }
}

/// The TTL and asker of the previous attempt. A repeated value is sent as an empty argument.
#[derive(Default)]
struct PreviousArgs<'a>(Option<(u64, &'a Arc<Asker>)>);

impl<'a> PreviousArgs<'a> {
    fn add(&mut self, format: &Format, command: &mut Cmd, ttl: u64, asker: &'a Arc<Asker>) {
        let previous = self.0.replace((ttl, asker));
        if previous.is_some_and(|(previous, _)| previous == ttl) {
            command.arg("");
        } else {
            command.arg(ttl);
        }
        if previous.is_some_and(|(_, previous)| Arc::ptr_eq(previous, asker)) {
            command.arg("");
        } else {
            command.arg(record::asker(asker, format.can_notify));
        }
    }
}
