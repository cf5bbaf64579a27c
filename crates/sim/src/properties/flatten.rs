//! FLATTEN: when Raft detaches a clone from its parent, no in-sync replica has an absent block within the
//! parent's size, in the head or in any retained view.
//!
//! LIN and VIEWS detect the case in which a later power loss makes such a block absent again.

use crate::cluster::effects::index_of;
use crate::counts::{Operator, Property};
use crate::workload::layout::CHUNK_BLOCKS;
use crate::world::World;
use proto::message::View;
use proto::{BranchId, ReplicaLocation};
use store::view::BlockView;

impl World {
    pub fn check_flatten(&mut self, branch: BranchId) {
        self.counts.operator(Operator::Detached);
        let Some(row) = self.metad.state.branches().get(&branch) else { return };
        let parent = row.parent.map_or(0, |l| l.size);
        let blocks = parent.min(row.geometry.size).div_ceil(proto::limits::BLOCK as u64);
        let kept = self.metad.state.retained(branch);
        let views: Vec<View> = kept.iter().map(View::At).chain([View::Head]).collect();
        for (chunk, config) in self.metad.configurations(branch) {
            let here = blocks.saturating_sub(u64::from(chunk.0) * CHUNK_BLOCKS).min(CHUNK_BLOCKS);
            let here = u32::try_from(here).expect("a block index within a chunk fits in u32");
            let trusted = |p: &ReplicaLocation| !self.in_doubt(*p, branch);
            let members: Vec<ReplicaLocation> =
                config.in_sync().map(|m| m.location).filter(trusted).collect();
            for location in members {
                let Some(store) = self.store(index_of(location.node), location.drive) else { continue };
                let absent = |b: &u32, view| {
                    store.block(branch, chunk, *b, view).is_some_and(|s| s.0 == BlockView::Absent)
                };
                let lacks = |view: View| (0..here).find(|b| absent(b, view));
                let found = views.iter().find_map(|v| Some((*v, lacks(*v)?)));
                self.counts.checked(Property::Flatten, 1);
                if let Some((view, block)) = found {
                    let text = format!(
                        "{branch} {chunk} block {block} of {view:?} is absent on {} after the parent was detached",
                        location.drive
                    );
                    return self.fail("FLATTEN", text);
                }
            }
        }
    }
}
