//! The NBD protocol, as a server and a client state machine without I/O.
//!
//! The crate implements the fixed newstyle handshake, simple, structured and extended replies, and block
//! status for the `base:allocation` and `blockd:changed:SNAPSHOT` contexts, following the [NBD protocol
//! document]. It opens no sockets and knows nothing about volumes: the caller moves the bytes and supplies
//! the data.
//!
//! No input from a peer causes a panic or a loss of framing. Invalid input gets an error reply where the
//! protocol allows one, and otherwise closes the connection.
//!
//! Start with [`Server`]. The [`client`] module serves blockd's own tools and tests, [`wire`] has the
//! protocol's constants, and [`memory`] is a small example of a backend.
//!
//! # Example
//!
//! Connect a client to a server that exports a disk in memory:
//!
//! ```
//! use nbd::client::{Client, Event, Goal, Options};
//! use nbd::memory::{MemoryDisk, MemoryBackend};
//! use nbd::{Mode, Server};
//!
//! let mut backend = MemoryBackend { name: "disk".into(), read_only: false, disk: MemoryDisk::new(1 << 20) };
//! let mut server = Server::new();
//! let options = Options { export: "disk".into(), goal: Goal::Go, mode: Mode::Extended, context: None };
//! let mut client = Client::new(options);
//! let event = loop {
//!     let (mut to_client, mut to_server) = (Vec::new(), Vec::new());
//!     server.write_output(&mut to_client);
//!     client.receive(&to_client);
//!     if let Some(event) = client.poll() {
//!         break event;
//!     }
//!     client.write_output(&mut to_server);
//!     assert_eq!(server.receive(&to_server), to_server.len());
//!     backend.serve(&mut server, None);
//! };
//! assert!(matches!(event, Event::Ready(export) if export.size == 1 << 20));
//! ```
//!
//! [NBD protocol document]: https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod client;
mod export;
mod gather;
pub mod memory;
mod output;
mod server;
pub mod wire;

pub use export::{BLOCK_SIZES, Export};
pub use output::Piece;
pub use server::{
    Close, ExportListing, Op, Query, ReadPiece, RefusalKind, Refused, RequestId, Server, StartTls,
    StartTlsStep, Violation,
};
pub use wire::{Errno, Mode};
