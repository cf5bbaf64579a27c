//! Descriptions of a replica's content: manifests, digests and block maps. They read no data, and need
//! checksum pages only for the extents that are not entirely in one home.
//!
//! A manifest lists the extents that differ between two views, each with a hash and a version. The hash
//! covers the 16 blocks as the view *sees* them, regardless of how they are stored. The version is the
//! highest among the layers that contribute a block, and is zero if the view sees no data there.
//! Replicas with the same content therefore compare equal even if they have freed or merged different
//! extents.

use crate::format::checksums::{data_word, mix};
use crate::format::states::{Presence, blocks_in};
use crate::ids::{LayerId, ReplicaIndex};
use crate::replica::waiting::Collected;
use crate::state::Disk;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Fingerprint, ManifestEntry, Reply, Request, Run, Scope, View};
use proto::{BlockRange, Generation, Generations, Refusal, Version};

/// Maximum entries in one manifest response.
const MAX_MANIFEST_ENTRIES: usize = 8192;

/// Returns the newest generation that a view includes.
pub(crate) fn newest_generation(view: View) -> Generation {
    match view {
        View::Head => Generation(u32::MAX),
        View::At(g) => g,
    }
}

/// One block as a view sees it: its state and the table entry that provides it.
type VisibleBlock = (Presence, LayerId);
/// The 16 blocks of an extent as a view sees them.
pub(crate) type VisibleBlocks = [VisibleBlock; 16];
const ALL_ABSENT: VisibleBlocks = [(Presence::Absent, LayerId::NONE); 16];

/// Returns the mask of the blocks that are not absent.
pub(crate) fn mask_of_present(states: &VisibleBlocks) -> u16 {
    states.iter().rev().fold(0, |mask, s| mask << 1 | u16::from(s.0 != Presence::Absent))
}

impl Disk {
    /// Returns the mask of the data and zero blocks of one layer.
    pub(crate) fn present_mask(&self, layer: LayerId) -> u16 {
        self.table.get(layer).states.present_mask()
    }
    /// Returns true if any block of the layer holds data.
    pub(crate) fn has_data(&self, layer: LayerId) -> bool {
        self.table.get(layer).states.any_data()
    }
    /// Returns the chain that starts at `newest`, oldest entry first.
    pub(crate) fn chain(&self, newest: LayerId) -> Vec<LayerId> {
        let mut chain = Vec::new();
        self.collect_chain(newest, &mut chain);
        chain
    }
    /// Like [`Disk::chain`], but reuses the caller's vector.
    pub(crate) fn collect_chain(&self, newest: LayerId, chain: &mut Vec<LayerId>) {
        chain.clear();
        chain.extend(self.table.walk(newest).map(|(layer, _)| layer));
        chain.reverse();
    }
    /// Lays the blocks of a layer over those of older generations.
    fn overlay_onto(&self, visible: &mut VisibleBlocks, layer: LayerId) {
        let states = self.table.get(layer).states;
        for block in blocks_in(states.present_mask()) {
            visible[block as usize] = (states.get(block), layer);
        }
    }
    /// Returns the blocks that a view sees in the chain that starts at `newest`.
    pub(crate) fn visible_blocks(&self, newest: LayerId, view: View) -> VisibleBlocks {
        let mut visible = ALL_ABSENT;
        for layer in self.chain(newest) {
            if self.table.get(layer).generation <= newest_generation(view) {
                self.overlay_onto(&mut visible, layer);
            }
        }
        visible
    }

    /// Returns the hash and version of an extent's visible blocks, or `None` if they are equivalent to an
    /// unwritten extent. Zero equals absent unless the branch was created from a parent.
    fn fingerprint(
        &self,
        states: &VisibleBlocks,
        has_parent: bool,
        rows: &mut Collected,
    ) -> Option<(u64, Version)> {
        if states.iter().all(|block| *block == (Presence::Data, states[0].1))
            && let entry = self.table.get(states[0].1)
            && entry.loose == 0
        {
            return Some((entry.digest, entry.version));
        }
        if *states == ALL_ABSENT {
            return None;
        }
        let mut last = (LayerId::NONE, [0; 16]);
        let (mut hash, mut any, mut data, mut version) = (0, false, false, Version::ZERO);
        for (block, (presence, layer)) in states.iter().enumerate() {
            if *presence == Presence::Data && last.0 != *layer {
                last = (*layer, rows.checksums(self, *layer));
            }
            let word = match presence {
                Presence::Data => data_word(last.1[block]),
                Presence::Zero if has_parent => 2 << 32,
                Presence::Zero | Presence::Absent => 0,
            };
            // A zero marker's version is only an upper bound, so it is ignored. Any block above the marker is
            // newer, and an entirely zero extent needs no version.
            if *presence != Presence::Absent && !layer.is_marker() {
                version = version.max(self.version(*layer));
            }
            data |= *presence == Presence::Data;
            any |= word != 0;
            hash = mix(hash, word);
        }
        any.then_some((hash, if data { version } else { Version::ZERO }))
    }

