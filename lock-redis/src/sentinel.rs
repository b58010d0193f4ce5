//! Finds the master with Sentinels, and notices when that changes.
//!
//! All Sentinels are asked at the same time, and the answer with the latest fail-over counts: one that
//! was cut off may still name the former master. While a store is in use, it also listens to one
//! Sentinel, so that it leaves a former master that still answers.

use std::{
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::StreamExt;
use lock_core::{Finding, StoreError, StoreErrorKind};
use parking_lot::Mutex;
use redis::{Client, ConnectionAddr, ConnectionInfo, RedisError, Value};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::{
    majority,
    reach::{address, backoff, reach, with_host, without_timeouts},
    record::entry,
    url::Watched,
};

/// How often the Sentinel is also asked while the store listens to it: notifications can be lost.
const CHECK: Duration = Duration::from_secs(10);

/// The master after the fail-over with this number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Master {
    host: String,
    port: u16,
    epoch: u64,
}

impl Master {
    /// Its address, with the settings of `sentinel` for TLS.
    pub(crate) fn address(&self, sentinel: &ConnectionAddr) -> ConnectionAddr {
        with_host(sentinel, &self.host, self.port)
    }

    fn read(reply: &Value) -> Option<Self> {
        Some(Self {
            host: entry(Some(reply), "ip")?.to_owned(),
            port: entry(Some(reply), "port")?.parse().ok()?,
            epoch: entry(Some(reply), "config-epoch")?.parse().ok()?,
        })
    }
}

impl fmt::Display for Master {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The Sentinels of one master.
#[derive(Clone)]
pub(crate) struct Sentinels(Arc<Shared>);

impl fmt::Display for Sentinels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0.master.borrow() {
            Some(master) => write!(f, "{master}, the master {}", self.0.name),
            None => write!(f, "the master {}", self.0.name),
        }
    }
}

struct Shared {
    name: String,
    clients: Vec<Client>,
    limit: Duration,
    /// The latest master that any Sentinel has named.
    master: watch::Sender<Option<Master>>,
    listener: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(listener) = self.listener.get_mut() {
            listener.abort();
        }
    }
}

impl Sentinels {
    /// The Sentinels are reached with the settings of `server`; each request may take `limit`.
    pub(crate) fn new(
        watched: &Watched,
        server: &ConnectionInfo,
        limit: Duration,
    ) -> Result<Self, RedisError> {
        let mut login = redis::RedisConnectionInfo::default();
        if let Some(user) = &watched.user {
            login = login.set_username(user);
        }
        if let Some(password) = &watched.password {
            login = login.set_password(password);
        }
        let clients = watched.sentinels.iter().map(|sentinel| {
            let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) =
                sentinel
            else {
                return Err(std::io::Error::other("a Sentinel has no Unix socket").into());
            };
            let sentinel = Master {
                host: host.clone(),
                port: *port,
                epoch: 0,
            };
            let info = server.clone().set_addr(sentinel.address(server.addr()));
            Client::open(info.set_redis_settings(login.clone()))
        });
        Ok(Self(Arc::new(Shared {
            name: watched.name.clone(),
            clients: clients.collect::<Result<_, _>>()?,
            limit,
            master: watch::Sender::default(),
            listener: Mutex::default(),
        })))
    }

    pub(crate) fn latest(&self) -> Option<Master> {
        self.0.master.borrow().clone()
    }

    /// Whether this is the latest known master.
    pub(crate) fn is_latest(&self, master: &Master) -> bool {
        self.0.master.borrow().as_ref() == Some(master)
    }

    /// Returns when another server than this one is master.
    pub(crate) async fn replaced(&self, master: Option<&Master>) {
        let mut latest = self.0.master.subscribe();
        let changed = latest.wait_for(|latest| latest.as_ref() != master);
        if changed.await.is_err() {
            std::future::pending().await
        }
    }

    /// Listens to the Sentinels on this runtime, unless that happens already.
    pub(crate) fn listen(&self) {
        let mut listener = self.0.listener.lock();
        if listener.as_ref().is_none_or(JoinHandle::is_finished) {
            *listener = Some(tokio::spawn(listen(Arc::downgrade(&self.0))));
        }
    }

    /// Asks the Sentinels for the master. A majority decides, or fewer if the others do not answer soon.
    ///
    /// # Errors
    ///
    /// When none answers, or none knows this master or the last fail-over.
    pub(crate) async fn master(&self) -> Result<Master, StoreError> {
        let majority = self.0.clients.len() / 2 + 1;
        let asked = self.0.clients.iter().map(|client| self.0.ask(client));
        let answers = majority::answers(asked).await?;
        let count = answers.len();
        let Some(master) = answers.into_iter().max_by_key(|master| master.epoch) else {
            return Err(StoreError::transient("there is no Sentinel"));
        };
        let mut is_older = false;
        self.0.master.send_if_modified(|latest| {
            // A majority is right even with an older epoch: the Sentinels may have been reset.
            let later = latest.as_ref().map_or(0, |latest| latest.epoch);
            is_older = master.epoch < later && count < majority;
            let is_new = !is_older && latest.as_ref() != Some(&master);
            if is_new {
                *latest = Some(master.clone());
            }
            is_new
        });
        if is_older {
            return Err(StoreError::transient(format!(
                "only {count} of {} Sentinels answer, and they have missed the last failover",
                self.0.clients.len()
            )));
        }
        Ok(master)
    }

    /// Whether there are enough of them to elect a new master.
    pub(crate) async fn examine(&self) -> Finding {
        let all = self.0.clients.len();
        let asked = self.0.clients.iter().map(|client| self.0.ask(client));
        let answers = futures_util::future::join_all(asked).await;
        let found = answers.iter().filter(|answer| answer.is_ok()).count();
        let what = format!("{found} of {all} Sentinels know the master {}", self.0.name);
        if found > all / 2 && all > 1 {
            Finding::ok("sentinel", what)
        } else {
            Finding::warning(
                "sentinel",
                what,
                "a failover needs a majority of the Sentinels; name all of them",
            )
        }
    }
}

