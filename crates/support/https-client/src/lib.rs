//! TLS connections to servers outside the cluster. [`Trust`] decides which certificates they accept.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod http;
mod trust;

pub use http::agent;
pub use trust::Trust;
