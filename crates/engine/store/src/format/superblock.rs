//! The superblock: the drive's identity and layout, the journal's tail, and the outcome of the last mount.
//!
//! There are two copies of up to 16 pages each. The valid copy with the higher [`Superblock::sequence`] is
//! current, and the next update overwrites the other copy.
//!
//! A *batch* is one write to the journal, and *batch numbers* count these writes independently of `sequence`.
//! *Table pages* describe the drive's data extents. *Record pages* describe its replicas and their *branches*
//! (lines of a volume's history). `docs/internals/disk-format.md` is the specification.

use super::crc_without;
use crate::event::Failure;
use crate::format::layout::{Layout, SUPERBLOCK_PAGES};
use arrayvec::ArrayVec;
use proto::limits::{BLOCK, SLICES_MAX};
use proto::message::DriveOwner;
use proto::{ClusterId, DriveId, MountId, NodeId, PageBuf, Payload};
use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 8] = *b"BLOCKDSB";
/// The version of the disk format. A drive with any other version is refused.
pub const VERSION: u16 = 7;
/// The incompatible feature bits that this code supports. Any other such bit prevents mounting. Unknown
/// *compatible* bits are preserved and ignored.
pub const KNOWN_INCOMPATIBLE: u64 = INCOMPATIBLE_SLICED;
/// The incompatible feature bit of a store that is one of several on its device.
pub const INCOMPATIBLE_SLICED: u64 = 1;
/// The read-only feature bits that this code supports. Any other such bit also prevents mounting, because
/// there is no read-only mount.
pub const KNOWN_READ_ONLY: u64 = 0;
/// Maximum length of the mount history.
pub const MOUNTS_MAX: usize = 32;
/// Capacity of [`Superblock::dropped`].
pub const DROPPED_MAX: usize = (COPY_PAGES - 1) * BLOCK / DROPPED_BYTES;
const DROPPED_BYTES: usize = 12;
const COPY_PAGES: usize = 16;
const _: () = assert!(COPY_PAGES as u64 == SUPERBLOCK_PAGES);
const CRC_AT: usize = 8;
const FLAG_CLEAN: u32 = 1;
const FLAG_TRUSTED: u32 = 2;
const FLAG_WRITE_THROUGH: u32 = 4;

/// Identifies a journal entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EntryId {
    /// The number of the entry's batch.
    pub seq: u64,
    /// The entry's index within the batch.
    pub index: u32,
}

/// The position of a store on a device that is divided into equal slices.
///
/// Slice `index` starts at `index` times [`Layout::pages`], and its id is [`DriveId::slice`] of the first one's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slice {
    /// The number of this slice, from 0.
    pub index: u8,
    /// The number of slices on the device, from 2 to [`SLICES_MAX`].
    pub count: u8,
}

/// A verified, decoded superblock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// Compatible feature bits, preserved as they were read.
    pub compatible: u64,
    /// Counts the updates of the superblock, and so identifies the newer copy. It is not a batch number.
    pub sequence: u64,
    /// The cluster that owns the drive.
    pub cluster: ClusterId,
    /// The node that owns the drive.
    pub node: NodeId,
    /// The drive's id.
    pub drive: DriveId,
    /// Set if the store is a slice of its device. All other fields then describe only this slice.
    pub slice: Option<Slice>,
    /// True if the drive was shut down cleanly, with everything flushed.
    pub clean: bool,
    /// True if metad confirmed this mount, or an earlier mount in the same boot. Only a trusted drive serves.
    pub trusted: bool,
    /// True if the drive had no volatile cache when it was mounted.
    pub write_through: bool,
    /// The kernel's boot id at the last mount, or zero if the drive was never mounted.
    pub boot_id: [u8; 16],
    /// The number of mounts. Journal headers carry it, so that leftovers of earlier mounts can be recognized.
    pub mount_count: u64,
    /// The journal position where replay starts, in pages since the format.
    pub tail: u64,
    /// The number of the batch at the tail.
    pub tail_seq: u64,
    /// The checksum of the header before the tail.
    pub tail_prev: u32,
    /// The chunk of the journal index where replay starts. The index holds compact copies of batch headers,
    /// and is written in chunks of a few pages. These are unrelated to the chunks of a volume.
    pub tail_chunk: u64,
    /// The number of the first batch that the last mount did not find. Each header holds the checksum of its
    /// predecessor, and that chain ended here. From this batch on, only headers with at least this
    /// `mount_count` are valid, so a leftover from before the crash cannot extend the chain.
    pub chain_end: u64,
    /// All batches up to this number were flushed when the superblock was written.
    pub flushed: u64,
    /// The number of the first batch after the most recent possible loss of acknowledged but unflushed
    /// writes, as in a power failure. It is 0 if there has been none.
    ///
    /// Each branch records the batch in which it was created or last reconciled with its other replicas. If
    /// that number is lower, the branch is *in doubt*: this drive may lack some of its acknowledged writes.
    pub doubt_at: u64,
    /// The number of the first batch after the most recent unclean mount, or 0 if there has been none. A
    /// branch that was created or last compared with its other replicas in an earlier batch is *uncompared*.
    pub unclean_at: u64,
    /// The last mount that metad confirmed.
    pub confirmed: MountId,
    /// The total number of flushed writes of table and record pages when the superblock was written. A mount
    /// that finds fewer has lost the newest copy of a page.
    pub page_writes: u64,
    /// When the superblock was written, record pages from this number on had never been written and no
    /// flushed entry affected them. A mount can skip them.
    pub record_end: u32,
    /// The same bound for table pages.
    pub table_end: u32,
    /// The physical extent at which the scrub resumes.
    pub scrub_position: u32,
    /// The positions of the zones.
    pub layout: Layout,
    /// The mount history, oldest first. metad uses it to detect a drive that was restored from an image or
    /// copied.
    pub mounts: ArrayVec<MountId, MOUNTS_MAX>,
    /// Entries of large writes whose data did not survive a crash. (A large write covers a whole extent, and
    /// its data bypasses the journal.) Every later replay must skip them. An entry is removed from this list
    /// when the journal's tail passes its batch.
    pub dropped: Vec<EntryId>,
}

