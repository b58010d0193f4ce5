//! Updates the leases of group members in place, by their offsets in the `state` text.
//!
//! A renewal overwrites the digits of a lease and increments the row's `version`. A slightly higher version therefore
//! means that only those digits changed, and a concurrent write can copy them from the offsets that it loaded. The
//! servers' JSON functions would shift the offsets, because MySQL reformats the text.
//!
//! None of the patterns can occur within a JSON string, where quotes are escaped.

use std::{collections::HashMap, str};

use lock_core::{Claim, backend::permits};

use super::{Hex, NOW, join};
use crate::record::{LockRecord, json};

const MEMBER: &str = r#"{"owner":"#;
const LEASE: &str = r#","expires":"#;
/// The length of an owner, with its quotes.
const OWNER_LEN: usize = 34;
/// The digits of a timestamp between 2001 and 2286. Equal lengths make string order match numeric order.
const DIGITS: usize = 13;

/// How far renewals can move a version while one write is in flight. Other writes choose among 2^63 versions.
pub(super) const MAX_RENEWALS: i64 = 1 << 16;

/// The SQL that finds a shared hold in `state`.
pub(super) struct HoldInGroup {
    /// The condition that the owner has this hold in this mode.
    exists: String,
    /// The position of the owner's lease in `state`.
    position: String,
}

impl HoldInGroup {
    pub(super) fn new(claim: &Claim) -> Self {
        let member = Hex([MEMBER.as_bytes(), &json(&claim.owner)].concat());
        let member = format!("LOCATE({member},state)");
        let position = format!("LOCATE({},state,{member})+{}", Hex(LEASE), LEASE.len());
        let hold = Hex(json(&(claim.hold, permits(claim.mode))));
        Self {
            // A search from position 0 finds nothing.
            exists: format!("LOCATE({hold},state,{member}) BETWEEN 1 AND {position}"),
            position,
        }
    }

    /// The condition that the hold is live.
    pub(super) fn is_live(&self) -> String {
        let Self { exists, position } = self;
        format!("{exists} AND SUBSTRING(state,{position},{DIGITS})>CAST({NOW} AS BINARY)")
    }

    /// Wraps `text` in SQL that extends this lease to `end` if it is live. `text` must differ from `state` only in
    /// leases. `INSERT` at position 0 changes nothing.
    pub(super) fn extend(&self, text: &str, end: &str) -> String {
        let Self { exists, position } = self;
        let end = format!("CAST({end} AS BINARY)");
        format!(
            "INSERT({text},IF({exists} AND LENGTH({end})={DIGITS} AND SUBSTRING(state,{position},{DIGITS}) \
             BETWEEN CAST({NOW}+1 AS BINARY) AND {end},{position},0),{DIGITS},{end})"
        )
    }
}

/// The lease of one member.
struct Lease<'a> {
    owner: &'a [u8],
    /// The byte offset of the expiry in `state`.
    start: usize,
    end: i64,
}

impl Lease<'_> {
    /// SQL for this lease's digits in the current row.
    fn current(&self) -> String {
        format!("SUBSTRING(state,{},{DIGITS})", self.start + 1)
    }

    /// SQL for this lease's current expiry as a number. Times are merged as numbers, because MySQL, unlike MariaDB,
    /// reads a hexadecimal literal as an integer in a numeric context (its manual's "Hexadecimal Literals").
    fn current_end(&self) -> String {
        format!("CAST({} AS SIGNED)", self.current())
    }
}

/// Finds the leases in the `state` of a group. Returns `None` for any other text.
fn leases(state: &[u8]) -> Option<Vec<Lease<'_>>> {
    let text = str::from_utf8(state).ok()?;
    let mut leases = Vec::new();
    for (member, _) in text.match_indices(MEMBER) {
        let rest = &text[member + MEMBER.len()..];
        let start = member + MEMBER.len() + rest.find(LEASE)? + LEASE.len();
        let digits = text[start..].split([',', '}']).next()?;
        if digits.len() != DIGITS {
            return None;
        }
        leases.push(Lease {
            owner: rest.as_bytes().get(..OWNER_LEN)?,
            start,
            end: digits.parse().ok()?,
        });
    }
    (!leases.is_empty()).then_some(leases)
}

/// SQL expressions for a write that preserves the renewals made since the row was loaded.
pub(super) struct LeaseMerge {
    pub(super) expires: String,
    pub(super) state: String,
    /// Conditions that the leases that had expired at load time have not been renewed since.
    pub(super) conditions: Vec<String>,
    /// Whether the new text differs only in longer leases.
    pub(super) is_renewal: bool,
}

impl LeaseMerge {
    /// Builds a write that replaces `old`, which was loaded at `now`. Returns `None` if `old` is not a group.
    pub(super) fn new(old: &[u8], now: i64, new: &LockRecord) -> Option<Self> {
        let old_leases = leases(old)?;
        let by_owner: HashMap<_, _> = old_leases.iter().map(|it| (it.owner, it)).collect();
        // Returns the later of `end` and the owner's lease in the current row, as a number.
        let longer = |owner: &[u8], end: i64| match by_owner.get(owner) {
            Some(old) if old.end == end => old.current_end(),
            Some(old) if old.end < end => format!("GREATEST({},{end})", old.current_end()),
            // The owner is new, or has left and joined again.
            _ => end.to_string(),
        };
        let ended = old_leases.iter().filter(|lease| lease.end <= now);
        let conditions =
            ended.map(|lease| format!("{}={}", lease.current(), Hex(lease.end.to_string())));
        let mut merged = Self {
            expires: new.expires.to_string(),
            state: Hex(&new.state).to_string(),
            conditions: conditions.collect(),
            is_renewal: false,
        };
        if let Some(owner) = new.sole_owner() {
            merged.expires = longer(&json(&owner), new.expires);
        } else if !new.state.is_empty() {
            let new_leases = leases(&new.state)?;
            let ends = Vec::from_iter(new_leases.iter().map(|it| longer(it.owner, it.end)));
            let texts = split_around_leases(&new.state, &new_leases);
            let parts = texts
                .iter()
                .zip(&ends)
                .map(|(text, end)| format!("{},CAST({end} AS BINARY)", Hex(text)));
            merged.state = format!("CONCAT({},{})", join(parts, ","), Hex(texts.last()?));
            // `GREATEST` needs two arguments.
            merged.expires = format!("GREATEST({},0)", ends.join(","));
            merged.is_renewal = texts == split_around_leases(old, &old_leases)
                && old_leases
                    .iter()
                    .zip(&new_leases)
                    .all(|(old, new)| old.end <= new.end);
        }
        Some(merged)
    }
}

/// The text before each lease, and after the last one.
fn split_around_leases<'a>(state: &'a [u8], leases: &[Lease<'_>]) -> Vec<&'a [u8]> {
    let mut texts = Vec::with_capacity(leases.len() + 1);
    let mut start = 0;
    for lease in leases {
        texts.push(&state[start..lease.start]);
        start = lease.start + DIGITS;
    }
    texts.push(&state[start..]);
    texts
}
