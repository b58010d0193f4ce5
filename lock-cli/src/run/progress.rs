//! Progress messages while `run` or `try` waits: a spinner on a terminal, and occasional lines otherwise.

use std::{
    convert::Infallible,
    io::{self, IsTerminal},
    mem,
    time::Duration,
};

use distlock::{Asker, LockClient, LockInfo, LockKey, OwnerId};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;

use crate::{
    failure::{note, warn, with_causes},
    output::rounded,
    probe::refusal,
    run::procfs::Process,
    sharing::is_shared,
};

/// Without a terminal, a short wait is silent, so that cron sends no mail.
const LOG_DELAY: Duration = Duration::from_secs(5);
/// How often the reason for the wait is checked without a terminal.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Shows the reason for the wait until the future is dropped. Warns of a likely deadlock if an ancestor process holds
/// the lock. `owner` is `None` if the library creates it, so that the call cannot be reentrant.
pub(crate) async fn show(
    client: &LockClient,
    key: &LockKey,
    owner: Option<OwnerId>,
    json: bool,
) -> Infallible {
    const SPINNER_DELAY: Duration = Duration::from_millis(300);
    sleep(SPINNER_DELAY).await;
    if owner.is_some()
        && let Ok(Some(LockInfo {
            holder: Some(holder),
            ..
        })) = client.inspect(key).await
        && is_ancestor(&holder.asker)
    {
        let asker = &holder.asker;
        let what = format!(
            "lock {key} is held by {asker}, an ancestor of this process, so this may deadlock; \
             pass on DISTLOCK_KEY, DISTLOCK_TOKEN and DISTLOCK_OWNER to make the call reentrant"
        );
        warn(json, what);
    }
    let owner = owner.unwrap_or_else(OwnerId::random);
    if !json && io::stderr().is_terminal() {
        let spinner = Spinner::new();
        loop {
            let (WaitReason::Busy(message) | WaitReason::Refused(message)) =
                reason(client, key, owner).await;
            spinner.0.set_message(message);
            for _ in 0..10 {
                spinner.0.tick();
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
    sleep(LOG_DELAY - SPINNER_DELAY).await;
    let mut last_kind = None;
    loop {
        let reason = reason(client, key, owner).await;
        let kind = mem::discriminant(&reason);
        if last_kind.replace(kind) != Some(kind) {
            let (WaitReason::Busy(message) | WaitReason::Refused(message)) = reason;
            note(json, "waiting", message);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Why the lock has not been granted yet, with a message.
enum WaitReason {
    Busy(String),
    /// The store grants no locks.
    Refused(String),
}

async fn reason(client: &LockClient, key: &LockKey, owner: OwnerId) -> WaitReason {
    let info = match client.inspect(key).await {
        Ok(info) => info,
        Err(error) => {
            return WaitReason::Refused(format!("waiting for lock {key}: {}", with_causes(&error)));
        }
    };
    let waiters = info.iter().flat_map(|info| &info.waiters);
    let is_queued = waiters.into_iter().any(|waiter| waiter.owner == owner);
    // A waiter that is not in the queue may have been refused, for example by a server that is out of memory
    // but can be read. `acquire` reports that only at the end of the wait.
    let refusal = if is_queued {
        None
    } else {
        refusal(client).await
    };
    match refusal {
        Some(error) => WaitReason::Refused(format!(
            "waiting for lock {key}: the store is not granting locks: {error}"
        )),
        None => WaitReason::Busy(describe(key, owner, info)),
    }
}

/// Whether a process is an ancestor of this one; `false` without /proc.
fn is_ancestor(asker: &Asker) -> bool {
    let is_local = Asker::this_process(None).is_ok_and(|this| this.host() == asker.host());
    let mut pid = std::process::id();
    while is_local && pid > 1 {
        pid = Process::read(pid.cast_signed()).map_or(0, |process| process.parent.cast_unsigned());
        if pid == asker.pid() {
            return true;
        }
    }
    false
}

fn describe(key: &LockKey, owner: OwnerId, info: Option<LockInfo>) -> String {
    let Some(info) = info else {
        return format!("waiting for lock {key}");
    };
    let holder = info.holder.as_ref().map_or(String::new(), |holder| {
        let time = rounded(holder.held_for);
        if is_shared(&info) {
            format!(", held by readers or permit holders for {time}")
        } else {
            format!(", held by {} for {time}", holder.asker)
        }
    });
    let mut waiters = info.waiters.iter();
    let ahead = waiters.position(|waiter| waiter.owner == owner);
    let queue = match ahead {
        Some(ahead @ 1..) => format!(", {ahead} ahead in the queue"),
        _ => String::new(),
    };
    format!("waiting for lock {key}{holder}{queue}")
}

/// A spinner that disappears when it is dropped.
struct Spinner(ProgressBar);

impl Spinner {
    fn new() -> Self {
        let style = ProgressStyle::with_template("{spinner} {wide_msg}");
        let bar = ProgressBar::new_spinner();
        Self(match style {
            Ok(style) => bar.with_style(style),
            Err(_) => bar,
        })
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

#[cfg(all(test, any(feature = "serve", feature = "watch")))]
mod tests {
    use super::*;
    use crate::observe::tests::lock;

    /// The PID cannot identify a waiter, because it is only unique on one machine.
    #[test]
    fn describe_finds_queue_position_by_owner() {
        let mut info = lock("k", 7, Duration::from_secs(9));
        info.waiters.extend(lock("k", 8, Duration::ZERO).waiters);
        let owner = info.waiters[1].owner;
        let text = describe(&info.key.clone(), owner, Some(info.clone()));
        assert!(text.ends_with(", 1 ahead in the queue"), "{text}");
        let text = describe(&info.key.clone(), info.waiters[0].owner, Some(info));
        assert!(text.ends_with("for 3s"), "{text}");
    }
}
