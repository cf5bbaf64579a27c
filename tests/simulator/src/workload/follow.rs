//! Lets the replicas of a third of the seeds follow their guests, which migrate and restart on other nodes.
//!
//! The other properties check the data during these moves. LIVE also waits until every chunk has a local replica.

use crate::cluster::net::index_of;
use crate::counts::Operator;
use crate::world::{Phase, World};
use cluster::stored::PlaceItem;
use proto::BranchId;
use schema::properties::Property;

/// The value of `follow_after`. It is the shortest one, so that moves start between two faults.
const WAIT: &str = "1s";

impl World {
    /// Sets `follow_after` on the attached volumes that lack it. Small drives have no space for the moves.
    pub fn follow_step(&mut self) {
        let state = &self.metad.state;
        let follows =
            self.scenario.seed % 3 == 1 && !self.scenario.small_drives && !self.script.is_directed();
        if !follows || self.phase != Phase::Faults {
            return;
        }
        let lacking = state.volumes().iter().filter(|(id, row)| {
            state.branches()[&row.branch].guest().is_some() && state.followed_guest(**id).is_none()
        });
        let names = Vec::from_iter(lacking.map(|(_, row)| row.name.clone()));
        for name in names {
            self.set_property(name, Property::FollowAfter, WAIT);
        }
    }

    /// Counts a command that moves replicas to the node of the branch's guest.
    pub fn replicas_placed(&mut self, branch: BranchId, items: &[PlaceItem]) {
        let state = &self.metad.state;
        let Some((node, _)) = state.followed_guest(state.branches()[&branch].volume) else { return };
        let is_local = |item: &PlaceItem| state.drives().get(&item.drive).is_some_and(|row| row.node == node);
        if state.index().moves.is_empty()
            && items.iter().all(|item| item.replaces.is_some() && is_local(item))
        {
            self.counts.operator(Operator::Followed);
        }
    }

    /// Describes a chunk that has no replica on its guest's node, although that node has plenty of space for it.
    pub fn pending_follow(&self) -> Option<String> {
        let state = &self.metad.state;
        // A lost drive pauses the moves until it is out, which can take longer than the run.
        if !state.drives_down().is_empty() {
            return None;
        }
        state.volumes().iter().find_map(|(&volume, row)| {
            let (node, _) = state.followed_guest(volume)?;
            let has_space = state.drives().iter().any(|(&id, drive)| {
                drive.node == node
                    && state.is_in_service(drive)
                    && !state.avoided_drives(row.branch).contains(&id)
                    && state.allows(&state.placement(volume), id)
                    && self
                        .store(index_of(node), id)
                        .is_some_and(|s| s.usage().used_bytes < drive.capacity / 3)
            });
            let mut chunks = self.metad.configurations(row.branch).into_iter();
            let (chunk, config) =
                chunks.find(|(_, config)| config.in_sync().all(|member| member.location.node != node))?;
            has_space
                .then(|| format!("{} {chunk} has not followed its guest to {node}: {config:?}", row.name))
        })
    }
}
