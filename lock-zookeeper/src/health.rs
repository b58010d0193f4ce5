//! Determines the ensemble's capabilities and health findings.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join_all, try_join, try_join_all};
use lock_core::{Capabilities, Durability, Finding, Sharing, StoreError, TokenSource, Ttl};
use zookeeper_client::{Acl, AuthId, Client, Error, Permission};

use crate::{
    connection::{
        ensemble::Member,
        session::{DEFAULT_TTL, Sessions},
        version::Version,
    },
    error::store_error,
    ops::{foreign, snapshot::read},
};

/// The ensemble's configuration and the prefix node's access control, as one member reports them.
pub(crate) struct Setup {
    /// The IDs of the voting members: none for a standalone server, and `None` if they cannot be read.
    voters: Option<Vec<u64>>,
    access: Finding,
}

impl Setup {
    /// Fails if the locks belong to another user.
    pub(crate) async fn read(sessions: &Arc<Sessions>, root: &str) -> Result<Self, StoreError> {
        let session = sessions.any().await?;
        let access = access(&session, root, sessions.has_user());
        let (voters, access) = try_join(voters(&session), access).await?;
        Ok(Self { voters, access })
    }

    /// Derives the store's capabilities from this setup.
    pub(crate) fn capabilities(self, sessions: &Sessions) -> Capabilities {
        let durability = match self.voters.map(|voters| voters.len()) {
            Some(0..3) => Durability::Disk,
            _ => Durability::Replicated,
        };
        let mut capabilities = Capabilities::new("zookeeper", TokenSource::Revision, durability);
        capabilities.sharing = Sharing::Full;
        // Expiring a lease takes a request, so much shorter TTLs are impractical.
        capabilities.min_ttl = Ttl::new(Duration::from_secs(1)).unwrap_or(Ttl::MAX);
        capabilities.max_ttl = Ttl::new(max_ttl(sessions)).unwrap_or(Ttl::MAX);
        capabilities.max_ttl_setting = Some("ZooKeeper's maxSessionTimeout");
        capabilities.warn([self.access]);
        capabilities
    }

    /// Collects the findings for `distlock doctor`. This contacts every member in the URL.
    pub(crate) async fn findings(self, sessions: &Sessions) -> Vec<Finding> {
        let names = &sessions.ensemble.options.members;
        let probes = join_all(names.iter().map(|name| sessions.ensemble.probe(name))).await;
        let (mut serving, mut errors) = (Vec::new(), Vec::new());
        for (name, probe) in names.iter().zip(probes) {
            match probe {
                Ok(member) => serving.push((name.as_str(), member)),
                Err(error) => errors.push(error.to_string()),
            }
        }
        let is_single = self.voters.as_ref().is_some_and(|voters| voters.len() < 2);
        vec![
            members(self.voters.as_deref(), &serving, &errors),
            versions(sessions, &serving, is_single).await,
            session_lengths(sessions, &serving),
            self.access,
        ]
    }
}

/// Returns the maximum TTL, rounded down to whole seconds for readability.
fn max_ttl(sessions: &Sessions) -> Duration {
    Duration::from_secs(sessions.longest.as_secs().max(1))
}

async fn voters(session: &Client) -> Result<Option<Vec<u64>>, StoreError> {
    match session.get_config().await {
        Ok((config, _)) => {
            let config = String::from_utf8_lossy(&config);
            let voters = config.lines().filter(|line| !line.contains(":observer"));
            let id = |line: &str| {
                line.strip_prefix("server.")?
                    .split_once('=')?
                    .0
                    .parse()
                    .ok()
            };
            Ok(Some(voters.filter_map(id).collect()))
        }
        Err(Error::NoAuth | Error::NoNode | Error::Unimplemented) => Ok(None),
        Err(error) => Err(store_error(error)),
    }
}

fn members(voters: Option<&[u64]>, serving: &[(&str, Member)], errors: &[String]) -> Finding {
    if !errors.is_empty() {
        let meaning =
            "fewer members may fail before the ensemble stops; restore them, or correct the URL";
        return Finding::warning("members", errors.join("; "), meaning);
    }
    let Some(voters) = voters else {
        let what = "the user may not read how many members vote";
        return Finding::note(
            "members",
            what,
            "with fewer than three, the ensemble tolerates no failure",
        );
    };
    let count = voters.len().max(1);
    if count < 3 {
        let meaning = "no lock is granted or renewed while one of them is down";
        return Finding::warning("members", format!("{count} member(s) vote"), meaning);
    }
    let is_serving = |id: u64| serving.iter().any(|(_, member)| member.id == id as u8);
    match voters.iter().filter(|id| is_serving(**id)).count() {
        all if all == count => {
            Finding::ok("members", format!("{count} members vote, and all answer"))
        }
        some => Finding::note(
            "members",
            format!("{count} members vote, but only {some} of them could be checked"),
            "list all members in the URL, so that clients can fail over to them",
        ),
    }
}