impl Shared {
    async fn ask(&self, client: &Client) -> Result<Master, StoreError> {
        let at = address(client.get_connection_info().addr());
        let at = format!("the Sentinel at {at}");
        let asked = reach(&at, self.limit, async {
            let config = without_timeouts();
            let connection = client.get_multiplexed_async_connection_with_config(&config);
            let mut question = redis::cmd("SENTINEL");
            question.arg("MASTER").arg(&self.name);
            let reply = connection.await?.send_packed_command(&question).await?;
            reply.extract_error()
        });
        match asked.await {
            Ok(reply) => Master::read(&reply)
                .ok_or_else(|| StoreError::transient(format!("unexpected answer from {at}"))),
            Err(why) if why.to_string().contains("No such master") => Err(StoreError::new(
                StoreErrorKind::Permanent,
                format!("{at} knows no master named {}", self.name),
            )),
            Err(why) => Err(why),
        }
    }

    /// Updates the master if one Sentinel reports a later fail-over.
    fn update_master(&self, master: Master) {
        self.master.send_if_modified(|latest| {
            let is_new = latest
                .as_ref()
                .is_none_or(|latest| latest.epoch < master.epoch);
            if is_new {
                tracing::info!(%master, name = self.name, "another server is master");
                *latest = Some(master);
            }
            is_new
        });
    }
}

/// Listens to one Sentinel after the other, until the store is gone.
async fn listen(sentinels: Weak<Shared>) {
    let mut failures = 0_u32;
    loop {
        let Some(shared) = sentinels.upgrade() else {
            return;
        };
        let client = shared.clients[failures as usize % shared.clients.len()].clone();
        let limit = shared.limit;
        drop(shared);
        if let Err(why) = listen_to(&client, &sentinels, limit).await {
            failures = failures.wrapping_add(1);
            tracing::debug!(%why, "the subscription to a Sentinel broke");
            sleep(backoff(failures)).await;
        }
    }
}

async fn listen_to(
    client: &Client,
    sentinels: &Weak<Shared>,
    limit: Duration,
) -> Result<(), StoreError> {
    let messages = reach("a Sentinel", limit, async {
        let mut subscription = client.get_async_pubsub().await?;
        subscription.subscribe("+switch-master").await?;
        Ok(subscription.into_on_message())
    });
    let mut messages = messages.await?;
    while let Some(shared) = sentinels.upgrade() {
        // After the subscription, so that no change is missed.
        let master = shared.ask(client).await?;
        shared.update_master(master);
        drop(shared);
        if let Ok(None) = timeout(CHECK, messages.next()).await {
            return Err(StoreError::transient("the Sentinel closed the connection"));
        }
    }
    Ok(())
}
