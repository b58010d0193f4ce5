//! Creating an ephemeral node, and deleting it.

use std::sync::Arc;

use async_trait::async_trait;
use distlock::backend::url::{Parts, split_port};
use uuid::Uuid;
use zookeeper_client::{Acls, Client, CreateMode};

use super::NOTHING;
use crate::{Contender, Error, Features, Held, Locks, Result, Scenario, Target, record::FLOOR};

pub(super) struct Floor;

#[async_trait]
impl Contender for Floor {
    fn name(&self) -> &'static str {
        FLOOR
    }

    fn features(&self) -> Features {
        Features {
            expiry: "yes",
            renewal: "yes, of the session",
            ..NOTHING
        }
    }

    fn takes_part(&self, _: Scenario, target: &Target) -> bool {
        read(&target.url).is_some()
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        let unsupported = || Error::failed("the baseline", "it has no TLS and no login");
        let (members, path) = read(&target.url).ok_or_else(unsupported)?;
        let connector = Client::connector().with_session_timeout(target.ttl);
        let client = connector.connect(&members).await.map_err(failed)?;
        let parent = format!("{path}/{}-{}", target.prefix, Uuid::new_v4().simple());
        let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
        client.mkdir(&parent, &persistent).await.map_err(failed)?;
        Ok(Arc::new(Open { client, parent }))
    }
}

/// The members and the path of `zk://host:port,host:port/path`; `None` with TLS or a login.
fn read(url: &str) -> Option<(String, &str)> {
    let parts = Parts::split(url)?;
    let members = parts.hosts().map(|host| {
        let (host, port) = split_port(host);
        format!("{host}:{}", port.unwrap_or("2181"))
    });
    let members = members.collect::<Vec<_>>().join(",");
    let is_plain = parts.scheme.eq_ignore_ascii_case("zk") && parts.login().is_none();
    is_plain.then(|| (members, parts.path.trim_end_matches('/')))
}

fn failed(error: zookeeper_client::Error) -> Error {
    Error::failed("zookeeper", error)
}

struct Open {
    client: Client,
    parent: String,
}

#[async_trait]
impl Locks for Open {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        let path = format!("{}/{}", self.parent, key.replace('/', "-"));
        let ephemeral = CreateMode::Ephemeral.with_acls(Acls::anyone_all());
        // About as long as what a lock of the store holds.
        let created = self.client.create(&path, &[b'x'; 100], &ephemeral);
        created.await.map_err(failed)?;
        let client = self.client.clone();
        Ok(Box::new(Guard { client, path }))
    }

    async fn close(&self) {
        let _ = self.client.delete(&self.parent, None).await;
    }
}

struct Guard {
    client: Client,
    path: String,
}

#[async_trait]
impl Held for Guard {
    async fn release(self: Box<Self>) -> Result<()> {
        self.client.delete(&self.path, None).await.map_err(failed)
    }
}
