//! A store whose server is a `MemoryLock`, so that each operation is one atomic request.

use std::{fmt::Debug, num::NonZeroU32, sync::Arc};

use async_trait::async_trait;
use futures_util::FutureExt;
use lock_core::{
    Attempt, DistributedLock, Renewal,
    backend::{CLAIM_WINDOW, only, outcome_unknown},
    store::Composition,
    *,
};

use super::{
    Operation, Server,
    connection::{Connection, Statement},
    listening::ListenGuard,
    server::{Data, immediately},
};
use crate::{Process, check, executor::at, now};

#[derive(Debug)]
pub(super) struct MemoryStore(pub(super) Connection);

/// Names a lock request in the trace.
pub(super) fn name(claim: &Claim) -> String {
    let (label, hold) = (claim.asker.label().unwrap_or("-"), claim.hold.as_u128());
    format!("{} {label}/{:04x}", claim.key, hold as u16)
}

struct Acquire(Claim, Option<ProposedToken>);

/// The token with which other servers have granted a lock.
#[derive(Clone, Copy)]
struct ProposedToken {
    token: FencingToken,
    restores_vote: bool,
}

impl Statement for Acquire {
    /// An error if the server is not yet eligible to vote.
    type Output = Result<Attempt, StoreError>;

    fn operation(&self) -> Operation {
        Operation::Acquire
    }

    fn execute(&self, data: &Data) -> Self::Output {
        let Self(claim, above) = self;
        let has_vote = now() >= data.votes_from;
        let no_vote = || StoreError::transient("the server has just started");
        if !has_vote && above.is_none() {
            return Err(no_vote());
        }
        if let Some(voter) = data.voter.as_ref().filter(|_| claim.queue) {
            voter.remember_waiter(claim);
        }
        if let (Some(voter), Some(proposed)) = (&data.voter, above)
            && (has_vote || !proposed.restores_vote)
        {
            voter.skip_forgotten_tokens(&claim.key);
        }
        let attempt = data.change(&claim.key, |locks| match above {
            Some(proposed) => {
                immediately(locks.composition().try_acquire_above(claim, proposed.token))
            }
            None => immediately(locks.try_acquire(claim)),
        });
        if let Attempt::Granted(vote) = &attempt
            && data.voter.is_some()
        {
            check::voted(claim, vote);
            if !has_vote {
                return Err(no_vote());
            }
        } else if has_vote && above.is_some_and(|it| it.restores_vote) {
            check::vote_refused(claim);
        }
        Ok(attempt)
    }

    fn executed(&self, server: &Server, process: Process, attempt: &Self::Output) {
        let Ok(attempt) = attempt else { return };
        let is_busy = matches!(attempt, Attempt::Busy(_));
        if is_busy {
            check::refused(&self.0);
        }
        if is_busy && self.0.queue && (check::has_ended(&self.0) || server.was_released(&self.0)) {
            // A late request leaves a dead waiter. It expires by itself, as in the SQL stores.
            let (server, claim) = (server.clone(), self.0.clone());
            at(now() + CLAIM_WINDOW, move || server.expire_waiter(claim));
        }
        if self.0.queue || !is_busy {
            server.set_waiting(process, &self.0, is_busy);
        }
    }

    fn describe(&self, attempt: &Self::Output) -> String {
        let operation = if self.0.mode.is_exclusive() {
            "lock"
        } else {
            "share"
        };
        let result = match attempt {
            Ok(Attempt::Granted(it)) => format!("token {}, {} holds", it.token, it.holds),
            Ok(Attempt::Busy(it)) => {
                format!("busy, position {:?} of {}", it.position, it.queued)
            }
            _ => "no vote".to_owned(),
        };
        format!("{operation} {} = {result}", name(&self.0))
    }
}

struct Renew(Vec<Claim>);

impl Statement for Renew {
    type Output = Vec<Result<Renewal, StoreError>>;

    fn operation(&self) -> Operation {
        Operation::Renew
    }

    fn execute(&self, data: &Data) -> Self::Output {
        let renew = |claim: &Claim| {
            let locks = data.locks(&claim.key);
            let renewals = locks.renew(claim).now_or_never();
            renewals.expect("the store never waits")
        };
        self.0.iter().map(renew).collect()
    }

    fn describe(&self, renewals: &Self::Output) -> String {
        let one = |(claim, renewal): (&Claim, &Result<_, _>)| match renewal {
            Ok(Renewal::Renewed { ttl, .. }) => format!("{} = {ttl}", name(claim)),
            other => format!("{} = {other:?}", name(claim)),
        };
        let all: Vec<_> = self.0.iter().zip(renewals).map(one).collect();
        format!("renew {}", all.join("; "))
    }
}

struct ReleaseHold(Claim);

impl Statement for ReleaseHold {
    type Output = Release;

    fn operation(&self) -> Operation {
        Operation::Release
    }

    fn execute(&self, data: &Data) -> Release {
        data.change(&self.0.key, |locks| immediately(locks.release(&self.0)))
    }

    fn executed(&self, server: &Server, process: Process, _: &Release) {
        server.set_waiting(process, &self.0, false);
        server.set_released(&self.0);
        check::leases_changed(&self.0.key);
    }

    fn describe(&self, release: &Release) -> String {
        format!("release {} = {release:?}", name(&self.0))
    }
}

struct ForceRelease(LockKey, Option<FencingToken>);

impl Statement for ForceRelease {
    /// The holders that were force-released.
    type Output = Vec<Arc<Asker>>;

