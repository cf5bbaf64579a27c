//! Converts drives that release 0.1.0 has written, on a simulated medium.
//!
//! The journal of `busy-drive.tar.gz` has every kind of entry: writes, discards, the merges after the deletion of a
//! snapshot, and the deletion of a volume. blockd was killed after a large write that no flush had covered. The archive
//! also has the images that `blockd salvage` of 0.1.0 recovers from the drive.

use super::chain::Chain;
use super::device::PAGE;
use super::pages::{RawExtent, Zone};
use super::records::Records;
use super::superblock::{EXTENTS_PER_PAGE, RawSuperblock, seal};
use super::*;
use medium::Medium;
use proto::limits::{BLOCK, EXTENT};
use proto::message::{Reply, Request, RequestFrame, Scope, View};
use proto::record::Checksum;
use proto::{
    BlockRange, BranchId, ChunkIndex, Generation, Incarnation, KeyId, LogIndex, MountId, Record, RecordKind,
    Span, Time, Version,
};
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::path::Path;
use store::format::entry::{self, ExtentKey};
use store::format::log::{BODY_BYTES, LogRecord, SWEEP_LAP, SWEEP_LAYERS};
use store::format::states::States;
use store::layout::Layout;
use store::view::{BlockView, ReadPage};
use store::{Effect, Event, IoId, IoOp, IoResult, MountParams, Source, Store};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

const VOLUME: BranchId = BranchId(2);
const CLONE: BranchId = BranchId(3);
const CHUNK: ChunkIndex = ChunkIndex(0);
const SNAPSHOT: (BranchId, View) = (VOLUME, View::At(Generation(1)));
/// The blocks in each volume.
const BLOCKS: u32 = 1024;

/// A medium on which every I/O completes at once.
struct Disk {
    medium: RefCell<Medium>,
    /// The number of writes and flushes that complete. The next one stays in flight.
    budget: Cell<u64>,
}

impl Disk {
    fn new(medium: Medium) -> Disk {
        Disk { medium: RefCell::new(medium), budget: Cell::new(u64::MAX) }
    }

    fn perform(&self, op: IoOp) -> IoResult {
        let mut medium = self.medium.borrow_mut();
        let io = IoId(self.budget.get());
        let left = io.0.checked_sub(u64::from(!matches!(op, IoOp::Read { .. })));
        medium.submit(io, op);
        let Some(left) = left else { return IoResult::Failed(libc::ECANCELED) };
        self.budget.set(left);
        medium.complete(io)
    }

    fn try_perform(&self, op: IoOp) -> io::Result<Payload> {
        match self.perform(op) {
            IoResult::Failed(errno) => Err(io::Error::from_raw_os_error(errno)),
            IoResult::Read(bytes) => Ok(bytes),
            _ => Ok(Payload::empty()),
        }
    }

    fn io(&self) -> Io<'_> {
        Io { device: self, damage: None }
    }

    fn old(&self) -> OldSuperblock {
        OldSuperblock::find(self).unwrap()
    }

    fn is_unwritten(&self) -> bool {
        self.budget.get() == u64::MAX
    }

    fn superblock(&self) -> Superblock {
        Superblock::decode(self.read(0, 1).unwrap().bytes()).unwrap().unwrap()
    }
}

impl Device for Disk {
    fn read(&self, offset: u64, pages: usize) -> io::Result<Payload> {
        self.try_perform(IoOp::Read { offset, blocks: pages.try_into().unwrap() })
    }

    fn write(&self, offset: u64, bytes: Payload) -> io::Result<()> {
        self.try_perform(IoOp::Write { offset, pieces: [bytes].into(), fua: false }).map(drop)
    }

    fn flush(&self) -> io::Result<()> {
        self.try_perform(IoOp::Flush).map(drop)
    }
}

impl ReadPage for Disk {
    fn read_page(&self, offset: u64) -> Option<Payload> {
        self.read(offset, 1).ok()
    }
}

/// A recorded drive, on the host that has written it.
struct Fixture {
    medium: Medium,
    before: Superblock,
    boot_id: [u8; 16],
    /// The volume, its snapshot and its clone, if the archive has them.
    images: [Vec<u8>; 3],
}

