//! Serves the ext4 file system of a block device over NFS 4.1, with a supervised nfs-ganesha.
//!
//! ```text
//! client's connection -> Gate -> nfs-ganesha -> ext4 -> block device
//!                                `- own mount and network namespaces -'
//! ```
//!
//! A [`Server`] can be replaced by another one on any host, and its clients keep their open files and their locks. The
//! caller maps the device, and decides who may connect. See `docs/decisions/0133-serving-a-share.md`.
//!
//! | module | purpose |
//! | --- | --- |
//! | `server` | the threads that supervise nfs-ganesha and probe the device |
//! | `lease`, `gate` | when a server may respond, and the forwarder that enforces it |
//! | `filesystem` | formatting and mounting, and the state that passes from one server to the next |
//! | `ganesha` | the versions, configuration and command line of nfs-ganesha |
#![warn(missing_docs)]

mod error;
mod filesystem;
mod ganesha;
mod gate;
mod lease;
mod server;

pub use error::Error;
pub use filesystem::Contents;
pub use gate::{Client, Gate};
pub use server::{Server, Settings};
