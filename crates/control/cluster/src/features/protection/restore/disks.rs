//! Names the exports from which the file daemon reads a point. See `docs/design/files.md`.
//!
//! Minutes and snapshots are read as they are. A volume in the trash, or one that a restore has replaced, has no
//! snapshot of its last state, so it gets a hidden one, which the leader drops a minute after the last call that
//! names it.

use super::points::{self, Disk, Point, Source};
use super::subject::{Member, Subject};
use super::timeline;
use crate::core::branches::seal::commands::SnapshotOwner;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::clones::commands::hidden_name;
use crate::features::protection::{clones, guests};
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::{ReadingSeal, SnapshotItem, SnapshotState};
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::{BranchId, Generation, SnapshotId, VolumeId};
use schema::refusal::AdminRefusal;
use schema::roles::Callers;
use schema::roles::privileges::Privilege;
use schema::rows::GuestRecord;
use schema::v1::{self, GuestKind};
use std::collections::BTreeMap;

/// These callers can open a guest's volumes over NBD, or can give themselves a grant for that. An operator of the whole
/// cluster cannot, so that the login of a person or a tool does not give access to all data.
const READ_FILES: Privilege = Privilege {
    callers: Callers::CLUSTER_ADMINS.and(Callers::PROJECT_OPERATORS),
    action: "read the files of guests",
};

/// The slots of Proxmox VE whose disks hold the state of firmware.
const FIRMWARE_SLOTS: [&str; 2] = ["efidisk", "tpmstate"];
/// The folder of a share's file system that the share daemon exports.
const SHARED_FOLDER: &str = "/files";

type View = (BranchId, Generation);

pub(crate) fn find(
    leader: &mut clones::Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::FindPointDisksRequest,
) -> Result<Reply<v1::FoundPoints>> {
    call.require(READ_FILES)?;
    let state = cx.state;
    // A leader of 0.3.0 would tell the readers of a minute that it has been deleted.
    if state.level() < FeatureLevel::V0_4 {
        return Err(AdminRefusal::LevelTooLow { needed: FeatureLevel::V0_4, level: state.level() });
    }

    let backups = BackupContext::new(cx.core, state, Some(call));
    let subject = Subject::find(&backups, &request.name)?;
    if request.point.is_empty() {
        timeline::check_known(&subject)?;
        let points = points::collect(&backups, &subject).into_iter().filter(is_searched);
        let points = Vec::from_iter(points.filter_map(|point| describe(state, &subject, &point).ok()));
        if points.is_empty() {
            let message = format!("{} has no minute, snapshot or backup to search", subject.name);
            let failure = Failure::new(ErrorCode::UNKNOWN_GUEST_OR_POINT, message);
            return Err(failure.fix(format!("blockctl timeline {}", subject.name)).into());
        }
        return Ok(Reply::Now(v1::FoundPoints { points }));
    }

    let mut point = timeline::find(&backups, &subject, &request.point)?;
    let mut unsealed = Vec::new();
    for disk in point.disks.iter_mut().filter(|disk| matches!(disk.source, Source::Volume) && has_files(disk))
    {
        let volume = disk.member.expect("only a backup can be without a member").volume;
        let branch = unused_branch(state, volume)?;
        if let Some(view) = last_state(state, branch) {
            leader.keep_hidden_snapshot(view, cx.core.now);
            disk.source = Source::View(view);
        } else if state.branches()[&branch].sealing.is_some() {
            return Ok(Reply::Now(v1::FoundPoints::default()));
        } else {
            let id = SnapshotId(call.inputs.random_id(unsealed.len()));
            unsealed.push(SnapshotItem { volume, branch, name: hidden_name(id.0), id });
        }
    }
    if !unsealed.is_empty() {
        return Ok(Reply::propose(ReadingSeal { items: unsealed }));
    }
    Ok(Reply::Now(v1::FoundPoints { points: vec![describe(state, &subject, &point)?] }))
}

/// Returns whether the search for versions reads the point. One with a problem may still have the only good version.
fn is_searched(point: &Point) -> bool {
    let is_sealed = point.disks.iter().all(|disk| !matches!(disk.source, Source::Volume));
    is_sealed && !point.shown.other_guest && !point.shown.is_internal
}

fn has_files(disk: &Disk) -> bool {
    !FIRMWARE_SLOTS.iter().any(|slot| disk.slot.starts_with(slot))
}

/// Returns why files may be missing from the point, or differ from what its name suggests.
fn problem_of(point: &Point) -> Option<String> {
    // The snapshots that Proxmox VE takes disk by disk cannot be restored together, but each file in them is whole.
    let is_harmless =
        |problem: &Failure| problem.code == ErrorCode::NOT_CAPTURED_TOGETHER && !point.is_incomplete;
    if let Some(problem) = &point.problem
        && !is_harmless(problem)
    {
        return Some(problem.cause.clone());
    }
    if point.shown.other_guest {
        return Some("it belongs to an earlier guest of this name".into());
    }

    // A restore keeps only the disks that it replaces.
    let is_present = |disk: &&Disk| has_files(disk) && disk.member.is_some_and(Member::has_its_name);
    if !point.shown.id.starts_with("before:") {
        return None;
    }
    let present = point.disks.iter().find(is_present)?;
    Some(format!("the restore has left disk {} alone, so it has its present contents", present.name))
}

