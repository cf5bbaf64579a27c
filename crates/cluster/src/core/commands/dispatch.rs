//! Routes commands to their handlers, which are in the folders of their subjects.
//!
//! `MetaState::dispatch_op` routes each operation to an `apply_*` function. The handlers share these conventions:
//!
//! - `at` is the command's timestamp in Unix milliseconds. It only dates things. A timer uses
//!   `MetaState::uptime_ms`, because the wall clock can jump.
//! - A handler validates everything before it changes anything, so a refusal leaves the state untouched.
//! - After changing a row, a handler calls `mark_dirty` to have it stored and updates the index. It calls
//!   `record_change` if the leader has to react, and `log_event` if administrators should know.

use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Op;
use crate::core::jobs::rows::JobKind;
use crate::features::{access, backups, keys, projects, publications, rewind, snapshots, volumes};
use crate::state::MetaState;
use schema::refusal::AdminRefusal;

/// The result of an administrative command.
pub(crate) type Decision = Result<AdminResponse, AdminRefusal>;

impl MetaState {
    /// Routes a command to the handler for its topic.
    #[expect(clippy::too_many_lines, reason = "a routing table that lists every operation")]
    pub(crate) fn dispatch_op(&mut self, at: u64, op: &Op) -> Response {
        use crate::core::commands::answer::Response::{Admin, Internal, Node};
        if let Err(refusal) = projects::check_catalog(self, op) {
            return Admin(Err(refusal));
        }
        match op {
            Op::Catalog(op) => Admin(projects::dispatch_catalog(self, at, op)),
            Op::ClusterInit { cluster, name } => Admin(self.apply_cluster_init(at, *cluster, name)),
            Op::SettingSet { setting } => Admin(self.apply_setting(at, *setting)),
            Op::Access(op) => Admin(access::dispatch_access(self, at, op)),
            Op::Provision { volume, action } => {
                Admin(publications::dispatch_provisioning(self, at, *volume, action))
            }
            Op::Pools(op) => Admin(self.dispatch_pools(at, op)),
            Op::Keys(op) => Admin(keys::dispatch_keys(self, at, op)),
            Op::Records(commit) => Admin(backups::apply_commit(self, at, commit)),
            Op::Audited { op, .. } => self.dispatch_op(at, op),
            Op::AuditAppend(entry) => {
                self.append_audit(schema::audit::Entry::clone(entry));
                Admin(Ok(AdminResponse::Done))
            }
            Op::Tick => Internal(true),
            Op::Clients { node, report } => Internal(self.apply_clients(at, *node, report)),
            Op::NodeBuild { node, build } => Admin(self.apply_node_build(*node, build)),
            Op::LevelRaise { to } => Internal(self.apply_level_raise(at, *to)),

            Op::NodeAdd { name, zone, address, identity } => {
                Admin(self.apply_node_add(at, name, zone, address, *identity))
            }
            Op::NodeRegister { node, zone, address, identity, process } => {
                Admin(self.apply_node_register(*node, zone, address, *identity, *process))
            }
            Op::NodeDrain { node, drain } => Admin(self.apply_node_drain(at, *node, *drain)),
            Op::NodeRename { node, from, to } => Admin(self.apply_node_rename(at, *node, from, to)),
            Op::NodeReadmit { node } => Admin(self.apply_node_readmit(at, *node)),
            Op::NodeMaintenance { node, on } => Admin(self.apply_node_maintenance(at, *node, *on)),
            Op::NodeRemove { node } => Admin(self.apply_node_remove(at, *node)),
            Op::NodeStopped { node, process } => Internal(self.apply_node_stopped(*node, *process)),
            Op::NodeDown { node, expected_changes, cause } => {
                Internal(self.apply_node_down(at, *node, *expected_changes, *cause))
            }
            Op::NodeUp { node, expected_changes, process } => {
                Internal(self.apply_node_up(at, *node, *expected_changes, *process))
            }

            Op::DriveAdd { node, drive, capacity, path } => {
                Admin(self.apply_drive_add(at, *node, *drive, *capacity, path))
            }
            Op::DriveMounted { .. } => Node(self.apply_drive_mounted(at, op)),
            Op::DriveDown { drive, expected_changes } => {
                Internal(self.apply_drive_down(at, *drive, *expected_changes))
            }
            Op::DriveUp { drive, expected_changes } => {
                Internal(self.apply_drive_up(at, *drive, *expected_changes))
            }
            Op::DriveRetire { drive, retire } => Admin(self.apply_drive_retire(at, *drive, *retire)),
            Op::DriveMove { drive, to, mounts } => Admin(self.apply_drive_move(at, *drive, *to, mounts)),
            Op::DriveGrown { drive, capacity } => Internal(self.apply_drive_grown(at, *drive, *capacity)),
            Op::DriveRemove { drive } => Admin(self.apply_drive_remove(at, *drive)),
            Op::DriveFill { drive, expected_changes, fill, percent } => {
                Internal(self.apply_drive_fill(at, *drive, *expected_changes, *fill, *percent))
            }

            Op::VolumeCreate { name, geometry, class, plan } => {
                Admin(volumes::apply_volume_create(self, at, name, *geometry, *class, plan))
            }
            Op::VolumeDelete { volume, force, with_snapshots } => {
                Admin(volumes::apply_volume_delete(self, at, *volume, force.as_ref(), *with_snapshots))
            }
            Op::VolumeRename { volume, from, to } => {
                Admin(volumes::apply_volume_rename(self, at, *volume, from, to))
            }
            Op::VolumeResize { volume, from, to, plan } => {
                Admin(volumes::apply_volume_resize(self, at, *volume, *from, *to, plan))
            }
            Op::VolumeSet { volume, change } => Admin(volumes::apply_volume_set(self, at, *volume, *change)),
            Op::Migrate { volume, to, force } => {
                Admin(self.apply_migrate(at, *volume, *to, force.as_deref()))
            }
            Op::StaleAccept { volume, fingerprint, reason } => {
                Admin(self.apply_stale_accept(at, *volume, *fingerprint, reason))
            }
            Op::LossAccept { volume, reason, branches } => {
                Admin(volumes::apply_loss_accept(self, at, *volume, reason, branches))
            }

            Op::VolumeTrash { volume, force, with_snapshots, allow_clones } => {
                Admin(volumes::apply_volume_trash(
                    self,
                    at,
                    *volume,
                    force.as_ref(),
                    *with_snapshots,
                    *allow_clones,
                ))
            }
            Op::VolumeRestore { volume, name } => {
                Admin(volumes::apply_volume_restore(self, at, *volume, name))
            }
            Op::TrashEvict { volume, trashed, drive } => {
                Internal(volumes::apply_trash_evict(self, at, *volume, *trashed, *drive))
            }
            Op::VolumePurge { volume, early } => {
                Admin(volumes::apply_volume_purge(self, at, *volume, *early))
            }

            Op::PolicyCreate { name, schedules, jitter_ms, retention, max_snapshots } => {
                Admin(snapshots::apply_policy_create(
                    self,
                    at,
                    name,
                    schedules,
                    *jitter_ms,
                    *retention,
                    *max_snapshots,
                ))
            }
            Op::PolicyDelete { policy } => Admin(snapshots::apply_policy_delete(self, at, *policy)),
            Op::PolicyAttach { policy, volume } => {
                Admin(snapshots::apply_policy_attach(self, at, *policy, *volume))
            }
            Op::PolicyDetach { policy, volume } => {
                Admin(snapshots::apply_policy_detach(self, at, *policy, *volume))
            }
            Op::QuotaSet { volume, quota } => Admin(snapshots::apply_quota(self, at, *volume, *quota)),
            Op::PolicyRun { policy, items, slot_ms } => {
                Admin(snapshots::apply_policy_run(self, at, *policy, items, *slot_ms))
            }
            Op::Attach { .. }
            | Op::Detach { .. }
            | Op::HandOver { .. }
            | Op::Release { .. }
            | Op::Propose { .. }
            | Op::Created { .. }
            | Op::UnflushedLost { .. }
            | Op::LossAcceptanceExpired { .. } => self.dispatch_session(at, op),

            Op::Assign { branch, epoch, node } => Internal(self.apply_assign(*branch, *epoch, *node)),
            Op::Place { branch, epoch, items } => Internal(self.apply_place(at, *branch, *epoch, items)),
            Op::Prune { branch, epoch, items } => Internal(self.apply_prune(at, *branch, *epoch, items)),
            Op::CopiesRaise { branch } => Internal(volumes::apply_copies_raise(self, at, *branch)),
            Op::Sweep { branch, step } => {
                Internal(self.next_unswept() == Some((*branch, *step)) && self.apply_sweep(*branch))
            }
            Op::ReplicasDeleted { drive, replicas } => Internal(self.apply_deleted(*drive, replicas)),

            Op::SnapshotCreate { items, labels, protect_until_ms } => {
                Admin(self.apply_snapshot_create(at, items, labels, *protect_until_ms))
            }
            Op::SnapshotDelete { branch, generation, name } => {
                Admin(snapshots::apply_snapshot_delete(self, at, (*branch, *generation), name, false))
            }
            Op::SnapshotRename { branch, generation, from, to } => {
                Admin(snapshots::apply_snapshot_rename(self, at, (*branch, *generation), from, to))
            }
            Op::SnapshotProtect { branch, generation, name, until_ms, force } => {
                Admin(snapshots::apply_snapshot_protect(
                    self,
                    at,
                    (*branch, *generation),
                    name,
                    *until_ms,
                    force.as_ref(),
                ))
            }
            Op::SnapshotLabel { branch, generation, name, set, remove } => {
                Admin(snapshots::apply_snapshot_label(self, (*branch, *generation), name, set, remove))
            }

            Op::Sealed { branch, epoch, generation } => {
                Node(self.apply_sealed(at, *branch, *epoch, *generation))
            }
            Op::AbortedSealFlushed { branch, epoch, generation } => {
                Node(self.apply_aborted_seal_flushed(*branch, *epoch, *generation))
            }
            Op::SealAbort { branch, generation } => Internal(self.apply_seal_abort(at, *branch, *generation)),
            Op::ForkPointDrop { branch, generation } => {
                Internal(volumes::apply_fork_point_drop(self, *branch, *generation))
            }

            Op::ForkPoint { volume, branch, generation, id, name } => Admin(volumes::apply_fork_point(
                self,
                at,
                *volume,
                (*branch, *generation),
                *id,
                name.as_ref(),
            )),
            Op::CloneCreate { branch, generation, name, size, class, plan } => Admin(
                volumes::apply_clone_create(self, at, (*branch, *generation), name, *size, *class, plan),
            ),
            Op::Rollback { volume, current_branch, branch, generation, plan, safety } => {
                Admin(volumes::check_safety(self, *volume, *current_branch, *safety).and_then(|()| {
                    volumes::apply_rollback(self, at, *volume, *current_branch, (*branch, *generation), plan)
                }))
            }

            Op::HistoryRecord { heads, minute_ms } => {
                Internal(rewind::apply_history_record(self, at, heads, *minute_ms))
            }
            Op::HistoryExtend { groups, minute_ms } => {
                Internal(rewind::apply_history_extend(self, groups, *minute_ms))
            }
            Op::HistoryDrop { points, for_drive } => {
                Internal(rewind::apply_history_drop(self, at, points, *for_drive))
            }
            Op::Rewind { items } => Admin(rewind::apply_rewind(self, at, items)),
            Op::RetentionListsAcked { lists } => Internal(self.apply_lists_acked(lists)),

            Op::Flatten { volume, branch } => Admin(volumes::apply_flatten(self, at, *volume, *branch)),
            Op::Consolidate { branch } => Internal(self.apply_consolidate(at, *branch)),
            Op::JobCancel { job } => Admin(self.apply_job_cancel(at, *job)),
            Op::DetachParent { branch, epoch, job } => {
                Node(volumes::apply_detach_parent(self, at, *branch, *epoch, *job))
            }
            Op::VolumeShrink { volume, branch, from, to, discard } => {
                Admin(volumes::apply_volume_shrink(self, at, *volume, *branch, (*from, *to), *discard))
            }
            Op::Shrunk { branch, epoch, job, written } => {
                Node(volumes::apply_shrunk(self, at, *branch, *epoch, *job, *written))
            }
            Op::Balance => {
                let job = self.start_move(at, "all drives".to_owned(), JobKind::Balance);
                Admin(Ok(AdminResponse::JobStarted { job }))
            }
            Op::MoveFinished { job } => Internal(self.apply_move_finished(at, *job)),

            Op::Damage { branch, runs } => Internal(self.apply_damage(at, *branch, runs)),
            Op::Verified { branch, differing } => Internal(self.apply_verified(at, *branch, differing)),
            Op::CorruptionReported { branch, report } => {
                Node(self.apply_corruption_report(at, *branch, *report))
            }
            Op::Inventory { .. }
            | Op::Adopt { .. }
            | Op::Discard { .. }
            | Op::DriveLost { .. }
            | Op::NodeRejoin { .. } => self.dispatch_recovery(at, op),
        }
    }
}
