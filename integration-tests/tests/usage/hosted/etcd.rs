use integration_tests::servers::{etcd::EtcdCluster, frontend::Frontend};

use super::distlock;

#[tokio::test]
async fn doctor_fails_behind_the_grpc_proxy() {
    let cluster = EtcdCluster::one();
    let proxy = Frontend::grpc_proxy(&cluster.address(0));
    let (code, text) = distlock(&format!("etcd://{}", proxy.address()), "doctor").await;
    assert_eq!(code, 209, "{text}");
}