    /// Calls `each` with the hash and version of an extent for every view in which it differs from the
    /// previous view.
    ///
    /// `chain` and `views` are ordered oldest first, and the first view is compared with `after`. An extent
    /// that became empty also counts as changed.
    fn changes(
        &self,
        chain: &[LayerId],
        after: Generation,
        views: &[View],
        has_parent: bool,
        rows: &mut Collected,
        mut each: impl FnMut(View, u64, Version),
    ) {
        // An extent without a layer in these views has not changed, and needs no checksums.
        let newest = views.last().map_or(after, |view| newest_generation(*view));
        if !chain
            .iter()
            .map(|layer| self.table.get(*layer).generation)
            .any(|generation| after < generation && generation <= newest)
        {
            return;
        }
        let mut rest = chain;
        let mut visible = ALL_ABSENT;
        let mut advance = |visible: &mut VisibleBlocks, upto: Generation| {
            let taken = rest.iter().take_while(|layer| self.table.get(**layer).generation <= upto).count();
            rest[..taken].iter().for_each(|layer| self.overlay_onto(visible, *layer));
            rest = &rest[taken..];
            taken > 0
        };
        advance(&mut visible, after);
        let mut before = self.fingerprint(&visible, has_parent, rows);
        for view in views {
            if !advance(&mut visible, newest_generation(*view)) {
                continue;
            }
            let now = self.fingerprint(&visible, has_parent, rows);
            if now != before {
                let (hash, version) = now.unwrap_or((0, Version::ZERO));
                each(*view, hash, version);
                before = now;
            }
        }
    }

    /// Computes the response to a request that describes a replica's content. It is valid only if `rows` is complete afterwards.
    pub(crate) fn describe(
        &self,
        scope: &Scope,
        request: &Request,
        rows: &mut Collected,
    ) -> Result<Reply, Refusal> {
        Ok(match request {
            Request::Manifest { view, after, first_extent, source_process } => {
                let replica = self.check_reader(scope, *view, source_process.is_some())?;
                self.check_after(replica, *view, *after)?;
                self.manifest(replica, *view, *after, *first_extent, rows)
            }
            Request::Digest { views, include_head, source_process } => {
                let replica = self.check_session(scope, source_process.is_some())?;
                self.check_views(replica, views)?;
                let (hash, extents) = self.digest(replica, views, *include_head, true, rows);
                Reply::Digest { hash, extents }
            }
            Request::Fingerprint { views, include_head, first_unsealed } => {
                let replica = self.check_session(scope, false)?;
                self.check_views(replica, views)?;
                if *include_head && !self.records.branch_of(replica).head_is_view() {
                    return Err(Refusal::UnknownView);
                }
                Reply::Fingerprint(self.summarize(replica, views, *include_head, *first_unsealed, rows))
            }
            Request::Map { view, range } => {
                let replica = self.check_reader(scope, *view, false)?;
                self.check_range(replica, *range)?;
                self.map(replica, *range, |states| states.0, *view)
            }
            Request::Changes { view, after, range } => {
                let replica = self.check_reader(scope, *view, false)?;
                let withdrawn = |r| if r == Refusal::UnknownView { Refusal::BaseViewDeleted } else { r };
                self.check_after(replica, *view, *after).map_err(withdrawn)?;
                self.check_range(replica, *range)?;
                let table = &self.table;
                let state = |s: VisibleBlock| match s.0 {
                    Presence::Absent => Presence::Absent,
                    _ if table.get(s.1).generation <= *after => Presence::Absent,
                    present => present,
                };
                self.map(replica, *range, state, *view)
            }
            Request::FindAbsent { views, include_head, ranges } => {
                let replica = self.check_session(scope, false)?;
                self.check_views(replica, views)?;
                ranges.iter().try_for_each(|range| self.check_range(replica, *range))?;
                Reply::Absence { any: self.any_absent(replica, views, *include_head, ranges) }
            }
            Request::Usage => {
                let replica = self.check_replica(scope)?;
                Reply::Usage(self.usage_of(replica))
            }
            _ => return Err(Refusal::Invalid),
        })
    }

    /// Refuses a set of views if any of them has been withdrawn.
    fn check_views(&self, replica: ReplicaIndex, views: &Generations) -> Result<(), Refusal> {
        let branch = self.records.branch_of(replica);
        let open = branch.record.retention.first_unsealed;
        let all_retained = views.below(open).iter().all(|g| !branch.is_withdrawn(g));
        if all_retained { Ok(()) } else { Err(Refusal::UnknownView) }
    }
    /// Validates the base view of a comparison. It must be older than `view`. It must also not be withdrawn,
    /// because its freed blocks would hide differences.
    fn check_after(&self, replica: ReplicaIndex, view: View, after: Generation) -> Result<(), Refusal> {
        if after == Generation(0) {
            return Ok(());
        }
        if after >= newest_generation(view) {
            return Err(Refusal::Invalid);
        }
        let branch = self.records.branch_of(replica);
        if branch.is_withdrawn(after) { Err(Refusal::UnknownView) } else { Ok(()) }
    }

