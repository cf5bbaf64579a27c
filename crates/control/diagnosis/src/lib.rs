//! Examines the cluster or one volume, and names the root cause of its problems.
//!
//! [`gather()`] does all the I/O, and fills an [`Evidence`] with whatever responds. The rules behind [`diagnose`] are
//! pure functions of the evidence. They add findings to a report, which chooses the verdict.
//!
//! The leader applies the same rules to the cluster's [`status()`], from which the dashboard and the alerts are made.
//! Because metad runs this code for remote callers, it must not read files or the environment, and it prints nothing.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod evidence;
mod gather;
mod impact;
mod redact;
mod report;
mod rules;
mod status;

pub use evidence::{Evidence, Metad};
pub use gather::{DAEMON_TIMEOUT, Survey, gather};
pub use redact::redact;
pub use report::milliseconds;
pub use rules::diagnose;
pub use status::{examination_interval, project_status, status};

/// The result of an examination.
pub type Result<T, E = errors::Failure> = std::result::Result<T, E>;