impl Fixture {
    /// Returns `None` if the drive has a later format.
    fn load(archive: &Path) -> Option<Fixture> {
        let dir = tempfile::tempdir().unwrap();
        fixtures::unpack(archive, dir.path());
        let file = Reader::at(File::open(dir.path().join("drive0")).unwrap(), 0);
        let before = unconverted(&file)?;
        let mut medium = Medium::new(before.layout.end(), true);
        for offset in (0..medium.size()).step_by(EXTENT) {
            medium.put(offset, &file.read(offset, EXTENT / BLOCK).unwrap());
        }
        let images = ["v.raw", "snapshot.raw", "clone.raw"]
            .map(|name| std::fs::read(dir.path().join(name)).unwrap_or_default());
        Some(Fixture { medium, boot_id: before.boot_id, before, images })
    }

    fn busy() -> Fixture {
        Fixture::load(&fixtures::released("busy-drive.tar.gz")[0]).unwrap()
    }

    fn disk(&self) -> Disk {
        Disk::new(self.medium.clone())
    }

    fn journal(&self) -> (OldSuperblock, Chain) {
        let disk = self.disk();
        (disk.old(), Chain::find(disk.io(), &disk.old()).unwrap())
    }

    fn host(&self) -> Host {
        Host { size: self.medium.size(), boot_id: Some(self.boot_id), volatile_cache: true }
    }

    fn convert(&self, disk: &Disk) -> Result<(), Failure> {
        OldSuperblock::find(disk)
            .map_or(Ok(()), |old| run(disk, old, (self.before.cluster, self.before.node), self.host()))
    }

    /// Finishes the conversion and mounts the drive.
    fn mount(&self, disk: Disk) -> Mounted {
        self.convert(&disk).unwrap();
        let Superblock { cluster, node, .. } = self.before;
        let params = MountParams {
            size: self.medium.size(),
            boot_id: self.boot_id,
            has_failed: false,
            cluster,
            node,
            mount_id: MountId(1),
            volatile_cache: true,
            now: Time(1),
        };
        let mut mounted = Mounted { store: Store::new(params), disk, cluster, now: params.now };
        mounted.run_until(|effect| matches!(effect, Effect::Mounted(_)));
        mounted.store.check();
        mounted
    }

    /// Mounts a copy of what salvage would see.
    fn preview(&self, medium: &Medium) -> (Mounted, Option<Failure>) {
        let disk = Disk::new(medium.clone());
        let (pages, damage) =
            OldSuperblock::find(&disk).map(|old| run_in_memory(&disk, old, self.host())).unwrap_or_default();
        assert!(disk.is_unwritten());
        pages.into_iter().for_each(|(offset, page)| disk.write(offset, page).unwrap());
        assert!(OldSuperblock::find(&disk).is_none());
        (self.mount(disk), damage)
    }

    /// Returns the number of blocks that fail their checksums. All others must have the recorded contents.
    fn corrupt_blocks(&self, mounted: &Mounted) -> usize {
        let views: [&[(BranchId, View)]; 3] =
            [&[(VOLUME, View::Head)], &[SNAPSHOT], &[(CLONE, View::Head), SNAPSHOT]];
        let mut corrupt = 0;
        for (image, views) in self.images.iter().zip(views) {
            for block in 0..BLOCKS {
                match mounted.read(views, block) {
                    Some(page) => assert!(
                        page.bytes() == &image[block as usize * BLOCK..][..BLOCK],
                        "block {block} of {views:?}"
                    ),
                    None => corrupt += 1,
                }
            }
        }
        corrupt
    }
}

struct Mounted {
    store: Store,
    disk: Disk,
    cluster: ClusterId,
    now: Time,
}

