//! Names the operation that removes each problem, so that a program can offer it.

use crate::evidence::Evidence;
use crate::report::{Finding, Scope};
use errors::health_codes as codes;
use grpc::v1::{Repair, RepairKind};
use proto::text::drive_id;

pub fn repair(evidence: &Evidence, finding: &Finding) -> Repair {
    let kind = finding.operation.unwrap_or_else(|| kind(finding));
    let mut repair = Repair { kind: kind.into(), ..Repair::default() };
    match &finding.scope {
        Scope::Node(id) => repair.node = evidence.node_name(*id),
        Scope::Metad(id) => {
            repair.node = evidence.node_beside(*id).map(|node| node.name.clone()).unwrap_or_default()
        }
        Scope::Drive(id) => {
            repair.drive = drive_id(*id);
            repair.node = evidence.drive(*id).map(|(drive, _)| drive.node_name.clone()).unwrap_or_default();
        }
        Scope::Volume(name) => repair.volume.clone_from(name),
        Scope::Repository(name) => repair.repository.clone_from(name),
        _ => {}
    }
    // The scope of a failed backup is its repository, but a new attempt needs the volume too.
    if let Some(volume) = finding.subject().and_then(|subject| subject.volume.as_ref()) {
        repair.volume.clone_from(volume);
    }
    repair
}

fn kind(finding: &Finding) -> RepairKind {
    match (finding.code.as_str(), &finding.scope) {
        _ if finding.advises_rescue() => RepairKind::Manual,
        (codes::DRIVE_GROWN, Scope::Drive(_)) => RepairKind::GrowDrive,
        (
            codes::DRIVE_USAGE_HIGH
            | codes::DRIVE_NEARLY_FULL
            | codes::DRIVE_FULL
            | codes::CLUSTER_NO_DRIVES
            | codes::CLUSTER_FILLING_UP
            | codes::CLUSTER_NO_REBUILD_SPACE
            | codes::CLUSTER_OVERCOMMITTED
            | codes::VOLUME_NOT_REPLICATED
            | codes::TRASH_AT_RISK
            | codes::REWIND_AT_RISK,
            _,
        ) => RepairKind::AddDrive,
        (
            codes::DRIVE_DOWN
            | codes::DRIVE_FAILING
            | codes::DRIVE_IGNORES_FLUSHES
            | codes::DRIVE_IN_MEMORY
            | codes::DRIVE_MEDIA_ERRORS
            | codes::DRIVE_ROLLED_BACK
            | codes::DRIVE_SLOW
            | codes::DRIVE_TEST_FAILED
            | codes::DRIVE_WEARING_OUT,
            Scope::Drive(_),
        ) => RepairKind::ReplaceDrive,
        (codes::METADATA_FEW_SERVERS, _) => RepairKind::AddHost,
        (codes::HOST_MAINTENANCE, Scope::Node(_)) => RepairKind::EndMaintenance,
        (codes::HOST_CHECK_FAILED, Scope::Repository(_)) => RepairKind::EditRepository,
        (codes::BACKUP_FAILED, Scope::Repository(_)) => RepairKind::BackUp,
        (codes::COPY_DIFFERS, Scope::Volume(_)) => RepairKind::RepairVolume,
        (codes::DELETIONS_PAUSED, _) => RepairKind::ReviewDeletions,
        (codes::KIT_NOT_SAVED | codes::KIT_OUTDATED, _) => RepairKind::SaveKit,
        (codes::KEYS_UNAVAILABLE | codes::KEYS_NOT_ON_ALL_HOSTS | codes::KEY_MISSING, _) => {
            RepairKind::ShowKeys
        }
        (codes::BACKUP_JOB_WAITING | codes::BACKUP_OVERDUE | codes::RESTORE_TEST_OVERDUE, _) => {
            RepairKind::ShowJobs
        }
        _ => RepairKind::Manual,
    }
}
