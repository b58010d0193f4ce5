//! The release check `sale`: its workloads, and the limits that a store must meet.
//!
//! Buyers and server share this machine, so a fixed load would judge its speed. Each load is a multiple of a rate that
//! the same clients have just reached.

use std::{error::Error, process::ExitCode, time::Duration};

use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use integration_tests::{
    claims::{PATIENCE, connected, ms},
    deployment::{Deployment, Servers},
    fault_injection::sale::{open_shop, start_servers},
};
use lock_bench::{
    Sale,
    sale::{CALM_BUYERS, Catalog, MANY_ITEMS, Shop, WORK},
};
use lock_core::LockClient;
use tokio::time::timeout;

const ONE_ITEM_SALE: Sale = Sale {
    ramp: ms(5000),
    window: ms(5000),
    wait: ms(1000),
};
/// As long as the simulator's sales.
const MANY_ITEMS_SALE: Sale = Sale {
    window: ms(25_000),
    ..ONE_ITEM_SALE
};
/// The many-item sale with [`FLEET`] clients.
const FLEET_SALE: Sale = ONE_ITEM_SALE;
const FLEET: usize = 25;
const CALM_WINDOW: Duration = ms(3000);
/// The number of buyers, with a free lock each, that measure the store's rate.
const FREE_BUYERS: usize = 64;
/// The load on one item, as a multiple of its calm rate.
const ONE_ITEM_LOAD: f64 = 50.0;
/// The first load on many items, as a multiple of the rate of free locks.
const FIRST_LOAD: f64 = 0.5;
/// The second one, as a multiple of the sales at the first.
const SECOND_LOAD: f64 = 4.0;
/// With this TTL, the unrelated lock survives only if it is renewed during the sale.
const UNRELATED_TTL: Duration = ms(10_000);
const MAX_ERROR_PERCENT: f64 = 1.0;
const MAX_FLEET_ERROR_PERCENT: f64 = 0.1;
const MAX_RECOVERY: Duration = ms(2000);

#[derive(Args)]
pub(crate) struct Options {
    stores: Vec<Deployment>,
    /// Run only this sale
    #[arg(long)]
    only: Option<Workload>,
    /// Turn admission control off, which must fail the check
    #[arg(long)]
    strict_fifo: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Workload {
    /// 100 clients must sustain a third of the calm rate
    OneItem,
    /// The second load must sustain half of the best rate
    ManyItems,
}

/// Whether a sale has met its limits, or why it could not be run.
type Verdict = Result<bool, Box<dyn Error>>;

pub(crate) fn run(options: &Options) -> ExitCode {
    let selects = |workload| options.only.is_none_or(|only| only == workload);
    let mut passed = true;
    let mut judge = |verdict: Verdict| {
        passed &= verdict.unwrap_or_else(|error| check(false, &error.to_string()));
    };
    for &store in &options.stores {
        if selects(Workload::OneItem) {
            judge(check_one_item(options, store));
        }
        if selects(Workload::ManyItems) {
            judge(check_many_items(options, store, 4));
            if matches!(
                store,
                Deployment::Redis | Deployment::Postgres | Deployment::Etcd
            ) {
                judge(check_many_items(options, store, FLEET));
            }
        }
    }
    ExitCode::from(u8::from(!passed))
}

#[tokio::main]
async fn check_one_item(options: &Options, store: Deployment) -> Verdict {
    let servers = start_servers(store);
    let shop = open_shop(&connect(options, &servers, 100).await, WORK).await;
    let few = Shop {
        clients: shop.clients[..4].to_vec(),
        work: WORK,
    };
    let catalog = Catalog::new("stock", 1);
    let keys = vec![catalog.key(0); CALM_BUYERS];
    let calm = few.calm(keys, CALM_WINDOW).await?;
    let load = (ONE_ITEM_LOAD * calm) as usize;
    let rush = shop.rush(&catalog, load, ONE_ITEM_SALE).await;
    println!(
        "{store:?}, one item, {load} buyers/s: {:.2} of the calm rate of {calm:.0}/s, {:.2}% errors",
        rush.sales / calm,
        rush.failed_percent
    );
    let sells = check(
        rush.sales >= calm / 3.0,
        "less than a third of the calm rate",
    );
    Ok(sells & check_errors(rush.failed_percent, MAX_ERROR_PERCENT))
}

#[tokio::main]
async fn check_many_items(options: &Options, store: Deployment, clients: usize) -> Verdict {
    let name = format!("{store:?}, many items, {clients} clients");
    let (sale, max_errors) = match clients {
        FLEET => (FLEET_SALE, MAX_FLEET_ERROR_PERCENT),
        _ => (MANY_ITEMS_SALE, MAX_ERROR_PERCENT),
    };
    let servers = start_servers(store);
    let clients = connect(options, &servers, clients).await;
    let shop = open_shop(&clients, WORK).await;
    let keys = (0..FREE_BUYERS).map(|buyer| format!("free/{buyer}"));
    let free = shop.calm(keys, CALM_WINDOW).await?;
    println!("{name}: {free:.0} free locks/s");

    let (mut passed, mut best, mut last) = (true, 0.0, free);
    for (step, multiple) in [FIRST_LOAD, SECOND_LOAD].into_iter().enumerate() {
        let catalog = Catalog::new(&format!("stock/{step}"), MANY_ITEMS);
        let load = (multiple * last).max(1.0) as usize;
        let unrelated = clients[0].lock(format!("leader/{step}"));
        let unrelated = unrelated.ttl(UNRELATED_TTL).await?;
        let rush = shop.rush(&catalog, load, sale).await;

        // The sale has recovered when all buyers have left and the ten most popular items were locked again.
        let popular = (0..10).map(async |item| {
            let held = shop.clients[0].acquire(&catalog.key(item)).await?;
            held.release().await
        });
        timeout(PATIENCE, try_join_all(popular)).await??;
        let recovery = rush.last_arrival.elapsed();
        println!(
            "{name}, {load} buyers/s: {:.0} sales/s, {:.2}% errors ({} after {:?}), recovery {recovery:.2?}",
            rush.sales, rush.failed_percent, rush.late_failures, sale.ramp
        );
        passed &= check_errors(rush.failed_percent, max_errors);
        passed &= check(
            unrelated.is_held() && unrelated.release().await.is_ok(),
            "the unrelated lock was lost or not released",
        );
        passed &= check(
            recovery <= MAX_RECOVERY,
            &format!("no recovery within {MAX_RECOVERY:?}"),
        );
        (best, last) = (rush.sales.max(best), rush.sales);
    }
    println!("{name}: {:.2} of the best rate of {best:.0}/s", last / best);
    Ok(passed & check(last / best >= 0.5, "less than half of the best rate"))
}

async fn connect(options: &Options, servers: &Servers, count: usize) -> Vec<LockClient> {
    let mut clients = Vec::new();
    for _ in 0..count {
        let store = connected(async || distlock::open(&servers.url()).await).await;
        let builder = LockClient::builder(store).strict_fifo(options.strict_fifo);
        clients.push(builder.build().expect("valid options"));
    }
    clients
}

fn check_errors(percent: f64, limit: f64) -> bool {
    check(
        percent < limit,
        &format!("{percent:.2}% of the buyers got errors"),
    )
}

/// Returns `condition`, and prints `failure` if it is false.
fn check(condition: bool, failure: &str) -> bool {
    if !condition {
        println!("  FAILED: {failure}");
    }
    condition
}