impl Mounted {
    /// Runs the store until it has emitted a matching effect and has no I/O in flight.
    fn run_until(&mut self, matches: impl Fn(&Effect) -> bool) {
        let deadline = self.now + Span::secs(120);
        let mut completions = std::collections::VecDeque::new();
        let mut is_done = false;
        let mut first = Some(Event::IterationEnd);
        loop {
            while let Some(effect) = self.store.poll() {
                match effect {
                    Effect::Io { io, op } => {
                        completions.push_back(Event::Io { io, result: self.disk.perform(op) })
                    }
                    Effect::Failed(failure) => panic!("{failure}"),
                    other => is_done |= matches(&other),
                }
            }
            match completions.pop_front().or_else(|| first.take()) {
                Some(event) => self.store.handle(self.now, event),
                None if is_done => return,
                None => {
                    self.now = self.now.max(self.store.next_wake());
                    assert!(self.now < deadline, "the store does not respond as expected");
                    self.store.handle(self.now, Event::Wake);
                }
            }
        }
    }

    /// Reads a block from the first view that has it. Returns `None` if it fails its checksum.
    fn read(&self, views: &[(BranchId, View)], block: u32) -> Option<Payload> {
        for &(branch, view) in views {
            match self.store.block(branch, CHUNK, block, view, &self.disk).unwrap().0 {
                BlockView::Absent => {}
                BlockView::Zero => break,
                BlockView::Data(checksum) => {
                    let page = self.disk.read_page(self.store.bytes_at(branch, CHUNK, block, view)?)?;
                    return (Checksum::of(self.cluster, page.bytes()) == checksum).then_some(page);
                }
            }
        }
        Some(device::zero_page())
    }
}

fn ring_offset(old: &OldSuperblock, position: u64) -> u64 {
    (old.raw.journal_start.get() + position) * PAGE
}

/// Interrupts the conversion at each of its writes and flushes in turn, and passes the finished drive to `check`. In two
/// of three cases, a power failure also interrupts the second attempt.
fn crash_everywhere(fixture: &Fixture, check: impl Fn(&Mounted)) {
    let mut state = 1_u64;
    let mut rng = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % bound
    };
    for completed in 0..u64::MAX {
        let disk = fixture.disk();
        disk.budget.set(completed);
        if fixture.convert(&disk).is_ok() {
            assert!(completed > 20);
            break;
        }
        for case in 0..3 {
            let mut medium = Medium::clone(&disk.medium.borrow());
            if case == 0 {
                medium.kill(&mut rng)
            } else {
                medium.power_loss(&mut rng)
            }
            let resumed = Disk::new(medium.clone());
            // Release 0.1.0 accepts only an untouched superblock. The first flush and the first mark change nothing else.
            assert!(
                completed <= 2
                    || OldSuperblock::find(&resumed).is_none_or(|old| old.raw.incompatible.get() != 0)
            );
            if case == 2 {
                let (mounted, damage) = fixture.preview(&medium);
                assert_eq!(damage, None);
                check(&mounted);
            } else {
                resumed.budget.set(rng(40));
                let _ = fixture.convert(&resumed);
                resumed.medium.borrow_mut().power_loss(&mut rng);
            }
            check(&fixture.mount(Disk::new(resumed.medium.into_inner())));
        }
    }
}

#[test]
fn released_drives_survive_a_crash_at_every_write() {
    let drives = Vec::from_iter(
        fixtures::released("drive.tar.gz").iter().filter_map(|archive| Fixture::load(archive)),
    );
    assert_eq!(drives.len(), 2);
    for fixture in drives {
        let inventory = fixture.mount(fixture.disk()).store.inventory();
        crash_everywhere(&fixture, |mounted| {
            assert_eq!(mounted.store.inventory(), inventory);
            for (block, byte) in [(0, 1_u8), (1, 3), (2, 0), (256, 2), (287, 2), (512, 4), (543, 4)] {
                assert!(
                    mounted.read(&[(BranchId(1), View::Head)], block).unwrap().bytes() == [byte; BLOCK],
                    "block {block}"
                );
            }
        });
    }
}

#[test]
#[ignore = "converts a drive about a thousand times"]
fn a_busy_drive_survives_a_crash_at_every_write() {
    let fixture = after_a_lost_large_write();
    let inventory = fixture.mount(fixture.disk()).store.inventory();
    crash_everywhere(&fixture, |mounted| {
        assert_eq!(fixture.corrupt_blocks(mounted), 0);
        assert_eq!(mounted.store.inventory(), inventory);
        assert!(mounted.store.has_lost_write(VOLUME, CHUNK));
    });
}

