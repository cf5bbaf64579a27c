//! The pages and records of the *table log*, which stores a drive's metadata as of the last checkpoint.
//! Checkpoints append to it, and a mount reads it from its *tail* to its end.
//!
//! A record describes a *slot* (a branch, a replica or one of their bitmaps) or a *layer*: the blocks that
//! one generation has in one 64 KiB extent. A layer's data is in its *home*, which is plain or *packed*
//! (compressed), except for *loose* blocks in single pages. A *sparse* layer has no home. A home's *row* is
//! its 16 checksums, and the *digest* is a hash of that row. The *sweep* repeats all current records in a
//! cycle, so that the tail can pass the old pages.
//!
//! A record is the complete state of one layer or slot, and replaces all earlier records of it. Each page
//! names the location of its successor and the checksum of its predecessor, and is stored twice. Numbers in
//! records are postcard's variable-length integers, except for checksums and digests.

use super::checksums::Row;
use super::crc_without;
use super::layout::{FIRST_PACKED, FIRST_SPARSE, Layout, Page, Pages};
use super::packing::{Lengths, Packing};
use super::slot::{RECORD_SLOT, Slot};
use super::states::{States, blocks_in};
use proto::limits::BLOCK;
use proto::{DriveId, Epoch, Generation, PageBuf, Payload, Version};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

const MAGIC: [u8; 8] = *b"BLOCKDTL";
const CRC_AT: usize = 8;
/// The bytes of a page that can hold records.
pub const BODY_BYTES: usize = BLOCK - size_of::<RawHeader>();
/// The distance that the sweep covers in one lap. Slot `n` has position `n`, and layer `n` has
/// [`SWEEP_LAYERS`] `+ n`.
pub const SWEEP_LAP: u64 = 1 << 33;
/// The sweep's position of the first layer.
pub const SWEEP_LAYERS: u64 = 1 << 32;
/// The most pages per read (256 KiB).
const READ_PAGES: u32 = 64;

const KIND_SLOT: u8 = 1;
const KIND_FREED: u8 = 2;
const KIND_LAYER: u8 = 3;
const KIND_LAYER_WITH_ROW: u8 = 4;

/// A block that is not stored in its layer's home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LooseBlock {
    /// The index of the block within its logical extent.
    pub block: u32,
    /// The checksum of its data.
    pub checksum: u32,
    /// Its location, or `None` if a resync source had lost the data.
    pub page: Option<Page>,
}

/// The blocks that one generation has in one logical extent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LayerRecord {
    /// The record slot of the replica.
    pub slot: u32,
    /// The index of the logical extent within the chunk.
    pub extent: u16,
    /// The generation.
    pub generation: Generation,
    /// The version of the newest write.
    pub version: Version,
    /// The state of each block.
    pub states: States,
    /// The digest of the home's row of checksums. It is 0 for a sparse layer.
    pub digest: u64,
    /// That row, if the checksum pages did not have it yet.
    pub row: Option<Row>,
    /// The frames and pages of a packed home.
    pub packing: Option<Box<Packing>>,
    /// The data blocks that are not in the home, in ascending order.
    pub loose: Vec<LooseBlock>,
}

/// A record of the table log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogRecord {
    /// The content of the slot with this number.
    Slot(u32, Slot),
    /// The layer with this number, or `None` if it was freed.
    Layer(u32, Option<LayerRecord>),
}

fn put(out: &mut Vec<u8>, value: impl serde::Serialize) {
    postcard::to_extend(&value, out).expect("a vector accepts all bytes");
}

fn take<'a, T: serde::Deserialize<'a>>(bytes: &mut &'a [u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    *bytes = rest;
    Some(value)
}

