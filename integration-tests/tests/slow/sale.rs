//! What a flash sale costs the store. `campaign sale` measures its rate.

use integration_tests::{
    campaign::sale::Sale, claims::ms, deployment::Deployment, test_deployments,
};

test_deployments! {
    buyers_that_give_up_withdraw_nothing,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "they have the queue of a single server";
}

/// Even with one waiter of each client, the queue takes three times the wait.
#[tokio::main(worker_threads = 2)]
async fn buyers_that_give_up_withdraw_nothing(deployment: Deployment) {
    let sale = Sale::open(deployment, 15, ms(60)).await;
    let figures = sale.rush(1000, ms(300), 40).await;
    assert!(
        figures.withdrawals_per_sale < 0.5 && figures.errors == 0,
        "{figures:?}"
    );
}