#[test]
fn a_killed_drive_keeps_its_data_its_history_and_its_trust() {
    let fixture = Fixture::busy();
    let mounted = fixture.mount(fixture.disk());
    assert_eq!(fixture.corrupt_blocks(&mounted), 0);
    assert!(mounted.store.in_doubt().is_empty());
    assert_eq!(mounted.store.uncompared(), [VOLUME, CLONE]);
    let after = mounted.disk.superblock();
    // These numbers are from `blockd inspect` of 0.1.0.
    assert_eq!(
        after.mounts.to_vec(),
        [12_118_972_655_808_554_809, 16_557_903_817_527_186_341, 1].map(MountId)
    );
    assert_eq!((after.confirmed, after.trusted, after.unclean_at), (after.mounts[0], true, 328));
}

/// Returns the busy drive after a power failure that its last write's entry has survived, but not that write's data.
fn after_a_lost_large_write() -> Fixture {
    let mut fixture = Fixture::busy();
    let (old, chain) = fixture.journal();
    fixture.medium.flip_bit(old.data(entry::target_of(chain.entries().last().unwrap()), 5), 0);
    fixture.boot_id = [7; 16];
    fixture.images[0][BLOCKS as usize * BLOCK - EXTENT..].fill(2);
    fixture
}

#[test]
fn a_large_write_without_its_data_is_dropped_only_after_a_power_failure() {
    let fixture = after_a_lost_large_write();
    let mounted = fixture.mount(fixture.disk());
    assert_eq!(fixture.corrupt_blocks(&mounted), 0);
    assert_eq!(mounted.store.in_doubt(), [VOLUME, CLONE]);
    assert!(mounted.store.has_lost_write(VOLUME, CHUNK) && !mounted.store.has_lost_write(CLONE, CHUNK));

    let same_boot = Fixture { medium: fixture.medium, ..Fixture::busy() };
    assert_eq!(same_boot.corrupt_blocks(&same_boot.mount(same_boot.disk())), 1);
}

#[test]
fn a_flushed_block_that_is_unreadable_in_the_journal_stays_corrupt() {
    let mut fixture = Fixture::busy();
    let (mut old, chain) = fixture.journal();
    old.raw.table_end = old.raw.extents.get().div_ceil(EXTENTS_PER_PAGE).into();
    let writebacks =
        replay::Replay::load(fixture.disk().io(), &old, &chain).unwrap().run(&old, &chain).unwrap();
    fixture.medium.make_unreadable(ring_offset(&old, writebacks.last().unwrap().position));
    assert_eq!(fixture.corrupt_blocks(&fixture.mount(fixture.disk())), 1);
}

#[test]
fn the_index_replaces_a_damaged_header() {
    let mut fixture = Fixture::busy();
    let (old, _) = fixture.journal();
    let offset = ring_offset(&old, old.raw.tail.get());
    let header = fixture.medium.get(offset, 1);
    let used = 128 * (2 + u32::from(header.bytes()[60]));
    let fields: [&[u8]; 6] = [
        b"BLOCKDJX\0\0\0\0",
        &used.to_le_bytes(),
        old.raw.drive.as_bytes(),
        old.raw.tail_chunk.as_bytes(),
        &[0; 96],
        header.bytes(),
    ];
    let mut chunk = fields.concat();
    seal(&mut chunk[..used as usize]);
    let page = old.raw.index_start.get() + old.raw.tail_chunk.get() * u64::from(old.raw.chunk_pages.get());
    fixture.medium.put(page * PAGE, &Payload::copy_of(&chunk[..BLOCK]));
    fixture.medium.flip_bit(offset, 0);
    assert_eq!(fixture.corrupt_blocks(&fixture.mount(fixture.disk())), 0);
}

