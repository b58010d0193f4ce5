//! Sends requests for one lock, and checks each reply against what is certain at that time.
//!
//! A hold is *certain* from the reply that grants it until its release is sent, its lease may have ended, or a forced
//! release may have reached it. Only certain holds are compared, so a slow machine can hide a fault but not cause one.

use std::{
    collections::{BTreeMap, HashSet},
    fmt::Display,
    num::NonZeroU32,
    time::{Duration, Instant},
};

use integration_tests::claims::ms;
use lock_core::{
    Attempt, Busy, Claim, DistributedLock, FencingToken, GroupInfo, HoldId, LockKey, Mode, OwnerId,
    Release, Renewal, Sharing, StoreError, Ttl, admitted,
};
use parking_lot::{Mutex, MutexGuard};

type Store<'a> = &'a dyn DistributedLock;

/// A waiter keeps its place for at least this long after an attempt: half of the claim window.
const WAITER_LIFE: Duration = ms(1000);

/// Stores may round the remaining lease down to seconds.
const ROUNDING: Duration = ms(1500);

#[derive(Debug)]
pub(super) struct History {
    pub(super) key: LockKey,
    began: Instant,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    requests: BTreeMap<String, Request>,
    /// Each `set_limit`, with the times of its request and its reply.
    overrides: Vec<(Option<NonZeroU32>, Instant, Option<Instant>)>,
    /// The forced releases without a reply, each of one owner or of all.
    forcing: Vec<Option<OwnerId>>,
    forces_begun: u32,
    newest_token: Option<FencingToken>,
    /// If the server has lost writes: the newest token that it has kept.
    restored_token: Option<Option<FencingToken>>,
    /// The tokens that a Redlock's renewals have reported after a fault or a forced release, and when. Either "can leave the servers
    /// with different tokens for one grant" (docs/stores/redlock.md), so these bind only new writers.
    disputed_tokens: Vec<(Option<FencingToken>, Instant)>,
    log: Vec<String>,
    faults: Vec<&'static str>,
}

/// What the store certainly has at one time.
pub(super) struct Durable {
    holds: Vec<String>,
    newest_token: Option<FencingToken>,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) claim: Claim,
    /// The mode that its user relies on, which a downgrade lowers at once.
    pub(super) mode: Mode,
    /// The mode that the store may still have.
    stored_mode: Mode,
    first_mode: Mode,
    asked: Instant,
    /// The earliest time, and the largest limit, with which its permits may have been admitted. A reentrant hold inherits both.
    admission: (Instant, NonZeroU32),
    /// When it was first refused with a place in the queue, and until when it certainly keeps that.
    place: Option<(Instant, Instant)>,
    pub(super) refusal: Option<Busy>,
    grant: Option<Grant>,
    may_be_forced: bool,
    was_forced: bool,
    is_attempting: bool,
    /// Whether a copy of an attempt may still arrive.
    has_copy: bool,
    is_releasing: bool,
    /// When the store confirmed that it has nothing of this request.
    ended: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    at: Instant,
    /// `None` for a transaction.
    token: Option<FencingToken>,
    until: Instant,
}

impl Request {
    pub(super) fn was_granted(&self) -> bool {
        self.grant.is_some()
    }

    pub(super) fn is_granted(&self) -> bool {
        self.grant.is_some() && !self.is_releasing
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.grant.is_none() && !self.is_releasing && self.claim.queue
    }

    /// Whether its last attempt or its release has had no reply.
    pub(super) fn is_unanswered(&self) -> bool {
        self.is_attempting || self.is_releasing && self.ended.is_none()
    }

    fn is_certain(&self) -> bool {
        let has_lease = self.grant.is_some_and(|it| Instant::now() < it.until);
        has_lease && !self.is_releasing && !self.may_be_forced
    }

    fn may_exist_after(&self, time: Instant) -> bool {
        self.has_copy || self.ended.is_none_or(|ended| ended > time)
    }

    /// Whether the store may have had it as an exclusive hold after `time`. On Redis, "a reserved lock is exclusive until its waiter
    /// takes it" (docs/stores/redis.md).
    fn may_be_exclusive(&self, time: Instant) -> bool {
        let was_waiting = self.claim.queue && self.grant.is_none_or(|it| it.at > time);
        self.first_mode.is_exclusive() || was_waiting
    }

    fn token(&self) -> Option<FencingToken> {
        self.grant?.token
    }
}

fn is_redlock(store: Store<'_>) -> bool {
    store.capabilities().sharing == Sharing::Readers
}

