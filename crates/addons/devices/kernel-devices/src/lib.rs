//! Presents volumes as kernel block devices, through ublk, kernel NBD or FUSE.
//!
//! Creating a device needs privileges that blockd does not have. Each mapping therefore has a process of its own, the
//! *mapper* (`blockd-map`). It keeps the volume open through the calls of `devices.proto`, creates the device, and
//! connects it again whenever blockd has restarted. With ublk and NBD, no data passes through the mapper, and it can
//! itself be restarted. See `docs/decisions/0034-kernel-devices.md`.
//!
//! Start reading at `supervisor.rs`.
//!
//! | module | runs in | purpose |
//! | --- | --- | --- |
//! | `commands`, `launch` | `blockctl` | [`Mapping`] and [`list`]; starting mappers; persistent mappings |
//! | `record`, `directory` | both | the state of a mapping, and the files that hold it |
//! | `usage`, `program` | both | who uses a device; child processes with a time limit |
//! | `service` | the mapper | signals and requests to unmap |
//! | `supervisor`, `driver` | the mapper | the life of the device, and the three kernel interfaces |
//! | `blockd`, `links` | the mapper | connections to blockd; `/dev/blockd` and udev |
//! | `freeze` | the mapper, and `blockd-map --freeze` | freezes mounted file systems for snapshots |
//! | `overlay` | the mapper | holds the writes to a snapshot, and those of a host that does not own the guest |
//! | `keeper` | `blockd-map --keep` | holds a FUSE connection open while its mapper restarts |
//! | [`host`] | `blockd-map serve`, and its clients | the mapping service for container orchestrators, and the relays to shares |
//! | `published` | the mapper | the mappings of that service: claims, and NBD over TLS with failover |
#![warn(missing_docs)]

mod blockd;
mod commands;
mod context;
mod directory;
mod driver;
mod freeze;
pub mod host;
mod keeper;
mod launch;
mod links;
mod overlay;
mod program;
mod published;
mod record;
mod service;
mod supervisor;
mod usage;

pub use commands::{Error, Mapping, Status, list};
pub use freeze::freezer::{freeze, thaw};
pub use keeper::keep;
pub use launch::DEFAULT_SOCKET;
pub use published::hold::{boot_time, read_proof};
pub use record::{DEFAULT_LINK_DIR, Device, Method, Options, Phase, Problem, Published, Record};
pub use service::{host_is_shutting_down, run};
pub use usage::flush;
