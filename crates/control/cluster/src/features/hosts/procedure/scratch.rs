//! The scratch volume of a fire drill.
//!
//! The drill overwrites and erases this volume, so it must never take another for it. One command creates the volume,
//! holds it and records its ID. Nodes open it with the ticket of that hold, and the leader erases it by its ID.

use super::Procedure;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::features::projects;
use crate::features::volumes::set_hold;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{Class, Hold, ProcedureJob, ProcedureProgress, ScratchCreate};
use proto::compat::FeatureLevel;
use proto::limits::{CHUNK_SHIFT_DEFAULT, DRILL_VOLUME_SIZE};
use proto::{Geometry, NodeId, VolumeId};
use schema::Any;
use schema::catalog::Config;
use schema::refusal::AdminRefusal;
use schema::rows::Owner;
use schema::v1::{self, HoldKind};
use std::collections::BTreeMap;

/// The volume that a fire drill has created for its current round.
pub struct Scratch {
    /// Its ID.
    pub volume: VolumeId,
    /// The ticket of its hold.
    pub ticket: u64,
    /// The nodes that store its only chunk.
    pub replicas: Vec<NodeId>,
    /// The node that has it open, if any.
    pub open_on: Option<NodeId>,
}

fn drills_hold(state: &MetaState, volume: VolumeId) -> Option<&Hold> {
    state.hold(volume).filter(|hold| hold.kind() == HoldKind::Drill)
}

impl Scratch {
    /// Looks up the volume in a job's checkpoint. Returns `None` if it was deleted, or if it has lost its hold, because a
    /// guest may have used it since.
    #[must_use]
    pub fn find(state: &MetaState, volume: VolumeId) -> Option<Scratch> {
        let branch = state.volumes().get(&volume)?.branch;
        let ticket = drills_hold(state, volume)?.ticket;
        let first = state.chunks(branch).and_then(|chunks| chunks.iter().next());
        let replicas =
            first.map(|(_, config)| Vec::from_iter(config.members.iter().map(|member| member.location.node)));
        let open_on = state.branches()[&branch].guest().map(|session| session.node);
        Some(Scratch { volume, ticket, replicas: replicas.unwrap_or_default(), open_on })
    }
}

impl Procedure {
    /// Plans the scratch volume in `pool`, with a replica on the current node if possible. `ticket` must be random.
    ///
    /// # Errors
    ///
    /// Fails if the pool does not exist or cannot take the volume.
    pub fn plan_scratch(&self, view: &View, pool: &str, ticket: u64) -> Result<ScratchCreate, AdminRefusal> {
        let state = view.state;
        let name = self.scratch();
        let properties = BTreeMap::from([("pool".to_owned(), pool.to_owned())]);
        let config =
            Config { properties: projects::parse_edits(Owner::Volume, &properties)?, ..Config::default() };
        let class = Class { automatic: true, ..Class::default() };
        let resolved = projects::resolve_new(state, &name, &config, Some(class), None)?;

        let geometry = Geometry { size: DRILL_VOLUME_SIZE, chunk_shift: CHUNK_SHIFT_DEFAULT };
        let near = self.current().first().map(|target| NodeId(target.node));
        let destination = state.new_destination(&name, &resolved.placement, &resolved.entry.local);
        let plan = view.core.plan(
            state,
            view.core.next_branch(state),
            resolved.class,
            geometry,
            near,
            &destination,
        )?;
        Ok(ScratchCreate {
            job: self.job.clone(),
            volume: resolved.into_command(name, geometry, plan),
            ticket,
        })
    }
}

impl Apply for ScratchCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.check_job_update::<ProcedureJob>(&self.job)?;
        let created = self.volume.apply(state, at)?;
        let volume = VolumeId(created.get::<v1::VolumeCreated>()?.id);
        let hold = Hold {
            kind: HoldKind::Drill.into(),
            reason: format!("the scratch volume of the fire drill {}", self.job.id),
            ticket: self.ticket,
            ..Hold::default()
        };
        set_hold(state, at, volume, Some(hold));
        state.change_job(at, self.job.id, |row| {
            let mut progress: ProcedureProgress = row.checkpoint();
            progress.scratch = Some(volume);
            row.checkpoint = Some(Any::of(&progress));
        });
        Ok(created)
    }

    fn level(&self) -> FeatureLevel {
        self.volume.level()
    }
}

/// Releases a scratch volume that outlives its job, so that an administrator can examine it. A volume that a restore
/// of the metadata has frozen keeps its hold, and `blockctl recovery review` lists it.
pub(super) fn release(state: &mut MetaState, at: u64, progress: &ProcedureProgress) {
    if let Some(volume) = progress.scratch
        && drills_hold(state, volume).is_some()
        && state.any_volume(volume).is_some_and(|row| !state.is_frozen(row.branch))
    {
        set_hold(state, at, volume, None);
    }
}
