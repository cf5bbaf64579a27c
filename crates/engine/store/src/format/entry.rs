//! Journal entries.
//!
//! An entry consists of one or three 128-byte *units*. Its first unit has the layout of a write record on the
//! wire ([`RawRecord`]), so writes and discards are journaled almost as they arrive. The other kinds of entry
//! exist only in the journal and reuse the record's fields.

use super::page::{RECORD_SLOT, Slot};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::record::{Checksum, KIND_JOURNAL, KIND_WRITE, KIND_ZERO, RECORD_BYTES, RawRecord};
use proto::{BranchId, ChunkIndex, Epoch, Generation, Incarnation, Version, Watermarks};
use zerocopy::FromZeros;
use zerocopy::little_endian::U32;

/// Entry kind: sets some blocks of one extent. Written by a resync fetch or an extent merge.
pub const KIND_FETCH: u8 = KIND_JOURNAL;
/// Entry kind: frees extents that hold no data or that no view references.
pub const KIND_DROP: u8 = KIND_JOURNAL + 1;
/// Entry kind: stores a branch's watermarks.
pub const KIND_WATERMARKS: u8 = KIND_JOURNAL + 2;
/// Entry kind: replaces the content of a record slot.
pub const KIND_SLOT: u8 = KIND_JOURNAL + 3;
/// Entry flag: the payload is not in the journal. It was written directly to the physical extent before the
/// entry was queued.
pub const FLAG_LARGE: u8 = 1;
/// Entry flag: the physical extent was allocated for this entry, so earlier discards do not apply to it.
pub const FLAG_NEW: u8 = 2;
/// Units in a slot entry: the head, followed by the slot's bytes.
pub const SLOT_UNITS: usize = 1 + RECORD_SLOT / RECORD_BYTES;
/// Width of the range of extents that one drop entry can free.
pub const DROP_EXTENTS: u32 = 512;

/// Identifies the content of a physical extent: one logical extent of one replica in one generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ExtentKey {
    /// The replica's branch.
    pub branch: BranchId,
    /// The replica's chunk.
    pub chunk: ChunkIndex,
    /// The replica's incarnation.
    pub incarnation: Incarnation,
    /// Index of the logical extent within the chunk.
    pub extent: u32,
    /// The generation in which the blocks were written.
    pub generation: Generation,
}

/// The blocks that a fetch entry sets, with one bit per block. The four masks are disjoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FetchMasks {
    /// Blocks whose bytes are in the payload.
    pub data: u16,
    /// Blocks that become zero.
    pub zero: u16,
    /// Blocks that are removed, so that older generations show through.
    pub absent: u16,
    /// Blocks that are corrupt on the source. Only their expected checksums are known.
    pub bad: u16,
}
impl FetchMasks {
    /// Extracts the masks from an entry that this store built, without validating them.
    pub fn of(raw: &RawRecord) -> FetchMasks {
        FetchMasks::split(raw.reserved2.get())
    }
    fn split(bits: u64) -> FetchMasks {
        let part = |n: u32| u16::try_from(bits >> (16 * n) & 0xffff).expect("16 bits");
        FetchMasks { data: part(0), zero: part(1), absent: part(2), bad: part(3) }
    }
    fn pack(self) -> u64 {
        let part = |mask: u16, n: u32| u64::from(mask) << (16 * n);
        part(self.data, 0) | part(self.zero, 1) | part(self.absent, 2) | part(self.bad, 3)
    }
    fn unpack(bits: u64) -> Option<FetchMasks> {
        let masks = FetchMasks::split(bits);
        let blocks =
            [masks.data, masks.zero, masks.absent, masks.bad].map(u16::count_ones).iter().sum::<u32>();
        // Reject overlapping masks.
        (blocks == masks.all().count_ones()).then_some(masks)
    }
    /// Returns true if the entry sets all 16 blocks. The extent then takes the entry's version. Otherwise it
    /// keeps the higher of the two versions, so that a fence report still covers the newer blocks that were
    /// left out.
    pub fn covers_extent(self) -> bool {
        self.all() == u16::MAX
    }
    /// Returns the union of the masks.
    pub fn all(self) -> u16 {
        self.data | self.zero | self.absent | self.bad
    }
}

