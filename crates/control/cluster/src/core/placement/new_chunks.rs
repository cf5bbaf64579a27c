//! The drives on which new chunks go, as a Raft command carries them.
//!
//! When a volume is created, cloned or grown, the leader chooses the drives from their free space
//! (`planner/placement.rs`). Only the leader knows that, so the command must contain the result. A volume can
//! have many thousands of chunks, but they use few combinations of drives. Each combination is therefore
//! listed once, and the encoding stores *runs* of adjacent chunks with the same one.

use crate::stored::{DriveGroup, PlanRuns};
use proto::DriveId;

/// The placement of new chunks: each chunk refers to a group of drives.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// The groups of drives. Within a group, the preferred node's drive comes first.
    pub groups: Vec<Vec<DriveId>>,
    /// For each new chunk, an index into `groups`.
    pub chunks: Vec<u16>,
}

proto::impl_message!(plan: Plan {
    1: message = plan.to_runs(), |runs: PlanRuns| *plan = Plan::from_runs(runs)?;
});

impl Plan {
    /// Adds the chunks of `other`. If there are too many groups to number, some of those chunks share other groups.
    pub(crate) fn append(&mut self, other: Plan) {
        let first = u16::try_from(self.groups.len()).unwrap_or(u16::MAX);
        let room = u16::MAX - first;
        self.groups.extend(other.groups.into_iter().take(room.into()));
        self.chunks.extend(other.chunks.into_iter().map(|n| n.checked_rem(room).map_or(n, |n| first + n)));
    }

    fn to_runs(&self) -> PlanRuns {
        let groups = self.groups.iter().map(|drives| DriveGroup { drives: drives.clone() }).collect();
        // The limit on a run keeps a short, damaged entry from taking much memory.
        let runs = self.chunks.chunk_by(|a, b| a == b).flat_map(|run| run.chunks(u8::MAX.into()));
        let pair =
            |run: &[u16]| (u32::from(run[0]), u32::try_from(run.len()).expect("longer runs were split"));
        let (indexes, lengths) = runs.map(pair).unzip();
        PlanRuns { groups, indexes, lengths }
    }

    /// Returns `None` if the runs are malformed.
    fn from_runs(runs: PlanRuns) -> Option<Plan> {
        if runs.indexes.len() != runs.lengths.len() {
            return None;
        }
        let mut chunks = Vec::new();
        for (index, length) in runs.indexes.into_iter().zip(runs.lengths) {
            chunks.extend(std::iter::repeat_n(u16::try_from(index).ok()?, u8::try_from(length).ok()?.into()));
        }
        Some(Plan { groups: runs.groups.into_iter().map(|group| group.drives).collect(), chunks })
    }
}
