//! Offline recovery of a volume from its drives, without metad or a running blockd.
//!
//! Each drive is mounted with the regular store, including journal replay, but all writes are discarded and
//! damaged structures are skipped. The replicas of each chunk are then merged block by block:
//!
//! 1. The newest chunk configuration on any drive determines which replicas are in-sync.
//! 2. The most trustworthy of those replicas determine each block's expected checksum.
//! 3. The data may come from any replica whose copy matches that checksum.
//!
//! The result is known to be current only if every in-sync replica was read. Otherwise the [`Report`] marks
//! the range as stale. See `docs/guides/salvage.md`.

use crate::device::{Access, Drive, LOOK_WAIT, open};
use crate::state_dir::boot_id;
use proto::found::{FoundBranch, FoundReplica};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, EXTENT, LINEAGE_BITS};
use proto::message::View;
use proto::record::Sum;
use proto::{BranchId, ChunkIndex, ClusterId, DriveId, Epoch, Generation, Generations, Geometry};
use proto::{ListIndex, Member, NodeId, OpenId, PageBuf, Time, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use store::event::{Event, IoOp, IoResult};
use store::inspect::superblock;
use store::view::{BlockView, BytesAt};
use store::{Effect, OpenParams, Store};

/// Maximum number of drives in one run. Sets of drives are stored as 128-bit masks.
pub const DRIVES_MAX: usize = 128;
const BLOCKS: usize = BLOCKS_PER_EXTENT as usize;

/// The reason why a salvage could not run.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// No drive is readable. Holds one error per drive.
    #[error("none of the drives can be read:{}", .0.iter().map(|b| format!("\n  {b}")).collect::<String>())]
    NoDrive(Vec<String>),
    /// The drives belong to at least these two clusters.
    #[error("the drives are of different clusters: {0} and {1}")]
    Clusters(String, String),
    /// More than [`DRIVES_MAX`] drives were given.
    #[error("{0} drives: at most {DRIVES_MAX} can be read together")]
    TooMany(usize),
    /// No volume or branch has this name.
    #[error("no volume \"{0}\" on these drives. Without a name all that are there are listed")]
    Unknown(String),
    /// Several volumes have had this name.
    #[error("several volumes were called \"{name}\": {ids}. Name one by its id")]
    Several { name: String, ids: String },
    #[error(
        "{name} is no volume any more: what it was last is partly erased. Name one of the generations that are kept: {kept}"
    )]
    /// The branch is no longer a volume, so only its retained generations are complete.
    Past { name: String, kept: String },
    /// The requested generation is not retained.
    #[error("volume \"{name}\" keeps no generation {generation}; it has {kept}")]
    Generation { name: String, generation: u32, kept: String },
    /// The image could not be written, or the boot id could not be read.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A drive and the store that was mounted on it.
struct Piece {
    drive: Drive,
    file: File,
    store: Store,
    /// Why a regular mount fails, if it does. An unknown amount of flushed data is then missing.
    damage: Option<String>,
    found: Vec<FoundBranch>,
}

/// How far a replica can be trusted, in increasing order. Every level above `Low` is an in-sync replica that
/// knows the newest epoch and configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trust {
    /// The replica is stale, lags behind the others, or is on a damaged drive.
    Little,
    /// The replica is known to have lost a write in a power failure.
    Lost,
    /// The drive has had a power failure, so the replica may have lost unflushed writes.
    Doubt,
    Full,
}

/// One replica of a chunk. `source` is the index of its drive.
#[derive(Clone, Copy)]
struct Held {
    piece: usize,
    trust: Trust,
}

/// The replicas of one chunk that were found.
#[derive(Default)]
struct Copies {
    held: Vec<Held>,
    /// Whether they include every in-sync member, so that no newer data can exist elsewhere.
    all: bool,
}

