//! Offline recovery of a volume from its drives, without metad or a running blockd.
//!
//! Each drive is mounted with the regular store, including journal replay, but all writes are discarded and
//! damaged structures are skipped. The replicas of each chunk are then merged block by block:
//!
//! 1. The newest chunk configuration on any drive determines which replicas are in-sync.
//! 2. The most trustworthy of those replicas determine each block's expected checksum.
//! 3. The data may come from any replica whose copy matches that checksum.
//!
//! Checksums whose page is lost in both copies are recomputed from the data, and count only if they match the digest in
//! the table. Data that nothing verifies is never copied, because it may belong to another volume.
//!
//! The result is known to be current only if every in-sync replica was read. Otherwise the [`Report`] marks
//! the range as stale. See `docs/guides/lost-copies.md`.

use anyhow::{Context, bail};
use event_loop::device::slices::{self, Reader};
use event_loop::device::{Access, Drive, READ_ONLY_LOCK_WAIT, open};
use proto::inventory::{BranchInventory, ReplicaInventory};
use proto::keys::{Cipher, DataKeyId};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, DRIVE_MIN, EXTENT, LINEAGE_BITS, SLICES_MAX};
use proto::message::View;
use proto::record::Checksum;
use proto::{
    BranchId, ChunkIndex, ClusterId, CommitIndex, DriveId, Epoch, Generation, Generations, Geometry, Member,
    MountId, NodeId, PageBuf, Payload, Time, Version, VolumeLabel,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use store::event::{Event, IoOp, IoResult};
use store::format::checksums::{ROWS_PER_PAGE, Row, put_row};
use store::format::mkfs::slice_bytes;
use store::format::superblock::{Slice, Superblock};
use store::inspect::superblock;
use store::view::{BlockView, ReadPage};
use store::{Effect, MountParams, Store};

/// Maximum number of drives in one run, counting each slice. Sets of drives are stored as 128-bit masks.
pub const DRIVES_MAX: usize = 128;
const BLOCKS: usize = BLOCKS_PER_EXTENT as usize;
/// The store's description of a data block whose checksum is lost.
const CHECKSUM_LOST: BlockView = BlockView::Data(Checksum(0));
/// Slices begin at multiples of this many bytes.
const SLICE_STEP: usize = 1 << 20;
/// A search for slices is announced on a device of at least this size.
const SLOW_SEARCH_BYTES: u64 = 16 << 30;

/// A drive and the store that was mounted on it.
struct Source {
    drive: Drive,
    file: Reader,
    store: Store,
    /// Why a regular mount fails, if it does. An unknown amount of flushed data is then missing.
    damage: Option<String>,
    found: Vec<BranchInventory>,
    /// The checksum page that was read last, with its byte offset. The next extent usually needs the same one.
    last_page: RefCell<Option<(u64, Payload)>>,
}

impl ReadPage for Source {
    fn read_page(&self, offset: u64) -> Option<Payload> {
        let mut last = self.last_page.borrow_mut();
        last.take_if(|(at, _)| *at != offset);
        Some(last.get_or_insert_with(|| (offset, read(&self.file, offset, 1).freeze())).1.clone())
    }
}

/// Stands in for a lost checksum page, and offers the same row for every extent.
struct Recomputed(Row);

impl ReadPage for Recomputed {
    fn read_page(&self, _: u64) -> Option<Payload> {
        let mut page = PageBuf::zeroed(1);
        (0..ROWS_PER_PAGE).for_each(|physical| put_row(page.bytes_mut(), physical, &self.0));
        Some(page.freeze())
    }
}

/// How far a replica can be trusted, in increasing order. Every level above `Low` is an in-sync replica that
/// knows the newest epoch and configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trust {
    /// The replica is stale, lags behind the others, or is on a damaged drive.
    Low,
    /// The drive has had a power failure, so the replica may have lost unflushed writes.
    Doubt,
    Full,
}

/// One replica of a chunk. `source` is the index of its drive.
#[derive(Clone, Copy)]
struct Replica {
    source: usize,
    trust: Trust,
}

/// The replicas of one chunk that were found.
#[derive(Default)]
struct ChunkReplicas {
    replicas: Vec<Replica>,
    /// Whether they include every in-sync member, so that no newer data can exist elsewhere.
    has_all_in_sync: bool,
}

