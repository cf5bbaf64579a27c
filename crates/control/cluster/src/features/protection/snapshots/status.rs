//! The views of snapshots.

use crate::features::protection::snapshots::policy::policy_label;
use crate::features::publications::retired_name;
use crate::state::MetaState;
use crate::stored::SnapshotState;
use proto::{BranchId, Generation, VolumeId};
use schema::v1;
use std::collections::BTreeSet;

pub(crate) fn snapshot_view(state: &MetaState, key: (BranchId, Generation)) -> Option<v1::Snapshot> {
    let s = state.snapshots().get(&key)?;
    let volume = state.any_volume(s.volume).map(|v| v.name.clone()).unwrap_or_default();
    Some(v1::Snapshot {
        full_name: format!("{volume}@{}", s.name),
        name: Some(v1::SnapshotName { volume, snapshot: s.name.clone() }),
        id: s.id.0.to_be_bytes().to_vec(),
        branch: key.0.0,
        generation: key.1.0,
        size: s.size,
        cold: state.hold(s.volume).is_some_and(|hold| hold.kind() == v1::HoldKind::Cold),
        sealed: s.state() == SnapshotState::Sealed,
        damaged: state.is_view_damaged(key),
        retired_name: retired_name(state, s.volume).unwrap_or_default().into(),
        created_ms: s.created_ms,
        group: s.group.map_or(0, |g| g.0),
        labels: s.labels.clone(),
        marks: s.marks.clone(),
        purpose: s.purpose,
        protect_until_ms: s
            .protected_until(state.header().clock.wall_ms(), state.uptime_ms())
            .unwrap_or(s.protect_until_ms),
        clones: state.clones_of(key),
        policy: s.policy.map(|made| policy_label(state, made.schedule)).unwrap_or_default(),
        unconfirmed: u32::try_from(state.drives_with_pending_list(key.0).len()).unwrap_or(u32::MAX),
    })
}

/// Lists snapshots by volume name, and oldest first within a volume.
pub(crate) fn snapshot_views(state: &MetaState, volume: Option<VolumeId>) -> Vec<v1::Snapshot> {
    let volumes: Vec<VolumeId> = match volume {
        Some(v) => vec![v],
        None => state.index().volume_names.values().copied().collect(),
    };
    let keys = volumes.into_iter().flat_map(|v| state.snapshots_of(v)).map(|(key, _)| key);
    keys.filter_map(|key| snapshot_view(state, key)).collect()
}

/// Lists the snapshots that exist only in the cold tier.
pub(super) fn cold_snapshot_views(state: &MetaState, only: Option<VolumeId>) -> Vec<v1::Snapshot> {
    let mut views = Vec::new();
    for (id, volume) in state.volumes().iter().filter(|(id, _)| only.is_none_or(|only| only == **id)) {
        let listed = state.backups().cold_snapshots(*id).unwrap_or_default();
        // A snapshot is in both places while its volume is being freed or recalled.
        let local = BTreeSet::from_iter(state.snapshots_of(*id).map(|(_, row)| row.id.0.to_be_bytes()));
        let is_local = |wanted: &[u8]| local.contains(wanted);
        views.extend(listed.iter().filter(|cold| !is_local(&cold.id)).map(|cold| v1::Snapshot {
            full_name: format!("{}@{}", volume.name, cold.name),
            name: Some(v1::SnapshotName::new(&volume.name, &cold.name)),
            id: cold.id.clone(),
            size: cold.size,
            retired_name: retired_name(state, *id).unwrap_or_default().into(),
            created_ms: cold.created_ms,
            sealed: true,
            cold: true,
            purpose: cold.purpose,
            ..Default::default()
        }));
    }
    views
}
