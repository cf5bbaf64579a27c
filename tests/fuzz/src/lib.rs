//! What reads bytes from outside, given any bytes. Each target panics if a rule is broken: the rule that holds for all is that
//! nothing panics by itself. `cargo xtask fuzz` looks for such bytes; the tests try again all that are in `corpus/`.
#![allow(clippy::unwrap_used, reason = "a test")]

mod drive;
mod nbd_ends;
mod wire;
mod words;

pub type Target = (&'static str, fn(&[u8]));

pub const TARGETS: &[Target] = &[
    ("frames", wire::frames),
    ("records", wire::records),
    ("streams", wire::streams),
    ("commands", wire::commands),
    ("nbd-server", nbd_ends::server),
    ("nbd-client", nbd_ends::client),
    ("superblock", drive::superblock),
    ("journal-entries", drive::entries),
    ("drive", drive::damaged),
    ("pages", drive::believed),
    ("batches", drive::believed_batches),
    ("command-line", words::command_line),
    ("words", words::all),
];

/// The target of that name.
#[must_use]
pub fn target(name: &str) -> Option<fn(&[u8])> {
    TARGETS.iter().find(|(n, _)| *n == name).map(|(_, f)| *f)
}

/// The first `N` bytes, and the others; missing ones are zero.
fn head<const N: usize>(data: &[u8]) -> ([u8; N], &[u8]) {
    let mut first = [0; N];
    let (a, rest) = data.split_at(N.min(data.len()));
    first[..a.len()].copy_from_slice(a);
    (first, rest)
}