/// A branch as the drives describe it: a volume, or an earlier state on which clones depend.
pub struct Branch {
    /// Branch id.
    pub id: BranchId,
    /// The volume's newest label on any drive.
    pub label: VolumeLabel,
    /// The chunk size, and the volume size that the newest session recorded.
    pub geometry: Geometry,
    /// For a clone, the branch and generation from which it inherits unwritten blocks.
    pub parent: Option<(BranchId, Generation)>,
    /// The link that has replaced the one to `parent`, after a flatten or a consolidation.
    pub relink: Option<proto::Relink>,
    /// Whether the branch is the current state of a volume.
    pub is_volume: bool,
    /// The generations retained for snapshots and clones.
    pub retained: Generations,
    /// Drives that hold in-sync replicas but were not read.
    pub missing: BTreeSet<(NodeId, DriveId)>,
    /// The epoch under which `geometry` was recorded.
    epoch: Epoch,
    /// Index of the newest retention list on any drive.
    list: CommitIndex,
    chunks: BTreeMap<ChunkIndex, ChunkReplicas>,
}
impl Branch {
    /// Returns the number of chunks for which at least one replica was found.
    #[must_use]
    pub fn chunks_found(&self) -> usize {
        self.chunks.keys().filter(|c| c.0 < self.geometry.chunks()).count()
    }
}

/// The result of writing an image. Ranges are pairs of byte offset and length.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Bytes of recovered data. The rest of the image reads as zeroes.
    pub data: u64,
    /// Ranges for which no drive has an intact copy. They read as zeroes.
    pub lost: Vec<(u64, u64)>,
    /// Ranges that may lack acknowledged writes, because an in-sync replica was not read or none is
    /// trustworthy.
    pub stale: Vec<(u64, u64)>,
    /// Ranges that would come from a parent of which no replica was found.
    pub parentless: Vec<(u64, u64)>,
}

/// Appends a range, merging it with the last one if they are adjacent.
fn push_range(ranges: &mut Vec<(u64, u64)>, offset: u64, length: u64) {
    match ranges.last_mut() {
        Some((start, len)) if *start + *len == offset => *len += length,
        _ => ranges.push((offset, length)),
    }
}

/// A set of offline drives and the branches found on them.
pub struct Salvage {
    cluster: ClusterId,
    sources: Vec<Source>,
    branches: BTreeMap<BranchId, Branch>,
    ciphers: BTreeMap<DataKeyId, Arc<dyn Cipher>>,
    /// One error message per drive that could not be used at all.
    pub unreadable: Vec<String>,
}

/// Reads `blocks` blocks. Unreadable blocks are returned as zeroes, which then fail their checksum.
fn read(file: &Reader, offset: u64, blocks: usize) -> PageBuf {
    let mut buf = PageBuf::zeroed(blocks);
    if file.read_exact_at(buf.bytes_mut(), offset).is_err() {
        for (at, page) in (offset..).step_by(BLOCK).zip(buf.bytes_mut().as_chunks_mut::<BLOCK>().0) {
            if file.read_exact_at(page, at).is_err() {
                page.fill(0);
            }
        }
    }
    buf
}

/// Drives `store` through its mount, executing reads and discarding writes. If `strict` is false, unreadable
/// blocks read as zeroes instead of failing the mount.
fn mount_store(drive: &Drive, file: &Reader, mut store: Store, strict: bool) -> Result<Store, String> {
    let mut pending_io = Vec::new();
    let mut now = Time(0);
    while !store.is_mounted() {
        while let Some(effect) = store.poll() {
            match effect {
                Effect::Io { io, op } => pending_io.push((io, op)),
                Effect::Failed(reason) => return Err(format!("{}: {reason}", name(drive))),
                _ => {}
            }
        }
        let Some((io, op)) = pending_io.pop() else {
            now = now.max(store.next_wake());
            assert!(now != Time::NEVER, "a mounting store waits for an I/O or a timer");
            store.handle(now, Event::Wake);
            continue;
        };
        let result = match op {
            IoOp::Read { offset, blocks } if strict => match file.read_pages(offset, blocks as usize) {
                Ok(buf) => IoResult::Read(buf.freeze()),
                Err(e) => IoResult::Failed(e.raw_os_error().unwrap_or(libc::EIO)),
            },
            IoOp::Read { offset, blocks } => IoResult::Read(read(file, offset, blocks as usize).freeze()),
            IoOp::Write { .. } => IoResult::Written,
            IoOp::Discard { .. } => IoResult::Discarded,
            IoOp::Flush => IoResult::Flushed,
        };
        store.handle(now, Event::Io { io, result });
    }
    Ok(store)
}

/// Names a drive or a slice in messages.
fn name(drive: &Drive) -> String {
    let slice = drive.failure_relay.as_ref().map(|_| format!(" (slice {})", drive.offset / drive.size));
    format!("{}{}", drive.path.display(), slice.unwrap_or_default())
}

/// Reads the superblock leniently, because one intact copy is enough.
fn lenient_superblock(file: &Reader) -> anyhow::Result<Superblock> {
    let copies = &mut |at, blocks: u32| Ok::<_, io::Error>(read(file, at, blocks as usize).freeze());
    Ok(superblock(copies).map_err(|error| anyhow::anyhow!("{error}"))?.1)
}

