//! The locks of one server; each verb runs one script.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::AtomicBool},
};

use lock_core::{
    Attempt, Busy, Capabilities, Claim, FencingToken, Finding, Grant, HoldId, Holder, LockInfo,
    LockKey, LockPage, Page, Release, Renewal, StoreError, Ttl, backend::change_grant,
};
use redis::Value;

use crate::{
    builder::Options,
    connection::{Connection, Reply, server::Server},
    error::{Failure, reply_error, unexpected_reply},
    health,
    ops::{
        batch::{Format, Request, Verb},
        batcher::{Batcher, Commands},
        scripts::{Lua, Scripts},
    },
    record::{self, Part, add_keys, int, text},
    wait::{subscription::Wakeup, waiters::Waiters},
};

/// The locks of one server, which may be a node of a cluster.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) batcher: Arc<Batcher>,
    wakeup: Wakeup,
    pub(crate) waiters: Waiters,
    /// Whether any handle of the store has ever shared a lock.
    pub(crate) shares: Arc<AtomicBool>,
    options: Arc<Options>,
    capabilities: Arc<Capabilities>,
}

impl Node {
    /// Connects to a server, and examines its settings.
    pub(crate) async fn open(
        server: Server,
        options: Arc<Options>,
        waiters: Waiters,
    ) -> Result<Self, StoreError> {
        let connection = Connection::new(server);
        let (mut capabilities, is_single) = health::examine(&connection).await?;
        if let Some(voter) = connection.server().voter() {
            capabilities.max_ttl = Ttl::new(voter.max_ttl).unwrap_or(Ttl::MAX);
            capabilities.max_ttl_setting = Some("`redis.max_ttl`");
        }
        let can_notify = health::can_notify(&connection, &options.prefix).await?;
        let scripts = Arc::new(Scripts::new(options.claim_window, options.token_retention));
        let may_batch = Arc::new(AtomicBool::new(is_single));
        let format = Format {
            prefix: options.prefix.clone(),
            can_notify,
        };
        let batcher = Batcher::new(Commands {
            connection,
            scripts,
            format,
            may_batch,
        });
        Ok(Self::assemble(
            batcher,
            waiters,
            Arc::default(),
            options,
            Arc::new(capabilities),
        ))
    }

    fn assemble(
        batcher: Batcher,
        waiters: Waiters,
        shares: Arc<AtomicBool>,
        options: Arc<Options>,
        capabilities: Arc<Capabilities>,
    ) -> Self {
        // All databases of a server share the channels, so the name contains the database.
        let channel = format!(
            "{}:wake:{}:{}",
            options.prefix,
            batcher.connection.server().database(),
            HoldId::random()
        );
        let wakeup = Wakeup::new(
            &batcher.connection,
            channel,
            options.claim_window,
            waiters.clone(),
        );
        Self {
            batcher: Arc::new(batcher),
            wakeup,
            waiters,
            shares,
            options,
            capabilities,
        }
    }

    /// Another handle, for this server or one with the same settings. Both share their waiters. It
    /// connects on first use, so on the runtime that uses it.
    pub(crate) fn for_server(&self, server: Server) -> Self {
        let batcher = Batcher::new(Commands {
            connection: Connection::new(server),
            scripts: self.batcher.scripts.clone(),
            format: self.batcher.format.clone(),
            may_batch: self.batcher.may_batch.clone(),
        });
        Self::assemble(
            batcher,
            self.waiters.clone(),
            self.shares.clone(),
            self.options.clone(),
            self.capabilities.clone(),
        )
    }

