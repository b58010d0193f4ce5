//! The scripts of the plain store, and their replies.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use lock_core::{Asker, Holder, StoreError, Ttl};
use redis::{Script, Value};

use crate::{
    connection::script::Lua,
    error::unexpected_reply,
    record::{int, text},
};

macro_rules! script {
    ($file:literal, $only_reads:literal, $grants:literal) => {
        LazyLock::new(|| {
            let text = concat!(
                include_str!("../lua/plain/lib.lua"),
                include_str!(concat!("../lua/plain/", $file))
            );
            Lua {
                needs_vote: false,
                text: text.to_owned(),
                sha: Script::new(text).get_hash().to_owned(),
                only_reads: $only_reads,
                grants: $grants,
            }
        })
    };
}

pub(super) static ACQUIRE: LazyLock<Lua> = script!("acquire.lua", false, true);
pub(super) static RENEW: LazyLock<Lua> = script!("renew.lua", false, true);
pub(super) static RELEASE: LazyLock<Lua> = script!("release.lua", false, false);
pub(super) static FORCE_RELEASE: LazyLock<Lua> = script!("force_release.lua", false, false);
pub(super) static INSPECT: LazyLock<Lua> = script!("inspect.lua", true, false);

/// The label of a holder that is not a distlock client.
pub(super) const FOREIGN: &str = "another program";

pub(super) fn number(reply: &Value) -> Result<i64, StoreError> {
    int(reply).ok_or_else(|| unexpected_reply(reply))
}

/// Converts a result of `PTTL`, which is negative for a key that never expires.
pub(super) fn remaining(millis: i64) -> Duration {
    u64::try_from(millis).map_or(Ttl::MAX.as_duration(), Duration::from_millis)
}

/// Parses the result of `holder()`. A plain lock does not record the process or the time of the grant.
pub(super) fn holder(reply: &Value) -> Result<Holder, StoreError> {
    let parse = || {
        let [owner, token, holds, left] = reply.as_sequence()? else {
            return None;
        };
        let holds = u32::try_from(int(holds)?).ok()?;
        let label = if holds == 0 { FOREIGN } else { "distlock" };
        let asker = Asker::new(Some(label.to_owned()), "unknown host".to_owned(), 0);
        Some(Holder {
            owner: text(owner)?.parse().ok()?,
            asker: Arc::new(asker.ok()?),
            token: text(token)?.parse().ok()?,
            holds: holds.max(1),
            held_for: Duration::ZERO,
            remaining: remaining(int(left)?),
            revocation: None,
        })
    };
    parse().ok_or_else(|| unexpected_reply(reply))
}
