//! Member discovery, selection and authentication.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use etcd_client::{Client, ConnectOptions};
use futures_util::future::select_ok;
use lock_core::{
    StoreError,
    backend::{
        Credentials, Rotation,
        connection::{Addresses, IdleCheck, may_be_refusal, timed_out},
        instruments, timeout,
    },
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Link, monitor::Monitor, reply::Reply};
use crate::error::{Failure, Recovery};

/// The members of a cluster, for all handles of a store.
pub(crate) struct Cluster {
    options: ConnectOptions,
    login: Option<Credentials>,
    rotation: Rotation,
    #[cfg(feature = "tls-no-provider")]
    certificates: Option<lock_core::backend::certificates::Certificates>,
    operation_timeout: Duration,
    members: Mutex<Members>,
    /// When the list of members was last read.
    listed: Mutex<Instant>,
    /// How many operations a transaction may have, as far as this process knows.
    max_txn_ops: AtomicUsize,
    /// Notified when a connection of any handle has closed or gone silent.
    pub(crate) connection_broken: Arc<Notify>,
}

struct Members {
    all: Vec<Member>,
    /// How many members at the start of `all` are from the URL; the rest were discovered.
    configured: usize,
    /// The member that requests go to.
    current: usize,
    /// The cluster ID.
    id: Option<u64>,
}

#[derive(Clone)]
pub(super) struct Member {
    pub(super) address: Arc<str>,
    /// The cluster ID that this member last reported.
    cluster: Option<u64>,
    /// A client supplied by the application, which selects members itself.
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

    /// The address without the scheme.
    pub(super) fn name(&self) -> &str {
        let address = &*self.address;
        address.split_once("://").map_or(address, |(_, host)| host)
    }
}