/// Warns of versions with an election bug. A single server has no elections, so it is not affected.
async fn versions(sessions: &Sessions, serving: &[(&str, Member)], is_single: bool) -> Finding {
    let options = &sessions.ensemble.options;
    let versions = join_all(serving.iter().map(|(name, _)| Version::of(name, options))).await;
    let mut known: Vec<_> = versions.iter().flatten().collect();
    known.sort();
    known.dedup();
    let names: Vec<_> = known.iter().map(ToString::to_string).collect();
    let what = format!("ZooKeeper {}", names.join(", "));
    if !is_single && known.iter().any(|version| !version.syncs_in_order()) {
        let meaning = "an election can stall for initLimit, which loses locks, and a crash after it can lose \
            writes (ZOOKEEPER-4785); upgrade to 3.8.4, 3.9.2 or later";
        Finding::warning("version", what, meaning)
    } else if known.is_empty() || versions.contains(&None) {
        let what = "not every member reports its version";
        let meaning =
            "an ensemble needs 3.8.4, 3.9.2 or later; allow srvr in 4lw.commands.whitelist";
        Finding::note("version", what, meaning)
    } else {
        Finding::ok("version", what)
    }
}

fn session_lengths(sessions: &Sessions, serving: &[(&str, Member)]) -> Finding {
    if serving
        .windows(2)
        .any(|pair| pair[0].1.longest != pair[1].1.longest)
    {
        let limits = serving
            .iter()
            .map(|(name, member)| format!("{:?} on {name}", member.longest));
        return Finding::warning(
            "sessions",
            format!(
                "maxSessionTimeout is {}",
                limits.collect::<Vec<_>>().join(", ")
            ),
            "a session that moves to a member with a lower limit can end before its leases; use one value on all",
        );
    }
    let (shortest, max_ttl) = (sessions.limits.shortest, max_ttl(sessions));
    let what =
        format!("the shortest session timeout is {shortest:?}, and the maximum TTL is {max_ttl:?}");
    let mut meaning =
        "a holder that dies keeps its locks for at least that timeout, regardless of their TTL"
            .to_owned();
    if max_ttl < DEFAULT_TTL {
        meaning += "; the default TTL is reduced to the maximum, which maxSessionTimeout raises";
    }
    Finding::note("sessions", what, meaning)
}

/// Checks the ACL of the prefix's node.
async fn access(session: &Client, root: &str, has_user: bool) -> Result<Finding, StoreError> {
    if !has_user {
        let meaning = "any client that can connect can release its locks";
        return Ok(Finding::note("access", "the URL has no user", meaning));
    }
    // The scheme `digest` accepts any password: a wrong one fails only at an existing node.
    let acls = match session.get_acl(root).await {
        Ok((acls, _)) => acls,
        Err(Error::NoNode) => {
            return Ok(Finding::note(
                "access",
                format!("{root} does not exist, so no ACL confirms the password"),
                "the first lock creates it, for this user and password only",
            ));
        }
        Err(error) => return Err(store_error(error)),
    };
    let changes = [Permission::CREATE, Permission::DELETE, Permission::ADMIN];
    let is_open = |acl: &Acl| {
        *acl.auth_id() == AuthId::anyone() && changes.iter().any(|it| acl.permission().has(*it))
    };
    Ok(if acls.iter().any(is_open) {
        Finding::warning(
            "access",
            format!("the ACL of {root} lets anyone change it"),
            "a client without a login can create and release these locks; restrict it with setAcl",
        )
    } else {
        Finding::ok(
            "access",
            format!("the ACL of {root} excludes anonymous changes"),
        )
    })
}

/// Looks for lock requests of other libraries below the prefix.
pub(crate) async fn other_libraries(
    sessions: &Arc<Sessions>,
    root: &str,
) -> Result<Finding, StoreError> {
    const MAX_LOCKS: usize = 200;
    let session = &sessions.synced().await?;
    let names = match session.list_children(root).await {
        Ok(names) => names,
        Err(Error::NoNode) => Vec::new(),
        Err(error @ Error::NoAuth) => {
            let meaning = "its locks cannot be used with this URL";
            return Ok(Finding::failure(
                "prefix",
                store_error(error).to_string(),
                meaning,
            ));
        }
        Err(error) => return Err(store_error(error)),
    };
    let requests = names.iter().take(MAX_LOCKS).map(|name| async move {
        let lock = format!("{root}/{name}");
        match read(session, &lock).await {
            Ok(queue) => Ok(Some(foreign::find_request(session, &lock, &queue).await?)),
            Err(Error::NoAuth) => Ok(None),
            Err(error) => Err(store_error(error)),
        }
    });
    let checked: Vec<_> = try_join_all(requests)
        .await?
        .into_iter()
        .flatten()
        .collect();
    Ok(match checked.iter().flatten().next() {
        Some(path) => Finding::warning(
            "prefix",
            format!("another library has created {path}"),
            "it ignores distlock's locks, so both can hold the same key; use a separate prefix",
        ),
        None if checked.len() < names.len() => Finding::note(
            "prefix",
            format!(
                "{} of the {} locks below {root} were checked",
                checked.len(),
                names.len()
            ),
            "no other library uses those; the rest is unknown",
        ),
        None => Finding::ok(
            "prefix",
            format!("no other library has a lock request below {root}"),
        ),
    })
}
