//! Connections to the members of a cluster, and the choice of one for each request.
//!
//! Nothing else in this crate knows how many members there are. A request goes to one member, and also
//! to the next one when that fails or does not answer soon: every request of this crate may be repeated.

mod reply;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use etcd_client::{Client, ConnectOptions, LeaseKeepAliveStream, LeaseKeeper};
use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use lock_core::{
    StoreError,
    backend::{
        self, Credentials, Rotation, connection::none_usable, timeout, tls::is_about_certificate,
    },
};
use metrics::counter;
use parking_lot::Mutex;
use tokio::{
    sync::{OnceCell, Semaphore},
    time::sleep,
};

use self::reply::Reply;
pub(crate) use self::reply::cluster_id;
use crate::error::{Failure, Recovery};

/// The members of a cluster, for all handles of a store.
pub(crate) struct Cluster {
    options: ConnectOptions,
    login: Option<Credentials>,
    rotation: Rotation,
    #[cfg(feature = "tls-no-provider")]
    certificates: Option<backend::certificates::Certificates>,
    operation_timeout: Duration,
    members: Mutex<Members>,
    /// When the list of members was last read.
    listed: Mutex<Instant>,
    /// How many operations a transaction may have, as far as this process knows.
    max_txn_ops: AtomicUsize,
}

struct Members {
    all: Vec<Member>,
    /// How many of them are from the URL; the cluster reported the others.
    configured: usize,
    /// The member that requests go to.
    current: usize,
    /// The id of the cluster.
    id: Option<u64>,
}

#[derive(Clone)]
struct Member {
    address: Arc<str>,
    /// The id of the cluster that it last reported.
    cluster: Option<u64>,
    /// The client of an application, which chooses members by itself.
    client: Option<Arc<Client>>,
}

impl Member {
    fn at(address: &str) -> Self {
        Self {
            address: address.into(),
            cluster: None,
            client: None,
        }
    }

    /// Its address without the scheme.
    fn name(&self) -> &str {
        let address = &*self.address;
        address.split_once("://").map_or(address, |(_, host)| host)
    }
}

/// How many operations a transaction has at most, until the server refuses one. Its limit is 128 by
/// default, with nested ones, and it does not report it.
pub(crate) const MAX_TXN_OPS: usize = 100;

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Not the login: it contains a password.
        f.debug_struct("Cluster")
            .field("members", &self.names())
            .field("operation_timeout", &self.operation_timeout)
            .finish_non_exhaustive()
    }
}

impl Cluster {
    pub(crate) fn new(
        addresses: &[String],
        options: ConnectOptions,
        login: Option<Credentials>,
        operation_timeout: Duration,
    ) -> Self {
        let all = addresses.iter().map(|address| Member::at(address));
        Self {
            options,
            login,
            rotation: Rotation::default(),
            #[cfg(feature = "tls-no-provider")]
            certificates: None,
            operation_timeout,
            members: Mutex::new(Members {
                all: all.collect(),
                configured: addresses.len(),
                // So that the processes do not all use the same member.
                current: fastrand::usize(0..addresses.len().max(1)),
                id: None,
            }),
            listed: Mutex::new(Instant::now()),
            max_txn_ops: AtomicUsize::new(MAX_TXN_OPS),
        }
    }

    pub(crate) fn with_rotation(self, rotation: Rotation) -> Self {
        Self { rotation, ..self }
    }

    #[cfg(feature = "tls-no-provider")]
    pub(crate) fn with_certificates(
        self,
        certificates: Option<backend::certificates::Certificates>,
    ) -> Self {
        Self {
            certificates,
            ..self
        }
    }

    pub(crate) fn of_client(client: Client, operation_timeout: Duration) -> Self {
        let name = "the application's client".to_owned();
        let cluster = Self::new(&[name], ConnectOptions::new(), None, operation_timeout);
        cluster.members.lock().all[0].client = Some(Arc::new(client));
        cluster
    }