fn limit_of(mode: Mode) -> NonZeroU32 {
    match mode {
        Mode::Shared { limit, .. } => limit,
        _ => NonZeroU32::MIN,
    }
}

impl State {
    fn request(&mut self, name: &str) -> &mut Request {
        self.requests.get_mut(name).unwrap()
    }

    fn check(&mut self, is_right: bool, fault: &'static str) {
        if !is_right {
            self.log.push(format!("FAULT: {fault}"));
            self.faults.push(fault);
        }
    }

    fn is_being_forced(&self, name: &str) -> bool {
        let owner = self.requests[name].claim.owner;
        (self.forcing.iter()).any(|forced| forced.is_none_or(|forced| forced == owner))
    }

    fn others<'a>(&'a self, own: &'a Request) -> impl Iterator<Item = &'a Request> + Clone {
        let all = self.requests.values();
        all.filter(|other| other.claim.hold != own.claim.hold)
    }

    /// The owner's other requests through which this one may have been granted.
    fn covering<'a>(&'a self, own: &'a Request) -> impl Iterator<Item = &'a Request> {
        self.others(own).filter(|other| {
            other.claim.owner == own.claim.owner
                && other.first_mode.covers(own.mode)
                && other.may_exist_after(own.asked)
        })
    }

    /// Whether the owner may have had the lock exclusively through another request.
    fn may_be_exclusive_already(&self, own: &Request) -> bool {
        let mut others = self
            .others(own)
            .filter(|it| it.claim.owner == own.claim.owner);
        others.any(|it| it.may_exist_after(own.asked) && it.may_be_exclusive(own.asked))
    }

    /// Whether the requests fit together within `limit`, or within an override that may have applied after `since`. An
    /// owner takes as much as its largest request.
    fn fit(&self, requests: &[&Request], limit: NonZeroU32, since: Instant) -> bool {
        let mut owners = BTreeMap::new();
        for request in requests {
            let largest = owners.entry(request.claim.owner).or_insert(request.mode);
            if request.mode.covers(*largest) {
                *largest = request.mode;
            }
        }
        let is_replaced = |replied: Option<Instant>| {
            let mut later = self.overrides.iter();
            later.any(|(_, sent, done)| {
                replied.is_some_and(|it| it < *sent) && done.is_some_and(|it| it < since)
            })
        };
        let mut overrides = self.overrides.iter().filter(|it| !is_replaced(it.2));
        let total = |mode: &Mode| match *mode {
            Mode::Shared { permits, .. } => u64::from(permits.get()),
            _ => u64::MAX / 1024,
        };
        owners.len() == 1
            || overrides.any(|(limit_override, ..)| match limit_override {
                Some(_) => admitted(owners.values().copied(), *limit_override) == owners.len(),
                None => owners.values().map(total).sum::<u64>() <= u64::from(limit.get()),
            })
    }

    /// Clause 1. One of the certain holds was admitted last, beside all others, so they fit within its limit.
    fn check_holders(&mut self) {
        let holds = Vec::from_iter(self.requests.values().filter(|it| it.is_certain()));
        let Some(since) = holds.iter().map(|it| it.admission.0).max() else {
            return;
        };
        let may_be_last = |it: &&&Request| it.grant.is_some_and(|grant| grant.at >= since);
        let mut candidates = holds.iter().filter(may_be_last);
        let fits = candidates.any(|last| self.fit(&holds, last.admission.1, since));
        self.check(fits, "too many holders");
    }

    /// Clause 8. Unless a grant is reentrant, it fits beside the earlier holds and waiters.
    fn check_order(&mut self, name: &str) {
        let own = &self.requests[name];
        let is_ahead = |other: &&Request| match (other.grant, other.place) {
            (Some(grant), _) => other.is_certain() && grant.at < own.asked,
            (None, Some((since, until))) => {
                let is_alive = Instant::now() < until && !other.may_be_forced && !other.has_copy;
                other.is_waiting() && is_alive && since < own.asked
            }
            (None, None) => false,
        };
        let all = Vec::from_iter(self.others(own).filter(is_ahead).chain([own]));
        let is_fair = self.covering(own).next().is_some()
            || self.may_be_exclusive_already(own)
            || all.iter().all(|it| it.grant.is_some())
            || self.fit(&all, own.admission.1, own.asked);
        self.check(is_fair, "a waiter was overtaken");
    }

