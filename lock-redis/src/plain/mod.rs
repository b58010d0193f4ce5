//! [`PlainLock`]: the `SET NX PX` locks of other libraries.

mod scripts;
mod template;
pub(crate) mod url;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::{join_all, try_join_all};
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Error, Fairness, FencingToken, Finding,
    Grant, LockInfo, LockKey, LockPage, Page, Release, Renewal, Result, Sharing, StoreError,
    StoreErrorKind, TokenSource, Ttl,
};
use redis::{ToRedisArgs, Value};
use tokio::time::sleep;

use self::{scripts::number, template::Template};
use crate::{
    RedisLock,
    connection::{Connection, Reply, script::Lua},
    error::unexpected_reply,
    record::text,
};

/// Other libraries do not announce a release, so a waiter polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Other libraries poll too, and would never find the key free between two distlock holders. So after
/// back-to-back grants for `LONGEST_RUN_MS`, waiters leave it free for `YIELD_MS`.
const LONGEST_RUN_MS: u64 = 2000;
const YIELD_MS: u64 = 250;

/// The locks of programs that use `SET key value NX PX ttl`, such as redis-py, redsync and rslock.
///
/// Use it as the old store of [`Both`](lock_core::Both) to exclude, and be excluded by, such programs.
/// It is not a store in its own right: it has exclusive locks only, no queue and no increasing tokens.
/// It never changes or deletes another program's lock.
///
/// # Examples
///
/// ```no_run
/// # mod distlock { pub use {lock_core::*, lock_redis as redis}; }
/// use std::sync::Arc;
/// use distlock::{Both, LockClient};
/// use distlock::redis::{PlainLock, RedisLock};
///
/// # async fn example() -> lock_core::Result<()> {
/// let new = RedisLock::connect("redis://cache").await?;
/// let old = PlainLock::new(&new, "lock:{}")?;
/// let locks = LockClient::new(Arc::new(Both::open(Arc::new(new), Arc::new(old)).await?));
///
/// // Also holds the Redis key `lock:stock`.
/// let guard = locks.acquire("stock").await?;
/// # Ok(()) }
/// ```
pub struct PlainLock {
    connection: Arc<Connection>,
    template: Template,
    capabilities: Capabilities,
}

impl std::fmt::Debug for PlainLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlainLock")
            .field("template", &self.template)
            .finish_non_exhaustive()
    }
}

impl PlainLock {
    /// Uses the server and connection settings of `server`, with its own connection.
    ///
    /// `template` is the other programs' Redis key, with `{}` in place of the lock's key. See
    /// [`PlainLock`] for an example.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] unless the template contains `{}` exactly once, or if `server` is
    /// a cluster.
    pub fn new(server: &RedisLock, template: &str) -> Result<Self> {
        let template = Template::new(template)?;
        let node = server.single_node().ok_or_else(|| Error::InvalidConfig {
            what: "plain Redis locks are not supported in a cluster".into(),
        })?;
        let mut capabilities = node.capabilities().clone();
        capabilities.store = "redis+plain";
        capabilities.fairness = Fairness::None;
        capabilities.sharing = Sharing::None;
        capabilities.tokens = TokenSource::None;
        capabilities.in_order = false;
        Ok(Self {
            connection: Connection::new(node.server().clone()),
            template,
            capabilities,
        })
    }

    async fn run(
        &self,
        script: &Lua,
        key: &LockKey,
        args: impl ToRedisArgs + Sync,
    ) -> Result<Reply, StoreError> {
        let keys = [
            self.template.name(key.as_str()),
            self.template.run_name(key.as_str()),
        ];
        let fill = |command: &mut redis::Cmd| {
            command.arg(keys.len()).arg(&keys).arg(&args);
        };
        Ok(self.connection.run(script, &fill).await?)
    }

    fn ttl(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.capabilities.min_ttl)
    }
}

fn ids(claim: &Claim) -> [String; 2] {
    [claim.owner.to_string(), claim.hold.to_string()]
}

fn held_by_another_program() -> StoreError {
    StoreError::new(
        StoreErrorKind::NotSupported,
        "another program holds it, and distlock does not change its locks",
    )
}

