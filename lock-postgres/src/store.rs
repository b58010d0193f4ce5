//! The store: `DistributedLock` for Postgres.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use async_trait::async_trait;
use lock_core::{
    Asker, Attempt, Busy, Capabilities, Claim, DistributedLock, Durability, Error, FencingToken,
    Finding, GroupInfo, HoldId, Holder, LockInfo, LockKey, LockPage, Mode, OwnerId, Page, Release,
    Renewal, Result, SharedAttempt, SharedRenewal, Sharing, StoreError, StoreErrorKind,
    TokenSource, Ttl,
    backend::{RowEngine, change_grant, may_be_member},
};
use sqlx::{AssertSqlSafe, PgPool, postgres::PgConnectOptions};
use tokio::{select, time::sleep};

use crate::{
    builder::{Listen, PostgresLockBuilder, SchemaMode},
    connection::{
        Connector,
        primary::Server,
        task::{ConnectionTask, Delay},
    },
    error::store_error,
    health::{self, topology},
    ops::{
        admin::{self, View},
        request::{Answer, Request, Verb},
        shared::GroupRows,
    },
    sweeper::Sweeper,
    wait::{
        heartbeat::Background,
        listener::{Waiters, arrives},
    },
};

/// A store that keeps locks in a Postgres database.
///
/// It uses one connection for requests, one for notifications while there are waiters, and one for
/// each [`dedicated`](DistributedLock::dedicated) handle, such as the watchdog's, regardless of the
/// number of locks and waiters.
///
/// # Examples
///
/// ```no_run
/// use std::{num::NonZeroU32, sync::Arc, time::Duration};
/// use lock_core::LockClient;
/// use lock_postgres::PostgresLock;
///
/// # async fn example() -> lock_core::Result<()> {
/// let store = PostgresLock::connect("postgres://app@localhost/shop").await?;
/// let client = LockClient::new(Arc::new(store));
/// let guard = client.acquire("orders/42").await?;
/// guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct PostgresLock {
    pub(crate) connector: Arc<Connector>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) task: Arc<ConnectionTask>,
    capabilities: Capabilities,
    polls: bool,
    pub(crate) groups: RowEngine<GroupRows>,
}

impl PostgresLock {
    /// Connects to the server at `url` with the default options, and creates missing tables.
    ///
    /// # Errors
    ///
    /// Same as [`PostgresLockBuilder::connect`].
    pub async fn connect(url: &str) -> Result<Self> {
        Self::builder(url)?.connect().await
    }

    /// Returns a builder for the server at `url`.
    ///
    /// The URL is `postgres://USER:PASSWORD@HOST:PORT/DATABASE?OPTIONS`, as parsed by sqlx. For
    /// TLS, set `sslmode` and enable the `tls` feature.
    ///
    /// List several hosts as in libpq: `HOST:PORT,HOST:PORT`. The store uses the primary among
    /// them, and follows failovers.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if `url` is not a Postgres URL.
    pub fn builder(url: &str) -> Result<PostgresLockBuilder> {
        PostgresLockBuilder::from_url(url)
    }

    /// Returns a builder that takes its connection settings from an existing pool.
    ///
    /// Each new connection uses the pool's current address, credentials and TLS settings, including
    /// changes made with [`set_connect_options`](PgPool::set_connect_options), such as a rotated
    /// password.
    ///
    /// The store opens its own connections, so renewals never wait behind your queries and locks
    /// stay out of your transactions. Allow for them (see [`PostgresLock`]) in the server's
    /// `max_connections`. The store ignores the pool's size and callbacks, and stays open when the
    /// pool is closed.
    pub fn builder_for(pool: &PgPool) -> PostgresLockBuilder {
        PostgresLockBuilder::new(Server::Of(pool.clone()))
    }

    /// Returns a builder that connects with sqlx's `options`.
    pub fn builder_with(options: PgConnectOptions) -> PostgresLockBuilder {
        PostgresLockBuilder::new(Server::At(options.into()))
    }

    pub(crate) async fn open(builder: PostgresLockBuilder) -> Result<Self> {
        let connect = |source| Error::Store {
            operation: "connect",
            key: None,
            source,
        };
        let mut basic = Capabilities::new("postgres", TokenSource::ServerClock, Durability::Disk);
        basic.in_order = true;
        let connector = Arc::new(Connector::new(&builder, basic.min_ttl));
        if builder.schema_mode == SchemaMode::Ensure {
            connector.ensure_schema().await.map_err(connect)?;
        }
        let mut session = connector.connect().await.map_err(connect)?;
        topology::check(&connector).await.map_err(connect)?;
        let waiters = Arc::new(Waiters::default());
        let background = Background {
            listen: builder.listen.clone(),
            poll_interval: builder.poll_interval,
            sweeper: builder
                .sweep_interval
                .map(|interval| Sweeper::new(interval, builder.keep_idle)),
        };
        let polls = match &builder.listen {
            Listen::SameUrl => connector.is_pooled(),
            Listen::Never => true,
            Listen::Url(hosts) => !arrives(&hosts.each, &mut session).await,
        };
        let capabilities = health::capabilities(basic, &session.facts, polls);
        for warning in &capabilities.warnings {
            tracing::warn!("{warning}");
        }
        let task = ConnectionTask::new(
            connector.clone(),
            waiters.clone(),
            builder.batch_limit,
            Some(background),
        );
        task.start(session);
        let task = Arc::new(task);
        Ok(Self {
            connector,
            waiters,
            groups: GroupRows::engine(task.clone()),
            task,
            capabilities,
            polls,
        })
    }

