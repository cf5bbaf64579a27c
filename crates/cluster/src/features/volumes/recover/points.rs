//! Diagnoses a volume, and lists the snapshots and backups that it can return to.

use crate::core::calls::call::{Call, Result};
use crate::core::commands::validate::check_volume_name;
use crate::features::backups::context::BackupContext;
use crate::features::backups::order::Found;
use crate::features::backups::recovery::{Candidates, candidates, repository_of_predecessor};
use crate::features::volumes::lost_data::{abbreviate_ranges, other_options};
use crate::features::volumes::status::{note_suspect_drives, volume_view};
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{Snapshot, SnapshotState};
use proto::text::{abbreviate, count};
use proto::{BranchId, Generation, VolumeId};
use schema::rows::Position;
use schema::v1::{self, SnapshotPurpose};
use std::collections::VecDeque;

type SnapshotKey = (BranchId, Generation);

/// The object behind a restore point.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Snapshot(SnapshotKey),
    Backup(Found<'a>),
}

pub(super) fn list(
    view: &View,
    call: &Call,
    request: v1::ListRestorePointsRequest,
) -> Result<v1::RestorePoints> {
    let name = &request.name;
    let (mut listed, _) = collect(&BackupContext::new(view.core, view.state, Some(call)), name)?;
    let mut findings = match view.state.volume_named(name) {
        Some((id, _)) => diagnose(view, id),
        None if view.state.trash().values().any(|row| row.volume.name == *name) => {
            vec![format!(
                "It is in the trash. To get it back unchanged, run: blockctl volume undelete {name}"
            )]
        }
        None => vec!["It does not exist".to_owned()],
    };
    if let Some(job) = super::pending_recovery(view.state, name) {
        findings.push(format!("It is being recovered. To follow that, run: blockctl job wait {job}"));
    }
    findings.append(&mut listed.findings);
    Ok(v1::RestorePoints { findings, ..listed })
}

/// Returns the newest snapshot or backup that a damaged volume can return to.
pub(crate) fn newest(view: &View, name: &str) -> Option<v1::RestorePoint> {
    let (listed, _) = collect(&BackupContext::new(view.core, view.state, None), name).ok()?;
    listed.points.into_iter().find(|point| point.latest)
}

/// Returns the usable points of a volume with the findings about its backups, and the source of each point.
pub(super) fn collect<'a>(
    cx: &BackupContext<'a>,
    name: &str,
) -> Result<(v1::RestorePoints, Vec<Source<'a>>)> {
    // The backups of the metadata are filed under names that no volume can have.
    check_volume_name(name)?;
    let state = cx.state;
    let volume = state.volume_named(name).map(|(id, _)| id);
    let mut snapshots = volume.map(|id| usable_snapshots(state, id)).unwrap_or_default();
    let latest_snapshot = snapshots.iter().copied().find(|key| may_be_latest(&state.snapshots()[key]));
    let Candidates { backups, mut has_latest, damaged } = candidates(cx, name);

    // Both lists keep their own order, whatever their dates say.
    let mut sources = Vec::new();
    for found in backups {
        let newer = snapshots.iter().take_while(|key| is_listed_before(cx, **key, found)).count();
        sources.extend(snapshots.drain(..newer).map(Source::Snapshot));
        sources.push(Source::Backup(found));
    }
    sources.extend(snapshots.into_iter().map(Source::Snapshot));

    let mut listed =
        v1::RestorePoints { volume: name.into(), exists: volume.is_some(), ..Default::default() };
    for source in &sources {
        listed.points.push(match *source {
            Source::Snapshot(key) => v1::RestorePoint {
                name: state.snapshot_name(key.0, key.1),
                repository: None,
                taken_ms: state.snapshots()[&key].created_ms,
                latest: latest_snapshot == Some(key),
            },
            Source::Backup(Found { repository, backup }) => v1::RestorePoint {
                name: backup.id.clone(),
                repository: Some(repository.into()),
                taken_ms: backup.taken_ms,
                // Only the first backup can be the latest.
                latest: std::mem::take(&mut has_latest),
            },
        });
    }
    if !damaged.is_empty() {
        listed
            .findings
            .push(format!("These backups are damaged, and are not offered: {}", abbreviate(&damaged)));
    }
    if let Some(repository) = repository_of_predecessor(cx, name) {
        listed.findings.push(format!(
            "An earlier volume with this name has backups, which only `blockctl backup restore` can restore. \
             To see them, run: blockctl backup list {name} --repository {repository}"
        ));
    }
    Ok((listed, sources))
}

