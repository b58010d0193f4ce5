//! The watchdog's handles on the store, and the choice of one for each request.
//!
//! Renewals have the *main* handle to themselves. Other requests, which are withdrawals and lookups, may be for a busy
//! lock, and the store closes their connection if they time out. They get a *second* handle, but only while a lock needs
//! renewals, so most clients have one. A late renewal is repeated on a *spare* handle. If new connections fail, requests
//! *fall back* on the client's own handle.

use std::{
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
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
    host::{Instant, contain, timeout},
};

/// How many spare handles a client opens per TTL at most. An outage ends every lease within one TTL, so this bounds the
/// connections that it causes, also those that a stalled server keeps after the client has closed them.
const SPARES_PER_TTL: u32 = 15;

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

    fn has_other_requests(&self) -> bool {
        self.other_requests.load(Relaxed) > 0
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
    spare_opened_at: Option<Instant>,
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

    /// Chooses the handle for a try of a renewal, among those on which no earlier try `is_waiting`. `ttl` is the shortest
    /// of its locks. Returns `None` if only a new spare would do, and it is too early for one.
    pub(super) fn for_renewal(
        &self,
        ttl: Duration,
        is_waiting: impl Fn(&Arc<Handle>) -> bool,
    ) -> Option<Route> {
        let state = &mut *self.state.lock();
        let is_recent = |at: Instant| at.elapsed() < ttl / SPARES_PER_TTL;
        if let Some(busy) = state.main.take_if(|it| it.has_other_requests()) {
            // A new handle is better than the second one, which may be as dead as the busy one. It counts as a spare.
            let second = state.second.replace(busy);
            if state.spare_opened_at.is_some_and(is_recent) {
                state.main = second.filter(|it| !it.has_other_requests());
            } else {
                state.spare_opened_at = Some(Instant::now());
            }
        }
        let main = self.get_or_open(&mut state.main);
        let handle = if state.renewal_failures.falls_back() && !is_waiting(&self.fallback) {
            self.fallback.clone()
        } else if !is_waiting(&main) {
            main
        } else if state.spare.as_ref().is_some_and(|it| !is_waiting(it)) {
            self.get_or_open(&mut state.spare)
        } else if state.spare_opened_at.is_some_and(is_recent) {
            self.fallback.clone()
        } else {
            (state.spare, state.spare_opened_at) = (None, Some(Instant::now()));
            self.get_or_open(&mut state.spare)
        };
        let failures = state.renewal_failures.0;
        (!is_waiting(&handle)).then_some(Route { handle, failures })
    }

    pub(super) fn is_fallback(&self, handle: &Arc<Handle>) -> bool {
        Arc::ptr_eq(handle, &self.fallback)
    }

    /// Records that a try of a renewal has succeeded, or else has failed or is overdue.
    pub(super) fn record_renewal(&self, route: &Route, has_answered: bool) {
        let is_usable = has_answered && !self.is_fallback(&route.handle);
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
        let handle = route.handle.clone();
        let first = async {
            match self.send_on(&route, &send).await {
                Err(error) if self.is_refused(&route.handle, &error) => {
                    let handle = self.fallback.clone();
                    self.send_on(&Route { handle, ..route }, &send).await
                }
                answer => answer,
            }
        };
        // A process that drops its guards one by one and exits has no time for a handle that is connecting or silent.
        let on_main = async {
            loop {
                let is_reserved = self.state.lock().is_main_reserved;
                if !is_reserved && let Some(main) = self.connected_main_besides(&handle) {
                    let answer = self
                        .send_on(
                            &Route {
                                handle: main,
                                ..route
                            },
                            &send,
                        )
                        .await;
                    // The client's own connection may be the only one that still works.
                    if answer.is_ok() || !self.is_fallback(&handle) {
                        break answer;
                    }
                }
                self.main_released.notified().await;
            }
        };
        tokio::select! {
            biased;
            answer = first => answer,
            answer = on_main => answer,
        }
    }

    /// Whether `handle` may have been denied a connection, as after a password change or at a server's connection limit.
    fn is_refused(&self, handle: &Arc<Handle>, error: &StoreError) -> bool {
        let is_only_one_down =
            !handle.is_connected() && self.connected_main_besides(handle).is_some();
        !self.is_fallback(handle)
            && (!error.is_transient() || !error.is_timeout() && is_only_one_down)
    }

    fn connected_main_besides(&self, handle: &Arc<Handle>) -> Option<Arc<Handle>> {
        let main = self.state.lock().main.clone();
        main.filter(|main| main.is_connected() && !Arc::ptr_eq(main, handle))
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
        handle.has_answered.fetch_or(answer.is_ok(), Relaxed);
        let is_definitive = !answer.as_ref().is_err_and(StoreError::is_transient);
        let is_usable = is_definitive && !self.is_fallback(handle);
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
