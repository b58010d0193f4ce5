//! The baseline, named `floor` in the records: only the requests that a lock needs, with the same client library.

#[cfg(feature = "etcd")]
pub(crate) mod etcd;
mod memory;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
pub(crate) mod redis;
#[cfg(feature = "redis")]
mod redlock;
#[cfg(feature = "sqlite")]
mod sqlite;
#[cfg(feature = "zookeeper")]
mod zookeeper;

use crate::{Contender, Features, Kind};

/// The baseline for a kind of store, if its client is compiled in.
pub(crate) fn of(kind: Kind) -> Option<Box<dyn Contender>> {
    match kind {
        Kind::Memory => Some(Box::new(memory::Floor)),
        #[cfg(feature = "sqlite")]
        Kind::Sqlite => Some(Box::new(sqlite::Floor)),
        #[cfg(feature = "redis")]
        Kind::Redis => Some(Box::new(redis::Floor)),
        #[cfg(feature = "postgres")]
        Kind::Postgres => Some(Box::new(postgres::Floor)),
        #[cfg(feature = "mysql")]
        Kind::MySql => Some(Box::new(mysql::Floor)),
        #[cfg(feature = "etcd")]
        Kind::Etcd => Some(Box::new(etcd::Floor)),
        #[cfg(feature = "redis")]
        Kind::Redlock => Some(Box::new(redlock::Floor)),
        #[cfg(feature = "zookeeper")]
        Kind::ZooKeeper => Some(Box::new(zookeeper::Floor)),
        _ => None,
    }
}

const NOTHING: Features = Features {
    expiry: "no",
    order: "no",
    token: "no",
    loss: "no",
    renewal: "no",
    connections: "one in all",
    waiting: "cannot wait",
};
