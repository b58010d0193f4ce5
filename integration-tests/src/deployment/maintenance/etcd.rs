//! Maintenance of etcd, with the requests that `etcdctl` sends.

use super::{Checkpoint, Maintenance, unsupported};
use crate::{claims::eventually, servers::etcd::EtcdCluster};

pub(super) async fn maintain(
    cluster: &mut EtcdCluster,
    maintenance: Maintenance,
    round: usize,
    checkpoint: Checkpoint<'_>,
) {
    match maintenance {
        Maintenance::Failover => {
            let before = cluster.leader();
            eventually("another member leads", async || {
                cluster.move_leader().await.is_ok() && cluster.leader() != before
            })
            .await;
        }
        Maintenance::RollingRestart => {
            for member in 0..cluster.size() {
                cluster.terminate(member);
                if cluster.size() > 1 {
                    checkpoint();
                }
                cluster.restart(member);
            }
        }
        Maintenance::ReplaceNode => {
            let member = round % cluster.size();
            cluster.terminate(member);
            checkpoint();
            cluster.replace(member).await;
        }
        Maintenance::Defragment => {
            let compacted = async || cluster.compact().await.is_ok();
            eventually("the history is compacted", compacted).await;
            for member in 0..cluster.size() {
                let done = cluster.defragment(member).await;
                done.expect("the member is defragmented");
            }
        }
        _ => unsupported(maintenance),
    }
}
