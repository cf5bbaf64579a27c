//! An index of all chunks by their *layout*: the drives and states of their members.
//!
//! A *chunk* is a piece of a volume's data, and its *members* are the replicas that its configuration lists. The
//! commands that change chunks update this index (`verbs.rs`). It is not stored, but rebuilt when the state is loaded.
//!
//! Chunks are placed on few combinations of drives, so millions of chunks have only thousands of layouts. A question
//! about the whole cluster, such as what a failed node has left degraded, is answered once per layout instead of once
//! per chunk.

use arrayvec::ArrayVec;
use proto::limits::MEMBERS_MAX;
use proto::work::Unit;
use proto::{
    BranchId, ConfigNumber, Configuration, DriveId, Incarnation, Member, MemberState, NodeId, ReplicaLocation,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A chunk's configuration without the numbers that differ from chunk to chunk.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Layout {
    members: ArrayVec<(DriveId, NodeId, MemberState), MEMBERS_MAX>,
    /// Whether the replica records exist.
    created: bool,
    /// The desired number of copies.
    pub copies: u8,
}

impl Layout {
    pub(crate) fn of(config: &Configuration, copies: u8) -> Layout {
        let members = config.members.iter().map(|m| (m.location.drive, m.location.node, m.state)).collect();
        Layout { members, created: config.number > ConfigNumber(0), copies }
    }

    /// Returns the drives of its members.
    pub fn drives(&self) -> impl Iterator<Item = DriveId> {
        self.members.iter().map(|(drive, ..)| *drive)
    }

    /// Returns a configuration with this layout. Its number and incarnations are made up.
    pub fn example(&self) -> Configuration {
        let member = |(&(drive, node, state), incarnation)| Member {
            location: ReplicaLocation { node, drive, incarnation: Incarnation(incarnation) },
            state,
        };
        let members = self.members.iter().zip(1..).map(member).collect();
        Configuration { number: ConfigNumber(self.created.into()), members }
    }
}

/// The layouts of some chunks of one branch. Adjacent chunks mostly share theirs, and are counted together.
#[derive(Default)]
pub(crate) struct LayoutRuns(Vec<(Layout, u32)>);

impl LayoutRuns {
    pub fn of<'a>(configs: impl IntoIterator<Item = &'a Configuration>, copies: u8) -> LayoutRuns {
        let mut runs = LayoutRuns::default();
        for config in configs {
            runs.push(config, copies);
        }
        runs
    }

    /// Returns these layouts and numbers of chunks with another desired number of copies.
    pub(crate) fn with_copies<'a>(
        layouts: impl Iterator<Item = (&'a Layout, u32)>,
        copies: u8,
    ) -> LayoutRuns {
        LayoutRuns(layouts.map(|(layout, chunks)| (Layout { copies, ..layout.clone() }, chunks)).collect())
    }

    pub(crate) fn push(&mut self, config: &Configuration, copies: u8) {
        self.push_many(config, copies, 1);
    }

    /// Appends `count` chunks with the layout of `config`.
    pub(crate) fn push_many(&mut self, config: &Configuration, copies: u8, count: u32) {
        let layout = Layout::of(config, copies);
        match self.0.last_mut() {
            Some((last, chunks)) if *last == layout => *chunks += count,
            _ => self.0.push((layout, count)),
        }
    }

    /// Returns the number of replicas on each drive.
    pub(crate) fn replicas(&self) -> BTreeMap<DriveId, u32> {
        count_replicas(self.0.iter().map(|(layout, chunks)| (layout, *chunks)))
    }
}

/// Returns the number of replicas on each drive, given the number of chunks with each layout.
pub(crate) fn count_replicas<'a>(layouts: impl Iterator<Item = (&'a Layout, u32)>) -> BTreeMap<DriveId, u32> {
    let mut replicas = BTreeMap::new();
    for (layout, chunks) in layouts {
        for drive in layout.drives() {
            *replicas.entry(drive).or_default() += chunks;
        }
    }
    replicas
}

/// Numbers of chunks, sorted by their keys. No number is zero. This is a vector because a status reads up to a million
/// entries, and a tree is several times slower to read.
type Counts<K> = Vec<(K, u32)>;

/// Adds `chunks` to the number under `key`.
fn increase<K: Ord>(counts: &mut Counts<K>, key: K, chunks: u32) {
    match counts.binary_search_by(|(other, _)| other.cmp(&key)) {
        Ok(i) => counts[i].1 += chunks,
        Err(i) => counts.insert(i, (key, chunks)),
    }
}

/// Subtracts `chunks` from the number under `outer` and `inner`, and removes the entries that become empty.
fn decrease<A: Ord, B: Ord>(map: &mut BTreeMap<A, Counts<B>>, outer: &A, inner: &B, chunks: u32) {
    let counts = map.get_mut(outer).expect("counted before");
    let i = counts.binary_search_by(|(other, _)| other.cmp(inner)).expect("counted before");
    counts[i].1 -= chunks;
    if counts[i].1 == 0 {
        counts.remove(i);
    }
    if counts.is_empty() {
        map.remove(outer);
    }
}

/// How many chunks of each branch have each layout.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Layouts {
    by_layout: BTreeMap<Arc<Layout>, Counts<BranchId>>,
    by_branch: BTreeMap<BranchId, Counts<Arc<Layout>>>,
}

impl Layouts {
    /// Returns each layout with the branches that use it, and their numbers of such chunks.
    pub fn iter(&self) -> impl Iterator<Item = (&Layout, &[(BranchId, u32)])> {
        let layouts = self.by_layout.iter().inspect(|(_, branches)| Unit::Item.count(branches.len()));
        layouts.map(|(layout, branches)| (&**layout, branches.as_slice()))
    }

    /// Returns the layouts of one branch, each with its number of chunks.
    pub fn of(&self, branch: BranchId) -> impl Iterator<Item = (&Layout, u32)> {
        let layouts = self.by_branch.get(&branch).into_iter().flatten().inspect(|_| Unit::Item.count(1));
        layouts.map(|(layout, chunks)| (&**layout, *chunks))
    }

    /// Returns an [example](Layout::example) of each layout of one branch.
    pub fn examples(&self, branch: BranchId) -> impl Iterator<Item = Configuration> {
        self.of(branch).map(|(layout, _)| layout.example())
    }

    /// Returns the instance of the layout that all branches share.
    fn shared(&self, layout: Layout) -> Arc<Layout> {
        self.by_layout.get_key_value(&layout).map_or_else(|| Arc::new(layout), |(known, _)| known.clone())
    }

    pub(crate) fn add(&mut self, branch: BranchId, runs: LayoutRuns) {
        for (layout, chunks) in runs.0 {
            let layout = self.shared(layout);
            increase(self.by_layout.entry(layout.clone()).or_default(), branch, chunks);
            increase(self.by_branch.entry(branch).or_default(), layout, chunks);
        }
    }

    pub(crate) fn remove(&mut self, branch: BranchId, runs: LayoutRuns) {
        for (layout, chunks) in runs.0 {
            let layout = self.shared(layout);
            decrease(&mut self.by_layout, &layout, &branch, chunks);
            decrease(&mut self.by_branch, &branch, &layout, chunks);
        }
    }

    pub(crate) fn remove_branch(&mut self, branch: BranchId) {
        for (layout, chunks) in self.by_branch.remove(&branch).unwrap_or_default() {
            decrease(&mut self.by_layout, &layout, &branch, chunks);
        }
    }
}