#[test]
fn a_foreign_or_damaged_drive_is_not_written_but_can_be_salvaged() {
    let fixture = Fixture::busy();
    let disk = fixture.disk();
    let old = disk.old();
    let foreign = run(&disk, disk.old(), (old.cluster(), NodeId(9)), fixture.host());
    assert!(matches!(foreign, Err(Failure::Foreign(_))) && disk.is_unwritten());
    let table = [2, 3].map(|position| Zone::Table.offset(&old, position));
    for offset in [Layout::superblock(0), ring_offset(&old, old.raw.tail.get()), table[0], table[1]] {
        let mut medium = fixture.medium.clone();
        medium.make_unreadable(offset);
        let failure = Some(Failure::Io { errno: libc::EIO, offset });
        assert_eq!(fixture.preview(&medium).1, failure);
        let disk = Disk::new(medium);
        assert_eq!(fixture.convert(&disk).err(), failure);
        assert!(disk.is_unwritten());
    }
    // The page was written once, so its other copy is still empty.
    disk.medium.borrow_mut().flip_bit(table[1], 0);
    assert_eq!(fixture.convert(&disk), Err(Failure::Inconsistent));
    assert!(disk.is_unwritten());
}

/// The extents with which [`full_disk`] fills the drive begin here.
const FILLER: ExtentKey = ExtentKey {
    branch: VOLUME,
    chunk: CHUNK,
    incarnation: Incarnation(2),
    extent: 100,
    generation: Generation(3),
};

/// Returns the busy drive without a single free extent.
fn full_disk(fixture: &Fixture) -> Disk {
    let disk = fixture.disk();
    let mut old = disk.old();
    begin(disk.io(), &mut old, fixture.host()).unwrap();
    let records = Records::load(disk.io(), &old, &[]).unwrap();
    let extents = old.raw.extents.get();
    old.raw.table_end = extents.div_ceil(EXTENTS_PER_PAGE).into();
    let fill = |page: u32, body: &mut [u8]| {
        for (physical, to) in
            (page * EXTENTS_PER_PAGE..extents).zip(body.chunks_exact_mut(size_of::<RawExtent>()))
        {
            if records.resolve(RawExtent::read_from_bytes(to).unwrap().key()).is_none() {
                let mut extent = RawExtent::new(ExtentKey { extent: FILLER.extent + physical, ..FILLER });
                extent.states = States::ALL_DATA.0.into();
                to.copy_from_slice(extent.as_bytes());
            }
        }
    };
    pages::rewrite(disk.io(), &old, Zone::Table, &(0..old.raw.table_end.get()).collect(), fill).unwrap();
    old.commit(disk.io()).unwrap();
    disk
}

#[test]
fn a_completely_full_drive_accepts_overwrites_and_deletions() {
    let fixture = Fixture::busy();
    let mut mounted = fixture.mount(full_disk(&fixture));
    assert!(mounted.store.usage().free_extents < 100);
    let ExtentKey { branch, chunk, incarnation, generation, .. } = FILLER;
    let epoch = mounted.store.branch(branch).unwrap().epoch;
    let scope = Scope { drive: fixture.before.drive, branch, epoch, incarnation, ..Scope::default() };
    let payload = Payload::copy_of(&[9; 8 * BLOCK]);
    // This is more than twice the size of the spare region.
    for extent in 1000..1300_u32 {
        let record = Record {
            kind: RecordKind::Write,
            branch,
            chunk,
            range: BlockRange::new(extent * 16, 8),
            version: Version::new(epoch, extent.into()),
            generation,
            incarnation,
            key: KeyId(0),
            checksums: Record::checksums_of(mounted.cluster, &payload),
        };
        let request = Request::Write { record, payload: payload.clone(), has_credit: false };
        mounted.store.handle(
            mounted.now,
            Event::Request { source: Source(1), frame: RequestFrame { token: 0, scope, request }.into() },
        );
        mounted.run_until(
            |effect| matches!(effect, Effect::Reply { frame, .. } if matches!(frame.reply, Reply::Acks(_))),
        );
    }
    let mut mounted = fixture.mount(mounted.disk);
    assert_eq!(mounted.read(&[(VOLUME, View::Head)], 16_000), Some(payload.slice(0, 1)));
    assert_eq!(fixture.corrupt_blocks(&mounted), 0);
    let replicas = mounted.store.replicas();
    mounted.store.handle(mounted.now, Event::Delete { replicas, index: LogIndex(1000) });
    mounted.run_until(|effect| matches!(effect, Effect::Deleted { .. }));
    assert!(mounted.store.usage().free_extents >= 2968, "the drive has less capacity than in format 7");
}

