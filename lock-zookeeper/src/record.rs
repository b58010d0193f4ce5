//! The names and the data of nodes. docs/storage.md defines the values that all stores share.
//!
//! Each lock is a container node, `/PREFIX/NAME`, which its creator or the server deletes when empty. `/PREFIX` is
//! persistent if it was created with a login, and a container otherwise. `NAME` is the lock key with everything but
//! ASCII letters, digits, `-` and `_` percent-encoded. The node has no data until a grant gets a second node or is
//! downgraded. It then contains JSON with the `token`, the `founder`, the holding `nodes`, and `modes`, the permits and
//! limits of members that hold less than their node names state.
//!
//! | Child node | Content |
//! | --- | --- |
//! | `OWNER-HOLD-SEQUENCE` | An ephemeral exclusive request: JSON with `ttl` in ms, `host`, `pid`, `label` and optionally `revocation`; `waited`, the ms until the grant, which counts only in a holder; and `expires`, which lets others delete the node `ttl` after its last write |
//! | `OWNER-HOLD-PERMITS.LIMIT_SEQUENCE` | The same, for a shared request |
//! | `limit-NUMBER` | The persistent `set_limit` override |
//!
//! The listed `nodes` hold the lock while any of them exists; otherwise the child with the lowest sequence number does.
//! The token is the first holder's `czxid`. Once the server's counter has run out, children numbered 2147483647 or
//! below zero come last, in the order of their `czxid`.
//!
//! The node names are enough to determine a queue's order and modes.

use std::{collections::BTreeMap, fmt::Write as _, num::NonZeroU32, sync::Arc};

use lock_core::{Asker, Claim, HoldId, LockKey, Mode, OwnerId, backend::permits};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

/// The path of a lock. ZooKeeper refuses some characters and names, so all special characters are encoded.
pub(crate) fn lock_path(root: &str, key: &LockKey) -> String {
    let mut path = format!("{root}/");
    for byte in key.as_str().bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => path.push(byte.into()),
            // Writing to a string cannot fail.
            _ => drop(write!(path, "%{byte:02X}")),
        }
    }
    path
}

/// Decodes the lock key from the name of a lock's node.
pub(crate) fn lock_of(name: &str) -> Option<LockKey> {
    let name = percent_decode_str(name).decode_utf8().ok()?;
    LockKey::new(name).ok()
}

/// The path of a lock request's node, without its mode and sequence number.
pub(crate) fn claim_path(lock: &str, claim: &Claim) -> String {
    node_id(lock, claim.owner, claim.hold)
}

/// Like [`claim_path`], but takes the owner and hold.
pub(crate) fn node_id(lock: &str, owner: OwnerId, hold: HoldId) -> String {
    format!("{lock}/{owner}-{hold}-")
}

/// The [`claim_path`] with which the path of a request's node begins.
pub(crate) fn id_of(path: &str) -> &str {
    let name = path.rfind('/').unwrap_or_default();
    // A sequence number can be negative, but an ID has no hyphen.
    let hyphen = path[name..].match_indices('-').nth(1);
    hyphen.map_or(path, |(index, _)| &path[..=name + index])
}

/// The path of the node that a lock request creates, without its sequence number.
pub(crate) fn node_path(claim_path: &str, mode: Mode) -> String {
    match permits(mode) {
        Some((permits, limit)) => format!("{claim_path}{permits}.{limit}_"),
        None => claim_path.to_owned(),
    }
}

/// The name prefix of the node that stores the limit override.
pub(crate) const LIMIT: &str = "limit-";

/// The parsed name of a lock request's node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) owner: OwnerId,
    pub(crate) hold: HoldId,
    pub(crate) mode: Mode,
    pub(crate) sequence: i32,
}

impl Node {
    pub(crate) fn read(name: &str) -> Option<Self> {
        let mut parts = name.splitn(3, '-');
        let owner = parts.next()?.parse().ok()?;
        let hold = parts.next()?.parse().ok()?;
        let rest = parts.next()?;
        let (mode, sequence) = match rest.split_once('_') {
            Some((shared, sequence)) => {
                let (permits, limit) = shared.split_once('.')?;
                let mode = Mode::shared(permits.parse().ok()?, limit.parse().ok()?);
                (mode, sequence)
            }
            None => (Mode::Exclusive, rest),
        };
        let sequence = sequence.parse().ok()?;
        Some(Self {
            name: name.to_owned(),
            owner,
            hold,
            mode,
            sequence,
        })
    }

    pub(crate) fn is_of(&self, claim: &Claim) -> bool {
        self.owner == claim.owner && self.hold == claim.hold
    }

    /// Whether the lock's counter had run out when this node was created, so that its number says nothing about its
    /// order. The counter stays at its maximum, since `DataTree.createNode` only lets it grow. Requests that the leader
    /// prepares before the previous one is committed get negative numbers (`PrepRequestProcessor`).
    pub(crate) fn is_unnumbered(&self) -> bool {
        self.sequence == i32::MAX || self.sequence < 0
    }
}

