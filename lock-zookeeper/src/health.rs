//! How the ensemble is set up, and what that means for the guarantees.

use lock_core::{Capabilities, Durability, Finding, Sharing, StoreError, TokenSource};
use zookeeper_client::{Client, Error};

use crate::error::store_error;

/// How many members vote; `None` when the user may not ask.
async fn voters(session: &Client) -> Result<Option<usize>, StoreError> {
    match session.get_config().await {
        Ok((config, _)) => {
            let config = String::from_utf8_lossy(&config);
            let voters = config
                .lines()
                .filter(|line| line.starts_with("server.") && !line.contains(":observer"));
            // A standalone server lists none.
            Ok(Some(voters.count().max(1)))
        }
        Err(Error::NoAuth | Error::NoNode | Error::Unimplemented) => Ok(None),
        Err(why) => Err(store_error(why)),
    }
}

/// What the store guarantees as it is set up now.
pub(crate) async fn capabilities(session: &Client) -> Result<Capabilities, StoreError> {
    let durability = match voters(session).await? {
        Some(0..3) => Durability::Disk,
        _ => Durability::Replicated,
    };
    let mut capabilities = Capabilities::new("zookeeper", TokenSource::Revision, durability);
    capabilities.sharing = Sharing::Full;
    Ok(capabilities)
}

/// All findings for an operator.
pub(crate) async fn findings(session: &Client) -> Result<Vec<Finding>, StoreError> {
    let members = match voters(session).await? {
        None => Finding::note(
            "members",
            "the user may not read how many members vote",
            "with fewer than three, no machine may fail",
        ),
        Some(few @ 0..3) => Finding::warning(
            "members",
            format!("{few} member(s) vote"),
            "no lock is granted or renewed while one of them is away",
        ),
        Some(count) => Finding::ok("members", format!("{count} members vote")),
    };
    let length = session.session_timeout();
    let shortest = Finding::note(
        "sessions",
        format!("the shortest session takes {length:?}"),
        "a holder that dies keeps its locks for at least this long, regardless of their TTL",
    );
    Ok(vec![members, shortest])
}
