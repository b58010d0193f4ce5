//! Exercises locks as applications do, because a proxy can pass one kind of request and break another.
//!
//! Batches and notifications are tried on the store itself, because a client hides their failures by retrying.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use distlock::{
    Asker, Attempt, Claim, DistributedLock, Error, Fairness, Finding, HoldId, LockClient, LockKey,
    Mode, OwnerId, Renewal, Sharing, Ttl,
};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{failure::with_causes, probe::probe_key};

const LABEL: &str = "distlock doctor";

/// Enough locks to make every store batch its requests.
const LOCKS: usize = 32;

/// Longer than `HANDOVER_LIMIT`, so that lease expiry cannot be mistaken for a notification.
const TTL: Duration = Duration::from_secs(30);
const HANDOVER_LIMIT: Duration = Duration::from_secs(15);

type Outcome<T = String> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// `rival` is a separately connected client of the same store.
pub(super) async fn run(client: &LockClient, rival: &LockClient, key: &LockKey) -> Vec<Finding> {
    let single = one_lock(client, key).await;
    let works = single.is_ok();
    let mut findings = vec![finding(
        "lock",
        single,
        "locks in this store cannot currently be used",
    )];
    if client.capabilities().sharing != Sharing::None {
        findings.push(shared_lock(client).await);
    }
    if works {
        let (store, rival) = (&**client.store(), &**rival.store());
        let meaning = "locks are unreliable if a client holds several at once; check any proxy in front of the store";
        findings.push(finding(
            "several locks",
            several_locks(store, rival).await,
            meaning,
        ));
        let meaning = "locks can have two holders; the address must lead to one server";
        findings.push(finding("address", one_server(store).await, meaning));
        if client.capabilities().fairness != Fairness::None {
            let meaning = "waiters are delayed or time out; check any proxy in front of the store";
            findings.push(finding("handover", handover(store, rival).await, meaning));
        }
    }
    findings
}

fn finding(subject: &'static str, outcome: Outcome, meaning: &str) -> Finding {
    match outcome {
        Ok(what) => Finding::ok(subject, what),
        // A store's message includes the driver's.
        Err(error) if error.is::<distlock::StoreError>() => {
            Finding::failure(subject, error.to_string(), meaning)
        }
        Err(error) => Finding::failure(subject, with_causes(&*error), meaning),
    }
}

async fn one_lock(client: &LockClient, key: &LockKey) -> Outcome {
    let sent = Instant::now();
    let guard = client.lock(key).label(LABEL).try_acquire().await?;
    let token = guard.token();
    guard.renew(guard.ttl()).await?;
    guard.release().await?;
    let time = sent.elapsed();
    Ok(format!(
        "a lock was acquired, renewed and released in {time:.1?}, with token {token}"
    ))
}

/// Shared locks use other tables and permissions, which an application may not need. A failed acquisition is therefore
/// only a warning, but a failed renewal or release is a failure.
async fn shared_lock(client: &LockClient) -> Finding {
    let meaning = "read locks and semaphores cannot currently be used";
    let acquired = async { client.read(probe_key()?).label(LABEL).try_acquire().await };
    let guard = match acquired.await {
        Ok(guard) => guard,
        Err(error) => return Finding::warning("shared lock", with_causes(&error), meaning),
    };
    let used = async {
        guard.renew(guard.ttl()).await?;
        guard.release().await?;
        Ok("a shared lock was acquired, renewed and released".to_owned())
    };
    finding("shared lock", used.await, meaning)
}

