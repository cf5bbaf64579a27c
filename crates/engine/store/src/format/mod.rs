//! The on-disk format: the layout of a drive, the encoding of its structures, and the tools to create and
//! inspect them.
//!
//! | Module | Structure |
//! | --- | --- |
//! | [`layout`], [`superblock`] | The zones of the drive, its identity, and the position of the last checkpoint |
//! | [`header`], [`entry`] | The journal, which has the changes since that checkpoint |
//! | [`log`], [`slot`], [`states`] | The table log, which has the checkpoint's metadata |
//! | [`checksums`], [`packing`] | The checksums of the data, and its compressed form |
//! | [`mkfs`], [`inspect`] | Formatting, and reading without a mount |
//!
//! All structures are little-endian, and are protected by a CRC-32C or a digest. Decoders treat the drive as
//! untrusted input and reject invalid bytes without panicking. `docs/internals/disk-format.md` specifies
//! every field.

pub mod checksums;
pub mod entry;
pub mod header;
pub mod inspect;
pub mod layout;
pub mod log;
pub mod mkfs;
pub mod packing;
pub mod slot;
pub mod states;
pub mod superblock;

pub use mkfs::{FormatParams, FormatStep, format};

/// Computes the CRC-32C of `bytes`, treating the four-byte checksum field at offset `at` as zero.
pub(crate) fn crc_without(bytes: &[u8], at: usize) -> u32 {
    let head = crc32c::crc32c(&bytes[..at]);
    let hole = crc32c::crc32c_append(head, &[0; 4]);
    crc32c::crc32c_append(hole, &bytes[at + 4..])
}

/// The page that stands for a block which was already bad on the source of a resync.
///
/// It has this meaning only if it fails the block's checksum, so a guest may write the same bytes. To version
/// 0.3.0, it is a corrupt block.
pub static PLACEHOLDER_PAGE: [u8; proto::limits::BLOCK] = {
    let mut page = [0; proto::limits::BLOCK];
    page.split_at_mut(8).0.copy_from_slice(b"BLOCKDPH");
    page
};
