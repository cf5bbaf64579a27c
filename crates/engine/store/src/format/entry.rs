//! Builds and decodes journal *entries*, each of which describes one change. A batch header contains them,
//! and a mount replays them.
//!
//! Most entries change a *layer*: the blocks that one *generation* (a volume's writes between two snapshots)
//! has in one 64 KiB extent of a replica. They name it by an [`ExtentKey`], and never by its place on the
//! drive, because background work moves layers without an entry. The exception is a *large write* of a whole
//! extent, which names the physical extent that is its new *home*. A layer without a home is *sparse*.
//!
//! An entry consists of one or four 128-byte *units*. Its first unit has the layout of a write record on the
//! wire ([`RawRecord`]), so writes and discards are journaled almost as they arrive. The other kinds of entry
//! exist only in the journal and reuse the record's fields.

use super::layout::Layout;
use super::slot::{RECORD_SLOT, Slot};
use super::states::{blocks_in, mask_of};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::record::{Checksum, KIND_JOURNAL, KIND_WRITE, KIND_ZERO, RECORD_BYTES, RawRecord};
use proto::{BlockRange, BranchId, ChunkIndex, Epoch, Generation, Incarnation, Version, Watermarks};
use zerocopy::FromZeros;
use zerocopy::little_endian::U32;

/// Entry kind: sets some blocks of one extent. Written by a resync fetch, a copying merge, or a session
/// that marks blocks as lost.
pub const KIND_FETCH: u8 = KIND_JOURNAL;
/// Entry kind: frees layers that hold no data or that no view references.
pub const KIND_DROP: u8 = KIND_JOURNAL + 1;
/// Entry kind: stores a branch's watermarks.
pub const KIND_WATERMARKS: u8 = KIND_JOURNAL + 2;
/// Entry kind: replaces the content of a record slot.
pub const KIND_SLOT: u8 = KIND_JOURNAL + 3;
/// Entry kind: moves the blocks of some layers into those of a newer generation, and frees the older layers.
pub const KIND_MERGE: u8 = KIND_JOURNAL + 4;
/// Entry flag: a large write. Its data is written to a new home at the same time as its batch.
pub const FLAG_LARGE: u8 = 1;
/// Entry flag: the entry creates a sparse layer if its generation has no layer in the extent.
pub const FLAG_LAYER: u8 = 2;
/// Units in a slot entry: the head, followed by the slot's bytes.
pub const SLOT_UNITS: usize = 1 + RECORD_SLOT / RECORD_BYTES;
/// Width of the range of extents that one drop entry can free.
pub const DROP_EXTENTS: u32 = 512;

/// Identifies a layer: one logical extent of one replica in one generation.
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
        let part = |index: u32| u16::try_from(bits >> (16 * index) & 0xffff).expect("16 bits");
        FetchMasks { data: part(0), zero: part(1), absent: part(2), bad: part(3) }
    }

    fn pack(self) -> u64 {
        let part = |mask: u16, index: u32| u64::from(mask) << (16 * index);
        part(self.data, 0) | part(self.zero, 1) | part(self.absent, 2) | part(self.bad, 3)
    }

    fn unpack(bits: u64) -> Option<FetchMasks> {
        let masks = FetchMasks::split(bits);
        let blocks =
            [masks.data, masks.zero, masks.absent, masks.bad].map(u16::count_ones).iter().sum::<u32>();
        // Reject overlapping masks.
        (blocks == masks.all().count_ones()).then_some(masks)
    }

    /// Returns true if the entry sets all 16 blocks. The layer then takes the entry's version. Otherwise it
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
    raw.checksums = checksums.map(|checksum| U32::new(checksum.0));
    raw
}

