//! `distlock run`.

mod blocked_signals;
pub(crate) mod job;
pub(crate) mod keyboard;
pub(crate) mod nested;
mod note;
pub(crate) mod process_group;
mod process_tree;
mod procfs;
pub(crate) mod progress;
mod restart;
pub(crate) mod spawn;
mod su;
pub(crate) mod supervisor;
pub(crate) mod systemd;
pub(crate) mod terminal;

use std::{
    io,
    time::{Duration, Instant},
};

use distlock::{Error, LockClient, LockGuard, OwnerId, Wait};
use tokio::time::{sleep, timeout};

use crate::{
    args::{OnLost, Run},
    failure::{Failure, Kind, report_exec_error, warn, with_causes},
    output,
    run::{
        job::{Job, JobOutcome, Policy},
        keyboard::Keyboard,
        nested::OuterLocks,
        process_group::Group,
        restart::Candidate,
        spawn::CommandSpec,
    },
    signals::Signals,
    stderr,
    store::Store,
};

/// Returns the exit code of the command.
pub(crate) async fn run(args: Run, store: &Store, accepts_loss: bool) -> Result<i32, Failure> {
    let signals = Signals::forwarded().map_err(cannot_start)?;
    let mut keyboard = Keyboard::watch().map_err(cannot_start)?;
    let code = acquire_and_run(args, store, accepts_loss, signals, &mut keyboard).await;
    keyboard.propagate(code.as_ref().ok().copied());
    code
}

async fn acquire_and_run(
    args: Run,
    store: &Store,
    accepts_loss: bool,
    mut signals: Signals,
    keyboard: &mut Keyboard,
) -> Result<i32, Failure> {
    let outer_locks = OuterLocks::from_env(store)?;
    let key = &args.claim.key;
    let ttl = args.claim.ttl.unwrap_or(store.settings.config.ttl);
    let policy = Policy::new(&args, ttl, store.json, accepts_loss);
    if let (Some(min), Some(max)) = (args.min_hold, args.max_hold)
        && min > policy.longest_hold().unwrap_or(max)
    {
        let [min, max] = [min, max].map(output::rounded);
        let message = format!("--min-hold is {min}; it must be at most --max-hold, which is {max}");
        return Err(Failure::new(Kind::Usage, message));
    }
    if args.restart {
        if args.on_lost == OnLost::Warn {
            let message =
                "--restart cannot be used with --on-lost warn: two commands could run at once";
            return Err(Failure::new(Kind::Usage, message));
        }
        let candidate = Candidate {
            args: &args,
            ttl,
            policy,
            outer_locks,
            forwarded: signals,
            keyboard,
        };
        return candidate.run(store).await;
    }
    let wait = match args.wait {
        Some(wait) => wait,
        None if args.no_wait => Wait::No,
        None => Wait::Forever,
    };

    // Start the supervisor before acquiring the lock, to keep the hold time short.
    let group = Group::start().map_err(cannot_start)?;

    let (client, wait) = tokio::select! {
        connected = connect(store, wait) => connected?,
        signal = signals.next_terminating() => return Ok(128 + signal),
    };
    let owner = match args.claim.owner {
        Some(owner) => owner,
        None => tokio::select! {
            owner = outer_locks.owner_of(key, &client) => owner?,
            signal = signals.next_terminating() => return Ok(128 + signal),
        },
    };
    let acquired = tokio::select! {
        acquired = acquire(&args, &client, owner, (ttl, wait), policy) => acquired.map(Ok),
        signal = signals.next_terminating() => Ok(Err(signal)),
        never = progress::show(&client, key, args.any.is_none().then_some(owner), store.json) => match never {},
    };
    let code = match acquired {
        Ok(Ok(acquired)) => {
            let hold = async {
                let ended =
                    run_job(&acquired, group, outer_locks, policy, &args, &mut signals).await?;
                keyboard.command_interrupted = ended.was_interrupted;
                let guard = acquired.guard;
                let guard = match args.min_hold {
                    // Another instance must be able to run the job. A handoff has no `min_hold`.
                    Some(_) if !ended.has_started => client.attach(&guard.detach()?, None).await?,
                    _ => guard,
                };
                release(guard, ended, policy, &mut signals).await
            };
            stderr::without_blocking(hold).await
        }
        Ok(Err(signal)) => Ok(128 + signal),
        Err(error) => Err(error.into()),
    };
    signals.shut_down(client).await;
    code
}

/// The lock under which the command runs.
struct Acquired {
    guard: LockGuard,
    /// The number of the item, with `--any`.
    item: Option<u32>,
}

/// Waits for the lock. With `--any`, the library creates the owner.
async fn acquire(
    args: &Run,
    client: &LockClient,
    owner: OwnerId,
    (ttl, wait): (Duration, Wait),
    policy: Policy,
) -> distlock::Result<Acquired> {
    // The two builders have these methods, but no common trait.
    macro_rules! with_options {
        ($builder:expr) => {{
            let mut builder = $builder.ttl(ttl).wait(wait);
            if let Some(limit) = policy.longest_hold() {
                builder = builder.max_hold(limit);
            }
            if let Some(time) = args.min_hold {
                builder = builder.min_hold(time);
            }
            builder
        }};
    }
    let Some(size) = args.any else {
        let guard = with_options!(args.claim.acquire(client, owner)).await?;
        return Ok(Acquired { guard, item: None });
    };
    let mut any = client.lock_any(&args.claim.key, size.get());
    if let Some(label) = &args.claim.label {
        any = any.label(label);
    }
    let (item, guard) = with_options!(any).await?;
    let item = Some(item);
    Ok(Acquired { guard, item })
}

