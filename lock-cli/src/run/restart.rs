//! `distlock run --restart`: runs the command whenever this process holds the lock.

use std::time::{Duration, Instant};

use distlock::{LockClient, OwnerId, TermBackoff, Wait};
use tokio::{signal::unix::SignalKind, time::sleep};

use super::{
    acquire, cannot_start, connect, job::Policy, keyboard::Keyboard, nested::OuterLocks,
    process_group::Group, progress, release, run_job,
};
use crate::{
    args::Run,
    failure::{Failure, Kind, warn},
    output::rounded,
    signals::Signals,
    stderr,
    store::Store,
};

/// A process that campaigns for the lock.
pub(super) struct Candidate<'a> {
    pub(super) args: &'a Run,
    pub(super) ttl: Duration,
    pub(super) policy: Policy,
    pub(super) outer_locks: OuterLocks,
    /// The signals for the command.
    pub(super) forwarded: Signals,
    pub(super) keyboard: &'a mut Keyboard,
}

/// What follows a term.
enum Next {
    Exit(i32),
    Restart { reason: String, term: Duration },
}

impl Candidate<'_> {
    /// Returns the exit code.
    pub(super) async fn run(mut self, store: &Store) -> Result<i32, Failure> {
        // A second listener, because the job consumes the signals that it forwards.
        let mut stop = Signals::not_ignored([
            SignalKind::interrupt(),
            SignalKind::quit(),
            SignalKind::terminate(),
        ])
        .map_err(cannot_start)?;
        let (client, _) = tokio::select! {
            connected = connect(store, Wait::AtMost(Duration::MAX)) => connected?,
            signal = stop.next() => return Ok(128 + signal),
        };
        let code = self.campaign(&client, &mut stop).await;
        stop.shut_down(client).await;
        code
    }

    async fn campaign(&mut self, client: &LockClient, stop: &mut Signals) -> Result<i32, Failure> {
        let mut backoff = TermBackoff::new(self.ttl);
        loop {
            let (reason, pause) = match stderr::without_blocking(self.term(client, stop)).await? {
                Next::Exit(code) => return Ok(code),
                Next::Restart { reason, term } => (reason, backoff.after(term)),
            };
            let message = format!("{reason}; rejoining the queue in {}", rounded(pause));
            warn(self.policy.json, message);
            tokio::select! {
                () = sleep(pause) => {}
                signal = stop.next() => return Ok(128 + signal),
            }
        }
    }

    /// Waits for the lock, runs the command and releases the lock.
    async fn term(&mut self, client: &LockClient, stop: &mut Signals) -> Result<Next, Failure> {
        let (args, policy) = (self.args, self.policy);
        let group = Group::start().map_err(cannot_start)?;
        let owner = OwnerId::random();
        let acquire = acquire(args, client, owner, (self.ttl, Wait::Forever), policy);
        let progress = progress::show(
            client,
            &args.claim.key,
            args.any.is_none().then_some(owner),
            policy.json,
        );
        let acquired = tokio::select! {
            biased;
            signal = stop.next() => return Ok(Next::Exit(128 + signal)),
            acquired = acquire => acquired?,
            never = progress => match never {},
        };
        // Signals to the standby, such as a SIGHUP to reload, are not meant for the new command.
        self.forwarded.take_pending();

        let elected = Instant::now();
        let outer_locks = self.outer_locks.clone();
        let signals = &mut self.forwarded;
        let ended = run_job(&acquired, group, outer_locks, policy, args, signals).await?;
        let term = elected.elapsed();
        self.keyboard.command_interrupted = ended.was_interrupted;
        let cannot_start = [Kind::NotExecutable, Kind::NotFound].map(|kind| kind.exit_code(0));
        let is_final =
            !ended.is_over || ended.was_interrupted || cannot_start.contains(&ended.code);
        let outcome = release(acquired.guard, ended, policy, &mut self.forwarded).await;
        // Some daemons only dump their threads on SIGQUIT. If the term ended with a loss, an earlier SIGQUIT therefore
        // does not stop the restarts.
        let is_lost = outcome.as_ref().is_err_and(|it| it.kind() == Kind::Lost);
        let quit = SignalKind::quit().as_raw_value();
        let signals = stop.take_pending();
        if is_final || signals.iter().any(|signal| *signal != quit || !is_lost) {
            return outcome.map(Next::Exit);
        }
        let reason = match outcome {
            Ok(code) => format!("the command exited with {code}"),
            Err(failure) if failure.kind() == Kind::Lost => failure.message().to_owned(),
            Err(failure) => return Err(failure),
        };
        Ok(Next::Restart { reason, term })
    }
}
