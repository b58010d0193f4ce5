//! `distlock inspect --follow`: reports each change of a lock's holder.

use std::{io, time::Duration};

use distlock::{Holder, LockKey, OwnerId, Wait};

use crate::{
    failure::{Failure, warn, with_causes},
    output, run,
    store::Store,
};

/// Runs until the store fails permanently or stdout is closed.
pub(crate) async fn follow(key: LockKey, store: &Store) -> Result<i32, Failure> {
    let (client, _) = run::connect(&store.for_reading(), Wait::AtMost(Duration::MAX)).await?;
    let mut observer = client.observe(&key);
    loop {
        let holder = match observer.next().await {
            Ok(holder) => holder,
            Err(error) if error.is_retryable() => {
                let cause = with_causes(&error);
                warn(store.json, format!("{cause}; waiting for the store"));
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let line = if store.json {
            serde_json::json!({ "key": key, "holder": holder }).to_string()
        } else {
            describe(holder.as_ref())
        };
        match output::write(&line) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(0),
            written => output::written(written)?,
        }
    }
}

fn describe(holder: Option<&Holder>) -> String {
    match holder {
        None => "no holder".into(),
        Some(holder) if holder.owner == OwnerId::GROUP => format!("shared, token {}", holder.token),
        Some(holder) => format!("{}, token {}", holder.asker, holder.token),
    }
}