    pub(crate) fn operation_timeout(&self) -> Duration {
        self.operation_timeout
    }

    pub(crate) fn max_txn_ops(&self) -> usize {
        self.max_txn_ops.load(Ordering::Relaxed)
    }

    /// Lowers the number of operations per transaction, after the server has refused this many.
    pub(crate) fn refused(&self, ops: usize) {
        self.max_txn_ops
            .fetch_min((ops / 2).max(1), Ordering::Relaxed);
    }

    fn names(&self) -> String {
        let members = self.members.lock();
        Vec::from_iter(members.all.iter().map(Member::name)).join(", ")
    }

    /// The number of members, without those that the URL repeats.
    fn distinct_members(&self) -> usize {
        let members = self.members.lock();
        BTreeSet::from_iter(members.all.iter().map(Member::name)).len()
    }

    fn len(&self) -> usize {
        self.members.lock().all.len()
    }

    fn current(&self) -> Member {
        let members = self.members.lock();
        members.all[members.current].clone()
    }

    /// Uses the next member from now on, unless another request has left this one already.
    fn leave(&self, member: &Member) {
        let mut members = self.members.lock();
        if members.all[members.current].address == member.address {
            members.current = (members.current + 1) % members.all.len();
        }
    }

    /// Updates the list of members, so that all of them may be replaced, one after the other.
    ///
    /// Ignores a list without any known address: behind a proxy or NAT, the members report addresses
    /// that do not work here.
    fn update_members(&self, addresses: &[&str]) {
        let mut members = self.members.lock();
        let is_listed = |member: &Member| addresses.contains(&&*member.address);
        if !members.all.iter().any(is_listed) {
            return;
        }
        let current = members.all[members.current].address.clone();
        let configured = members.configured;
        members.all.truncate(configured);
        for address in addresses {
            if !members.all.iter().any(|m| *m.address == **address) {
                members.all.push(Member::at(address));
            }
        }
        let index = members.all.iter().position(|m| m.address == current);
        members.current = index.unwrap_or(0);
    }

    /// How long to wait for a member before the next one is asked as well.
    ///
    /// Asking two does no harm, so it is short: a renewal has to reach a live member well before its
    /// lease ends.
    fn hedge_delay(&self) -> Duration {
        match self.len() {
            // The same member, on a new connection.
            1 => self.operation_timeout / 2,
            _ => (self.operation_timeout / 10).min(Duration::from_millis(300)),
        }
    }

    pub(crate) fn no_answer(&self) -> StoreError {
        StoreError::transient(format!(
            "etcd at {} did not answer within {:?}",
            self.names(),
            self.operation_timeout
        ))
    }

    /// Connects to a member, and checks that it is usable: it votes, knows a leader and belongs to the
    /// same cluster as the others.
    async fn connect(&self, member: &Member) -> Result<Arc<Link>, Failure> {
        let client = self.log_in(member).await?;
        let id = identify(&client).await?;
        if self.is_own(&member.address, id) {
            counter!("distlock_connections_total", "store" => "etcd", "for" => "requests")
                .increment(1);
            return Ok(Arc::new(Link {
                member: member.clone(),
                client,
                keepers: Mutex::default(),
                answered: Mutex::new(Instant::now()),
            }));
        }
        let (other, all) = (&member.address, self.names());
        let what = format!(
            "{other} belongs to another cluster than the others in {all}; name the members of one"
        );
        tracing::warn!("{what}");
        // Transient: the right members may answer again.
        let (error, recovery) = (StoreError::transient(what), Recovery::WrongCluster);
        Err(Failure { error, recovery })
    }

