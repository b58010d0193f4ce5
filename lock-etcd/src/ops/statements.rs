//! Builds transactions and reads, and parses their replies.

use etcd_client::{
    Compare, CompareOp, GetOptions, GetResponse, KvClient, PutOptions, ResponseHeader, SortOrder,
    SortTarget, Txn, TxnOp, TxnOpResponse, TxnResponse,
};
use lock_core::{Claim, StoreError};

use crate::{
    connection::{Connection, Link},
    error::{Failure, unexpected_reply},
    record::{Entry, Name, Names},
};

/// The maximum number of attempts at a change that conflicts with concurrent ones.
pub(crate) const MAX_TRIES: u32 = 32;

/// A lock as a request sees it.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) first: Option<Entry>,
    /// The key that the request has put.
    pub(crate) own: Option<Entry>,
    /// The 1-based position of `own` among all keys of the lock, if known.
    pub(crate) position: Option<u32>,
    /// The number of keys of the lock.
    pub(crate) count: u32,
    /// The Raft term of the member that answered; 0 if a watch has reported it.
    pub(crate) term: u64,
}

impl View {
    /// Builds the reads for [`View::read`]: the lock's first key and key count, and, if given, `own` and the keys ahead
    /// of it.
    pub(crate) fn reads(name: &Name, own: Option<&Entry>) -> Vec<TxnOp> {
        let first = in_order().with_limit(1);
        let mut reads = vec![TxnOp::get(name.lock(), Some(first))];
        reads.extend(own.map(|own| TxnOp::get(own.key.as_str(), None)));
        reads.extend(own.filter(|own| own.created > 0).map(|own| {
            let ahead = GetOptions::new().with_prefix().with_keys_only();
            TxnOp::get(
                name.lock(),
                Some(ahead.with_max_create_revision(own.created)),
            )
        }));
        reads
    }

    /// Reads the reply to a transaction that ends with [`View::reads`].
    pub(crate) fn read(names: &Names, reply: &TxnReply) -> Result<Self, StoreError> {
        let mut reads = reply
            .responses
            .iter()
            .filter_map(|response| match response {
                TxnOpResponse::Get(get) => Some(get),
                _ => None,
            });
        let first = reads.next().ok_or_else(unexpected_reply)?;
        let own = reads.next().map(|own| only(names, own)).transpose()?;
        let (mut own, count) = (own.flatten(), first.count() as u32);
        let ahead = reads.next().map(|ahead| ahead.kvs().len() as u32);
        // A key that was created in this very transaction is the last one.
        if let Some(own) = &mut own {
            own.joined_at = (own.created == reply.revision).then_some(count);
        }
        Ok(Self {
            first: only(names, first)?,
            position: own.as_ref().and_then(|own| ahead.or(own.joined_at)),
            own,
            count,
            term: reply.term,
        })
    }

    /// The view of a request whose key is the first.
    pub(crate) fn of_first(own: Entry, term: u64) -> Self {
        Self {
            first: Some(own.clone()),
            own: Some(own),
            position: Some(1),
            count: 1,
            term,
        }
    }

    /// Whether another owner holds the lock exclusively.
    pub(crate) fn is_blocked_for(&self, claim: &Claim) -> bool {
        let first = self.first.as_ref();
        first.is_some_and(|first| !first.is_of(claim) && !first.is_shared())
    }

    /// Whether the owner of a request holds the lock exclusively.
    pub(crate) fn is_of(&self, claim: &Claim) -> bool {
        let first = self.first.as_ref();
        first.is_some_and(|first| first.is_of(claim) && !first.is_shared())
    }
}

pub(crate) fn in_order() -> GetOptions {
    GetOptions::new()
        .with_prefix()
        .with_sort(SortTarget::Create, SortOrder::Ascend)
}

/// Puts the request's key if the lock is free. Otherwise reads the lock, and with `queue` puts the key
/// anyway. A sole holder fits any limit, so the grant depends on nothing else.
pub(crate) fn attempt(names: &Names, name: &Name, entry: &Entry, queue: bool) -> Txn {
    let mut otherwise = View::reads(name, Some(entry));
    if queue {
        // A repeated request must not write the key again.
        otherwise.insert(0, TxnOp::txn(put_if_missing(names, entry)));
    }
    let is_free = Compare::create_revision(name.lock(), CompareOp::Equal, 0).with_prefix();
    Txn::new()
        .when([is_free, is_not_retired(names, entry)])
        .and_then([put(entry, Some(entry.lease))])
        .or_else(otherwise)
}

/// Puts the request's key if it is missing, and then counts the keys of the lock, which loads none of them.
pub(crate) fn join(names: &Names, name: &Name, entry: &Entry) -> Txn {
    let count = GetOptions::new().with_prefix().with_count_only();
    let join = [
        put(entry, Some(entry.lease)),
        TxnOp::get(name.lock(), Some(count)),
    ];
    Txn::new()
        .when([is_missing(entry), is_not_retired(names, entry)])
        .and_then(join)
}

