//! The command that creates a volume, which is either empty or a clone of a snapshot.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::{check_chunk_shift, check_copies, check_size};
use crate::features::{keys, projects};
use crate::state::MetaState;
use crate::stored::{Snapshot, SnapshotState, ViewId, VolumeCreate};
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::{BranchId, Generation, Geometry, Level};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rows::Placement;
use schema::v1;

/// The snapshot from which a new clone reads.
struct Parent {
    level: Level,
    /// The source as the administrator has named it. For a fork point, that is the volume.
    name: String,
    is_fork_point: bool,
}

impl Parent {
    /// Fails unless a clone of `size` bytes can be created from the snapshot.
    fn find(state: &MetaState, view: ViewId, size: u64, sources: Sources) -> Result<Parent, AdminRefusal> {
        let ViewId { branch, generation } = view;
        let snapshot = sealed_point(state, view.key(), sources)?;
        let is_fork_point = snapshot.is_fork_point();
        let name = match state.any_volume(snapshot.volume) {
            Some(volume) if is_fork_point => volume.name.clone(),
            _ => state.snapshot_name(branch, generation),
        };
        if size < snapshot.size {
            let least = snapshot.size;
            let message =
                format!("A clone of {name} ({least} bytes) cannot have the smaller size of {size} bytes");
            let failure = Failure::new(ErrorCode::CLONE_TOO_SMALL, message)
                .cause("a clone must be at least as large as its source")
                .fix(format!("omit --size, or use --size {least}"));
            return Err(failure.into());
        }
        Ok(Parent { level: Level { branch, generation, size: snapshot.size }, name, is_fork_point })
    }
}

/// The settings of a new volume that depend on the state in which its command is applied.
pub(crate) struct Checked {
    parent: Option<Parent>,
    geometry: Geometry,
    pub placement: Placement,
}

impl VolumeCreate {
    pub(crate) fn check(&self, state: &MetaState, sources: Sources) -> Result<Checked, AdminRefusal> {
        if state.header().cluster.is_none() {
            return Err(AdminRefusal::NoCluster);
        }
        projects::check_new_name(state, &self.name)?;
        check_size(self.geometry.size)?;
        if self.parent.is_none() {
            check_chunk_shift(self.geometry.chunk_shift)?;
        }
        let copies = self.class.copies();
        check_copies(copies, self.class.min_in_sync())?;
        // A client that repeats a creation must learn that the volume exists, even if that has used the quota up.
        if state.volume_named(&self.name).is_some() {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: self.name.clone() });
        }

        let parent =
            self.parent.map(|view| Parent::find(state, view, self.geometry.size, sources)).transpose()?;
        let mut geometry = self.geometry;
        if let Some(view) = self.parent {
            geometry.chunk_shift = state.branches()[&view.branch].geometry.chunk_shift;
        }
        let inherited = || self.parent.map(|view| state.branch_placement(view.branch));
        let placement = self.placement.clone().or_else(inherited).unwrap_or_default();
        if !placement.is_default() {
            state.check_placement(&placement, copies)?;
        }

        projects::check_creation(state, self, &placement)?;

        // A drive may have been retired or have changed pools since the leader made the plan.
        state.check_plan(&self.plan, geometry.chunks(), copies)?;
        state.check_plan_in(&self.plan, &placement)?;
        Ok(Checked { parent, geometry, placement })
    }

    pub(crate) fn create(&self, state: &mut MetaState, at: u64, sources: Sources) -> Decision {
        let Checked { parent, geometry, placement } = self.check(state, sources)?;

        let link = parent.as_ref().map(|parent| parent.level);
        let (volume, branch) = state.add_volume(at, &self.name, geometry, self.class, link, &self.plan);
        let name = self.name.clone();
        state.set_initial_placement(volume, placement);
        if let Some(key) = &self.key {
            keys::store_key(state, key);
            state.bind_key(branch, Some(key.id));
        }

        if let Some(parent) = parent {
            if parent.is_fork_point {
                // The parent link now retains the generation, so the retention lists do not change.
                state.remove_snapshot(parent.level.branch, parent.level.generation);
            }
            state.log_event(at, EventKind::VolumeCloned { name, from: parent.name });
        } else {
            state.log_event(at, EventKind::VolumeCreated { name, size: geometry.size });
        }
        state.assign_creator(at, branch, &self.plan);
        projects::catalog_created(state, at, volume, self);
        Ok(AdminResponse::of(&v1::VolumeCreated { id: volume.0 }))
    }
}

impl Apply for VolumeCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        self.create(state, at, Sources::Live)
    }

    fn level(&self) -> FeatureLevel {
        let initial = self.config.initial.iter().map(|initial| initial.property);
        projects::level_of(self.config.local.keys().copied().chain(initial))
    }
}

/// The volumes that may be the source of a clone. Only the restore of a guest clones one in the trash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sources {
    Live,
    LiveOrTrashed,
}

/// Returns the snapshot at `point` if it can be cloned. Hidden snapshots qualify.
pub(crate) fn sealed_point(
    state: &MetaState,
    point: (BranchId, Generation),
    sources: Sources,
) -> Result<&Snapshot, AdminRefusal> {
    let full = || state.snapshot_name(point.0, point.1);
    let row = state
        .snapshots()
        .get(&point)
        .filter(|s| sources == Sources::LiveOrTrashed || state.volumes().contains_key(&s.volume));
    let row = row.ok_or_else(|| AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name: full() })?;
    if row.state() == SnapshotState::Sealing {
        return Err(AdminRefusal::NotSealed { name: full() });
    }
    state.check_not_frozen(point.0)?;
    Ok(row)
}