    /// Clause 4. A token is at least `floor`, and repeats only if the request has joined another one's grant.
    fn check_token(&mut self, name: &str, floor: Option<FencingToken>) {
        let own = &self.requests[name];
        let is_own = |other: &Request| other.claim.owner == own.claim.owner;
        let same = Vec::from_iter(self.others(own).filter(|it| it.token() == own.token()));
        let can_share = |other: &Request| {
            let limit = own.admission.1.max(other.admission.1);
            other.may_exist_after(own.asked) && self.fit(&[own, other], limit, own.asked)
        };
        let has_joined = if own.mode.is_exclusive() {
            // An upgrade needs a new token, but the owner's concurrent requests may have seen that first.
            let is_upgrade = !self.may_be_exclusive_already(own);
            let is_later = |it: &Request| it.grant.is_some_and(|grant| grant.at > own.asked);
            same.iter()
                .all(|it| is_own(it) && (!is_upgrade || is_later(it)))
        } else {
            self.others(own).any(can_share)
        };
        // No other owner gets a new token while this hold lasts, but it can share that of this owner's upgrade. A reader gets that
        // one only with its next renewal (docs/guarantees.md).
        let is_of_upgrade = |token| {
            let mut upgrades = self.others(own).filter(|it| {
                is_own(it) && it.first_mode.is_exclusive() && it.may_exist_after(own.asked)
            });
            !own.mode.is_exclusive()
                && upgrades.any(|it| match it.grant {
                    Some(grant) => grant.token == token,
                    None => it.claim.queue || it.is_attempting || it.has_copy,
                })
        };
        let strangers = self
            .others(own)
            .filter(|it| own.is_certain() && !is_own(it) && !is_of_upgrade(it.token()));
        let floor = strangers.map(Request::token).fold(floor, Option::max);
        let is_new_writer = own.mode.is_exclusive() && !self.may_be_exclusive_already(own);
        let disputed = self.disputed_tokens.iter();
        let disputed = disputed.filter(|(_, at)| is_new_writer && *at < own.asked);
        let floor = disputed.map(|it| it.0).fold(floor, Option::max);
        let (is_new, token) = (same.is_empty(), own.token());
        // After lost writes, "a released grant can come back, and later readers or its owner can join it" (docs/guarantees.md).
        let has_joined_restored = has_joined && self.restored_token == Some(token);
        self.check(
            token >= floor || has_joined_restored,
            "a token has decreased",
        );
        self.check(is_new || has_joined, "a token was repeated");
        self.newest_token = self.newest_token.max(token);
    }

    /// The admission that a request inherits. A covering request without a reply may have inherited one too.
    fn inherited_admission(&self, own: &Request) -> (Instant, NonZeroU32) {
        let (mut since, mut limit) = own.admission;
        let (mut heirs, mut seen) = (vec![own], HashSet::from([own.claim.hold]));
        while let Some(heir) = heirs.pop() {
            for other in self.covering(heir) {
                (since, limit) = (since.min(other.admission.0), limit.max(other.admission.1));
                let lacks_reply = other.grant.is_none() && (other.is_attempting || other.has_copy);
                if lacks_reply && seen.insert(other.claim.hold) {
                    heirs.push(other);
                }
            }
        }
        (since, limit)
    }

    fn granted(&mut self, name: &str, token: Option<FencingToken>, until: Instant) {
        let admission = self.inherited_admission(&self.requests[name]);
        let (at, own) = (Instant::now(), self.request(name));
        (own.admission, own.grant) = (admission, Some(Grant { at, token, until }));
        self.check_holders();
    }

    /// Compares the store's members and waiters with the replies. No request may be in flight.
    fn check_group(&mut self, group: &GroupInfo) {
        let now = Instant::now();
        let of = |owner| {
            let all = self.requests.values();
            all.filter(move |it| it.claim.owner == owner && it.may_exist_after(now))
        };
        let is_stored = |hold: &Request| {
            let (owner, until) = (hold.claim.owner, hold.grant.unwrap().until);
            group.members.iter().any(|it| {
                // With several holds, a store may show the lease of any of them.
                let has_lease = now + it.remaining + ROUNDING >= until || of(owner).count() > 1;
                it.owner == owner && it.mode.covers(hold.mode) && has_lease
            })
        };
        let mut certain = self.requests.values().filter(|it| it.is_certain());
        let is_complete = certain.all(is_stored);
        let has_no_more = group.members.iter().all(|member| {
            of(member.owner).any(|it| {
                // A late copy queues a request again.
                let may_be_queued = it.claim.queue && it.has_copy;
                it.stored_mode.covers(member.mode)
                    || may_be_queued
                    || it.grant.is_none() && it.may_be_exclusive(now)
            }) && of(member.owner).count() >= member.holds as usize
        }) && (group.waiters.iter()).all(|it| of(it.waiter.owner).count() > 0);
        self.check(is_complete, "a hold or a renewal is missing in the store");
        self.check(has_no_more, "a hold or a waiter was left behind");
    }
}

