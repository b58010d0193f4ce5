//! The servers and clients of a flash sale. `lock_bench::sale` drives the buyers.

use std::time::Duration;

use lock_bench::sale::{Shop, adapt};
use lock_core::LockClient;

use crate::{
    deployment::{Deployment, Servers},
    servers::{
        mysql::MySqlServer,
        postgres::PostgresServer,
        zookeeper::{NO_LIMITS, ZooKeeper},
    },
};

/// Starts servers that allow enough connections for 100 clients.
pub fn start_servers(deployment: Deployment) -> Servers {
    match deployment {
        Deployment::Postgres => {
            Servers::Postgres(PostgresServer::with(&["fsync=on", "max_connections=500"]))
        }
        Deployment::Mysql => Servers::Mysql(MySqlServer::with(&["--max-connections=500"])),
        Deployment::Zookeeper => Servers::Zookeeper(ZooKeeper::with(1, &[NO_LIMITS])),
        other => other.start(),
    }
}

/// Opens a shop, and lets each of its clients wait for a lock once.
///
/// # Panics
///
/// When that fails.
pub async fn open_shop(clients: &[LockClient], work: Duration) -> Shop {
    let clients = Vec::from_iter(clients.iter().map(|it| adapt(it.clone(), "sale")));
    for group in clients.chunks(5).map(<[_]>::to_vec) {
        let keys = vec!["warm-up".to_owned(); group.len()];
        let group = Shop {
            clients: group,
            work,
        };
        group.calm(keys, Duration::ZERO).await.expect("a warm-up");
    }
    Shop { clients, work }
}