impl LogRecord {
    /// Appends the record of a slot that is already encoded as `image`.
    pub(crate) fn encode_slot(number: u32, image: &[u8], out: &mut Vec<u8>) {
        let length = image.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        put(out, (KIND_SLOT, number, length));
        out.extend_from_slice(&image[..length]);
    }

    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            LogRecord::Slot(number, slot) => LogRecord::encode_slot(*number, &slot.encode(), out),
            LogRecord::Layer(number, None) => put(out, (KIND_FREED, number)),
            LogRecord::Layer(number, Some(layer)) => encode_layer(*number, layer, out),
        }
    }

    /// Takes one record from the front of `bytes`. Returns `None` if it is invalid on a drive with this
    /// layout.
    fn decode(bytes: &mut &[u8], layout: &Layout) -> Option<LogRecord> {
        let (kind, number): (u8, u32) = take(bytes)?;
        // Each sparse layer has a record of more than 8 bytes in the log.
        let sparse_max = (u64::from(layout.log_pages()) * BLOCK as u64 / 8).min(1 << 30);
        let exists = match number {
            FIRST_SPARSE.. => u64::from(number - FIRST_SPARSE) < sparse_max,
            FIRST_PACKED.. => number - FIRST_PACKED < layout.packed_homes(),
            _ => number < layout.extents,
        };
        match kind {
            KIND_SLOT if number < layout.slots => {
                let stored: &[u8] = take(bytes)?;
                let mut image = [0; RECORD_SLOT];
                image.get_mut(..stored.len())?.copy_from_slice(stored);
                Some(LogRecord::Slot(number, Slot::decode(&image)?))
            }
            KIND_FREED if exists => Some(LogRecord::Layer(number, None)),
            KIND_LAYER | KIND_LAYER_WITH_ROW if exists => Some(LogRecord::Layer(
                number,
                Some(decode_layer(bytes, layout, number, kind == KIND_LAYER_WITH_ROW)?),
            )),
            _ => None,
        }
    }
}

fn encode_layer(number: u32, layer: &LayerRecord, out: &mut Vec<u8>) {
    let LayerRecord { slot, extent, generation, version, states, .. } = layer;
    let kind = if layer.row.is_some() { KIND_LAYER_WITH_ROW } else { KIND_LAYER };
    put(out, (kind, number));

    // Most layers have data in every block, and their states then take one byte.
    let states = states.0 ^ States::ALL_DATA.0;
    let loose = layer.loose.iter().fold(0u16, |mask, loose| mask | 1 << loose.block);
    put(out, (slot, extent, generation.0, version.epoch.0, version.seq, states, loose));

    let has_home = number < FIRST_SPARSE;
    if has_home {
        out.extend(layer.digest.to_le_bytes());
    }
    if let Some(row) = &layer.row {
        out.extend(row.iter().flat_map(|checksum| checksum.to_le_bytes()));
    }
    if let Some(packing) = &layer.packing {
        out.extend(packing.lengths.0);
        put(out, packing.pages.len());
        for pages in &packing.pages {
            put(out, (pages.physical, pages.mask));
        }
    }

    for LooseBlock { checksum, page, .. } in &layer.loose {
        // 0 stands for a block without a page.
        let location = page.map_or(0, |page| 1 + (u64::from(page.physical) << 4 | u64::from(page.index)));
        out.extend(checksum.to_le_bytes());
        put(out, location);
    }
}

/// Takes the checksum and the location of a loose block from the front of `bytes`.
fn decode_loose(bytes: &mut &[u8], layout: &Layout, block: u32) -> Option<LooseBlock> {
    let (checksum, location): ([u8; 4], u64) = take(bytes)?;
    let checksum = u32::from_le_bytes(checksum);
    let Some(location) = location.checked_sub(1) else {
        return Some(LooseBlock { block, checksum, page: None });
    };

    let physical = u32::try_from(location >> 4).ok()?;
    if physical >= layout.extents {
        return None;
    }
    Some(LooseBlock { block, checksum, page: Some(Page { physical, index: (location % 16) as u8 }) })
}

