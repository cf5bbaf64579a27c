//! A development cluster: real daemons on the loopback interface, with all files in one directory.
//!
//! No supervisor process exists. Each `blockctl dev` command finds the cluster's state in the directory
//! ([`DevCluster`]), acts, and exits. A process is identified by its PID together with its start time, and is
//! signalled through a pidfd, so an unrelated process that reuses the PID is never affected ([`Process`]).
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod dashboard;
mod error;
mod failure;
mod layout;
mod lifecycle;
mod process;
mod up;

pub use dashboard::Dashboard;
pub use error::DevError;
pub use layout::{ClusterInfo, Daemon, DevCluster, Role};
pub use lifecycle::{check_down, down, kill, resolve, start, start_without_waiting};
pub use process::{Process, ProcessState, Signal, sibling_program};
pub use up::{DEFAULT_NODES, Options, abandon, add_backup_daemons, check_up, up};
