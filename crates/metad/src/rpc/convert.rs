//! Converts `meta`'s views of the cluster to protobuf messages, and parses ids.

use api::v1;
use meta::view::{
    ClusterView, DriveView, EventView, FaultView, FoundView, Health, JobView, NodeView, OrphanView,
    SessionView, StopImpactView, TrashView, VolumeListEntry, VolumeView,
};
use proto::control::{SessionKind, SessionState};
use proto::verify::{FaultyDrive, VerifyStatus};
use proto::{ChunkIndex, Configuration, DriveId, MemberState, RequestId};
use std::collections::BTreeMap;
use tonic::Status;

/// Parses a 16-byte id. `field` names it in the error.
pub fn parse_id(field: &str, bytes: &[u8]) -> Result<[u8; 16], Status> {
    bytes.try_into().map_err(|_| Status::invalid_argument(format!("{field} must be 16 bytes long")))
}

/// Parses a request id. An empty field means that the request has none.
pub fn request_id(bytes: &[u8]) -> Result<Option<RequestId>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(RequestId(u128::from_be_bytes(parse_id("request", bytes)?))))
}

fn health(h: Health) -> i32 {
    match h {
        Health::Ok => v1::Health::Ok,
        Health::Warn => v1::Health::Warn,
        Health::Err => v1::Health::Err,
    }
    .into()
}

pub fn check(check: meta::view::HealthCheck) -> v1::HealthCheck {
    v1::HealthCheck {
        health: health(check.health),
        code: check.code,
        text: check.message,
        since_ms: check.since_ms,
        action: check.action,
    }
}

/// Combines the cluster's status from `meta` with the health of the Raft group.
pub fn status(
    view: ClusterView,
    metad: v1::MetadInfo,
    (mut checks, metads_survive): (Vec<v1::HealthCheck>, bool),
) -> v1::ClusterStatus {
    let worst = checks.iter().map(|c| c.health).max().unwrap_or_default();
    checks.extend(view.checks.into_iter().map(check));
    v1::ClusterStatus {
        metads: Vec::new(),
        health: health(view.health).max(worst),
        checks,
        survives_one_node: view.survives_one_node && metads_survive,
        cluster: view.id.0.to_be_bytes().to_vec(),
        name: view.name,
        metad: Some(metad),
        nodes: view.nodes,
        nodes_up: view.nodes_up,
        drives: view.drives,
        drives_up: view.drives_up,
        volumes: view.volumes,
        volumes_unhealthy: view.volumes_unhealthy,
        capacity: view.capacity,
        used: view.used,
        provisioned: view.provisioned,
        resync_left: view.resync_left,
        resync_rate: view.resync_rate,
        rebuild_pace: view.rebuild_pace,
        rebuild_share_percent: view.rebuild_share_percent.unwrap_or(0).into(),
    }
}

pub fn job(view: JobView) -> v1::Job {
    v1::Job {
        id: view.job.0,
        kind: view.kind,
        target: view.target,
        state: view.state,
        started_ms: view.started_ms,
        ended_ms: view.ended_ms,
        done: view.done,
        total: view.total,
        problem: view.reason,
        seconds_left: view.seconds_left,
        replicas_left: view.replicas_left,
    }
}

pub fn node(view: NodeView) -> v1::Node {
    v1::Node {
        id: view.node.0,
        name: view.name,
        zone: view.zone,
        data_address: view.address,
        up: view.up,
        down_since_ms: view.down_since_ms,
        draining: view.draining,
        maintenance_since_ms: view.maintenance_ms,
        flap_count: view.flap_count.into(),
        held_out_ms: view.flap_damping_ms,
        drives: view.drives.into_iter().map(|d| d.0).collect(),
        replicas: view.replicas,
        sessions: view.sessions,
        capacity: view.capacity,
        used: view.used,
    }
}

/// `metads` lists the metads on the node's machine that the quorum depends on.
pub fn stop(view: StopImpactView, metads: Vec<u64>) -> v1::StopCheck {
    let loss = |l: meta::view::StopImpact| v1::StopLoss {
        volume: l.volume,
        chunks: l.chunks,
        impact: l.kind.text().into(),
    };
    v1::StopCheck {
        node: view.node.0,
        name: view.name,
        up: view.up,
        ok: view.impacts.is_empty() && metads.is_empty(),
        losses: view.impacts.into_iter().map(loss).collect(),
        guests: view.guests,
        single_copy: view.single_copy,
        metads,
    }
}