    /// Whether the member at an address belongs to this cluster, by the id that it reports. The first
    /// id counts until all members report another one: then the cluster was replaced.
    fn is_own(&self, address: &str, id: u64) -> bool {
        let mut members = self.members.lock();
        let same = members.all.iter_mut().filter(|m| *m.address == *address);
        same.for_each(|member| member.cluster = Some(id));
        if members.id.is_none() || members.all.iter().all(|m| m.cluster == Some(id)) {
            members.id = Some(id);
        }
        members.id == Some(id)
    }

    /// Fails if a reply is from another cluster. A connection is checked when it is opened, but the driver replaces a
    /// broken one without notice (tonic's `transport/channel/service/reconnect.rs`), and its address may have moved.
    async fn check_origin(&self, link: &Link, id: u64) -> Result<(), Failure> {
        let Some(own) = self.members.lock().id.filter(|own| *own != 0) else {
            return Ok(());
        };
        let id = match id {
            0 => Box::pin(identify(&link.client)).await?,
            id => id,
        };
        if id == own {
            return Ok(());
        }
        let what = format!("{} leads to another cluster now", link.member.address);
        let (error, recovery) = (StoreError::transient(what), Recovery::NextMember);
        Err(Failure { error, recovery })
    }

    async fn log_in(&self, member: &Member) -> Result<Client, Failure> {
        if let Some(client) = &member.client {
            // The last connection may have been discarded because its token had expired.
            match client.refresh_token().await {
                Err(error) if !is_auth_disabled(&error) => return Err(error.into()),
                _ => return Ok(Client::clone(client)),
            }
        }
        let connect = |options| Client::connect([&*member.address], Some(options));
        let anonymous = self.options.clone();
        #[cfg(feature = "tls-no-provider")]
        let anonymous = match &self.certificates {
            Some(files) => {
                let tls = tls_options(files.current().await);
                anonymous.with_tls(tls.timeout(self.operation_timeout))
            }
            None => anonymous,
        };
        if let Some(login) = &self.login {
            let (name, password) = login().await?;
            match connect(anonymous.clone().with_user(name, password)).await {
                // Like etcd's own client, ignores the user if the cluster does not need one.
                Err(error) if is_auth_disabled(&error) => {}
                Ok(client) => return Ok(self.rotation.login(Ok(client))?),
                Err(error) => {
                    let Failure { error, recovery } = error.into();
                    let refused = self.rotation.login(Err(error));
                    return refused.map_err(|error| Failure { error, recovery });
                }
            }
        }
        Ok(connect(anonymous).await?)
    }
}

#[cfg(feature = "tls-no-provider")]
pub(crate) fn tls_options(pem: backend::certificates::Pem) -> etcd_client::TlsOptions {
    use etcd_client::{Certificate, Identity, TlsOptions};

    let options = match pem.ca {
        Some(ca) => TlsOptions::new().ca_certificate(Certificate::from_pem(ca)),
        None => TlsOptions::new().with_native_roots(),
    };
    match pem.identity {
        Some((certificate, key)) => options.identity(Identity::from_pem(certificate, key)),
        None => options,
    }
}

fn as_transient(error: StoreError) -> StoreError {
    StoreError::transient(error.to_string())
}

/// Asks a member for the id of its cluster.
async fn identify(client: &Client) -> Result<u64, Failure> {
    // Any member can answer this without its leader, and a learner refuses it (etcd's
    // `server/etcdserver/api/v3rpc/interceptor.go`).
    let list = client.cluster_client().member_list().await;
    match list.map_err(Failure::from) {
        Ok(list) => Ok(list.cluster_id()),
        // Some versions, such as 3.5.28, show the list to root only. Any user may ask for a lease,
        // even one that does not exist; but that is slower, since a follower asks its leader.
        Err(cause) if !cause.error.is_transient() && cause.recovery == Recovery::GiveUp => {
            let answer = client.lease_client().time_to_live(1, None).await?;
            Ok(answer.cluster_id())
        }
        Err(cause) => Err(cause),
    }
}

