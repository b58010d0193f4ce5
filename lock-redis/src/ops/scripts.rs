//! The scripts: one for each operation, and two for batches.

use std::time::Duration;

use redis::Script;

use crate::connection::script::Lua;

/// The scripts of one configuration.
#[derive(Debug)]
pub(crate) struct Scripts {
    pub(crate) acquire: Lua,
    /// Like `acquire`, with the token that other servers have given.
    pub(crate) acquire_above: Lua,
    pub(crate) release: Lua,
    pub(crate) batch: Lua,
    pub(crate) renew: Lua,
    pub(crate) force_release: Lua,
    pub(crate) request_release: Lua,
    pub(crate) inspect: Lua,
    pub(crate) enter: Lua,
    pub(crate) leave: Lua,
    pub(crate) group_batch: Lua,
    pub(crate) limit: Lua,
    pub(crate) tell: Lua,
    pub(crate) members: Lua,
    pub(crate) migrating: Lua,
}

macro_rules! lua {
    ($($part:literal),+) => {
        concat!($(include_str!(concat!("../lua/", $part))),+)
    };
}

impl Scripts {
    /// The times are part of the text, since they differ between applications, not between calls. They
    /// are strings, because Lua would convert numbers at each use.
    pub(crate) fn new(claim_window: Duration, token_retention: Duration) -> Self {
        let times = format!(
            "local WINDOW, RETENTION, here, given = '{}', '{}', nil, nil\n",
            millis(claim_window),
            millis(token_retention)
        );
        let script = |text: &str| {
            let text = times.clone() + text;
            Lua {
                sha: Script::new(&text).get_hash().to_owned(),
                text,
                only_reads: false,
                grants: false,
            }
        };
        let granting = |text: &str| Lua {
            grants: true,
            ..script(text)
        };
        let guarded = |text: &str| {
            format!(
                "local function run()\n{text}\nend\n{}",
                lua!("lib/guarded.lua")
            )
        };
        // The uncontended case comes before the functions of lib/queue.lua: defining them takes time.
        let acquire = lua!("acquire/fast.lua", "lib/queue.lua", "acquire/slow.lua");
        Self {
            acquire: granting(acquire),
            acquire_above: granting(&format!("given = ARGV[4]\n{acquire}")),
            release: script(lua!(
                "release/fast.lua",
                "lib/queue.lua",
                "release/slow.lua"
            )),
            batch: granting(lua!("batch.lua")),
            renew: granting(lua!("renew.lua")),
            force_release: script(lua!("lib/queue.lua", "force_release.lua")),
            request_release: script(lua!("lib/queue.lua", "request_release.lua")),
            inspect: Lua {
                only_reads: true,
                ..script(lua!("inspect.lua"))
            },
            enter: granting(&guarded(lua!(
                "enter/fast.lua",
                "lib/queue.lua",
                "lib/group.lua",
                "enter/slow.lua"
            ))),
            leave: script(&guarded(lua!(
                "leave/fast.lua",
                "lib/queue.lua",
                "lib/group.lua",
                "leave/slow.lua"
            ))),
            group_batch: granting(&guarded(lua!("group_batch.lua"))),
            limit: script(&guarded(lua!(
                "lib/queue.lua",
                "lib/group.lua",
                "limit.lua",
                "tell.lua"
            ))),
            tell: script(&guarded(lua!("lib/queue.lua", "lib/group.lua", "tell.lua"))),
            migrating: granting(lua!("migrating.lua")),
            members: Lua {
                only_reads: true,
                ..script(lua!("members.lua"))
            },
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX)
        .max(1)
}