fn decode_packing(bytes: &mut &[u8], layout: &Layout) -> Option<Box<Packing>> {
    let (lengths, count): ([u8; 16], usize) = take(bytes)?;
    let mut packing = Box::new(Packing { lengths: Lengths(lengths), ..Packing::default() });
    for _ in 0..count {
        let (physical, mask) = take(bytes).filter(|(physical, _)| *physical < layout.extents)?;
        packing.pages.try_push(Pages { physical, mask }).ok()?;
    }
    packing.is_valid().then_some(packing)
}

fn decode_layer(bytes: &mut &[u8], layout: &Layout, number: u32, has_row: bool) -> Option<LayerRecord> {
    let has_home = number < FIRST_SPARSE;
    let (slot, extent, generation, epoch, seq, states, mask): (u32, u16, u32, u32, u64, u32, u16) =
        take(bytes)?;
    let states = States(states ^ States::ALL_DATA.0);
    let digest = if has_home { u64::from_le_bytes(take(bytes)?) } else { 0 };
    let row = if has_row { Some(take::<[[u8; 4]; 16]>(bytes)?.map(u32::from_le_bytes)) } else { None };
    let packing =
        if has_home && number >= FIRST_PACKED { Some(decode_packing(bytes, layout)?) } else { None };
    let mut loose = Vec::new();
    for block in blocks_in(mask) {
        loose.push(decode_loose(bytes, layout, block)?);
    }

    // Reads rely on every data block having a place: a loose page, a page of a plain home, or a frame.
    let is_located =
        if has_home { mask & !states.data_mask() == 0 } else { mask == states.data_mask() && !has_row };
    let is_valid = slot < layout.slots
        && generation >= Generation::FIRST.0
        && states.is_valid()
        && is_located
        && packing.as_ref().is_none_or(|packing| states.data_mask() & !mask & !packing.lengths.mask() == 0)
        && row.is_none_or(|row| super::checksums::digest(&row) == digest);
    is_valid.then_some(LayerRecord {
        slot,
        extent,
        generation: Generation(generation),
        version: Version::new(Epoch(epoch), seq),
        states,
        digest,
        row,
        packing,
        loose,
    })
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],
    crc: U32,
    prev: U32,
    drive: U64,
    position: U64,
    /// The sweep's position after this page.
    sweep: U64,
    next_index: U32,
    body_bytes: U32,
}

/// The boundary before a page of the log. The default is the start of a new log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogPoint {
    /// The number of pages that were written before this one.
    pub position: u64,
    /// The page's location; see [`Layout::log_page`].
    pub index: u32,
    /// The checksum of the preceding page.
    pub prev: u32,
    /// How far the sweep had come. It advances by [`SWEEP_LAP`] per lap, and wraps around.
    pub sweep: u64,
}

impl LogPoint {
    /// Encodes the page at this point, and returns it with the next point. That has `next_index` and `sweep`.
    ///
    /// # Panics
    ///
    /// Panics if `body` is longer than [`BODY_BYTES`].
    pub fn seal(self, drive: DriveId, body: &[u8], next_index: u32, sweep: u64) -> (Payload, LogPoint) {
        let header = RawHeader {
            magic: MAGIC,
            crc: U32::ZERO,
            prev: self.prev.into(),
            drive: drive.0.into(),
            position: self.position.into(),
            sweep: sweep.into(),
            next_index: next_index.into(),
            body_bytes: u32::try_from(body.len()).expect("within a page").into(),
        };
        let mut page = PageBuf::zeroed(1);
        let bytes = page.bytes_mut();
        bytes[..size_of::<RawHeader>()].copy_from_slice(header.as_bytes());
        bytes[size_of::<RawHeader>()..][..body.len()].copy_from_slice(body);
        let crc = crc_without(bytes, CRC_AT);
        bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        (page.freeze(), LogPoint { position: self.position + 1, index: next_index, prev: crc, sweep })
    }

