//! The declarative configuration of a cluster: [`apply`] makes the calls that bring a cluster into line with a file.
//!
//! Both `blockctl` and the metad leader run this code. It reaches the cluster through a [`client::control::Control`],
//! which determines its rights. Because metad runs it for remote callers, it must not read files or the environment,
//! and it prints nothing.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod apply;
pub mod shares;
pub mod values;

/// The result of an operation.
pub type Result<T, E = errors::Failure> = std::result::Result<T, E>;
