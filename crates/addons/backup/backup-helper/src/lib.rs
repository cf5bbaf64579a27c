//! The work of the backup daemon that needs root (`docs/design/security.md#the-backup-helper`).
//!
//! The packaged daemon parses what repositories send, so it runs as an ordinary user. `blockd-backup-helper.service` serves
//! its [`Request`]s, and assumes that an attacker has written them. It parses nothing from a repository.
//!
//! A process without that service, such as `blockctl` or the daemon of a development cluster, runs the same code with its
//! own rights.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `protocol` | the requests, and the way to the service |
//! | [`server`] | identifies the caller, and carries out its requests |
//! | [`folder`] | the files of a repository in a directory, and which directories the daemon gets |
//! | [`nas`] | mounting a share |
//! | [`hooks`] | the executables that root has installed |
//! | [`proxmox`] | the program and the files of Proxmox VE |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod folder;
pub mod hooks;
pub mod nas;
mod protocol;
pub mod proxmox;
pub mod server;

pub use protocol::{Refusal, Request, connect, is_configured, receive};