    /// Verifies the page at this point, and returns its body and the next point.
    pub fn open(self, drive: DriveId, page: &[u8]) -> Option<(&[u8], LogPoint)> {
        let (header, _) = RawHeader::read_from_prefix(page).ok()?;

        // An intact page with this position may be left over from a checkpoint that a crash has interrupted.
        if header.prev.get() != self.prev {
            return None;
        }
        self.open_after_gap(drive, page)
    }

    /// Like [`LogPoint::open`], for a page whose predecessor is lost, so that the link to it cannot be
    /// checked.
    fn open_after_gap(self, drive: DriveId, page: &[u8]) -> Option<(&[u8], LogPoint)> {
        let (header, body) = RawHeader::read_from_prefix(page).ok()?;
        let is_intact = header.magic == MAGIC
            && header.drive.get() == drive.0
            && header.position.get() == self.position
            && crc_without(page, CRC_AT) == header.crc.get();
        let next = LogPoint {
            position: self.position + 1,
            index: header.next_index.get(),
            prev: header.crc.get(),
            sweep: header.sweep.get(),
        };
        is_intact.then_some((body.get(..header.body_bytes.get() as usize)?, next))
    }
}

/// Reads the log from its tail to its end, and takes each page from an intact copy. It performs no I/O
/// itself.
pub struct LogReader {
    layout: Layout,
    drive: DriveId,
    at: LogPoint,
    end: LogPoint,
    /// The reads that have not yielded the next page. The first two try a run of pages in each copy. The
    /// other two try that page alone, because a bad sector fails a whole read.
    failures: u8,
    /// True if the previous page was lost.
    follows_gap: bool,
    /// The pages read so far.
    pub pages: Vec<LogPoint>,
    /// The position of the last page that the first attempt did not yield.
    pub damaged: Option<u64>,
}

impl LogReader {
    /// Starts reading the pages between the two points.
    pub fn new(layout: &Layout, drive: DriveId, tail: LogPoint, end: LogPoint) -> LogReader {
        LogReader {
            layout: layout.clone(),
            drive,
            at: tail,
            end,
            failures: 0,
            follows_gap: false,
            pages: Vec::new(),
            damaged: None,
        }
    }

    /// Returns the byte offset and the number of pages to read next, or `None` at the end.
    pub fn next_read(&self) -> Option<(u64, u32)> {
        let left = u32::try_from(self.end.position - self.at.position).unwrap_or(u32::MAX);
        let (offset, adjacent) = self.layout.log_page(self.at.index, self.failures % 2);
        (left > 0).then_some((offset, left.min(adjacent).min(if self.failures < 2 { READ_PAGES } else { 1 })))
    }

    /// Takes the result of that read, which is empty if it failed. Calls `each` with every record and its
    /// page's position.
    ///
    /// # Errors
    ///
    /// Returns the position of a page that has no usable copy. Salvage may continue to read the pages behind
    /// it.
    pub fn supply(&mut self, bytes: &Payload, mut each: impl FnMut(u64, LogRecord)) -> Result<(), u64> {
        let is_retry = self.failures > 0;
        self.failures += 1;
        for (index, page) in (self.at.index..).zip(bytes.bytes().as_chunks::<BLOCK>().0) {
            // The log may continue at another location than the next one of this read.
            if index != self.at.index {
                break;
            }
            let Some((mut body, next)) = self.open_next(page) else { break };

            let position = self.at.position;
            if is_retry {
                // The bad sector may be anywhere in the run that has failed.
                self.damaged = Some(position);
            }
            self.move_to(next);
            self.follows_gap = false;
            while !body.is_empty() {
                each(position, LogRecord::decode(&mut body, &self.layout).ok_or(position)?);
            }
        }

        // Each accepted page resets the count, so it is still positive only if this read has yielded none.
        let LogPoint { position, index, .. } = self.at;
        if self.failures > 0 {
            self.damaged = Some(position);
        }
        if self.failures < 4 {
            return Ok(());
        }

        // Both copies are unusable, and with them the location of the successor. Salvage tries the adjacent
        // one.
        self.move_to(LogPoint {
            position: position + 1,
            index: (index + 1) % self.layout.log_pages(),
            ..self.at
        });
        self.follows_gap = true;
        Err(position)
    }

