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

/// Concatenates files of `lua/`. They share their local variables, so the order matters; each file's header names
/// what it follows. Fast paths come before `lib/`, because defining its functions takes time.
macro_rules! lua {
    ($($part:literal),+) => {
        concat!($(include_str!(concat!("../lua/", $part, ".lua"))),+)
    };
}

const ACQUIRE: &str = lua!("acquire/fast", "lib/queue", "acquire/slow");
const RELEASE: &str = lua!("release/fast", "lib/queue", "release/slow");
const ENTER: &str = lua!("enter/fast", "lib/queue", "lib/group", "enter/slow");
const LEAVE: &str = lua!("leave/fast", "lib/queue", "lib/group", "leave/slow");

impl Scripts {
    /// The times are part of the text, since they differ between applications, not between calls. They
    /// are strings, because Lua would convert numbers at each use.
    pub(crate) fn new(claim_window: Duration, token_retention: Duration) -> Self {
        let times = format!(
            "local WINDOW, RETENTION, here, given = '{}', '{}', nil, nil\n",
            millis(claim_window),
            millis(token_retention)
        );
        let writing = |text: &str| script(times.clone() + text);
        let granting = |text: &str| Lua {
            grants: true,
            ..writing(text)
        };
        let reading = |text: &str| Lua {
            only_reads: true,
            ..writing(text)
        };
        Self {
            acquire: granting(ACQUIRE),
            // This attempt does not queue, so the token takes the place of the channel.
            acquire_above: granting(&format!("given = ARGV[4]\n{ACQUIRE}")),
            release: writing(RELEASE),
            batch: granting(lua!("batch")),
            renew: granting(lua!("renew")),
            force_release: writing(lua!("lib/queue", "force_release")),
            request_release: writing(lua!("lib/queue", "request_release")),
            inspect: reading(lua!("inspect")),
            enter: granting(&guarded(ENTER)),
            leave: writing(&guarded(LEAVE)),
            group_batch: granting(&guarded(lua!("group_batch"))),
            limit: writing(&guarded(lua!("lib/queue", "lib/group", "limit", "tell"))),
            tell: writing(&guarded(lua!("lib/queue", "lib/group", "tell"))),
            migrating: granting(lua!("migrating")),
            members: reading(lua!("members")),
        }
    }
}

fn script(text: String) -> Lua {
    Lua {
        sha: Script::new(&text).get_hash().to_owned(),
        text,
        only_reads: false,
        grants: false,
    }
}

/// Wraps a script for shared locks; see `lua/lib/guarded.lua`.
fn guarded(text: &str) -> String {
    format!("local function run()\n{text}\nend\n{}", lua!("lib/guarded"))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX)
        .max(1)
}