/// The first page of a copy as it is stored. [`Superblock`] and [`Layout`] describe the fields.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Raw {
    magic: [u8; 8],
    crc: U32,
    version: U16,
    /// The length of this copy in pages.
    pages: U16,
    compatible: U64,
    read_only: U64,
    incompatible: U64,
    sequence: U64,
    cluster: U128,
    node: U32,
    flags: U32,
    drive: U64,
    boot: [u8; 16],
    mount_count: U64,
    tail: U64,
    tail_seq: U64,
    tail_prev: U32,
    batch_pages: U32,
    chain_end: U64,
    flushed: U64,
    doubt_at: U64,
    confirmed: U64,
    /// Reserved for the id of an encryption key. Written as 0, which means unencrypted, and not checked on
    /// reading.
    key: U32,
    extents: U32,
    drive_pages: U64,
    journal_start: U64,
    journal_pages: U64,
    index_start: U64,
    index_pages: U64,
    chunk_pages: U32,
    scrub_position: U32,
    tail_chunk: U64,
    records_start: U64,
    record_pages: U64,
    table_start: U64,
    table_pages: U64,
    data_start: U64,
    mounts_len: U32,
    /// The number of dropped entries. The list itself starts on the second page.
    dropped: U32,
    mounts: [U64; MOUNTS_MAX],
    page_writes: U64,
    record_end: U32,
    table_end: U32,
    unclean_at: U64,
    slice_index: u8,
    slice_count: u8,
}
const _: () = assert!(size_of::<Raw>() <= BLOCK);

impl Superblock {
    /// Encodes one copy, using only as many pages as the list of dropped entries needs.
    ///
    /// # Panics
    ///
    /// Panics if there are more than [`DROPPED_MAX`] dropped entries.
    pub fn encode(&self) -> Payload {
        assert!(self.dropped.len() <= DROPPED_MAX, "too many dropped entries for the superblock");
        let pages = 1 + (self.dropped.len() * DROPPED_BYTES).div_ceil(BLOCK);
        let mut raw = Raw::from_superblock(self);
        raw.pages = U16::new(u16::try_from(pages).expect("at most 16"));
        let mut out = PageBuf::zeroed(pages);
        let bytes = out.bytes_mut();
        bytes[..size_of::<Raw>()].copy_from_slice(raw.as_bytes());
        for (at, entry) in bytes[BLOCK..].chunks_exact_mut(DROPPED_BYTES).zip(&self.dropped) {
            at[..8].copy_from_slice(&entry.seq.to_le_bytes());
            at[8..].copy_from_slice(&entry.index.to_le_bytes());
        }
        let crc = crc_without(bytes, CRC_AT);
        bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        out.freeze()
    }

