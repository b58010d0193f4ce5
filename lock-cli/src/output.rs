//! Writes results to stdout: tables for people, JSON for programs.

use std::{
    collections::HashMap,
    io::{self, Write},
    time::Duration,
};

use comfy_table::{Table, presets};
use distlock::{FencingToken, GroupInfo, LockInfo, LockKey, Member, Mode, OwnerId, SettingInForce};
use serde::Serialize;

use crate::{
    failure::{Failure, Kind},
    sharing::is_shared,
};

/// A lock that was just taken.
#[derive(Debug, Serialize)]
pub(crate) struct Taken {
    pub(crate) key: LockKey,
    pub(crate) token: FencingToken,
    pub(crate) owner: OwnerId,
    pub(crate) holds: u32,
    pub(crate) ttl_ms: u64,
}

pub(crate) fn taken(taken: &Taken) -> String {
    let mut table = columns();
    let ttl = Duration::from_millis(taken.ttl_ms);
    table.add_row(["lock", &name(&taken.key)]);
    table.add_row(["token", &taken.token.to_string()]);
    table.add_row(["owner", &taken.owner.to_string()]);
    table.add_row(["held for", &rounded(ttl)]);
    text(&table)
}

/// A lock, with its limit override and, if it is shared, its members.
pub(crate) fn lock(info: &LockInfo, group: &GroupInfo) -> String {
    let mut table = columns();
    table.add_row(["lock", &name(&info.key)]);
    match &info.holder {
        Some(holder) if is_shared(info) => {
            table.add_row(["token", &holder.token.to_string()]);
            table.add_row(["held for", &rounded(holder.held_for)]);
            if let Some(reason) = &holder.revocation {
                table.add_row(["asked to release", reason]);
            }
        }
        Some(holder) => {
            table.add_row(["holder", &holder.asker.to_string()]);
            table.add_row(["owner", &holder.owner.to_string()]);
            table.add_row(["token", &holder.token.to_string()]);
            table.add_row(["holds", &holder.holds.to_string()]);
            table.add_row(["held for", &rounded(holder.held_for)]);
            table.add_row(["lease left", &rounded(holder.remaining)]);
            if let Some(reason) = &holder.revocation {
                table.add_row(["asked to release", reason]);
            }
        }
        None if info.waiters.is_empty() => drop(table.add_row(["holder", "nobody"])),
        None => drop(table.add_row(["holder", "reserved for the first waiter"])),
    }
    if let Some(limit) = group.limit {
        table.add_row(["limit", &limit.to_string()]);
    }
    for (place, member) in (1..).zip(&group.members).filter(|_| is_shared(info)) {
        let has = format!("{}, owner {}", self::member(member, group), member.owner);
        table.add_row([format!("member {place}"), has]);
    }
    for (place, waiter) in (1..).zip(&info.waiters) {
        let waits = format!("{}, for {}", waiter.asker, rounded(waiter.waiting_for));
        table.add_row([format!("waiter {place}"), waits]);
    }
    text(&table)
}

/// Describes a member of a group.
pub(crate) fn member(member: &Member, group: &GroupInfo) -> String {
    let has = match member.mode {
        Mode::READ => "reads".into(),
        Mode::Shared { permits, limit, .. } => {
            format!("{permits} of {} permits", group.limit.unwrap_or(limit))
        }
        _ => "exclusive".into(),
    };
    let (held, left) = (rounded(member.held_for), rounded(member.remaining));
    format!("{}, {has}, for {held}, lease left {left}", member.asker)
}

/// Summarizes the members of a group.
pub(crate) fn members(group: &GroupInfo) -> String {
    let members = &group.members;
    if members.iter().all(|member| member.mode == Mode::READ) {
        return count(members.len(), "reader");
    }
    let permits = members.iter().map(|member| match member.mode {
        Mode::Shared { permits, .. } => permits.get() as usize,
        _ => 1,
    });
    let permits = count(permits.sum(), "permit");
    format!("{permits}, {}", count(members.len(), "holder"))
}

/// Describes the mode that a waiter wants.
#[cfg(any(feature = "serve", feature = "watch"))]
pub(crate) fn wants(mode: Mode) -> String {
    match mode {
        Mode::READ => "to read".into(),
        Mode::Shared { permits, .. } => format!("for {}", count(permits.get() as usize, "permit")),
        _ => "to write".into(),
    }
}