/// The initial limit on operations per transaction, which is lowered if the server rejects one. The server does not
/// report its own limit, which defaults to 128 including nested operations.
pub(crate) const MAX_TXN_OPS: usize = 100;

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the login, which contains a password.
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
                // Start at a random member to spread the load.
                current: fastrand::usize(0..addresses.len().max(1)),
                id: None,
            }),
            listed: Mutex::new(Instant::now()),
            max_txn_ops: AtomicUsize::new(MAX_TXN_OPS),
            connection_broken: Arc::default(),
        }
    }

    pub(crate) fn with_rotation(self, rotation: Rotation) -> Self {
        Self { rotation, ..self }
    }

    #[cfg(feature = "tls-no-provider")]
    pub(crate) fn with_certificates(
        self,
        certificates: Option<lock_core::backend::certificates::Certificates>,
    ) -> Self {
        Self {
            certificates,
            ..self
        }
    }

    pub(crate) fn from_client(client: Client, operation_timeout: Duration) -> Self {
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
    pub(crate) fn lower_max_txn_ops(&self, ops: usize) {
        self.max_txn_ops
            .fetch_min((ops / 2).max(1), Ordering::Relaxed);
    }

    fn names(&self) -> String {
        let members = self.members.lock();
        Vec::from_iter(members.all.iter().map(Member::name)).join(", ")
    }

    /// The number of members, without those that the URL repeats.
    pub(super) fn distinct_members(&self) -> usize {
        let members = self.members.lock();
        BTreeSet::from_iter(members.all.iter().map(Member::name)).len()
    }

    /// The cluster ID, or 0 before the first connection.
    pub(super) fn id(&self) -> u64 {
        self.members.lock().id.unwrap_or(0)
    }

    pub(super) fn len(&self) -> usize {
        self.members.lock().all.len()
    }

    pub(super) fn members(&self) -> Vec<Member> {
        self.members.lock().all.clone()
    }

    /// Whether DNS lookups of the members are slow. The driver's own lookups cannot be observed.
    ///
    /// # Errors
    ///
    /// Fails if no host name resolves.
    pub(crate) async fn has_slow_lookups(&self) -> Result<bool, StoreError> {
        let (begin, members) = (Instant::now(), self.members());
        let lookups = members.iter().filter_map(|member| {
            let (host, _port) = member.name().rsplit_once(':')?;
            Some(Box::pin(Addresses::look_up(host)))
        });
        let lookups = Vec::from_iter(lookups);
        if !lookups.is_empty() {
            select_ok(lookups).await?;
        }
        Ok(begin.elapsed() >= self.hedge_delay())
    }

    pub(super) fn current(&self) -> Member {
        let members = self.members.lock();
        members.all[members.current].clone()
    }

    /// Switches to the next member, unless another request has already switched away from `member`.
    pub(super) fn switch_from(&self, member: &Member) {
        let mut members = self.members.lock();
        if members.all[members.current].address == member.address {
            members.current = (members.current + 1) % members.all.len();
        }
    }

    /// Switches to `member`, which replied first.
    pub(super) fn prefer(&self, member: &Member) {
        let mut members = self.members.lock();
        let index = members
            .all
            .iter()
            .position(|it| it.address == member.address);
        members.current = index.unwrap_or(members.current);
    }

    /// Reads the list of members in the background, every few seconds while there are requests.
    pub(super) fn list_members(self: &Arc<Self>, link: &Arc<Link>) {
        const PAUSE: Duration = Duration::from_secs(2);
        let mut listed = self.listed.lock();
        if link.member.client.is_some() || listed.elapsed() < PAUSE {
            return;
        }
        *listed = Instant::now();
        let (cluster, link) = (self.clone(), link.clone());
        tokio::spawn(async move {
            let mut client = link.client.cluster_client();
            let listed = timeout(cluster.operation_timeout, client.member_list()).await;
            // The user may lack the permission.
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

    /// Updates the member list, so that the store survives a rolling replacement of all members.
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
    /// Duplicate requests are harmless, so the delay is short: a renewal must reach a live member well before its lease
    /// expires.
    pub(super) fn hedge_delay(&self) -> Duration {
        match self.len() {
            // Retry on the only member, after checking its connection.
            1 => self.operation_timeout / 2,
            _ => (self.operation_timeout / 10).min(Duration::from_millis(300)),
        }
    }

    pub(crate) fn no_answer(&self) -> StoreError {
        timed_out(format!(
            "etcd at {} did not answer within {:?}",
            self.names(),
            self.operation_timeout
        ))
    }

    /// Connects to a member, and checks that it is usable: it votes, knows a leader and belongs to the
    /// same cluster as the others.
    pub(super) async fn connect(&self, member: &Member) -> Result<Arc<Link>, Failure> {
        let client = self.log_in(member).await?;
        let id = fetch_cluster_id(&client).await?;
        if self.is_expected_cluster(&member.address, id) {
            instruments::connected("etcd", "requests");
            return Ok(Arc::new(Link {
                member: member.clone(),
                monitor: Monitor::start(client.watch_client(), self.connection_broken.clone()),
                client,
                keepers: Mutex::default(),
                idle: IdleCheck::default(),
                replacement: Arc::default(),
            }));
        }
        let (other, all) = (&member.address, self.names());
        let what = format!(
            "{other} belongs to another cluster than the others in {all}; list only one cluster's members"
        );
        tracing::warn!("{what}");
        // The error is transient, because the expected cluster's members may come back.
        let (error, recovery) = (StoreError::transient(what), Recovery::WrongCluster);
        Err(Failure { error, recovery })
    }

    /// Records the cluster ID that a member reports, and returns whether it is the expected one. The first ID seen is
    /// expected until all members report the same new ID, which means that the cluster was replaced.
    fn is_expected_cluster(&self, address: &str, id: u64) -> bool {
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
    pub(super) async fn check_origin(&self, link: &Link, id: u64) -> Result<(), Failure> {
        let Some(own) = self.members.lock().id.filter(|own| *own != 0) else {
            return Ok(());
        };
        let id = match id {
            0 => Box::pin(fetch_cluster_id(&link.client)).await?,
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
pub(crate) fn tls_options(pem: lock_core::backend::certificates::Pem) -> etcd_client::TlsOptions {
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

/// Asks a member for the cluster ID.
async fn fetch_cluster_id(client: &Client) -> Result<u64, Failure> {
    // Any member can answer this without its leader, and a learner refuses it (etcd's
    // `server/etcdserver/api/v3rpc/interceptor.go`).
    let list = client.cluster_client().member_list().await;
    match list.map_err(Failure::from) {
        Ok(list) => Ok(list.cluster_id()),
        // Some versions, such as 3.5.28, show the list to root only. Any user may ask for a lease,
        // even one that does not exist; but that is slower, since a follower asks its leader.
        Err(cause) if may_be_refusal(&cause.error) && cause.recovery == Recovery::GiveUp => {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_expected_cluster_adopts_id_that_all_members_report() {
        let addresses = ["a", "b", "c"].map(str::to_owned).to_vec();
        let cluster = Cluster::new(&addresses, ConnectOptions::new(), None, Duration::MAX);
        assert!(cluster.is_expected_cluster("a", 1) && cluster.is_expected_cluster("b", 1));
        assert!(!cluster.is_expected_cluster("c", 2) && cluster.is_expected_cluster("a", 1));
        // The members are restored from a snapshot one by one.
        assert!(!cluster.is_expected_cluster("a", 2) && cluster.is_expected_cluster("b", 2));
        assert!(cluster.is_expected_cluster("c", 2) && !cluster.is_expected_cluster("a", 1));
    }
}
