//! Fuzz targets for the code that parses untrusted bytes: peer frames, TLS, NBD, virtqueues, streams, drives and text.
//!
//! A target accepts any input and panics if the code under test panics or breaks a rule, such as a round
//! trip. `cargo xtask fuzz` searches for such inputs with libFuzzer, using the package in `run/`. The
//! ordinary tests replay all inputs in `corpus/`.
#![allow(clippy::unwrap_used, reason = "a panic is how a fuzz target reports a failure")]
#![warn(missing_docs)]

#[path = "../../../crates/engine/store/tests/all/common.rs"]
mod common;
mod drive;
mod input;
mod nbd_peers;
mod text;
mod tls;
mod virtqueue;
mod wire;

/// A target's name and entry point. The name is also that of its folder in `corpus/`.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    ("frames", wire::frames),
    ("records", wire::records),
    ("streams", wire::streams),
    ("commands", wire::commands),
    ("tls-records", tls::records),
    ("nbd-server", nbd_peers::server),
    ("nbd-client", nbd_peers::client),
    ("virtqueue", virtqueue::run),
    ("superblock", drive::superblock),
    ("journal-entries", drive::entries),
    ("drive", drive::damaged),
    ("packed-frames", drive::frames),
    ("pages", drive::tampered_pages),
    ("batches", drive::tampered_batches),
    ("command-line", text::command_line),
    ("words", text::parsers),
];

/// Looks up a target by name.
#[must_use]
pub fn target(name: &str) -> Option<fn(&[u8])> {
    TARGETS.iter().find(|(n, _)| *n == name).map(|(_, f)| *f)
}
