//! Locks that are kept in several independent stores.

mod answers;

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use answers::{Answers, agreed, no_answer};
use async_trait::async_trait;
use futures_util::{
    StreamExt,
    future::{join_all, select_all},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Durability, Error, FencingToken, Finding,
    GroupInfo, LockInfo, LockKey, LockPage, Member as GroupMember, Membership, Mode, OwnerId, Page,
    Release, Renewal, SharedAttempt, SharedRenewal, Sharing, StoreError, StoreErrorKind,
    backend::{backoff, timeout},
    store::cannot_share,
    verbs,
};

/// How much longer a store may take once a majority has answered.
const PATIENCE: Duration = Duration::from_millis(200);

/// How long the store that orders the claims may take, before the next one is asked.
const FIRST_ANSWER: Duration = Duration::from_secs(2);

/// How long a store that did not answer is asked after the others.
const SILENCE: Duration = Duration::from_secs(10);

/// How long a reader keeps trying while the stores have different groups.
const REGROUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest pause between those tries.
const REGROUP_PAUSE: Duration = Duration::from_millis(2);

/// For how many tries a queued reader keeps its place while a store is missing.
const REGROUP_TRIES_IN_PLACE: u32 = 3;

/// A store that holds a lock while a majority of independent stores grant it, as in the Redlock
/// algorithm.
///
/// The first store that responds keeps the queue, and only a request that it grants is sent to the
/// others. No request can therefore take votes from the first waiter. All stores adopt that grant's
/// token, so every later majority has a larger one.
///
/// The stores must implement [`DistributedLock::try_acquire_above`], as Redis and the memory store
/// do. Without a majority of such stores, an acquisition fails with
/// [`StoreErrorKind::NotSupported`] and holds nothing.
///
/// It is safe as long as the stores' clocks run steadily and the stores forget no locks. A store
/// that has lost its data must not respond until the longest lease has expired.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
/// use lock_core::{DistributedLock, LockClient, Majority, MemoryLock};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let stores = [(); 3].map(|()| Arc::new(MemoryLock::new()) as Arc<dyn DistributedLock>);
/// let client = LockClient::new(Arc::new(Majority::new(stores)?));
/// client.acquire("orders/42").await?.release().await?;
/// # Ok::<(), lock_core::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Majority {
    members: Vec<Member>,
    capabilities: Capabilities,
}

struct Member {
    store: Arc<dyn DistributedLock>,
    silent_since: Mutex<Option<Instant>>,
}

impl Member {
    fn is_silent(&self) -> bool {
        let since = *self.silent_since.lock();
        since.is_some_and(|since| since.elapsed() < SILENCE)
    }

    /// Records whether it has answered.
    fn answered(&self, in_time: bool) {
        *self.silent_since.lock() = (!in_time).then(Instant::now);
    }
}

impl Majority {
    /// Combines at least three stores. All clients must use the same stores in the same order.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] for fewer than three stores, which could not tolerate a
    /// failure.
    pub fn new(stores: impl IntoIterator<Item = Arc<dyn DistributedLock>>) -> Result<Self, Error> {
        let members: Vec<_> = stores
            .into_iter()
            .map(|store| Member {
                store,
                silent_since: Mutex::default(),
            })
            .collect();
        if members.len() < 3 {
            return Err(Error::InvalidConfig {
                what: format!(
                    "a majority needs at least 3 stores to survive the loss of one, not {}",
                    members.len()
                ),
            });
        }
        let all: Vec<_> = members.iter().map(|it| it.store.capabilities()).collect();
        let mut capabilities = all[0].clone();
        capabilities.durability = Durability::Replicated;
        capabilities.in_order = false;
        // Two majorities share a store, which refuses a reader beside a writer. But users of a semaphore
        // could exceed its limit, each with another majority.
        let share = all.iter().all(|it| it.sharing != Sharing::None);
        capabilities.sharing = if share {
            Sharing::Readers
        } else {
            Sharing::None
        };
        capabilities.warnings.clear();
        for (index, own) in all.into_iter().enumerate() {
            capabilities.min_ttl = capabilities.min_ttl.max(own.min_ttl);
            capabilities.max_ttl = capabilities.max_ttl.min(own.max_ttl);
            let warnings = own.warnings.into_iter();
            let warnings = warnings.map(|warning| format!("store {}: {warning}", index + 1));
            capabilities.warnings.extend(warnings);
        }
        Ok(Self {
            members,
            capabilities,
        })
    }

    /// How many stores are more than half.
    fn majority(&self) -> usize {
        self.members.len() / 2 + 1
    }

