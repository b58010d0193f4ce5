//! Compares the contenders in flash sales at each arrival rate.

use std::time::Duration;

use futures_util::future::try_join_all;

use super::{Participants, with_timeout};
use crate::{
    Contender, Metric, Result, Scenario, Target,
    plan::{CALM, Sale},
    record::{BASELINE, MANY_CLIENTS, is_ours},
    sale::{CALM_BUYERS, Catalog, MANY_ITEMS, Shop, WORK},
    worker::{Job, Worker},
};

const CLIENTS: usize = 4;
/// The number of clients for [`MANY_CLIENTS`], capped by `Plan::at_rest`.
const MANY_CLIENTS_COUNT: usize = 100;
/// The maximum number of waiters per client, for contenders that need a connection per waiter.
const POOL_SIZE: usize = 16;
/// A short TTL, so that the leftovers of an overloaded contender expire soon.
const TTL: Duration = Duration::from_secs(5);

pub(super) async fn run(participants: &mut Participants<'_>, scenario: Scenario) -> Result<()> {
    if !participants.target.kind.is_shared() {
        return Ok(());
    }
    let plan = participants.plan;
    let mut names = Vec::new();
    for index in participants.eligible(scenario, POOL_SIZE) {
        // Both sales need a contender that can wait with a timeout.
        let contender = &participants.contenders[index];
        if is_ours(contender.name()) || contender.takes_part(Scenario::Rush, &participants.target) {
            names.push(participants.name(index));
        }
    }
    // The baseline cannot wait.
    names.retain(|name| *name != BASELINE);
    let highest = plan.arrivals.iter().copied().max();
    let mut rates = plan.arrivals.clone();
    let items = if scenario == Scenario::RushMany {
        // Saturating a store takes more buyers than saturating one lock.
        rates.extend(highest.map(|rate| 4 * rate));
        MANY_ITEMS
    } else {
        rates.insert(0, CALM);
        1
    };
    for rate in rates {
        for round in 0..participants.contention.rounds {
            let mut target = participants.target(POOL_SIZE, TTL);
            target.prefix = format!("{}-{round}", target.prefix);
            names.reverse();
            for &name in &names {
                let clients = match name {
                    MANY_CLIENTS if Some(rate) != highest => continue,
                    MANY_CLIENTS => MANY_CLIENTS_COUNT.min(plan.at_rest),
                    // Only distlock is compared with the sale without overload.
                    _ if rate == CALM && !is_ours(name) => continue,
                    _ => CLIENTS,
                };
                participants.probe.run_maintenance().await?;
                let results = &mut participants.results;
                match measure(name, &target, clients, items, rate, plan.sale).await {
                    Ok(figures) => {
                        for (metric, value) in figures {
                            results.record_value(name, scenario, rate, metric, value);
                        }
                    }
                    Err(error) if rate == CALM => results.fail(name, scenario, rate, error)?,
                    // A failure in overload is reported as a result, even for distlock.
                    Err(error) => results.record_gap(name, scenario, rate, &error.to_string()),
                }
            }
        }
    }
    Ok(())
}

type Figures = Vec<(Metric, f64)>;

/// Runs a sale in a new process. The process is killed afterwards, so a contender that collapses leaves no tasks
/// behind and cannot delay the run.
async fn measure(
    name: &str,
    target: &Target,
    clients: usize,
    items: usize,
    rate: usize,
    sale: Sale,
) -> Result<Figures> {
    let measured = async {
        let mut worker = Worker::start(name, target).await?;
        let job = Job::Rush {
            clients,
            items,
            rate,
            sale,
        };
        worker.send_job(&job).await?;
        let figures: Figures = worker.read_reply().await?;
        worker.kill().await;
        Ok(figures)
    };
    with_timeout(sale.ramp + sale.window + sale.drain(), measured).await
}

/// Runs one sale in this process, with `rate` arrivals per second, or without overload if `rate` is [`CALM`].
pub(crate) async fn run_sale(
    contender: &dyn Contender,
    target: &Target,
    clients: usize,
    items: usize,
    rate: usize,
    sale: Sale,
) -> Result<Figures> {
    let clients = try_join_all((0..clients).map(|_| contender.open(target))).await?;
    let shop = Shop {
        clients,
        work: WORK,
    };
    let key = format!("rush/{}/{items}/{rate}", contender.name());
    if rate == CALM {
        let keys = vec![key; CALM_BUYERS];
        shop.calm(keys.clone(), Duration::ZERO).await?;
        let sales = shop.calm(keys, sale.ramp + sale.window).await?;
        return Ok(vec![(Metric::SalesPerSecond, sales)]);
    }
    let figures = shop.rush(&Catalog::new(&key, items), rate, sale).await;
    Ok(vec![
        (Metric::SalesPerSecond, figures.sales),
        (
            Metric::LongestWait,
            figures.longest_wait.as_secs_f64() * 1e3,
        ),
        (Metric::FailedBuyers, figures.failed_percent),
    ])
}
