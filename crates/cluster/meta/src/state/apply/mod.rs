//! The command handlers of the state machine, one module per topic.
//!
//! `MetaState::dispatch_op` routes each operation to an `apply_*` method. The handlers share these conventions:
//!
//! - `at` is the command's timestamp in Unix milliseconds. It only dates things. A timer uses
//!   `MetaState::uptime_ms`, because the wall clock can jump.
//! - A handler validates everything before it changes anything, so a refusal leaves the state untouched.
//! - After changing a row, a handler calls `mark_dirty` to have it stored and updates the index. It calls
//!   `record_change` if the leader has to react, and `log_event` if administrators should know.

mod branch_tree;
mod class;
pub mod clone;
pub mod flapping;
pub(super) mod garbage;
mod jobs;
mod migration;
pub(super) mod nodes;
mod planned;
pub mod policy;
mod retention;
mod seal;
mod session;
mod snapshot;
mod trash;
pub mod volume;

use crate::api::answer::{AdminResponse, Response};
use crate::api::command::Op;
use crate::api::refusal::AdminRefusal;
use crate::state::MetaState;

/// The result of an administrative command.
pub(super) type Decision = Result<AdminResponse, AdminRefusal>;

impl MetaState {
    /// Routes a command to the handler for its topic.
    #[expect(clippy::too_many_lines, reason = "a routing table that lists every operation")]
    pub(super) fn dispatch_op(&mut self, at: u64, op: &Op) -> Response {
        if let Err(refusal) = self.check_catalog(op) {
            return Response::Admin(Err(refusal));
        }
        match op {
            Op::Catalog(op) => Response::Admin(self.dispatch_catalog(at, op)),
            Op::ClusterInit { cluster, name } => Response::Admin(self.apply_cluster_init(at, *cluster, name)),
            Op::SettingSet { setting } => Response::Admin(self.apply_setting(at, *setting)),
            Op::Access(op) => Response::Admin(self.dispatch_access(at, op)),
            Op::Provision { volume, action } => {
                Response::Admin(self.dispatch_provisioning(at, *volume, action))
            }
            Op::Pools(op) => Response::Admin(self.dispatch_pools(at, op)),
            Op::Keys(op) => Response::Admin(self.dispatch_keys(at, op)),
            Op::Records(commit) => Response::Admin(self.apply_commit(at, commit)),
            Op::Audited { op, .. } => self.dispatch_op(at, op),
            Op::AuditAppend(entry) => {
                self.append_audit(tenancy::audit::Entry::clone(entry));
                Response::Admin(Ok(AdminResponse::Done))
            }
            Op::Tick => Response::Internal(true),
            Op::NodeBuild { node, build } => Response::Admin(self.apply_node_build(*node, build)),
            Op::LevelRaise { to } => Response::Internal(self.apply_level_raise(at, *to)),
            Op::NodeAdd { .. }
            | Op::NodeRegister { .. }
            | Op::NodeDrain { .. }
            | Op::NodeRemove { .. }
            | Op::NodeReadmit { .. }
            | Op::NodeMaintenance { .. }
            | Op::NodeStopped { .. }
            | Op::NodeDown { .. }
            | Op::NodeUp { .. } => self.dispatch_node(at, op),
            Op::DriveAdd { .. }
            | Op::DriveMounted { .. }
            | Op::DriveDown { .. }
            | Op::DriveUp { .. }
            | Op::DriveRetire { .. }
            | Op::DriveFill { .. }
            | Op::DriveRemove { .. } => self.dispatch_drive(at, op),
            Op::VolumeCreate { .. }
            | Op::VolumeDelete { .. }
            | Op::VolumeRename { .. }
            | Op::VolumeResize { .. }
            | Op::LossAccept { .. }
            | Op::StaleAccept { .. }
            | Op::Migrate { .. }
            | Op::VolumeSet { .. } => Response::Admin(self.dispatch_volume(at, op)),
            Op::VolumeTrash { .. } | Op::VolumeRestore { .. } | Op::VolumePurge { .. } => {
                Response::Admin(self.dispatch_trash(at, op))
            }
            Op::PolicyCreate { .. }
            | Op::PolicyDelete { .. }
            | Op::PolicyAttach { .. }
            | Op::PolicyDetach { .. }
            | Op::QuotaSet { .. }
            | Op::PolicyRun { .. } => Response::Admin(self.dispatch_policy(at, op)),
            Op::Attach { .. }
            | Op::Detach { .. }
            | Op::HandOver { .. }
            | Op::Release { .. }
            | Op::Propose { .. }
            | Op::Created { .. }
            | Op::UnflushedLost { .. }
            | Op::LossAcceptanceExpired { .. } => self.dispatch_session(at, op),
            Op::Assign { .. } | Op::Place { .. } | Op::Prune { .. } | Op::CopiesRaise { .. } => {
                Response::Internal(self.dispatch_planned(at, op))
            }
            Op::ReplicasDeleted { drive, replicas } => {
                Response::Internal(self.apply_deleted(*drive, replicas))
            }
            Op::SnapshotCreate { .. }
            | Op::SnapshotDelete { .. }
            | Op::SnapshotRename { .. }
            | Op::SnapshotProtect { .. }
            | Op::SnapshotLabel { .. } => Response::Admin(self.dispatch_snapshot(at, op)),
            Op::Sealed { .. }
            | Op::AbortedSealFlushed { .. }
            | Op::SealAbort { .. }
            | Op::ForkPointDrop { .. } => self.dispatch_seal(at, op),
            Op::CloneCreate { .. } | Op::Rollback { .. } | Op::ForkPoint { .. } => {
                Response::Admin(self.dispatch_clone(at, op))
            }
            Op::RetentionListAcked { drive, branch, index } => {
                Response::Internal(self.apply_list_acked(*drive, *branch, *index))
            }
            Op::Flatten { .. }
            | Op::Consolidate { .. }
            | Op::JobCancel { .. }
            | Op::DetachParent { .. }
            | Op::Balance
            | Op::MoveFinished { .. } => self.dispatch_job(at, op),
            Op::VolumeShrink { .. } | Op::Shrunk { .. } => self.dispatch_job(at, op),
            Op::Verified { branch, differing } => {
                Response::Internal(self.apply_verified(at, *branch, differing))
            }
            Op::CorruptionReported { branch, report } => {
                Response::Node(self.apply_corruption_report(at, *branch, *report))
            }
            Op::Inventory { .. }
            | Op::Adopt { .. }
            | Op::Discard { .. }
            | Op::DriveLost { .. }
            | Op::NodeRejoin { .. } => self.dispatch_recovery(at, op),
        }
    }

    fn dispatch_seal(&mut self, at: u64, op: &Op) -> Response {
        match op {
            Op::Sealed { branch, epoch, generation } => {
                Response::Node(self.apply_sealed(at, *branch, *epoch, *generation))
            }
            Op::AbortedSealFlushed { branch, epoch, generation } => {
                Response::Node(self.apply_aborted_seal_flushed(*branch, *epoch, *generation))
            }
            Op::SealAbort { branch, generation } => {
                Response::Internal(self.apply_seal_abort(at, *branch, *generation))
            }
            Op::ForkPointDrop { branch, generation } => {
                Response::Internal(self.apply_fork_point_drop(*branch, *generation))
            }
            _ => unreachable!("the caller matched the variant"),
        }
    }
}
