//! A small shop: three articles, and any number of buyers.
//!
//! Any number of processes sell from one stock. A lock per article keeps them from selling an item twice, and its
//! fencing token rejects the writes of a process that has lost the lock.
//!
//! ```text
//! cargo run -p shop                                       locks and stock in local SQLite files
//! DISTLOCK_URL=redis://localhost cargo run -p shop --features redis -- --stock postgres://localhost/shop
//! ```

mod options;
mod page;
mod routes;
mod stock;

use std::{error::Error, sync::Arc, time::Duration};

use clap::Parser;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::{net::TcpListener, signal};

use crate::{options::Options, routes::Shop, stock::Stock};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let options = Options::parse();
    // Install the recorder first, because a client registers its metrics when it is created.
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let locks = options.locks()?.connect().await?;
    let stock = Stock::open(&options.stock()?, options.items, &locks).await?;
    let listener = TcpListener::bind(options.listen).await?;
    println!("http://{}/", listener.local_addr()?);

    let shop = Arc::new(Shop {
        locks: locks.clone(),
        stock,
        metrics,
    });
    axum::serve(listener, routes::routes(shop))
        .with_graceful_shutdown(shutdown_signal())
        .await?;
    // Sales of buyers who have disconnected may still be running.
    let report = locks.drain(Duration::from_secs(5)).await;
    if !report.is_clean() {
        eprintln!("unclean shutdown: {report:?}");
    }
    Ok(())
}

async fn shutdown_signal() {
    #[cfg(not(unix))]
    let terminate = std::future::pending::<()>();
    #[cfg(unix)]
    let terminate = async {
        match signal::unix::signal(signal::unix::SignalKind::terminate()) {
            Ok(mut sigterm) => sigterm.recv().await,
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = signal::ctrl_c() => {}
        _ = terminate => {}
    }
}
