//! Three instances elect a leader, and an observer follows it through a network failure and a resignation.
//!
//! Each instance has its own client, as a process would. To use a real store, replace the memory
//! store with `distlock::connect(url)`.
//!
//! `cargo run --example leader_election`

use std::{sync::Arc, time::Duration};

use distlock::{FencingToken, Holder, LockClient, MemoryLock, Observer, Result};
use tokio::{task::JoinSet, time::sleep};

const ELECTION: &str = "scheduler";
const ADDRESSES: [&str; 3] = ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"];
const TTL: Duration = Duration::from_secs(2);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let store = MemoryLock::new();
    let links = ADDRESSES.map(|_| Arc::new(store.handle()));
    let mut instances = JoinSet::new();
    for (address, link) in ADDRESSES.into_iter().zip(&links) {
        instances.spawn(instance(LockClient::new(link.clone()), address));
    }

    let locks = LockClient::new(Arc::new(store));
    let mut leaders = locks.observe(ELECTION).every(Duration::from_millis(100));
    let first = next_leader(&mut leaders).await?;

    println!("the leader loses its network");
    for (address, link) in ADDRESSES.into_iter().zip(&links) {
        link.set_reachable(first.asker.label() != Some(address));
    }
    let second = next_leader(&mut leaders).await?;

    println!("the operator asks the leader to resign");
    locks.request_release(ELECTION, "maintenance").await?;
    let third = next_leader(&mut leaders).await?;

    assert!(first.token < second.token && second.token < third.token);
    instances.shutdown().await;
    Ok(())
}

/// Leads whenever it is elected, until it is asked to resign.
async fn instance(locks: LockClient, address: &'static str) -> Result<()> {
    let candidate = locks.lock(ELECTION).label(address).ttl(TTL);
    let led = candidate.lead(async |term| {
        // Dropping the set at the end of the term cancels its tasks.
        let mut tasks = JoinSet::new();
        tasks.spawn(schedule(address, term.token()));
        let reason = term.release_request().await;
        println!("{address} resigns: {reason}");
    });
    led.await
}

async fn schedule(address: &str, term: FencingToken) {
    loop {
        println!("{address} schedules jobs in term {term}");
        sleep(Duration::from_secs(1)).await;
    }
}

async fn next_leader(leaders: &mut Observer) -> Result<Holder> {
    loop {
        match leaders.next().await? {
            Some(leader) => {
                let address = leader.asker.label().unwrap_or_default();
                println!("observer: requests go to {address}");
                return Ok(leader);
            }
            None => println!("observer: there is no leader"),
        }
    }
}
