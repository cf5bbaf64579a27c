//! The view of a node.

use crate::core::commands::total;
use crate::core::leader::Core;
use crate::state::MetaState;
use proto::{DriveId, NodeId, Span};
use schema::v1;

pub(super) fn node_view(core: &Core, state: &MetaState, id: NodeId) -> v1::Node {
    let node = &state.nodes()[&id];
    let drives: Vec<DriveId> = state.drives().iter().filter(|(_, d)| d.node == id).map(|(i, _)| *i).collect();
    let space: Vec<(u64, u64)> = drives.iter().map(|d| core.space(state, *d)).collect();
    v1::Node {
        id: id.0,
        name: node.name.clone(),
        zone: node.zone.clone(),
        data_address: node.address.clone(),
        up: node.down.is_none(),
        down_since_ms: node.down.map(|down| down.since_ms),
        draining: node.drain,
        maintenance_since_ms: node.maintenance_ms,
        flap_count: state.flap_count(id).into(),
        held_out_ms: core.hold_down_left(state, id).map(Span::as_millis),
        replicas: drives.iter().map(|d| state.replicas_on(*d)).sum(),
        drives: drives.into_iter().filter(|d| state.is_whole_drive(*d)).map(|d| d.0).collect(),
        sessions: u32::try_from(state.sessions_on(id).len()).unwrap_or(u32::MAX),
        capacity: total(space.iter().map(|s| s.0)),
        used: total(space.iter().map(|s| s.1)),
        ..Default::default()
    }
    .with_state()
}
