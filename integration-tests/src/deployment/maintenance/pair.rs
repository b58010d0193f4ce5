//! Maintenance of a Postgres primary and its synchronous standby.

use std::mem;

use super::{Checkpoint, Maintenance, unsupported};
use crate::servers::{pair::PostgresPair, postgres::PostgresServer};

pub(super) fn maintain(
    pair: &mut PostgresPair,
    maintenance: Maintenance,
    checkpoint: Checkpoint<'_>,
) {
    match maintenance {
        Maintenance::Failover => {
            // An orderly shutdown sends all WAL to the standby.
            pair.primary.stop();
            promote(pair);
            checkpoint();
            rejoin(pair);
        }
        Maintenance::BlueGreen => {
            pair.primary
                .configure("default_transaction_read_only", "on");
            promote(pair);
            checkpoint();
            rebuild_standby(pair);
        }
        Maintenance::RollingRestart => {
            for server in [&mut pair.standby, &mut pair.primary] {
                server.stop();
                server.launch();
            }
        }
        Maintenance::ReplaceNode => rebuild_standby(pair),
        Maintenance::Defragment => vacuum(&pair.primary),
        _ => unsupported(maintenance),
    }
    pair.make_synchronous();
}

pub(super) fn vacuum(server: &PostgresServer) {
    server.psql("VACUUM FULL distlock_lock");
}

/// Swaps the roles. The new primary commits without a standby until it has one.
fn promote(pair: &mut PostgresPair) {
    pair.standby.configure("synchronous_standby_names", "");
    pair.standby.promote();
    mem::swap(&mut pair.primary, &mut pair.standby);
}

/// Starts the stopped former primary as a standby.
fn rejoin(pair: &mut PostgresPair) {
    let port = pair.primary.port();
    let follow = format!("primary_conninfo = 'host=127.0.0.1 port={port} user=postgres'\n");
    pair.standby
        .write("postgresql.auto.conf", follow.as_bytes());
    pair.standby.write("standby.signal", b"");
    pair.standby.launch();
}

/// Replaces the standby with a new base backup at the same address.
fn rebuild_standby(pair: &mut PostgresPair) {
    pair.standby.kill();
    pair.standby = pair.primary.standby_at(pair.standby.port());
}