    /// Decodes one copy. Returns `Some(Err(_))` if it is intact but has an unsupported version or feature.
    ///
    /// Returns `None` if the magic number, length or checksum is wrong, and also if the checksum is right but
    /// the layout or a list's length is impossible. [`newest`] uses the other copy in both cases.
    pub fn decode(bytes: &[u8]) -> Option<Result<Superblock, Failure>> {
        let (raw, _) = Raw::read_from_prefix(bytes).ok()?;
        let pages = usize::from(raw.pages.get());
        if raw.magic != MAGIC || !(1..=COPY_PAGES).contains(&pages) {
            return None;
        }
        let bytes = bytes.get(..pages * BLOCK)?;
        if crc_without(bytes, CRC_AT) != raw.crc.get() {
            return None;
        }
        let unknown = raw.incompatible.get() & !KNOWN_INCOMPATIBLE | raw.read_only.get() & !KNOWN_READ_ONLY;
        if raw.version.get() != VERSION {
            return Some(Err(Failure::UnsupportedVersion(raw.version.get())));
        }
        if unknown != 0 {
            return Some(Err(Failure::UnknownFeatures(unknown)));
        }
        let superblock = raw.superblock(bytes)?;
        superblock.layout.is_valid().then_some(Ok(superblock))
    }

    /// Checks that this node may mount the drive, which now has `size` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the drive belongs to another cluster or node, or has shrunk since it was formatted.
    pub fn check_owner(&self, cluster: ClusterId, node: NodeId, size: u64) -> Result<(), Failure> {
        if (self.cluster, self.node) != (cluster, node) {
            return Err(Failure::Foreign(DriveOwner { cluster: self.cluster, node: self.node }));
        }
        let formatted = self.layout.pages * BLOCK as u64;
        if size < formatted { Err(Failure::Shrunk { formatted, current: size }) } else { Ok(()) }
    }

    /// Returns the number of slices on the device, which is 1 for an ordinary drive.
    pub fn slice_count(&self) -> u8 {
        self.slice.map_or(1, |slice| slice.count)
    }

    /// Returns the bytes that all slices of the device occupy.
    pub fn device_bytes(&self) -> u64 {
        self.layout.pages.saturating_mul(BLOCK as u64 * u64::from(self.slice_count()))
    }

    /// Returns whether this is slice `index` of the drive to which the slice `sibling` belongs.
    pub fn is_slice_of(&self, sibling: &Superblock, index: u8) -> bool {
        self.slice == Some(Slice { index, count: sibling.slice_count() })
            && self.drive == sibling.drive.whole(|_| true).slice(index)
            && (self.cluster, self.node, self.layout) == (sibling.cluster, sibling.node, sibling.layout)
    }

    /// Appends a mount to the history. A full history drops its oldest entry, but never the mount that metad
    /// confirmed last.
    pub fn add_mount(&mut self, mount: MountId) {
        if self.mounts.is_full() {
            let oldest = self.mounts.iter().position(|o| *o != self.confirmed).unwrap_or(0);
            self.mounts.remove(oldest);
        }
        self.mounts.push(mount);
    }
}

impl Raw {
    fn from_superblock(superblock: &Superblock) -> Raw {
        let layout = &superblock.layout;
        let mut mounts = [U64::ZERO; MOUNTS_MAX];
        for (raw, o) in mounts.iter_mut().zip(&superblock.mounts) {
            *raw = o.0.into();
        }
        Raw {
            magic: MAGIC,
            version: VERSION.into(),
            compatible: superblock.compatible.into(),
            incompatible: superblock.slice.map_or(0, |_| INCOMPATIBLE_SLICED).into(),
            slice_index: superblock.slice.map_or(0, |slice| slice.index),
            slice_count: superblock.slice.map_or(0, |slice| slice.count),
            sequence: superblock.sequence.into(),
            cluster: superblock.cluster.0.into(),
            node: superblock.node.0.into(),
            flags: U32::new(
                (u32::from(superblock.clean) * FLAG_CLEAN)
                    | (u32::from(superblock.trusted) * FLAG_TRUSTED)
                    | (u32::from(superblock.write_through) * FLAG_WRITE_THROUGH),
            ),
            drive: superblock.drive.0.into(),
            boot: superblock.boot_id,
            mount_count: superblock.mount_count.into(),
            tail: superblock.tail.into(),
            tail_seq: superblock.tail_seq.into(),
            tail_prev: superblock.tail_prev.into(),
            batch_pages: layout.batch_pages.into(),
            chain_end: superblock.chain_end.into(),
            flushed: superblock.flushed.into(),
            doubt_at: superblock.doubt_at.into(),
            unclean_at: superblock.unclean_at.into(),
            confirmed: superblock.confirmed.0.into(),
            extents: layout.extents.into(),
            drive_pages: layout.pages.into(),
            journal_start: layout.journal_start.into(),
            journal_pages: layout.journal_pages.into(),
            index_start: layout.index_start.into(),
            index_pages: layout.index_pages.into(),
            chunk_pages: layout.chunk_pages.into(),
            scrub_position: superblock.scrub_position.into(),
            tail_chunk: superblock.tail_chunk.into(),
            records_start: layout.records_start.into(),
            record_pages: layout.record_pages.into(),
            table_start: layout.table_start.into(),
            table_pages: layout.table_pages.into(),
            data_start: layout.data_start.into(),
            mounts_len: U32::new(u32::try_from(superblock.mounts.len()).expect("at most 32")),
            dropped: U32::new(u32::try_from(superblock.dropped.len()).expect("at most DROPPED_MAX")),
            mounts,
            page_writes: superblock.page_writes.into(),
            record_end: superblock.record_end.into(),
            table_end: superblock.table_end.into(),
            ..Raw::new_zeroed()
        }
    }

