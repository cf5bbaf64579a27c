//! Lists the drives that can take replicas, and places new chunks on them.
//!
//! This runs on the leader, because only heartbeats show the drives' usage. A *candidate* is a drive that is
//! in service (mounted, and neither drained nor rolled back), is below the setting `full_percent`, and has
//! room in its table of replicas. Rebuilds and moves choose among the candidates, and so do the calls that
//! create or grow a volume.

use crate::core::leader::Core;
use crate::core::placement::new_chunks::Plan;
use crate::core::placement::planner::placement::Candidate;
use crate::core::placement::pools::speed::Destination;
use crate::state::MetaState;
use crate::stored::Class;
use proto::{BranchId, DriveId, Geometry, NodeId};
use schema::refusal::AdminRefusal;

/// Selects drives by whether they or their nodes are marked down.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Up,
    Down,
}

impl Core {
    /// Returns the drives that can accept `replicas` new replicas now.
    pub(crate) fn candidates(&self, state: &MetaState, replicas: u32) -> Vec<Candidate> {
        self.drives_with_space(state, replicas, Presence::Up)
    }

    /// Returns the drives in service that have this presence, and space for `replicas` new replicas.
    pub(super) fn drives_with_space(
        &self,
        state: &MetaState,
        replicas: u32,
        presence: Presence,
    ) -> Vec<Candidate> {
        self.drives_with_space_or(state, replicas, presence, |_| false)
    }

    /// Like [`Core::drives_with_space`], but includes the drives above `full_percent` that `can_free` space.
    pub(super) fn drives_with_space_or(
        &self,
        state: &MetaState,
        replicas: u32,
        presence: Presence,
        can_free: impl Fn(DriveId) -> bool,
    ) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (&drive, row) in state.drives() {
            let actual = if state.drive_down(drive) { Presence::Down } else { Presence::Up };
            if actual != presence || !state.is_in_service(row) {
                continue;
            }
            // Another slice of the same device has failed.
            if state.has_faulty_sibling(drive) {
                continue;
            }

            let (capacity, used) = self.liveness.space(row.node, drive).unwrap_or((row.capacity, 0));
            let is_filled =
                used.saturating_mul(100) >= capacity.saturating_mul(state.settings().full_percent);
            if is_filled && !can_free(drive) {
                continue;
            }
            if self
                .liveness
                .drive(row.node, drive)
                .is_some_and(|status| status.free_replica_slots <= replicas)
            {
                continue;
            }

            candidates.push(Candidate {
                drive,
                node: row.node,
                zone: state.nodes()[&row.node].zone.clone(),
                free: capacity.saturating_sub(used),
                load: state.replicas_on(drive),
                slice: self.slice(state, drive),
            });
        }
        candidates
    }

    /// Places the new chunks of `branch`, which `geometry` describes. As many as fit on the node `prefer` when they are full get a replica there.
    pub(crate) fn plan(
        &self,
        state: &MetaState,
        branch: BranchId,
        class: Class,
        geometry: Geometry,
        prefer: Option<NodeId>,
        destination: &Destination,
    ) -> Result<Plan, AdminRefusal> {
        let (chunks, chunk_shift) = (geometry.chunks(), geometry.chunk_shift);
        let room = prefer.map_or(u64::MAX, |node| self.room_for_guest(state, node, destination));
        self.place_new(state, branch, class, chunks, destination, |placer| {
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
