//! metad's web dashboard and HTTP API. `docs/reference/http-api.md` describes the API for its users.
//!
//! Start reading at `routes`, which takes the routes and their roles from the schema. `auth` enforces the roles,
//! `gateway` turns a request into a call, `v1` answers the calls of `MonitorService`, and `prometheus` serves the metrics.
//!
//! The server has no privileged path into the cluster. It reads the [`Monitor`]'s latest sample and history, which
//! remain available without a quorum, and sends everything else to the leader like any other client.
//!
//! The pages in `assets/` are plain ES modules that use only the documented API. They need no build step, and are
//! embedded in the binary. Start reading at `assets/main.js`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod app;
mod assets;
mod auth;
mod error;
mod gateway;
pub mod login;
mod manual;
pub mod monitor;
mod prometheus;
mod proxy;
mod routes;
mod sessions;
mod v1;

use crate::monitor::Monitor;
use axum::http::{HeaderValue, header};
use axum::middleware::{map_request_with_state, map_response};
use axum::response::Response;
use std::sync::Arc;

const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// Returns all routes, for [`grpc::https::serve`]. `web_url` is the configured address of the dashboard, whose host
/// may be a reverse proxy.
///
/// # Panics
/// Panics outside a Tokio runtime, because it starts a task that follows `monitor`.
pub fn router(monitor: Arc<Monitor>, web_url: Option<&str>) -> axum::Router {
    let app = Arc::new(app::App::new(monitor));
    tokio::spawn(app.targets.follow(app.monitor.view()));
    tokio::spawn(app.clone().follow_site());
    tokio::spawn(auth::follow_revocations(app.clone()));
    let router = routes::router(&app)
        .layer(map_response(async |response| with_headers(error::ensure_json(response).await)))
        .with_state(app);
    match web_url.and_then(|url| url.parse().ok()) {
        Some(url) => router.layer(map_request_with_state(proxy::follow(url), proxy::identify_client)),
        None => router,
    }
}

fn with_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        // The manual has a content security policy of its own.
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}