/// Returns the snapshots that can be restored, newest first.
fn usable_snapshots(state: &MetaState, volume: VolumeId) -> VecDeque<SnapshotKey> {
    let mut usable = VecDeque::new();
    if is_unreadable(state, volume) {
        return usable;
    }
    for (key, row) in state.snapshots_of(volume) {
        let is_empty_marker = row.purpose() == SnapshotPurpose::Incomplete;
        if row.state() == SnapshotState::Sealed && !is_empty_marker && !state.is_view_damaged(key) {
            usable.push_front(key);
        }
    }
    usable
}

/// A safety snapshot holds the damage that an earlier recovery has replaced, and an import has not reached its end yet.
/// The contents of a recalled snapshot are older than its place in the history.
fn may_be_latest(snapshot: &Snapshot) -> bool {
    let is_recalled = snapshot.marks.as_ref().is_some_and(|marks| marks.recalled);
    !is_recalled && !matches!(snapshot.purpose(), SnapshotPurpose::Safety | SnapshotPurpose::Import)
}

/// Returns whether the snapshot is at least as new as the backup.
fn is_listed_before(cx: &BackupContext, key: SnapshotKey, found: Found) -> bool {
    match found.backup.position.filter(|_| cx.origin_or_heir(found.backup).is_some()) {
        Some(position) => Position { branch: key.0.0, generation: key.1.0 } >= position,
        None => cx.state.snapshots()[&key].created_ms >= found.backup.taken_ms,
    }
}

fn is_unreadable(state: &MetaState, volume: VolumeId) -> bool {
    state.survey(state.volumes()[&volume].branch).unavailable > 0
}

/// Returns the problems of a live volume, each with its remedy.
fn diagnose(view: &View, id: VolumeId) -> Vec<String> {
    let mut volume = volume_view(view, id);
    note_suspect_drives(view, &mut volume);
    let name = &volume.name;
    let is_readable = !is_unreadable(view.state, id);
    let is_damaged = volume.state() == v1::VolumeState::Damaged;

    let mut findings = Vec::from_iter(volume.hold.iter().map(|hold| format!("It is {}", hold.reason)));
    findings.extend(volume.faults.iter().map(|fault| format!("Fault: {}", fault.describe(""))));
    if !is_readable {
        let advice =
            "If you can, start their nodes, which loses nothing. Otherwise see docs/guides/lost-replicas.md";
        findings.push(format!(
            "Some chunks have no reachable in-sync replica, so its snapshots are unusable too. {advice}"
        ));
    } else if let Some(lost) = volume.lost_data.as_ref().filter(|_| is_damaged) {
        findings.push(format!("It has lost data: {}", abbreviate_ranges(&lost.ranges)));
        // This response is the list of the other options.
        let advice = lost.advice.trim_end_matches(other_options(name).as_str());
        findings.push(format!("To end the error, {advice}"));
    } else if volume.unhealthy_chunks > 0 {
        findings.push("It is degraded but has all its data, so this needs no restore".into());
    }
    if volume.bad_blocks > 0 && !is_damaged {
        findings.push(format!(
            "It has {}. To repair them, run: blockctl volume verify {name} --repair",
            count(volume.bad_blocks, "bad block")
        ));
    }
    let blocked = volume.session.iter().filter(|session| !session.wait_reason.is_empty());
    findings.extend(blocked.map(|session| format!("Its I/O is blocked: {}", session.wait_reason)));
    if findings.is_empty() {
        findings.push("Its replicas are healthy, so any damage was written by its guest".into());
    }

    if is_readable && volume.rewind.as_ref().is_some_and(|history| !history.ranges.is_empty()) {
        findings
            .push(format!("It can also return to a recent minute: blockctl volume rewind {name} --to TIME"));
        if volume.rewind.as_ref().is_some_and(|history| !history.damaged.is_empty()) {
            findings
                .push(format!("Some minutes have lost data. To see them, run: blockctl volume show {name}"));
        }
    }
    if let Some(guest) = volume.guest().filter(|session| session.state() != v1::SessionState::Closing) {
        findings.push(format!("It is attached on {}, and must be detached to be replaced", guest.node_name));
    }
    findings
}
