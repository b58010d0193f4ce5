//! Joining a lock that has holders: the request's node is added to the list in the lock's data.
//!
//! The list is versioned, so only one write of it succeeds at a time. The requests of this process share a write.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{Claim, FencingToken, OwnerId, Result, StoreError, backend::backoff};
use tokio::time::sleep;
use zookeeper_client::{Client, Error, MultiWriteResult};

use crate::{
    claims::ClaimNode,
    error::store_error,
    handle::StoreState,
    ops::{
        admin::{read_data, token},
        snapshot::{Queue, ReadKind, read_as},
    },
    record::{Data, Entries, Node, to_bytes},
};

/// A server closes the connection after a request above `jute.maxbuffer`, just under 1 MB by default (the
/// administrator's guide, "Unsafe Options"). This leaves room for [`MAX_BATCH`] nodes and their data.
const MAX_LIST_BYTES: usize = 800_000;
const MAX_BATCH: usize = 100;

/// The longest pause after another process has changed the list first, unless the server is slow.
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// A granted request.
pub(crate) struct NodeGrant {
    pub(crate) token: FencingToken,
    /// The owner that was granted the token.
    pub(crate) founder: OwnerId,
    pub(crate) holds: u32,
    /// The node's data and version.
    pub(crate) data: Data,
    pub(crate) version: i32,
    /// See [`ClaimNode::version_if_sole_holder`].
    pub(crate) version_if_sole_holder: Option<i32>,
}

/// A request that can be granted according to `queue`.
pub(crate) struct JoinRequest {
    pub(crate) claim: Claim,
    pub(crate) node: ClaimNode,
    /// The new data of its node.
    pub(crate) data: Data,
    pub(crate) queue: Arc<Queue>,
    /// The name of the hold's old node, if it is moving between sessions.
    pub(crate) moves_from: Option<String>,
}

impl StoreState {
    /// Joins a lock that the request's owner holds or others share. Returns `None` if the lock has changed meanwhile.
    pub(crate) async fn join_holders(
        &self,
        lock: &str,
        joining: JoinRequest,
    ) -> Result<Option<NodeGrant>, StoreError> {
        if joining.claim.mode.is_exclusive() {
            return join_one(lock, &joining).await;
        }
        let (session, lock) = (joining.node.session.clone(), lock.to_owned());
        let key = (session.session_id().0, lock.clone());
        let serve = move |batch| join_batch(session.clone(), lock.clone(), batch);
        self.joins.send(key, joining, serve).await
    }
}

pub(crate) async fn join_one(
    lock: &str,
    request: &JoinRequest,
) -> Result<Option<NodeGrant>, StoreError> {
    let granted = write(&request.node.session, lock, &request.queue, &[request]).await?;
    Ok(granted.into_iter().next())
}

async fn join_batch(
    session: Client,
    lock: String,
    batch: Vec<JoinRequest>,
) -> Result<Vec<Option<NodeGrant>>, StoreError> {
    if let [request] = batch.as_slice()
        && let Some(granted) = join_one(&lock, request).await?
    {
        return Ok(vec![Some(granted)]);
    }
    let mut answers = Vec::with_capacity(batch.len());
    for batch in batch.chunks(MAX_BATCH) {
        answers.extend(join_admitted(&session, &lock, batch).await?);
    }
    Ok(answers)
}

/// Grants the requests that the queue still admits; they have read it at different times.
async fn join_admitted(
    session: &Client,
    lock: &str,
    batch: &[JoinRequest],
) -> Result<Vec<Option<NodeGrant>>, StoreError> {
    let mut conflicts = 0;
    loop {
        let begin = Instant::now();
        let queue = read_as(session, lock, ReadKind::Group)
            .await
            .map_err(store_error)?;
        let is_admitted = |request: &JoinRequest| {
            let name = request.node.name();
            queue.has(name) && !queue.is_held_by(name) && queue.admits(&request.claim)
        };
        let is_admitted: Vec<_> = batch.iter().map(is_admitted).collect();
        let admitted = batch.iter().zip(&is_admitted).filter(|(_, may)| **may);
        let admitted: Vec<_> = admitted.map(|(request, _)| request).collect();
        let granted = write(session, lock, &queue, &admitted).await?;
        if granted.len() == admitted.len() {
            let mut granted = granted.into_iter();
            let answers = is_admitted.iter().map(|may| may.then(|| granted.next())?);
            return Ok(answers.collect());
        }
        // Without a backoff, n conflicting processes would need n rounds each.
        conflicts += 1;
        let round = begin.elapsed();
        sleep(backoff(conflicts, 2 * round, MAX_BACKOFF.max(4 * round))).await;
    }
}