    /// Asks all stores at the same time; the answers are in the order of the stores. Once a majority has
    /// answered, it does not wait much longer for the others, which may hang.
    async fn ask<'a, T, F>(
        &'a self,
        verb: impl Fn(usize, &'a dyn DistributedLock) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let begin = Instant::now();
        let mut answers: Vec<_> = self.members.iter().map(|_| Err(no_answer())).collect();
        let mut asked: FuturesUnordered<_> = self
            .members
            .iter()
            .enumerate()
            .map(|(index, member)| {
                let answer = verb(index, &*member.store);
                async move { (index, answer.await) }
            })
            .collect();
        let mut done = 0;
        loop {
            let next = match done < self.majority() {
                true => asked.next().await,
                false => timeout(PATIENCE + begin.elapsed(), asked.next())
                    .await
                    .unwrap_or(None),
            };
            let Some((index, answer)) = next else { break };
            done += usize::from(answer.is_ok());
            answers[index] = answer;
        }
        Answers::new(answers)
    }

    /// The index of the store that orders the claims.
    fn first_store(&self) -> Option<usize> {
        self.members.iter().position(|member| !member.is_silent())
    }

    /// The answer of the store that orders the claims, and its index.
    async fn first_answer(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<(usize, SharedAttempt), StoreError> {
        let (silent, ready): (Vec<_>, Vec<_>) =
            (0..self.members.len()).partition(|index| self.members[*index].is_silent());
        let mut failure = no_answer();
        for index in ready.into_iter().chain(silent) {
            let member = &self.members[index];
            let answer = timeout(FIRST_ANSWER, verbs::acquire(&*member.store, claim, mode)).await;
            member.answered(matches!(answer, Ok(Ok(_))));
            match answer {
                Ok(Ok(attempt)) => return Ok((index, attempt)),
                Ok(Err(why)) => failure = why,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Asks the other stores for the grant that the store `first` has made, with the same token. If one has
    /// given a larger token before, all are asked again for that one.
    async fn spread(
        &self,
        claim: &Claim,
        mode: Mode,
        first: usize,
        grant: Membership,
    ) -> Answers<SharedAttempt> {
        let claim = Claim {
            queue: false,
            ..claim.clone()
        };
        let mut token = grant.token;
        let mut known = vec![None; self.members.len()];
        known[first] = Some(grant);
        loop {
            let answers = self.ask(|index, store| {
                let done = known[index].clone();
                let done = done.filter(|grant: &Membership| grant.token == token);
                let claim = &claim;
                async move {
                    match done {
                        Some(grant) => Ok(SharedAttempt::Admitted(grant)),
                        None => store.try_acquire_above(claim, mode, token).await,
                    }
                }
            });
            let answers = answers.await;
            for (known, answer) in known.iter_mut().zip(&answers.by_store) {
                *known = answer.as_ref().ok().and_then(admitted).cloned();
            }
            let grants = || known.iter().flatten();
            let agree = grants().filter(|grant| grant.token == token).count();
            let largest = grants().map(|grant| grant.token).max();
            // Other readers may already have this majority's ticket. Raising one more store to its token
            // could pair that token with another founder.
            let all: Vec<_> = grants().cloned().collect();
            if !mode.is_exclusive() && agreed(&all, self.majority()).is_some() {
                return answers;
            }
            match largest.filter(|largest| *largest > token) {
                Some(largest) if agree < self.majority() && grants().count() >= self.majority() => {
                    token = largest;
                }
                _ => return answers,
            }
        }
    }

    /// One attempt in any mode.
    async fn attempt(&self, claim: &Claim, mode: Mode) -> Result<SharedAttempt, StoreError> {
        let begin = Instant::now();
        let mut tries = 0;
        loop {
            let (first, grant) = match self.first_answer(claim, mode).await? {
                (index, SharedAttempt::Admitted(grant)) => (index, grant),
                (_, busy) => return Ok(busy),
            };
            let answers = self.spread(claim, mode, first, grant).await;
            let grants: Vec<_> = answers.given().filter_map(admitted).cloned().collect();
            // Any later majority includes a store that knows this token, and so gets a larger one. An owner
            // that enters again keeps its token, even if a store has another one for it.
            if let Some(agreed) = agreed(&grants, self.majority()) {
                return Ok(SharedAttempt::Admitted(agreed));
            }
            tries += 1;
            // Groups begin and end at different moments in each store, so readers can be admitted to groups
            // with different tokens. They all leave, and the first to return starts a new group.
            let regroups = !mode.is_exclusive()
                && grants.len() >= self.majority()
                && begin.elapsed() < REGROUP_TIMEOUT;
            if regroups {
                // If a store is missing, the others may be no majority without the first store's group.
                let keeps_place = claim.queue
                    && (tries <= REGROUP_TRIES_IN_PLACE || grants.len() == self.members.len());
                self.return_votes(claim, mode, first, keeps_place).await;
                sleep(backoff(tries, REGROUP_PAUSE, PATIENCE)).await;
                continue;
            }
            // Clients that cannot reach the first store use the next one, and may have got some votes. A claim
            // with too few gives them back, but not the first store's, and so stays the next one. After a
            // permanent error the caller neither retries nor cancels, so nothing may stay.
            let refusal = Self::refusal(claim, answers);
            let is_final = refusal.as_ref().is_err_and(|error| !error.is_transient());
            self.return_votes(claim, mode, first, claim.queue && !is_final)
                .await;
            return refusal;
        }
    }

    /// Releases a claim that got no majority: everywhere, or in all stores but `first`.
    async fn return_votes(&self, claim: &Claim, mode: Mode, first: usize, keeps_first: bool) {
        if keeps_first {
            self.release_except(claim, mode, first).await;
        } else {
            self.release_everywhere(claim, mode, Some(first)).await;
        }
    }

    /// Releases a claim in all stores but `skipped`, which counts as having answered.
    async fn release_except(&self, claim: &Claim, mode: Mode, skipped: usize) -> Answers<Release> {
        let release = |index, store| async move {
            match index == skipped {
                true => Ok(Release::NotHeld),
                false => verbs::release(store, claim, mode).await,
            }
        };
        self.ask(release).await
    }

    /// Releases a claim in all stores.
    ///
    /// A reader leaves the store `first` last. Otherwise a new reader could start a new group there, join the
    /// old one in the other stores, and get the old token with another founder, which a fence refuses.
    async fn release_everywhere(
        &self,
        claim: &Claim,
        mode: Mode,
        first: Option<usize>,
    ) -> Answers<Release> {
        let Some(first) = first.filter(|_| !mode.is_exclusive()) else {
            return self
                .ask(|_, store| verbs::release(store, claim, mode))
                .await;
        };
        let others = &self.release_except(claim, mode, first).await.by_store;
        let release = |index: usize, store| async move {
            match index == first {
                true => verbs::release(store, claim, mode).await,
                false => others[index].clone(),
            }
        };
        self.ask(release).await
    }

    /// The result of an attempt that got no majority.
    fn refusal(
        claim: &Claim,
        answers: Answers<SharedAttempt>,
    ) -> Result<SharedAttempt, StoreError> {
        let refusal = answers.given().find_map(|answer| match answer {
            SharedAttempt::Busy(busy) => Some(busy.clone()),
            SharedAttempt::Admitted(_) => None,
        });
        match refusal {
            // The claim is next, and soon: the others are giving their votes back.
            Some(busy) => Ok(SharedAttempt::Busy(Busy {
                remaining: busy.remaining.min(PATIENCE),
                position: claim.queue.then_some(1),
                ..busy
            })),
            None => Err(answers.failure()),
        }
    }

    /// Renews many claims at every store; the answers for each claim.
    async fn renew_each<'a, T: Clone, F>(
        &'a self,
        count: usize,
        verb: impl Fn(&'a dyn DistributedLock) -> F,
    ) -> Vec<Answers<T>>
    where
        F: Future<Output = Vec<Result<T, StoreError>>>,
    {
        let verb = &verb;
        let answers = self.ask(|_, store| async move {
            let answers = verb(store).await;
            match answers.iter().find_map(|answer| answer.as_ref().err()) {
                // A store that fails for all claims has not answered: `ask` then waits for the others.
                Some(why) if answers.iter().all(Result::is_err) => Err(why.clone()),
                _ => Ok(answers),
            }
        });
        let answers = answers.await.by_store.into_iter();
        let mut by_store: Vec<_> = answers.map(|it| it.map(Vec::into_iter)).collect();
        let of_claim = (0..count).map(|_| {
            let answers = by_store.iter_mut().map(|answers| match answers {
                Ok(answers) => answers.next().unwrap_or_else(|| Err(no_answer())),
                Err(why) => Err(why.clone()),
            });
            Answers::new(answers.collect())
        });
        of_claim.collect()
    }

    /// Gives up a claim that has asked for this mode.
    async fn leave(&self, claim: &Claim, mode: Mode) -> Result<Release, StoreError> {
        let answers = self.release_everywhere(claim, mode, self.first_store());
        let answers = answers.await.require_majority()?;
        for (member, answer) in self.members.iter().zip(&answers.by_store) {
            if answer.as_ref().is_err_and(StoreError::is_transient) {
                repeat_release(member.store.clone(), claim.clone(), mode);
            }
        }
        let holds = answers.given().filter_map(|answer| match answer {
            Release::Released { holds } => Some(*holds),
            _ => None,
        });
        let unknown = answers.given().filter(|it| **it == Release::NotHeld);
        let held = !answers.leaves_no_majority(unknown.count());
        Ok(match holds.max() {
            Some(holds) if held => Release::Released { holds },
            // The store with the queue hands the lock to a waiter before the others know of it.
            Some(_) if claim.queue => Release::Withdrawn,
            None if answers.given().any(|it| *it == Release::Withdrawn) => Release::Withdrawn,
            _ => Release::NotHeld,
        })
    }
}

fn admitted(attempt: &SharedAttempt) -> Option<&Membership> {
    match attempt {
        SharedAttempt::Admitted(grant) => Some(grant),
        SharedAttempt::Busy(_) => None,
    }
}

/// Repeats a release that a store has not answered, until it answers or the lease has ended there. The claim
/// is not used again, so this ends no later hold.
fn repeat_release(store: Arc<dyn DistributedLock>, claim: Claim, mode: Mode) {
    tokio::spawn(async move {
        let begin = Instant::now();
        let mut failures = 0;
        while begin.elapsed() < claim.ttl.as_duration() {
            failures += 1;
            let pause = backoff(failures, PATIENCE, FIRST_ANSWER);
            sleep(pause).await;
            if !verbs::release(&*store, &claim, mode)
                .await
                .is_err_and(|why| why.is_transient())
            {
                return;
            }
        }
    });
}

#[async_trait]
impl DistributedLock for Majority {
    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        Ok(self.attempt(claim, Mode::Exclusive).await?.into())
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        let mut answers = self.renew_all(std::slice::from_ref(claim)).await;
        answers.pop().unwrap_or_else(|| Err(no_answer()))
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let renewals = self.renew_each(claims.len(), |store| store.renew_all(claims));
        let read = |answer: &Renewal| match answer.clone() {
            Renewal::Renewed { ttl, revocation } => Ok((ttl, revocation)),
            Renewal::Gone { taken_over } => Err(taken_over),
        };
        let of_claim = renewals.await.into_iter().map(|answers| {
            Ok(match answers.held(read)? {
                Ok(renewed) => {
                    let ttl = renewed.iter().map(|(ttl, _)| *ttl).min();
                    Renewal::Renewed {
                        ttl: ttl.unwrap_or(self.capabilities.min_ttl),
                        revocation: renewed.into_iter().find_map(|(_, asked)| asked),
                    }
                }
                Err(taken_over) => Renewal::Gone { taken_over },
            })
        });
        of_claim.collect()
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.leave(claim, Mode::Exclusive).await
    }

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        if self.capabilities.sharing.allows(mode) {
            self.attempt(claim, mode).await
        } else {
            Err(cannot_share())
        }
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let renewals = self.renew_each(claims.len(), |store| store.renew_shared(claims));
        let read = |answer: &SharedRenewal| match answer.clone() {
            SharedRenewal::Renewed(membership) => Ok(membership),
            SharedRenewal::Gone { taken_over } => Err(taken_over),
        };
        let of_claim = renewals.await.into_iter().map(|answers| {
            Ok(match answers.held(read)? {
                Ok(renewed) => {
                    // A store that missed the grant may have the group with a larger token.
                    let first = renewed.iter().min_by_key(|part| part.token);
                    let agreed = agreed(&renewed, self.majority()).or(first.cloned());
                    SharedRenewal::Renewed(agreed.ok_or_else(no_answer)?)
                }
                Err(taken_over) => SharedRenewal::Gone { taken_over },
            })
        });
        of_claim.collect()
    }

    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.leave(claim, Mode::READ).await
    }

    /// The members that a majority knows, and the waiters of the store that has the queue.
    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        let answers = self
            .ask(|_, store| store.inspect_group(key))
            .await
            .require_majority()?;
        let all = || answers.given().flat_map(|group| &group.members);
        let mut members = Vec::<GroupMember>::new();
        for member in all() {
            let same = all().filter(|other| other.owner == member.owner);
            if same.count() >= self.majority() && members.iter().all(|m| m.owner != member.owner) {
                members.push(member.clone());
            }
        }
        let waiters = answers.given().map(|group| &group.waiters);
        let waiters = waiters.max_by_key(|waiters| waiters.len());
        Ok(GroupInfo::new(
            members,
            waiters.cloned().unwrap_or_default(),
            None,
        ))
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        let answers = self.ask(|_, store| store.remove_member(key, owner));
        answers.await.any()
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        match self.first_store() {
            Some(first) => self.members[first].store.wait(claim, busy).await,
            None => std::future::pending().await,
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        let answers = self
            .ask(|_, store| store.inspect(key))
            .await
            .require_majority()?;
        let holders = || {
            answers
                .given()
                .flatten()
                .filter_map(|info| info.holder.as_ref())
        };
        // A single store may have lost the lock, or still have an old grant.
        let holder = holders().find(|one| {
            let same = holders().filter(|other| other.owner == one.owner);
            same.count() >= self.majority()
        });
        let waiters = answers.given().flatten().map(|info| &info.waiters);
        let waiters = waiters.max_by_key(|waiters| waiters.len());
        let info = LockInfo {
            key: key.clone(),
            holder: holder.cloned(),
            waiters: waiters.cloned().unwrap_or_default(),
        };
        let is_there = info.holder.is_some() || !info.waiters.is_empty();
        Ok(is_there.then_some(info))
    }

    /// The locks of the first store that answers.
    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        // A cursor is the store's own, after the index of the store and a colon.
        let position = page
            .cursor
            .as_deref()
            .and_then(|cursor| cursor.split_once(':'));
        let (from, cursor) = match position {
            Some((index, cursor)) => (index.parse().unwrap_or(0), Some(cursor.to_owned())),
            None => (0, None),
        };
        let mut failure = no_answer();
        for (index, member) in self.members.iter().enumerate().skip(from) {
            let page = Page {
                limit: page.limit,
                cursor: cursor.clone(),
            };
            match member.store.list(prefix, page).await {
                Ok(found) => {
                    let next = found.next.map(|next| format!("{index}:{next}"));
                    return Ok(LockPage { next, ..found });
                }
                Err(why) => failure = why,
            }
            if cursor.is_some() {
                break;
            }
        }
        Err(failure)
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let seen = self.ask(|_, store| store.inspect(key)).await;
        let is_held = |seen: &Result<Option<LockInfo>, _>| matches!(seen, Ok(Some(info)) if info.holder.is_some());
        let first = seen.by_store.iter().position(is_held);
        let answers = self.ask(|_, store| store.force_release(key, token)).await;
        // Of several operators who do this at the same time, each may be first at another store. The first
        // store that has the lock decides who has ended the grant.
        let by_another = first.is_some_and(|first| matches!(answers.by_store[first], Ok(false)));
        Ok(answers.any()? && !by_another)
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let answers = self.ask(|_, store| store.request_release(key, token, reason));
        answers.await.any()
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        let answers = join_all(self.members.iter().map(|member| member.store.examine())).await;
        let closed = |why: &&StoreError| why.kind() == StoreErrorKind::Closed;
        if let Some(closed) = answers
            .iter()
            .filter_map(|it| it.as_ref().err())
            .find(closed)
        {
            return Err(closed.clone());
        }
        let answered = answers.iter().filter(|answer| answer.is_ok()).count();
        let all = answers.len();
        let what = format!("{answered} of {all} stores answer");
        let mut findings = vec![match answered {
            few if few < self.majority() => {
                let meaning = format!("no lock is granted or renewed until {} do", self.majority());
                Finding::failure("majority", what, meaning)
            }
            some if some < all => {
                let meaning = "fewer failures can be tolerated";
                Finding::warning("majority", what, meaning)
            }
            _ => Finding::ok("majority", what),
        }];
        for (index, answer) in answers.into_iter().enumerate() {
            let own = answer.unwrap_or_else(|why| {
                let meaning = "it has no vote until it answers";
                vec![Finding::warning("server", why.to_string(), meaning)]
            });
            findings.extend(own.into_iter().map(|finding| Finding {
                what: format!("store {}: {}", index + 1, finding.what),
                ..finding
            }));
        }
        Ok(findings)
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        let stores = join_all(self.members.iter().map(|member| member.store.dedicated())).await;
        let members = stores.into_iter().map(|store| {
            Ok(Member {
                store: store?,
                silent_since: Mutex::default(),
            })
        });
        Ok(Arc::new(Self {
            members: members.collect::<Result<_, StoreError>>()?,
            capabilities: self.capabilities.clone(),
        }))
    }

    async fn server_changed(&self) {
        let changes = self
            .members
            .iter()
            .map(|member| member.store.server_changed());
        select_all(changes).await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        let closed = join_all(self.members.iter().map(|member| member.store.close())).await;
        closed.into_iter().collect()
    }
}

impl fmt::Debug for Majority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stores = self.members.iter().map(|member| &member.store);
        f.debug_list().entries(stores).finish()
    }
}