/// A branch as the drives describe it: a volume, or an earlier state on which clones depend.
pub struct Branch {
    /// Branch id.
    pub id: BranchId,
    /// Name of the volume, as stored on the drives.
    pub name: String,
    /// Chunk size, and the largest volume size that any drive has recorded.
    pub geometry: Geometry,
    /// For a clone, the branch and generation from which it inherits unwritten blocks.
    pub parent: Option<(BranchId, Generation)>,
    /// Whether the branch is the current state of a volume.
    pub named: bool,
    /// The generations retained for snapshots and clones.
    pub kept: Generations,
    /// Drives that hold in-sync replicas but were not read.
    pub missing: BTreeSet<(NodeId, DriveId)>,
    /// Index of the newest retention list on any drive.
    list: ListIndex,
    chunks: BTreeMap<ChunkIndex, Copies>,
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
    /// Ranges that would come from a parent of which no replica was found. Nothing is missing there if the
    /// clone was flattened.
    pub parentless: Vec<(u64, u64)>,
}

/// Appends a range, merging it with the last one if they are adjacent.
fn add(ranges: &mut Vec<(u64, u64)>, offset: u64, length: u64) {
    match ranges.last_mut() {
        Some((start, len)) if *start + *len == offset => *len += length,
        _ => ranges.push((offset, length)),
    }
}

/// A set of offline drives and the branches found on them.
pub struct Salvage {
    pieces: Vec<Piece>,
    branches: BTreeMap<BranchId, Branch>,
    /// One error message per drive that could not be used at all.
    pub unreadable: Vec<String>,
}

/// Reads `blocks` blocks. Unreadable blocks are returned as zeroes, which then fail their checksum.
fn read(file: &File, offset: u64, blocks: usize) -> PageBuf {
    let mut buf = PageBuf::zeroed(blocks);
    if file.read_exact_at(buf.bytes_mut(), offset).is_err() {
        for (at, page) in (offset..).step_by(BLOCK).zip(buf.bytes_mut().chunks_exact_mut(BLOCK)) {
            if file.read_exact_at(page, at).is_err() {
                page.fill(0);
            }
        }
    }
    buf
}

/// Drives `store` through its mount, executing reads and discarding writes. If `strict` is false, unreadable
/// blocks read as zeroes instead of failing the mount.
fn opened(drive: &Drive, file: &File, mut store: Store, strict: bool) -> Result<Store, String> {
    let mut asked = Vec::new();
    while !store.is_open() {
        while let Some(effect) = store.poll() {
            match effect {
                Effect::Io { io, op } => asked.push((io, op)),
                Effect::Failed(why) => return Err(format!("{}: {why}", drive.path.display())),
                _ => {}
            }
        }
        let (io, op) = asked.pop().expect("a store that opens waits for its drive");
        let result = match op {
            IoOp::Read { offset, blocks } if strict => {
                let mut buf = PageBuf::zeroed(blocks as usize);
                match file.read_exact_at(buf.bytes_mut(), offset) {
                    Ok(()) => IoResult::Read(buf.freeze()),
                    Err(e) => IoResult::Failed(e.raw_os_error().unwrap_or(libc::EIO)),
                }
            }
            IoOp::Read { offset, blocks } => IoResult::Read(read(file, offset, blocks as usize).freeze()),
            IoOp::Write { .. } => IoResult::Written,
            IoOp::Flush => IoResult::Flushed,
        };
        store.handle(Time(0), Event::Io { io, result });
    }
    Ok(store)
}

impl Piece {
    /// Mounts a drive normally, and falls back to the store's salvage mode if that fails.
    fn open(path: &Path, boot: [u8; 16]) -> anyhow::Result<(ClusterId, Piece)> {
        let drive = open(path, Access::ReadOnly, LOOK_WAIT)?;
        let file = File::from(drive.fd.try_clone()?);
        // Read leniently, because one intact superblock copy is enough.
        let copies = &mut |at, blocks: u32| Ok::<_, io::Error>(read(&file, at, blocks as usize).freeze());
        let (_, s) = superblock(copies).map_err(|e| anyhow::anyhow!("{}: {e}", path.display()))?;
        let params = OpenParams {
            size: drive.size,
            boot,
            cluster: s.cluster,
            node: s.node,
            opening: OpenId(0),
            volatile_cache: drive.volatile_cache,
            now: Time(0),
        };
        let (store, damage) = match opened(&drive, &file, Store::new(params), true) {
            Ok(store) => (store, None),
            Err(why) => {
                let store = opened(&drive, &file, Store::salvage(params), false);
                (store.map_err(anyhow::Error::msg)?, Some(why))
            }
        };
        let found = store.found();
        Ok((s.cluster, Piece { drive, file, store, damage, found }))
    }
}

