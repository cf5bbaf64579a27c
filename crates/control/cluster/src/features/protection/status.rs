//! The complete views of volumes, and the calls that list and show them.
//!
//! `features/volumes/status.rs` describes a volume's settings and replicas. This file adds its publication, its share,
//! its plan and its earlier states. Restores and lifecycle rules read the same views as clients do.

use super::restore::lost_data;
use super::{Leader, backups, plans, rewind, snapshots};
use crate::core::calls::call::{Call, Result};
use crate::core::calls::lookup::find_volume;
use crate::features::publications::status::publication;
use crate::features::volumes::status::note_suspect_drives;
use crate::features::{publications, shares, volumes};
use crate::registry::{Registry, View};
use crate::state::MetaState;
use proto::{BranchId, VolumeId};
use schema::rpc;
use schema::v1::{self, VolumeState};
use std::collections::BTreeMap;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::ListVolumes, list);
    registry.read(rpc::ShowVolume, show);
}

fn list(view: &View, call: &Call, _: v1::ListVolumesRequest) -> Result<v1::Volumes> {
    let mut volumes = volume_lines(view);
    volumes.retain(|volume| call.sees(view.state, &volume.name));
    Ok(v1::Volumes { volumes })
}

/// metad adds the used space and the chunks.
fn show(view: &View, call: &Call, request: v1::ShowVolumeRequest) -> Result<v1::VolumeDetail> {
    let mut volume = volume_view(view, find_volume(view.state, &request.name)?);
    note_suspect_drives(view, &mut volume);
    call.hide_relatives(&mut volume.parent);
    if let Some(history) = &mut volume.rewind {
        history.members.retain(|name| call.sees(view.state, name));
    }
    Ok(v1::VolumeDetail { volume: Some(volume), chunks: Vec::new() })
}

fn volume_lines(view: &View) -> Vec<v1::VolumeSummary> {
    let state = view.state;
    let suspect = view.core.suspect_branches(state);
    let blocked = BTreeMap::from_iter(view.core.blocked_by_absence(state));
    let line = |id: &VolumeId| {
        let mut line = volume_line(state, *id);
        if blocked.contains_key(&BranchId(line.branch)) {
            line.state = VolumeState::Unavailable.into();
        } else if line.state() == VolumeState::Healthy && suspect.contains(&BranchId(line.branch)) {
            line.state = VolumeState::Degraded.into();
        }
        line
    };
    state.volumes().keys().map(line).collect()
}

/// Describes a volume outside the trash.
pub(super) fn volume_view(view: &View, id: VolumeId) -> v1::Volume {
    let state = view.state;
    v1::Volume {
        rewind: rewind::history_view(view, id),
        hold: hold(state, id),
        plan: plans::plan_of(state, id).map(|plan| plan.name.clone()).unwrap_or_default(),
        guest: plans::guest_name(state, id),
        created_by: plans::created_by(state, id).map(String::from),
        snapshot_quota: snapshots::quota(state, id).map(|quota| quota.max),
        quota_manual_only: snapshots::quota(state, id).is_some_and(|quota| quota.manual_only),
        publication: state.publication(id).map(publication),
        share: shares::describe(view, id),
        retired_name: publications::retired_name(state, id).unwrap_or_default().into(),
        lost_data: lost_data::describe(view, id),
        ..volumes::status::volume_view(view, id)
    }
}

/// Summarizes a volume outside the trash.
pub(super) fn volume_line(state: &MetaState, id: VolumeId) -> v1::VolumeSummary {
    let volume = &state.volumes()[&id];
    let activity = backups::activity(state, id).cloned().unwrap_or_default();
    v1::VolumeSummary {
        hold: hold(state, id),
        is_share: shares::is_share(state, id),
        guest: plans::guest_name(state, id),
        created_by: plans::created_by(state, id).map(String::from),
        usage: Some(v1::VolumeUse {
            created_ms: volume.created_ms,
            last_used_ms: activity.last_used_ms,
            attaches_ms: activity.attaches_ms,
        }),
        published_to: state.publication(id).into_iter().flat_map(|publication| publication.hosts).collect(),
        retired_name: publications::retired_name(state, id).unwrap_or_default().into(),
        ..volumes::status::volume_line(state, id)
    }
}

/// Returns a volume's hold without its ticket.
fn hold(state: &MetaState, volume: VolumeId) -> Option<v1::Hold> {
    state.hold(volume).map(|hold| v1::Hold {
        kind: hold.kind,
        reason: hold.reason.clone(),
        imported_snapshot: hold.imported_snapshot.clone(),
        cold_snapshots: state.backups().cold_snapshots(volume).map(|cold| cold.len() as u64),
    })
}
