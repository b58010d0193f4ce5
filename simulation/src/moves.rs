//! An operator who follows the runbook of docs/switching-stores.md for as long as the faults last.

use std::{rc::Rc, time::Duration};

use lock_core::SwitchError;

use crate::{
    MS, SECOND, check,
    faults::{self, MAX_REPLICATION_LAG},
    fleet::{Fleet, Settings},
    now,
    random::{below, chance, up_to},
    record::{count, trace},
    sleep, sleep_until,
};

/// The counters that must be nonzero after a batch of runs on two stores.
pub(crate) const MOVE_EVENTS: &[&str] = &[
    "moves: finished",
    "moves: finished after an earlier one",
    "moves: rollback from step 2",
    "moves: rollback from step 4",
    "moves: token offset",
];

/// Only switches the tokens of a fleet that already uses both stores.
pub(crate) async fn switch_tokens(fleet: Rc<Fleet>) {
    let period = &fleet.plan.fault_period;
    sleep_until(period.start + up_to(period.end - period.start)).await;
    Operator(fleet.clone()).switch(fleet.settings_of(0)).await;
}

/// Moves the fleet from store to store.
pub(crate) async fn keep_moving(fleet: Rc<Fleet>) {
    sleep_until(fleet.plan.fault_period.start).await;
    Operator(fleet).keep_moving().await;
}

/// Performs moves. Its methods return `None` when the fault period ends, leaving the fleet at its current step.
/// A lost switch is still repeated.
struct Operator(Rc<Fleet>);

impl Operator {
    async fn keep_moving(&self) -> Option<()> {
        let (mut before, mut has_moved) = (self.0.settings_of(0), false);
        let (slots, servers) = (self.0.plan.processes, self.0.servers.len());
        for name in 0.. {
            let both = Settings {
                url: (before.url + 1 + below(servers - 1)) % servers,
                also: Some(before.url),
                name: Some(name),
                // The configuration may still contain the previous move's offset.
                ..before
            };
            let both = self.with_proposed_offset(both).await?;
            if chance(0.2) {
                self.deploy(both, 1 + below(slots)).await?;
                self.deploy(before, slots).await?;
                count("moves: rollback from step 2");
                continue;
            }
            self.deploy(both, slots).await?;
            self.switch(both).await?;
            let after = Settings {
                offset: if chance(0.5) { both.offset } else { 0 },
                ..Settings::only(both.url)
            };
            if chance(0.3) {
                self.deploy(after, 1 + below(slots)).await?;
                self.deploy(both, slots).await?;
                count("moves: rollback from step 4");
            }
            self.deploy(after, slots).await?;
            count("moves: finished");
            if has_moved {
                count("moves: finished after an earlier one");
            }
            (before, has_moved) = (after, true);
        }
        None
    }

    async fn pause(&self, time: Duration) -> Option<()> {
        sleep(time).await;
        (now() < self.0.plan.fault_period.end || check::is_switch_lost()).then_some(())
    }

    async fn with_proposed_offset(&self, mut settings: Settings) -> Option<Settings> {
        loop {
            match self.0.open_both(settings).await.check_switch().await {
                Err(SwitchError::TokensBehind {
                    raise_offset_by, ..
                }) => {
                    count("moves: token offset");
                    settings.offset += raise_offset_by;
                    return Some(settings);
                }
                Err(SwitchError::Store(_)) => self.pause(200 * MS).await?,
                _ => return Some(settings),
            }
        }
    }

    /// Restarts the processes of the first `slots` slots with `settings`, one at a time.
    async fn deploy(&self, settings: Settings, slots: usize) -> Option<()> {
        let fleet = &self.0;
        trace!("*** {settings:?} is deployed to {slots} slots");
        for slot in 0..slots {
            self.pause(up_to(SECOND)).await?;
            fleet.configure(slot, settings);
            while fleet.settings_of(slot) != settings {
                if let Some(instance) = fleet.instances().into_iter().find(|it| it.slot == slot) {
                    faults::restart(fleet, instance, up_to(SECOND));
                }
                self.pause(50 * MS).await?;
            }
        }
        Some(())
    }

    /// Repeats `distlock move` until `move --check` confirms the switch, late enough that no failover can lose it.
    async fn switch(&self, settings: Settings) -> Option<()> {
        loop {
            self.pause(200 * MS).await?;
            let switched = self.0.open_both(settings).await.switch_tokens().await;
            trace!(
                "*** the switch returns {:?}",
                switched.as_ref().map_err(stable_message)
            );
            if switched.is_err() {
                continue;
            }
            self.pause(MAX_REPLICATION_LAG).await?;
            let both = self.0.open_both(settings).await;
            let is_recorded = both.is_switched().await.is_ok_and(|it| it);
            if is_recorded && both.check_switch().await.is_ok() {
                count("token switches");
                check::switch_confirmed();
                return Some(());
            }
        }
    }
}

/// Returns the error message without the process ID, which would make traces differ.
fn stable_message(error: &SwitchError) -> Option<String> {
    error.to_string().split(" by ").next().map(str::to_owned)
}
