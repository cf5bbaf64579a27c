//! Read-only decoding of a drive's metadata without mounting it. The caller supplies the function that reads.
//!
//! A drive's metadata is its *superblock*, the *table log* with the state at the last checkpoint, and the
//! *journal* with the *batches* of changes since. These functions use the same decoders as a mount, so tools
//! see what a mount would find.

use crate::event::Failure;
use crate::format::layout::Layout;
use crate::format::log::{LogReader, LogRecord};
use crate::format::superblock::{Superblock, newest};
pub use crate::recovery::chain::Link;
use crate::recovery::chain::{Crash, Step, Walk};
use proto::Payload;

/// A function that takes a byte offset and a number of 4 KiB blocks, and reads those blocks.
pub type ReadFn<'a, E> = &'a mut dyn FnMut(u64, u32) -> Result<Payload, E>;

/// The reason why a drive could not be inspected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InspectError<E> {
    /// The read function failed.
    #[error("cannot read the drive: {0}")]
    Read(E),
    /// The drive's contents are not valid.
    #[error("{0}")]
    Format(Failure),
}

/// The journal as a mount would find it.
#[derive(Clone, Debug)]
pub struct JournalInfo {
    /// The batches from the tail to the end of the chain.
    pub batches: Vec<Link>,
    /// All batches up to this sequence number are recorded as flushed.
    pub flushed: u64,
    /// The sequence number of the next batch.
    pub next_seq: u64,
    /// The journal position after the last batch.
    pub end: u64,
    /// True if a flushed batch is missing.
    pub lost: bool,
}

/// Reads the newest superblock, and returns the number of its copy (0 or 1) with it.
///
/// # Errors
///
/// Fails if neither copy is readable and valid, or if the format is unsupported.
pub fn superblock<E>(read: ReadFn<'_, E>) -> Result<(u8, Superblock), InspectError<E>> {
    let copies = [0, 1].map(|copy| read(Layout::superblock(copy), 1));
    let found = newest(copies.each_ref().map(|copy| copy.as_ref().map_or(&[][..], Payload::bytes)));

    // An unreadable drive must not look like a blank one, which an operator might format.
    found.map_err(|failure| match copies.into_iter().find_map(Result::err) {
        Some(error) if failure == Failure::NoSuperblock => InspectError::Read(error),
        _ => InspectError::Format(failure),
    })
}

/// Calls `each` for all records of the table log, oldest first. Returns the positions of the pages that have
/// no usable copy.
pub fn log<E>(superblock: &Superblock, read: ReadFn<'_, E>, mut each: impl FnMut(LogRecord)) -> Vec<u64> {
    let mut reader =
        LogReader::new(&superblock.layout, superblock.drive, superblock.log_tail, superblock.log_end);
    let mut lost = Vec::new();
    while let Some((offset, pages)) = reader.next_read() {
        // The reader takes empty bytes for a failed read, and then tries the other copy.
        let bytes = read(offset, pages).unwrap_or_else(|_| Payload::empty());
        if let Err(position) = reader.supply(&bytes, |_, record| each(record)) {
            lost.push(position);
        }
    }
    lost
}

/// Follows the chain of journal batches from the tail.
///
/// # Errors
///
/// Fails if a read fails.
pub fn journal<E>(superblock: &Superblock, read: ReadFn<'_, E>) -> Result<JournalInfo, InspectError<E>> {
    // How the last mount ended is unknown here, and a lost cache is the worst case.
    let mut walk = Walk::new(superblock, Crash::CacheLost);
    let lost = loop {
        match walk.step() {
            Step::Read { offset, blocks } => walk.supply(read(offset, blocks).map_err(InspectError::Read)?),
            Step::End | Step::Unreadable(_) => break false,
            Step::Lost => break true,
        }
    };
    let end = walk.end();
    Ok(JournalInfo { batches: walk.links, flushed: walk.flushed, next_seq: end.seq, end: end.position, lost })
}