async fn several_locks(store: &dyn DistributedLock, rival: &dyn DistributedLock) -> Outcome {
    let claims = (0..LOCKS).map(|_| claim(store, probe_key()?));
    let claims = claims.collect::<Result<Vec<_>, _>>()?;
    let used: Outcome<()> = async {
        for acquired in join_all(claims.iter().map(|it| acquire(store, it))).await {
            acquired?;
        }
        for renewal in store.renew_all(&claims).await {
            if !matches!(renewal?, Renewal::Renewed { .. }) {
                return Err("a renewal did not find its lock".into());
            }
        }
        // A proxy may have sent a batch to the shard of its first key. A few requests at a time are not batched.
        for chunk in claims.chunks(LOCKS / 4) {
            let attempts = chunk.iter().map(async |held| -> Outcome<_> {
                Ok(rival.try_acquire(&claim(rival, held.key.clone())?).await?)
            });
            for attempt in join_all(attempts).await {
                if matches!(attempt?, Attempt::Granted(_)) {
                    return Err("a held lock was granted to a second client".into());
                }
            }
        }
        Ok(())
    }
    .await;
    let releases = join_all(claims.iter().map(|it| store.release(it))).await;
    used?;
    for release in releases {
        release?;
    }
    Ok(format!(
        "{LOCKS} locks were held and renewed together, and refused to a second client"
    ))
}

/// Asks for a held lock on new connections, which a load balancer may send to separate servers.
async fn one_server(store: &dyn DistributedLock) -> Outcome {
    const CONNECTIONS: usize = 12;
    let holder = claim(store, probe_key()?)?;
    let tried: Outcome<()> = async {
        acquire(store, &holder).await?;
        for _ in 0..CONNECTIONS {
            let rival = claim(store, holder.key.clone())?;
            // The server may allow no further connection, which proves nothing.
            let Ok(handle) = store.dedicated().await else {
                continue;
            };
            let is_granted = matches!(handle.try_acquire(&rival).await, Ok(Attempt::Granted(_)));
            if is_granted {
                drop(handle.release(&rival).await);
            }
            drop(handle.close().await);
            if is_granted {
                return Err("a held lock was granted on a new connection".into());
            }
            drop(store.renew(&holder).await?);
        }
        Ok(())
    }
    .await;
    drop(store.release(&holder).await);
    tried.map(|()| format!("a held lock was granted on none of {CONNECTIONS} new connections"))
}

async fn handover(store: &dyn DistributedLock, rival: &dyn DistributedLock) -> Outcome {
    /// Lets the waiter start listening. Otherwise it would find the lock free without a notification.
    const HOLD: Duration = Duration::from_millis(200);

    let holder = claim(store, probe_key()?)?;
    let waiter = Claim {
        queue: true,
        ..claim(rival, holder.key.clone())?
    };
    let handed_over = async {
        acquire(store, &holder).await?;
        let mut attempt = rival.try_acquire(&waiter).await?;
        let wait = async {
            while let Attempt::Busy(busy) = &attempt {
                rival.wait(&waiter, busy).await;
                attempt = rival.try_acquire(&waiter).await?;
            }
            Ok(Instant::now())
        };
        let release = async {
            sleep(HOLD).await;
            let sent = Instant::now();
            store.release(&holder).await.map(|_| sent)
        };
        let (granted, released) = tokio::try_join!(wait, release)?;
        let delay = granted
            .checked_duration_since(released)
            .ok_or("a held lock was granted to a waiter")?;
        Ok(format!(
            "a waiter of a second client got the lock {delay:.1?} after its release"
        ))
    };
    let outcome = timeout(HANDOVER_LIMIT, handed_over).await;
    // If these releases fail, the leases expire.
    let _ = tokio::join!(store.release(&holder), rival.release(&waiter));
    outcome
        .map_err(|_| format!("a waiter was not notified of a release within {HANDOVER_LIMIT:?}"))?
}

async fn acquire(store: &dyn DistributedLock, claim: &Claim) -> Outcome<()> {
    match store.try_acquire(claim).await? {
        Attempt::Granted(_) => Ok(()),
        _ => Err("an unused lock is busy".into()),
    }
}

fn claim(store: &dyn DistributedLock, key: LockKey) -> Result<Claim, Error> {
    let hold = HoldId::random();
    Ok(Claim {
        key,
        // A client also derives the owner ID from the hold ID if the call has no explicit owner.
        owner: OwnerId::from_u128(hold.as_u128()),
        hold,
        mode: Mode::Exclusive,
        ttl: Ttl::new(TTL)?.min(store.capabilities().max_ttl),
        queue: false,
        asker: Arc::new(Asker::this_process(Some(LABEL))?),
    })
}