#[async_trait]
impl DistributedLock for PlainLock {
    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let ttl = self.ttl(claim);
        // The token only identifies the grant.
        let token = u64::from(claim.hold.as_u128() as u32) + 1;
        let longest_run = if claim.queue { LONGEST_RUN_MS } else { 0 };
        let args = (ids(claim).to_vec(), ttl.as_millis(), token, longest_run);
        let reply = self.run(&scripts::ACQUIRE, &claim.key, args).await?;
        let Some([outcome, detail]) = reply.value.as_sequence() else {
            return Err(unexpected_reply(&reply.value));
        };
        match text(outcome) {
            Some("granted") => {
                let holder = scripts::holder(detail)?;
                let grant = Grant {
                    token: holder.token,
                    ttl,
                    holds: holder.holds,
                    founder: None,
                };
                reply.missing.map_or(Ok(Attempt::Granted(grant)), Err)
            }
            Some("busy") => {
                let holder = scripts::holder(detail)?;
                Ok(Attempt::Busy(Busy {
                    remaining: holder.remaining,
                    holder: Some(holder),
                    ..Busy::default()
                }))
            }
            Some("yield") => Ok(Attempt::Busy(Busy {
                remaining: scripts::remaining(number(detail)?),
                ..Busy::default()
            })),
            _ => Err(unexpected_reply(&reply.value)),
        }
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        let ttl = self.ttl(claim);
        let reply = self
            .run(
                &scripts::RENEW,
                &claim.key,
                (ids(claim).to_vec(), ttl.as_millis()),
            )
            .await?;
        match number(&reply.value)? {
            1 => reply.missing.map_or(
                Ok(Renewal::Renewed {
                    ttl,
                    revocation: None,
                    grant: None,
                }),
                Err,
            ),
            gone => Ok(Renewal::Gone {
                taken_over: gone < 0,
            }),
        }
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        join_all(claims.iter().map(|claim| self.renew(claim))).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.connection.check_before_release().await;
        let reply = self
            .run(
                &scripts::RELEASE,
                &claim.key,
                (ids(claim).to_vec(), YIELD_MS),
            )
            .await?;
        match u32::try_from(number(&reply.value)?) {
            Ok(holds) => Ok(Release::Released { holds }),
            Err(_) if reply.resent => Err(StoreError::transient(
                "the connection broke, so it is unknown whether the lock was still held",
            )),
            Err(_) => Ok(Release::NotHeld),
        }
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        if busy.holder.is_none() {
            return sleep(busy.remaining.min(Duration::from_millis(YIELD_MS))).await;
        }
        let mut exists = redis::cmd("EXISTS");
        exists.arg(self.template.name(claim.key.as_str()));
        loop {
            sleep(POLL_INTERVAL).await;
            if !matches!(self.connection.call(&exists).await, Ok(Value::Int(1))) {
                return;
            }
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        let reply = self.run(&scripts::INSPECT, key, None::<u64>).await?;
        if reply.value == Value::Nil {
            return Ok(None);
        }
        Ok(Some(LockInfo {
            key: key.clone(),
            holder: Some(scripts::holder(&reply.value)?),
            waiters: Vec::new(),
        }))
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        let Some(pattern) = self.template.pattern(prefix) else {
            return Ok(LockPage::default());
        };
        let mut scan = redis::cmd("SCAN");
        scan.arg(page.cursor.as_deref().unwrap_or("0"))
            .arg(("MATCH", pattern));
        scan.arg(("COUNT", page.limit.clamp(1000, 5000)));
        let reply = self.connection.call(&scan).await?;
        let Some([next, Value::Array(names)]) = reply.as_sequence() else {
            return Err(unexpected_reply(&reply));
        };
        let keys = names
            .iter()
            .filter_map(|name| self.template.key_of(text(name)?));
        let keys: Vec<_> = keys.collect();
        let locks = try_join_all(keys.iter().map(|key| self.inspect(key))).await?;
        Ok(LockPage {
            locks: locks.into_iter().flatten().collect(),
            next: text(next).filter(|next| *next != "0").map(str::to_owned),
        })
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let token = token.map(|token| token.to_string()).unwrap_or_default();
        match number(&self.run(&scripts::FORCE_RELEASE, key, token).await?.value)? {
            -1 => Err(held_by_another_program()),
            released => Ok(released == 1),
        }
    }

    /// A plain lock cannot record the request. A distlock holder receives it through the other store.
    async fn request_release(
        &self,
        key: &LockKey,
        _: Option<FencingToken>,
        _: &str,
    ) -> Result<bool, StoreError> {
        match self.inspect(key).await?.and_then(|lock| lock.holder) {
            Some(holder) if holder.asker.label() == Some(scripts::FOREIGN) => {
                Err(held_by_another_program())
            }
            _ => Ok(false),
        }
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        self.connection.ready().await?;
        let mut findings = Finding::of_capabilities(&self.capabilities);
        findings.push(Finding::note(
            "plain locks",
            format!("the lock KEY is the Redis key {:?}", self.template.name("KEY")),
            "other programs must use exactly this name; they do not queue and get no fencing tokens",
        ));
        Ok(findings)
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        if self.connection.is_closed() {
            return Err(StoreError::closed());
        }
        Ok(Arc::new(Self {
            connection: Connection::new(self.connection.server().clone()),
            template: self.template.clone(),
            capabilities: self.capabilities.clone(),
        }))
    }

    async fn server_changed(&self) {
        self.connection.server_changed().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.connection.close();
        Ok(())
    }
}
