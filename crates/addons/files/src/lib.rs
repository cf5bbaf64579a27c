//! `blockd-files`, the daemon that reads single files from the points of guests. See `docs/design/files.md`.
//!
//! The daemon parses no file system. libguestfs does that in an *appliance*, a small VM that runs in a sandbox and sees
//! only the disks of one point. A guest has written those disks, so the daemon trusts nothing that an appliance returns.
//!
//! ```text
//! client -- leader -- service -- work -- appliance == reader.pl -- QEMU == disk -- blockd or blockd-backup
//! ```
//!
//! `==` marks the two places where data crosses the boundary of the sandbox.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `service` | takes requests from the leader, and passes their responses on |
//! | `work` | lists, sends and searches, and checks what the appliance returns |
//! | `search` | decides which points the search for versions reads |
//! | `pool` | limits the number of appliances, and keeps idle ones for further requests |
//! | `appliance`, `protocol` | one appliance, and the messages of `reader.pl`, which drives it |
//! | `sandbox` | builds the appliance's image, and confines the processes |
//! | `disk` | serves a point to an appliance, and keeps its writes in memory |
//! | `names` | escapes names and messages |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod appliance;
mod disk;
mod names;
mod pool;
mod protocol;
mod sandbox;
mod search;
mod service;
mod work;

pub use service::{Options, run};

type Result<T, E = errors::Failure> = std::result::Result<T, E>;