/// The connection timeout without `--wait`. It allows for a server that is still starting, but a wrong address
/// eventually fails.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);

/// Even a short wait leaves this much time for connecting, which is enough to skip a silent host.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the store, and retries within `wait` while it is unreachable. Also returns the remaining wait.
pub(crate) async fn connect(store: &Store, wait: Wait) -> Result<(LockClient, Wait), Failure> {
    let started = Instant::now();
    let limit = match wait {
        Wait::No => Duration::ZERO,
        Wait::AtMost(limit) => limit,
        Wait::Forever => STORE_TIMEOUT,
    };
    let mut pause = Duration::from_millis(50);
    let cutoff = match wait {
        Wait::AtMost(limit) => limit
            .max(MIN_CONNECT_TIMEOUT)
            .max(store.settings.config.operation_timeout),
        Wait::No | Wait::Forever => Duration::MAX,
    };
    let mut last_error = None;
    loop {
        let attempt = timeout(cutoff.saturating_sub(started.elapsed()), store.connect());
        let Ok(connected) = attempt.await else {
            let message = format!("cannot connect within {}", output::rounded(cutoff));
            return Err(last_error.unwrap_or(Failure::new(Kind::StoreUnavailable, message)));
        };
        let left = limit.saturating_sub(started.elapsed());
        let error = match connected {
            Ok(client) => {
                let wait = match wait {
                    // Keep the wait nonzero, so that a free lock is still acquired.
                    Wait::AtMost(_) => Wait::AtMost(left.max(Duration::from_millis(1))),
                    wait => wait,
                };
                return Ok((client, wait));
            }
            Err(error) if error.kind() != Kind::StoreUnavailable || left.is_zero() => {
                return Err(error);
            }
            Err(error) => error,
        };
        if last_error.is_none() {
            warn(
                store.json,
                format!("{}; waiting for the store", error.message()),
            );
        }
        last_error = Some(error);
        sleep(pause.min(left)).await;
        pause = (2 * pause).min(Duration::from_secs(1));
    }
}

async fn run_job(
    Acquired { guard, item }: &Acquired,
    mut group: Group,
    outer_locks: OuterLocks,
    policy: Policy,
    args: &Run,
    signals: &mut Signals,
) -> Result<JobOutcome, Failure> {
    group.ready().map_err(cannot_start)?;
    let mut environment = outer_locks.environment(guard.key(), guard.token(), guard.owner());
    environment.extend(item.map(|item| ("DISTLOCK_ITEM", item.to_string())));
    let start = CommandSpec {
        command: &args.command,
        environment,
        takes_terminal: terminal::should_foreground_child(),
        json: policy.json,
        restarts: args.restart,
    };
    let is_executable = args.min_hold.is_none() || spawn::is_executable(&args.command[0]);
    let job = Job::start(guard, group, start, policy);
    Ok(match job {
        Ok(job) => {
            let mut ended = job.run(signals).await;
            // If the child process needs setup, only its exit code tells of a failure to execute the command.
            ended.has_started = !matches!(ended.code, 126 | 127) || is_executable;
            ended
        }
        Err(error) => JobOutcome {
            code: report_exec_error(&args.command[0], &error, policy.json, args.restart),
            lost: None,
            is_warned: false,
            is_over: true,
            was_interrupted: false,
            has_started: false,
        },
    })
}

/// Releases the lock, unless processes of the command may still run.
async fn release(
    guard: LockGuard,
    ended: JobOutcome,
    policy: Policy,
    signals: &mut Signals,
) -> Result<i32, Failure> {
    let key = guard.key().clone();
    let released = if ended.is_over {
        signals.unless_terminated(guard.release()).await
    } else {
        Some(guard.detach().map(drop))
    };
    if let Some(lost) = ended.lost {
        return Err(Failure::new(Kind::Lost, lost).with_lock(&key, None));
    }
    let Some(released) = released else {
        let message =
            format!("the store does not answer; lock {key} may stay held until its lease expires");
        warn(policy.json, message);
        return Ok(ended.code);
    };
    match released {
        Ok(()) if ended.is_over => {}
        Ok(()) => warn(
            policy.json,
            format!("a process cannot be killed; lock {key} stays held until its lease expires"),
        ),
        Err(error @ Error::Lost { .. }) if policy.kills() => return Err(error.into()),
        Err(Error::Lost { .. }) if ended.is_warned => {}
        Err(error) => warn(policy.json, with_causes(&error)),
    }
    Ok(ended.code)
}

fn cannot_start(error: io::Error) -> Failure {
    Failure::new(
        Kind::Internal,
        format!("cannot start a process group: {error}"),
    )
}
