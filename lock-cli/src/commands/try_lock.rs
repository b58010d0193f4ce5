//! `distlock try`: acquires a lock and leaves it held.

use std::env;

use distlock::{LockClient, LockGuard, Wait};

use crate::{
    args::{Claim, DEFAULT_TTL, Try},
    failure::{Failure, Kind},
    output,
    run::{self, keyboard::Keyboard, nested::OuterLocks, progress},
    signals::Signals,
    store::Store,
};

pub(crate) async fn try_lock(args: Try, store: &Store) -> Result<i32, Failure> {
    let failure = |error| Failure::new(Kind::Internal, format!("cannot handle signals: {error}"));
    if matches!(args.wait, Wait::No) {
        return try_until(&mut Signals::of([]).map_err(failure)?, args, store).await;
    }
    // An interrupted waiter must leave the queue before it exits.
    let mut signals = Signals::forwarded().map_err(failure)?;
    let keyboard = Keyboard::watch().map_err(failure)?;
    let code = try_until(&mut signals, args, store).await;
    keyboard.propagate(code.as_ref().ok().copied());
    code
}

async fn try_until(signals: &mut Signals, args: Try, store: &Store) -> Result<i32, Failure> {
    let outer_locks = OuterLocks::from_env(store)?;
    let has_variable = env::var_os("DISTLOCK_TTL").is_some_and(|it| !it.is_empty());
    if args.claim.ttl.is_none()
        && has_variable
        && store.origin("ttl") != Some("variable DISTLOCK_TTL")
    {
        let message = "DISTLOCK_TTL is invalid, so the lock could end early; write it like `10m`";
        return Err(Failure::new(Kind::Usage, message));
    }
    let (client, wait) = tokio::select! {
        connected = run::connect(store, args.wait) => connected?,
        signal = signals.next_terminating() => return Ok(128 + signal),
    };
    let code = tokio::select! {
        biased;
        signal = signals.next_terminating() => Ok(128 + signal),
        guard = acquire(&client, &args.claim, wait, &outer_locks, store) => match guard {
            Ok(guard) => print_and_detach(guard, store.json).await.map(|()| 0),
            Err(failure) => Err(failure),
        },
    };
    signals.shut_down(client).await;
    code
}

async fn acquire(
    client: &LockClient,
    claim: &Claim,
    wait: Wait,
    outer_locks: &OuterLocks,
    store: &Store,
) -> Result<LockGuard, Failure> {
    let owner = match claim.owner {
        Some(owner) => owner,
        None => outer_locks.owner_of(&claim.key, client).await?,
    };
    let longest = client.capabilities().max_ttl.as_duration();
    // A short TTL suits an application, which renews its locks. Nothing renews this one.
    let ttl = match store.settings.config.ttl {
        configured if configured > DEFAULT_TTL => configured,
        _ => DEFAULT_TTL.min(longest),
    };
    let ttl = claim.ttl.unwrap_or(ttl);
    let request = claim.acquire(client, owner).ttl(ttl).manual_renewal();
    if matches!(wait, Wait::No) {
        return Ok(request.try_acquire().await?);
    }
    let guard = tokio::select! {
        guard = request.wait(wait).acquire() => guard?,
        never = progress::show(client, &claim.key, Some(owner), store.json) => match never {},
    };
    Ok(guard)
}

async fn print_and_detach(guard: LockGuard, json: bool) -> Result<(), Failure> {
    let try_output = output::TryOutput {
        key: guard.key().clone(),
        token: guard.token(),
        owner: guard.owner(),
        holds: guard.holds(),
        ttl_ms: guard.ttl().as_millis() as u64,
    };
    let printed = output::print_strict(&if json {
        serde_json::json!(try_output).to_string()
    } else {
        output::try_output(&try_output)
    });
    if let Err(error) = printed {
        // Without the token, the user could not release it.
        guard.release().await?;
        return Err(error);
    }
    guard.detach()?;
    Ok(())
}