/// Opens a drive and divides it into its slices.
///
/// If the start of the device was overwritten, its size tells where the further slices could be. If the device was also
/// enlarged, only a search finds them.
fn open_slices(path: &Path) -> anyhow::Result<Vec<Drive>> {
    let drive = open(path, Access::ReadOnly, READ_ONLY_LOCK_WAIT)?;
    let at = |start| lenient_superblock(&Reader::at(drive.fd.try_clone()?.into(), start));
    let further = |slice: Slice| {
        let bytes = slice_bytes(drive.size, slice.count);
        let found = at(u64::from(slice.index) * bytes).ok()?;
        (found.slice == Some(slice) && found.layout.pages * BLOCK as u64 == bytes).then_some(found)
    };
    let mut positions =
        (2..=SLICES_MAX).flat_map(|count| (1..count).map(move |index| Slice { index, count }));
    let found =
        at(0).or_else(|error| positions.find_map(further).or_else(|| search_slice(&drive)).ok_or(error));
    let found = found.map_err(|error| anyhow::anyhow!("{}: {error}", path.display()))?;
    Ok(slices::split(drive, &found)?)
}

/// Searches the first half of a device, where a second slice must begin, for a superblock that is in its proper place.
fn search_slice(drive: &Drive) -> Option<Superblock> {
    let mut file = Reader::new(drive).ok()?;
    if drive.size >= SLOW_SEARCH_BYTES {
        let path = drive.path.display();
        eprintln!("{path}: no superblock; searching for slices. If it had none, omit it to save this time");
    }
    (DRIVE_MIN..=drive.size / 2).step_by(SLICE_STEP).find_map(|start| {
        file.start = start;
        if !read(&file, 0, 1).bytes().starts_with(b"BLOCKDSB") {
            return None;
        }
        let found = lenient_superblock(&file).ok()?;
        (found.layout.pages.checked_mul(u64::from(found.slice?.index) * BLOCK as u64)? == start)
            .then_some(found)
    })
}

impl Source {
    /// Mounts a drive normally, and falls back to the store's salvage mode if that fails.
    fn open(drive: Drive, boot_id: [u8; 16]) -> anyhow::Result<(ClusterId, Source)> {
        let file = Reader::new(&drive)?;
        let header =
            lenient_superblock(&file).map_err(|error| anyhow::anyhow!("{}: {error}", name(&drive)))?;
        anyhow::ensure!(header.drive == drive.id, "{}: holds {} instead", name(&drive), header.drive);
        let params = MountParams {
            size: drive.reach,
            boot_id,
            has_failed: false,
            cluster: header.cluster,
            node: header.node,
            mount_id: MountId(0),
            volatile_cache: drive.volatile_cache,
            now: Time(0),
        };
        let (store, damage) = match mount_store(&drive, &file, Store::new(params), true) {
            Ok(store) => (store, None),
            Err(reason) => {
                // A device that was cut off within a slice, or within the space that was added later, still has the rest.
                let has_start = drive.size >= header.layout.pages * BLOCK as u64;
                let params = MountParams {
                    size: if has_start { drive.size.max(header.layout.end()) } else { drive.size },
                    ..params
                };
                let store = mount_store(&drive, &file, Store::salvage(params), false);
                (store.map_err(anyhow::Error::msg)?, Some(reason))
            }
        };
        let found = store.inventory();
        Ok((header.cluster, Source { drive, file, store, damage, found, last_page: RefCell::default() }))
    }

    /// Describes the blocks of the extent that starts at block `first`. The list is empty if the drive lacks the replica.
    fn blocks(
        &self,
        cluster: ClusterId,
        level: &Level<'_>,
        chunk: ChunkIndex,
        first: u32,
    ) -> Vec<(BlockView, Version)> {
        let describe = |pages: &dyn ReadPage| {
            let blocks =
                self.store.blocks(level.branch, chunk, first..first + BLOCKS_PER_EXTENT, level.view, pages);
            Vec::from_iter(blocks.into_iter().flatten())
        };
        let mut blocks = describe(self);
        let lost = (first..).zip(&blocks).filter(|(_, (state, _))| *state == CHECKSUM_LOST);
        let mut homes = BTreeMap::new();
        for (block, _) in lost {
            let generation = self.store.generation(level.branch, chunk, block, level.view);
            homes.extend(generation.map(|generation| (generation, block)));
        }
        for (generation, block) in homes {
            for row in self.possible_rows(cluster, (level.branch, chunk), block, generation) {
                let pairs = blocks.iter_mut().zip(describe(&Recomputed(row)));
                pairs.filter(|(old, _)| old.0 == CHECKSUM_LOST).for_each(|(old, new)| *old = new);
            }
        }
        blocks
    }

