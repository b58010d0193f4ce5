//! Writes a lock's holders, merging them with changes made since the row was loaded.
//!
//! A plain compare-and-swap would lose to every renewal, and clients with shorter round trips could starve it. So the
//! write also describes its effect on each member. The server applies that to the current group, unless a concurrent
//! change has touched the same members or has used up the permits.

use std::collections::HashMap;

use lock_core::{
    Mode, OwnerId,
    backend::{Group, GroupMember, GroupRecord, Update, permits},
};
use serde_json::{Value, json};

use crate::record::Version;

/// `$3` has a record for each lock: the arguments of `SHARE`, and the [`fields`]. Rows are locked in the order of their
/// keys, as in all batches, so that batches do not deadlock. A volatile function in the select list runs after the sort
/// ("SELECT List" in Postgres' reference for `SELECT`).
///
/// The statement writes the [`MERGED`] group if there is one. Otherwise it writes the client's group, which requires the
/// same holders on the same server, and the same version of the row unless only the queue has changed. The version alone
/// proves nothing: after a crash or a failover has undone a commit, the next one can get its `ctid` and `xmin`. To keep the
/// token, the write also requires a live lease: an expiry changes no row, but lets `lock_in_transaction` take the lock.
///
/// A member that joins a different group than it loaded gets `changed`, so that its retry reads the right token.
///
/// The client cannot know who is next if the row has changed, or if it [says so](is_next_unknown). The write then also
/// notifies the first waiter (which notifies the next) and any waiter whose owner has joined.
pub(super) const WRITE: &str = r#"
    SELECT CASE WHEN done.is_other_group THEN 'changed' ELSE (done.result).answer END AS answer, (done.result).wake,
        COMMIT_COLUMNS
    FROM (
        SELECT w.n, new.is_merged AND new.token IS DISTINCT FROM w.old_token AS is_other_group,
            public.distlock_share_v4(w.process, $2, w.key, new.was, new.token, new.owner, new.holds, new.members, new.label, new.host,
                new.pid, new.since, new.expires, new.revocation, w.entered,
                w.notified || CASE WHEN l.waiters > 0 AND (w.is_next_unknown OR new.was IS DISTINCT FROM w.was) THEN
                    FIRST_WAITER || ARRAY(SELECT q.hold FROM WAITERS q
                        WHERE w.joined <> '{}' AND q.owner = ANY (w.joined) AND q.hold <> ALL (w.entered))
                END) AS result
        FROM (SELECT w.*, LATCHED AS process
            FROM json_to_recordset($3::text::json) AS w (n integer, key text, was text, token bigint, owner uuid,
                holds uuid[], members text, label text, host text, pid bigint, since bigint, expires bigint,
                revocation text, entered uuid[], notified uuid[], holders bigint, joined uuid[], patch jsonb,
                only_joins boolean, old_token bigint, old_revocation text, new_revocation text, max_permits bigint,
                max_waiters integer, old_limit bigint, is_next_unknown boolean, skipped integer)
            ORDER BY w.key COLLATE "C" OFFSET 0) w
        LEFT JOIN LATERAL (CURRENT_ROW) l ON true
        CROSS JOIN LATERAL (
            SELECT false AS is_merged,
                CASE WHEN HOLDERS <> w.holders OR l.token = w.token AND l.expires <= clock_timestamp()
                    THEN '(0,1)0' -- the version of no row
                    WHEN l.version <> w.was AND l.owner IS NOT NULL AND l.expires > clock_timestamp()
                    AND coalesce(l.waiters <= w.max_waiters, true)
                    THEN l.version ELSE w.was END AS was,
                w.token, w.owner, w.holds, w.members, w.label, w.host, w.pid, w.since, w.expires, w.revocation
            UNION ALL MERGED
            ORDER BY is_merged DESC LIMIT 1) new
        OFFSET 0) done
    ORDER BY done.n"#;

