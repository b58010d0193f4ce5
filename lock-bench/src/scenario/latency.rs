//! Cycles and handovers over a network with a delay.

use std::{io, mem, time::Duration};

use tokio::task::spawn_blocking;

use super::{
    Participants, contend,
    pairs::{self, Cycle},
};
use crate::{
    Error, Metric, Result, Scenario,
    record::FLOOR,
    relay::{self, Relays},
};

const SCENARIO: Scenario = Scenario::Latency;

/// What is added to each round trip, as between availability zones.
const DELAY: Duration = Duration::from_millis(1);

/// How many round trips measure the delay.
const SAMPLES: usize = 200;

pub(super) async fn run(participants: &mut Participants<'_>) -> Result<()> {
    if !participants.target.kind.has_server() {
        return Ok(());
    }
    let (relays, added) = match relay(&participants.target.url).await {
        Ok(relayed) => relayed,
        Err(error) => {
            let results = &mut participants.results;
            results.gap("distlock", SCENARIO, 1, &error.to_string());
            return Ok(());
        }
    };
    let (results, added) = (&mut participants.results, added.as_secs_f64() * 1e6);
    results.number(FLOOR, SCENARIO, 1, Metric::AddedDelay, added);
    let direct = mem::replace(&mut participants.target.url, relays.url.clone());
    let tasks = [1, participants.plan.in_processes];
    pairs::run(participants, SCENARIO, Cycle::Exclusive, &tasks).await?;
    contend::in_processes(participants, SCENARIO).await?;
    participants.target.url = direct;
    Ok(())
}

/// Starts relays in front of a store, and returns them with the delay that they add.
async fn relay(url: &str) -> Result<(Relays, Duration)> {
    let url = url.to_owned();
    let started = spawn_blocking(move || {
        let hold = relay::calibrate(DELAY, SAMPLES)?;
        let relays = Relays::start(&url, hold)?;
        io::Result::Ok((relays, relay::added_delay(hold, SAMPLES)?))
    });
    let started = started.await.unwrap_or_else(|error| Err(error.into()));
    let (relays, added) = started.map_err(|error| Error::failed("the relay", error))?;
    // This fails if the client checks the server's name, for example.
    let _ = distlock::open(&relays.url).await?.close().await;
    Ok((relays, added))
}
