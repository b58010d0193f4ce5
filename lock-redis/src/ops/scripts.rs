//! The scripts: one for each operation, and two for batches.

use std::time::Duration;

use redis::Script;

use crate::connection::script::Lua;

/// The scripts of one configuration.
#[derive(Debug)]
pub(crate) struct Scripts {
    pub(crate) acquire: Lua,
    /// Like `acquire`, with the token that other servers have granted.
    pub(crate) acquire_above: Lua,
    pub(crate) replace_ticket: Lua,
    pub(crate) release: Lua,
    pub(crate) batch: Lua,
    pub(crate) renew: Lua,
    pub(crate) shorten: Lua,
    pub(crate) force_release: Lua,
    pub(crate) request_release: Lua,
    pub(crate) inspect: Lua,
    pub(crate) acquire_shared: Lua,
    /// `acquire_shared` with [`Lua::needs_vote`] set.
    pub(crate) attempt_shared: Lua,
    pub(crate) release_shared: Lua,
    pub(crate) group_batch: Lua,
    pub(crate) limit: Lua,
    pub(crate) notify: Lua,
    pub(crate) members: Lua,
    pub(crate) migrating: Lua,
}

/// The text of a file in `lua/`.
macro_rules! lua {
    ($file:literal) => {
        include_str!(concat!("../lua/", $file))
    };
}

/// Replaces each line `--include lib/NAME.lua` with that file, since a script cannot load modules.
///
/// Defining a library's functions takes time at every call, so scripts include most of them after their fast path.
fn with_libraries(script: &str) -> String {
    let mut parts = script.split("--include ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once('\n').unwrap_or((part, ""));
        text += match name.trim_end() {
            "lib/begin_attempt.lua" => lua!("lib/begin_attempt.lua"),
            "lib/finish_attempt.lua" => lua!("lib/finish_attempt.lua"),
            "lib/forgotten.lua" => lua!("lib/forgotten.lua"),
            "lib/group.lua" => lua!("lib/group.lua"),
            "lib/guarded.lua" => lua!("lib/guarded.lua"),
            "lib/join.lua" => lua!("lib/join.lua"),
            "lib/queue.lua" => lua!("lib/queue.lua"),
            "lib/record.lua" => lua!("lib/record.lua"),
            _ => unreachable!("a script includes the unknown file {name}"),
        };
        text += rest;
    }
    text
}

impl Scripts {
    /// Embeds the durations in the scripts, since they are the same for every call. They are strings, because Lua would
    /// convert numbers at each use.
    pub(crate) fn new(claim_window: Duration, token_retention: Duration) -> Self {
        let times = format!(
            "local WINDOW, RETENTION = '{}', '{}'\n",
            millis(claim_window),
            millis(token_retention)
        );
        let writing = |text: &str| script(times.clone() + &with_libraries(text));
        let granting = |text: &str| Lua {
            grants: true,
            ..writing(text)
        };
        let attempting = |text: &str| Lua {
            needs_vote: true,
            ..granting(text)
        };
        let reading = |text: &str| Lua {
            only_reads: true,
            ..writing(text)
        };
        Self {
            acquire: attempting(lua!("acquire.lua")),
            acquire_above: granting(lua!("acquire_above.lua")),
            replace_ticket: writing(lua!("replace_ticket.lua")),
            release: writing(lua!("release.lua")),
            batch: attempting(lua!("batch.lua")),
            renew: granting(lua!("renew.lua")),
            shorten: writing(lua!("shorten.lua")),
            force_release: writing(lua!("force_release.lua")),
            request_release: writing(lua!("request_release.lua")),
            inspect: reading(lua!("inspect.lua")),
            acquire_shared: granting(lua!("acquire_shared.lua")),
            attempt_shared: attempting(lua!("acquire_shared.lua")),
            release_shared: writing(lua!("release_shared.lua")),
            group_batch: attempting(lua!("group_batch.lua")),
            limit: writing(lua!("limit.lua")),
            notify: writing(lua!("notify.lua")),
            migrating: granting(lua!("migrating.lua")),
            members: reading(lua!("members.lua")),
        }
    }
}

fn script(text: String) -> Lua {
    Lua {
        sha: Script::new(&text).get_hash().to_owned(),
        text,
        only_reads: false,
        grants: false,
        needs_vote: false,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX)
        .max(1)
}
