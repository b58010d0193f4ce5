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

/// The output of `distlock try`.
#[derive(Debug, Serialize)]
pub(crate) struct TryOutput {
    pub(crate) key: LockKey,
    pub(crate) token: FencingToken,
    pub(crate) owner: OwnerId,
    pub(crate) holds: u32,
    pub(crate) ttl_ms: u64,
}

pub(crate) fn try_output(try_output: &TryOutput) -> String {
    let mut table = columns();
    let ttl = Duration::from_millis(try_output.ttl_ms);
    table.add_row(["lock", &name(&try_output.key)]);
    table.add_row(["token", &try_output.token.to_string()]);
    table.add_row(["owner", &try_output.owner.to_string()]);
    table.add_row(["lease left", &rounded(ttl)]);
    text(&table)
}

/// Formats a lock with its limit override and, if it is shared, its members.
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
    for (position, member) in (1..).zip(&group.members).filter(|_| is_shared(info)) {
        let description = format!("{}, owner {}", self::member(member, group), member.owner);
        table.add_row([format!("member {position}"), description]);
    }
    for (position, waiter) in (1..).zip(&info.waiters) {
        let waits = format!("{}, for {}", waiter.asker, rounded(waiter.waiting_for));
        table.add_row([format!("waiter {position}"), waits]);
    }
    text(&table)
}

/// Describes a member of a group.
pub(crate) fn member(member: &Member, group: &GroupInfo) -> String {
    let description = match member.mode {
        Mode::READ => "reads".into(),
        Mode::Shared { permits, limit, .. } => {
            format!("{permits} of {} permits", group.limit.unwrap_or(limit))
        }
        _ => "exclusive".into(),
    };
    let (held, left) = (rounded(member.held_for), rounded(member.remaining));
    format!(
        "{}, {description}, for {held}, lease left {left}",
        member.asker
    )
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
pub(crate) fn requested_mode(mode: Mode) -> String {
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

/// Formats the store's name and one line per setting.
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

/// Formats a key, in quotes if it has leading or trailing whitespace.
pub(crate) fn name(key: &LockKey) -> String {
    let name = key.as_str();
    if name.trim() == name {
        name.to_owned()
    } else {
        format!("{name:?}")
    }
}

/// Formats a count with its noun: `1 note`, `2 notes`.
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

/// Converts the result of a write, and ignores a closed pipe.
pub(crate) fn written(result: io::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(write_failure),
    }
}

/// Like [`print()`], but a closed pipe is a failure.
pub(crate) fn print_strict(text: &str) -> Result<(), Failure> {
    write(text).map_err(write_failure)
}

/// Writes a line to stdout.
pub(crate) fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}")?;
    stdout.flush()
}

fn write_failure(error: io::Error) -> Failure {
    Failure::new(Kind::Internal, format!("cannot write the result: {error}"))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn rounded_uses_at_most_two_units() {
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
    fn members_summarizes_readers_and_permits() {
        let group = |members: &[_]| crate::observe::tests::group(members, Mode::READ);
        let two = NonZeroU32::new(2).expect("not 0");
        let permits = Mode::shared(two, two);
        assert_eq!(members(&group(&[("a", Mode::READ)])), "1 reader");
        assert_eq!(members(&group(&[("a", Mode::READ); 3])), "3 readers");
        assert_eq!(
            members(&group(&[("a", permits); 2])),
            "4 permits, 2 holders"
        );
        assert_eq!(requested_mode(permits), "for 2 permits");
    }

    #[test]
    fn name_quotes_key_with_trailing_space() {
        for (key, shown) in [("stock", "stock"), ("stock ", "\"stock \""), ("a b", "a b")] {
            assert_eq!(name(&LockKey::new(key).expect("a key")), shown);
        }
    }
}
