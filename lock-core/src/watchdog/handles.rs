//! The watchdog's handles on the store, and the choice of one for each request.
//!
//! Renewals have the *main* handle to themselves. Other requests, which are withdrawals and lookups, may be for a busy
//! lock, and the store closes their connection if they time out. They get a *second* handle, but only while a lock needs
//! renewals, so most clients have one.

use std::{
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use futures_util::{
    FutureExt,
    future::{self, BoxFuture},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Shared;
use crate::{
    DistributedLock, StoreError,
    host::{contain, timeout},
};

type Opened = Result<Arc<dyn DistributedLock>, StoreError>;

/// A handle that is opened on first use. The attempt outlives the request that started it, because otherwise none would
/// succeed on a slow link.
pub(super) struct Handle {
    opened: future::Shared<BoxFuture<'static, Opened>>,
    has_answered: AtomicBool,
    /// How many requests other than renewals are in flight.
    other_requests: AtomicUsize,
}

impl Handle {
    fn new(open: impl Future<Output = Opened> + Send + 'static) -> Arc<Self> {
        Arc::new(Self {
            opened: catch_panic(open).boxed().shared(),
            has_answered: AtomicBool::new(false),
            other_requests: AtomicUsize::new(0),
        })
    }

    pub(super) async fn store(&self) -> Opened {
        self.opened.clone().await
    }

    fn is_connected(&self) -> bool {
        self.has_answered.load(Relaxed)
    }

    fn has_failed_to_open(&self) -> bool {
        self.opened.peek().is_some_and(Result::is_err)
    }
}

/// The handle for one request.
pub(super) struct Route {
    pub(super) handle: Arc<Handle>,
    /// The value of [`Failures`] when the route was chosen.
    failures: u32,
}

/// How many requests of one kind have failed or used the client's handle since one succeeded on another.
#[derive(Clone, Copy, Default)]
struct Failures(u32);

impl Failures {
    /// If new connections fail, the client's established one may still work. Every other request then uses that.
    fn falls_back(self) -> bool {
        self.0 >= 2 && self.0.is_multiple_of(2)
    }

    /// Concurrent failures count once.
    fn record(&mut self, route: &Route, has_succeeded: bool) {
        if has_succeeded {
            self.0 = 0;
        } else if self.0 == route.failures {
            self.0 = self.0.wrapping_add(1);
        }
    }
}

pub(super) struct Handles<'a> {
    shared: &'a Shared,
    /// The client's own handle.
    fallback: Arc<Handle>,
    state: Mutex<State>,
    /// Notified when other requests may use the main handle again.
    main_released: Notify,
}

#[derive(Default)]
struct State {
    main: Option<Arc<Handle>>,
    /// The handle for renewals that the main one has not answered in time. It replaces that if it answers.
    spare: Option<Arc<Handle>>,
    second: Option<Arc<Handle>>,
    is_main_reserved: bool,
    renewal_failures: Failures,
    other_failures: Failures,
}

impl<'a> Handles<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            fallback: Handle::new(future::ready(Ok(shared.store.clone()))),
            state: Mutex::default(),
            main_released: Notify::new(),
        }
    }

    /// Sets whether other requests must leave the main handle to renewals.
    pub(super) fn reserve_main(&self, is_reserved: bool) {
        let was_reserved = std::mem::replace(&mut self.state.lock().is_main_reserved, is_reserved);
        if was_reserved && !is_reserved {
            self.main_released.notify_waiters();
        }
    }

    /// Chooses the handle for a try of a renewal, among those on which no earlier try `is_waiting`.
    pub(super) fn for_renewal(&self, is_waiting: impl Fn(&Arc<Handle>) -> bool) -> Route {
        let state = &mut *self.state.lock();
        if let Some(busy) = state.main.take_if(|it| it.other_requests.load(Relaxed) > 0) {
            state.second = Some(busy);
        }
        let main = self.get_or_open(&mut state.main);
        let handle = if state.renewal_failures.falls_back() && !is_waiting(&self.fallback) {
            self.fallback.clone()
        } else if is_waiting(&main) {
            state.spare.take_if(|spare| is_waiting(spare));
            self.get_or_open(&mut state.spare)
        } else {
            main
        };
        let failures = state.renewal_failures.0;
        Route { handle, failures }
    }

    /// Records that a try of a renewal got a definitive reply, or else has failed or is overdue.
    pub(super) fn record_renewal(&self, route: &Route, has_answered: bool) {
        let is_usable = has_answered && !Arc::ptr_eq(&route.handle, &self.fallback);
        let mut state = self.state.lock();
        state.renewal_failures.record(route, is_usable);
        if is_usable {
            route.handle.has_answered.store(true, Relaxed);
            (state.main, state.spare) = (Some(route.handle.clone()), None);
        }
    }

    /// Sends a request other than a renewal, within the operation timeout.
    pub(super) async fn request<T, F>(
        &self,
        send: impl Fn(Arc<dyn DistributedLock>) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let route = self.for_other_request();
        let route = tokio::select! {
            biased;
            answer = self.send_on(&route, &send) => match answer {
                Err(error) if self.is_refused(&route.handle, &error) => Route {
                    handle: self.fallback.clone(),
                    ..route
                },
                answer => return answer,
            },
            () = self.main_is_faster_than(&route.handle) => self.for_other_request(),
        };
        self.send_on(&route, send).await
    }

    /// Whether `handle` has failed to connect although the main one is connected, as at a server's connection limit.
    fn is_refused(&self, handle: &Arc<Handle>, error: &StoreError) -> bool {
        error.is_transient()
            && !error.is_timeout()
            && !Arc::ptr_eq(handle, &self.fallback)
            && self.is_main_ahead_of(handle)
    }

    fn is_main_ahead_of(&self, handle: &Handle) -> bool {
        let main = &self.state.lock().main;
        !handle.is_connected() && main.as_deref().is_some_and(Handle::is_connected)
    }

    fn for_other_request(&self) -> Route {
        let state = &mut *self.state.lock();
        let handle = if state.other_failures.falls_back() {
            self.fallback.clone()
        } else if state.is_main_reserved {
            self.get_or_open(&mut state.second)
        } else {
            self.get_or_open(&mut state.main)
        };
        let failures = state.other_failures.0;
        Route { handle, failures }
    }

    /// Returns when the main handle has become free while `handle` may still be connecting. A process that drops its
    /// guards one by one and exits has no time for that.
    async fn main_is_faster_than(&self, handle: &Arc<Handle>) {
        while !handle.is_connected() {
            self.main_released.notified().await;
            if self.is_main_ahead_of(handle) {
                return;
            }
        }
        future::pending().await
    }

    async fn send_on<T, F>(
        &self,
        route: &Route,
        send: impl Fn(Arc<dyn DistributedLock>) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let handle = &route.handle;
        let _in_flight = OtherRequest::on(handle);
        let request = catch_panic(async { send(handle.store().await?).await });
        let answer = timeout(self.shared.operation_timeout, request).await;
        let state = &mut *self.state.lock();
        if answer.is_err() {
            // The connection may be dead.
            for slot in [&mut state.main, &mut state.second] {
                slot.take_if(|it| Arc::ptr_eq(it, handle));
            }
        }
        let answer = answer.unwrap_or_else(|_| Err(no_answer()));
        handle.has_answered.fetch_or(is_reply(&answer), Relaxed);
        let is_usable = is_reply(&answer) && !Arc::ptr_eq(handle, &self.fallback);
        state.other_failures.record(route, is_usable);
        answer
    }

    fn get_or_open(&self, slot: &mut Option<Arc<Handle>>) -> Arc<Handle> {
        slot.take_if(|handle| handle.has_failed_to_open());
        let open = || {
            let store = self.shared.store.clone();
            Handle::new(async move { store.dedicated().await })
        };
        slot.get_or_insert_with(open).clone()
    }

    pub(super) async fn close(&self) {
        let State { main, second, .. } = std::mem::take(&mut *self.state.lock());
        for handle in [main, second].into_iter().flatten() {
            if let Some(Ok(store)) = handle.opened.peek()
                && let Err(error) = store.close().await
            {
                contain(|| tracing::debug!(%error, "cannot close the watchdog's store handle"));
            }
        }
    }
}

/// Counts a request in [`Handle::other_requests`] until it is dropped.
struct OtherRequest<'a>(&'a Handle);

impl<'a> OtherRequest<'a> {
    fn on(handle: &'a Handle) -> Self {
        handle.other_requests.fetch_add(1, Relaxed);
        Self(handle)
    }
}

impl Drop for OtherRequest<'_> {
    fn drop(&mut self) {
        self.0.other_requests.fetch_sub(1, Relaxed);
    }
}

/// Whether the result is definitive, so that another connection would not help.
pub(super) fn is_reply<T>(answer: &Result<T, StoreError>) -> bool {
    !answer.as_ref().is_err_and(StoreError::is_transient)
}

pub(super) fn no_answer() -> StoreError {
    StoreError::timeout("no answer in time")
}

/// Turns a panic of the store into a transient error.
pub(super) async fn catch_panic<T>(
    request: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    let answer = AssertUnwindSafe(request).catch_unwind().await;
    answer.unwrap_or_else(|_| Err(StoreError::transient("the store panicked")))
}
