//! Skips the checks for features that a store does not claim to have, and reports that.

use std::io::Write;

use super::{
    Subject,
    actor::{Actor, key, ttl},
};
use crate::{Fairness, Mode, Sharing};

/// An optional feature of a store.
#[derive(Clone, Copy)]
pub(super) enum Feature {
    Queue,
    Readers,
    Semaphores,
    Shortening,
}

/// Returns from a check unless the store has all these features.
macro_rules! needs {
    ($subject:expr, $($feature:ident),+) => {
        let features = [$($crate::conformance::needs::Feature::$feature),+];
        let path = std::any::type_name_of_val(&|| ());
        if !$crate::conformance::needs::has_all($subject, &features, path).await {
            return;
        }
    };
}
pub(super) use needs;

/// Returns whether the store has all `features`, and reports a skipped check otherwise. `path` is the type name of the
/// check, or of a closure within it.
pub(super) async fn has_all(subject: &dyn Subject, features: &[Feature], path: &str) -> bool {
    let actor = Actor::open(subject, &key("needs"), "holder").await;
    let sharing = actor.capabilities().sharing;
    for feature in features {
        let missing = match feature {
            Feature::Queue if !has_queue(&actor).await => "queue",
            Feature::Readers if !sharing.allows(Mode::READ) => "read-write locks",
            Feature::Semaphores if sharing != Sharing::Full => "semaphores",
            Feature::Shortening if !can_shorten(&actor).await => "`shorten`",
            _ => continue,
        };
        let check = path
            .rsplit("::")
            .find(|it| !it.starts_with('{'))
            .unwrap_or(path);
        // The test harness captures `eprintln!`, and shows it only after a failure.
        let line = format!("skipped {check}: the store has no {missing}\n");
        std::io::stderr().write_all(line.as_bytes()).ok();
        return false;
    }
    true
}

/// A store that promises no order may still have a queue.
async fn has_queue(holder: &Actor) -> bool {
    if holder.capabilities().fairness == Fairness::Fifo {
        return true;
    }
    let waiter = holder.rival("waiter").queueing();
    holder.expect_grant().await;
    let position = waiter.expect_busy().await.position;
    waiter.release().await;
    holder.expect_release().await;
    position.is_some()
}

async fn can_shorten(holder: &Actor) -> bool {
    holder.expect_grant().await;
    let mut short = holder.claim.clone();
    short.ttl = ttl(holder.claim.ttl.as_duration() / 4);
    holder.store.shorten(&short).await.expect("a reply");
    let info = holder.expect_in_use().await.holder.expect("a holder");
    holder.expect_release().await;
    info.remaining < holder.claim.ttl.as_duration() / 2
}