    /// One exclusive attempt.
    pub(crate) async fn acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let delay = if claim.queue && self.waiters.may_wait(claim.hold) {
            Delay::ForBatch
        } else {
            Delay::None
        };
        let request = Request::new(Verb::Acquire, claim.clone());
        match self.task.request(request, delay).await? {
            Answer::Attempt(attempt) => Ok(attempt),
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn extend(&self, claim: &Claim, delay: Delay) -> Result<Renewal, StoreError> {
        let request = Request::new(Verb::Renew, claim.clone());
        let renewal = match self.task.request(request, delay).await? {
            Answer::Renewal(renewal) => renewal,
            other => return Err(unexpected_reply(&other)),
        };
        // The owner may have this hold in a group, next to one as a reader.
        if renewal != (Renewal::Gone { taken_over: true }) || !self.may_be_member(claim) {
            return Ok(renewal);
        }
        Ok(match self.renew_member(claim, Mode::Exclusive).await? {
            SharedRenewal::Renewed(member) => Renewal::Renewed {
                ttl: member.ttl,
                revocation: member.revocation,
            },
            _ => renewal,
        })
    }

    /// Whether the claim's owner neither holds the lock nor waits for it. The client repeats a withdrawal in case an
    /// attempt is applied late; unlike a release, this read does not compete for the row of the lock.
    async fn is_absent(&self, claim: &Claim) -> Result<bool, StoreError> {
        let Some(info) = self.inspect(&claim.key).await? else {
            return Ok(true);
        };
        let holder = info.holder.map(|holder| holder.owner);
        let mut owners = info.waiters.iter().map(|waiter| waiter.owner).chain(holder);
        Ok(!owners.any(|owner| owner == claim.owner || owner == OwnerId::GROUP))
    }

    fn may_be_member(&self, claim: &Claim) -> bool {
        self.capabilities.sharing == Sharing::Full && may_be_member(claim)
    }

    fn can_share(&self) -> Result<(), StoreError> {
        if self.capabilities.sharing == Sharing::Full {
            return Ok(());
        }
        let why = "the functions in the database are too old for shared locks; run ensure_schema() or \
            sql/schema.sql as the owner of the tables, and connect again";
        Err(StoreError::new(StoreErrorKind::NotSupported, why))
    }

    /// Creates missing tables and functions, and sends no DDL if all exist.
    ///
    /// Any number of processes can call this concurrently, even while locks are held. This store
    /// uses new functions from its next connection on.
    ///
    /// [`connect`](Self::connect) already does this, except with [`SchemaMode::Check`]. The same
    /// statements are in `sql/schema.sql`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`], which is permanent if the role lacks permission to create them.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the tables may have been created, but never partially.
    pub async fn ensure_schema(&self) -> Result<()> {
        let created = self.connector.ensure_schema().await;
        created.map_err(|source| Error::Store {
            operation: "create the tables",
            key: None,
            source,
        })
    }

    /// Ensures that every later fencing token is larger than `token`.
    ///
    /// Use it after restoring an old backup. It never lowers a token.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the database fails.
    pub async fn raise_token_floor(&self, token: FencingToken) -> Result<()> {
        let raised = async {
            let mut session = self.connector.connect().await?;
            let sql = self
                .connector
                .names
                .sql("UPDATE public.distlock_floor SET token = greatest(token, $1)");
            let query = sqlx::query(AssertSqlSafe(sql))
                .bind(i64::try_from(token.as_u64()).unwrap_or(i64::MAX - 1));
            session.rows(query).await.map_err(store_error)
        };
        match raised.await {
            Ok(_) => Ok(()),
            Err(source) => Err(Error::Store {
                operation: "raise the floor of the tokens",
                key: None,
                source,
            }),
        }
    }
}

#[async_trait]
impl DistributedLock for PostgresLock {
    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let attempt = self.acquire(claim).await?;
        let is_shared = match &attempt {
            Attempt::Busy(Busy {
                holder: Some(holder),
                ..
            }) => holder.owner == OwnerId::GROUP,
            _ => false,
        };
        if !is_shared || !self.may_be_member(claim) {
            return Ok(attempt);
        }
        Ok(SharedAttempt::from(self.enter(claim, Mode::Exclusive).await?).into())
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.extend(claim, Delay::None).await
    }

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        self.can_share()?;
        Ok(self.enter(claim, mode).await?.into())
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let renewals = claims.iter().map(async |(claim, mode)| {
            self.can_share()?;
            self.renew_member(claim, *mode).await
        });
        futures_util::future::join_all(renewals).await
    }

    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.can_share()?;
        match self.groups.leave(claim).await? {
            Release::NotHeld => self.release(claim).await,
            left => Ok(left),
        }
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.can_share()?;
        self.group(key).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.can_share()?;
        self.groups.remove(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.can_share()?;
        self.limit(key, limit).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        if self.waiters.was_withdrawn(claim.hold) && self.is_absent(claim).await? {
            return Ok(Release::NotHeld);
        }
        let request = Request::new(Verb::Release, claim.clone());
        let answer = self.task.request(request, Delay::None).await?;
        if claim.queue
            && matches!(
                answer,
                Answer::Release(Release::Withdrawn | Release::NotHeld)
            )
        {
            self.waiters.note_withdrawn(claim.hold);
        }
        match answer {
            Answer::Release(Release::NotHeld) if self.may_be_member(claim) => {
                self.groups.leave(claim).await
            }
            Answer::Release(Release::Withdrawn) if self.capabilities.sharing == Sharing::Full => {
                // The waiters behind it may now fit into a group.
                if let Err(error) = self.notify_next(&claim.key).await {
                    tracing::debug!(%error, "waiters were not notified; they poll");
                }
                Ok(Release::Withdrawn)
            }
            Answer::Release(release) => Ok(release),
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        self.waiters.notified(claim.hold).await;
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        // They share a batch, and a short delay lets others join it: renewals are not urgent.
        let renewals = claims.iter().map(async |claim| {
            let pause = (claim.ttl.as_duration() / 50).min(Duration::from_millis(600));
            self.extend(claim, Delay::SinceLast(pause)).await
        });
        futures_util::future::join_all(renewals).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        let rows = self.task.view(View::Key(key.clone())).await?;
        Ok(admin::infos(&rows)?.pop())
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        let limit = page.limit.clamp(1, 10_000);
        let view = View::Prefix {
            prefix: prefix.to_owned(),
            after: page.cursor.unwrap_or_default(),
            limit: limit + 1,
        };
        let mut locks = admin::infos(&self.task.view(view).await?)?;
        let next = (locks.len() > limit).then(|| locks.truncate(limit));
        let next = next.and_then(|()| locks.last().map(|last| last.key.as_str().to_owned()));
        Ok(LockPage { locks, next })
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let force = |holder: Holder| async move {
            let request = Request::new(Verb::Force(Some(holder.token)), claim_for(key, None)?);
            match self.task.request(request, Delay::None).await? {
                Answer::Release(release) => Ok(release != Release::NotHeld),
                other => Err(unexpected_reply(&other)),
            }
        };
        change_grant(token, || self.inspect(key), force).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let claim = &claim_for(key, Some(reason))?;
        let ask = |holder: Holder| async move {
            if holder.owner == OwnerId::GROUP && self.capabilities.sharing == Sharing::Full {
                return self.groups.request_release(key, holder.token, reason).await;
            }
            let request = Request::new(Verb::RequestRelease(Some(holder.token)), claim.clone());
            match self.task.request(request, Delay::None).await? {
                Answer::Requested => Ok(true),
                Answer::Release(Release::NotHeld) => Ok(false),
                other => Err(unexpected_reply(&other)),
            }
        };
        change_grant(token, || self.inspect(key), ask).await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        if self.task.is_closed() {
            return Err(StoreError::closed());
        }
        health::findings(&self.connector, self.polls).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        let task = Arc::new(self.task.another());
        Ok(Arc::new(Self {
            connector: self.connector.clone(),
            waiters: self.waiters.clone(),
            groups: GroupRows::engine(task.clone()),
            task,
            capabilities: self.capabilities.clone(),
            polls: self.polls,
        }))
    }

    async fn server_changed(&self) {
        let mut primary = self.connector.primary.changes();
        // Losing the listener may mean a fail-over. A request then finds the new primary.
        let follow = async {
            loop {
                self.waiters.lost_listener().await;
                let view = || View::Prefix {
                    prefix: String::new(),
                    after: String::new(),
                    limit: 1,
                };
                while let Err(why) = self.task.view(view()).await
                    && why.is_transient()
                {
                    sleep(Duration::from_millis(fastrand::u64(100..500))).await;
                }
            }
        };
        select! {
            _ = primary.changed() => {}
            () = follow => {}
        }
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.task.close().await;
        Ok(())
    }
}

/// A claim for requests that only need its key and label.
fn claim_for(key: &LockKey, label: Option<&str>) -> Result<Claim, StoreError> {
    let asker = Asker::this_process(label).map_err(|why| StoreError::permanent(why.to_string()))?;
    Ok(Claim {
        key: key.clone(),
        owner: OwnerId::random(),
        hold: HoldId::random(),
        ttl: Ttl::MAX,
        queue: false,
        asker: Arc::new(asker),
    })
}

fn unexpected_reply(answer: &Answer) -> StoreError {
    StoreError::permanent(format!(
        "the server's answer does not fit the request: {answer:?}"
    ))
}
