//! Starts, observes and ends the *mappings* that present volumes as kernel block devices.
//!
//! Each mapping has a process of its own, the *mapper* (`blockd-map`), and a directory with its state. This library is
//! what the mapper has in common with the programs that use it: `blockctl`, the CSI driver and the share daemon. It
//! contains no device driver. See `docs/design/attaching.md#kernel-devices`.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`commands`], [`launch`] | [`Mapping`] and [`list`]; starting mappers; persistent mappings |
//! | [`record`], [`directory`] | the state of a mapping, and the files that hold it |
//! | [`usage`], [`program`] | who uses a device; child processes with a time limit |
//! | [`freezer`], [`keeper`] | the helper processes of a mapper, after which a command may have to clean up |
//! | [`host`] | the calls of the mapping service for container orchestrators, and the protocol of the relays to shares |
#![warn(missing_docs)]

pub mod commands;
pub mod directory;
pub mod freezer;
pub mod host;
pub mod keeper;
pub mod launch;
pub mod program;
mod proof;
pub mod record;
pub mod usage;

pub use commands::{Error, Mapping, Status, list};
pub use launch::{DEFAULT_SOCKET, host_is_shutting_down};
pub use proof::{boot_time, read_proof};
pub use record::{DEFAULT_LINK_DIR, Device, Method, Options, Phase, Problem, Published, Record};