/// Builds the entry that marks the blocks of `mask` as lost. It is a fetch of placeholders.
pub fn mark_lost(key: &ExtentKey, version: Version, mask: u16) -> RawRecord {
    let checksum = |block| if mask >> block & 1 == 1 { Checksum::LOST } else { Checksum(0) };
    fetch(key, version, FetchMasks { bad: mask, ..FetchMasks::default() }, &std::array::from_fn(checksum))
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

/// Builds an entry that merges generation `source` into `key.generation`. It selects extents like
/// [`drop_extents`].
pub fn merge(key: &ExtentKey, source: Generation, bits: &[u32; 16]) -> RawRecord {
    RawRecord { kind: KIND_MERGE, epoch: source.0.into(), ..drop_extents(key, bits) }
}

/// Builds an entry that stores the watermarks of the branch in record slot `slot`.
pub fn watermarks(branch: BranchId, slot: u32, watermarks: Watermarks) -> RawRecord {
    let mut raw = head(KIND_WATERMARKS, branch, ChunkIndex(0), Incarnation(0));
    raw.physical_extent = U32::new(slot + 1);
    raw.epoch = watermarks.committed.epoch.0.into();
    raw.seq = watermarks.committed.seq.into();

    // The record has fields for only one version, so the second one takes the place of the first checksums.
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

/// Returns the key of the layer that contains the entry's first block.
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

/// Returns the logical extents that a drop or merge entry selects.
pub fn selected_extents(raw: &RawRecord) -> impl Iterator<Item = u32> {
    (0..DROP_EXTENTS)
        .filter(|offset| raw.checksums[(offset / 32) as usize].get() >> (offset % 32) & 1 == 1)
        .map(|offset| raw.first.get() + offset)
}

/// Returns the number of blocks that an entry stores in the pages of its batch.
pub fn payload_blocks(raw: &RawRecord) -> usize {
    payload_checksums(raw).count()
}

/// Returns the index within the extent and the checksum of each of those blocks, in the order of their pages.
pub fn payload_checksums(raw: &RawRecord) -> impl Iterator<Item = (u32, u32)> {
    let mask = match raw.kind {
        KIND_WRITE if raw.flags & FLAG_LARGE == 0 => mask_of(key_of(raw).extent, range_of(raw)),
        KIND_FETCH => FetchMasks::of(raw).data,
        _ => 0,
    };
    blocks_in(mask)
        .map(|block| (block, raw.checksums[(block - raw.first.get() % BLOCKS_PER_EXTENT) as usize].get()))
}

/// Returns the mask of the blocks for which an entry stores a checksum but no page.
pub fn placeholders(raw: &RawRecord) -> u16 {
    if raw.kind == KIND_FETCH { FetchMasks::of(raw).bad } else { 0 }
}

/// Returns the blocks of the chunk that a write, zero or fetch entry covers.
pub fn range_of(raw: &RawRecord) -> BlockRange {
    BlockRange { first: raw.first.get(), count: raw.count.get() }
}

/// Returns the physical extent of a large write, or the slot of a slot or watermarks entry.
pub fn target_of(raw: &RawRecord) -> u32 {
    raw.physical_extent.get().wrapping_sub(1)
}

/// Returns the generation whose layers a merge entry dissolves.
pub fn source_of(raw: &RawRecord) -> Generation {
    Generation(raw.epoch.get())
}

/// A valid journal entry.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The first unit.
    pub raw: RawRecord,
    /// The new content, for a slot entry.
    pub slot: Option<Box<Slot>>,
}

/// Decodes all units of a batch header.
///
/// Returns `None` if an entry is invalid. The header's checksum has already been verified, so that indicates
/// a different software version or a bug.
pub fn parse(mut units: &[u8], layout: &Layout) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    while let Some(unit) = units.split_off(..RECORD_BYTES) {
        let raw = RawRecord::read(unit).filter(|raw| is_valid(raw, layout))?;
        let slot = if raw.kind == KIND_SLOT {
            Some(Box::new(Slot::decode(units.split_off(..RECORD_SLOT)?)?))
        } else {
            None
        };
        entries.push(Entry { raw, slot });
    }
    Some(entries)
}

/// Returns true if the kind and flags are known, and the fields lie within a chunk and within the drive.
fn is_valid(raw: &RawRecord, layout: &Layout) -> bool {
    let range = range_of(raw);
    let key = key_of(raw);

    // The largest chunk has 2^20 blocks.
    let in_chunk = range.count > 0
        && u64::from(range.first) + u64::from(range.count) <= 1 << 20
        && key.generation >= Generation::FIRST;
    let in_extent = in_chunk && range.in_one_extent();
    let is_whole = in_extent && range.count == BLOCKS_PER_EXTENT;

    match (raw.kind, raw.flags) {
        (KIND_WRITE, FLAG_LARGE) => is_whole && target_of(raw) < layout.extents,
        (KIND_WRITE | KIND_ZERO, FLAG_LAYER) => in_extent,
        (KIND_FETCH, FLAG_LAYER) => is_whole && FetchMasks::unpack(raw.reserved2.get()).is_some(),
        (KIND_FETCH, 0) => is_whole && FetchMasks::of(raw).data == 0,
        (KIND_ZERO | KIND_DROP, 0) => in_chunk,
        (KIND_MERGE, 0) => in_chunk && source_of(raw) < key.generation,
        (KIND_WATERMARKS | KIND_SLOT, 0) => target_of(raw) < layout.slots,
        _ => false,
    }
}
