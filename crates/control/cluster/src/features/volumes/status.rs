//! The views of volumes and their faults, computed from the replicated state and the latest heartbeats.
//!
//! `features/protection/status.rs` adds what the higher features know about a volume, and serves the calls.

use super::class::inherited_copies;
use crate::core::branches::chunks::Chunks;
use crate::core::branches::survey::{Fault, Survey};
use crate::core::calls::lookup::find_volume;
use crate::core::membership::slices::merge_faults;
use crate::core::placement::planner::capacity::Branches;
use crate::core::recovery::absence::Doubt;
use crate::core::recovery::status::frozen_faults;
use crate::core::sessions::in_use::Part;
use crate::core::sessions::status::session_view;
use crate::features::{access, keys, projects};
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{Branch, Phase};
use proto::{BranchId, DriveId, NodeId, VolumeId};
use schema::refusal::AdminRefusal;
use schema::v1::{self, VolumeState, WaitFor};
use std::collections::BTreeMap;

/// Degrades a volume that only looks healthy because one of its drives has not been marked down yet.
pub(crate) fn note_suspect_drives(view: &View, volume: &mut v1::Volume) {
    let state = view.state;
    let mut drives = state.drives_of(BranchId(volume.branch));
    drives.retain(|(drive, _)| view.core.is_suspect(state, *drive));
    if drives.is_empty() || volume.state() != VolumeState::Healthy {
        return;
    }
    volume.state = VolumeState::Degraded.into();
    drives.retain(|(drive, _)| view.core.is_unserved(state, *drive));
    let fault = |(drive, chunks): (DriveId, u32)| {
        let node = state.drives()[&drive].node;
        v1::Fault {
            drive: drive.0,
            node: node.0,
            node_name: state.node_name(node),
            chunks,
            reason: "the drive is not serving".into(),
            since_ms: None,
            action: "if this lasts for more than a few seconds, see blockd's log".into(),
        }
    };
    volume.faults.extend(merge_faults(state, drives.into_iter().map(fault).collect()));
}

/// Describes a volume outside the trash, without the fields that higher features add.
pub(crate) fn volume_view(view: &View, id: VolumeId) -> v1::Volume {
    let state = view.state;
    let volume = &state.volumes()[&id];
    let row = &state.branches()[&volume.branch];
    let survey = state.survey_with_ancestors(volume.branch);
    let status = view.core.session_status(volume.branch, row);
    // The session's report may be one heartbeat old, so ignore it if the state shows nothing to resync.
    let resync = status.filter(|_| survey.degraded > 0 || row.unhealthy_since.is_some());
    let wait = view
        .core
        .doubt(state, volume.branch)
        .filter(|doubt| doubt.has_absent() && !state.is_frozen(volume.branch));
    let shown =
        if wait.is_some() { VolumeState::Unavailable } else { volume_state(state, volume.branch, &survey) };
    v1::Volume {
        id: id.0,
        locality: view.core.locality_view(state, id),
        branch: volume.branch.0,
        name: volume.name.clone(),
        size: row.geometry.size,
        chunk_bytes: row.geometry.chunk_bytes(),
        // This includes chunks that remain from before a shrink, because they are healed like the others.
        chunks: state.chunks(volume.branch).map_or(0, Chunks::count),
        copies: row.class.copies,
        copies_will_rise: row.class.awaits_nodes(),
        min_in_sync: row.class.min_in_sync,
        min_in_force: row.min_in_force,
        write_through: row.class.write_through,
        wait_when_degraded: row.class.wait_when_degraded,
        inherited_copies: inherited_copies(state, volume.branch).map(u32::from),
        placement: Some(state.placement_view(id)),
        encrypted: keys::key_of_volume(state, id).is_some(),
        compression: row.compression(),
        compression_ignored: projects::ignores_compression(state, id),
        key: keys::key_of_volume(state, id).map(|key| key.to_string()).unwrap_or_default(),
        inherits_plaintext: keys::inherits_plaintext(state, id),
        // The row of a frozen branch lacks the guests since the metadata backup.
        untouched: row.parent.is_none() && row.latest_guest.is_none() && !state.is_frozen(volume.branch),
        created_ms: volume.created_ms,
        state: shown.into(),
        unhealthy_chunks: survey.degraded,
        lowest_in_sync: survey.min_usable.into(),
        unhealthy_since_ms: row.unhealthy_since,
        faults: match frozen_faults(state, volume.branch) {
            faults if faults.is_empty() => fault_views(view, volume.branch, row, &survey, wait.as_ref()),
            faults => faults,
        },
        session: session_view(state, row, status),
        migration: row.pending_migration(view.core.uptime_ms()).map(|permit| v1::Migration {
            node: permit.to.0,
            node_name: state.node_name(permit.to),
            until_ms: permit.until_ms,
            force: permit.force,
        }),
        resync: Some(v1::ResyncProgress {
            left_bytes: resync.map_or(0, |s| s.resync_left),
            moved_bytes: view.core.resyncs.moved(volume.branch),
            rate: resync.map_or(0, |s| s.resync_rate),
        }),
        shares: chunks_by_drive(state, volume.branch),
        snapshots: state.snapshots_of(id).map(|(_, s)| s.name.clone()).collect(),
        parent: row.parent_link().map(|link| state.parent_view(link)),
        grants: access::grants_for(state, id)
            .into_iter()
            .map(|(user, read_only)| v1::Grant { user, read_only })
            .collect(),
        class: projects::class_of(state, id).unwrap_or_default().into(),
        labels: projects::catalog_entry(state, id).map(|entry| entry.labels.clone()).unwrap_or_default(),
        created_by_job: projects::catalog_entry(state, id).and_then(|entry| entry.created_by_job.clone()),
        // metad adds these from the nodes' reports.
        used: None,
        saved: 0,
        bad_blocks: view.core.bad_block_count(state, volume.branch),
        ..Default::default()
    }
}

