//! Copies of requests that arrive after their call has ended, as they can behind a pooler.

use integration_tests::claims::again;
use lock_core::{DistributedLock, Mode, Release};

use crate::support::{Fixture, claim_for, grant_of, join, key};

/// The exclusive attempt of an upgrade sees only a group, so its copy queues a hold that the group already has.
#[tokio::test]
async fn release_finds_upgraded_hold_that_a_late_attempt_has_queued() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let reader = claim_for("k", 600_000);
    join(&store, &reader, Mode::READ).await;
    let mut writer = again(&reader);
    writer.queue = true;
    grant_of(store.try_acquire(&writer).await.unwrap());
    let copy = format!(
        "SELECT answer FROM {}(gen_random_uuid(), false, '{{queue}}', '{{k}}', '{{{}}}', '{{{}}}', '{{600000}}',
            '{{test}}', '{{host}}', '{{1}}', '{{true}}')",
        fixture.table("run_v4"),
        writer.owner,
        writer.hold
    );
    assert_eq!(fixture.server.value::<String>(&copy).await, "busy");

    let released = store.release(&writer).await.unwrap();
    assert_eq!(released, Release::Released { holds: 1 });
    let group = store.inspect_group(&key("k")).await.unwrap();
    assert_eq!(group.members[0].mode, Mode::READ);
    assert_eq!(group.waiters, []);
}
