//! Entering a lock that has holders: a claim's node is added to the list in the lock's data.
//!
//! The list is versioned, so only one write of it succeeds at a time. The claims of this process share a write.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{Claim, FencingToken, Mode, OwnerId, Result, StoreError, backend::backoff};
use tokio::time::sleep;
use zookeeper_client::{Client, Error, MultiWriteResult};

use crate::{
    claims::ClaimNode,
    error::store_error,
    handle::StoreState,
    ops::{
        admin::{read_data, token},
        snapshot::{Queue, read},
    },
    record::{Data, Entries, to_bytes},
};

/// A server closes the connection after a request above `jute.maxbuffer`, just under 1 MB by default (the
/// administrator's guide, "Unsafe Options"). This leaves room for [`MAX_BATCH`] nodes and their data.
const MAX_LIST_BYTES: usize = 800_000;
const MAX_BATCH: usize = 100;

/// The longest pause after another process has changed the list first, unless the server is slow.
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// A lock that was granted to a claim.
pub(crate) struct Entered {
    pub(crate) token: FencingToken,
    /// The owner that was granted the token.
    pub(crate) founder: OwnerId,
    pub(crate) holds: u32,
    /// The data of its node, and their version.
    pub(crate) data: Data,
    pub(crate) version: i32,
    /// As [`ClaimNode::version_if_alone`].
    pub(crate) version_if_alone: Option<i32>,
}

/// A claim that may enter according to `queue`.
pub(crate) struct Entering {
    pub(crate) claim: Claim,
    pub(crate) mode: Mode,
    pub(crate) node: ClaimNode,
    /// The new data of its node.
    pub(crate) data: Data,
    pub(crate) queue: Arc<Queue>,
    /// For a hold that moves to this node: the name of the node by which it holds the lock so far.
    pub(crate) moves_from: Option<String>,
}

impl StoreState {
    /// Enters a lock that the claim's owner holds, or others share. `None` when something has changed meanwhile.
    pub(crate) async fn enter(
        &self,
        lock: &str,
        entering: Entering,
    ) -> Result<Option<Entered>, StoreError> {
        if entering.mode.is_exclusive() {
            return enter_one(lock, &entering).await;
        }
        let (session, lock) = (entering.node.session.clone(), lock.to_owned());
        let key = (session.session_id().0, lock.clone());
        let serve = move |batch| enter_batch(session.clone(), lock.clone(), batch);
        self.entries.send(key, entering, serve).await
    }
}

pub(crate) async fn enter_one(lock: &str, one: &Entering) -> Result<Option<Entered>, StoreError> {
    let entered = write(&one.node.session, lock, &one.queue, &[one]).await?;
    Ok(entered.into_iter().next())
}

async fn enter_batch(
    session: Client,
    lock: String,
    batch: Vec<Entering>,
) -> Result<Vec<Option<Entered>>, StoreError> {
    if let [one] = batch.as_slice()
        && let Some(entered) = enter_one(&lock, one).await?
    {
        return Ok(vec![Some(entered)]);
    }
    let mut answers = Vec::with_capacity(batch.len());
    for batch in batch.chunks(MAX_BATCH) {
        answers.extend(enter_admitted(&session, &lock, batch).await?);
    }
    Ok(answers)
}

/// Enters those claims that the queue admits now; they have read it at different moments.
async fn enter_admitted(
    session: &Client,
    lock: &str,
    batch: &[Entering],
) -> Result<Vec<Option<Entered>>, StoreError> {
    let mut conflicts = 0;
    loop {
        let begin = Instant::now();
        let queue = read(session, lock).await.map_err(store_error)?;
        let may_enter = |one: &Entering| {
            let name = one.node.name();
            queue.has(name) && !queue.is_held_by(name) && queue.admits(&one.claim, one.mode)
        };
        let may_enter: Vec<_> = batch.iter().map(may_enter).collect();
        let admitted = batch.iter().zip(&may_enter).filter(|(_, may)| **may);
        let admitted: Vec<_> = admitted.map(|(one, _)| one).collect();
        let entered = write(session, lock, &queue, &admitted).await?;
        if entered.len() == admitted.len() {
            let mut entered = entered.into_iter();
            let answers = may_enter.iter().map(|may| may.then(|| entered.next())?);
            return Ok(answers.collect());
        }
        // If all losers tried again at once, n processes would need n rounds each.
        conflicts += 1;
        let round = begin.elapsed();
        sleep(backoff(conflicts, 2 * round, MAX_BACKOFF.max(4 * round))).await;
    }
}