    /// Computes the rows of checksums that the home of `block` in `generation` may have had. The store accepts only
    /// the one that matches the layer's digest.
    fn possible_rows(
        &self,
        cluster: ClusterId,
        (branch, chunk): (BranchId, ChunkIndex),
        block: u32,
        generation: Generation,
    ) -> Vec<Row> {
        if let Some(frames) =
            self.store.read_frames(branch, chunk, block / BLOCKS_PER_EXTENT, generation, self)
        {
            let checksum = |data: &Payload| Checksum::of(cluster, data.bytes()).0;
            return vec![std::array::from_fn(|index| frames[index].as_ref().map_or(0, checksum))];
        }

        let locate = |block| self.store.location(branch, chunk, block, View::At(generation));
        let Some(offset) = locate(block) else { return Vec::new() };
        let first = block - block % BLOCKS_PER_EXTENT;
        let home = offset - u64::from(block - first) * BLOCK as u64;
        let data = read(&self.file, home, BLOCKS).freeze();
        let whole: Row = std::array::from_fn(|index| Checksum::of(cluster, data.block(index)).0);
        // If the cleaner has created the home, the row has zeroes for the pages that were never written.
        let mut partial = whole;
        for ((block, offset), checksum) in (first..).zip((home..).step_by(BLOCK)).zip(&mut partial) {
            if locate(block) != Some(offset) {
                *checksum = 0;
            }
        }
        vec![whole, partial]
    }
}

impl Salvage {
    /// Mounts every usable drive read-only. The others are listed in [`Salvage::unreadable`].
    ///
    /// # Errors
    /// Fails if no drive is usable, if the drives belong to different clusters, or if there are too many.
    pub fn open(paths: &[PathBuf]) -> anyhow::Result<Salvage> {
        let boot = os::boot_id()?;
        let mut sources = Vec::new();
        let mut unreadable = Vec::new();
        let mut cluster = None;
        let mut drives = Vec::new();
        for path in paths {
            match open_slices(path) {
                Ok(slices) => drives.extend(slices),
                Err(reason) => unreadable.push(reason.to_string()),
            }
        }
        if drives.len() > DRIVES_MAX {
            bail!("{} drives or slices were given, but at most {DRIVES_MAX} are supported", drives.len());
        }
        for drive in drives {
            match Source::open(drive, boot) {
                Ok((owner, source)) => {
                    let first = *cluster.get_or_insert(owner);
                    if first != owner {
                        let [a, b] = [first, owner].map(crate::state_dir::format_cluster);
                        bail!("the drives belong to different clusters: {a} and {b}");
                    }
                    sources.push(source);
                }
                Err(reason) => unreadable.push(reason.to_string()),
            }
        }
        let reasons: String = unreadable.iter().map(|reason| format!("\n  {reason}")).collect();
        let cluster = cluster.with_context(|| format!("none of the drives can be read:{reasons}"))?;
        let branches = branches(&sources);
        Ok(Salvage { cluster, sources, branches, ciphers: BTreeMap::new(), unreadable })
    }

    /// Returns all branches, ordered by id.
    pub fn branches(&self) -> impl Iterator<Item = &Branch> {
        self.branches.values()
    }

    /// Returns the data keys that reading a branch, or its generation `at`, takes.
    #[must_use]
    pub fn keys_needed(&self, branch: &Branch, at: Option<Generation>) -> BTreeSet<DataKeyId> {
        // Every ancestor that supplies any chunk also supplies the first one.
        self.levels(branch, at, ChunkIndex(0)).iter().filter_map(|level| level.key).collect()
    }

    /// Supplies a data key.
    pub fn unlock(&mut self, key: &proto::keys::DataKey) {
        self.ciphers.insert(key_wrapping::id_of(key), cipher::new_cipher(key));
    }

    /// Finds a volume by its name, preferably outside the trash, or any branch by its id, such as `b12`.
    ///
    /// # Errors
    /// Fails if nothing matches or if the name is ambiguous.
    pub fn find(&self, name: &str) -> anyhow::Result<&Branch> {
        let mut named: Vec<&Branch> =
            self.branches().filter(|b| b.is_volume && b.label.name == name).collect();
        if named.iter().any(|b| !b.label.in_trash()) {
            named.retain(|b| !b.label.in_trash());
        }
        match named[..] {
            [one] => Ok(one),
            [] => self.branches().find(|b| b.id.to_string() == name).with_context(|| {
                format!("no volume \"{name}\" is on these drives. Omit the volume name to list all volumes")
            }),
            _ => {
                let ids: Vec<String> = named.iter().map(|b| b.id.to_string()).collect();
                bail!(
                    "several volumes have had the name \"{name}\": {}. Select one by its id",
                    ids.join(", ")
                )
            }
        }
    }

