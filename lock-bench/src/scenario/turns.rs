//! Lets the stores take turns in a scenario, so that a temporary slowdown of the machine affects all of them.

use std::sync::Arc;

use futures_util::future::try_join_all;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::Participants;
use crate::{Result, Scenario};

/// A store's right to use the machine. It is empty while the store runs alone.
#[derive(Debug, Default)]
pub(crate) struct Turn(Option<OwnedMutexGuard<()>>);

impl Turn {
    /// Lets each other store run one round. tokio's mutex is FIFO.
    pub(super) async fn pass(&mut self) {
        if let Some(machine) = self.0.take().map(|it| OwnedMutexGuard::mutex(&it).clone()) {
            self.0 = Some(machine.lock_owned().await);
        }
    }
}

/// Runs a scenario on all stores, one round at a time.
pub(crate) async fn in_turns<'a, 'b: 'a>(
    stores: impl Iterator<Item = &'a mut Participants<'b>>,
    scenario: Scenario,
) -> Result<()> {
    let machine = Arc::new(Mutex::new(()));
    let run = async |store: &mut Participants<'_>| {
        store.turn = Turn(Some(machine.clone().lock_owned().await));
        let result = store.run(scenario).await;
        store.turn = Turn::default();
        result
    };
    try_join_all(stores.map(run)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn rounds_alternate_and_do_not_overlap() {
        let (machine, log) = (Arc::new(Mutex::new(())), RefCell::new(String::new()));
        let store = async |name| {
            let mut turn = Turn(Some(machine.clone().lock_owned().await));
            for _ in 0..2 {
                log.borrow_mut().push(name);
                tokio::task::yield_now().await;
                log.borrow_mut().push(name);
                turn.pass().await;
            }
        };
        join_all(['a', 'b', 'c'].map(store)).await;
        assert_eq!(log.take(), "aabbccaabbcc");
    }
}
