//! Starts real blockd clusters on this machine and drives them the way a user would.
//!
//! The end-to-end tests in this package and the benchmarks are built on this library. It links
//! none of the daemons: it builds them with cargo, starts them with `blockctl dev up` and talks to them
//! through `blockctl` and NBD clients.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! let cluster = e2e::Host::shared()?.cluster(4).start()?;
//! cluster.create_volume("v", "64MiB")?;
//! let mut guest = cluster.start_load("n1", "v", "v.log", "")?;
//! cluster.kill(&cluster.remote_replica("v")?)?;
//! guest.wait_for_writes(1000)?;
//! guest.stop()?;
//! cluster.check("n1", "v", "v.log")?;
//! cluster.destroy()
//! # }
//! ```
//!
//! Start reading at [`Host`] and [`Cluster`]. [`load`], [`fio`] and [`qemu`] wrap the NBD clients, and
//! [`failover`], [`restart`] and [`site`] hold the scenarios that both a test and a benchmark run.
//!
//! # Errors
//!
//! Nearly every function runs a program. It fails if the program cannot be started or exits unsuccessfully,
//! and the error then holds the command line and its output. Functions document only their other errors.
//!
//! # Environment variables
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `BLOCKD_BIN_DIR` | Use the binaries in this directory instead of building them. |
//! | `BLOCKD_TEST_SHARDS` | Give each node this many shards, unless the test chooses a number. The default is 1. |
//! | `BLOCKD_KEEP` | Keep every cluster's directory, including its drives. |
//! | `CI` | If `true`, a test fails where it would otherwise be skipped. |
//! | `TMPDIR` | Where clusters are created. It must support `O_DIRECT`. |
//!
//! An installed set of binaries lacks `powercut-fs` and `jepsen-like`. To test one, pass `--skip power_
//! --skip random_faults` to the tests.

#![warn(missing_docs)]

pub mod binaries;
pub mod clock;
mod cluster;
mod command;
pub mod cost;
pub mod counts;
pub mod failover;
pub mod files;
pub mod fio;
pub mod guide;
mod host;
mod json;
pub mod load;
pub mod namespaces;
mod network;
pub mod nfs;
pub mod prerequisites;
pub mod qemu;
pub mod restart;
pub mod shares;
pub mod site;
pub mod vhost_user;
mod wait;
pub mod webdriver;
pub mod webhook;

pub use cluster::{Cluster, ClusterBuilder};
pub use command::{Outcome, Process, Run, io_counter, process_memory, send_signal, watchdog};
pub use host::Host;
pub use json::Json;
pub use shares::ShareDaemon;
pub use wait::{eventually, settled, wait_until};
