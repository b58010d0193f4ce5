//! The server loses its latest commits between a load and the write that relies on it.

use std::sync::Arc;

use integration_tests::{gate::Stop, proxy::Proxy, servers::postgres::PostgresServer};
use lock_core::{DistributedLock, Mode, Release};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Fixture, claim_for, join, key, queuing_for, refusal_of, secs, until};

const LONG: u64 = 600_000;

/// The crash undoes a change of the queue, so the row's next version gets the same `ctid` and `xmin`. Only a child process
/// dies, so the server keeps its start time.
#[tokio::test]
async fn shared_release_keeps_reader_that_joined_after_crash() {
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&["autovacuum=off"])));
    let server = &fixture.server;
    let proxy = Proxy::start(server.address()).await.unwrap();
    let url = format!("postgres://postgres@{}/postgres", proxy.address());
    let far = fixture.builder_at(&url).operation_timeout(secs(60));
    let far = far.connect().await.unwrap();
    let (near, writer) = (fixture.store().await, fixture.store().await);
    let (first, second) = (claim_for("k", LONG), claim_for("k", LONG));
    join(&far, &first, Mode::READ).await;

    // Asynchronous commits now stay in memory.
    let wal_writer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'";
    let wal_writer = Pid::from_raw(server.value(wal_writer).await).unwrap();
    let is_asleep = "SELECT wait_event IS NOT DISTINCT FROM 'WalWriterMain' FROM pg_stat_activity
        WHERE backend_type = 'walwriter'";
    until(secs(60), async || {
        kill_process(wal_writer, Signal::CONT).unwrap();
        server.sql("SELECT").await;
        kill_process(wal_writer, Signal::STOP).unwrap();
        server.value(is_asleep).await
    })
    .await;
    refusal_of(writer.try_acquire(&queuing_for("k", LONG)).await.unwrap());
    writer.close().await.unwrap();

    far.inspect_group(&key("k")).await.unwrap();
    let gate = proxy.faults().gate();
    gate.close_after(1, Stop::Hold);
    let crash = async {
        gate.closed().await;
        kill_process(wal_writer, Signal::KILL).unwrap();
        until(secs(60), async || {
            server.log().matches("ready to accept connections").count() == 2
        })
        .await;
        // If the writer's place has survived, it expires.
        until(secs(60), async || {
            let group = near.inspect_group(&key("k")).await;
            group.is_ok_and(|group| group.waiters.is_empty())
        })
        .await;
        join(&near, &second, Mode::READ).await;
        gate.open().await;
    };
    let first = first.with_mode(Mode::READ);
    let (released, ()) = tokio::join!(far.release(&first), crash);
    assert_eq!(released.unwrap(), Release::Released { holds: 0 });
    let members = near.inspect_group(&key("k")).await.unwrap().members;
    let owners = Vec::from_iter(members.iter().map(|member| member.owner));
    assert_eq!(owners, [second.owner]);
}
