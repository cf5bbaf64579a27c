//! An index of all chunks by their *layout*: the drives and states of their members.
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
    fn of(config: &Configuration, copies: u8) -> Layout {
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
        configs.into_iter().for_each(|config| runs.push(config, copies));
        runs
    }

    pub(crate) fn push(&mut self, config: &Configuration, copies: u8) {
        let layout = Layout::of(config, copies);
        match self.0.last_mut() {
            Some((last, chunks)) if *last == layout => *chunks += 1,
            _ => self.0.push((layout, 1)),
        }
    }
}

/// For each layout, the branches that have such chunks, in order, and how many each has. No count is zero. The branches
/// are in a vector because a status reads up to a million of them, and a tree is several times slower to read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Layouts(BTreeMap<Layout, Vec<(BranchId, u32)>>);

impl Layouts {
    /// Returns each layout with the branches that use it, and their numbers of such chunks.
    pub fn iter(&self) -> impl Iterator<Item = (&Layout, &[(BranchId, u32)])> {
        let layouts = self.0.iter().inspect(|(_, branches)| Unit::Item.count(branches.len()));
        layouts.map(|(layout, branches)| (layout, branches.as_slice()))
    }

    pub(crate) fn add(&mut self, branch: BranchId, runs: LayoutRuns) {
        for (layout, chunks) in runs.0 {
            let branches = self.0.entry(layout).or_default();
            match branches.binary_search_by_key(&branch, |(id, _)| *id) {
                Ok(i) => branches[i].1 += chunks,
                Err(i) => branches.insert(i, (branch, chunks)),
            }
        }
    }

    pub(crate) fn remove(&mut self, branch: BranchId, runs: LayoutRuns) {
        for (layout, chunks) in runs.0 {
            let branches = self.0.get_mut(&layout).expect("counted before");
            let i = branches.binary_search_by_key(&branch, |(id, _)| *id).expect("counted before");
            branches[i].1 -= chunks;
            if branches[i].1 == 0 {
                branches.remove(i);
            }
            if branches.is_empty() {
                self.0.remove(&layout);
            }
        }
    }
}
