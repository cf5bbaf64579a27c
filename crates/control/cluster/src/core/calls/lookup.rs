//! Resolves the names in a request, for the handlers of calls.
//!
//! An unknown name gives the refusal that the client sees. These functions do not check the caller's rights; `scope.rs`
//! has done that before the handler runs.

use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::{BranchId, DriveId, Generation, NodeId, VolumeId};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::SnapshotName;

/// Returns the nodes and zones of the given drives.
pub(crate) fn nodes_and_zones(state: &MetaState, drives: &[DriveId]) -> (Vec<NodeId>, Vec<String>) {
    let nodes: Vec<NodeId> = drives.iter().filter_map(|d| state.drives().get(d)).map(|d| d.node).collect();
    let zones = nodes.iter().filter_map(|n| state.nodes().get(n)).map(|n| n.zone.clone()).collect();
    (nodes, zones)
}

/// Looks up a node by name, or by an ID such as `n3`.
pub(crate) fn find_node(state: &MetaState, word: &str) -> Result<NodeId, AdminRefusal> {
    let by_number = || {
        let id = NodeId(word.strip_prefix('n')?.parse().ok()?);
        state.nodes().contains_key(&id).then_some(id)
    };
    state
        .node_named(word)
        .or_else(by_number)
        .ok_or_else(|| AdminRefusal::NotFound { noun: ObjectKind::Node, name: word.to_owned() })
}

/// Looks up a volume that is not in the trash.
pub(crate) fn find_volume(state: &MetaState, name: &str) -> Result<VolumeId, AdminRefusal> {
    if let Some((id, _)) = state.volume_named(name) {
        return Ok(id);
    }
    if state.trash().values().any(|trashed| trashed.volume.name == name) {
        let failure = Failure::new(ErrorCode::NOT_FOUND, format!("No such volume: {name}"))
            .cause("it was deleted, and is in the trash")
            .fix(format!("to bring it back: blockctl restore {name} trash"));
        return Err(failure.into());
    }
    Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name: name.to_owned() })
}

/// Looks up a snapshot that administrators can see. Returns its name and its key, which is the branch of the volume's
/// history and the generation within that branch.
pub(crate) fn find_snapshot(
    state: &MetaState,
    name: &SnapshotName,
) -> Result<((BranchId, Generation), String), AdminRefusal> {
    let volume = find_volume(state, &name.volume)?;
    match state.snapshot_named(volume, &name.snapshot) {
        Some((key, row)) if !row.is_hidden() => Ok((key, row.name.clone())),
        _ => {
            let name = format!("{}@{}", name.volume, name.snapshot);
            Err(AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name })
        }
    }
}
