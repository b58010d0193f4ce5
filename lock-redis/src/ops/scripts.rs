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
    pub(crate) force_release: Lua,
    pub(crate) request_release: Lua,
    pub(crate) inspect: Lua,
    pub(crate) acquire_shared: Lua,
    pub(crate) release_shared: Lua,
    pub(crate) group_batch: Lua,
    pub(crate) limit: Lua,
    pub(crate) notify: Lua,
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

const ACQUIRE: &str = lua!("acquire/fast", "lib/record", "lib/queue", "acquire/slow");
const RELEASE: &str = lua!("release/fast", "lib/record", "lib/queue", "release/slow");
const ACQUIRE_SHARED: &str = concat!(
    lua!(
        "lib/record",
        "acquire_shared/fast",
        "lib/queue",
        "lib/group"
    ),
    "local function join()\n",
    lua!("acquire_shared/slow"),
    "end\nlocal function attempt_exclusive(ARGV)\n",
    lua!("acquire/fast", "acquire/slow"),
    "end\n",
    lua!("acquire_shared/refused")
);
const RELEASE_SHARED: &str = lua!(
    "lib/record",
    "release_shared/fast",
    "lib/queue",
    "lib/group",
    "release_shared/slow"
);
const LIMIT: &str = lua!("lib/record", "lib/queue", "lib/group", "limit", "notify");
const NOTIFY: &str = lua!("lib/record", "lib/queue", "lib/group", "notify");

impl Scripts {
    /// The times are part of the text, since they differ between applications, not between calls. They
    /// are strings, because Lua would convert numbers at each use.
    pub(crate) fn new(claim_window: Duration, token_retention: Duration) -> Self {
        let times = format!(
            "local WINDOW, RETENTION, own_channel, given_token = '{}', '{}', nil, nil\n",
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
            acquire_above: granting(&format!("given_token = ARGV[4]\n{ACQUIRE}")),
            replace_ticket: writing(lua!("lib/record", "lib/queue", "replace_ticket")),
            release: writing(RELEASE),
            batch: granting(lua!("lib/record", "batch")),
            renew: granting(lua!("lib/record", "renew")),
            force_release: writing(lua!("lib/record", "lib/queue", "force_release")),
            request_release: writing(lua!("lib/record", "request_release")),
            inspect: reading(lua!("inspect")),
            acquire_shared: granting(&guarded(ACQUIRE_SHARED)),
            release_shared: writing(&guarded(RELEASE_SHARED)),
            group_batch: granting(&guarded(lua!("lib/record", "group_batch"))),
            limit: writing(&guarded(LIMIT)),
            notify: writing(&guarded(NOTIFY)),
            migrating: granting(lua!("lib/record", "migrating")),
            members: reading(lua!("lib/record", "members")),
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