/// Applies the patch of write `w` to the group in row `l`. Returns nothing if the row is unchanged or the patch
/// conflicts.
///
/// Members whose lease has ended are dropped, and the others keep the longer lease. The permits of a member with an
/// exclusive hold are NULL.
///
/// Added permits assume the override that the client has loaded. The subqueries have the statement's snapshot, from before
/// its wait for the latches. They show that the override was unchanged then, and that [`SetLimit`](super::statements::SetLimit)
/// has not moved `since` afterward.
pub(super) const MERGED: &str = "
    SELECT true, l.version, l.token, CASE WHEN merged.members IS NOT NULL THEN l.owner END, l.holds,
        jsonb_set(stored.record, '{members}', merged.members)::text,
        l.label, merged.members#>>'{0,host}', (merged.members#>>'{0,pid}')::bigint,
        (extract(epoch FROM l.since) * 1000000)::bigint, merged.expires * 1000,
        CASE WHEN merged.is_asked THEN w.new_revocation END
    FROM (SELECT l.members::jsonb AS record, extract(epoch FROM clock_timestamp()) * 1000 AS now
        WHERE l.version IS DISTINCT FROM w.was AND w.patch IS NOT NULL
            AND l.owner = 'ffffffff-ffff-ffff-ffff-ffffffffffff'
            AND l.revocation IS NOT DISTINCT FROM w.old_revocation
            AND (w.only_joins OR w.old_token = l.token)
            AND coalesce(l.waiters <= w.max_waiters, true)
            AND (w.max_permits IS NULL
                OR w.old_limit IS NOT DISTINCT FROM (SELECT permits FROM public.distlock_limit WHERE key = w.key)
                AND l.since = (SELECT since FROM public.distlock_lock
                    WHERE key >= w.key AND key <= w.key ORDER BY key DESC LIMIT 1))
        OFFSET 0) stored
    CROSS JOIN LATERAL (
        SELECT jsonb_agg(m.record ORDER BY m.n, m.rank) FILTER (WHERE m.record IS NOT NULL) AS members,
            max((m.record->>'expires')::bigint) AS expires,
            bool_or(m.record IS NOT NULL AND m.record->>'revocation' IS DISTINCT FROM '') AS is_asked
        FROM (
            SELECT live.n, p.rank,
                CASE WHEN p.owner IS NULL THEN live.record
                    ELSE jsonb_set(p.record, '{expires}', to_jsonb(greatest(
                        (p.record->>'expires')::bigint, (live.record->>'expires')::bigint))) END AS record,
                p.owner IS NULL OR live.record->'holds' IS NOT DISTINCT FROM p.holds
                    AND (live.n IS NULL OR p.revocation IS NOT DISTINCT FROM
                        nullif(coalesce(live.record->>'revocation', l.revocation), '')) AS is_as_loaded
            FROM (SELECT * FROM jsonb_array_elements(stored.record->'members') WITH ORDINALITY e (record, n)
                WHERE (e.record->>'expires')::bigint > stored.now) live
            FULL JOIN jsonb_to_recordset(w.patch)
                AS p (rank integer, owner text, holds jsonb, revocation text, record jsonb)
                ON p.owner = live.record->>'owner'
            OFFSET 0) m
        CROSS JOIN LATERAL (
            SELECT CASE WHEN bool_and(hold->1 <> 'null') THEN max((hold#>>'{1,0}')::bigint) END AS permits
            FROM jsonb_array_elements(m.record->'holds') hold) held
        HAVING bool_and(m.is_as_loaded) AND count(m.n) > 0 AND count(held.permits) = count(m.record)
            AND coalesce(sum(held.permits) <= w.max_permits, true)) merged";

/// Returns the fields that [`WRITE`] needs to merge the update into a changed row.
pub(super) fn fields(was: &Version, update: &Update<'_>) -> serde_json::Result<Value> {
    let (before, after) = (update.before, update.state.group.as_ref());
    let old = by_owner(before);
    let new = by_owner(after);
    let members = after.iter().flat_map(|group| &group.members);
    let changed: Vec<_> = members
        .filter(|member| old.get(&member.owner) != Some(member))
        .collect();
    let has_grown = |member: &&GroupMember| match old.get(&member.owner) {
        Some(old) => !old.mode().covers(member.mode()),
        None => true,
    };
    let grown: Vec<_> = changed.iter().copied().filter(has_grown).collect();
    let joined: Vec<_> = grown.iter().map(|member| member.owner).collect();
    // A merge would keep the longer lease. The first waiter must learn of the earlier end.
    let is_shortened = |new: &&GroupMember| {
        old.get(&new.owner)
            .is_some_and(|old| old.expires > new.expires)
    };
    let has_shortened = changed.iter().any(is_shortened);
    let mut fields = json!({
        "holders": was.holders,
        "joined": joined,
        "is_next_unknown": has_shortened || is_next_unknown(update),
        "skipped": rows_to_skip(was, update),
    });
    let has_new_token =
        matches!((before, after), (Some(one), Some(other)) if one.token != other.token);
    let is_shared = |member: &&GroupMember| !member.mode().is_exclusive();
    if has_new_token || has_shortened || !old.values().chain(new.values()).all(is_shared) {
        return Ok(fields);
    }

    // Members that the write does not touch may still inherit the row's release request.
    let revocation = after.and_then(|group| group.revocation.as_deref());
    let revocation = revocation.or(was.revocation.as_deref());
    let mut patch = Vec::new();
    if let Some(group) = after {
        let mut part = Group::new(group.token, group.founder, group.since);
        part.revocation = revocation.map(Into::into);
        part.members = changed.iter().copied().cloned().collect();
        let mut record = serde_json::to_value(GroupRecord::new(&part))?;
        for (rank, member) in changed.iter().enumerate() {
            let mut entry = expected(member.owner, old.get(&member.owner).copied());
            entry["rank"] = rank.into();
            entry["record"] = record["members"][rank].take();
            patch.push(entry);
        }
    }
    let left = old.values().filter(|it| !new.contains_key(&it.owner));
    patch.extend(left.map(|member| expected(member.owner, Some(member))));

    // New members may join a group that has formed since the load. Any other change applies only to the loaded group.
    let only_joins = !patch.is_empty() && patch.iter().all(|entry| entry["holds"].is_null());
    fields["only_joins"] = only_joins.into();
    fields["old_token"] = before.map(|group| group.token.as_u64()).into();
    if !grown.is_empty() {
        let holds = grown.iter().flat_map(|member| &member.holds);
        let limits = holds.filter_map(|(_, mode)| limit(*mode, update));
        fields["max_permits"] = limits.min().into();
        fields["old_limit"] = update.state.limit.map(u32::from).into();
        fields["max_waiters"] = max_waiters(was, update).into();
    }
    fields["patch"] = patch.into();
    fields["old_revocation"] = was.revocation.as_deref().into();
    fields["new_revocation"] = revocation.into();
    Ok(fields)
}

/// Whether the write may make room for a waiter although it notifies none of those that it has loaded.
fn is_next_unknown(update: &Update<'_>) -> bool {
    let Some(first) = update.state.waiters().first() else {
        // The queue may continue behind the loaded front.
        return true;
    };
    // A shared request queues as an exclusive one, and then sets its mode, which does not change the lock's row. Among
    // mere readers it finds room by itself, so a writer that waits for those is left alone.
    let mut members = update.before.iter().flat_map(|group| &group.members);
    let may_be_full = update.state.limit.is_some() || members.any(|it| it.mode() != Mode::READ);
    first.permits.is_none() && may_be_full
}

/// How many rows of the queue the write skips to find the first waiter: those that are dead, and those that it admits.
fn rows_to_skip(was: &Version, update: &Update<'_>) -> i64 {
    let Some(first) = update.state.waiters().first() else {
        return was.front_rows;
    };
    let behind = was.front.iter().skip_while(|it| **it != first.hold);
    let admitted = behind.filter(|it| update.entered.contains(it)).count();
    // A first waiter that fits is notified anyway. It may have left by now, so the one behind the admitted is wanted.
    let mut next = update.state.next();
    let fits = next.next().is_some_and(|it| it.hold == first.hold);
    first.seq - 1 + if fits { admitted as i64 } else { 0 }
}

/// The maximum queue length at which the write may still be merged, or `None` for no limit. Queued requests have left
/// permits for the waiters ahead of them. An unqueued request cannot account for other unqueued requests or for new
/// waiters.
fn max_waiters(was: &Version, update: &Update<'_>) -> Option<u32> {
    if update.entered.iter().all(|hold| was.front.contains(hold)) {
        None
    } else if was.front.is_empty() {
        // All queued waiters are dead, and stay in the queue until the lock is free.
        Some(was.queue_length)
    } else {
        Some(0)
    }
}

fn by_owner(group: Option<&Group>) -> HashMap<OwnerId, &GroupMember> {
    let members = group.into_iter().flat_map(|group| &group.members);
    members.map(|member| (member.owner, member)).collect()
}

/// The state, except for the lease, that a member must still have on the server. Without `holds`, the member must not
/// exist.
fn expected(owner: OwnerId, loaded: Option<&GroupMember>) -> Value {
    let Some(member) = loaded else {
        return json!({ "owner": owner });
    };
    let holds = member.holds.iter();
    let holds: Vec<_> = holds.map(|(hold, mode)| (hold, permits(*mode))).collect();
    json!({ "owner": owner, "holds": holds, "revocation": member.revocation.as_deref() })
}

/// The limit that applies to a hold.
fn limit(mode: Mode, update: &Update<'_>) -> Option<u32> {
    let (_, own) = permits(mode)?;
    Some(update.state.limit.unwrap_or(own).get())
}