/// A table of locks. It has a column for the stores during a move, and one for limit overrides if there are any.
pub(crate) fn locks(
    locks: &[LockInfo],
    groups: &HashMap<LockKey, GroupInfo>,
    stores: &HashMap<&LockKey, Vec<&str>>,
) -> String {
    let limit = |info: &LockInfo| groups.get(&info.key)?.limit;
    if locks.is_empty() {
        return "no locks".into();
    }
    let mut table = columns();
    let has_limits = locks.iter().any(|info| limit(info).is_some());
    let header = [
        "LOCK",
        "HOLDER",
        "TOKEN",
        "HELD FOR",
        "LEASE LEFT",
        "WAITERS",
    ];
    let header = header
        .into_iter()
        .chain((!stores.is_empty()).then_some("STORES"));
    table.set_header(header.chain(has_limits.then_some("LIMIT")));
    for info in locks {
        let mut row = vec![name(&info.key)];
        row.extend(match &info.holder {
            Some(holder) => [
                groups
                    .get(&info.key)
                    .map_or_else(|| holder.asker.to_string(), members),
                holder.token.to_string(),
                rounded(holder.held_for),
                rounded(holder.remaining),
            ],
            None => ["-"; 4].map(String::from),
        });
        row.push(info.waiters.len().to_string());
        row.extend(stores.get(&info.key).map(|stores| match stores[..] {
            [] => "-".to_owned(),
            [store] => store.to_owned(),
            _ => "both".to_owned(),
        }));
        row.extend(limit(info).map(|limit| limit.to_string()));
        table.add_row(row);
    }
    text(&table)
}

/// The store, and a line for each setting.
pub(crate) fn settings(store: &str, settings: &[SettingInForce]) -> String {
    let mut table = columns();
    for setting in settings {
        let origin = setting.origin.as_deref().unwrap_or("by default");
        table.add_row([setting.key, &setting.value, origin]);
    }
    format!("{store}\n\n{}", text(&table))
}

/// A table without borders. Long cells are not wrapped, so that `cut` and `grep` work.
pub(crate) fn columns() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table
}

/// The table as text, without the margin of its cells.
pub(crate) fn text(table: &Table) -> String {
    let lines: Vec<_> = table.lines().collect();
    let trimmed = lines
        .iter()
        .map(|line| line.strip_prefix(' ').unwrap_or(line).trim_end());
    trimmed.collect::<Vec<_>>().join("\n")
}

/// Formats a duration with two units at most: `706ms`, `1.5s`, `35s`, `1m 30s`, `304d 10h`.
pub(crate) fn rounded(duration: Duration) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3600, "h"), (60, "m"), (1, "s")];
    let seconds = duration.as_secs();
    let tenths = duration.subsec_millis() / 100;
    match (seconds, tenths) {
        (0, _) => return format!("{}ms", duration.as_millis()),
        (1..10, 1..) => return format!("{seconds}.{tenths}s"),
        _ => {}
    }
    let counts = UNITS.iter().scan(seconds, |left, (unit, name)| {
        let count = *left / unit;
        *left %= unit;
        Some((count, name))
    });
    let counts = counts.skip_while(|(count, _)| *count == 0).take(2);
    let shown = counts.filter(|(count, _)| *count > 0);
    let shown: Vec<_> = shown
        .map(|(count, name)| format!("{count}{name}"))
        .collect();
    shown.join(" ")
}

/// The name of a lock; in quotes if it begins or ends with a space, to make that visible.
pub(crate) fn name(key: &LockKey) -> String {
    let name = key.as_str();
    if name.trim() == name {
        name.to_owned()
    } else {
        format!("{name:?}")
    }
}

/// `1 note`, `2 notes`.
pub(crate) fn count(number: usize, what: &str) -> String {
    match number {
        1 => format!("1 {what}"),
        _ => format!("{number} {what}s"),
    }
}

/// Writes a result to stdout.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    written(write(text))
}

/// Converts the result of writing; a closed pipe is no failure.
pub(crate) fn written(result: io::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(not_written),
    }
}

/// Like [`print()`], but a closed pipe is a failure.
pub(crate) fn hand_out(text: &str) -> Result<(), Failure> {
    write(text).map_err(not_written)
}

/// Writes a line to stdout.
pub(crate) fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}")?;
    stdout.flush()
}

fn not_written(error: io::Error) -> Failure {
    Failure::new(Kind::Internal, format!("cannot write the result: {error}"))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn times_are_short() {
        for (millis, shown) in [
            (0, "0ms"),
            (706, "706ms"),
            (1000, "1s"),
            (1540, "1.5s"),
            (9990, "9.9s"),
            (35_800, "35s"),
            (60_000, "1m"),
            (90_000, "1m 30s"),
            (3_605_000, "1h"),
            (86_400_000, "1d"),
            (26_300_160_000, "304d 9h"),
        ] {
            assert_eq!(rounded(Duration::from_millis(millis)), shown);
        }
    }

    #[cfg(any(feature = "serve", feature = "watch"))]
    #[test]
    fn a_group_is_described_briefly() {
        let group = |members: &[_]| crate::observe::tests::group(members, Mode::READ);
        let two = NonZeroU32::new(2).expect("not 0");
        let permits = Mode::shared(two, two);
        assert_eq!(members(&group(&[("a", Mode::READ)])), "1 reader");
        assert_eq!(members(&group(&[("a", Mode::READ); 3])), "3 readers");
        assert_eq!(
            members(&group(&[("a", permits); 2])),
            "4 permits, 2 holders"
        );
        assert_eq!(wants(permits), "for 2 permits");
    }

    #[test]
    fn a_space_at_the_end_of_a_name_is_seen() {
        for (key, shown) in [("stock", "stock"), ("stock ", "\"stock \""), ("a b", "a b")] {
            assert_eq!(name(&LockKey::new(key).expect("a key")), shown);
        }
    }
}
