//! `distlock serve`: shows the locks of a store on a web page, as they change.

mod access;
mod page;
mod routes;

use std::{fs, future::IntoFuture, mem, time::Instant};

use metrics_0_25::{counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::{
    net::TcpListener,
    sync::watch::{self, Sender},
};

use self::{
    access::ReleaseSecret,
    routes::{AppState, routes},
};
use crate::{
    args::commands::Serve,
    failure::{Failure, Kind, note, with_causes},
    observe::{Observer, View},
    output,
    signals::Signals,
    store::Store,
};

/// The result of the last successful poll.
#[derive(Debug)]
pub(crate) struct Snapshot {
    view: View,
    at: Instant,
    /// The error of the latest poll, if it failed.
    last_error: Option<String>,
}

pub(crate) async fn serve(options: Serve, store: &Store) -> Result<i32, Failure> {
    let access = options
        .allow_release
        .as_deref()
        .map(read_secret)
        .transpose()?;
    // Install the recorder first, because a client registers its metrics when it is created.
    let recorder = PrometheusBuilder::new()
        .install_recorder()
        .map_err(|error| {
            Failure::new(
                Kind::Internal,
                format!("cannot install the metrics recorder: {error}"),
            )
        })?;
    describe_metrics();
    let client = store.for_reading().connect().await?;
    let title = store.title(&options.prefix);
    let mut observer = Observer::new(client.clone(), options.prefix);
    let (sender, snapshot) = watch::channel(Snapshot {
        view: observer.read().await?,
        at: Instant::now(),
        last_error: None,
    });
    let cannot_listen = |error| {
        let what = format!("cannot listen on {}: {error}", options.listen);
        Failure::new(Kind::Usage, what)
    };
    let mut signals = Signals::forwarded()
        .map_err(|error| Failure::new(Kind::Internal, format!("cannot handle signals: {error}")))?;
    let listener = TcpListener::bind(options.listen)
        .await
        .map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;
    output::print(&format!("http://{address}/"))?;

    let state = AppState {
        client: client.clone(),
        title,
        snapshot,
        access,
        recorder,
        is_local: address.ip().is_loopback(),
    };
    tokio::select! {
        served = axum::serve(listener, routes(state)).into_future() => {
            served.map_err(cannot_listen)?;
        }
        () = observe(observer, sender, store) => {}
        _ = signals.next_terminating() => {}
    }
    signals.shut_down(client).await;
    Ok(0)
}

async fn observe(mut observer: Observer, sender: Sender<Snapshot>, store: &Store) {
    let mut is_down = false;
    loop {
        let result = observer.read().await;
        // Log each outage and each recovery once.
        if mem::replace(&mut is_down, result.is_err()) != result.is_err() {
            let what = match &result {
                Ok(_) => "the store is reachable again".into(),
                Err(error) => with_causes(error),
            };
            note(store.json, "store", format!("{}: {what}", store.name()));
        }
        sender.send_modify(|snapshot| match result {
            Ok(view) => {
                record_metrics(&view);
                *snapshot = Snapshot {
                    view,
                    at: Instant::now(),
                    last_error: None,
                };
            }
            Err(error) => snapshot.last_error = Some(error.to_string()),
        });
    }
}

fn read_secret(file: &std::path::Path) -> Result<ReleaseSecret, Failure> {
    let path = file.display();
    let text = fs::read_to_string(file)
        .map_err(|error| Failure::new(Kind::Usage, format!("cannot read {path}: {error}")))?;
    ReleaseSecret::new(text.trim()).ok_or_else(|| {
        let min_len = ReleaseSecret::MIN_LEN;
        let what = format!("the secret in {path} is shorter than {min_len} bytes");
        Failure::new(Kind::Usage, what)
    })
}

fn describe_metrics() {
    describe_gauge!(
        "distlock_seen_held",
        "Locks that were held when the store was last read."
    );
    describe_gauge!(
        "distlock_seen_waiters",
        "Waiters when the store was last read."
    );
    describe_counter!("distlock_seen_looks_total", "How often the store was read.");
}

fn record_metrics(view: &View) {
    let held = view.locks.iter().filter(|info| info.holder.is_some());
    let waiters: usize = view.locks.iter().map(|info| info.waiters.len()).sum();
    gauge!("distlock_seen_held").set(held.count() as f64);
    gauge!("distlock_seen_waiters").set(waiters as f64);
    counter!("distlock_seen_looks_total").increment(1);
}
