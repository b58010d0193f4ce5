//! The simple subcommands: `inspect`, `list`, `limit`, `release`, `man` and `completions`.

use std::{
    collections::HashMap,
    io::{self, Write},
    num::NonZeroU32,
};

use clap::CommandFactory;
use clap_complete::Shell;
use distlock::{FencingToken, GroupInfo, Holder, LockInfo, LockKey, OwnerId, Page, Sharing};

use crate::{
    args::Args,
    commands::migration,
    failure::{Failure, Kind, warn, with_causes},
    output,
    sharing::{self, is_shared},
    store::Store,
};

pub(crate) async fn inspect(key: LockKey, store: &Store) -> Result<i32, Failure> {
    let (client, _) = store.connect_to_read().await?;
    let info = client.inspect(&key).await?.unwrap_or_else(|| LockInfo {
        key,
        holder: None,
        waiters: Vec::new(),
    });
    let group = if is_shared(&info) {
        client.inspect_group(&info.key).await?
    } else if client.capabilities().sharing == Sharing::Full {
        // An idle or exclusive lock can have a limit too.
        client
            .inspect_group(&info.key)
            .await
            .unwrap_or_else(|error| {
                let cause = with_causes(&error);
                warn(store.json, format!("the limit is unknown: {cause}"));
                GroupInfo::default()
            })
    } else {
        GroupInfo::default()
    };
    output::print(&if store.json {
        let mut object = lock_json(&info, group.limit);
        if is_shared(&info) {
            object["members"] = serde_json::json!(group.members);
        }
        object.to_string()
    } else {
        output::lock(&info, &group)
    })?;
    Ok(0)
}

/// A lock as a JSON object, with its limit override if it has one.
fn lock_json(info: &LockInfo, limit: Option<NonZeroU32>) -> serde_json::Value {
    let mut object = serde_json::json!(info);
    if let Some(limit) = limit {
        object["limit"] = limit.get().into();
    }
    object
}

pub(crate) async fn limit(
    key: LockKey,
    limit: Option<NonZeroU32>,
    store: &Store,
) -> Result<i32, Failure> {
    let client = store.despite_risks().connect().await?;
    client.set_limit(&key, limit.map(NonZeroU32::get)).await?;
    output::print(&match limit {
        _ if store.json => serde_json::json!({ "key": key, "limit": limit }).to_string(),
        Some(limit) => format!("set the limit of lock {key} to {limit}"),
        None => format!("lock {key} has no limit override; each client's limit applies"),
    })?;
    Ok(0)
}

pub(crate) async fn remove_member(
    key: LockKey,
    owner: OwnerId,
    store: &Store,
) -> Result<i32, Failure> {
    let client = store.despite_risks().connect().await?;
    if !client.remove_member(&key, owner).await? {
        let error = Failure::new(Kind::NotHeld, format!("lock {key} is not held by {owner}"));
        return Err(error.with_lock(&key, None));
    }
    output::print(&if store.json {
        serde_json::json!({ "released": key, "member": owner }).to_string()
    } else {
        format!("removed member {owner} from lock {key}")
    })?;
    Ok(0)
}

pub(crate) async fn list(prefix: &str, store: &Store) -> Result<i32, Failure> {
    let (client, both) = store.connect_to_read().await?;
    let mut locks = Vec::new();
    let mut page = Page::default();
    loop {
        let reply = client.list(prefix, page.clone()).await?;
        locks.extend(reply.locks);
        match reply.next {
            Some(cursor) => page.cursor = Some(cursor),
            None => break,
        }
    }
    locks.sort_by(|a, b| a.key.cmp(&b.key));
    let groups = sharing::groups(&client, &locks, usize::MAX).await;
    let limit = |info: &LockInfo| groups.get(&info.key)?.limit;
    let mut stores = HashMap::new();
    if let Some(both) = &both {
        for info in &locks {
            stores.insert(&info.key, migration::stores_of(both, info).await?);
        }
    }
    output::print(&if store.json {
        let objects = locks.iter().map(|info| {
            let mut object = lock_json(info, limit(info));
            if let Some(stores) = stores.get(&info.key) {
                object["stores"] = serde_json::json!(stores);
            }
            object
        });
        serde_json::Value::from_iter(objects).to_string()
    } else {
        output::locks(&locks, &groups, &stores)
    })?;
    Ok(0)
}

pub(crate) async fn release(
    key: LockKey,
    token: Option<FencingToken>,
    store: &Store,
) -> Result<i32, Failure> {
    let client = store.despite_risks().connect().await?;
    if token.is_some()
        && let Some(info) = client.inspect(&key).await?.filter(is_shared)
    {
        return Err(not_released(&key, token, info.holder));
    }
    if client.force_release(&key, token).await? {
        output::print(&if store.json {
            serde_json::json!({ "released": key }).to_string()
        } else {
            format!("lock {key} is released")
        })?;
        return Ok(0);
    }
    let holder = client.inspect(&key).await?.and_then(|info| info.holder);
    Err(not_released(&key, token, holder))
}

/// Returns the error for a `release` that changed nothing.
fn not_released(key: &LockKey, token: Option<FencingToken>, holder: Option<Holder>) -> Failure {
    let (kind, message) = match (&holder, token) {
        (Some(holder), Some(token)) if holder.token != token => (
            Kind::OtherToken,
            format!(
                "lock {key} was not released: it is held with token {}, not {token}, by {}",
                holder.token, holder.asker
            ),
        ),
        (Some(holder), Some(_)) if holder.owner == OwnerId::GROUP => (
            Kind::Usage,
            format!(
                "lock {key} is shared and all its holders have this token; release one with \
                 `--member OWNER` (`try` and `inspect` print the owner), or all with `--force`"
            ),
        ),
        _ => (Kind::NotHeld, format!("lock {key} is not held")),
    };
    Failure::new(kind, message).with_lock(key, holder)
}

pub(crate) async fn request_release(
    key: LockKey,
    reason: &str,
    store: &Store,
) -> Result<i32, Failure> {
    let client = store.despite_risks().connect().await?;
    if !client.request_release(&key, reason).await? {
        let error = Failure::new(Kind::NotHeld, format!("lock {key} is not held"));
        return Err(error.with_lock(&key, None));
    }
    output::print(&if store.json {
        serde_json::json!({ "asked": key }).to_string()
    } else {
        format!("sent a release request to the holder of lock {key}")
    })?;
    Ok(0)
}

/// Prints the man page for distlock or one of its commands.
pub(crate) fn man(command: Option<&str>) -> Result<i32, Failure> {
    let mut program = Args::command();
    program.build();
    let page = match command {
        None => program,
        Some(name) => program
            .find_subcommand(name)
            .cloned()
            .ok_or_else(|| Failure::new(Kind::Usage, format!("unknown command {name}")))?,
    };
    output::written(clap_mangen::Man::new(page).render(&mut io::stdout()))?;
    Ok(0)
}

/// Prints the completion script for a shell.
pub(crate) fn completions(shell: Shell) -> Result<i32, Failure> {
    // Buffer the script, because `generate` panics if writing fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "distlock", &mut script);
    output::written(io::stdout().write_all(&script))?;
    Ok(0)
}