/// The data of a lock request's node, as JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Data {
    /// The length of its lease in milliseconds.
    pub(crate) ttl: u64,
    #[serde(flatten)]
    pub(crate) asker: Arc<Asker>,
    /// The reason of a release request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revocation: Option<Arc<str>>,
    /// The milliseconds between its creation and the grant, if it had to wait. It means nothing in a waiter's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waited: Option<u64>,
    /// Whether its guard is gone, so that any client may delete the node `ttl` after its `mtime`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) expires: bool,
}

/// The data of a lock's node, as JSON; empty while it has a single hold.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Entries {
    /// The token of the grant that has several holds.
    pub(crate) token: i64,
    /// The names of the nodes that share that grant. It lasts while one of them exists.
    pub(crate) nodes: Vec<String>,
    /// The owner that was granted the token.
    #[serde(default)]
    pub(crate) founder: Option<OwnerId>,
    /// The permits and the limits of downgraded nodes, which replace those in their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) modes: BTreeMap<String, (NonZeroU32, NonZeroU32)>,
}

pub(crate) fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

    use super::*;

    #[test]
    fn lock_path_is_unique_and_escaped() {
        let mut seen = Vec::new();
        for name in ["a", "A", "a/b", "a%2Fb", ".", "..", "ключ", "🔒", "a b"] {
            let key = LockKey::new(name).unwrap();
            let path = lock_path("/r", &key);
            let node = path.strip_prefix("/r/").unwrap();
            assert!(!node.contains(['/', '.']) && node.is_ascii(), "{node}");
            assert_eq!(lock_of(node), Some(key));
            assert!(!seen.contains(&path));
            seen.push(path);
        }
    }

    #[test]
    fn node_read_parses_mode_and_sequence() {
        let (owner, hold) = (OwnerId::random(), HoldId::random());
        let node = |number: &str| Node::read(&format!("{owner}-{hold}-{number}")).unwrap();
        let last = ["2147483646", "2147483647", "-2147483648"].map(node);
        assert_eq!(last.map(|node| node.is_unnumbered()), [false, true, true]);
        assert_eq!(node("0000000012").sequence, 12);
        assert_eq!(Node::read("lock-0000000012"), None);
        let shared = Mode::shared(2.try_into().unwrap(), 5.try_into().unwrap());
        for mode in [Mode::Exclusive, Mode::READ, shared] {
            let path = node_path(&format!("{owner}-{hold}-"), mode);
            let node = Node::read(&format!("{path}0000000012")).unwrap();
            assert_eq!((node.mode, node.sequence), (mode, 12));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn lock_of_inverts_lock_path(name in "([%/.a\u{e9} ]|%2F|\\PC){1,12}") {
            let key = LockKey::new(&name).unwrap();
            prop_assert_eq!(lock_of(&lock_path("", &key)[1..]), Some(key));
            // The name of a node that another program has created.
            lock_of(&name);
        }

        #[test]
        fn node_read_round_trips_and_never_panics(
            (owner, hold, sequence) in any::<(u128, u128, i32)>(),
            permits in any::<Option<(NonZeroU32, NonZeroU32)>>(),
            cut in any::<Index>(),
            junk in "[-_.+0-9a\u{e9}]{0,4}",
        ) {
            let (owner, hold) = (OwnerId::from_u128(owner), HoldId::from_u128(hold));
            let mode = permits.map_or(Mode::Exclusive, |(count, limit)| Mode::shared(count, limit));
            let path = node_path(&node_id("", owner, hold), mode);
            let mut name = format!("{}{sequence:010}", &path[1..]);
            let expected = Node { name: name.clone(), owner, hold, mode, sequence };
            prop_assert_eq!(Node::read(&name), Some(expected));

            let cut = cut.index(name.len());
            Node::read(&name[..cut]);
            name.replace_range(cut..=cut, &junk);
            Node::read(&name);
        }

        #[test]
        fn node_data_round_trips_and_never_panics(
            (ttl, waited, token) in any::<(u64, Option<u64>, i64)>(),
            (label, reason) in (prop::option::of("\\PC{1,20}"), prop::option::of("\\PC{1,20}")),
            founder in any::<Option<u128>>(),
            modes in prop::collection::btree_map("\\PC{1,9}", any::<(NonZeroU32, NonZeroU32)>(), 0..3),
            cut in any::<Index>(),
            junk in "[\",:0-9a\u{e9}{}\\[\\]-]{0,4}",
        ) {
            let asker = Arc::new(Asker::new(label, "host".to_owned(), 7).unwrap());
            let data = Data { ttl, asker, revocation: reason.map(Arc::from), waited, expires: waited.is_some() };
            let nodes = modes.keys().cloned().collect();
            let entries = Entries { token, nodes, founder: founder.map(OwnerId::from_u128), modes };
            let stored = [to_bytes(&data), to_bytes(&entries)];
            prop_assert_eq!(serde_json::from_slice::<Data>(&stored[0]).unwrap(), data);
            prop_assert_eq!(serde_json::from_slice::<Entries>(&stored[1]).unwrap(), entries);

            for mut bytes in stored {
                let cut = cut.index(bytes.len());
                bytes.splice(cut..=cut, junk.bytes());
                drop(serde_json::from_slice::<Data>(&bytes));
                drop(serde_json::from_slice::<Entries>(&bytes));
            }
        }
    }
}