    /// Returns the size in bytes of a branch, or of its generation `at`. Drives do not record the size of a
    /// generation, and the volume may have shrunk since, so that size covers any extents beyond the current
    /// end.
    #[must_use]
    pub fn size(&self, branch: &Branch, at: Option<Generation>) -> u64 {
        let last = at.and(branch.chunks.last_key_value());
        let ends = last.into_iter().flat_map(|(chunk, copies)| {
            let start = u64::from(chunk.0) * branch.geometry.chunk_bytes();
            let extents =
                move |replica: &Replica| self.sources[replica.source].store.extents(branch.id, *chunk);
            copies.replicas.iter().flat_map(extents).map(move |(e, _)| start + u64::from(e) * EXTENT as u64)
        });
        // The last extent may straddle the recorded end. Only an extent that starts beyond the end proves
        // an earlier, larger size.
        let beyond = ends.max().filter(|begin| *begin >= branch.geometry.size);
        beyond.map_or(branch.geometry.size, |begin| begin + EXTENT as u64)
    }

    /// Writes the current state of a branch, or its generation `at`, to the empty file `out`, which gets
    /// `size` bytes. `progress` receives the number of bytes processed after each chunk.
    ///
    /// # Errors
    /// Fails if the requested state is not retained, a key is missing, or the file cannot be written. Unreadable data is not an
    /// error and appears in the report.
    pub fn write_image(
        &self,
        branch: &Branch,
        at: Option<Generation>,
        size: u64,
        out: &File,
        mut progress: impl FnMut(u64),
    ) -> anyhow::Result<Report> {
        let Branch { id, label: VolumeLabel { name, .. }, .. } = branch;
        let kept = format_generations(&branch.retained);
        if let Some(Generation(g)) = at.filter(|g| !branch.retained.contains(*g)) {
            bail!("volume \"{name}\" does not retain generation {g}; its retained generations are {kept}");
        }
        if at.is_none() && !branch.is_volume {
            bail!(
                "{id} is no longer a volume, and its last state is partly erased. Select a retained generation \
                 with --generation: {kept}"
            );
        }
        if let Some(key) =
            self.keys_needed(branch, at).into_iter().find(|key| !self.ciphers.contains_key(key))
        {
            bail!(
                "volume \"{name}\" is encrypted with key {key}. Use --keys with a file from `blockctl key \
                 export` that contains it"
            );
        }
        out.set_len(size)?;
        let mut report = Report::default();
        let mut buf = PageBuf::zeroed(BLOCKS);
        let chunks = u32::try_from(size.div_ceil(branch.geometry.chunk_bytes())).unwrap_or(u32::MAX);
        for chunk in (0..chunks).map(ChunkIndex) {
            let levels = self.levels(branch, at, chunk);
            let start = u64::from(chunk.0) * branch.geometry.chunk_bytes();
            let end = size.min(start + branch.geometry.chunk_bytes());
            for (first, offset) in (0..).step_by(BLOCKS).zip((start..end).step_by(EXTENT)) {
                let length = usize::try_from(end - offset).map_or(EXTENT, |left| left.min(EXTENT));
                self.recover_extent(&levels, chunk, first, &mut buf, (offset, length), &mut report, out)?;
            }
            progress(end);
        }
        out.sync_all()?;
        Ok(report)
    }

