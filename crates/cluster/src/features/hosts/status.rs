//! The views of nodes, drives and procedures.

use crate::core::commands::total;
use crate::core::jobs::rows::{JobKind, JobState};
use crate::service::Service;
use crate::state::MetaState;
use proto::{DriveId, NodeId, Span};
use schema::procedure::{self, Procedure};
use schema::v1::{self, DriveState};

impl Service {
    pub(crate) fn node_view(&self, state: &MetaState, id: NodeId) -> v1::Node {
        let node = &state.nodes()[&id];
        let drives: Vec<DriveId> =
            state.drives().iter().filter(|(_, d)| d.node == id).map(|(i, _)| *i).collect();
        let space: Vec<(u64, u64)> = drives.iter().map(|d| self.space(state, *d)).collect();
        v1::Node {
            id: id.0,
            name: node.name.clone(),
            zone: node.zone.clone(),
            data_address: node.address.clone(),
            up: node.down.is_none(),
            down_since_ms: node.down.map(|(t, _)| t),
            draining: node.drain,
            maintenance_since_ms: node.maintenance_ms,
            flap_count: state.flap_count(id).into(),
            held_out_ms: self.hold_down_left(state, id).map(Span::as_millis),
            replicas: drives.iter().map(|d| state.replicas_on(*d)).sum(),
            drives: drives.into_iter().filter(|d| state.is_whole_drive(*d)).map(|d| d.0).collect(),
            sessions: u32::try_from(state.sessions_on(id).len()).unwrap_or(u32::MAX),
            capacity: total(space.iter().map(|s| s.0)),
            used: total(space.iter().map(|s| s.1)),
            ..Default::default()
        }
        .with_state()
    }

    /// Returns the capacity and used bytes of a drive. Usage is 0 until its node has reported.
    pub(crate) fn space(&self, state: &MetaState, id: DriveId) -> (u64, u64) {
        let drive = &state.drives()[&id];
        self.liveness.space(drive.node, id).unwrap_or((drive.capacity, 0))
    }

    /// Returns the bytes that were added to a drive's device and that it does not use yet, as last reported.
    pub(crate) fn grown_by(&self, state: &MetaState, id: DriveId) -> u64 {
        self.liveness.drive(state.drives()[&id].node, id).map_or(0, |status| status.grown_by)
    }

    pub(crate) fn drive_view(&self, state: &MetaState, id: DriveId) -> v1::Drive {
        let drive = &state.drives()[&id];
        let node = state.nodes().get(&drive.node);
        let down_since_ms = drive.down.or(node.and_then(|n| n.down).map(|d| d.0));
        let label = if drive.rolled_back {
            DriveState::RolledBack
        } else if drive.mounts.is_empty() {
            DriveState::Unconfirmed
        } else if down_since_ms.is_some() {
            DriveState::Down
        } else if drive.retired || node.is_some_and(|n| n.drain) {
            DriveState::Draining
        } else {
            DriveState::Up
        };
        let (capacity, used) = self.space(state, id);
        v1::Drive {
            id: id.0,
            node: drive.node.0,
            node_name: state.node_name(drive.node),
            path: drive.path.clone(),
            state: label.into(),
            down_since_ms,
            capacity,
            used,
            grown_by: self.grown_by(state, id),
            replicas: state.replicas_on(id),
            volumes: state.index().uses.get(&id).map_or(0, |u| u32::try_from(u.len()).unwrap_or(u32::MAX)),
            bad_blocks: self.bad_blocks_on(state, id).iter().map(|d| u64::from(d.blocks)).sum(),
            scrub_percent: self
                .liveness
                .drive(drive.node, id)
                .filter(|s| s.serving)
                .map(|s| s.scrub_percent.into()),
            pool: state.pool_of(id).to_owned(),
            media: state.media_of(id).map(v1::Media::from).unwrap_or_default().into(),
            slices: Vec::new(),
            hardware: state.backups().hardware(state.whole_drive(id)),
            flush_micros: self.flush_latency(state, id).and_then(|span| u32::try_from(span.0 / 1000).ok()),
            slow_flushes: state.is_slow(id),
        }
    }

    /// A replacement shows the progress of its drain.
    pub(crate) fn procedure_view(&self, state: &MetaState, procedure: &Procedure) -> v1::Job {
        let own = procedure.job();
        let procedure::Kind::Replace(drive) = procedure.kind else { return own };
        let kind = JobKind::DrainDrive { drive: DriveId(drive) };
        let drain = state.jobs().iter().find(|(_, job)| job.kind == kind && job.state == JobState::Running);
        let Some((id, drain)) = drain.filter(|_| procedure.is_running()) else { return own };
        let v1::Job { done, total, problem, seconds_left, replicas_left, .. } =
            self.move_view(state, *id, drain);
        v1::Job { done, total, problem, seconds_left, replicas_left, ..own }
    }
}