pub fn drive(view: DriveView) -> v1::Drive {
    let slice = |DriveView { drive, state, capacity, used, replicas, .. }| v1::DriveSlice {
        id: drive.0,
        state,
        capacity,
        used,
        replicas,
    };
    v1::Drive {
        slices: view.slices.into_iter().map(slice).collect(),
        id: view.drive.0,
        node: view.node.0,
        node_name: view.node_name,
        path: view.path,
        state: view.state,
        down_since_ms: view.down_since_ms,
        capacity: view.capacity,
        used: view.used,
        grown_by: view.grown_by,
        replicas: view.replicas,
        volumes: view.volumes,
        bad_blocks: view.bad_blocks,
        scrub_percent: view.scrub_percent.map(u32::from),
        pool: view.pool.unwrap_or_default(),
        media: view.media.map(|media| media.to_string()).unwrap_or_default(),
    }
}

pub fn event(view: EventView) -> v1::Event {
    let severity = match view.severity {
        meta::event::Severity::Info => "info",
        meta::event::Severity::Warning => "warn",
        meta::event::Severity::Error => "error",
    };
    v1::Event {
        number: view.number,
        time_ms: view.at_ms,
        severity: severity.into(),
        kind: view.kind,
        text: view.message,
        caller: view.caller.unwrap_or_default(),
    }
}

pub fn line(view: VolumeListEntry) -> v1::VolumeSummary {
    v1::VolumeSummary {
        id: view.volume.0,
        branch: view.branch.0,
        name: view.name,
        size: view.size,
        copies: view.copies.into(),
        state: view.state,
        unhealthy_chunks: view.unhealthy_chunks,
        encrypted: view.encrypted,
        hold: super::records::hold(view.hold),
        pool: view.pool,
        usage: Some(v1::VolumeUse {
            created_ms: view.created_ms,
            last_used_ms: view.activity.last_used_ms,
            attaches_ms: view.activity.attaches_ms,
        }),
        attached_node: view.attached.map_or(0, |n| n.0),
        published_to: view.published_to,
        class: view.class.unwrap_or_default(),
        labels: view.labels.into_iter().collect(),
        used: None,
        retired_name: view.retired_name.unwrap_or_default(),
    }
}

fn fault(view: FaultView) -> v1::Fault {
    v1::Fault {
        drive: view.drive.0,
        node: view.node.0,
        node_name: view.node_name,
        chunks: view.chunks,
        reason: view.reason,
        since_ms: view.since_ms,
        action: view.action,
    }
}

fn session(view: SessionView) -> v1::Session {
    let kind = match view.kind {
        SessionKind::Guest => v1::SessionKind::Guest,
        SessionKind::Maintenance => v1::SessionKind::Maintenance,
    };
    let state = match view.state {
        None => v1::SessionState::Unspecified,
        Some(SessionState::Opening) => v1::SessionState::Opening,
        Some(SessionState::Serving) => v1::SessionState::Serving,
        Some(SessionState::Closing) => v1::SessionState::Closing,
    };
    v1::Session {
        node: view.node.0,
        node_name: view.node_name,
        epoch: view.epoch.0,
        kind: kind.into(),
        state: state.into(),
        node_up: view.node_up,
        since_ms: view.since_ms,
        wait_reason: view.waiting.unwrap_or_default(),
    }
}

