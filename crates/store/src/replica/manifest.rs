//! Descriptions of a replica's content: manifests, digests and block maps. They are computed from memory
//! without reading the drive.
//!
//! A manifest lists the extents that differ between two views, each with a hash and a version. The hash
//! covers the 16 blocks as the view *sees* them, regardless of how they are stored. The version is the
//! highest among the physical extents that contribute a block, and is zero if the view sees no data there.
//! Replicas with the same content therefore compare equal even if they have freed or merged different
//! extents.

use crate::event::Source;
use crate::format::page::Presence;
use crate::journal::overlay::What;
use crate::space::table::{NONE, Px, is_bit};
use crate::store::{Disk, Store};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, ManifestEntry, Reply, Request, Run, Scope, View};
use proto::{BlockRange, Generation, Generations, Refusal, Version};

/// Maximum entries in one manifest response.
const MANIFEST_MAX: usize = 8192;

/// Mixes a word into a non-cryptographic hash. Replicas compare these hashes across nodes and software
/// versions, so the function must never change.
#[must_use]
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    let wide = u128::from(hash ^ 0x9e37_79b9_7f4a_7c15) * u128::from(word ^ 0xd1b5_4a32_d192_ed03 | 1);
    let low = u64::try_from(wide & u128::from(u64::MAX)).expect("64 bits");
    let high = u64::try_from(wide >> 64).expect("64 bits");
    (low ^ high).rotate_left(29).wrapping_add(word)
}

/// Returns the newest generation that a view includes.
pub(crate) fn last_of(view: View) -> Generation {
    match view {
        View::Head => Generation(u32::MAX),
        View::At(g) => g,
    }
}

/// One block as a view sees it: its state, its checksum, and the table entry that provides it.
type Shown = (Presence, u32, Px);
/// The 16 blocks of an extent as a view sees them.
pub(crate) type States = [Shown; 16];
const NOTHING: States = [(Presence::Absent, 0, NONE); 16];

/// Returns the mask of the blocks that are not absent.
pub(crate) fn there(states: &States) -> u16 {
    states.iter().rev().fold(0, |mask, s| mask << 1 | u16::from(s.0 != Presence::Absent))
}

impl Disk {
    /// Returns the blocks of one physical extent, including its overlay blocks.
    fn states_in(&self, px: Px) -> States {
        let e = self.table.get(px);
        let mut out: States =
            std::array::from_fn(|i| (e.states.get(u32::try_from(i).expect("16")), e.sums[i], px));
        for b in self.overlay.of(px) {
            out[usize::from(b.block)] = match b.what {
                What::Data | What::Bad => (Presence::Data, b.sum, px),
                What::Zero => (Presence::Zero, 0, px),
                What::Absent => (Presence::Absent, 0, px),
            };
        }
        out
    }
    /// Returns the mask of the data and zero blocks of one physical extent.
    pub(crate) fn present(&self, px: Px) -> u16 {
        there(&self.states_in(px))
    }
    /// Returns true if any block of the physical extent holds data.
    pub(crate) fn has_data(&self, px: Px) -> bool {
        self.states_in(px).iter().any(|s| s.0 == Presence::Data)
    }
    /// Returns the chain that starts at `newest`, oldest entry first.
    pub(crate) fn chain(&self, newest: Px) -> Vec<Px> {
        let mut chain = Vec::new();
        self.list_chain(newest, &mut chain);
        chain
    }
    /// Like [`Disk::chain`], but reuses the caller's vector.
    pub(crate) fn list_chain(&self, newest: Px, chain: &mut Vec<Px>) {
        chain.clear();
        let mut px = newest;
        while px != NONE {
            chain.push(px);
            px = self.table.get(px).next;
        }
        chain.reverse();
    }
    /// Lays the blocks of a physical extent over those of older generations.
    fn cover(&self, shown: &mut States, px: Px) {
        for (s, here) in shown.iter_mut().zip(self.states_in(px)) {
            if here.0 != Presence::Absent {
                *s = here;
            }
        }
    }
    /// Returns the blocks that a view sees in the chain that starts at `newest`.
    pub(crate) fn states(&self, newest: Px, view: View) -> States {
        let mut shown = NOTHING;
        for px in self.chain(newest) {
            if self.table.get(px).generation <= last_of(view) {
                self.cover(&mut shown, px);
            }
        }
        shown
    }