    /// Verifies the next page, and that the point behind it lies within the log.
    fn open_next<'a>(&self, page: &'a [u8]) -> Option<(&'a [u8], LogPoint)> {
        let (body, next) = if self.follows_gap {
            self.at.open_after_gap(self.drive, page)?
        } else {
            self.at.open(self.drive, page)?
        };
        let is_in_log =
            next.index < self.layout.log_pages() && (next.position < self.end.position || next == self.end);
        if is_in_log { Some((body, next)) } else { None }
    }

    fn move_to(&mut self, next: LogPoint) {
        self.pages.push(self.at);
        self.at = next;
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::checksums::digest;
    use crate::format::slot::ZeroWindow;
    use proptest::prelude::*;
    use proto::{BranchId, ChunkIndex, Incarnation};

    fn layout() -> Layout {
        Layout::for_size(128 << 40, None).unwrap()
    }

    fn encoded(record: &LogRecord) -> Vec<u8> {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        bytes
    }

    /// Returns a packed home with 16 frames whose lengths follow from `seed`. Each page is in another extent.
    fn packing(seed: Row) -> Box<Packing> {
        let lengths = Lengths(seed.map(|word| word.to_le_bytes()[0].max(1)));
        let pages =
            (0..lengths.pages(u16::MAX).into()).map(|physical| Pages { physical, mask: 1 << physical });
        Box::new(Packing { lengths, pages: pages.collect() })
    }

    fn layer() -> impl Strategy<Value = LogRecord> {
        let Layout { extents, slots, .. } = layout();
        let page =
            prop::option::of((0..extents, 0..16u8).prop_map(|(physical, index)| Page { physical, index }));
        let blocks = prop::collection::vec((0..3u32, any::<(bool, u32)>(), page), 16);
        let number =
            prop_oneof![0..extents, FIRST_PACKED..FIRST_SPARSE, FIRST_SPARSE..FIRST_SPARSE + (1 << 30)];
        (number, 0..slots, 1..=u32::MAX, blocks, any::<(u16, u32, u64, Row, bool)>()).prop_map(
            |(number, slot, generation, blocks, (extent, epoch, seq, row, has_row))| {
                let has_home = number < FIRST_SPARSE;
                let mut layer = LayerRecord {
                    slot,
                    extent,
                    generation: Generation(generation),
                    version: Version::new(Epoch(epoch), seq),
                    states: States(0),
                    digest: if has_home { digest(&row) } else { 0 },
                    row: (has_home && has_row).then_some(row),
                    packing: (has_home && number >= FIRST_PACKED).then(|| packing(row)),
                    loose: Vec::new(),
                };
                for (block, (state, (is_loose, checksum), page)) in (0..).zip(blocks) {
                    layer.states.0 |= state << (2 * block);
                    if state == 1 && (is_loose || !has_home) {
                        layer.loose.push(LooseBlock { block, checksum, page });
                    }
                }
                LogRecord::Layer(number, Some(layer))
            },
        )
    }

    fn record() -> impl Strategy<Value = LogRecord> {
        // The encoding omits the zeroes at the end of a slot.
        let markers = (0..16usize, any::<u64>()).prop_map(|(at, word)| {
            Slot::Zeroes(ZeroWindow {
                branch: BranchId(1),
                chunk: ChunkIndex(2),
                incarnation: Incarnation(3),
                generation: Generation(4),
                window: 5,
                version: Version::ZERO,
                bits: std::array::from_fn(|index| if index == at { word } else { 0 }),
            })
        });
        let slot = (0..layout().slots, prop::option::of(markers))
            .prop_map(|(number, slot)| LogRecord::Slot(number, slot.unwrap_or_default()));
        let freed = (0..layout().extents).prop_map(|number| LogRecord::Layer(number, None));
        prop_oneof![4 => layer(), 1 => slot, 1 => freed]
    }

    proptest! {
        #[test]
        fn records_survive_a_round_trip_through_a_page(records in prop::collection::vec(record(), 0..10)) {
            let body = Vec::from_iter(records.iter().flat_map(encoded));
            let (page, end) = LogPoint::default().seal(DriveId(1), &body, 7, 9);
            let mut reader = LogReader::new(&layout(), DriveId(1), LogPoint::default(), end);
            let mut found = Vec::new();
            prop_assert_eq!(reader.supply(&page, |_, record| found.push(record)), Ok(()));
            prop_assert_eq!((found, reader.next_read(), reader.damaged), (records, None, None));
        }

        #[test]
        fn a_truncated_record_is_refused(record in record(), length: prop::sample::Index) {
            let bytes = encoded(&record);
            prop_assert_eq!(LogRecord::decode(&mut &bytes[..length.index(bytes.len())], &layout()), None);
        }
    }

    #[test]
    fn impossible_layers_are_refused() {
        let is_accepted = |change: fn(&mut u32, &mut LayerRecord)| {
            let mut number = 0;
            let mut layer = LayerRecord {
                slot: 0,
                extent: 0,
                generation: Generation::FIRST,
                version: Version::ZERO,
                states: States::ALL_DATA,
                digest: 0,
                row: None,
                packing: None,
                loose: Vec::from_iter([LooseBlock { block: 0, checksum: 1, page: None }]),
            };
            change(&mut number, &mut layer);
            LogRecord::decode(&mut &encoded(&LogRecord::Layer(number, Some(layer)))[..], &layout()).is_some()
        };
        fn pack<'a>(number: &mut u32, layer: &'a mut LayerRecord) -> &'a mut Packing {
            *number = FIRST_PACKED;
            layer.packing.insert(packing([100; 16]))
        }
        assert!(is_accepted(|_, _| ()));
        assert!(is_accepted(|number, layer| _ = pack(number, layer)));
        assert!(!is_accepted(|number, layer| _ = pack(number, layer).pages.pop()));
        assert!(!is_accepted(|number, layer| pack(number, layer).pages[0].physical = layout().extents));
        assert!(!is_accepted(|number, layer| pack(number, layer).lengths.0[1] = 0), "a block has no frame");
        assert!(!is_accepted(|number, _| *number = layout().extents));
        assert!(!is_accepted(|number, _| *number = FIRST_SPARSE), "15 blocks have no location");
        assert!(!is_accepted(|_, layer| layer.slot = layout().slots));
        assert!(!is_accepted(|_, layer| layer.generation = Generation(0)));
        assert!(!is_accepted(|_, layer| layer.states = States(u32::MAX)));
        assert!(!is_accepted(|_, layer| layer.states = States::ALL_ZERO));
        assert!(!is_accepted(|_, layer| layer.row = Some([1; 16])));
        assert!(!is_accepted(
            |_, layer| layer.loose[0].page = Some(Page { physical: layout().extents, index: 0 })
        ));
    }

    #[test]
    fn a_page_is_accepted_only_in_its_own_place() {
        let point = LogPoint { position: 5, index: 6, prev: 7, sweep: 8 };
        let (page, next) = point.seal(DriveId(1), &[3; BODY_BYTES], 9, 10);
        assert_eq!(point.open(DriveId(1), page.bytes()), Some((&[3; BODY_BYTES][..], next)));
        assert_eq!(point.open(DriveId(2), page.bytes()), None);
        for other in [LogPoint { position: 4, ..point }, LogPoint { prev: 6, ..point }] {
            assert_eq!(other.open(DriveId(1), page.bytes()), None);
        }
    }
}