impl History {
    pub(super) fn new() -> Self {
        let began = Instant::now();
        let state = State {
            overrides: vec![(None, began, Some(began))],
            ..State::default()
        };
        Self {
            key: LockKey::new(format!("race {}", HoldId::random())).unwrap(),
            began,
            state: Mutex::new(state),
        }
    }

    pub(super) fn log(&self, name: &str, event: impl Display) {
        drop(self.record(name, event));
    }

    fn record(&self, name: &str, event: impl Display) -> MutexGuard<'_, State> {
        let (mut state, time) = (self.state.lock(), self.began.elapsed().as_micros());
        state.log.push(format!("{time:>8} µs {name} {event}"));
        state
    }

    /// Adds a request, whose name is its ID in this history.
    pub(super) fn add(&self, name: &str, claim: Claim, mode: Mode) {
        let (owner, queue) = (claim.owner.to_string(), claim.queue);
        let event = format!("is {mode:?}, of owner {owner:.6}; queues: {queue}");
        let (mut state, asked) = (self.record(name, event), Instant::now());
        let request = Request {
            claim,
            mode,
            stored_mode: mode,
            first_mode: mode,
            asked,
            admission: (asked, limit_of(mode)),
            place: None,
            refusal: None,
            grant: None,
            may_be_forced: false,
            was_forced: false,
            is_attempting: false,
            has_copy: false,
            is_releasing: false,
            ended: None,
        };
        state.requests.insert(name.to_owned(), request);
    }

    pub(super) fn get(&self, name: &str) -> Option<Request> {
        self.state.lock().requests.get(name).cloned()
    }

    /// The names of the requests that match, the oldest first.
    pub(super) fn names(&self, matches: impl Fn(&Request) -> bool) -> Vec<String> {
        let state = self.state.lock();
        let mut all = Vec::from_iter(state.requests.iter().filter(|(_, it)| matches(it)));
        all.sort_by_key(|(_, request)| request.asked);
        all.into_iter().map(|(name, _)| name.clone()).collect()
    }

    /// Notes that the request's connection has broken. A late copy of an attempt can then take the lock again, and a waiter can
    /// lose its place ("Delayed requests" and "Dead and frozen waiters" in docs/guarantees.md).
    pub(super) fn disconnected(&self, name: &str) {
        self.state.lock().request(name).has_copy = true;
    }

    pub(super) fn durable(&self) -> Durable {
        let holds = self.names(Request::is_certain);
        let newest_token = self.state.lock().newest_token;
        Durable {
            holds,
            newest_token,
        }
    }

    /// Awaits `restore`, which undoes all writes since `durable`. Later holds may be gone then, and earlier requests may be
    /// back with their tokens. The holds that were durable, and all that are granted from now on, stay certain.
    pub(super) async fn roll_back(&self, durable: &Durable, restore: impl Future<Output = ()>) {
        let forget = |event| {
            let mut state = self.record("the server", event);
            (state.newest_token, state.forces_begun) =
                (durable.newest_token, state.forces_begun + 1);
            state.restored_token = Some(durable.newest_token);
            for (name, request) in &mut state.requests {
                request.may_be_forced |= !durable.holds.contains(name);
                request.has_copy = true;
            }
        };
        forget("crashes");
        restore.await;
        forget("has lost its latest writes");
    }

    /// Records a reply.
    fn replied<T: std::fmt::Debug>(
        &self,
        name: &str,
        reply: &Result<T, StoreError>,
    ) -> MutexGuard<'_, State> {
        match reply {
            Ok(reply) => self.record(name, format_args!("gets {:.150}", format!("{reply:?}"))),
            Err(error) => self.record(name, format_args!("fails: {error}")),
        }
    }

    pub(super) async fn attempt(&self, name: &str, store: Store<'_>) -> Result<(), StoreError> {
        let (Request { claim, mode, .. }, floor, sent) = {
            let mut state = self.record(name, "attempts");
            let (floor, may_be_forced) = (state.newest_token, state.is_being_forced(name));
            let own = state.request(name);
            own.has_copy |= own.is_attempting;
            // A forced release may have hit a waiter that did not know of its grant yet.
            own.place
                .take_if(|it| own.may_be_forced || it.1 < Instant::now());
            (own.is_attempting, own.may_be_forced) = (true, may_be_forced);
            (own.clone(), floor, Instant::now())
        };
        let attempt = store.try_acquire(&claim.with_mode(mode)).await;
        let mut state = self.replied(name, &attempt);
        let (attempt, own, now) = (attempt?, state.request(name), Instant::now());
        own.is_attempting = false;
        match attempt {
            Attempt::Granted(grant) => {
                state.granted(name, Some(grant.token), sent + grant.ttl.as_duration());
                state.check_token(name, floor);
                // "Order is FIFO while all servers agree" (docs/stores/redlock.md), and a pause keeps them from agreeing.
                if !is_redlock(store) {
                    state.check_order(name);
                }
            }
            Attempt::Busy(busy) if claim.queue => {
                let since = own.place.filter(|it| now < it.1).map_or(now, |it| it.0);
                own.place = busy.position.map(|_| (since, sent + WAITER_LIFE));
                own.refusal = Some(busy);
            }
            Attempt::Busy(_) => own.ended = Some(now),
        }
        Ok(())
    }

    /// Renews a hold with a TTL that is `longer` than before. A weaker `mode` downgrades it.
    pub(super) async fn renew(
        &self,
        name: &str,
        store: Store<'_>,
        mode: Mode,
        longer: Duration,
    ) -> Result<(), StoreError> {
        let (before, floor, forces, sent) = {
            let mut state = self.record(name, format_args!("renews as {mode:?}"));
            let forces = (!state.is_being_forced(name)).then_some(state.forces_begun);
            let floor = state.newest_token;
            let own = state.request(name);
            own.claim.ttl = Ttl::new(own.claim.ttl.as_duration() + longer).unwrap();
            own.mode = mode;
            (own.clone(), floor, forces, Instant::now())
        };
        let claim = before.claim;
        let renewal = match mode {
            Mode::Exclusive => store.renew(&claim).await.map(|renewal| match renewal {
                Renewal::Renewed { ttl, .. } => Some((ttl, None)),
                Renewal::Gone { .. } => None,
            }),
            _ => match store.renew_all(&[claim.with_mode(mode)]).await.remove(0) {
                Ok(Renewal::Renewed {
                    grant: Some(member),
                    ..
                }) => Ok(Some((member.ttl, Some(member.token)))),
                gone => gone.map(|_| None),
            },
        };
        let mut state = self.replied(name, &renewal);
        let is_undisturbed = forces == Some(state.forces_begun);
        let own = state.request(name);
        let Some((ttl, token)) = renewal? else {
            let was_certain = own.is_certain();
            own.may_be_forced = true;
            state.check(!was_certain, "a renewal has found no hold");
            return Ok(());
        };
        let grant = own.grant.as_mut().unwrap();
        grant.until = grant.until.max(sent + ttl.as_duration());
        own.may_be_forced &= !is_undisturbed;
        if !own.has_copy {
            own.stored_mode = mode;
        }
        let is_revived = before.was_forced && !own.has_copy;
        state.check(!is_revived, "a hold has survived a forced release");
        let is_disturbed = state.forces_begun > 0 || state.requests.values().any(|it| it.has_copy);
        if is_redlock(store) && is_disturbed {
            state.disputed_tokens.push((token, Instant::now()));
        } else {
            state.check(token.is_none() || token >= floor, "a token has decreased");
            state.newest_token = state.newest_token.max(token);
        }
        state.check_holders();
        Ok(())
    }

    pub(super) async fn release(&self, name: &str, store: Store<'_>) -> Result<(), StoreError> {
        let before = {
            let mut state = self.record(name, "releases");
            let own = state.request(name);
            let before = own.clone();
            own.has_copy |= own.is_attempting;
            (own.is_releasing, own.is_attempting) = (true, false);
            before
        };
        let release = match before.mode {
            Mode::Exclusive => store.release(&before.claim).await,
            _ => store.release(&before.claim.with_mode(Mode::READ)).await,
        };
        let mut state = self.replied(name, &release);
        let (release, own) = (release?, state.request(name));
        own.ended.get_or_insert_with(Instant::now);
        let was_certain = before.is_certain() && !own.may_be_forced;
        let is_right = matches!(release, Release::Released { .. }) || !was_certain;
        state.check(is_right, "a release has found no hold");
        Ok(())
    }

    /// Force-releases the holds of one owner, or of all.
    pub(super) async fn force(
        &self,
        owner: Option<OwnerId>,
        store: Store<'_>,
    ) -> Result<(), StoreError> {
        let is_hit = |it: &Request| owner.is_none_or(|owner| owner == it.claim.owner);
        let held = self.names(|it| is_hit(it) && it.is_certain());
        {
            let mut state = self.record("the operator", "forces");
            state.forcing.push(owner);
            state.forces_begun += 1;
            for request in state.requests.values_mut() {
                request.may_be_forced |= is_hit(request);
            }
        }
        let forced = match owner {
            Some(owner) => store.remove_member(&self.key, owner).await,
            None => store.force_release(&self.key, None).await,
        };
        let mut state = self.replied("the operator", &forced);
        // On Redlock, "a renewal or an upgrade in between can keep the lock" (docs/stores/redlock.md).
        let has_ended = matches!(forced, Ok(true)) && !is_redlock(store);
        for name in held {
            state.request(&name).was_forced |= has_ended;
        }
        forced?;
        let index = state.forcing.iter().position(|it| *it == owner).unwrap();
        state.forcing.remove(index);
        Ok(())
    }

    pub(super) async fn set_limit(&self, limit: u32, store: Store<'_>) -> Result<(), StoreError> {
        let limit = NonZeroU32::new(limit);
        let index = {
            let mut state = self.record("the operator", format_args!("sets the limit {limit:?}"));
            state.overrides.push((limit, Instant::now(), None));
            state.overrides.len() - 1
        };
        let set = store.set_limit(&self.key, limit).await;
        let mut state = self.replied("the operator", &set);
        state.overrides[index].2 = set.is_ok().then(Instant::now);
        set
    }

    /// Records that a transaction has got the lock for this request, or has given it up.
    pub(super) fn transaction(&self, name: &str, has_lock: bool) {
        let mut state = self.record(name, format_args!("has the lock: {has_lock}"));
        if has_lock {
            return state.granted(name, None, Instant::now() + ms(600_000));
        }
        let own = state.request(name);
        (own.is_releasing, own.ended) = (true, Some(Instant::now()));
    }

    /// Checks that the store has all certain holds, and nothing that was released. No request may be in flight.
    pub(super) async fn compare(&self, store: Store<'_>) -> Result<(), StoreError> {
        // On Redis, a waiter that the server has forgotten "keeps the lock busy for one lease" (docs/stores/redis.md).
        if self.state.lock().restored_token.is_some() {
            let nobody = OwnerId::from_u128(u128::MAX / 15 * 14);
            store.remove_member(&self.key, nobody).await?;
        }
        let mut group = store.inspect_group(&self.key).await?;
        // "A server can keep a former request until its lease or its turn has passed" (docs/stores/redlock.md).
        if is_redlock(store) {
            group.waiters.clear();
        }
        let members = group.members.iter().map(|it| (it.owner, it.mode, it.holds));
        let (members, waiters) = (Vec::from_iter(members), group.waiters.len());
        let event = format_args!("has {members:?} and {waiters} waiters");
        self.record("the store", event).check_group(&group);
        Ok(())
    }

    /// Releases everything, and checks that the lock becomes free. As the client does, this repeats the cancellation of a
    /// request whose copy may still arrive, as any can on a server of Redlock.
    pub(super) async fn finish<'a>(&self, store_of: impl Fn(&str) -> Store<'a>) {
        let end = Instant::now() + ms(10_000);
        for round in 0.. {
            let repeats_all = round > 0 && is_redlock(store_of(""));
            for name in self.names(|it| repeats_all || it.may_exist_after(Instant::now())) {
                self.release(&name, store_of(&name)).await.ok();
            }
            let lock = store_of("").inspect(&self.key).await;
            if matches!(lock, Ok(None)) {
                return;
            } else if Instant::now() > end {
                let mut state = self.replied("the last inspection", &lock);
                return state.check(false, "the lock does not become free");
            }
            tokio::time::sleep(ms(100)).await;
        }
    }

    #[track_caller]
    pub(super) fn assert_no_fault(&self) {
        if let Some((fault, log)) = self.fault() {
            panic!("{fault}:\n{log}");
        }
    }

    /// The first fault and the whole history, if there is a fault.
    pub(super) fn fault(&self) -> Option<(&'static str, String)> {
        let state = self.state.lock();
        Some((state.faults.first()?, state.log.join("\n")))
    }
}
