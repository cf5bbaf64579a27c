//! Lists the drives that can take replicas, and plans new chunks on them.

use crate::core::leader::Core;
use crate::core::placement::new_chunks::Plan;
use crate::core::placement::planner::placement::Candidate;
use crate::core::placement::pools::speed::Destination;
use crate::state::MetaState;
use crate::stored::Class;
use proto::{DriveId, NodeId};
use schema::refusal::AdminRefusal;

impl Core {
    /// Returns the drives that can accept `replicas` new replicas now.
    pub(crate) fn candidates(&self, state: &MetaState, replicas: u32) -> Vec<Candidate> {
        self.drives_with_space(state, replicas, false)
    }

    /// Returns the drives in service that have space for `replicas` new replicas, among those that are `down`
    /// or else among those that are up.
    pub(crate) fn drives_with_space(&self, state: &MetaState, replicas: u32, down: bool) -> Vec<Candidate> {
        self.drives_with_space_or(state, replicas, down, |_| false)
    }

    /// Like [`Core::drives_with_space`], but includes the drives above `full_percent` that `can_free` space.
    pub(crate) fn drives_with_space_or(
        &self,
        state: &MetaState,
        replicas: u32,
        down: bool,
        can_free: impl Fn(DriveId) -> bool,
    ) -> Vec<Candidate> {
        let usable =
            state.drives().iter().filter(|(id, d)| state.drive_down(**id) == down && state.is_in_service(d));
        usable
            .filter(|(id, _)| !state.has_faulty_sibling(**id))
            .filter_map(|(id, d)| {
                let (capacity, used) = self.liveness.space(d.node, *id).unwrap_or((d.capacity, 0));
                let is_filled =
                    used.saturating_mul(100) >= capacity.saturating_mul(state.settings().full_percent);
                let full = (is_filled && !can_free(*id))
                    || self.liveness.drive(d.node, *id).is_some_and(|d| d.free_replica_slots <= replicas);
                (!full).then(|| Candidate {
                    drive: *id,
                    node: d.node,
                    zone: state.nodes()[&d.node].zone.clone(),
                    free: capacity.saturating_sub(used),
                    load: state.replicas_on(*id),
                })
            })
            .collect()
    }

    /// Places new chunks. As many as fit on the node `prefer` when they are full get a replica there.
    pub(crate) fn plan(
        &self,
        state: &MetaState,
        class: Class,
        chunks: u32,
        chunk_shift: u8,
        prefer: Option<NodeId>,
        destination: &Destination,
    ) -> Result<Plan, AdminRefusal> {
        let room = prefer.map_or(u64::MAX, |node| self.room_for_guest(state, node, destination));
        self.place_new(state, class, chunks, destination, |placer| {
            // A test of a host, and a claim that is confined to hosts with a copy, need a replica there in any case.
            let first = u32::try_from(room >> chunk_shift).unwrap_or(u32::MAX).max(1).min(chunks);
            let mut plan = placer.plan(class.copies(), first, 1 << chunk_shift, prefer)?;
            if first < chunks {
                plan.append(placer.plan(class.copies(), chunks - first, 1 << chunk_shift, None)?);
            }
            Ok(plan)
        })
    }
}
