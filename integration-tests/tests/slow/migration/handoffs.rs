//! A process with both stores continues the holds of one that has only the old store.

use integration_tests::{deployment::Deployment, servers::redis::RedisServer, test_deployments};

test_deployments! {
    attach_extends_write_beside_read_of_its_owner,
        except Sentinel | Cluster | Pair: "once connected, it sends the same requests as to a single server",
        except Redlock: "it cannot record a move",
        except Mysql | MysqlPair | Etcd | Etcd3 | Zookeeper: "it reports another holder than Redis; see docs/switching-stores.md";
}

#[tokio::main]
async fn attach_extends_write_beside_read_of_its_owner(deployment: Deployment) {
    let (new, old) = (deployment.start(), RedisServer::start());
    let mut config = super::both(&new.url(), &old.url());
    config.move_name = Some("move".into());
    let both = config.connect().await.unwrap();
    let only_old = distlock::connect(&old.url()).await.unwrap();
    let write = only_old.write("k").await.unwrap();
    let read = both.read("k").owner(write.owner()).await.unwrap();
    let write = both.attach(&write.detach().unwrap(), None).await.unwrap();
    let only_new = distlock::connect(&new.url()).await.unwrap();
    assert!(only_new.read("k").try_acquire().await.is_err());
    write.release().await.unwrap();
    drop(both.read("k").try_acquire().await.unwrap());
    read.release().await.unwrap();
}