fn put_if_missing(names: &Names, entry: &Entry) -> Txn {
    let put = put(entry, Some(entry.lease));
    Txn::new()
        .when([is_missing(entry), is_not_retired(names, entry)])
        .and_then([put])
}

/// The condition that a key does not exist.
pub(crate) fn is_missing(entry: &Entry) -> Compare {
    Compare::create_revision(entry.key.as_str(), CompareOp::Equal, 0)
}

/// The condition of every put that creates a key: its lease has not been retired.
pub(crate) fn is_not_retired(names: &Names, entry: &Entry) -> Compare {
    Compare::create_revision(names.retired(entry.lease), CompareOp::Equal, 0)
}

/// The condition that a key has not changed since it was read.
pub(crate) fn is_unchanged(entry: &Entry) -> Compare {
    Compare::mod_revision(entry.key.as_str(), CompareOp::Equal, entry.modified)
}

pub(crate) fn delete(entry: &Entry) -> TxnOp {
    TxnOp::delete(entry.key.as_str(), None)
}

/// Changes a key if it has not changed since it was read; reads it otherwise.
pub(crate) fn change(entry: &Entry, operations: impl Into<Vec<TxnOp>>) -> Txn {
    Txn::new()
        .when([is_unchanged(entry)])
        .and_then(operations)
        .or_else([TxnOp::get(entry.key.as_str(), None)])
}

/// Writes keys, and deletes those without holds, if none of them has changed since it was read.
pub(crate) fn rewrite(entries: &[Entry]) -> (Vec<Compare>, Vec<TxnOp>) {
    let operation = |entry: &Entry| match entry.value.holds[..] {
        [] => delete(entry),
        _ => put(entry, None),
    };
    let both = |entry| (is_unchanged(entry), operation(entry));
    entries.iter().map(both).unzip()
}

/// Writes an entry with a new lease, or with the one that its key has.
pub(crate) fn put(entry: &Entry, lease: Option<i64>) -> TxnOp {
    let options = match lease {
        Some(lease) => PutOptions::new().with_lease(lease),
        None => PutOptions::new().with_ignore_lease(),
    };
    TxnOp::put(entry.key.as_str(), entry.value.to_bytes(), Some(options))
}

/// Reads the key in the reply to a [`change`] that did not succeed; `None` when it is gone.
pub(crate) fn conflicting_entry(
    names: &Names,
    reply: &TxnReply,
) -> Result<Option<Entry>, StoreError> {
    match reply.responses.as_slice() {
        [TxnOpResponse::Get(get)] => only(names, get),
        _ => Err(unexpected_reply()),
    }
}

pub(crate) fn only(names: &Names, get: &GetResponse) -> Result<Option<Entry>, StoreError> {
    get.kvs().first().map(|kv| names.entry(kv)).transpose()
}

pub(crate) fn term(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(0, ResponseHeader::raft_term)
}

/// The reply to a transaction.
#[derive(Clone, Debug)]
pub(crate) struct TxnReply {
    /// Whether its conditions were met.
    pub(crate) succeeded: bool,
    /// The replies to its operations.
    pub(crate) responses: Vec<TxnOpResponse>,
    pub(crate) revision: i64,
    /// The Raft term of the member that answered.
    pub(crate) term: u64,
    /// Whether the transaction was sent more than once, so that another copy may have been applied or still be in
    /// flight.
    pub(crate) repeated: bool,
}

impl TxnReply {
    /// The reply to a transaction inside this one.
    pub(crate) fn part(&self, response: &TxnResponse) -> Self {
        Self {
            succeeded: response.succeeded(),
            responses: response.op_responses(),
            ..*self
        }
    }
}

/// A client without its default limit of 4 MiB for a reply.
fn kv(link: &Link) -> KvClient {
    let kv = link.client.kv_client();
    kv.max_decoding_message_size(usize::MAX)
}

/// Sends a transaction to a member.
pub(crate) async fn txn(connection: &Connection, txn: &Txn) -> Result<TxnReply, Failure> {
    let sent = connection.send(|link| {
        let mut kv = kv(link);
        let txn = txn.clone();
        async move { kv.txn(txn).await }
    });
    let (response, repeated) = sent.await?;
    Ok(TxnReply {
        succeeded: response.succeeded(),
        responses: response.op_responses(),
        revision: response.header().map_or(0, ResponseHeader::revision),
        term: term(response.header()),
        repeated,
    })
}

pub(crate) async fn get(
    connection: &Connection,
    key: &str,
    options: GetOptions,
) -> Result<GetResponse, Failure> {
    let get = connection.call(|link| {
        let mut kv = kv(link);
        let (key, options) = (key.to_owned(), options.clone());
        async move { kv.get(key, Some(options)).await }
    });
    get.await
}
