//! The commands that others may apply to a held volume.

use crate::core::commands::command::{Command, Op};
use crate::core::placement::pools::PoolOp;
use crate::features::projects::CatalogOp;
use crate::features::publications::Action;
use crate::state::MetaState;
use proto::{BranchId, RequestId, VolumeId};
use schema::refusal::{AdminRefusal, RecordRefusal};

/// When a command may change a held volume.
enum Allowed {
    Never,
    BetweenJobs,
}

impl MetaState {
    /// Refuses a command that would change a volume behind its holder.
    pub(crate) fn check_hold(&self, command: &Command) -> Result<(), AdminRefusal> {
        if command.request.is_some_and(RequestId::is_from_holder) {
            return Ok(());
        }
        match self.restriction(&command.op).filter(|(volume, _)| self.hold(*volume).is_some()) {
            None => Ok(()),
            Some((volume, Allowed::Never)) => self.check_not_held(volume),
            Some((volume, Allowed::BetweenJobs)) => {
                let name = self.live_name(volume)?;
                let lock = schema::backups::volume_lock(&name);
                let task = self.backups().pending_tasks().find(|task| task.work.locks().contains(&lock));
                let Some(task) = task else { return Ok(()) };
                let reason = format!("in use by job {}; wait for that job, or cancel it", task.id.job());
                Err(RecordRefusal::Held { name, reason }.into())
            }
        }
    }

    /// Returns the volume whose hold restricts the operation. There is no default, so a new operation must choose.
    #[expect(clippy::too_many_lines, reason = "a table that lists every operation")]
    fn restriction(&self, op: &Op) -> Option<(VolumeId, Allowed)> {
        use Allowed::{BetweenJobs, Never};
        let owner = |branch: &BranchId| self.branches.get(branch).map(|row| row.volume);
        match op {
            Op::VolumeShrink { volume, .. }
            | Op::Rollback { volume, .. }
            | Op::VolumeRename { volume, .. }
            | Op::ForkPoint { volume, .. }
            | Op::Migrate { volume, .. }
            | Op::Catalog(CatalogOp::Expire { volume })
            | Op::Provision { volume, action: Action::PublishMigratable { .. } }
            | Op::Provision { volume, action: Action::Publish { .. } | Action::ReleaseSnapshot { .. } } => {
                Some((*volume, Never))
            }
            Op::PolicyRun { items, .. } => {
                Some((items.iter().find(|item| self.hold(item.volume).is_some())?.volume, Never))
            }
            Op::SnapshotDelete { branch, .. } | Op::SnapshotRename { branch, .. } => {
                Some((owner(branch)?, Never))
            }
            // A recall keeps the new size, but the next update of a standby would undo it.
            Op::VolumeResize { volume, .. } => {
                Some((*volume, if self.hold(*volume)?.kind == "cold" { BetweenJobs } else { Never }))
            }
            Op::VolumeDelete { volume, force, .. } | Op::VolumeTrash { volume, force, .. } => {
                force.is_none().then_some((*volume, BetweenJobs))
            }
            Op::Provision { volume, action: Action::Retire }
            | Op::VolumeSet { volume, .. }
            | Op::Catalog(CatalogOp::Configure { volume, .. })
            | Op::Pools(PoolOp::Move { volume, .. })
            | Op::Flatten { volume, .. }
            | Op::PolicyAttach { volume, .. }
            | Op::PolicyDetach { volume, .. }
            | Op::QuotaSet { volume, .. } => Some((*volume, BetweenJobs)),
            Op::SnapshotProtect { branch, .. } | Op::SnapshotLabel { branch, .. } => {
                Some((owner(branch)?, BetweenJobs))
            }
            // These concern several volumes, so their handlers check the holds. History expires in any case.
            Op::HistoryRecord { .. }
            | Op::HistoryExtend { .. }
            | Op::Rewind { .. }
            | Op::HistoryDrop { .. } => None,
            Op::Audited { op, .. } => self.restriction(op),
            // `Attach` and `SnapshotCreate` recognize the holder by themselves. The others leave the volume's contents
            // and snapshots alone, concern the trash, or keep the volume available.
            Op::Provision { action: Action::Unpublish { .. } | Action::Claim { .. }, .. }
            | Op::Provision { action: Action::Unclaim { .. }, .. }
            | Op::Provision { action: Action::ClaimAt { .. } | Action::UnpublishAt { .. }, .. }
            | Op::Catalog(CatalogOp::Define { .. } | CatalogOp::Delete { .. } | CatalogOp::Create { .. })
            | Op::Pools(
                PoolOp::Assign { .. }
                | PoolOp::Delete { .. }
                | PoolOp::Register(_)
                | PoolOp::SetMedia { .. }
                | PoolOp::SetSlow { .. },
            )
            | Op::ClusterInit { .. }
            | Op::SettingSet { .. }
            | Op::Tick
            | Op::NodeAdd { .. }
            | Op::NodeDrain { .. }
            | Op::NodeRemove { .. }
            | Op::NodeStopped { .. }
            | Op::NodeDown { .. }
            | Op::NodeUp { .. }
            | Op::DriveAdd { .. }
            | Op::DriveMounted { .. }
            | Op::DriveDown { .. }
            | Op::DriveUp { .. }
            | Op::DriveRetire { .. }
            | Op::DriveRemove { .. }
            | Op::VolumeCreate { .. }
            | Op::Attach { .. }
            | Op::Detach { .. }
            | Op::Release { .. }
            | Op::Propose { .. }
            | Op::Created { .. }
            | Op::Assign { .. }
            | Op::Place { .. }
            | Op::Prune { .. }
            | Op::CopiesRaise { .. }
            | Op::Sweep { .. }
            | Op::ReplicasDeleted { .. }
            | Op::NodeRegister { .. }
            | Op::SnapshotCreate { .. }
            | Op::Sealed { .. }
            | Op::SealAbort { .. }
            | Op::RetentionListsAcked { .. }
            | Op::ForkPointDrop { .. }
            | Op::CloneCreate { .. }
            | Op::Consolidate { .. }
            | Op::JobCancel { .. }
            | Op::DetachParent { .. }
            | Op::VolumeRestore { .. }
            | Op::VolumePurge { .. }
            | Op::PolicyCreate { .. }
            | Op::PolicyDelete { .. }
            | Op::Shrunk { .. }
            | Op::UnflushedLost { .. }
            | Op::DriveFill { .. }
            | Op::DriveGrown { .. }
            | Op::Balance
            | Op::MoveFinished { .. }
            | Op::CorruptionReported { .. }
            | Op::Inventory { .. }
            | Op::Adopt { .. }
            | Op::Discard { .. }
            | Op::DriveLost { .. }
            | Op::NodeRejoin { .. }
            | Op::LossAccept { .. }
            | Op::StaleAccept { .. }
            | Op::LossAcceptanceExpired { .. }
            | Op::AbortedSealFlushed { .. }
            | Op::Verified { .. }
            | Op::Damage { .. }
            | Op::HandOver { .. }
            | Op::NodeReadmit { .. }
            | Op::Access(_)
            | Op::NodeMaintenance { .. }
            | Op::NodeBuild { .. }
            | Op::LevelRaise { .. }
            | Op::AuditAppend(_)
            | Op::Keys(_)
            | Op::Records(_)
            | Op::TrashEvict { .. }
            | Op::NodeRename { .. }
            | Op::DriveMove { .. }
            | Op::Clients { .. } => None,
        }
    }
}