    /// Returns the hash and version of an extent's visible blocks, or `None` if they are equivalent to an
    /// unwritten extent. Zero equals absent unless the branch was created from a parent.
    fn content(&self, states: &States, has_parent: bool) -> Option<(u64, Version)> {
        let (mut hash, mut any, mut data, mut version) = (0, false, false, Version::ZERO);
        for (presence, sum, px) in states {
            let word = match presence {
                Presence::Data => 1 << 32 | u64::from(*sum),
                Presence::Zero if has_parent => 2 << 32,
                Presence::Zero | Presence::Absent => 0,
            };
            // A zero marker's version is only an upper bound, so it is ignored. Any block above the marker is
            // newer, and an entirely zero extent needs no version.
            if *presence != Presence::Absent && !is_bit(*px) {
                version = version.max(self.version(*px));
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
        chain: &[Px],
        after: Generation,
        views: &[View],
        has_parent: bool,
        mut each: impl FnMut(View, u64, Version),
    ) {
        let mut rest = chain;
        let mut shown = NOTHING;
        let mut advance = |shown: &mut States, upto: Generation| {
            let taken = rest.iter().take_while(|px| self.table.get(**px).generation <= upto).count();
            rest[..taken].iter().for_each(|px| self.cover(shown, *px));
            rest = &rest[taken..];
            taken > 0
        };
        advance(&mut shown, after);
        let mut before = self.content(&shown, has_parent);
        for view in views {
            if !advance(&mut shown, last_of(*view)) {
                continue;
            }
            let now = self.content(&shown, has_parent);
            if now != before {
                let (hash, version) = now.unwrap_or((0, Version::ZERO));
                each(*view, hash, version);
                before = now;
            }
        }
    }
}

impl Store {
    /// Computes the response to a request that describes a replica's content.
    pub(crate) fn list_request(
        &mut self,
        source: Source,
        token: u64,
        scope: &Scope,
        request: &Request,
    ) -> Result<(), Refusal> {
        let reply = match request {
            Request::Manifest { view, after, from, source_process } => {
                let replica = self.check_reader(scope, *view, source_process.is_some())?;
                self.check_after(replica, *view, *after)?;
                self.manifest(replica, *view, *after, *from)
            }
            Request::Digest { views, head, source_process } => {
                let replica = self.check_session(scope, source_process.is_some())?;
                self.check_views(replica, views)?;
                self.digest(replica, views, *head)
            }
            Request::Map { view, range } => {
                let replica = self.check_reader(scope, *view, false)?;
                self.check_range(replica, *range)?;
                self.map(replica, *range, |states| states.0, *view)
            }
            Request::Changes { view, after, range } => {
                let replica = self.check_reader(scope, *view, false)?;
                let withdrawn = |r| if r == Refusal::UnknownView { Refusal::Withdrawn } else { r };
                self.check_after(replica, *view, *after).map_err(withdrawn)?;
                self.check_range(replica, *range)?;
                let table = &self.disk().table;
                let state = |s: Shown| match s.0 {
                    Presence::Absent => Presence::Absent,
                    _ if table.get(s.2).generation <= *after => Presence::Absent,
                    there => there,
                };
                self.map(replica, *range, state, *view)
            }
            Request::Absent { views, head, blocks } => {
                let replica = self.check_session(scope, false)?;
                self.check_views(replica, views)?;
                Reply::Absence { any: self.any_absent(replica, views, *head, *blocks) }
            }
            Request::Usage => {
                let replica = self.check_replica(scope)?;
                Reply::Usage(self.disk().usage_of(replica))
            }
            _ => return Err(Refusal::Invalid),
        };
        self.reply(source, token, scope.branch, reply);
        Ok(())
    }

    /// Refuses a set of views if any of them has been withdrawn.
    fn check_views(&self, replica: u32, views: &Generations) -> Result<(), Refusal> {
        let b = self.disk().records.branch_of(replica);
        let open = b.record.list.open;
        let all_kept = views.below(open).iter().all(|g| !b.is_withdrawn(g));
        if all_kept { Ok(()) } else { Err(Refusal::UnknownView) }
    }
    /// Validates the base view of a comparison. It must be older than `view`. It must also not be withdrawn,
    /// because its freed blocks would hide differences.
    fn check_after(&self, replica: u32, view: View, after: Generation) -> Result<(), Refusal> {
        if after == Generation(0) {
            return Ok(());
        }
        if after >= last_of(view) {
            return Err(Refusal::Invalid);
        }
        let b = self.disk().records.branch_of(replica);
        if b.is_withdrawn(after) { Err(Refusal::UnknownView) } else { Ok(()) }
    }
    fn check_range(&self, replica: u32, range: BlockRange) -> Result<(), Refusal> {
        let end = range.first.checked_add(range.count).ok_or(Refusal::Invalid)?;
        let fits = range.count > 0 && end <= self.chunk_blocks(replica);
        if fits { Ok(()) } else { Err(Refusal::Invalid) }
    }

    fn manifest(&self, replica: u32, view: View, after: Generation, from: u32) -> Reply {
        let disk = self.disk();
        let has_parent = disk.records.branch_of(replica).record.parent.is_some();
        let (mut entries, mut chain) = (Vec::new(), Vec::new());
        for (extent, px) in disk.records.replica(replica).index.range(from, u32::MAX) {
            if entries.len() == MANIFEST_MAX {
                return Reply::Manifest { entries, next: Some(extent) };
            }
            disk.list_chain(px, &mut chain);
            disk.changes(&chain, after, &[view], has_parent, |_, hash, version| {
                entries.push(ManifestEntry { extent, version, hash });
            });
        }
        Reply::Manifest { entries, next: None }
    }

    /// Hashes the manifests of all `views` and optionally the head, each relative to the previous view.
    fn digest(&self, replica: u32, views: &Generations, head: bool) -> Reply {
        let disk = self.disk();
        let has_parent = disk.records.branch_of(replica).record.parent.is_some();
        let views: Vec<View> = views.iter().map(View::At).chain(head.then_some(View::Head)).collect();
        let (mut hash, mut extents, mut chain) = (0, 0, Vec::new());
        for (extent, px) in disk.records.replica(replica).index.range(0, u32::MAX) {
            disk.list_chain(px, &mut chain);
            disk.changes(&chain, Generation(0), &views, has_parent, |view, h, version| {
                hash = mix(mix(hash, u64::from(extent)), u64::from(last_of(view).0));
                hash = mix(hash, h);
                hash = mix(mix(hash, u64::from(version.epoch.0)), version.seq);
                extents += 1;
            });
        }
        Reply::Digest { hash, extents }
    }

    /// Returns the block states of a range as runs. Versions and generations are left at zero, so that the
    /// runs are long.
    fn map(&self, replica: u32, range: BlockRange, state: impl Fn(Shown) -> Presence, view: View) -> Reply {
        let disk = self.disk();
        let mut runs: Vec<Run> = Vec::new();
        let mut put = |state: BlockState, count: u32| match runs.last_mut() {
            Some(r) if r.state == state => r.count += count,
            _ => runs.push(Run { count, state, version: Version::ZERO, generation: Generation(0) }),
        };
        let mut block = range.first;
        while block < range.end() {
            let extent = block / BLOCKS_PER_EXTENT;
            let end = range.end().min((extent + 1) * BLOCKS_PER_EXTENT);
            let newest = disk.records.replica(replica).index.get(extent);
            if newest == NONE {
                put(BlockState::Absent, end - block);
            } else {
                let states = disk.states(newest, view);
                for b in block..end {
                    put(
                        match state(states[(b % BLOCKS_PER_EXTENT) as usize]) {
                            Presence::Data => BlockState::Data,
                            Presence::Zero => BlockState::Zero,
                            Presence::Absent => BlockState::Absent,
                        },
                        1,
                    );
                }
            }
            block = end;
        }
        Reply::Map { runs }
    }

    /// Returns true if any of the chunk's first `blocks` blocks is absent in any of the views. Blocks beyond
    /// the end of the volume are ignored.
    fn any_absent(&self, replica: u32, views: &Generations, head: bool, blocks: u32) -> bool {
        let disk = self.disk();
        let r = disk.records.replica(replica);
        let geometry = disk.records.branch_of(replica).record.geometry;
        let begin = geometry.offset(r.record.chunk, 0);
        let bytes = geometry.size.saturating_sub(begin).min(geometry.chunk_bytes());
        let whole = u32::try_from(bytes.div_ceil(proto::limits::BLOCK as u64)).expect("at most a chunk");
        let blocks = blocks.min(whole);
        // A block present in the oldest view is present in all later ones, so checking that view is enough.
        let Some(oldest) = views.iter().next().map(View::At).or(head.then_some(View::Head)) else {
            return false;
        };
        (0..blocks.div_ceil(BLOCKS_PER_EXTENT)).any(|extent| {
            let states = disk.states(r.index.get(extent), oldest);
            let count = (blocks - extent * BLOCKS_PER_EXTENT).min(BLOCKS_PER_EXTENT) as usize;
            states[..count].iter().any(|s| s.0 == Presence::Absent)
        })
    }
}