    pub(crate) fn server(&self) -> &Server {
        self.batcher.connection.server()
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// Notifies all waiters, also those at the other nodes of a cluster.
    pub(crate) fn notify_waiters(&self) {
        self.waiters.notify_all();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.batcher.connection.is_closed()
    }

    pub(crate) fn granted(&self, ttl: Ttl) -> Ttl {
        ttl.max(self.capabilities.min_ttl)
    }

    /// Runs a script that changes the current grant, with its token as the first argument.
    async fn change_grant(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        script: &Lua,
        parts: &[Part],
        arguments: &[&str],
    ) -> Result<bool, Failure> {
        let change = |holder: Holder| async move {
            let changed = self.batcher.run(script, key, parts, |command| {
                command.arg(holder.token.to_string()).arg(arguments);
            });
            let reply = changed.await?;
            match int(&reply.value) {
                Some(changed) => Ok(changed != 0 || reply.resent),
                None => Err(unexpected_reply(&reply.value).into()),
            }
        };
        change_grant(token, || self.inspect(key), change).await
    }

    /// One attempt, with the reply of acquire/fast.lua. With a channel, the claim queues; `queued_since` is when it
    /// joined the queue, if it has.
    async fn attempt(
        &self,
        claim: &Claim,
        channel: Option<&str>,
        queued_since: Option<u64>,
    ) -> Result<(Attempt, Value), Failure> {
        let ttl = self.granted(claim.ttl);
        let batcher = &self.batcher;
        let request = Request {
            claim: claim.clone(),
            verb: Verb::Acquire(ttl),
        };
        let alone = || {
            let script = &batcher.scripts.acquire;
            batcher.run(script, &claim.key, &Part::ALL, move |command| {
                command
                    .arg(&record::id(claim)[..])
                    .arg(ttl.as_millis())
                    .arg(record::asker(&claim.asker, batcher.format.can_notify))
                    .arg(channel)
                    .arg(queued_since);
            })
        };
        let reply = batcher.send(&request, alone).await?;
        self.attempted(reply, ttl)
    }

    fn attempted(&self, reply: Reply, ttl: Ttl) -> Result<(Attempt, Value), Failure> {
        match (read_attempt(&reply.value, ttl), reply.missing) {
            (Some(Attempt::Granted(_)), Some(missing)) => Err(missing.into()),
            (Some(answer @ Attempt::Granted(_)), None) => {
                self.server().check_uptime()?;
                Ok((answer, reply.value))
            }
            (Some(answer), _) => Ok((answer, reply.value)),
            (None, _) => Err(unexpected_reply(&reply.value).into()),
        }
    }

    /// The replies of inspect.lua, in the order of the locks.
    pub(crate) async fn read_locks(&self, locks: &[LockKey]) -> Result<Vec<Value>, Failure> {
        let batcher = &self.batcher;
        let replies = batcher.run_for_each(&batcher.scripts.inspect, locks, |command, locks| {
            command.arg(locks.len() * Part::STATE.len());
            for key in locks {
                add_keys(command, &self.options.prefix, key, &Part::STATE);
            }
        });
        replies.await.into_iter().collect()
    }

    async fn scan(
        &self,
        cursor: &str,
        pattern: &str,
        count: usize,
    ) -> Result<(String, Vec<Value>), Failure> {
        let mut command = redis::cmd("SCAN");
        command
            .arg(cursor)
            .arg("MATCH")
            .arg(pattern)
            .arg("COUNT")
            .arg(count);
        let reply = self.batcher.connection.call(&command).await?;
        match reply {
            Value::Array(mut parts) if parts.len() == 2 => {
                let (names, next) = (parts.pop(), parts.pop());
                match (next.as_ref().and_then(text), names) {
                    (Some(next), Some(Value::Array(names))) => Ok((next.to_owned(), names)),
                    _ => Err(unexpected_reply(&Value::Nil).into()),
                }
            }
            reply => Err(unexpected_reply(&reply).into()),
        }
    }

    pub(crate) async fn try_acquire_alone(&self, claim: &Claim) -> Result<Attempt, Failure> {
        if !claim.queue {
            return Ok(self.attempt(claim, None, None).await?.0);
        }
        let queued_since = self.waiters.begin(claim.hold);
        let mut open = self.wakeup.open();
        if open.is_none() {
            // The store has no subscription yet. Most locks are free, so this tries first without
            // queueing, and subscribes only if the lock is busy.
            let (answer, _) = self.attempt(claim, None, None).await?;
            if matches!(answer, Attempt::Granted(_)) {
                self.waiters.forget(claim.hold);
                return Ok(answer);
            }
            open = self.wakeup.listen().await;
        }
        let channel = match open {
            Some(_) => self.wakeup.channel(),
            None => "-",
        };
        self.waiters.register(claim.hold);
        let (answer, reply) = self.attempt(claim, Some(channel), queued_since).await?;
        match &answer {
            Attempt::Granted(_) => self.waiters.forget(claim.hold),
            Attempt::Busy(_) => {
                let (now, will_be_notified) = record::queued(&reply);
                self.waiters.queued(claim.hold, now, will_be_notified);
                self.wakeup.queued(claim.hold, open);
            }
        }
        Ok(answer)
    }

    /// An attempt for a lock that other servers have granted with `token`.
    pub(crate) async fn try_acquire_alone_above(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, Failure> {
        let ttl = self.granted(claim.ttl);
        let batcher = &self.batcher;
        let script = &batcher.scripts.acquire_above;
        let sent = batcher.run(script, &claim.key, &Part::ALL, |command| {
            command
                .arg(&record::id(claim)[..])
                .arg(ttl.as_millis())
                .arg(record::asker(&claim.asker, batcher.format.can_notify))
                .arg(token.to_string());
        });
        Ok(self.attempted(sent.await?, ttl)?.0)
    }

    pub(crate) async fn renew(&self, claim: &Claim) -> Result<Renewal, Failure> {
        let answers = self.renew_all(std::slice::from_ref(claim)).await;
        let answer = answers.into_iter().next();
        answer.unwrap_or_else(|| Err(unexpected_reply(&Value::Nil).into()))
    }

    pub(crate) async fn release_alone(&self, claim: &Claim) -> Result<Release, Failure> {
        let batcher = &self.batcher;
        let request = Request {
            claim: claim.clone(),
            verb: Verb::Release,
        };
        self.waiters.forget(claim.hold);
        // The reply may contain a notification for a waiter of this store.
        let here = self.wakeup.open().map(|_| self.wakeup.channel());
        let expected = here.map(|_| self.wakeup.expect());
        let alone = || {
            let script = &batcher.scripts.release;
            batcher.run(script, &claim.key, &Part::ALL, move |command| {
                command.arg(&record::id(claim)[..]).arg(here);
            })
        };
        let reply = batcher.send(&request, alone).await?;
        if let Some(expected) = expected {
            expected.arrived();
        }
        let (answer, notification) = match &reply.value {
            Value::Array(parts) => match parts.as_slice() {
                [answer, Value::BulkString(notification)] => (answer, Some(notification)),
                _ => (&reply.value, None),
            },
            answer => (answer, None),
        };
        if let Some(notification) = notification {
            self.wakeup.on_notification(notification);
        }
        match int(answer) {
            Some(-1) => Ok(Release::Withdrawn),
            // The first request may have released it.
            Some(-2) if reply.resent => Err(StoreError::transient(
                "the connection broke during the release, which may have been applied",
            )
            .into()),
            Some(-2) => Ok(Release::NotHeld),
            Some(holds) if holds >= 0 => Ok(Release::Released {
                holds: holds as u32,
            }),
            _ => Err(unexpected_reply(&reply.value).into()),
        }
    }

    pub(crate) async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.wakeup.wait(claim.hold, busy).await;
    }

    /// The answers are in the order of the claims.
    pub(crate) async fn renew_alone<'a>(
        &self,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = Result<Renewal, Failure>> + use<'_, 'a> {
        let batcher = &self.batcher;
        let answers = batcher.run_for_each(&batcher.scripts.renew, claims, |command, claims| {
            command.arg(claims.len());
            for claim in claims {
                add_keys(command, &self.options.prefix, &claim.key, &[Part::Claim]);
            }
            for claim in claims {
                command
                    .arg(claim.owner.to_string())
                    .arg(claim.hold.to_string())
                    .arg(self.granted(claim.ttl).as_millis());
            }
        });
        let answers = answers.await.into_iter().zip(claims);
        answers.map(|(answer, claim)| Ok(read_renewal(&answer?, self.granted(claim.ttl))?))
    }

    pub(crate) async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, Failure> {
        let replies = self.read_locks(std::slice::from_ref(key)).await?;
        let reply = replies.first().unwrap_or(&Value::Nil);
        Ok(record::info(key, reply)?)
    }

    /// Lists the locks whose keys are at this server; `read_locks` returns the reply of inspect.lua for each.
    pub(crate) async fn list<F>(
        &self,
        prefix: &str,
        page: Page,
        read_locks: impl Fn(Vec<LockKey>) -> F,
    ) -> Result<LockPage, StoreError>
    where
        F: Future<Output = Result<Vec<Value>, StoreError>>,
    {
        const ROUNDS: usize = 20;
        let pattern = record::pattern(&self.options.prefix, prefix);
        let limit = page.limit.max(1);
        let mut cursor = page.cursor.unwrap_or_else(|| "0".to_owned());
        let mut seen = HashSet::new();
        let mut locks = Vec::new();
        for _ in 0..ROUNDS {
            // A lock has up to four keys, and SCAN also counts empty entries of the server's hash table.
            let count = limit.saturating_mul(5).clamp(50, 5000);
            let (next, names) = self.scan(&cursor, &pattern, count).await?;
            cursor = next;
            let found = names.iter().filter_map(|name| match name {
                Value::BulkString(name) => record::lock_of(&self.options.prefix, name),
                _ => None,
            });
            let fresh: Vec<_> = found.filter(|found| seen.insert(found.clone())).collect();
            let keys: Vec<_> = fresh.iter().map(|(key, _)| key.clone()).collect();
            for ((key, part), reply) in fresh.iter().zip(read_locks(keys).await?) {
                // A lock with a claim is listed with that key, perhaps on another page.
                if !(*part == Part::Queue && record::has_claim(&reply)) {
                    locks.extend(record::info(key, &reply)?);
                }
            }
            if cursor == "0" || locks.len() >= limit {
                break;
            }
        }
        Ok(LockPage {
            locks,
            next: (cursor != "0").then_some(cursor),
        })
    }

    pub(crate) async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, Failure> {
        let script = &self.batcher.scripts.force_release;
        self.change_grant(key, token, script, &Part::ALL, &[]).await
    }

    pub(crate) async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, Failure> {
        let script = &self.batcher.scripts.request_release;
        let parts = [Part::Claim, Part::Members, Part::Leases];
        self.change_grant(key, token, script, &parts, &[reason])
            .await
    }

    pub(crate) async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        if self.batcher.connection.is_closed() {
            return Err(StoreError::closed());
        }
        let mut findings = health::findings(&self.batcher.connection, &self.options.prefix).await?;
        if let Err(why) = self.server().check_uptime() {
            let meaning = "until then, it does not count for a majority";
            findings.push(Finding::warning("restart", why.to_string(), meaning));
        }
        Ok(findings)
    }

