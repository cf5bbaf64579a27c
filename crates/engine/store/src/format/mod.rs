//! The on-disk format: the layout of a drive, the encoding of its structures, and the tools to create and
//! inspect them.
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