/// Describes each fault of a branch and what is being done about it.
fn fault_views(
    view: &View,
    branch: BranchId,
    row: &Branch,
    survey: &Survey,
    wait: Option<&Doubt>,
) -> Vec<v1::Fault> {
    let state = view.state;
    let conditions = view.core.conditions(state);
    let describe = |((drive, fault), chunks): (&(DriveId, Fault), &u32)| {
        let known = state.drives().get(drive);
        let node = known.map_or(NodeId(0), |d| d.node);
        let down = known.is_some() && state.drive_down(*drive);
        let since = known.and_then(|d| d.down.or_else(|| Some(state.nodes().get(&d.node)?.down?.since_ms)));
        let out = conditions.out.contains(drive);
        let lost = known.map(|_| *drive).into_iter().collect();
        let capacity = view.core.capacity_without(state, &conditions, &lost, Branches::One(branch));
        let instead = match (fault, known) {
            (Fault::Leaving, _) => "cancel the drain".to_owned(),
            (_, Some(d)) if d.down.is_some() => {
                view.core.rescue_advice(state, *drive).unwrap_or_else(|| "replace the drive".to_owned())
            }
            (_, Some(_)) => format!("start {}", state.node_name(node)),
            (_, None) => "start or reconnect the hosts that are down".to_owned(),
        };
        let reason = match (fault, down) {
            (Fault::Missing, _) => "too few copies",
            (Fault::Leaving, _) => "the copy is being moved",
            (Fault::Down, _) => "the drive or its host is down",
            (Fault::Stale, true) => "the drive is down and has missed writes",
            (Fault::Stale, false) => "the copy has missed writes",
        };
        let idle = view.core.planner.stalled(branch, view.core.now).map_or(0, |t| t.as_millis() / 1000);
        let action = match (fault, down, out) {
            (Fault::Down, ..) if survey.unavailable > 0 => format!(
                "{instead}; if the data is lost for good, see: blockctl recovery accept-stale {} --dry-run",
                state.branch_name(branch)
            ),
            (Fault::Stale, false, _) if survey.unavailable > 0 => "resync needs an in-sync copy".to_owned(),
            (Fault::Stale, false, false) if idle > 0 => {
                format!("no progress for {idle} s; retrying every minute")
            }
            (Fault::Missing | Fault::Leaving, ..) => {
                capacity.describe("creating new copies".to_owned(), &instead)
            }
            (Fault::Stale, false, false) if row.session.is_some() => "resync is in progress".to_owned(),
            (Fault::Stale, false, false) => "a maintenance session will resync it".to_owned(),
            (_, _, true) => capacity.describe("rebuilding its copies on other hosts".to_owned(), &instead),
            _ if state.in_maintenance(node) => "rebuild is paused: the host is in maintenance".to_owned(),
            _ if conditions.mass_failure => {
                "rebuild is paused: more than a third of the hosts are down".to_owned()
            }
            _ => {
                let since = known.and_then(|d| match d.down {
                    Some(_) => Some(d.down_uptime_ms),
                    None => state.nodes().get(&d.node).map(|node| node.down_uptime_ms),
                });
                let left = since.map_or(0, |t| view.core.seconds_until_out(state, t));
                let plan = format!("rebuild on other hosts starts in {left} s unless it returns");
                capacity.describe(plan, &instead)
            }
        };
        let awaited = wait
            .filter(|_| *fault == Fault::Down && survey.unavailable == 0)
            .and_then(|doubt| doubt.describe_wait(state, &state.branch_name(branch), node));
        v1::Fault {
            drive: drive.0,
            node: node.0,
            node_name: state.node_name(node),
            chunks: *chunks,
            reason: reason.to_owned(),
            since_ms: since.or(row.unhealthy_since),
            action: awaited.unwrap_or(action),
        }
    };
    merge_faults(state, survey.faults.iter().map(describe).collect())
}