/// Builds a fetch entry. `checksums` is indexed by block.
pub fn fetch(key: &ExtentKey, version: Version, masks: FetchMasks, checksums: &[Checksum; 16]) -> RawRecord {
    let mut raw = head(KIND_FETCH, key.branch, key.chunk, key.incarnation);
    raw.first = U32::new(key.extent * BLOCKS_PER_EXTENT);
    raw.count = U32::new(BLOCKS_PER_EXTENT);
    raw.generation = key.generation.0.into();
    raw.epoch = version.epoch.0.into();
    raw.seq = version.seq.into();
    raw.reserved2 = masks.pack().into();
    raw.checksums = checksums.map(|s| U32::new(s.0));
    raw
}
/// Builds an entry that frees extent `key.extent + i` of `key.generation` for each bit `i` that is set.
pub fn drop_extents(key: &ExtentKey, bits: &[u32; 16]) -> RawRecord {
    let mut raw = head(KIND_DROP, key.branch, key.chunk, key.incarnation);
    raw.first = key.extent.into();
    raw.count = U32::new(DROP_EXTENTS);
    raw.generation = key.generation.0.into();
    raw.checksums = bits.map(U32::new);
    raw
}
/// Builds an entry that stores the watermarks of the branch in record slot `slot`.
pub fn watermarks(branch: BranchId, slot: u32, watermarks: Watermarks) -> RawRecord {
    let mut raw = head(KIND_WATERMARKS, branch, ChunkIndex(0), Incarnation(0));
    raw.physical_extent = U32::new(slot + 1);
    raw.epoch = watermarks.committed.epoch.0.into();
    raw.seq = watermarks.committed.seq.into();
    let durable = watermarks.durable.seq.to_le_bytes();
    raw.checksums[0] = watermarks.durable.epoch.0.into();
    raw.checksums[1] = U32::from_bytes(durable[..4].try_into().expect("4 bytes"));
    raw.checksums[2] = U32::from_bytes(durable[4..].try_into().expect("4 bytes"));
    raw
}
/// Builds the head unit of a slot entry. The slot's bytes must follow it.
pub fn slot(branch: BranchId, slot: u32) -> RawRecord {
    let mut raw = head(KIND_SLOT, branch, ChunkIndex(0), Incarnation(0));
    raw.physical_extent = U32::new(slot + 1);
    raw
}
fn head(kind: u8, branch: BranchId, chunk: ChunkIndex, incarnation: Incarnation) -> RawRecord {
    let mut raw = RawRecord::new_zeroed();
    raw.kind = kind;
    raw.branch = branch.0.into();
    raw.chunk = chunk.0.into();
    raw.incarnation = incarnation.0.into();
    raw
}

/// Returns the key of the extent that contains the entry's first block.
pub fn key_of(raw: &RawRecord) -> ExtentKey {
    ExtentKey {
        branch: BranchId(raw.branch.get()),
        chunk: ChunkIndex(raw.chunk.get()),
        incarnation: Incarnation(raw.incarnation.get()),
        extent: raw.first.get() / BLOCKS_PER_EXTENT,
        generation: Generation(raw.generation.get()),
    }
}
/// Returns the version stored in an entry.
pub fn version_of(raw: &RawRecord) -> Version {
    Version::new(Epoch(raw.epoch.get()), raw.seq.get())
}

/// Returns the durable watermark stored in a watermarks entry.
pub fn durable_of(raw: &RawRecord) -> Version {
    Version::new(
        Epoch(raw.checksums[0].get()),
        u64::from(raw.checksums[1].get()) | u64::from(raw.checksums[2].get()) << 32,
    )
}

/// Returns the extents that a drop entry frees, given its first extent and its bitmap.
pub fn dropped_extents(first: u32, bits: [u32; 16]) -> impl Iterator<Item = u32> {
    (0..DROP_EXTENTS).filter(move |i| bits[(i / 32) as usize] >> (i % 32) & 1 == 1).map(move |i| first + i)
}