/// Adds claims to the holders in one transaction; an exclusive claim must be the only one. The result is empty if the
/// lock has changed since `queue` was read.
async fn write(
    session: &Client,
    lock: &str,
    queue: &Queue,
    claims: &[&Entering],
) -> Result<Vec<Entered>, StoreError> {
    let holders = queue.holders();
    let (Some(one), Some(first)) = (claims.first(), holders.first()) else {
        return Ok(Vec::new());
    };
    queue.check_writable(lock)?;
    let first_path = format!("{lock}/{}", first.name);
    let Some((theirs, stat)) = read_data(session, &first_path).await? else {
        return Ok(Vec::new());
    };
    // Former members must not write beside the exclusive owner, with the same token.
    let is_upgrade = one.mode.is_exclusive() && queue.is_shared();
    let (created, founder) = if is_upgrade {
        (one.node.created, one.claim.owner)
    } else {
        let founder = queue.founder().unwrap_or(first.owner);
        (queue.token.unwrap_or(stat.czxid), founder)
    };
    let names = holders.iter().map(|node| node.name.as_str());
    let names = names.chain(claims.iter().map(|one| one.node.name()));
    let list = to_bytes(&Entries {
        token: created,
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
    let mut data = Vec::with_capacity(claims.len());
    for one in claims {
        // A hold inherits the release request of its owner, and no other member's.
        let own = holders.iter().find(|node| node.owner == one.claim.owner);
        let revocation = match own.filter(|_| !is_upgrade) {
            None => None,
            Some(own) if own == first => theirs.revocation.clone(),
            Some(own) => match read_data(session, &format!("{lock}/{}", own.name)).await? {
                Some((own, _)) => own.revocation,
                None => return Ok(Vec::new()),
            },
        };
        data.push(Data {
            revocation,
            ..one.data.clone()
        });
    }
    // The grant lasts as long as any holder's node exists. A hold that moves needs its own.
    let holder = one.moves_from.as_ref().unwrap_or(&first.name);
    let mut change = session.new_multi_writer();
    let changed = change
        .add_check_version(&format!("{lock}/{holder}"), -1)
        .and_then(|()| change.add_set_data(lock, &list, Some(queue.version)));
    changed.map_err(store_error)?;
    for (one, data) in claims.iter().zip(&data) {
        let changed = change.add_set_data(&one.node.path, &to_bytes(data), None);
        changed.map_err(store_error)?;
    }
    let done = match change.commit().await.map_err(Error::from) {
        Ok(done) => done,
        Err(Error::NoNode | Error::BadVersion | Error::RuntimeInconsistent) => Vec::new(),
        Err(error) => return Err(store_error(error)),
    };
    let versions = done.iter().skip(2).map_while(|done| match done {
        MultiWriteResult::SetData { stat } => Some(stat.version),
        _ => None,
    });
    let token = token(created)?;
    let entered = claims.iter().zip(data).zip(versions);
    let entered = entered.map(|((one, data), version)| {
        let owner = one.claim.owner;
        // Two nodes of the same claim, from two processes, are one hold.
        let is_new = |claim: &Claim| !holders.iter().any(|node| node.is_of(claim));
        let added = claims.iter().map(|other| &other.claim);
        let added = added.filter(|other| other.owner == owner && is_new(other));
        Entered {
            token,
            founder,
            holds: queue.holds(owner) + added.count() as u32,
            data,
            version,
            version_if_alone: None,
        }
    });
    Ok(entered.collect())
}
