//! FLATTEN: when Raft removes or replaces a clone's parent link, every block that an in-sync replica lacks, in
//! the head or in any retained view, reads the same under the new link as under the old one.
//!
//! LIN and VIEWS detect the case in which a later power loss makes a copied block absent again.

use crate::cluster::disk::Block;
use crate::counts::{Operator, Property};
use crate::workload::layout::locate_block;
use crate::world::World;
use proto::BranchId;
use proto::message::View;

impl World {
    pub fn check_flatten(&mut self, branch: BranchId) {
        self.counts.operator(Operator::Detached);
        let Some(volume) = self.volume_of_branch(branch) else { return };
        let old = self.volumes[volume].parent;
        let new = self.metad.state.branches()[&branch].parent_link();
        let kept = self.metad.state.retained(branch);
        let views: Vec<View> = kept.iter().map(View::At).chain([View::Head]).collect();
        self.counts.checked(Property::Flatten, 1);
        for number in self.volumes[volume].layout.each() {
            let both = self.inherited_block(old, number).zip(self.inherited_block(new, number));
            let (chunk, block) = locate_block(number);
            let differs =
                both.is_some_and(|(old, new)| old != new) && !self.may_read_old_snapshot(branch, number);
            let Some(config) = self.metad.configuration(branch, chunk).filter(|_| differs) else { continue };
            for location in config.in_sync().map(|m| m.location) {
                let absent = |view: &&View| {
                    self.stored_block_in(location, branch, chunk, block, **view) == Some(Block::Absent)
                };
                if let Some(view) = views.iter().find(absent).filter(|_| !self.in_doubt(location, branch)) {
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
