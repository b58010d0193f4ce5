//! Nodes of other lock libraries, such as kazoo and Curator. They ignore distlock's nodes, so both would hold the lock.

use futures_util::future::try_join_all;
use lock_core::StoreError;
use zookeeper_client::Client;

use crate::{error::store_error, ops::snapshot::Queue};

/// How many unknown children of a lock are examined.
const MAX_EXAMINED: usize = 8;

/// Fails if another library holds the lock or waits for it.
pub(crate) async fn check(session: &Client, lock: &str, queue: &Queue) -> Result<(), StoreError> {
    match find_request(session, lock, queue).await? {
        Some(path) => Err(error(&path)),
        None => Ok(()),
    }
}

/// The path of another library's lock request, if there is one. Those are ephemeral. Other children, such as the locks
/// of a store whose prefix lies below this lock, do no harm.
pub(crate) async fn find_request(
    session: &Client,
    lock: &str,
    queue: &Queue,
) -> Result<Option<String>, StoreError> {
    let unknown = queue.unknown.iter().take(MAX_EXAMINED);
    let paths: Vec<_> = unknown.map(|name| format!("{lock}/{name}")).collect();
    let stats = try_join_all(paths.iter().map(|path| session.check_stat(path))).await;
    let mut nodes = paths.into_iter().zip(stats.map_err(store_error)?);
    let request = nodes.find(|(_, stat)| stat.is_some_and(|stat| stat.ephemeral_owner != 0));
    Ok(request.map(|(path, _)| path))
}

/// The error for a node, or for data in a node, that distlock did not write.
pub(crate) fn error(path: &str) -> StoreError {
    StoreError::permanent(format!(
        "the node {path} was not written by distlock; use a prefix that no other library uses"
    ))
}