    /// Returns the branches to search for the blocks of `chunk`: the branch itself and then its ancestors.
    fn levels(&self, branch: &Branch, at: Option<Generation>, chunk: ChunkIndex) -> Vec<Level<'_>> {
        let mut levels = Vec::new();
        let mut next = Some((branch.id, at.map_or(View::Head, View::At)));
        let mut end = u64::MAX;
        while let Some((id, view)) = next.take() {
            let known = self.branches.get(&id);
            // A parent can be smaller than its clone. Blocks beyond its end are zeroes.
            let copies = known.and_then(|b| b.chunks.get(&chunk));
            if copies.is_none() && known.is_some_and(|b| chunk.0 >= b.geometry.chunks()) {
                break;
            }
            levels.push(Level { branch: id, view, copies, end, key: known.and_then(|b| b.label.key) });
            let applies = |relink: &proto::Relink| !matches!(view, View::At(at) if at < relink.from);
            let parent = match known.and_then(|b| b.relink).filter(applies) {
                Some(relink) => {
                    let start = u64::from(chunk.0) * branch.geometry.chunk_bytes();
                    let bytes = relink.parent.map_or(0, |level| level.size).saturating_sub(start);
                    end = end.min(bytes.div_ceil(BLOCK as u64));
                    relink.point()
                }
                None => known.and_then(|b| b.parent),
            };
            next = parent.map(|(parent, g)| (parent, View::At(g)));
        }
        levels
    }

    /// Recovers the extent that starts at block `first` of `chunk`, writes it to `out` and updates the
    /// report.
    #[expect(clippy::too_many_arguments, reason = "the arguments locate one extent and its destination")]
    fn recover_extent(
        &self,
        levels: &[Level<'_>],
        chunk: ChunkIndex,
        first: u32,
        buf: &mut PageBuf,
        (offset, length): (u64, usize),
        report: &mut Report,
        out: &File,
    ) -> io::Result<()> {
        let mut expected = self.expected(levels, chunk, first);
        if expected.iter().all(|block| block.state == Content::Zero && !block.stale) {
            return Ok(());
        }
        buf.bytes_mut().fill(0);
        let locate = |block: &Expected, i: u32, source: usize| {
            let level = &levels[block.level];
            self.sources[source].store.location(level.branch, chunk, first + i, level.view)
        };
        self.read_coalesced(&expected, buf, &locate);
        for (i, block) in (0_u32..).zip(&mut expected) {
            let Content::Data { sum, sources } = block.state else { continue };
            let bytes = &mut buf.bytes_mut()[i as usize * BLOCK..][..BLOCK];
            let mut others = (0..self.sources.len()).filter(|p| sources >> p & 1 == 1);
            let good = Checksum::of(self.cluster, bytes) == sum
                || others.any(|source| {
                    let level = &levels[block.level];
                    let source = &self.sources[source];
                    let found = source.store.read_block(level.branch, chunk, first + i, level.view, source);
                    let Some(found) = found else { return false };
                    bytes.copy_from_slice(found.bytes());
                    Checksum::of(self.cluster, bytes) == sum
                });
            if !good {
                bytes.fill(0);
                block.state = Content::Lost;
            } else if let Some(key) = levels[block.level].key {
                let ciphertext = PageBuf::copy_of(bytes);
                self.ciphers[&key].decrypt(offset / BLOCK as u64 + u64::from(i), ciphertext.bytes(), bytes);
            }
        }
        for (i, block) in expected.iter().enumerate().take_while(|(i, _)| i * BLOCK < length) {
            let from = offset + (i * BLOCK) as u64;
            let bytes = (length - i * BLOCK).min(BLOCK) as u64;
            match block.state {
                Content::Parentless => push_range(&mut report.parentless, from, bytes),
                Content::Lost => push_range(&mut report.lost, from, bytes),
                Content::Data { .. } => report.data += bytes,
                Content::Zero => {}
            }
            if block.stale && matches!(block.state, Content::Data { .. } | Content::Zero) {
                push_range(&mut report.stale, from, bytes);
            }
        }
        let any = expected.iter().any(|block| matches!(block.state, Content::Data { .. }));
        if any { out.write_all_at(&buf.bytes()[..length], offset) } else { Ok(()) }
    }

    /// Reads each block from its first candidate drive, coalescing adjacent blocks. The caller verifies the
    /// checksums and retries failed blocks individually, which also decodes the compressed ones.
    fn read_coalesced(
        &self,
        expected: &[Expected; BLOCKS],
        buf: &mut PageBuf,
        locate: &impl Fn(&Expected, u32, usize) -> Option<u64>,
    ) {
        let mut runs: Vec<(usize, u64, usize, usize)> = Vec::with_capacity(BLOCKS);
        for (i, block) in (0_u32..).zip(expected) {
            let Content::Data { sources, .. } = block.state else { continue };
            let source = sources.trailing_zeros() as usize;
            let Some(at) = locate(block, i, source) else { continue };
            match runs.last_mut() {
                Some((p, start, first, count))
                    if *p == source
                        && *start + (*count * BLOCK) as u64 == at
                        && *first + *count == i as usize =>
                {
                    *count += 1;
                }
                _ => runs.push((source, at, i as usize, 1)),
            }
        }
        for (source, at, first, count) in runs {
            let bytes = &mut buf.bytes_mut()[first * BLOCK..][..count * BLOCK];
            if self.sources[source].file.read_exact_at(bytes, at).is_err() {
                bytes.fill(0);
            }
        }
    }

    /// Determines the expected content of each block of an extent, and the drives that should have it.
    fn expected(&self, levels: &[Level<'_>], chunk: ChunkIndex, first: u32) -> [Expected; BLOCKS] {
        let mut expected = [Expected { level: 0, state: Content::Zero, stale: false }; BLOCKS];
        // `unresolved` has one bit for each block that no level has provided yet.
        let mut unresolved = u16::MAX;
        let mut stale = false;
        for (number, level) in levels.iter().enumerate() {
            let within = level.end.saturating_sub(first.into()).min(BLOCKS_PER_EXTENT.into());
            unresolved &= u16::try_from((1_u32 << within) - 1).expect("an extent has 16 blocks");
            if unresolved == 0 {
                break;
            }
            // No replica of this level was found, so the content of the unresolved blocks is unknown.
            let Some(copies) = level.copies else {
                let rest = expected.iter_mut().enumerate().filter(|(i, _)| unresolved >> i & 1 == 1);
                let state = if number == 0 { Content::Lost } else { Content::Parentless };
                rest.for_each(|(_, block)| block.state = state);
                unresolved = 0;
                break;
            };
            let trust = copies.replicas.iter().map(|replica| replica.trust).max().unwrap_or(Trust::Low);
            stale |= trust == Trust::Low || !copies.has_all_in_sync;
            let describe = |replica: &Replica| {
                (*replica, self.sources[replica.source].blocks(self.cluster, level, chunk, first))
            };
            let described = Vec::from_iter(copies.replicas.iter().map(describe));
            for (i, expected) in expected.iter_mut().enumerate() {
                if unresolved >> i & 1 == 0 {
                    continue;
                }
                let votes =
                    described.iter().filter_map(|(replica, blocks)| Some((*replica, *blocks.get(i)?)));
                let (state, sources) = elect(votes, trust);
                let state = match state {
                    BlockView::Absent => continue,
                    BlockView::Zero => Content::Zero,
                    BlockView::Data(sum) => Content::Data { sum, sources },
                };
                *expected = Expected { level: number, state, stale };
                unresolved &= !(1 << i);
            }
        }
        // Blocks that no level has are zeroes, which is uncertain if any level was stale.
        expected
            .iter_mut()
            .enumerate()
            .filter(|(i, _)| unresolved >> i & 1 == 1)
            .for_each(|(_, block)| block.stale = stale);
        expected
    }

    /// Returns the paths of the drives in use.
    pub fn drives(&self) -> impl Iterator<Item = &Path> {
        self.sources
            .chunk_by(|a, b| a.drive.path == b.drive.path)
            .map(|slices| slices[0].drive.path.as_path())
    }

    /// Returns one message per drive that is damaged but still in use.
    pub fn damaged(&self) -> impl Iterator<Item = &str> {
        self.sources.iter().filter_map(|p| p.damage.as_deref())
    }
}

/// Returns the state of a block according to the replicas with this `trust`, and the drives that may have its data.
fn elect(
    votes: impl Iterator<Item = (Replica, (BlockView, Version))> + Clone,
    trust: Trust,
) -> (BlockView, u128) {
    let mut best = (BlockView::Absent, Version::ZERO);
    for (_, (state, version)) in votes.clone().filter(|(replica, _)| replica.trust == trust) {
        // A fully trusted replica has every acknowledged write, so its checksum can replace a lost one of any version.
        let wins = match (state, best.0) {
            _ if state == best.0 => version > best.1,
            (BlockView::Data(_), CHECKSUM_LOST) => trust == Trust::Full || version >= best.1,
            (CHECKSUM_LOST, BlockView::Data(_)) => trust != Trust::Full && version > best.1,
            _ => version > best.1,
        };
        if wins {
            best = (state, version);
        }
    }
    // Less trusted replicas do not determine the checksum, but they can supply matching data.
    let candidates = votes.filter(|(_, (state, _))| [best.0, CHECKSUM_LOST].contains(state));
    (best.0, candidates.fold(0, |sources, (replica, _)| sources | 1 << replica.source))
}

/// One branch in a clone's chain of ancestors, with its replicas of the current chunk.
struct Level<'a> {
    branch: BranchId,
    view: View,
    /// `None` if no replica was found.
    copies: Option<&'a ChunkReplicas>,
    /// The level supplies only the blocks of the chunk below this one.
    end: u64,
    /// The key with which its blocks are encrypted.
    key: Option<DataKeyId>,
}

