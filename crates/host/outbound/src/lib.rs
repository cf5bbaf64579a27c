//! TLS connections to servers outside the cluster. [`Trust`] decides which certificates they accept.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod trust;

pub use trust::Trust;
