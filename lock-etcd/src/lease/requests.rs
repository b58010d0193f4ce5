//! The requests for leases: grant, keep alive, revoke.

use std::{iter, sync::Arc};

use etcd_client::{Error, LeaseGrantOptions};
use futures_util::{
    future::try_join_all,
    stream::{self, StreamExt},
};
use lock_core::{Clock, HoldId, Moment, StoreError, SystemClock, Ttl};
use parking_lot::Mutex;

use crate::{
    connection::{Connection, Link, cluster_id},
    error::{Failure, Recovery},
    lease::pool::{Lease, Leases},
    ops::statements::term,
};

/// Generates a lease ID. Like a hold ID, it comes from the operating system on every call, so that a forked process
/// does not repeat it. Two processes with the same lease would revoke each other's locks.
fn new_id() -> i64 {
    HoldId::random().as_u128() as i64 & i64::MAX
}

/// Creates a lease. Also returns the IDs of those that other copies of the request may have created.
///
/// Each copy has its own ID. Otherwise a late one could recreate a lease that has ended, and a late put could use that.
pub(crate) async fn grant(
    connection: &Connection,
    seconds: u64,
) -> Result<(Lease, Vec<i64>), Failure> {
    let (ids, renewed) = (Mutex::new(Vec::new()), SystemClock.now());
    let granted = connection.call(|link| {
        let (mut client, id) = (link.client.lease_client(), new_id());
        ids.lock().push(id);
        let options = LeaseGrantOptions::new().with_id(id);
        let ttl = i64::try_from(seconds).unwrap_or(i64::MAX);
        async move { client.grant(ttl, Some(options)).await }
    });
    let granted = granted.await?;
    let (seconds, term) = (granted.ttl().max(0) as u64, term(granted.header()));
    let mut others = ids.into_inner();
    others.retain(|id| *id != granted.id());
    Ok((Lease::new(granted.id(), seconds, renewed, term), others))
}

pub(crate) async fn time_to_live(
    connection: &Connection,
    lease: i64,
) -> Result<etcd_client::LeaseTimeToLiveResponse, Failure> {
    let asked = connection.call(|link| {
        let mut client = link.client.lease_client();
        async move { client.time_to_live(lease, None).await }
    });
    asked.await
}

/// How many leases share a stream of keep-alives. The server answers them one after the other, and a
/// follower forwards each to the leader.
const LEASES_PER_STREAM: usize = 50;

/// Sends keep-alives and updates [`Leases`]. Returns the renewed leases in order, with `None` for those that no longer
/// exist.
pub(crate) async fn keep_alive(
    connection: &Connection,
    leases: &Leases,
    ids: &[i64],
) -> Result<Vec<Option<Lease>>, Failure> {
    let renewed = ids.chunks(LEASES_PER_STREAM).map(async |ids| {
        let sent = SystemClock.now();
        let kept = connection.call(|link| renew(link.clone(), ids.to_vec(), sent));
        let (kept, _) = kept.await?;
        for (id, lease) in iter::zip(ids, &kept) {
            leases.renewed(*id, *lease);
        }
        Ok::<_, Failure>(kept)
    });
    Ok(try_join_all(renewed).await?.concat())
}

/// Sends keep-alives over an idle stream of the connection, or a new one. The server answers in the
/// order of the requests. Also returns the cluster ID.
async fn renew(
    link: Arc<Link>,
    ids: Vec<i64>,
    sent: Moment,
) -> Result<(Vec<Option<Lease>>, u64), Error> {
    let mut stream = link.keepers.lock().pop();
    let mut kept = Vec::with_capacity(ids.len());
    while stream.is_none() && kept.len() < ids.len() {
        match link.client.lease_client().keep_alive(ids[kept.len()]).await {
            // The client library hides the first answer, so the first lease is sent again.
            Ok(opened) => stream = Some(opened),
            Err(Error::LeaseKeepAliveError(_)) => kept.push(None),
            Err(error) => return Err(error),
        }
    }
    let Some((mut keeper, mut answers)) = stream else {
        return Ok((kept, 0));
    };
    let rest = &ids[kept.len()..];
    for id in rest {
        keeper.id = *id;
        keeper.keep_alive().await?;
    }
    let mut cluster = 0;
    for _ in rest {
        let ended = || Error::WatchError("the keep-alive stream closed".to_owned());
        let answer = answers.message().await?.ok_or_else(ended)?;
        cluster = cluster_id(answer.header());
        kept.push(lease(
            sent,
            answer.id(),
            answer.ttl(),
            term(answer.header()),
        ));
    }
    link.keepers.lock().push((keeper, answers));
    Ok((kept, cluster))
}

/// Builds a lease from a keep-alive reply. The TTL is validated, because a faulty server may report any value.
fn lease(renewed: Moment, id: i64, seconds: i64, term: u64) -> Option<Lease> {
    let seconds = u64::try_from(seconds).ok().filter(|seconds| *seconds > 0)?;
    let seconds = seconds.min(Ttl::MAX.as_millis() / 1000 + 1);
    Some(Lease::new(id, seconds, renewed, term))
}

pub(crate) async fn revoke(connection: &Connection, lease: i64) -> Result<(), StoreError> {
    let revoked = connection.call(|link| {
        let mut client = link.client.lease_client();
        async move { client.revoke(lease).await }
    });
    match revoked.await {
        Err(failure) if failure.recovery != Recovery::NewLease => Err(failure.error),
        _ => Ok(()),
    }
}

/// Revokes leases concurrently. Any that cannot be revoked are left to expire.
pub(crate) async fn revoke_all(connection: &Connection, leases: Vec<i64>) {
    let revokes = stream::iter(leases).map(|lease| revoke(connection, lease));
    let mut revokes = revokes.buffer_unordered(32);
    while let Some(revoked) = revokes.next().await {
        if let Err(error) = revoked {
            tracing::debug!(%error, "a lease was not revoked; it will expire");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write, pipe};

    use super::*;

    #[test]
    fn new_id_differs_after_fork() {
        let (mut parent, mut child) = pipe().unwrap();
        new_id(); // A lazily seeded generator would be seeded here, before the fork.
        if let fork::Fork::Child = fork::fork().unwrap() {
            let sent = child.write_all(&new_id().to_be_bytes());
            std::process::exit(i32::from(sent.is_err()));
        }
        let mut id = [0; 8];
        parent.read_exact(&mut id).unwrap();
        assert_ne!(i64::from_be_bytes(id), new_id());
    }

    #[test]
    fn lease_rejects_or_clamps_out_of_range_ttl() {
        let now = SystemClock.now();
        for none in [0, -1, -68_272, i64::MIN] {
            assert_eq!(lease(now, 1, none, 7), None, "{none}");
        }
        let longest = Ttl::MAX.as_millis() / 1000 + 1;
        for seconds in [1, 29, 30, 9_223_372_036, i64::MAX] {
            let alive = lease(now, 1, seconds, 7).unwrap();
            assert_eq!(alive.seconds, longest.min(seconds as u64));
        }
    }
}
