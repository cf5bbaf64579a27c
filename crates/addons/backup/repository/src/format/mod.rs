//! The names and encodings of objects, as `docs/internals/backup-format.md` specifies them.

pub mod chunks;
pub mod config;
pub mod index;
pub mod lists;
pub mod manifest;
mod objects;
pub mod pack;
pub mod patch;
pub mod seal;
pub mod spares;

/// Chunks, index pages and index roots.
pub const DATA: &str = "data";
/// The packs.
pub const PACKS: &str = "data/packs";
/// Copies of the tables of the packs.
pub const TABLES: &str = "tables";
/// Copies of the manifests of each volume.
pub const SUMMARIES: &str = "summaries";
/// Objects that are deleted to make room in storage that is full.
pub const RESERVE: &str = "reserve";
/// The manifest of each backup, committed or not.
pub const MANIFESTS: &str = "manifests";
/// The commit marker of each backup.
pub const COMMITS: &str = "commits";
/// The registration of each running backup.
pub const RUNS: &str = "runs";
/// The heartbeat of each running backup.
pub const HEARTBEATS: &str = "heartbeats";
/// Pins, named after their backup.
pub const PINS: &str = "pins";
/// Announcements that a backup is about to be deleted.
pub const DELETIONS: &str = "deletions";
/// A folder of ownership records for each volume name.
pub const OWNERS: &str = "owners";
/// Lists of data objects that seem unused.
pub const GARBAGE: &str = "garbage";
/// For each garbage list, the runs that may not have seen it.
pub const WAITS: &str = "waits";
/// Lists of data objects that a prune is deleting now.
pub const BATCHES: &str = "batches";
/// A marker for each data object that was found damaged.
pub const DAMAGED: &str = "damaged";
/// The receipts for renewed locks, named after their date.
pub const LOCKS: &str = "locks";

/// Second copies of roots, index pages and the tables of packs.
pub const SPARES: &str = "spares";
/// The object that records when each pack was last read.
pub const READ_TIMES: &str = "verification/read-times";

/// The most bytes that are read of an object with this name. Data objects have exact bounds, which depend on the geometry.
pub fn size_max(name: &str) -> u64 {
    match name.split('/').next() {
        // A garbage list has up to 4 MB.
        Some(GARBAGE) => 5 << 20,
        // These are caches, so one that exceeds its bound only costs requests.
        Some(SUMMARIES) => 8 << 20,
        Some(TABLES) => 64 << 20,
        _ if name == READ_TIMES => 64 << 20,
        // The largest of the others is a manifest with the configuration of its guest.
        _ => 1 << 20,
    }
}

/// The name of an object in a folder.
pub fn path(folder: &str, name: &str) -> String {
    format!("{folder}/{name}")
}

/// Whether `text` is exactly `length` lowercase hexadecimal digits.
pub fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'))
}

/// A random string that makes a name unique.
pub fn unique() -> String {
    hex::encode(seal::random::<16>())
}