    pub(crate) async fn server_changed(&self) {
        self.batcher.connection.server_changed().await;
    }

    pub(crate) fn close(&self) {
        self.batcher.connection.close();
        self.wakeup.close();
    }
}

fn read_attempt(reply: &Value, ttl: Ttl) -> Option<Attempt> {
    let parts = match reply {
        Value::Array(parts) => parts,
        token => {
            return Some(Attempt::Granted(Grant {
                token: text(token)?.parse().ok()?,
                ttl,
                holds: 1,
            }));
        }
    };
    match parts.as_slice() {
        [Value::Int(1), token, holds] => Some(Attempt::Granted(Grant {
            token: text(token)?.parse().ok()?,
            ttl,
            holds: u32::try_from(int(holds)?).ok()?,
        })),
        [Value::Int(0), parts @ ..] => record::busy(parts).map(Attempt::Busy),
        _ => None,
    }
}

fn read_renewal(answer: &Value, ttl: Ttl) -> Result<Renewal, StoreError> {
    match answer {
        Value::Int(1) => Ok(Renewal::Renewed {
            ttl,
            revocation: None,
        }),
        Value::Array(parts) => match parts.as_slice() {
            [Value::BulkString(reason)] => Ok(Renewal::Renewed {
                ttl,
                revocation: Some(String::from_utf8_lossy(reason).into()),
            }),
            _ => Err(unexpected_reply(answer)),
        },
        Value::Int(0) => Ok(Renewal::Gone { taken_over: false }),
        Value::Int(2) => Ok(Renewal::Gone { taken_over: true }),
        other => match text(other) {
            Some(why) => Err(reply_error(why)),
            None => Err(unexpected_reply(other)),
        },
    }
}
