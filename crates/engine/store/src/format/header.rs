//! The header of a journal batch.
//!
//! A header has 128 bytes of fields, followed by the batch's entries, and is padded to whole pages. The
//! payload follows it. Each header contains the checksum of its predecessor, so recovery can verify that the
//! batches form an unbroken chain.

use super::crc_without;
use proto::limits::BLOCK;
use proto::record::RECORD_BYTES;
use proto::{DriveId, PageBuf, Payload};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 8] = *b"BLOCKDJR";
const CRC_AT: usize = 8;
/// Maximum length of a header in pages.
pub const HEADER_PAGES_MAX: usize = 4;
/// Maximum number of 128-byte entry units in a header.
pub const UNITS_MAX: usize = HEADER_PAGES_MAX * BLOCK / RECORD_BYTES - 1;

/// The fields of a batch header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The batch's sequence number. Numbers start at 1 and have no gaps.
    pub seq: u64,
    /// The drive's mount count when the batch was written.
    pub mount_count: u64,
    /// The batch's journal position, in pages since the format.
    pub position: u64,
    /// The checksum of the previous header.
    pub prev: u32,
    /// All batches up to this sequence number were flushed when this one was sealed.
    pub flushed: u64,
    /// Number of payload blocks after the header.
    pub payload_blocks: u32,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Raw {
    magic: [u8; 8],
    crc: U32,
    prev: U32,
    seq: U64,
    mount_count: U64,
    position: U64,
    flushed: U64,
    drive: U64,
    pages: U16,
    reserved: U16,
    units: U32,
    payload_blocks: U32,
    rest: [u8; 60],
}
const _: () = assert!(size_of::<Raw>() == RECORD_BYTES);

/// Returns the length in pages of a header with `units` entry units.
pub fn header_pages(units: usize) -> usize {
    ((units + 1) * RECORD_BYTES).div_ceil(BLOCK)
}

impl Header {
    /// Encodes the header, and returns its pages and its checksum. `fill` writes the entry units.
    ///
    /// # Panics
    ///
    /// Panics if `units` exceeds [`UNITS_MAX`].
    pub fn encode(&self, drive: DriveId, units: usize, fill: impl FnOnce(&mut [u8])) -> (Payload, u32) {
        assert!(units <= UNITS_MAX, "a batch has at most UNITS_MAX units");
        let pages = header_pages(units);
        let mut out = PageBuf::zeroed(pages);
        let bytes = out.bytes_mut();
        let raw = Raw {
            magic: MAGIC,
            crc: U32::ZERO,
            prev: self.prev.into(),
            seq: self.seq.into(),
            mount_count: self.mount_count.into(),
            position: self.position.into(),
            flushed: self.flushed.into(),
            drive: drive.0.into(),
            pages: U16::new(u16::try_from(pages).expect("at most 4")),
            reserved: U16::ZERO,
            units: U32::new(u32::try_from(units).expect("at most UNITS_MAX")),
            payload_blocks: self.payload_blocks.into(),
            rest: [0; 60],
        };
        bytes[..RECORD_BYTES].copy_from_slice(raw.as_bytes());
        fill(&mut bytes[RECORD_BYTES..(units + 1) * RECORD_BYTES]);
        let crc = crc_without(bytes, CRC_AT);
        bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        (out.freeze(), crc)
    }

    /// Returns the unverified length in pages of the header at the start of `page`, or `None` if the page
    /// does not start with a header of this drive.
    pub fn claimed_pages(page: &[u8], drive: DriveId) -> Option<usize> {
        let (raw, _) = Raw::read_from_prefix(page).ok()?;
        let pages = usize::from(raw.pages.get());
        let ours = raw.magic == MAGIC && raw.drive.get() == drive.0;
        (ours && (1..=HEADER_PAGES_MAX).contains(&pages)).then_some(pages)
    }

    /// Returns the unverified length in bytes, without padding, of the header at the start of `bytes`, or
    /// `None` if there is no header of this drive.
    pub fn used(bytes: &[u8], drive: DriveId) -> Option<usize> {
        Header::claimed_pages(bytes, drive)?;
        let (raw, _) = Raw::read_from_prefix(bytes).ok()?;
        let units = raw.units.get() as usize;
        (units <= UNITS_MAX).then_some((units + 1) * RECORD_BYTES)
    }

    /// Verifies a header that fills `bytes` exactly, and returns its fields, its checksum and its entry
    /// units. Returns `None` if it is damaged.
    pub fn decode(bytes: &[u8], drive: DriveId) -> Option<(Header, u32, &[u8])> {
        let pages = Header::claimed_pages(bytes, drive)?;
        let (raw, _) = Raw::read_from_prefix(bytes).ok()?;
        let units = raw.units.get() as usize;
        if bytes.len() != pages * BLOCK || units > UNITS_MAX || header_pages(units) != pages {
            return None;
        }
        if crc_without(bytes, CRC_AT) != raw.crc.get() {
            return None;
        }
        let header = Header {
            seq: raw.seq.get(),
            mount_count: raw.mount_count.get(),
            position: raw.position.get(),
            prev: raw.prev.get(),
            flushed: raw.flushed.get(),
            payload_blocks: raw.payload_blocks.get(),
        };
        Some((header, raw.crc.get(), &bytes[RECORD_BYTES..(units + 1) * RECORD_BYTES]))
    }
}
