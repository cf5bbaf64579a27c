//! The header of a journal *batch*. A batch is one group commit: a header in the journal's ring, whose
//! *entries* describe the changes in *units* of 128 bytes, and data in free pages. The write path encodes
//! headers, and a mount decodes them.
//!
//! A header has 128 bytes of fields, followed by the batch's entries and by the list of the pages that hold
//! their data. It is padded to whole pages. Each header contains the checksum of its predecessor, so recovery
//! can verify that the batches form an unbroken chain.

use super::crc_without;
use super::layout::{HEADER_PAGES_MAX, Pages};
use proto::limits::BLOCK;
use proto::record::RECORD_BYTES;
use proto::{DriveId, PageBuf, Payload};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 8] = *b"BLOCKDJR";
const CRC_AT: usize = 8;
/// Maximum number of 128-byte entry units in a header.
pub const UNITS_MAX: usize =
    (HEADER_PAGES_MAX * BLOCK - PAYLOAD_BLOCKS_MAX * size_of::<RawPages>()) / RECORD_BYTES - 1;
/// Maximum data blocks in one batch (512 KiB), without those of large writes.
pub const PAYLOAD_BLOCKS_MAX: usize = 128;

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
}

/// A verified header.
pub struct Decoded<'a> {
    /// Its fields.
    pub header: Header,
    /// Its checksum.
    pub crc: u32,
    /// Its entries.
    pub units: &'a [u8],
    /// The pages that hold the entries' data, in the order of the entries.
    pub payload: Vec<Pages>,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawPages {
    physical: U32,
    mask: U16,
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
    payload_extents: U32,
    rest: [u8; 60],
}
const _: () = assert!(size_of::<Raw>() == RECORD_BYTES);

/// Returns the length in pages of a header with `units` entry units, and data in `extents` physical extents.
fn header_pages(units: usize, extents: usize) -> usize {
    ((units + 1) * RECORD_BYTES + extents * size_of::<RawPages>()).div_ceil(BLOCK)
}

impl Header {
    /// Encodes the header, and returns its pages and its checksum. `fill` writes the entry units.
    ///
    /// # Panics
    ///
    /// Panics if `units` exceeds [`UNITS_MAX`].
    pub fn encode(
        &self,
        drive: DriveId,
        units: usize,
        payload: &[Pages],
        fill: impl FnOnce(&mut [u8]),
    ) -> (Payload, u32) {
        assert!(units <= UNITS_MAX, "a batch has at most UNITS_MAX units");

        let pages = header_pages(units, payload.len());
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
            payload_extents: U32::new(u32::try_from(payload.len()).expect("at most PAYLOAD_BLOCKS_MAX")),
            rest: [0; 60],
        };

        bytes[..RECORD_BYTES].copy_from_slice(raw.as_bytes());
        fill(&mut bytes[RECORD_BYTES..(units + 1) * RECORD_BYTES]);
        let page_list = &mut bytes[(units + 1) * RECORD_BYTES..];
        for (item, pages) in page_list.as_chunks_mut::<{ size_of::<RawPages>() }>().0.iter_mut().zip(payload)
        {
            let raw = RawPages { physical: pages.physical.into(), mask: pages.mask.into() };
            item.copy_from_slice(raw.as_bytes());
        }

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

    /// Verifies a header that fills `bytes` exactly. Returns `None` if it is damaged.
    pub fn decode(bytes: &[u8], drive: DriveId) -> Option<Decoded<'_>> {
        let pages = Header::claimed_pages(bytes, drive)?;
        let (raw, _) = Raw::read_from_prefix(bytes).ok()?;

        // The lengths come from the drive, so they must agree with each other before they index anything.
        let units = raw.units.get() as usize;
        let extents = raw.payload_extents.get() as usize;
        if bytes.len() != pages * BLOCK || units > UNITS_MAX || header_pages(units, extents) != pages {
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
        };
        let (units, rest) = bytes[RECORD_BYTES..].split_at(units * RECORD_BYTES);
        let (list, _) = <[RawPages]>::ref_from_prefix_with_elems(rest, extents).ok()?;
        let payload =
            list.iter().map(|raw| Pages { physical: raw.physical.get(), mask: raw.mask.get() }).collect();
        Some(Decoded { header, crc: raw.crc.get(), units, payload })
    }
}