/// The expected content of one block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Zero,
    /// Data with this checksum, which the drives in the bit mask `sources` should have.
    Data {
        sum: Checksum,
        sources: u128,
    },
    /// No intact copy exists.
    Lost,
    /// The block would come from a parent of which no replica was found.
    Parentless,
}

/// The expected content of a block, the level that provides it, and whether it may be out of date.
#[derive(Clone, Copy)]
struct Expected {
    level: usize,
    state: Content,
    stale: bool,
}

/// Formats a set of generations for display, such as `3, 7..9`.
#[must_use]
pub fn format_generations(kept: &Generations) -> String {
    let range = |(a, b): &(Generation, Generation)| {
        if a == b { a.0.to_string() } else { format!("{}..{}", a.0, b.0) }
    };
    match kept.ranges() {
        [] => "none".into(),
        ranges => ranges.iter().map(range).collect::<Vec<_>>().join(", "),
    }
}

/// Merges the inventories of all drives. Each branch gets the newest retention list, label and size.
fn branches(sources: &[Source]) -> BTreeMap<BranchId, Branch> {
    let mut branches: BTreeMap<BranchId, Branch> = BTreeMap::new();
    let mut found: BTreeMap<(BranchId, ChunkIndex), Vec<DriveReplica<'_>>> = BTreeMap::new();
    for (source, inventory) in
        sources.iter().enumerate().flat_map(|(i, p)| p.found.iter().map(move |inventory| (i, inventory)))
    {
        let named = inventory.retention.index == CommitIndex(0) || inventory.retention.has_volume;
        let merged = branches.entry(inventory.branch).or_insert_with(|| Branch {
            id: inventory.branch,
            label: inventory.label.clone(),
            epoch: inventory.epoch,
            geometry: inventory.geometry,
            parent: inventory.parent,
            relink: None,
            is_volume: named,
            retained: inventory.retention.retained.clone(),
            missing: BTreeSet::new(),
            list: inventory.retention.index,
            chunks: BTreeMap::new(),
        });
        (merged.epoch, merged.geometry.size) =
            (merged.epoch, merged.geometry.size).max((inventory.epoch, inventory.geometry.size));
        merged.label.update(&inventory.label);
        merged.parent = merged.parent.min(inventory.parent);
        let relink = proto::Relink::furthest(merged.relink.into_iter().chain(inventory.relink));
        merged.relink = relink.filter(|relink| relink.point() <= merged.parent);
        if inventory.retention.index > merged.list {
            merged.list = inventory.retention.index;
            merged.is_volume = named;
            merged.retained = inventory.retention.retained.clone();
        }
        for replica in &inventory.replicas {
            found.entry((inventory.branch, replica.chunk)).or_default().push(DriveReplica {
                source,
                epoch: inventory.epoch,
                replica,
            });
        }
    }
    for ((branch, chunk), found) in found {
        let merged = branches.get_mut(&branch).expect("the first loop inserted every branch");
        let (copies, missing) = copies(sources, branch, &found);
        merged.chunks.insert(chunk, copies);
        merged.missing.extend(missing);
    }
    branches
}

