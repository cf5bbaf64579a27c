//! `blockd-share`, which serves the ext4 file systems of volumes over NFS 4.1, each with a supervised nfs-ganesha.
//!
//! ```text
//! relay or floating address -> gate -> nfs-ganesha -> ext4 -> mapped volume
//!                                      `- own namespaces -'
//! ```
//!
//! The leader decides which shares the [`daemon`] serves. A server can be replaced by another one on any host, and its
//! clients keep their open files and their locks. See `docs/design/shares.md#the-server`.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`daemon`] | the leader's orders, the devices, and who may connect |
//! | [`worker`] | the process without privileges that handles all traffic |
//! | `server` | the threads that supervise nfs-ganesha and probe the device |
//! | `lease`, `gate` | when a server may respond, and the forwarder that enforces it |
//! | `watchdog` | telling a hung nfs-ganesha from a slow one |
//! | `clock` | jumps of the date, by which nfs-ganesha would expire its clients |
//! | `xdr`, `calls`, `replies` | the protocol, and which replies must wait for a commit of the journal |
//! | `isolation` | keeping clients without a certificate away from the state of those with one |
//! | `session` | keeping a client's locks while its relay restarts |
//! | `filesystem`, `keeper` | formatting and mounting, the state for the next server, commits and growth |
//! | `reserve` | the inodes for the recovery records of new clients |
//! | `ganesha` | the versions, configuration and command line of nfs-ganesha |
#![warn(missing_docs)]

mod calls;
mod clock;
pub mod daemon;
mod error;
mod filesystem;
mod ganesha;
mod gate;
mod isolation;
mod keeper;
mod lease;
mod replies;
mod reserve;
mod server;
mod session;
mod watchdog;
pub mod worker;
mod xdr;

use error::Error;
use filesystem::Contents;
use server::{Restart, Server, Settings, Space, Status};
