//! The scenarios find the bugs that the conformance suite and fault injection are tested with.

use std::{rc::Rc, sync::Arc};

use simulation::{Scenario, Topology};

use sabotage::{Bug, Sabotaged, Shared};

// The crate that has this file depends on every store.
#[path = "../../../integration-tests/src/faults/sabotage.rs"]
#[allow(unreachable_pub)]
mod sabotage;

/// Returns the first violation that a scenario finds.
fn find(bug: Bug) -> Option<String> {
    (0..300).find_map(|seed| {
        let shared = Arc::new(Shared::default());
        let wrap = move |store| Arc::new(Sabotaged::new(store, bug, shared.clone())) as _;
        let topology = Topology::Single;
        Scenario { topology, seed }
            .run_with(false, Rc::new(wrap))
            .0
            .err()
    })
}

#[test]
#[ignore = "slow"]
fn the_scenarios_find_every_seeded_bug() {
    // Simulated processes have no wall clock.
    let bugs = Bug::all().iter().filter(|bug| **bug != Bug::ClientsClock);
    let is_missed = |bug: &&Bug| {
        find(**bug)
            .inspect(|it| println!("{bug:?}: {it}"))
            .is_none()
    };
    assert_eq!(
        Vec::from_iter(bugs.filter(is_missed)),
        [&Bug::ClientsClock; 0]
    );
}
