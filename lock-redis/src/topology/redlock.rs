//! Opens the independent servers of a Redlock.

use std::sync::Arc;

use futures_util::future::join_all;
use lock_core::{StoreError, StoreErrorKind};

use crate::{
    builder::Options,
    connection::{quorum, server::Server},
    error::Failure,
    node::Node,
    wait::waiters::Waiters,
};

/// Connects to the servers. Fewer than half of them may be unusable; they take part later.
///
/// # Errors
///
/// When too many cannot be used, one is too old, or two are the same.
pub(crate) async fn open(servers: Vec<Server>, options: Options) -> Result<Vec<Node>, StoreError> {
    let (options, waiters) = (Arc::new(options), Waiters::default());
    let opening = servers.iter().map(async |server| {
        let node = Node::open(server.clone(), options.clone(), waiters.clone()).await;
        node.map_err(|error| at(server, error))
    });
    let mut opened = quorum::each(opening).await;
    let ready: Vec<&Node> = opened.iter().flatten().flatten().collect();
    let errors = || opened.iter().flatten().filter_map(|it| it.as_ref().err());
    let fatal = if ready.len() * 2 > servers.len() {
        errors().find(|error| error.kind() == StoreErrorKind::NotSupported)
    } else {
        errors().min_by_key(|error| error.is_transient())
    };
    if let Some(error) = fatal {
        return Err(error.clone());
    }
    for error in errors().filter(|error| !error.is_transient()) {
        tracing::warn!(%error, "a server has no vote");
    }
    check_distinct(&ready)?;
    found_if_new(&ready).await;
    // For an unusable server: what is known from another one.
    let Some(template) = ready.first().map(|it| it.for_server(it.server().clone())) else {
        return Err(StoreError::transient("there is no server"));
    };
    let nodes = opened.iter_mut().zip(servers).map(|(node, server)| {
        let node = node.take().and_then(Result::ok);
        node.unwrap_or_else(|| template.for_server(server))
    });
    Ok(nodes.collect())
}

/// Names the server in an error that does not.
fn at(server: &Server, error: StoreError) -> StoreError {
    if error.to_string().contains(&server.to_string()) {
        return error;
    }
    StoreError::new(error.kind(), format!("{server}: {error}"))
}

/// One server under two names would have two votes.
fn check_distinct(nodes: &[&Node]) -> Result<(), StoreError> {
    for (index, node) in nodes.iter().enumerate() {
        let (server, id) = (node.server(), node.server().run_id());
        let mut earlier = nodes[..index].iter().map(|it| it.server());
        if let Some(same) = earlier.find(|it| id.is_some() && it.run_id() == id) {
            return Err(StoreError::permanent(format!(
                "{same} and {server} are the same server; a Redlock needs independent ones"
            )));
        }
    }
    Ok(())
}

/// If no server has data from before, the set is new, and those that flush every change count at once.
async fn found_if_new(nodes: &[&Node]) {
    let standings = || nodes.iter().filter_map(|it| it.server().standing());
    if standings().any(|it| it.has_old_data()) {
        return;
    }
    let founded = nodes.iter().map(async |node| {
        let server = node.server();
        if let (Some(voter), Some(standing)) = (server.voter(), server.standing())
            && standing.has_new_data()
        {
            // After a failure, the server counts when it has run for long enough.
            node.batcher.connection.call(&voter.found()).await?;
            node.reread_marker().await?;
        }
        Ok::<_, Failure>(())
    });
    join_all(founded).await;
}