/// A decoded journal entry.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "entries exist only briefly during a mount, and boxing would add allocations"
)]
pub enum Entry {
    /// Writes consecutive blocks within one extent.
    Write {
        /// The extent written.
        key: ExtentKey,
        /// Index of the first block within the extent.
        first: u32,
        /// Number of blocks.
        count: u32,
        /// The version of the write.
        version: Version,
        /// Index of the physical extent that the blocks belong in.
        physical: u32,
        /// True if the data is in the physical extent instead of the journal ([`FLAG_LARGE`]).
        large: bool,
        /// True if the physical extent was allocated for this entry ([`FLAG_NEW`]).
        new: bool,
        /// Checksums of the written blocks, starting at index 0.
        checksums: [Checksum; 16],
    },
    /// Zeroes a range of blocks, which may span extents of the chunk.
    Zero {
        /// The extent that contains the first block.
        key: ExtentKey,
        /// Index of the first block within the chunk.
        first: u32,
        /// Number of blocks.
        count: u32,
        /// The version of the discard.
        version: Version,
        /// A physical extent allocated for this entry. If set, the range lies within one extent.
        physical: Option<u32>,
    },
    /// Sets some blocks of one extent, for a resync or a merge.
    Fetch {
        /// The extent changed.
        key: ExtentKey,
        /// The version of the fetched or merged data.
        version: Version,
        /// The blocks set, by their new state.
        masks: FetchMasks,
        /// Index of the physical extent, or `None` if the result needs no space.
        physical: Option<u32>,
        /// True if the physical extent was allocated for this entry ([`FLAG_NEW`]).
        new: bool,
        /// Checksums, indexed by block.
        checksums: [Checksum; 16],
    },
    /// Frees extents of one generation.
    Drop {
        /// The extent that bit 0 refers to.
        key: ExtentKey,
        /// A bitmap of [`DROP_EXTENTS`] extents.
        bits: [u32; 16],
    },
    /// Raises a branch's watermarks.
    Watermarks {
        /// The branch.
        branch: BranchId,
        /// The record slot of the branch.
        slot: u32,
        /// The new watermarks.
        watermarks: Watermarks,
    },
    /// Replaces a record slot.
    Slot {
        /// The slot's number.
        slot: u32,
        /// The slot's new content.
        content: Slot,
    },
}

impl Entry {
    /// Returns the number of payload blocks that the entry contributes to its batch.
    pub fn payload_blocks(&self) -> u32 {
        match self {
            Entry::Write { count, large: false, .. } => *count,
            Entry::Fetch { masks, .. } => masks.data.count_ones(),
            _ => 0,
        }
    }
}

/// Returns the unit with the given index.
fn unit(bytes: &[u8], at: usize) -> Option<&[u8]> {
    bytes.get(at * RECORD_BYTES..(at + 1) * RECORD_BYTES)
}

/// Decodes all units of a batch header.
///
/// Returns `None` if an entry is invalid. The header's checksum has already been verified, so that indicates
/// a different software version or a bug.
pub fn parse(units: &[u8]) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut at = 0;
    while let Some(bytes) = unit(units, at) {
        let raw = RawRecord::read(bytes)?;
        at += 1;
        entries.push(match raw.kind {
            KIND_WRITE | KIND_ZERO => write_or_zero(&raw)?,
            KIND_FETCH => Entry::Fetch {
                key: key_of(&raw),
                version: version_of(&raw),
                masks: FetchMasks::unpack(raw.reserved2.get())?,
                physical: raw.physical_extent.get().checked_sub(1),
                new: raw.flags & FLAG_NEW != 0,
                checksums: raw.checksums.map(|s| Checksum(s.get())),
            },
            KIND_DROP => Entry::Drop {
                key: ExtentKey { extent: raw.first.get(), ..key_of(&raw) },
                bits: raw.checksums.map(U32::get),
            },
            KIND_WATERMARKS => parse_watermarks(&raw)?,
            KIND_SLOT => {
                let content = Slot::decode(units.get(at * RECORD_BYTES..at * RECORD_BYTES + RECORD_SLOT)?)?;
                at += SLOT_UNITS - 1;
                Entry::Slot { slot: raw.physical_extent.get().checked_sub(1)?, content }
            }
            _ => return None,
        });
    }
    Some(entries)
}

fn parse_watermarks(raw: &RawRecord) -> Option<Entry> {
    let watermarks = Watermarks { committed: version_of(raw), durable: durable_of(raw) };
    let branch = BranchId(raw.branch.get());
    Some(Entry::Watermarks { branch, slot: raw.physical_extent.get().checked_sub(1)?, watermarks })
}

fn write_or_zero(raw: &RawRecord) -> Option<Entry> {
    let mut plain = *raw;
    plain.physical_extent = U32::ZERO;
    plain.flags = 0;
    let record = plain.to_record().ok()?;
    let key = key_of(raw);
    let (first, count, version) = (record.range.first, record.range.count, record.version);
    let physical = raw.physical_extent.get().checked_sub(1);
    Some(if raw.kind == KIND_ZERO {
        Entry::Zero { key, first, count, version, physical }
    } else {
        let (large, new) = (raw.flags & FLAG_LARGE != 0, raw.flags & FLAG_NEW != 0);
        let (first, checksums) = (first % BLOCKS_PER_EXTENT, record.checksums);
        Entry::Write { key, first, count, version, physical: physical?, large, new, checksums }
    })
}