/// Adds requests to the holders in one transaction; an exclusive one must be the only one. The result is empty if the
/// lock has changed since `queue` was read.
async fn write(
    session: &Client,
    lock: &str,
    queue: &Queue,
    claims: &[&JoinRequest],
) -> Result<Vec<NodeGrant>, StoreError> {
    let holders = queue.holders();
    let (Some(request), Some(first), Some(last)) =
        (claims.first(), holders.first(), holders.last())
    else {
        return Ok(Vec::new());
    };
    queue.check_writable(lock)?;
    let read_node = async |node: &Node| read_data(session, &format!("{lock}/{}", node.name)).await;
    // An upgrade gets a new token, so that former members cannot write with the same one.
    let is_upgrade = request.claim.mode.is_exclusive() && queue.is_shared();
    let mut first_data = None;
    let (created, founder) = match (queue.token, queue.founder().unwrap_or(first.owner)) {
        _ if is_upgrade => (request.node.created, request.claim.owner),
        (Some(token), founder) => (token, founder),
        (None, founder) => match read_node(first).await? {
            Some((data, stat)) => {
                first_data = Some(data);
                (stat.czxid, founder)
            }
            None => return Ok(Vec::new()),
        },
    };
    let list = holder_list(queue, claims, created, founder)?;
    let mut data = Vec::with_capacity(claims.len());
    for request in claims {
        // A hold inherits the release request of its owner, and no other member's.
        let own = holders
            .iter()
            .find(|node| node.owner == request.claim.owner);
        let revocation = match (own.filter(|_| !is_upgrade), &first_data) {
            (None, _) => None,
            (Some(own), Some(data)) if own == first => data.revocation.clone(),
            (Some(own), _) => match read_node(own).await? {
                Some((own, _)) => own.revocation,
                None => return Ok(Vec::new()),
            },
        };
        data.push(Data {
            revocation,
            ..request.data.clone()
        });
    }
    // The grant lasts as long as any holder's node exists, and the newest is the least likely to be released meanwhile.
    // A hold that moves needs its own.
    let holder = request.moves_from.as_ref().unwrap_or(&last.name);
    let nodes = claims
        .iter()
        .map(|request| request.node.path.as_str())
        .zip(&data);
    let versions = commit(
        session,
        lock,
        holder,
        (&list, queue.version),
        nodes.collect(),
    )
    .await;
    let versions = versions.map_err(store_error)?;
    let token = token(created)?;
    let granted = claims.iter().zip(data).zip(versions);
    let granted = granted.map(|((request, data), version)| {
        let owner = request.claim.owner;
        // Two nodes of the same request, from two processes, are one hold.
        let is_new = |claim: &Claim| !holders.iter().any(|node| node.is_of(claim));
        let added = claims.iter().map(|other| &other.claim);
        let added = added.filter(|other| other.owner == owner && is_new(other));
        NodeGrant {
            token,
            founder,
            holds: queue.holds(owner) + added.count() as u32,
            data,
            version,
            version_if_sole_holder: None,
        }
    });
    Ok(granted.collect())
}

/// The lock's data after `claims` have joined.
fn holder_list(
    queue: &Queue,
    claims: &[&JoinRequest],
    token: i64,
    founder: OwnerId,
) -> Result<Vec<u8>, StoreError> {
    let holders = queue.holders();
    let names = holders.iter().map(|node| node.name.as_str());
    let names = names.chain(claims.iter().map(|request| request.node.name()));
    let list = to_bytes(&Entries {
        token,
        founder: Some(founder),
        nodes: names.map(str::to_owned).collect(),
        modes: queue.modes.clone(),
    });
    if list.len() > MAX_LIST_BYTES {
        return Err(StoreError::permanent(format!(
            "the lock has {} holders, and ZooKeeper cannot store a longer list of them",
            holders.len()
        )));
    }
    Ok(list)
}

/// Writes the list and the nodes, if the list still has this version and the node `holder` exists. Returns the nodes'
/// new versions, or none after a conflict.
async fn commit(
    session: &Client,
    lock: &str,
    holder: &str,
    (list, version): (&[u8], i32),
    nodes: Vec<(&str, &Data)>,
) -> Result<Vec<i32>, Error> {
    let mut transaction = session.new_multi_writer();
    transaction.add_check_version(&format!("{lock}/{holder}"), -1)?;
    transaction.add_set_data(lock, list, Some(version))?;
    for (path, data) in nodes {
        transaction.add_set_data(path, &to_bytes(data), None)?;
    }
    let results = match transaction.commit().await.map_err(Error::from) {
        Err(Error::NoNode | Error::BadVersion | Error::RuntimeInconsistent) => Vec::new(),
        results => results?,
    };
    let versions = results.iter().skip(2).map_while(|result| match result {
        MultiWriteResult::SetData { stat } => Some(stat.version),
        _ => None,
    });
    Ok(versions.collect())
}