impl Salvage {
    /// Mounts every usable drive read-only. The others are listed in [`Salvage::unreadable`].
    ///
    /// # Errors
    /// Fails if no drive is usable, if the drives belong to different clusters, or if there are too many.
    pub fn open(paths: &[PathBuf]) -> Result<Salvage, SalvageError> {
        if paths.len() > DRIVES_MAX {
            return Err(SalvageError::TooMany(paths.len()));
        }
        let boot = boot_id()?;
        let (mut pieces, mut unreadable, mut cluster) = (Vec::new(), Vec::new(), None);
        for path in paths {
            match Piece::open(path, boot) {
                Ok((of, piece)) => {
                    let first = *cluster.get_or_insert(of);
                    if first != of {
                        let [a, b] = [first, of].map(crate::config::show_cluster);
                        return Err(SalvageError::Clusters(a, b));
                    }
                    pieces.push(piece);
                }
                Err(why) => unreadable.push(format!("{why:#}")),
            }
        }
        if pieces.is_empty() {
            return Err(SalvageError::NoDrive(unreadable));
        }
        let branches = branches(&pieces);
        Ok(Salvage { pieces, branches, unreadable })
    }

    /// Returns all branches, ordered by id.
    pub fn branches(&self) -> impl Iterator<Item = &Branch> {
        self.branches.values()
    }

    /// Finds a volume by its name, or any branch by its id, such as `b12`.
    ///
    /// # Errors
    /// Fails if nothing matches or if the name is ambiguous.
    pub fn find(&self, name: &str) -> Result<&Branch, SalvageError> {
        let named: Vec<&Branch> = self.branches().filter(|b| b.named && b.name == name).collect();
        match named[..] {
            [one] => Ok(one),
            [] => {
                let by_id = self.branches().find(|b| b.id.to_string() == name);
                by_id.ok_or_else(|| SalvageError::Unknown(name.into()))
            }
            _ => {
                let ids: Vec<String> = named.iter().map(|b| b.id.to_string()).collect();
                Err(SalvageError::Several { name: name.into(), ids: ids.join(", ") })
            }
        }
    }

    /// Returns the size of a branch in bytes, as far as the drives know it. Drives record the size only when
    /// chunks are added, so it is extended to cover any extents that lie beyond it.
    #[must_use]
    pub fn size(&self, branch: &Branch) -> u64 {
        let last = branch.chunks.last_key_value();
        let ends = last.into_iter().flat_map(|(chunk, copies)| {
            let start = u64::from(chunk.0) * branch.geometry.chunk_bytes();
            let of = move |h: &Held| self.pieces[h.piece].store.extents(branch.id, *chunk);
            copies.held.iter().flat_map(of).map(move |(e, _)| start + u64::from(e) * EXTENT as u64)
        });
        // The last extent may straddle the recorded end. Only an extent that starts beyond the end proves
        // growth.
        let beyond = ends.max().filter(|begin| *begin >= branch.geometry.size);
        beyond.map_or(branch.geometry.size, |begin| begin + EXTENT as u64)
    }