pub(crate) fn volume_state(state: &MetaState, branch: BranchId, survey: &Survey) -> VolumeState {
    match state.branches()[&branch].phase() {
        _ if state.is_frozen(branch) => VolumeState::Frozen,
        Phase::Creating => VolumeState::Creating,
        _ if survey.unavailable > 0 || state.is_being_rescued(branch) => VolumeState::Unavailable,
        _ if state.is_damaged(branch) => VolumeState::Damaged,
        _ if survey.degraded > 0 => VolumeState::Degraded,
        Phase::Growing => VolumeState::Growing,
        Phase::Ready => VolumeState::Healthy,
    }
}

/// Summarizes a volume outside the trash, without the fields that higher features add.
pub(crate) fn volume_line(state: &MetaState, id: VolumeId) -> v1::VolumeSummary {
    let volume = &state.volumes()[&id];
    let row = &state.branches()[&volume.branch];
    let survey = state.survey_with_ancestors(volume.branch);
    v1::VolumeSummary {
        id: id.0,
        branch: volume.branch.0,
        name: volume.name.clone(),
        size: row.geometry.size,
        used: None,
        saved: 0,
        copies: row.class.copies,
        state: volume_state(state, volume.branch, &survey).into(),
        unhealthy_chunks: survey.degraded,
        attached_node: row.guest().map_or(0, |guest| guest.node.0),
        attached: row.guest().map(|guest| state.node_name(guest.node)).unwrap_or_default(),
        encrypted: state.key_of(volume.branch).is_some(),
        pool: state.placement(id).pool,
        in_use: state.check_unused(id, Part::Contents).is_err(),
        class: projects::class_of(state, id).unwrap_or_default().into(),
        labels: projects::catalog_entry(state, id).map(|entry| entry.labels.clone()).unwrap_or_default(),
        created_by_job: projects::catalog_entry(state, id).and_then(|entry| entry.created_by_job.clone()),
        ..Default::default()
    }
}

/// Evaluates the condition of `blockctl volume wait`.
pub(super) fn condition_holds(view: &View, name: &str, wanted: WaitFor) -> Result<bool, AdminRefusal> {
    let state = view.state;
    let volume = match find_volume(state, name) {
        Err(_) if wanted == WaitFor::Deleted => return Ok(true),
        found => found?,
    };
    let branch = state.volumes()[&volume].branch;
    let row = &state.branches()[&branch];
    Ok(match wanted {
        WaitFor::Ready => row.pending_placement().is_none() && !state.is_frozen(branch),
        // A script stops the next node on this answer, so the mere absence of a known fault is not enough.
        WaitFor::Healthy => {
            state.is_healthy(branch)
                && !state.is_being_rescued(branch)
                && state.survey_with_ancestors(branch).degraded == 0
                && !state.is_damaged(branch)
                && !state.drives_of(branch).iter().any(|(drive, _)| view.core.is_unverified(state, *drive))
        }
        WaitFor::Attached => row.guest().is_some(),
        WaitFor::Detached => {
            row.guest().is_none()
                && state.reported_guest(branch).is_none_or(|(node, _)| state.node_down(node))
        }
        WaitFor::Deleted | WaitFor::Unspecified => false,
    })
}

/// Counts the chunks of a branch on each whole drive.
fn chunks_by_drive(state: &MetaState, branch: BranchId) -> Vec<v1::DriveShare> {
    let mut shares: BTreeMap<DriveId, u32> = BTreeMap::new();
    for (slice, chunks) in state.drives_of(branch) {
        *shares.entry(state.whole_drive(slice)).or_default() += chunks;
    }
    let share = |(drive, chunks)| {
        let node = state.drives()[&drive].node;
        v1::DriveShare { node: node.0, node_name: state.node_name(node), drive: drive.0, chunks }
    };
    shares.into_iter().map(share).collect()
}