pub fn volume(view: VolumeView) -> v1::Volume {
    v1::Volume {
        id: view.volume.0,
        branch: view.branch.0,
        name: view.name,
        size: view.size,
        chunk_bytes: view.chunk_bytes,
        chunks: view.chunks,
        copies: view.class.copies.into(),
        min_in_sync: view.class.min_in_sync.into(),
        min_in_force: view.min_in_force.into(),
        copies_will_rise: view.class.awaits_nodes(),
        inherited_copies: view.inherited_copies.map(u32::from),
        placement: super::pools::placement(view.placement),
        key: view.key.map(|key| key.to_string()).unwrap_or_default(),
        inherits_plaintext: view.inherits_plaintext,
        hold: super::records::hold(view.hold),
        write_through: view.class.write_through,
        wait_when_degraded: view.class.wait_when_degraded,
        state: view.state,
        unhealthy_chunks: view.unhealthy_chunks,
        lowest_in_sync: view.lowest_in_sync.into(),
        unhealthy_since_ms: view.unhealthy_since_ms,
        faults: view.faults.into_iter().map(fault).collect(),
        session: view.session.map(session),
        migration: view.migration.map(|m| v1::Migration {
            node: m.to.0,
            until_ms: m.until_ms,
            force: m.force,
        }),
        resync: Some(v1::ResyncProgress {
            left_bytes: view.resync_left,
            moved_bytes: view.resync_moved,
            rate: view.resync_rate,
        }),
        created_ms: view.created_ms,
        shares: view
            .drives
            .into_iter()
            .map(|(node, drive, chunks)| v1::DriveShare { node: node.0, drive: drive.0, chunks })
            .collect(),
        class: view.class_name.unwrap_or_default(),
        labels: view.labels.into_iter().collect(),
        snapshots: view.snapshots,
        parent: view.parent.unwrap_or_default(),
        policies: view.policies,
        grants: view.grants.into_iter().map(|(user, read_only)| v1::Grant { user, read_only }).collect(),
        publication: view.publication.map(super::provisioning::publication),
        retired_name: view.retired_name.unwrap_or_default(),
        snapshot_quota: view.quota.map(|q| q.max),
        quota_manual_only: view.quota.is_some_and(|q| q.manual_only),
        used: None,
        bad_blocks: view.bad_blocks,
    }
}

/// Converts the state of a verification. `nodes` names the node of each faulty drive.
pub fn verification(status: Option<VerifyStatus>, nodes: &BTreeMap<DriveId, String>) -> v1::Verification {
    let Some(status) = status else { return v1::Verification::default() };
    let convert = |faulty: FaultyDrive| v1::FaultyDrive {
        drive: faulty.drive.0,
        node_name: nodes.get(&faulty.drive).cloned().unwrap_or_default(),
        differing_extents: faulty.differing_extents,
        corrupt_extents: faulty.corrupt_extents,
        first_offset: faulty.first_offset,
    };
    v1::Verification {
        started: true,
        finished: status.finished,
        checked_bytes: status.verified_bytes,
        total_bytes: status.total_bytes,
        faulty: status.faulty.into_iter().map(convert).collect(),
        error: status.error.unwrap_or_default(),
    }
}

pub fn orphan(view: OrphanView) -> v1::Orphans {
    v1::Orphans {
        drive: view.drive.0,
        node: view.node.0,
        node_name: view.node_name,
        state: view.state,
        down_since_ms: view.down_since_ms,
        to_erase: view.to_erase,
        unknown: view.unknown,
    }
}

pub fn found(view: FoundView) -> v1::FoundVolume {
    v1::FoundVolume {
        branch: view.branch.0,
        name: view.name,
        size: view.size,
        parent: view.parent.map_or(0, |p| p.0),
        replicas: view.replicas,
        blocked_reason: view.blocked_reason,
    }
}

pub fn trashed(view: TrashView) -> v1::TrashedVolume {
    v1::TrashedVolume {
        id: view.volume.0,
        name: view.name,
        size: view.size,
        snapshots: view.snapshots,
        trashed_ms: view.trashed_ms,
        until_ms: view.until_ms,
        clones: view.clones,
    }
}

pub fn chunk(state: &meta::MetaState, index: ChunkIndex, c: &Configuration) -> v1::Chunk {
    let replica = |m: &proto::Member| v1::Replica {
        node: m.location.node.0,
        drive: state.whole_drive(m.location.drive).0,
        incarnation: m.location.incarnation.0,
        state: match m.state {
            MemberState::InSync => v1::ReplicaState::InSync,
            MemberState::Stale => v1::ReplicaState::Stale,
            MemberState::Leaving => v1::ReplicaState::Leaving,
        }
        .into(),
        up: !state.drive_down(m.location.drive),
        node_name: state.node_name(m.location.node),
    };
    v1::Chunk {
        index: index.0,
        configuration_number: c.number.0,
        replicas: c.members.iter().map(replica).collect(),
    }
}