    fn operation(&self) -> Operation {
        Operation::Override
    }

    fn execute(&self, data: &Data) -> Self::Output {
        let Self(key, token) = self;
        data.change(key, |locks| {
            let members = immediately(locks.inspect_group(key)).members;
            if !immediately(locks.force_release(key, *token)) {
                return Vec::new();
            }
            members.into_iter().map(|member| member.asker).collect()
        })
    }

    fn executed(&self, server: &Server, _: Process, holders: &Self::Output) {
        check::leases_changed(&self.0);
        if !holders.is_empty() && check::is_force_release_expected(&self.0) {
            check::force_released(&self.0, holders);
            if let (Some(_), Some(token)) = (&server.data().voter, self.1) {
                check::vote_force_released(&self.0, token);
            }
        }
    }

    fn describe(&self, holders: &Self::Output) -> String {
        let labels: Vec<_> = holders.iter().filter_map(|it| it.label()).collect();
        format!("force-release {} = {labels:?}", self.0)
    }
}

/// An operator request other than a forced release, or a request that changes no lease.
struct GenericStatement<F>(Operation, &'static str, LockKey, F);

impl<T: Send + 'static, F> Statement for GenericStatement<F>
where
    F: Fn(&MemoryLock, &LockKey) -> T + Send + Sync + 'static,
{
    type Output = T;

    fn operation(&self) -> Operation {
        self.0
    }

    fn execute(&self, data: &Data) -> T {
        self.3(&data.locks(&self.2), &self.2)
    }

    fn describe(&self, _: &T) -> String {
        format!("{} {}", self.1, self.2)
    }
}

impl MemoryStore {
    async fn send_generic<T: Debug + Send + 'static>(
        &self,
        (operation, name): (Operation, &'static str),
        key: &LockKey,
        execute: impl Fn(&MemoryLock, &LockKey) -> T + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        let statement = GenericStatement(operation, name, key.clone(), execute);
        Ok(self.0.send(statement).await?.value)
    }
}

#[async_trait]
impl DistributedLock for MemoryStore {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.0.send(Acquire(claim.clone(), None)).await?.value
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        only(self.renew_all(std::slice::from_ref(claim)).await)
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        match self.0.send(Renew(claims.to_vec())).await {
            Ok(reply) => reply.value,
            Err(error) => vec![Err(error); claims.len()],
        }
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let reply = self.0.send(ReleaseHold(claim.clone())).await?;
        match reply.value {
            Release::NotHeld | Release::Withdrawn if reply.is_repeated => Err(outcome_unknown()),
            release => Ok(release),
        }
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = MemoryLock::new().capabilities();
        capabilities.in_order = true;
        // Real stores measure this when they are opened.
        capabilities.reply_time.record(2 * self.0.server.latency());
        capabilities
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        let locks = self.0.server.data().locks(&claim.key);
        let wait = async {
            let _listening = ListenGuard::begin(&self.0.server, claim);
            locks.wait(claim, busy).await;
        };
        self.0.notification(wait).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        let inspect = |locks: &MemoryLock, key: &_| immediately(locks.inspect(key));
        self.send_generic((Operation::Inspect, "inspect"), key, inspect)
            .await
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        let inspect = |locks: &MemoryLock, key: &_| immediately(locks.inspect_group(key));
        self.send_generic((Operation::Inspect, "inspect"), key, inspect)
            .await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        assert!(self.0.server.data().voter.is_none(), "voters do not list");
        let (prefix, all) = (prefix.to_owned(), LockKey::new("*").expect("a valid key"));
        let list = move |locks: &MemoryLock, _: &_| immediately(locks.list(&prefix, page.clone()));
        self.send_generic((Operation::Inspect, "list"), &all, list)
            .await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let reply = self.0.send(ForceRelease(key.clone(), token)).await?;
        Ok(!reply.value.is_empty())
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let reason = reason.to_owned();
        let request = move |locks: &MemoryLock, key: &_| {
            immediately(locks.request_release(key, token, &reason))
        };
        self.send_generic((Operation::Override, "request release"), key, request)
            .await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        let set = move |locks: &MemoryLock, key: &_| immediately(locks.set_limit(key, limit));
        self.send_generic((Operation::Override, "set limit"), key, set)
            .await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        check::opened_handle(&self.0.server);
        Ok(self.0.server.connect())
    }

    async fn server_changed(&self) {
        self.0.server_changed().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.0.close();
        Ok(())
    }

    fn composition(&self) -> &dyn Composition {
        self
    }
}

#[async_trait]
impl Composition for MemoryStore {
    async fn try_acquire_above(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        let proposed = ProposedToken {
            token,
            restores_vote: false,
        };
        self.0
            .send(Acquire(claim.clone(), Some(proposed)))
            .await?
            .value
    }

    async fn restore_vote(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        let proposed = ProposedToken {
            token,
            restores_vote: true,
        };
        self.0
            .send(Acquire(claim.clone(), Some(proposed)))
            .await?
            .value
    }

    async fn replace_ticket(
        &self,
        current: FencingToken,
        ticket: &Ticket,
    ) -> Result<(), StoreError> {
        let own = ticket.clone();
        let replace = move |locks: &MemoryLock, _: &_| {
            immediately(locks.composition().replace_ticket(current, &own))
        };
        self.send_generic((Operation::Acquire, "replace ticket"), &ticket.key, replace)
            .await
    }
}
