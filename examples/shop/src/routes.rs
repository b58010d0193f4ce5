//! The routes of the shop.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{DefaultBodyLimit, Path, Request, State},
    http::{HeaderMap, HeaderName, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use distlock::{Busy, Error, LockClient, RunError};
use metrics_exporter_prometheus::PrometheusHandle;

use crate::{
    page,
    stock::{Sale, Stock},
};

/// The state for all handlers.
pub(crate) struct Shop {
    pub(crate) locks: LockClient,
    pub(crate) stock: Stock,
    pub(crate) metrics: PrometheusHandle,
}

/// How long a buyer waits for the lock. This must be shorter than a browser's timeout.
const LOCK_WAIT: Duration = Duration::from_secs(2);

/// About how long one sale takes.
const SALE_TIME: Duration = Duration::from_millis(20);

pub(crate) fn routes(shop: Arc<Shop>) -> Router {
    Router::new()
        .route("/", get(index))
        .route("/buy/{item}", post(buy))
        .route("/healthz", get(health))
        .route("/metrics", get(metrics))
        .layer(DefaultBodyLimit::max(1024))
        .layer(middleware::from_fn(refuse_cross_site))
        .with_state(shop)
}

async fn index(State(shop): State<Arc<Shop>>) -> Response {
    match shop.stock.articles().await {
        Ok(articles) => page::index(&articles, shop.locks.capabilities().store).into_response(),
        Err(error) => internal_error(&error),
    }
}

/// The form's body is unused, but extracting it enforces the size limit.
async fn buy(State(shop): State<Arc<Shop>>, Path(item): Path<String>, _: String) -> Response {
    // axum drops this handler when the buyer disconnects. The lock must not be released during a commit.
    let lock = shop.locks.lock(format!("shop/{item}")).wait(LOCK_WAIT);
    let sale =
        lock.run_spawned(|guard| async move { shop.stock.sell(&item, &guard.ticket()).await });
    match sale.await {
        // The fence has decided whether a finished sale counts, even if the lock was lost afterward.
        Ok(sale)
        | Err(RunError::Lost {
            finished: Some(sale),
            ..
        }) => sold(sale),
        Err(RunError::NotAcquired(error)) => not_started(&error),
        // The sale was canceled, possibly during its commit.
        Err(error) => outcome_unknown(&error),
    }
}

fn sold(sale: sqlx::Result<Sale>) -> Response {
    match sale {
        Ok(Sale::Sold(left)) => page::message(&format!("Yours. {left} left.")).into_response(),
        Ok(Sale::SoldOut) => (StatusCode::GONE, page::message("Sold out.")).into_response(),
        Ok(Sale::Unknown) => unknown_article(),
        Ok(Sale::Fenced) => retry_later(1),
        Ok(Sale::Uncertain(error)) => outcome_unknown(&error),
        Err(error) => internal_error(&error),
    }
}

/// Answers a buyer whose sale has not started, and who can therefore safely try again.
fn not_started(error: &Error) -> Response {
    match error {
        Error::InvalidKey(_) => unknown_article(),
        Error::Busy { busy, .. } => retry_later(seconds(Some(busy))),
        Error::Timeout { busy, .. } => retry_later(seconds(busy.as_deref())),
        _ if error.is_retryable() => retry_later(5),
        _ => internal_error(error),
    }
}

/// Answers a buyer whose sale may count. Clients and proxies may repeat a request after a 5xx status, so this has none.
fn outcome_unknown(error: &dyn std::error::Error) -> Response {
    eprintln!("{error}");
    let text = "Your purchase was interrupted, and may have succeeded. Check your orders before you buy again.";
    (StatusCode::CONFLICT, page::message(text)).into_response()
}

fn unknown_article() -> Response {
    (StatusCode::NOT_FOUND, page::message("No such article.")).into_response()
}

/// Estimates how many seconds the queue will take.
fn seconds(busy: Option<&Busy>) -> u64 {
    let ahead = busy.map_or(1, |busy| busy.queued + 1);
    (SALE_TIME * ahead).as_secs() + 1
}

fn retry_later(seconds: u64) -> Response {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let retry = [(header::RETRY_AFTER, seconds.to_string())];
    let text = format!("The shop is busy. Try again in {seconds} s.");
    (status, retry, page::message(&text)).into_response()
}

/// Logs the error without showing it to the buyer.
fn internal_error(error: &dyn std::error::Error) -> Response {
    eprintln!("{error}");
    let status = StatusCode::INTERNAL_SERVER_ERROR;
    (status, page::message("Internal error.")).into_response()
}

/// Checks that the stock database and the lock store are reachable.
async fn health(State(shop): State<Arc<Shop>>) -> Response {
    let locks = shop.locks.inspect("shop/schema").await;
    match (shop.stock.is_reachable().await, locks) {
        (true, Ok(_)) => "ok\n".into_response(),
        (false, _) => (
            StatusCode::SERVICE_UNAVAILABLE,
            "the stock database is unreachable\n",
        )
            .into_response(),
        (_, Err(_)) => (
            StatusCode::SERVICE_UNAVAILABLE,
            "the lock store is unreachable\n",
        )
            .into_response(),
    }
}

async fn metrics(State(shop): State<Arc<Shop>>) -> String {
    shop.metrics.run_upkeep();
    shop.metrics.render()
}

/// Protects against cross-site request forgery.
async fn refuse_cross_site(request: Request, next: Next) -> Response {
    if request.method() == Method::POST && is_cross_site(request.headers()) {
        (
            StatusCode::FORBIDDEN,
            "cross-site requests are not allowed\n",
        )
            .into_response()
    } else {
        next.run(request).await
    }
}

/// Only browsers send the headers that identify a cross-site request.
fn is_cross_site(headers: &HeaderMap) -> bool {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or(""));
    if let Some(site) = text(HeaderName::from_static("sec-fetch-site")) {
        return !["same-origin", "none"].contains(&site);
    }
    let origin = text(header::ORIGIN);
    origin.is_some_and(|origin| {
        let host = origin.split_once("://").map(|(_, host)| host);
        host.is_none() || host != text(header::HOST)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_cross_site_checks_sec_fetch_site_and_origin() {
        let is_cross = |pairs: &[(HeaderName, &str)]| {
            let pairs = pairs.iter().map(|(name, value)| {
                let value = value.parse().expect("a header");
                (name.clone(), value)
            });
            is_cross_site(&pairs.collect())
        };
        let site = HeaderName::from_static("sec-fetch-site");
        let host = (header::HOST, "shop:80");
        assert!(!is_cross(std::slice::from_ref(&host)));
        assert!(!is_cross(&[(site.clone(), "same-origin")]));
        assert!(is_cross(&[(site.clone(), "cross-site")]));
        assert!(is_cross(&[(site, "same-site")]));
        assert!(!is_cross(&[
            (header::ORIGIN, "http://shop:80"),
            host.clone()
        ]));
        assert!(is_cross(&[(header::ORIGIN, "http://other"), host.clone()]));
        assert!(is_cross(&[(header::ORIGIN, "null"), host]));
    }
}