/// A replica as its drive describes it.
struct DriveReplica<'a> {
    source: usize,
    epoch: Epoch,
    replica: &'a ReplicaInventory,
}

/// Assigns a trust level to each replica of a chunk, and lists the in-sync members that were not read. metad
/// applies the same rule when it rebuilds its state from the drives. See
/// `docs/internals/consistency.md#metadata-loss`.
fn copies(
    sources: &[Source],
    branch: BranchId,
    found: &[DriveReplica<'_>],
) -> (ChunkReplicas, Vec<(NodeId, DriveId)>) {
    let lineage = |candidate: &DriveReplica<'_>| candidate.epoch.0 >> (32 - LINEAGE_BITS);
    let newest =
        found.iter().max_by_key(|candidate| (lineage(candidate), candidate.replica.configuration.number));
    let newest = &newest.expect("a chunk has at least one copy here").replica.configuration;
    let replica_of = |member: &Member| {
        let matches = |candidate: &&DriveReplica<'_>| {
            sources[candidate.source].store.drive_id() == Some(member.location.drive)
                && candidate.replica.incarnation == member.location.incarnation
        };
        found.iter().find(matches)
    };
    let rank = |candidate: &DriveReplica<'_>| (candidate.epoch, candidate.replica.configuration.number);
    let best = newest.in_sync().filter_map(replica_of).map(rank).max();
    let missing: Vec<(NodeId, DriveId)> = newest
        .in_sync()
        .filter(|member| replica_of(member).is_none())
        .map(|member| (member.location.node, member.location.drive))
        .collect();
    let trust = |candidate: &DriveReplica<'_>| {
        let source = &sources[candidate.source];
        let in_sync =
            newest.in_sync().any(|member| replica_of(member).is_some_and(|o| o.source == candidate.source));
        if !in_sync || source.damage.is_some() || Some(rank(candidate)) != best {
            Trust::Low
        } else if source.store.in_doubt().contains(&branch) {
            Trust::Doubt
        } else {
            Trust::Full
        }
    };
    let replicas =
        found.iter().map(|candidate| Replica { source: candidate.source, trust: trust(candidate) }).collect();
    (ChunkReplicas { replicas, has_all_in_sync: missing.is_empty() }, missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_checksum_is_replaced_only_by_one_that_is_known_to_be_current() {
        let known = BlockView::Data(Checksum(7));
        for (trust, seq, expected) in [
            (Trust::Full, 1, (known, 0b11)),
            (Trust::Doubt, 2, (known, 0b11)),
            (Trust::Doubt, 1, (CHECKSUM_LOST, 0b01)),
        ] {
            let vote = |source, state, seq| (Replica { source, trust }, (state, Version::new(Epoch(1), seq)));
            let votes = [vote(0, CHECKSUM_LOST, 2), vote(1, known, seq)];
            assert_eq!(elect(votes.into_iter(), trust), expected);
            assert_eq!(elect(votes.into_iter().rev(), trust), expected);
        }
    }
}
