//! metad's web dashboard and HTTP API.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

use monitor::Monitor;
use std::sync::Arc;

/// Returns all routes, for [`api::https::serve`].
pub fn router(_monitor: Arc<Monitor>) -> axum::Router {
    axum::Router::new()
}