    fn superblock(&self, bytes: &[u8]) -> Option<Superblock> {
        let mounts = self.mounts.get(..self.mounts_len.get() as usize)?;
        let dropped = self.dropped.get() as usize;
        let list = bytes[BLOCK..].get(..dropped.checked_mul(DROPPED_BYTES)?)?;
        let slice = Slice { index: self.slice_index, count: self.slice_count };
        let slice = (self.incompatible.get() & INCOMPATIBLE_SLICED != 0).then_some(slice);
        if slice.is_some_and(|Slice { index, count }| index >= count || !(2..=SLICES_MAX).contains(&count)) {
            return None;
        }
        Some(Superblock {
            slice,
            compatible: self.compatible.get(),
            sequence: self.sequence.get(),
            cluster: ClusterId(self.cluster.get()),
            node: NodeId(self.node.get()),
            drive: DriveId(self.drive.get()),
            clean: self.flags.get() & FLAG_CLEAN != 0,
            trusted: self.flags.get() & FLAG_TRUSTED != 0,
            write_through: self.flags.get() & FLAG_WRITE_THROUGH != 0,
            boot_id: self.boot,
            mount_count: self.mount_count.get(),
            tail: self.tail.get(),
            tail_seq: self.tail_seq.get(),
            tail_prev: self.tail_prev.get(),
            tail_chunk: self.tail_chunk.get(),
            chain_end: self.chain_end.get(),
            flushed: self.flushed.get(),
            doubt_at: self.doubt_at.get(),
            unclean_at: self.unclean_at.get(),
            confirmed: MountId(self.confirmed.get()),
            page_writes: self.page_writes.get(),
            record_end: self.record_end.get(),
            table_end: self.table_end.get(),
            scrub_position: self.scrub_position.get(),
            layout: Layout {
                pages: self.drive_pages.get(),
                journal_start: self.journal_start.get(),
                journal_pages: self.journal_pages.get(),
                batch_pages: self.batch_pages.get(),
                index_start: self.index_start.get(),
                index_pages: self.index_pages.get(),
                chunk_pages: self.chunk_pages.get(),
                records_start: self.records_start.get(),
                record_pages: self.record_pages.get(),
                table_start: self.table_start.get(),
                table_pages: self.table_pages.get(),
                data_start: self.data_start.get(),
                extents: self.extents.get(),
            },
            mounts: mounts.iter().map(|o| MountId(o.get())).collect(),
            dropped: list
                .chunks_exact(DROPPED_BYTES)
                .map(|entry| EntryId {
                    seq: u64::from_le_bytes(entry[..8].try_into().expect("8 bytes")),
                    index: u32::from_le_bytes(entry[8..].try_into().expect("4 bytes")),
                })
                .collect(),
        })
    }
}

/// Selects the current superblock from the two copies, and returns the number of its copy (0 or 1) with it.
///
/// # Errors
///
/// Fails if neither copy is valid, or if either has an unsupported version or feature.
pub fn newest(copies: [&[u8]; 2]) -> Result<(u8, Superblock), Failure> {
    let mut best: Option<(u8, Result<Superblock, Failure>)> = None;
    for (slot, bytes) in (0u8..).zip(copies) {
        let Some(found) = Superblock::decode(bytes) else { continue };
        let newer = match (&found, &best) {
            (Ok(superblock), Some((_, Ok(b)))) => superblock.sequence > b.sequence,
            // An intact copy with an unsupported version (older or newer) or feature may be the current one,
            // so the other copy must not be used in its place.
            (Ok(_), Some((_, Err(_)))) => false,
            _ => true,
        };
        if newer {
            best = Some((slot, found));
        }
    }
    let (slot, found) = best.ok_or(Failure::NoSuperblock)?;
    Ok((slot, found?))
}