    /// Writes the current state of a branch, or its generation `at`, to the empty file `out`, which gets
    /// `size` bytes. `progress` receives the number of bytes processed after each chunk.
    ///
    /// # Errors
    /// Fails if the requested state is not retained or the file cannot be written. Unreadable data is not an
    /// error and appears in the report.
    pub fn write_out(
        &self,
        branch: &Branch,
        at: Option<Generation>,
        size: u64,
        out: &File,
        mut progress: impl FnMut(u64),
    ) -> Result<Report, SalvageError> {
        if let Some(g) = at.filter(|g| !branch.kept.contains(*g)) {
            let kept = show_kept(&branch.kept);
            return Err(SalvageError::Generation { name: branch.name.clone(), generation: g.0, kept });
        }
        if at.is_none() && !branch.named {
            let kept = show_kept(&branch.kept);
            return Err(SalvageError::Past { name: branch.id.to_string(), kept });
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
                self.extent(&levels, chunk, first, &mut buf, (offset, length), &mut report, out)?;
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
        while let Some((id, view)) = next.take() {
            let known = self.branches.get(&id);
            // A parent can be smaller than its clone. Blocks beyond its end are zeroes.
            let copies = known.and_then(|b| b.chunks.get(&chunk));
            if copies.is_none() && known.is_some_and(|b| chunk.0 >= b.geometry.chunks()) {
                break;
            }
            levels.push(Level { branch: id, view, copies });
            next = known.and_then(|b| b.parent).map(|(parent, g)| (parent, View::At(g)));
        }
        levels
    }

    /// Recovers the extent that starts at block `first` of `chunk`, writes it to `out` and updates the
    /// report.
    #[expect(clippy::too_many_arguments, reason = "one extent's place, and where it goes")]
    fn extent(
        &self,
        levels: &[Level<'_>],
        chunk: ChunkIndex,
        first: u32,
        buf: &mut PageBuf,
        (offset, length): (u64, usize),
        report: &mut Report,
        out: &File,
    ) -> io::Result<()> {
        let mut wanted = self.wanted(levels, chunk, first);
        if wanted.iter().all(|w| w.state == State::Zero && !w.stale) {
            return Ok(());
        }
        buf.bytes_mut().fill(0);
        let place = |w: &Wanted, i: u32, piece: usize| {
            let level = &levels[w.level];
            self.pieces[piece].store.bytes_at(level.branch, chunk, first + i, level.view)
        };
        self.read_at_once(&wanted, buf, &place);
        for (i, w) in (0_u32..).zip(&mut wanted) {
            let State::Data { sum, pieces } = w.state else { continue };
            let bytes = &mut buf.bytes_mut()[i as usize * BLOCK..][..BLOCK];
            let mut others = (0..self.pieces.len()).filter(|p| pieces >> p & 1 == 1);
            let good = Sum::of(bytes) == sum
                || others.any(|piece| {
                    match place(w, i, piece) {
                        Some(BytesAt::Drive(at)) => {
                            bytes.copy_from_slice(read(&self.pieces[piece].file, at, 1).bytes());
                        }
                        Some(BytesAt::Memory(payload)) => bytes.copy_from_slice(payload.bytes()),
                        None => return false,
                    }
                    Sum::of(bytes) == sum
                });
            if !good {
                bytes.fill(0);
                w.state = State::Lost;
            }
        }
        for (i, w) in wanted.iter().enumerate().take_while(|(i, _)| i * BLOCK < length) {
            let (from, bytes) = (offset + (i * BLOCK) as u64, (length - i * BLOCK).min(BLOCK) as u64);
            match w.state {
                State::Parentless => add(&mut report.parentless, from, bytes),
                State::Lost => add(&mut report.lost, from, bytes),
                State::Data { .. } => report.data += bytes,
                State::Zero => {}
            }
            if w.stale && matches!(w.state, State::Data { .. } | State::Zero) {
                add(&mut report.stale, from, bytes);
            }
        }
        let any = wanted.iter().any(|w| matches!(w.state, State::Data { .. }));
        if any { out.write_all_at(&buf.bytes()[..length], offset) } else { Ok(()) }
    }

    /// Reads each block from its first candidate drive, coalescing adjacent blocks. The caller verifies the
    /// checksums and retries failed blocks individually.
    fn read_at_once(
        &self,
        wanted: &[Wanted; BLOCKS],
        buf: &mut PageBuf,
        place: &impl Fn(&Wanted, u32, usize) -> Option<BytesAt>,
    ) {
        let mut runs: Vec<(usize, u64, usize, usize)> = Vec::with_capacity(BLOCKS);
        for (i, w) in (0_u32..).zip(wanted) {
            let State::Data { pieces, .. } = w.state else { continue };
            let piece = pieces.trailing_zeros() as usize;
            let Some(BytesAt::Drive(at)) = place(w, i, piece) else { continue };
            match runs.last_mut() {
                Some((p, start, first, count))
                    if *p == piece
                        && *start + (*count * BLOCK) as u64 == at
                        && *first + *count == i as usize =>
                {
                    *count += 1;
                }
                _ => runs.push((piece, at, i as usize, 1)),
            }
        }
        for (piece, at, first, count) in runs {
            let bytes = &mut buf.bytes_mut()[first * BLOCK..][..count * BLOCK];
            if self.pieces[piece].file.read_exact_at(bytes, at).is_err() {
                bytes.fill(0);
            }
        }
    }

    /// Determines the expected content of each block of an extent, and the drives that should have it.
    fn wanted(&self, levels: &[Level<'_>], chunk: ChunkIndex, first: u32) -> [Wanted; BLOCKS] {
        let mut wanted = [Wanted { level: 0, state: State::Zero, stale: false }; BLOCKS];
        // `unresolved` has one bit for each block that no level has provided yet.
        let (mut open, mut stale) = (u16::MAX, false);
        for (number, level) in levels.iter().enumerate() {
            if open == 0 {
                break;
            }
            // No replica of this level was found, so the content of the unresolved blocks is unknown.
            let Some(copies) = level.copies else {
                let rest = wanted.iter_mut().enumerate().filter(|(i, _)| open >> i & 1 == 1);
                let state = if number == 0 { State::Lost } else { State::Parentless };
                rest.for_each(|(_, w)| w.state = state);
                open = 0;
                break;
            };
            let trust = copies.held.iter().map(|h| h.trust).max().unwrap_or(Trust::Little);
            stale |= trust == Trust::Little || !copies.all;
            let mut best = [(BlockView::Absent, Version::ZERO, 0_u128); BLOCKS];
            let (voters, others): (Vec<&Held>, Vec<&Held>) =
                copies.held.iter().partition(|h| h.trust == trust);
            let view = |h: &Held| {
                let blocks = first..first + BLOCKS_PER_EXTENT;
                self.pieces[h.piece].store.blocks(level.branch, chunk, blocks, level.view)
            };
            for h in voters {
                for (best, (state, version)) in best.iter_mut().zip(view(h).into_iter().flatten()) {
                    let bit = 1 << h.piece;
                    if state == best.0 {
                        *best = (state, version.max(best.1), best.2 | bit);
                    } else if version > best.1 {
                        *best = (state, version, bit);
                    }
                }
            }
            // Less trusted replicas do not determine the checksum, but they can supply matching data.
            for h in others {
                for (best, (state, _)) in best.iter_mut().zip(view(h).into_iter().flatten()) {
                    best.2 |= u128::from(state == best.0) << h.piece;
                }
            }
            for (i, (state, _, pieces)) in best.into_iter().enumerate() {
                if open >> i & 1 == 0 {
                    continue;
                }
                let state = match state {
                    BlockView::Absent => continue,
                    BlockView::Zero => State::Zero,
                    BlockView::Data(sum) => State::Data { sum, pieces },
                };
                wanted[i] = Wanted { level: number, state, stale };
                open &= !(1 << i);
            }
        }
        // Blocks that no level has are zeroes, which is uncertain if any level was stale.
        wanted.iter_mut().enumerate().filter(|(i, _)| open >> i & 1 == 1).for_each(|(_, w)| w.stale = stale);
        wanted
    }

    /// Returns the paths of the drives in use.
    pub fn drives(&self) -> impl Iterator<Item = &Path> {
        self.pieces.iter().map(|p| p.drive.path.as_path())
    }

    /// Returns one message per drive that is damaged but still in use.
    pub fn damaged(&self) -> impl Iterator<Item = &str> {
        self.pieces.iter().filter_map(|p| p.damage.as_deref())
    }
}

/// One branch in a clone's chain of ancestors, with its replicas of the current chunk.
struct Level<'a> {
    branch: BranchId,
    view: View,
    /// `None` if no replica was found.
    copies: Option<&'a Copies>,
}

/// The expected content of one block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Zero,
    /// Data with this checksum, which the drives in the bit mask `sources` should have.
    Data {
        sum: Sum,
        pieces: u128,
    },
    /// No intact copy exists.
    Lost,
    /// The block would come from a parent of which no replica was found.
    Parentless,
}

/// The expected content of a block, the level that provides it, and whether it may be out of date.
#[derive(Clone, Copy)]
struct Wanted {
    level: usize,
    state: State,
    stale: bool,
}

/// Formats a set of generations for display, such as `3, 7..9`.
#[must_use]
pub fn show_kept(kept: &Generations) -> String {
    let range = |(a, b): &(Generation, Generation)| {
        if a == b { a.0.to_string() } else { format!("{}..{}", a.0, b.0) }
    };
    match kept.ranges() {
        [] => "none".into(),
        ranges => ranges.iter().map(range).collect::<Vec<_>>().join(", "),
    }
}

/// Merges the inventories of all drives. Each branch gets the newest retention list and the largest size.
fn branches(pieces: &[Piece]) -> BTreeMap<BranchId, Branch> {
    let mut branches: BTreeMap<BranchId, Branch> = BTreeMap::new();
    let mut found: BTreeMap<(BranchId, ChunkIndex), Vec<Found<'_>>> = BTreeMap::new();
    for (piece, f) in pieces.iter().enumerate().flat_map(|(i, p)| p.found.iter().map(move |f| (i, f))) {
        let named = f.list.index == ListIndex(0) || f.list.named;
        let b = branches.entry(f.branch).or_insert_with(|| Branch {
            id: f.branch,
            name: f.name.clone(),
            geometry: f.geometry,
            parent: f.parent,
            named,
            kept: f.list.kept.clone(),
            missing: BTreeSet::new(),
            list: f.list.index,
            chunks: BTreeMap::new(),
        });
        b.geometry.size = b.geometry.size.max(f.geometry.size);
        if f.list.index > b.list {
            (b.list, b.named, b.kept) = (f.list.index, named, f.list.kept.clone());
        }
        for replica in &f.replicas {
            found.entry((f.branch, replica.chunk)).or_default().push(Found {
                piece,
                epoch: f.epoch,
                replica,
            });
        }
    }
    for ((branch, chunk), found) in found {
        let b = branches.get_mut(&branch).expect("entered above");
        let (copies, missing) = copies(pieces, branch, &found);
        b.chunks.insert(chunk, copies);
        b.missing.extend(missing);
    }
    branches
}

/// A replica as its drive describes it.
struct Found<'a> {
    piece: usize,
    epoch: Epoch,
    replica: &'a FoundReplica,
}