/// The store drops a log page once its sweep is a lap beyond the position that the next page begins with.
#[test]
fn each_log_page_has_the_records_between_its_sweep_positions() {
    let fixture = Fixture::busy();
    let disk = full_disk(&fixture);
    fixture.convert(&disk).unwrap();
    let new = disk.superblock();
    let mut reader = store::format::log::LogReader::new(&new.layout, new.drive, new.log_tail, new.log_end);
    let mut records = Vec::new();
    while let Some((offset, pages)) = reader.next_read() {
        reader
            .supply(&disk.read(offset, pages as usize).unwrap(), |page, record| records.push((page, record)))
            .unwrap();
    }
    assert!(reader.pages.len() > 10 && reader.damaged.is_none());
    let bounds = Vec::from_iter(reader.pages.iter().map(|page| page.sweep).chain([SWEEP_LAP]));
    for (page, record) in records {
        let position = match record {
            LogRecord::Slot(number, _) => u64::from(number),
            LogRecord::Layer(number, _) => SWEEP_LAYERS + u64::from(number),
        };
        assert_eq!(bounds.partition_point(|bound| *bound <= position) as u64, page + 1);
    }
}

/// Returns the zones that release 0.1.0 gives a drive or slice of `size` bytes.
fn old_zones(size: u64, journal_max: u64) -> RawSuperblock {
    let pages = size / PAGE;
    let journal = (size / 16).clamp(64 << 20, journal_max) / PAGE;
    let index = journal / 16 / 32 * 32;
    let records = (pages / 32).clamp(512, 262_144).div_ceil(10);
    let table_start = 32 + journal + index + 2 * records;
    let data_start = |extents: u64| (table_start + 2 * extents.div_ceil(31)).next_multiple_of(16);
    let extents = (0..=(pages - table_start) * 31 / 498)
        .rfind(|extents| data_start(*extents) + extents * 16 <= pages)
        .unwrap();
    let mut raw = RawSuperblock::new_zeroed();
    raw.tail_seq.set(1);
    raw.batch_pages.set(132);
    raw.chunk_pages.set(32);
    raw.drive_pages.set(pages);
    raw.journal_start.set(32);
    raw.journal_pages.set(journal);
    raw.index_start.set(32 + journal);
    raw.index_pages.set(index);
    raw.records_start.set(32 + journal + index);
    raw.record_pages.set(records);
    raw.table_start.set(table_start);
    raw.table_pages.set(extents.div_ceil(31));
    raw.data_start.set(data_start(extents));
    raw.extents.set(extents.try_into().unwrap());
    raw
}

#[test]
fn every_size_keeps_its_capacity_and_has_room_for_its_table_and_a_map() {
    let sizes = std::iter::successors(Some(256_u64 << 20), |size| Some(size + size / 50));
    for size in sizes.take_while(|size| *size < 128 << 40).chain([128 << 40]) {
        // The slices of a drive have divided the largest journal by up to four.
        for shares in 1..=4 {
            let old = old_zones(size, (2 << 30) / shares);
            let layout = old.new_layout().unwrap();
            assert!(layout.usable_extents() >= old.extents.get(), "{size}");
            let longest = u64::from(layout.extents) * 48 + u64::from(layout.slots) * 448;
            assert!(longest < u64::from(layout.log_pages()) * BODY_BYTES as u64, "{size}");
            let wanted = (size / 256).min(if shares == 1 { 384 << 20 } else { 64 << 20 });
            assert!(
                layout.map_bytes_max() >= wanted,
                "{size} bytes, {shares} slices: {}",
                layout.map_bytes_max()
            );
            assert!(size > 64 << 40 || layout.grown(layout.end(), size).unwrap().is_valid(), "{size}");
        }
    }
}
