//! The leases of a group's members, as places in the text of its `state`.
//!
//! A renewal overwrites the digits of a lease and adds 1 to the row's `version`. So a row whose version has grown a
//! little has the same text apart from those digits, and another write can take them over from where they were when
//! it loaded the row. The servers' JSON functions would not keep the places: MySQL reformats the text.
//!
//! None of the patterns can occur within a JSON string, where a quote follows a backslash.

use std::{collections::HashMap, str};

use lock_core::{Claim, Mode, backend::permits};

use super::{Hex, NOW, join};
use crate::record::{LockRecord, json};

const MEMBER: &str = r#"{"owner":"#;
const LEASE: &str = r#","expires":"#;
/// The length of an owner, with its quotes.
const OWNER_LEN: usize = 34;
/// The length of a time between the years 2001 and 2286. Such times compare as strings as they do as numbers.
const DIGITS: usize = 13;

/// How far renewals can move a version while one write is in flight. Other writes choose among 2^63 versions.
pub(super) const MAX_RENEWALS: i64 = 1 << 16;

/// The SQL that finds a shared hold in `state`.
pub(super) struct HoldInGroup {
    /// Whether its owner has the hold, in this mode.
    exists: String,
    /// The position of its owner's lease.
    position: String,
}

impl HoldInGroup {
    pub(super) fn new(claim: &Claim, mode: Mode) -> Self {
        let member = Hex([MEMBER.as_bytes(), &json(&claim.owner)].concat());
        let member = format!("LOCATE({member},state)");
        let position = format!("LOCATE({},state,{member})+{}", Hex(LEASE), LEASE.len());
        let hold = Hex(json(&(claim.hold, permits(mode))));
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

    /// Returns `text`, which differs from `state` only in leases, with this one extended to `end` if it is live.
    /// `INSERT` at position 0 changes nothing.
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
    /// Its offset in the text.
    start: usize,
    end: i64,
}

impl Lease<'_> {
    /// Its digits in the current row.
    fn current(&self) -> String {
        format!("SUBSTRING(state,{},{DIGITS})", self.start + 1)
    }

    /// The same as a number. Times are merged as numbers, because MySQL, unlike MariaDB, reads a hexadecimal literal
    /// as an integer in a numeric context (its manual's "Hexadecimal Literals").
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

/// The values for a write that keeps the renewals since its load.
pub(super) struct Merged {
    pub(super) expires: String,
    pub(super) state: String,
    /// Conditions that no member was renewed whose lease had ended for the load.
    pub(super) conditions: Vec<String>,
    /// Whether the new text differs only in longer leases.
    pub(super) is_renewal: bool,
}

impl Merged {
    /// Replaces the group in `old`, which was loaded at `now`. Returns `None` if that is no group.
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
            let texts = between(&new.state, &new_leases);
            let parts = texts
                .iter()
                .zip(&ends)
                .map(|(text, end)| format!("{},CAST({end} AS BINARY)", Hex(text)));
            merged.state = format!("CONCAT({},{})", join(parts, ","), Hex(texts.last()?));
            // `GREATEST` needs two arguments.
            merged.expires = format!("GREATEST({},0)", ends.join(","));
            merged.is_renewal = texts == between(old, &old_leases)
                && old_leases
                    .iter()
                    .zip(&new_leases)
                    .all(|(old, new)| old.end <= new.end);
        }
        Some(merged)
    }
}

/// The text before each lease, and after the last one.
fn between<'a>(state: &'a [u8], leases: &[Lease<'_>]) -> Vec<&'a [u8]> {
    let mut texts = Vec::with_capacity(leases.len() + 1);
    let mut start = 0;
    for lease in leases {
        texts.push(&state[start..lease.start]);
        start = lease.start + DIGITS;
    }
    texts.push(&state[start..]);
    texts
}
