//! Acquires that are dropped after any number of polls.

use integration_tests::{deployment::Deployment, test_deployments};
use lock_core::conformance::cancel::drop_acquires;

use super::place::{Place, times};

test_deployments! {
    #[ignore = "slow"]
    dropped_acquires_leave_nothing,
        except Redlock | Zookeeper: "an orphan must outlast the test, and their TTL is at most a minute",
        except MysqlPair: "its replica changes nothing here";
}

#[tokio::main(worker_threads = 2)]
async fn dropped_acquires_leave_nothing(deployment: Deployment) {
    let place = Place::new(deployment);
    let longest = drop_acquires(&place, times(200, 10_000)).await;
    println!("{place:?}: free and without a queue after {longest:?} at most");
}