/// Returns the branch of a volume whose contents no guest is changing.
fn unused_branch(state: &MetaState, volume: VolumeId) -> Result<BranchId> {
    let Some(row) = state.any_volume(volume) else {
        return Err(Failure::new(ErrorCode::NOT_FOUND, format!("volume {volume} has been erased")).into());
    };
    if state.branches()[&row.branch].guest().is_some() {
        let failure = Failure::new(ErrorCode::FILES_UNREADABLE, "this point cannot be browsed")
            .cause(format!("it shares disk {} with a running guest", row.name))
            .fix("choose another point, or name one of its other disks instead of the guest");
        return Err(failure.into());
    }
    Ok(row.branch)
}

/// Returns the hidden snapshot that has the branch's present contents, if there is one.
fn last_state(state: &MetaState, branch: BranchId) -> Option<View> {
    let row = &state.branches()[&branch];
    let view = (branch, Generation(row.generation.0.checked_sub(1)?));
    let snapshot = state.snapshots().get(&view)?;
    // A session that began after the seal may have written.
    let is_current = snapshot.sealed_in == row.epoch && snapshot.size == row.geometry.size;
    (snapshot.is_fork_point() && snapshot.state() == SnapshotState::Sealed && is_current).then_some(view)
}

/// Describes a point, all of whose disks are snapshots or backups.
fn describe(state: &MetaState, subject: &Subject, point: &Point) -> Result<v1::PointDisks> {
    // The configuration of a backup is in its repository. The present one is the best guess for its mount points.
    let recorded =
        point.disks.iter().find_map(|disk| guests::record_at(state, disk.member?.volume, disk.view()?));
    let record = recorded.map(|(_, record)| record).or_else(|| subject.present_record(state));

    let describe_disk = |disk: &Disk| {
        let (export, is_backup) = match disk.source {
            Source::View(view) => (state.export_of_view(view), false),
            Source::Backup(found) => (format!("{}/{}", found.repository, found.backup.id), true),
            Source::Volume => unreachable!("the caller has sealed or skipped such disks"),
        };
        let own_name = disk.name.rsplit('/').next().unwrap_or(disk.name);
        let label = if disk.slot.is_empty() { own_name } else { disk.slot };
        let mount_point = if subject.is_disk { None } else { mount_point(record, disk.slot) };
        v1::PointDisk {
            export,
            is_backup,
            size_bytes: disk.size,
            label: label.into(),
            mount_point: mount_point.unwrap_or_default().into(),
        }
    };
    let disks = Vec::from_iter(point.disks.iter().filter(|disk| has_files(disk)).map(describe_disk));
    if disks.is_empty() {
        let message = format!("point {} of {} has no files", point.shown.id, subject.name);
        let failure =
            Failure::new(ErrorCode::FILES_UNREADABLE, message).cause("its disks hold only firmware");
        return Err(failure.fix("name the guest instead of the disk").into());
    }

    let is_share = disks.len() == 1 && subject.members.iter().any(|member| state.is_share(member.volume));
    Ok(v1::PointDisks {
        id: point.shown.id.clone(),
        kind: point.shown.kind,
        first_ms: point.shown.first_ms.unwrap_or(point.shown.taken_ms),
        last_ms: point.shown.taken_ms,
        disks,
        folder: if is_share { SHARED_FOLDER.into() } else { String::new() },
        problem: problem_of(point).unwrap_or_default(),
    })
}

/// Returns where a container mounts the disk in `slot`. Its configuration has lines such as `mp0: VOLUME,mp=/srv`.
fn mount_point<'a>(record: Option<&'a GuestRecord>, slot: &str) -> Option<&'a str> {
    if slot == "rootfs" {
        return Some("/");
    }
    let configuration = &record.filter(|record| record.kind() == GuestKind::Container)?.configuration;
    let options = configuration.lines().find_map(|line| line.strip_prefix(slot)?.strip_prefix(':'))?;
    let path = options.split(',').find_map(|option| option.trim().strip_prefix("mp="))?;
    Some(path.trim_end_matches('/')).filter(|path| path.starts_with('/'))
}

impl Apply for ReadingSeal {
    type Output = Decision;

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }

    fn hold(&self, _: &MetaState) -> HoldRule {
        // `begin_seal` checks the hold of each volume.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        for item in &self.items {
            unused_branch(state, item.volume)?;
        }
        state.begin_seal(at, &self.items, &BTreeMap::new(), 0, SnapshotOwner::ForkPoint)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}