    fn manifest(
        &self,
        replica: ReplicaIndex,
        view: View,
        after: Generation,
        from: u32,
        rows: &mut Collected,
    ) -> Reply {
        let has_parent = self.has_parent(replica);
        let (mut entries, mut chain) = (Vec::new(), Vec::new());
        for (extent, layer) in self.records.replica(replica).index.range(from, u32::MAX) {
            if entries.len() == MAX_MANIFEST_ENTRIES {
                return Reply::Manifest { entries, next: Some(extent) };
            }
            self.collect_chain(layer, &mut chain);
            self.changes(&chain, after, &[view], has_parent, rows, |_, hash, version| {
                entries.push(ManifestEntry { extent, version, hash });
            });
        }
        Reply::Manifest { entries, next: None }
    }

    /// Hashes the manifests of all `views` and optionally the head, each relative to the previous view.
    /// Without `versioned`, only the contents count. Also returns the number of manifest entries.
    fn digest(
        &self,
        replica: ReplicaIndex,
        views: &Generations,
        head: bool,
        versioned: bool,
        rows: &mut Collected,
    ) -> (u64, u64) {
        let has_parent = self.has_parent(replica);
        let views: Vec<View> = views.iter().map(View::At).chain(head.then_some(View::Head)).collect();
        let (mut hash, mut extents, mut chain) = (0, 0, Vec::new());
        for (extent, layer) in self.records.replica(replica).index.range(0, u32::MAX) {
            self.collect_chain(layer, &mut chain);
            let mut previous = (0, Version::ZERO);
            self.changes(&chain, Generation(0), &views, has_parent, rows, |view, h, version| {
                let version = if versioned { version } else { Version::ZERO };
                if std::mem::replace(&mut previous, (h, version)) == (h, version) {
                    return;
                }
                hash = mix(mix(hash, u64::from(extent)), u64::from(newest_generation(view).0));
                hash = mix(hash, h);
                hash = mix(mix(hash, u64::from(version.epoch.0)), version.seq);
                extents += 1;
            });
        }
        (hash, extents)
    }

    /// Summarizes a replica for the comparison after an unclean mount.
    fn summarize(
        &self,
        replica: ReplicaIndex,
        views: &Generations,
        head: bool,
        first_unsealed: Generation,
        rows: &mut Collected,
    ) -> Fingerprint {
        let (hash, extents) = self.digest(replica, views, head, false, rows);
        let branch = self.records.branch_of(replica);
        // A seal flushes all replicas, even if no watermark has recorded that yet. Versions from after the
        // mount prove nothing, because a drive that lost older writes has received them too.
        let chains = self.records.replica(replica).index.range(0, u32::MAX);
        let flushed = chains
            .flat_map(|(_, newest)| self.table.walk(newest))
            .filter(|(_, entry)| entry.generation < first_unsealed)
            .map(|(layer, _)| self.version(layer))
            .filter(|version| *version <= branch.newest_at_mount)
            .fold(branch.record.watermarks.durable, Version::max);
        Fingerprint { hash, extents, flushed, newest: branch.newest_at_mount.max(flushed) }
    }

    /// Returns the block states of a range as runs. Versions and generations are left at zero, so that the
    /// runs are long.
    fn map(
        &self,
        replica: ReplicaIndex,
        range: BlockRange,
        state: impl Fn(VisibleBlock) -> Presence,
        view: View,
    ) -> Reply {
        let mut runs: Vec<Run> = Vec::new();
        let mut append = |state: BlockState, count: u32| match runs.last_mut() {
            Some(r) if r.state == state => r.count += count,
            _ => runs.push(Run { count, state, version: Version::ZERO, generation: Generation(0) }),
        };
        let mut block = range.first;
        while block < range.end() {
            let extent = block / BLOCKS_PER_EXTENT;
            let end = range.end().min((extent + 1) * BLOCKS_PER_EXTENT);
            let newest = self.newest(replica, extent);
            if newest.is_none() {
                append(BlockState::Absent, end - block);
            } else {
                let states = self.visible_blocks(newest, view);
                for b in block..end {
                    let block_state = match state(states[(b % BLOCKS_PER_EXTENT) as usize]) {
                        Presence::Data => BlockState::Data,
                        Presence::Zero => BlockState::Zero,
                        Presence::Absent => BlockState::Absent,
                    };
                    append(block_state, 1);
                }
            }
            block = end;
        }
        Reply::Map { runs }
    }

    /// Returns true if any block in `ranges` is absent in any of the views.
    fn any_absent(
        &self,
        replica: ReplicaIndex,
        views: &Generations,
        head: bool,
        ranges: &[BlockRange],
    ) -> bool {
        // A block present in the oldest view is present in all later ones, so checking that view is enough.
        let Some(oldest) = views.iter().next().map(View::At).or(head.then_some(View::Head)) else {
            return false;
        };
        let mut blocks = ranges.iter().flat_map(|range| range.first..range.end());
        blocks.any(|block| self.lookup(replica, block, oldest).state == BlockState::Absent)
    }
}