/// Whether a user was refused because the cluster has no authentication.
fn is_auth_disabled(error: &etcd_client::Error) -> bool {
    let error = error.to_string();
    error.contains("authentication is not enabled")
}

/// A connection to a member.
pub(crate) struct Link {
    member: Member,
    pub(crate) client: Client,
    /// Idle streams for keep-alives.
    pub(crate) keepers: Mutex<Vec<(LeaseKeeper, LeaseKeepAliveStream)>>,
    /// When it last delivered a reply.
    answered: Mutex<Instant>,
}

/// The connections of a handle, one for each member that it has used. They are opened on the runtime
/// that needs them, and again when they break.
pub(crate) struct Connection {
    cluster: Arc<Cluster>,
    /// By the address of the member.
    links: Mutex<HashMap<Arc<str>, LazyLink>>,
    /// Limits the requests in flight. The server serves them one after the other: with more than it can
    /// answer in time, all would time out and be repeated, forever.
    in_flight: Semaphore,
    closed: AtomicBool,
}

const MAX_IN_FLIGHT: usize = 64;

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.cluster, f)
    }
}

/// A connection that is opened on first use.
type LazyLink = Arc<OnceCell<Arc<Link>>>;

impl Connection {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            links: Mutex::default(),
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
            closed: AtomicBool::new(false),
        }
    }

    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(crate) fn check_open(&self) -> Result<(), StoreError> {
        if self.is_closed() {
            return Err(StoreError::closed());
        }
        Ok(())
    }

    /// Ends the connections; later requests fail.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.links.lock().clear();
    }

    /// Connects to all members, and fails if they belong to different clusters: each process might use
    /// another one. A member that does not answer soon is checked when it is needed.
    pub(crate) async fn check_members(&self) -> Result<(), StoreError> {
        let members = self.cluster.members.lock().all.clone();
        if members.len() < 2 {
            return Ok(());
        }
        let limit = self.cluster.hedge_delay();
        let opened = members.iter().map(|m| timeout(limit, self.open(m)));
        for opened in join_all(opened).await {
            if let Ok(Err(error)) = opened
                && error.recovery == Recovery::WrongCluster
            {
                return Err(StoreError::permanent(error.error.to_string()));
            }
        }
        Ok(())
    }

    /// Contacts each known member on a new connection. Returns its address, and its id if it answers and has a leader.
    pub(crate) async fn probe_members(&self) -> Vec<(Arc<str>, Option<u64>)> {
        let members = self.cluster.members.lock().all.clone();
        let probes = members.iter().map(|member| async move {
            let probe = async {
                let link = self.cluster.connect(member).await.ok()?;
                let lease = link.client.lease_client().time_to_live(1, None).await;
                Some(lease.ok()?.header()?.member_id())
            };
            let id = timeout(self.cluster.operation_timeout, probe).await;
            (member.address.clone(), id.ok().flatten())
        });
        join_all(probes).await
    }

    /// Sends a request that may be repeated.
    pub(crate) async fn call<T, F>(&self, request: impl Fn(&Arc<Link>) -> F) -> Result<T, Failure>
    where
        T: Reply,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        Ok(self.send(request).await?.0)
    }

    /// Sends a request and awaits its reply for the operation timeout at most. Returns also whether
    /// the request may have been applied more than once, or may still be.
    pub(crate) async fn send<T, F>(
        &self,
        request: impl Fn(&Arc<Link>) -> F,
    ) -> Result<(T, bool), Failure>
    where
        T: Reply,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let limit = self.cluster.operation_timeout;
        let permit = timeout(limit, self.in_flight.acquire()).await;
        let _permit = permit.map_err(|_| self.cluster.no_answer())?;
        match timeout(limit, self.exchange(request)).await {
            Ok(answer) => answer,
            Err(_) => {
                // The connection may be half-open, so the next request opens a new one.
                let member = self.cluster.current();
                self.links.lock().remove(&member.address);
                self.cluster.leave(&member);
                Err(self.cluster.no_answer().into())
            }
        }
    }

    /// Asks one member, and also the next one when there is no reply for a while. Returns the first
    /// answer.
    async fn exchange<T, F>(&self, request: impl Fn(&Arc<Link>) -> F) -> Result<(T, bool), Failure>
    where
        T: Reply,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let members = self.cluster.len() as u32;
        let ask = async || {
            let member = self.cluster.current();
            let answer = self.ask_member(&member, &request).await;
            answer.map_err(|failure| (member, failure))
        };
        // In tests that pause tokio's clock, it runs ahead of the real one, and connections time out while
        // the server is answering. Then only the operation timeout ends the tries.
        let (begin, virtual_begin) = (Instant::now(), tokio::time::Instant::now());
        let runs_ahead =
            || virtual_begin.elapsed() > begin.elapsed() + self.cluster.operation_timeout;
        let mut in_flight = FuturesUnordered::new();
        let mut authenticated = false;
        let mut failures = BTreeMap::new();
        for tries in 1.. {
            in_flight.push(ask());
            let answer = match timeout(self.cluster.hedge_delay() * tries, in_flight.next()).await {
                Ok(Some(answer)) => answer,
                // The earlier request goes on: it may still be applied, and answered.
                _ => {
                    self.discard_silent();
                    self.cluster.leave(&self.cluster.current());
                    continue;
                }
            };
            let (member, failure) = match answer {
                Ok(answer) => return Ok((answer, tries > 1)),
                Err(failed) => failed,
            };
            match failure.recovery {
                Recovery::Authenticate if !authenticated => authenticated = true,
                Recovery::NextMember | Recovery::WrongCluster => {
                    self.cluster.leave(&member);
                    failures.insert(member.name().to_owned(), failure.error);
                    let refusals = failures.values().filter(|error| !error.is_transient());
                    let all_refuse = refusals.count() >= self.cluster.distinct_members();
                    if all_refuse || tries > 3 * members && !runs_ahead() {
                        let error = none_usable(failures.into_iter().collect());
                        // A member that was not heard from may still work.
                        let error = if all_refuse {
                            error
                        } else {
                            as_transient(error)
                        };
                        return Err(Failure { error, ..failure });
                    }
                    // The next member is tried at once; after all of them have failed, with a pause.
                    if tries >= members {
                        sleep(backoff(tries / members)).await;
                    }
                }
                _ => return Err(failure),
            }
        }
        unreachable!("the last try returns")
    }

    /// Sends a request to one member, and discards the connection if that is at fault.
    async fn ask_member<T, F>(
        &self,
        member: &Member,
        request: &impl Fn(&Arc<Link>) -> F,
    ) -> Result<T, Failure>
    where
        T: Reply,
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let link = self.open(member).await?;
        let mut answer = self.ask(&link, request(&link)).await;
        // The driver reconnects with the certificates of the first connection, so only a new one can tell whether the
        // member refuses the current ones.
        if let Err(failure) = &mut answer
            && failure.recovery == Recovery::NextMember
            && is_about_certificate(&failure.error.to_string())
        {
            failure.error = as_transient(failure.error.clone());
        }
        match &answer {
            Ok(_) => {
                *link.answered.lock() = Instant::now();
                self.list_members(&link);
            }
            Err(Failure {
                recovery: Recovery::Authenticate | Recovery::NextMember,
                ..
            }) => self.discard(&link),
            Err(_) => {}
        }
        answer
    }

    /// Awaits the reply to a request, and rejects it if another cluster has decided it.
    async fn ask<T: Reply>(
        &self,
        link: &Link,
        request: impl Future<Output = Result<T, etcd_client::Error>>,
    ) -> Result<T, Failure> {
        let answer = request.await.map_err(Failure::from);
        let id = match &answer {
            Ok(reply) => reply.cluster_id(),
            // An error has no header, and another cluster knows none of our leases.
            Err(failure) if failure.recovery == Recovery::NewLease => 0,
            Err(_) => return answer,
        };
        self.cluster.check_origin(link, id).await?;
        answer
    }

    /// Sends the next request to another member, since the current one has missed an election.
    pub(crate) async fn change_member(&self) {
        self.cluster.leave(&self.cluster.current());
        sleep(Duration::from_millis(10)).await;
    }

    async fn open(&self, member: &Member) -> Result<Arc<Link>, Failure> {
        let lazy = {
            let mut links = self.links.lock();
            links.entry(member.address.clone()).or_default().clone()
        };
        // Boxed, so that the future of every request stays small.
        let connect = || Box::pin(self.cluster.connect(member));
        let link = match lazy.get() {
            Some(link) => link.clone(),
            None => lazy.get_or_try_init(connect).await?.clone(),
        };
        // The handle may have been closed in the meantime.
        self.check_open().inspect_err(|_| self.close())?;
        Ok(link)
    }

    /// Discards a connection, unless it was already replaced.
    fn discard(&self, link: &Arc<Link>) {
        let mut links = self.links.lock();
        let now = links.get(&link.member.address).and_then(|lazy| lazy.get());
        if now.is_some_and(|now| Arc::ptr_eq(now, link)) {
            links.remove(&link.member.address);
        }
    }

    /// Discards the connections without a recent answer: a firewall may have forgotten all of them while they were
    /// idle. Requests in flight keep theirs.
    fn discard_silent(&self) {
        let limit = self.cluster.operation_timeout / 4;
        let is_silent = |link: &Arc<Link>| link.answered.lock().elapsed() >= limit;
        let mut links = self.links.lock();
        links.retain(|_, lazy| !lazy.get().is_some_and(is_silent));
    }

    /// Reads the list of members in the background, every few seconds while there are requests.
    fn list_members(&self, link: &Arc<Link>) {
        const PAUSE: Duration = Duration::from_secs(2);
        let mut listed = self.cluster.listed.lock();
        if link.member.client.is_some() || listed.elapsed() < PAUSE {
            return;
        }
        *listed = Instant::now();
        let (cluster, link) = (self.cluster.clone(), link.clone());
        tokio::spawn(async move {
            let mut client = link.client.cluster_client();
            let listed = timeout(cluster.operation_timeout, client.member_list()).await;
            // A user may lack the right to ask.
            let Ok(Ok(list)) = listed else { return };
            let scheme = link.member.address.split_once("://");
            let scheme = scheme.map_or("", |(scheme, _)| scheme);
            let voters = list.members().iter().filter(|member| !member.is_learner());
            let urls = voters.flat_map(|member| member.client_urls());
            let usable = urls.filter(|url| url.starts_with(&format!("{scheme}://")));
            let usable: Vec<_> = usable.map(|url| url.trim_end_matches('/')).collect();
            cluster.update_members(&usable);
        });
    }
}

/// The pause after the n-th failure in a row: up to 0.3 s, doubling, with jitter.
pub(crate) fn backoff(failures: u32) -> Duration {
    let (first, max) = (Duration::from_millis(20), Duration::from_millis(320));
    backend::backoff(failures, first, max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_was_replaced_when_all_members_report_another_id() {
        let addresses = ["a", "b", "c"].map(str::to_owned).to_vec();
        let cluster = Cluster::new(&addresses, ConnectOptions::new(), None, Duration::MAX);
        assert!(cluster.is_own("a", 1) && cluster.is_own("b", 1));
        assert!(!cluster.is_own("c", 2) && cluster.is_own("a", 1));
        // Restored from a snapshot, one after the other.
        assert!(!cluster.is_own("a", 2) && cluster.is_own("b", 2));
        assert!(cluster.is_own("c", 2) && !cluster.is_own("a", 1));
    }
}
