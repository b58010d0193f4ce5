//! Saves a round trip for a group with a single member: the statement that loads the lock also writes the result.
//!
//! The statement checks that the lock is in the one state for which the result is known in advance: free or with only this
//! hold, and without waiters. Its write requires that version of the row, and a sole holder fits any limit. The engine then
//! decides as always, from the row as it was loaded, and its write is skipped.

use lock_core::{
    FencingToken, LockKey, Moment,
    backend::{Change, LockState},
};
use serde_json::{Value, json};

use crate::record::Write;

/// Writes the shortcut `s` to the lock `loaded`, and yields whether it applied. `LATCHED` takes the lock's latch and
/// evaluates to the process ID.
pub(super) const WRITE: &str = "
    CASE WHEN loaded.queued > 0 THEN false
    WHEN s.members IS NOT NULL THEN
        CASE WHEN (loaded.owner IS NULL OR loaded.expires <= loaded.now) AND loaded.permit_limit IS NULL
            AND loaded.last_token < 9223372036854775807
        THEN (public.distlock_share_v4(LATCHED, false, loaded.key, loaded.version,
            greatest(loaded.last_token + 1, loaded.now), s.owner, s.holds,
            jsonb_set(jsonb_set(s.members::jsonb,
                '{members,0,since}', to_jsonb((loaded.now + s.since) / 1000)),
                '{members,0,expires}', to_jsonb((loaded.now + s.expires) / 1000))::text,
            s.label, s.host, s.pid, loaded.now + s.since, loaded.now + s.expires, NULL, '{}', '{}')).answer = 'done'
        END
    -- A longer record has several members, and is not worth parsing.
    WHEN s.leaving IS NOT NULL AND loaded.owner = s.owner AND length(loaded.members) < 2000 THEN
        CASE WHEN (SELECT members->1 IS NULL AND members#>'{0,holds,1}' IS NULL
                AND members#>'{0,owner}' = s.leaving->0 AND members#>'{0,holds,0,0}' = s.leaving->1
                AND (members#>>'{0,expires}')::bigint > loaded.now / 1000
            FROM (SELECT loaded.members::jsonb->'members' AS members OFFSET 0) record)
        THEN (public.distlock_share_v4(LATCHED, false, loaded.key, loaded.version,
            NULL, NULL, '{}', NULL, NULL, NULL, NULL, NULL, NULL, NULL, '{}', '{}')).answer = 'done'
        END
    END";

/// The fields of a shortcut, as a column definition list.
pub(super) const FIELDS: &str =
    "owner uuid, holds uuid[], members text, label text, host text, pid bigint,
    since bigint, expires bigint, leaving jsonb";

/// Returns a shortcut if `changes` is a single shared acquisition or a single release.
pub(super) fn shortcut(key: &LockKey, changes: &[Change]) -> Option<Value> {
    match changes {
        [Change::Leave(claim)] => Some(json!({
            "owner": uuid::Uuid::max(),
            "leaving": (claim.owner, claim.hold),
        })),
        [enter @ Change::Enter(claim, _)] if !claim.mode.is_exclusive() => {
            // Times are relative to zero. The statement adds the server's time and chooses the token.
            let (now, token) = (Moment::default(), FencingToken::new(1)?);
            let mut free = LockState::new(now, token, None, Vec::new(), 0, None);
            free.change(enter);
            let write = Write {
                key: key.clone(),
                was: None,
                group: Some(free.group?),
                entered: Vec::new(),
                notified: Vec::new(),
            };
            write.to_json().ok()
        }
        _ => None,
    }
}
