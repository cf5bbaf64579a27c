//! Presents the procedures on hosts as jobs.

use crate::core::jobs::rows::{JobKind, JobState};
use crate::core::leader::Core;
use crate::state::MetaState;
use proto::DriveId;
use schema::procedure::{self, Procedure};
use schema::v1;

impl Core {
    /// A replacement shows the progress of its drain.
    pub(crate) fn procedure_view(&self, state: &MetaState, procedure: &Procedure) -> v1::Job {
        let own = procedure.job();
        let procedure::Kind::Replace(drive) = procedure.kind else { return own };
        let kind = JobKind::DrainDrive { drive: DriveId(drive) };
        let drain = state.jobs().iter().find(|(_, job)| job.kind == kind && job.state == JobState::Running);
        let Some((id, drain)) = drain.filter(|_| procedure.is_running()) else { return own };
        let v1::Job { done, total, problem, seconds_left, replicas_left, .. } =
            self.move_view(state, *id, drain);
        v1::Job { done, total, problem, seconds_left, replicas_left, ..own }
    }
}
