//! The superblock: the drive's identity and layout, the last checkpoint, and the outcome of the last mount.
//!
//! There are two copies of one page each. An update writes and flushes one after the other, so that either
//! suffices. If they differ after a crash, the valid copy with the higher [`Superblock::sequence`] is
//! current.
//!
//! A mount reads the superblock first. It locates the *table log*, which has the metadata as of the last
//! checkpoint, and the *tail* of the journal, where the later changes begin. A *branch* is the history of one
//! volume.
//!
//! A *batch* is a journal header with its data, and *batch numbers* count them independently of `sequence`.
//! `docs/internals/disk-format.md` is the specification.

use super::crc_without;
use crate::event::Failure;
use crate::format::layout::{Layout, LogArea, REGIONS_MAX, Region, SUPERBLOCK_PAGES};
use crate::format::log::LogPoint;
use arrayvec::ArrayVec;
use proto::limits::{BLOCK, SLICES_MAX};
use proto::message::DriveOwner;
use proto::{ClusterId, DriveId, MountId, NodeId, PageBuf, Payload};
use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 8] = *b"BLOCKDSB";
/// The version of the disk format. A drive with any other version is refused.
pub const VERSION: u16 = 10;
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
const COPY_PAGES: usize = 16;
const _: () = assert!(COPY_PAGES as u64 == SUPERBLOCK_PAGES);
const CRC_AT: usize = 8;
const FLAG_CLEAN: u32 = 1;
const FLAG_TRUSTED: u32 = 2;
const FLAG_WRITE_THROUGH: u32 = 4;

/// The position of a store on a device that is divided into equal slices.
///
/// Slice `index` starts at `index` times [`Layout::pages`], and its id is [`DriveId::slice`] of the first
/// one's.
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
    /// The first page of the table log.
    pub log_tail: LogPoint,
    /// The end of the table log. Its records give the state before the batch at the journal's tail.
    pub log_end: LogPoint,
    /// The rows of checksums in log pages before this position are also in the checksum pages.
    pub rows_from: u64,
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
    /// The physical extents from this one on have never been used, and need no discard.
    pub high_water: u32,
    /// The layer at which the scrub resumes.
    pub scrub_position: u32,
    /// The positions of the zones.
    pub layout: Layout,
    /// The mount history, oldest first. metad uses it to detect a drive that was restored from an image or
    /// copied.
    pub mounts: ArrayVec<MountId, MOUNTS_MAX>,
}

/// A copy as it is stored. [`Superblock`] and [`Layout`] describe the fields.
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
    slots: U32,
    doubt_at: U64,
    unclean_at: U64,
    confirmed: U64,
    drive_pages: U64,
    journal_start: U64,
    journal_pages: U64,
    log_tail: RawPoint,
    log_end: RawPoint,
    rows_from: U64,
    high_water: U32,
    scrub_position: U32,
    slice_index: u8,
    slice_count: u8,
    mounts_len: u8,
    regions_len: u8,
    log_len: u8,
    reserved: [u8; 11],
    mounts: [U64; MOUNTS_MAX],
    regions: [RawRegion; REGIONS_MAX],
    log: [RawArea; REGIONS_MAX],
}

const _: () = assert!(size_of::<Raw>() <= BLOCK);

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawPoint {
    position: U64,
    index: U32,
    prev: U32,
    sweep: U64,
}