/// Assigns a trust level to each replica of a chunk, and lists the in-sync members that were not read. metad
/// applies the same rule when it rebuilds its state from the drives. See
/// `docs/internals/consistency.md#metadata-loss`.
fn copies(pieces: &[Piece], branch: BranchId, found: &[Found<'_>]) -> (Copies, Vec<(NodeId, DriveId)>) {
    let lineage = |f: &Found<'_>| f.epoch.0 >> (32 - LINEAGE_BITS);
    let newest = found.iter().max_by_key(|f| (lineage(f), f.replica.configuration.number));
    let newest = &newest.expect("the caller has some").replica.configuration;
    let of = |m: &Member| {
        let is = |f: &&Found<'_>| {
            pieces[f.piece].store.drive_id() == Some(m.place.drive)
                && f.replica.incarnation == m.place.incarnation
        };
        found.iter().find(is)
    };
    let rank = |f: &Found<'_>| (f.epoch, f.replica.configuration.number);
    let best = newest.in_sync().filter_map(of).map(rank).max();
    let missing: Vec<(NodeId, DriveId)> =
        newest.in_sync().filter(|m| of(m).is_none()).map(|m| (m.place.node, m.place.drive)).collect();
    let trust = |f: &Found<'_>| {
        let p = &pieces[f.piece];
        let member = newest.in_sync().any(|m| of(m).is_some_and(|o| o.piece == f.piece));
        if !member || p.damage.is_some() || Some(rank(f)) != best {
            Trust::Little
        } else if p.store.has_lost(branch, f.replica.chunk) {
            Trust::Lost
        } else if p.store.in_doubt().contains(&branch) {
            Trust::Doubt
        } else {
            Trust::Full
        }
    };
    let held = found.iter().map(|f| Held { piece: f.piece, trust: trust(f) }).collect();
    (Copies { held, all: missing.is_empty() }, missing)
}
