//! PLACED: when a volume's move finishes, every replica of all its branches is in its pool, and in a zone of its own if
//! the placement says so. After the faults, every move finishes.

use crate::counts::Property;
use crate::world::World;
use cluster::stored::MoveJob;
use cluster::stored::move_job::MoveKind;
use proto::{JobId, VolumeId};
use schema::v1::{FailureDomain, JobState};
use std::collections::BTreeSet;

impl World {
    /// Checks the volume of a job that has just been reported as finished.
    pub fn check_placed(&mut self, job: JobId) {
        let done = self.metad.state.jobs().get(&job).filter(|job| job.state() == JobState::Done);
        if let Some(MoveKind::MoveVolume(volume)) = done.and_then(|job| job.work.get::<MoveJob>()?.move_kind)
        {
            self.counts.checked(Property::Placed, 1);
            if let Some(violation) = self.misplaced_chunk(volume) {
                self.fail("PLACED", format!("{job} has finished, but {violation}"));
            }
        }
    }

    /// Describes a move that has not finished, or a volume that still needs one.
    pub fn pending_move(&self) -> Option<String> {
        self.scenario.pools?;
        let running =
            self.running_relocation().map(|job| format!("{:?} is running", self.metad.state.jobs()[&job]));
        running.or_else(|| self.metad.state.volumes().keys().find_map(|volume| self.misplaced_chunk(*volume)))
    }

    fn misplaced_chunk(&self, volume: VolumeId) -> Option<String> {
        let state = &self.metad.state;
        let placement = state.placement(volume);
        state.branches_of(volume).find_map(|branch| {
            let (chunk, config) = self.metad.configurations(branch).into_iter().find(|(_, config)| {
                let locations = || config.members.iter().map(|member| member.location);
                let zones =
                    BTreeSet::from_iter(locations().map(|location| &state.nodes()[&location.node].zone));
                locations().any(|location| state.pool_of(location.drive) != placement.pool)
                    || (placement.domain() == FailureDomain::Zone && zones.len() < config.members.len())
            })?;
            Some(format!("{branch} {chunk} is not in {placement}: {config:?}"))
        })
    }
}