/// A page number in 48 bits, so that all regions fit into one page.
type U48 = [u8; 6];

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawRegion {
    /// The start, the end, both copies of the checksums, and the data.
    positions: [U48; 5],
    extents: U32,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawArea {
    starts: [U48; 2],
    pages: U32,
}

fn narrow(page: u64) -> U48 {
    std::array::from_fn(|index| page.to_le_bytes()[index])
}

fn widen(page: U48) -> u64 {
    page.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

impl From<LogPoint> for RawPoint {
    fn from(LogPoint { position, index, prev, sweep }: LogPoint) -> RawPoint {
        RawPoint { position: position.into(), index: index.into(), prev: prev.into(), sweep: sweep.into() }
    }
}

impl From<RawPoint> for LogPoint {
    fn from(RawPoint { position, index, prev, sweep }: RawPoint) -> LogPoint {
        LogPoint { position: position.get(), index: index.get(), prev: prev.get(), sweep: sweep.get() }
    }
}

impl Superblock {
    /// Encodes one copy.
    pub fn encode(&self) -> Payload {
        let mut out = PageBuf::zeroed(1);
        let bytes = out.bytes_mut();
        bytes[..size_of::<Raw>()].copy_from_slice(Raw::from_superblock(self).as_bytes());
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
        raw.superblock().filter(Superblock::is_valid).map(Ok)
    }

    /// Returns true if the positions lie within their zones, and the counters are far from overflowing.
    fn is_valid(&self) -> bool {
        let Superblock { layout, log_tail, log_end, .. } = self;
        let counters = [self.sequence, self.mount_count, self.tail, self.tail_seq, log_end.position];
        layout.is_valid()
            && log_tail.index.max(log_end.index) < layout.log_pages()
            && log_end
                .position
                .checked_sub(log_tail.position)
                .is_some_and(|pages| pages < layout.log_pages().into())
            && self.tail_seq > 0
            && counters.iter().all(|counter| *counter < 1 << 62)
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
        let formatted = self.layout.end();
        if size < formatted { Err(Failure::Shrunk { formatted, current: size }) } else { Ok(()) }
    }

    /// Returns the number of slices on the device, which is 1 for an ordinary drive.
    pub fn slice_count(&self) -> u8 {
        self.slice.map_or(1, |slice| slice.count)
    }

    /// Returns the bytes that all slices of the device occupied when it was formatted.
    pub fn device_bytes(&self) -> u64 {
        self.layout.pages.saturating_mul(BLOCK as u64 * u64::from(self.slice_count()))
    }

    /// Returns whether this is slice `index` of the drive to which the slice `sibling` belongs.
    pub fn is_slice_of(&self, sibling: &Superblock, index: u8) -> bool {
        self.slice == Some(Slice { index, count: sibling.slice_count() })
            && self.drive == sibling.drive.whole(|_| true).slice(index)
            && (self.cluster, self.node, self.layout.pages)
                == (sibling.cluster, sibling.node, sibling.layout.pages)
    }

    /// Appends a mount to the history. A full history drops its oldest entry, but never the mount that metad
    /// confirmed last.
    pub fn add_mount(&mut self, mount: MountId) {
        if self.mounts.is_full() {
            let oldest = self.mounts.iter().position(|known| *known != self.confirmed).unwrap_or(0);
            self.mounts.remove(oldest);
        }
        self.mounts.push(mount);
    }
}

impl Raw {
    fn from_superblock(superblock: &Superblock) -> Raw {
        let layout = &superblock.layout;
        let mut mounts = [U64::ZERO; MOUNTS_MAX];
        for (raw, mount) in mounts.iter_mut().zip(&superblock.mounts) {
            *raw = mount.0.into();
        }

        let count = |length: usize| u8::try_from(length).expect("the lists are short");
        let mut raw = Raw {
            magic: MAGIC,
            pages: 1.into(),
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
            slots: layout.slots.into(),
            drive_pages: layout.pages.into(),
            journal_start: layout.journal_start.into(),
            journal_pages: layout.journal_pages.into(),
            confirmed: superblock.confirmed.0.into(),
            doubt_at: superblock.doubt_at.into(),
            unclean_at: superblock.unclean_at.into(),
            log_tail: superblock.log_tail.into(),
            log_end: superblock.log_end.into(),
            rows_from: superblock.rows_from.into(),
            high_water: superblock.high_water.into(),
            scrub_position: superblock.scrub_position.into(),
            mounts_len: count(superblock.mounts.len()),
            regions_len: count(layout.regions.len()),
            log_len: count(layout.log.len()),
            mounts,
            ..Raw::new_zeroed()
        };

        for (to, region) in raw.regions.iter_mut().zip(&layout.regions) {
            let positions =
                [region.start, region.end, region.checksums[0], region.checksums[1], region.data_start];
            *to = RawRegion { positions: positions.map(narrow), extents: region.extents.into() };
        }
        for (to, area) in raw.log.iter_mut().zip(&layout.log) {
            *to = RawArea { starts: area.starts.map(narrow), pages: area.pages.into() };
        }
        raw
    }

    fn layout(&self) -> Option<Layout> {
        let region = |raw: &RawRegion| {
            let [start, end, first, second, data_start] = raw.positions.map(widen);
            Region { start, end, checksums: [first, second], data_start, extents: raw.extents.get() }
        };
        let area = |raw: &RawArea| LogArea { starts: raw.starts.map(widen), pages: raw.pages.get() };
        let regions = Vec::from_iter(self.regions.get(..self.regions_len.into())?.iter().map(region));
        Some(Layout {
            pages: self.drive_pages.get(),
            journal_start: self.journal_start.get(),
            journal_pages: self.journal_pages.get(),
            slots: self.slots.get(),
            extents: regions.iter().try_fold(0u32, |sum, region| sum.checked_add(region.extents))?,
            regions,
            log: self.log.get(..self.log_len.into())?.iter().map(area).collect(),
        })
    }

    fn superblock(&self) -> Option<Superblock> {
        let mounts = self.mounts.get(..self.mounts_len.into())?;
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
            log_tail: self.log_tail.into(),
            log_end: self.log_end.into(),
            rows_from: self.rows_from.get(),
            doubt_at: self.doubt_at.get(),
            unclean_at: self.unclean_at.get(),
            confirmed: MountId(self.confirmed.get()),
            high_water: self.high_water.get(),
            scrub_position: self.scrub_position.get(),
            layout: self.layout()?,
            mounts: mounts.iter().map(|mount| MountId(mount.get())).collect(),
        })
    }
}

/// Selects the current superblock from the two copies, and returns the number of its copy (0 or 1) with it.
///
/// # Errors
///
/// Fails if neither copy is valid, or if either has an unsupported version or feature.
pub fn newest(copies: [&[u8]; 2]) -> Result<(u8, Superblock), Failure> {
    match copies.map(Superblock::decode) {
        // An intact copy with an unsupported version (older or newer) or feature may be the current one, so
        // the other copy must not be used in its place.
        [_, Some(Err(failure))] | [Some(Err(failure)), _] => Err(failure),
        [Some(Ok(first)), Some(Ok(second))] if second.sequence > first.sequence => Ok((1, second)),
        [Some(Ok(first)), _] => Ok((0, first)),
        [None, Some(Ok(second))] => Ok((1, second)),
        [None, None] => Err(Failure::NoSuperblock),
    }
}
