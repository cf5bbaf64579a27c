//! Answers read-only administrative requests.
//!
//! Each view is computed from the replicated state and the latest heartbeats. This module builds the views of
//! nodes, drives, volumes, snapshots, jobs and events. Its submodules cover cluster health, `ok-to-stop`, and
//! the progress of jobs and resyncs.

use crate::core::branches::chunks::Chunks;
use crate::core::branches::rows::{Branch, Drive, Job, JobKind, JobState, Phase, SnapshotState};
use crate::core::branches::survey::{Fault, Survey};
use crate::core::calls::admin::AdminRequest;
use crate::core::calls::lookup::{find_node, find_snapshot, find_volume};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::total;
use crate::core::placement::planner::capacity::Branches;
use crate::core::recovery::Blocker;
use crate::core::sessions::in_use::Part;
use crate::features::publications::Publication;
use crate::features::snapshots::policy::{policy_label, policy_names};
use crate::service::Service;
use crate::state::MetaState;
use proto::control::{JobBlocker, RemoteSession, SessionKind, SessionState, SessionStatus};
use proto::{BranchId, DriveId, Generation, JobId, NodeId, Span, VolumeId};
use schema::marks;
use schema::procedure::{self, Procedure};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::{self, DriveState, VolumeState, WaitFor};
use std::collections::BTreeSet;

impl Service {
    /// Answers a request that changes nothing.
    pub(crate) fn read(
        &self,
        state: &MetaState,
        request: AdminRequest,
    ) -> Result<AdminResponse, AdminRefusal> {
        Ok(match request {
            AdminRequest::ClusterStatus => AdminResponse::Cluster(Box::new(self.cluster_view(state)?)),
            AdminRequest::SettingsGet => AdminResponse::Settings(
                state
                    .settings()
                    .all()
                    .into_iter()
                    .map(|s| v1::Setting { key: s.key().into(), value: s.format_value() })
                    .collect(),
            ),
            AdminRequest::Events { after, limit } => AdminResponse::Events(events(state, after, limit)),
            AdminRequest::NodeList => {
                AdminResponse::Nodes(state.nodes().keys().map(|n| self.node_view(state, *n)).collect())
            }
            AdminRequest::NodeShow { node } => {
                AdminResponse::Nodes(vec![self.node_view(state, find_node(state, &node)?)])
            }
            AdminRequest::NodeOkToStop { node } => {
                AdminResponse::StopImpact(Box::new(self.stop_view(state, find_node(state, &node)?)))
            }
            AdminRequest::DriveList => {
                AdminResponse::Drives(state.whole_drives().map(|d| self.whole_drive_view(state, d)).collect())
            }
            AdminRequest::DriveShow { drive } if state.drives().contains_key(&drive) => {
                AdminResponse::Drives(vec![self.whole_drive_view(state, drive)])
            }
            AdminRequest::DriveShow { drive } => {
                return Err(AdminRefusal::NotFound { noun: ObjectKind::Drive, name: drive.to_string() });
            }
            AdminRequest::VolumeList => AdminResponse::Volumes(self.volume_lines(state)),
            AdminRequest::VolumeShow { name } => {
                let mut view = self.volume_view(state, find_volume(state, &name)?);
                self.note_suspect_drives(state, &mut view);
                AdminResponse::Volume(Box::new(view))
            }
            AdminRequest::VolumeStalePlan { name } => AdminResponse::StalePlan(Box::new(
                state.stale_plan(self.volume_with_lost_replicas(state, name)?)?,
            )),
            AdminRequest::PolicyList { name } => {
                AdminResponse::Policies(self.policy_views(state, name.as_deref())?)
            }
            AdminRequest::OrphanList => AdminResponse::Orphans(self.orphan_views(state)),
            AdminRequest::FoundList => AdminResponse::Found(state.found_views()),
            AdminRequest::TrashList => AdminResponse::Trash(state.trash_views()),
            AdminRequest::SnapshotList { volume, include_cold } => {
                let volume = volume.map(|name| find_volume(state, &name)).transpose()?;
                let mut views = snapshot_views(state, volume);
                if include_cold {
                    views.extend(cold_snapshot_views(state, volume));
                }
                AdminResponse::Snapshots(views)
            }
            AdminRequest::SnapshotShow { name } => {
                let (key, _) = find_snapshot(state, &name)?;
                AdminResponse::Snapshots(snapshot_view(state, key).into_iter().collect())
            }
            AdminRequest::JobList => AdminResponse::Jobs(self.job_views(state)),
            AdminRequest::JobShow { job } => {
                let missing = || AdminRefusal::NotFound { noun: ObjectKind::Job, name: job.to_string() };
                AdminResponse::Jobs(vec![self.job_view(state, job).ok_or_else(missing)?])
            }
            AdminRequest::VolumeWait { name, state: wanted } => {
                AdminResponse::ConditionMet(condition_holds(self, state, &name, wanted)?)
            }
            // All other requests are translated into commands before this function is called.
            _ => AdminResponse::Done,
        })
    }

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

    fn job_views(&self, state: &MetaState) -> Vec<v1::Job> {
        let tasks = state.backups().values().map(schema::backups::Task::job);
        let mut jobs =
            Vec::from_iter(state.jobs().keys().filter_map(|id| self.job_view(state, *id)).chain(tasks));
        let procedures = state.backups().values::<Procedure>().map(|one| self.procedure_view(state, one));
        jobs.extend(procedures.map(|job| v1::Job { result: String::new(), ..job }));
        jobs.sort_by_key(|job| (job.started_ms, job.id));
        jobs
    }

    /// A replacement shows the progress of its drain.
    fn procedure_view(&self, state: &MetaState, procedure: &Procedure) -> v1::Job {
        let own = procedure.job();
        let procedure::Kind::Replace(drive) = procedure.kind else { return own };
        let kind = JobKind::DrainDrive { drive: DriveId(drive) };
        let drain = state.jobs().iter().find(|(_, job)| job.kind == kind && job.state == JobState::Running);
        let Some((id, drain)) = drain.filter(|_| procedure.is_running()) else { return own };
        let v1::Job { done, total, problem, seconds_left, replicas_left, .. } =
            self.move_view(state, *id, drain);
        v1::Job { done, total, problem, seconds_left, replicas_left, ..own }
    }

    fn job_view(&self, state: &MetaState, id: JobId) -> Option<v1::Job> {
        let Some(job) = state.jobs().get(&id) else {
            if let Some(procedure) = state.backups().find::<Procedure>(&Procedure::record_name(id.0)) {
                return Some(self.procedure_view(state, procedure));
            }
            let task = state.backups().task(id)?;
            return Some(v1::Job { result: task.result.to_string(), ..task.job() });
        };
        if job.kind.is_move() {
            return Some(self.move_view(state, id, job));
        }
        let row = state.branches().get(&job.branch).filter(|_| job.state == JobState::Running);
        let reported = row.and_then(|row| self.session_status(job.branch, row));
        let status = reported.and_then(|s| s.job).filter(|s| s.job == id);
        let problem = match (row, status) {
            (None, _) => failure_reason(job),
            (Some(_), None) => match self.consolidations.parked(id) {
                Some(blocker) => describe_problem(state, job.branch, blocker),
                None => "waiting for a session".to_owned(),
            },
            (Some(_), Some(s)) => {
                s.blocker.map_or_else(String::new, |t| describe_problem(state, job.branch, t))
            }
        };
        Some(v1::Job {
            // A running job shows the volume's current name.
            target: format!(
                "volume {}",
                row.map_or_else(|| job.name.clone(), |_| state.branch_name(job.branch))
            ),

            done: status.map_or(0, |s| s.done),
            total: status.map_or(0, |s| s.total),
            seconds_left: self.progress.seconds_left(id).filter(|_| status.is_some()),
            problem,
            ..job_message(id, job)
        })
    }

    /// Lists the drives that have garbage or unknown replicas.
    fn orphan_views(&self, state: &MetaState) -> Vec<v1::Orphans> {
        // After a restore, a drive's inventory is more accurate than the count from its last mount.
        let found = state.found_by_drive();
        let reported = |d: &DriveId| state.recovery().is_some_and(|r| r.reported.contains(d));
        let view = |(id, row): (&DriveId, &Drive)| {
            let to_erase = state.garbage_count(*id);
            let drive = self.drive_view(state, *id);
            let unknown = if reported(id) { found.get(id).copied().unwrap_or(0) } else { row.unknown };
            (to_erase > 0 || unknown > 0).then_some(v1::Orphans {
                drive: id.0,
                node: drive.node,
                node_name: drive.node_name,
                state: drive.state,
                down_since_ms: drive.down_since_ms,
                to_erase,
                unknown,
            })
        };
        crate::features::hosts::slices::merge_orphans(state, state.drives().iter().filter_map(view))
    }

    fn volume_lines(&self, state: &MetaState) -> Vec<v1::VolumeSummary> {
        let suspect = self.suspect_branches(state);
        let line = |id: &VolumeId| {
            let mut line = volume_line(state, *id);
            if line.state() == VolumeState::Healthy && suspect.contains(&BranchId(line.branch)) {
                line.state = VolumeState::Degraded.into();
            }
            line
        };
        state.volumes().keys().map(line).collect()
    }

    /// Degrades a volume that only looks healthy because one of its drives has not been marked down yet.
    fn note_suspect_drives(&self, state: &MetaState, view: &mut v1::Volume) {
        let mut drives = state.drives_of(BranchId(view.branch));
        drives.retain(|(drive, _)| self.is_suspect(state, *drive));
        if drives.is_empty() || view.state() != VolumeState::Healthy {
            return;
        }
        view.state = VolumeState::Degraded.into();
        drives.retain(|(drive, _)| self.is_unserved(state, *drive));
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
        view.faults.extend(crate::features::hosts::slices::merge_faults(
            state,
            drives.into_iter().map(fault).collect(),
        ));
    }

    fn volume_view(&self, state: &MetaState, id: VolumeId) -> v1::Volume {
        let volume = &state.volumes()[&id];
        let row = &state.branches()[&volume.branch];
        let survey = state.survey(volume.branch);
        let status = self.session_status(volume.branch, row);
        // The session's report may be one heartbeat old, so ignore it if the state shows nothing to resync.
        let resync = status.filter(|_| survey.degraded > 0 || row.unhealthy_since.is_some());
        v1::Volume {
            id: id.0,
            rewind: self.history_view(state, id),
            locality: self.locality_view(state, id),
            branch: volume.branch.0,
            name: volume.name.clone(),
            size: row.geometry.size,
            chunk_bytes: row.geometry.chunk_bytes(),
            // This includes chunks that remain from before a shrink, because they are healed like the others.
            chunks: state.chunks(volume.branch).map_or(0, Chunks::count),
            copies: row.class.copies.into(),
            copies_will_rise: row.class.awaits_nodes(),
            min_in_sync: row.class.min_in_sync.into(),
            min_in_force: row.min_in_force.into(),
            write_through: row.class.write_through,
            wait_when_degraded: row.class.wait_when_degraded,
            inherited_copies: state.inherited_copies(volume.branch).map(u32::from),
            placement: Some(state.placement_view(id)),
            encrypted: state.key_of_volume(id).is_some(),
            key: state.key_of_volume(id).map(|key| key.to_string()).unwrap_or_default(),
            hold: hold(state, id),
            inherits_plaintext: state.inherits_plaintext(id),
            // The row of a frozen branch lacks the guests since the metadata backup.
            untouched: row.parent.is_none() && row.guests[0].is_none() && !state.is_frozen(volume.branch),
            created_ms: volume.created_ms,
            state: volume_state(state, volume.branch, &survey).into(),
            unhealthy_chunks: survey.degraded,
            lowest_in_sync: survey.min_usable.into(),
            unhealthy_since_ms: row.unhealthy_since,
            faults: match frozen_faults(state, volume.branch) {
                faults if faults.is_empty() => self.fault_views(state, volume.branch, row, &survey),
                faults => faults,
            },
            session: session_view(state, row, status),
            migration: row.pending_migration(self.uptime_ms()).map(|permit| v1::Migration {
                node: permit.to.0,
                node_name: state.node_name(permit.to),
                until_ms: permit.until_ms,
                force: permit.force,
            }),
            resync: Some(v1::ResyncProgress {
                left_bytes: resync.map_or(0, |s| s.resync_left),
                moved_bytes: self.resyncs.moved(volume.branch),
                rate: resync.map_or(0, |s| s.resync_rate),
            }),
            shares: crate::features::hosts::slices::shares(state, volume.branch),
            snapshots: state.snapshots_of(id).map(|(_, s)| s.name.clone()).collect(),
            parent: row
                .parent_link()
                .map(|link| state.point_name(link.branch, link.generation))
                .unwrap_or_default(),
            policies: policy_names(state, id),
            snapshot_quota: state.quota(id).map(|quota| quota.max),
            quota_manual_only: state.quota(id).is_some_and(|quota| quota.manual_only),
            grants: state
                .grants_for(id)
                .into_iter()
                .map(|(user, read_only)| v1::Grant { user, read_only })
                .collect(),
            publication: state.publication(id).map(publication),
            retired_name: state.retired_name(id).unwrap_or_default().into(),
            class: state.class_of(id).unwrap_or_default().into(),
            labels: state.catalog_entry(id).map(|entry| marks::labels(&entry.labels)).unwrap_or_default(),
            marks: state.catalog_entry(id).and_then(|entry| marks::decode(&entry.labels)),
            // metad adds this from the nodes' reports.
            used: None,
            bad_blocks: self.bad_block_count(state, volume.branch),
        }
    }

    /// Returns the last reported status of the branch's current session.
    pub(crate) fn session_status(&self, branch: BranchId, row: &Branch) -> Option<&SessionStatus> {
        let session = row.session?;
        self.liveness.session(session.node, branch, row.epoch)
    }

    /// Returns whether the second host of a published volume may not read through `session` yet. A session that is
    /// still opening may find that writes were lost. That ends the host's claim, but would not end its reads.
    pub(crate) fn must_target_wait(&self, state: &MetaState, session: &RemoteSession) -> bool {
        let status = self.liveness.session(session.node, session.branch, session.epoch);
        state.publication(session.volume).is_some_and(|publication| {
            publication.target().is_none()
                || status.is_none_or(|status| status.state != SessionState::Serving)
        })
    }

    /// Describes each fault of a branch and what is being done about it.
    fn fault_views(
        &self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        survey: &Survey,
    ) -> Vec<v1::Fault> {
        let conditions = self.conditions(state);
        let view = |((drive, fault), chunks): (&(DriveId, Fault), &u32)| {
            let known = state.drives().get(drive);
            let node = known.map_or(NodeId(0), |d| d.node);
            let down = known.is_some() && state.drive_down(*drive);
            let since = known.and_then(|d| d.down.or_else(|| Some(state.nodes().get(&d.node)?.down?.0)));
            let out = conditions.out.contains(drive);
            let lost = known.map(|_| *drive).into_iter().collect();
            let capacity = self.capacity_without(state, &conditions, &lost, Branches::One(branch));
            let instead = match (fault, known) {
                (Fault::Leaving, _) => "cancel the drain".to_owned(),
                (_, Some(d)) if d.down.is_some() => "replace the drive".to_owned(),
                (_, Some(_)) => format!("start {}", state.node_name(node)),
                (_, None) => "start the nodes that are down".to_owned(),
            };
            let reason = match (fault, down) {
                (Fault::Missing, _) => "too few replicas",
                (Fault::Leaving, _) => "the replica is being moved",
                (Fault::Down, _) => "the drive or its node is down",
                (Fault::Stale, true) => "the drive is down and has missed writes",
                (Fault::Stale, false) => "the replica has missed writes",
            };
            let idle = self.planner.stalled(branch, self.now).map_or(0, |t| t.as_millis() / 1000);
            let action = match (fault, down, out) {
                (Fault::Down, ..) if survey.unavailable > 0 => format!(
                    "{instead}; if the data is lost for good, see: blockctl recovery accept-stale {} --dry-run",
                    state.branch_name(branch)
                ),
                (Fault::Stale, false, _) if survey.unavailable > 0 => {
                    "resync needs an in-sync replica".to_owned()
                }
                (Fault::Stale, false, false) if idle > 0 => {
                    format!("no progress for {idle} s; retrying every minute")
                }
                (Fault::Missing | Fault::Leaving, ..) => {
                    capacity.describe("creating new replicas".to_owned(), &instead)
                }
                (Fault::Stale, false, false) if row.session.is_some() => "resync is in progress".to_owned(),
                (Fault::Stale, false, false) => "a maintenance session will resync it".to_owned(),
                (_, _, true) => {
                    capacity.describe("rebuilding its replicas on other nodes".to_owned(), &instead)
                }
                _ if state.in_maintenance(node) => "rebuild is paused: the node is in maintenance".to_owned(),
                _ if conditions.mass_failure => {
                    "rebuild is paused: more than a third of the nodes are down".to_owned()
                }
                _ => {
                    let since = known.and_then(|d| match d.down {
                        Some(_) => Some(d.down_uptime_ms),
                        None => state.nodes().get(&d.node).map(|node| node.down_uptime_ms),
                    });
                    let left = since.map_or(0, |t| self.seconds_until_out(state, t));
                    let plan = format!("rebuild on other nodes starts in {left} s unless it returns");
                    capacity.describe(plan, &instead)
                }
            };
            v1::Fault {
                drive: drive.0,
                node: node.0,
                node_name: state.node_name(node),
                chunks: *chunks,
                reason: reason.to_owned(),
                since_ms: since.or(row.unhealthy_since),
                action,
            }
        };
        crate::features::hosts::slices::merge_faults(state, survey.faults.iter().map(view).collect())
    }
}

pub(crate) fn snapshot_view(state: &MetaState, key: (BranchId, Generation)) -> Option<v1::Snapshot> {
    let s = state.snapshots().get(&key)?;
    let volume = state.any_volume(s.volume).map(|v| v.name.clone()).unwrap_or_default();
    Some(v1::Snapshot {
        full_name: format!("{volume}@{}", s.name),
        name: Some(v1::SnapshotName { volume, snapshot: s.name.clone() }),
        id: s.id.to_be_bytes().to_vec(),
        branch: key.0.0,
        generation: key.1.0,
        size: s.size,
        cold: state.hold(s.volume).is_some_and(|hold| matches!(hold.kind.parse(), Ok(v1::HoldKind::Cold))),
        sealed: s.state == SnapshotState::Sealed,
        damaged: state.is_view_damaged(key),
        created_ms: s.created_ms,
        group: s.group.map_or(0, |g| g.0),
        labels: marks::labels(&s.labels),
        marks: marks::decode(&s.labels),
        protect_until_ms: s
            .protected_until(state.header().clock.wall_ms(), state.uptime_ms())
            .unwrap_or(s.protect_until_ms),
        clones: state.clones_of(key),
        policy: s.policy.map(|made| policy_label(state, made.policy)).unwrap_or_default(),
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
fn cold_snapshot_views(state: &MetaState, only: Option<VolumeId>) -> Vec<v1::Snapshot> {
    let mut views = Vec::new();
    for (id, volume) in state.volumes().iter().filter(|(id, _)| only.is_none_or(|only| only == **id)) {
        let listed = state.backups().cold_snapshots(*id).unwrap_or_default();
        // A snapshot is in both places while its volume is being freed or recalled.
        let local = BTreeSet::from_iter(state.snapshots_of(*id).map(|(_, row)| row.id.to_be_bytes()));
        let is_local = |wanted: &[u8]| local.contains(wanted);
        views.extend(listed.iter().filter(|cold| !is_local(&cold.id)).map(|cold| v1::Snapshot {
            full_name: format!("{}@{}", volume.name, cold.name),
            name: Some(v1::SnapshotName::new(&volume.name, &cold.name)),
            id: cold.id.clone(),
            size: cold.size,
            created_ms: cold.created_ms,
            sealed: true,
            cold: true,
            ..Default::default()
        }));
    }
    views
}

fn session_view(state: &MetaState, row: &Branch, status: Option<&SessionStatus>) -> Option<v1::Session> {
    let session = row.session?;
    let kind = match session.kind {
        SessionKind::Guest => v1::SessionKind::Guest,
        SessionKind::Maintenance => v1::SessionKind::Maintenance,
    };
    let reported = match status.map(|status| status.state) {
        None => v1::SessionState::Unspecified,
        Some(SessionState::Opening) => v1::SessionState::Opening,
        Some(SessionState::Serving) => v1::SessionState::Serving,
        Some(SessionState::Closing) => v1::SessionState::Closing,
    };
    Some(v1::Session {
        node: session.node.0,
        node_name: state.node_name(session.node),
        kind: kind.into(),
        epoch: row.epoch.0,
        since_ms: session.since_ms,
        node_up: !state.node_down(session.node),
        state: reported.into(),
        wait_reason: status.and_then(|s| s.waiting.clone()).unwrap_or_default(),
    })
}

/// Describes what a frozen volume is waiting for. Empty if it is not frozen.
fn frozen_faults(state: &MetaState, branch: BranchId) -> Vec<v1::Fault> {
    let Some(since) = state.frozen().get(&branch).copied() else { return Vec::new() };
    let fault = |drive: DriveId, reason: String, action: String| {
        let node = state.drives().get(&drive).map_or(NodeId(0), |d| d.node);
        let node_name = state.node_name(node);
        let since_ms = Some(since);
        v1::Fault { drive: drive.0, node: node.0, node_name, chunks: 0, reason, since_ms, action }
    };
    match state.blocker(branch) {
        Some(Blocker::Drives(drives)) => {
            let one = |d: DriveId| {
                let why = "metadata was restored and the drive has not reported its replicas".to_owned();
                fault(
                    d,
                    why,
                    format!(
                        "start its node; if the drive is permanently lost, run: blockctl recovery lose-drive {d}"
                    ),
                )
            };
            crate::features::hosts::slices::merge_faults(state, drives.into_iter().map(one).collect())
        }
        blocker => {
            let action = match blocker {
                Some(Blocker::RolledBack) => "see blockctl drive list --orphans and blockctl recovery adopt",
                _ => "start any nodes that are down, and see blockctl drive list --orphans",
            };
            vec![fault(DriveId(0), state.frozen_reason(branch), action.to_owned())]
        }
    }
}

pub(crate) fn volume_state(state: &MetaState, branch: BranchId, survey: &Survey) -> VolumeState {
    match state.branches()[&branch].phase {
        _ if state.is_frozen(branch) => VolumeState::Frozen,
        Phase::Creating => VolumeState::Creating,
        _ if survey.unavailable > 0 => VolumeState::Unavailable,
        _ if state.is_damaged(branch) => VolumeState::Damaged,
        _ if survey.degraded > 0 => VolumeState::Degraded,
        Phase::Growing => VolumeState::Growing,
        Phase::Ready => VolumeState::Healthy,
    }
}

pub(crate) fn volume_line(state: &MetaState, id: VolumeId) -> v1::VolumeSummary {
    let volume = &state.volumes()[&id];
    let row = &state.branches()[&volume.branch];
    let survey = state.survey(volume.branch);
    let activity = state.activity(id).cloned().unwrap_or_default();
    v1::VolumeSummary {
        id: id.0,
        branch: volume.branch.0,
        name: volume.name.clone(),
        size: row.geometry.size,
        used: None,
        copies: row.class.copies.into(),
        state: volume_state(state, volume.branch, &survey).into(),
        unhealthy_chunks: survey.degraded,
        attached_node: row.guest().map_or(0, |guest| guest.node.0),
        attached: row.guest().map(|guest| state.node_name(guest.node)).unwrap_or_default(),
        encrypted: state.key_of(volume.branch).is_some(),
        hold: hold(state, id),
        pool: state.placement(id).pool,
        in_use: state.check_unused(id, Part::Contents).is_err(),
        rewind_group: state.rewind_group(id).map_or_else(String::new, |(project, owner, name)| {
            [project.unwrap_or_default(), owner.unwrap_or_default(), name].join("/")
        }),
        usage: Some(v1::VolumeUse {
            created_ms: volume.created_ms,
            last_used_ms: activity.last_used_ms,
            attaches_ms: activity.attaches_ms,
        }),
        class: state.class_of(id).unwrap_or_default().into(),
        labels: state.catalog_entry(id).map(|entry| marks::labels(&entry.labels)).unwrap_or_default(),
        marks: state.catalog_entry(id).and_then(|entry| marks::decode(&entry.labels)),
        published_to: state.publication(id).into_iter().flat_map(|publication| publication.hosts).collect(),
        retired_name: state.retired_name(id).unwrap_or_default().into(),
    }
}

/// Returns the newest `limit` events whose number is greater than `after`.
fn events(state: &MetaState, after: u64, limit: usize) -> Vec<v1::Event> {
    let newer = state.events().range(after.saturating_add(1)..);
    let skip = newer.clone().count().saturating_sub(limit);
    newer
        .skip(skip)
        .map(|(number, e)| v1::Event {
            number: *number,
            time_ms: e.at_ms,
            severity: e.kind.severity().into(),
            kind: v1::EventKind::from(&e.kind).into(),
            text: e.kind.to_string(),
            caller: e.caller.clone().unwrap_or_default(),
        })
        .collect()
}

/// Evaluates the condition of `blockctl volume wait`.
fn condition_holds(
    service: &Service,
    state: &MetaState,
    name: &str,
    wanted: WaitFor,
) -> Result<bool, AdminRefusal> {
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
                && !state.is_damaged(branch)
                && !state.drives_of(branch).iter().any(|(drive, _)| service.is_unverified(state, *drive))
        }
        WaitFor::Attached => row.guest().is_some(),
        WaitFor::Detached => {
            row.guest().is_none()
                && state.reported_guest(branch).is_none_or(|(node, _)| state.node_down(node))
        }
        WaitFor::Deleted | WaitFor::Unspecified => false,
    })
}

/// Describes why a job failed and what would help. The text is empty if it did not fail.
fn failure_reason(job: &Job) -> String {
    match (job.state, job.kind) {
        (JobState::Failed { written }, JobKind::Shrink { to, .. }) => format!(
            "byte {written} holds data and is beyond the new size {to}; the volume is unchanged. \
             Move the data, or use --discard"
        ),
        _ => String::new(),
    }
}

/// Describes the problem that a session reports for its job, and what would help.
fn describe_problem(state: &MetaState, branch: BranchId, t: JobBlocker) -> String {
    match t {
        JobBlocker::NoSpace => "out of space: add drives, or delete volumes or snapshots".to_owned(),
        JobBlocker::BadBlock { offset } => {
            format!(
                "the block at byte {offset} is corrupt on every replica, \
                 and must be overwritten before the job can end"
            )
        }
        JobBlocker::KeyUnavailable => "waiting for the volume's key; see blockctl key status".to_owned(),
        JobBlocker::ParentUnavailable => "no replica of the parent is reachable".to_owned(),
        JobBlocker::Snapshot { generation } if state.is_rewind_point((branch, generation)) => {
            "the rewind history still depends on the parent: wait until it has expired, or set rewind=none"
                .to_owned()
        }
        JobBlocker::Snapshot { generation } => {
            if state.snapshots().contains_key(&(branch, generation)) {
                let name = state.snapshot_name(branch, generation);
                return format!(
                    "snapshot {name}, and possibly older ones, still depends on the parent: delete \
                     them, or cancel the job"
                );
            }
            let forks = state.index().forks.get(&(branch, generation)).into_iter().flatten();
            let names: Vec<String> = forks.map(|b| state.branch_name(*b)).collect();
            format!(
                "the parent is still needed by {}: flatten or delete each clone, or cancel the job",
                names.join(", ")
            )
        }
    }
}

/// Describes a job without its progress.
pub(crate) fn job_message(id: JobId, job: &Job) -> v1::Job {
    v1::Job {
        id: id.0,
        kind: job.kind.to_api().into(),
        target: job.name.clone(),
        state: job.state.to_api().into(),
        started_ms: job.started_ms,
        ended_ms: job.ended_ms,
        ..Default::default()
    }
}

/// Returns a volume's hold without its ticket.
fn hold(state: &MetaState, volume: VolumeId) -> Option<v1::Hold> {
    state.hold(volume).map(|hold| v1::Hold {
        kind: hold.kind.parse::<v1::HoldKind>().unwrap_or_default().into(),
        reason: hold.reason.clone(),
        cold_snapshots: state.backups().cold_snapshots(volume).map(|cold| cold.len() as u64),
    })
}

fn publication(publication: Publication) -> v1::Publication {
    let target = publication.target().map(|target| v1::MigrationTarget {
        host: target.host.clone(),
        mapping: target.claim.mapping,
        ticket: target.claim.ticket,
        node: target.node.map_or(0, |node| node.0),
    });
    let Publication { hosts, read_only, round, claim, migration, revision } = publication;
    let (mapping, ticket) = claim.map_or((0, 0), |claim| (claim.mapping, claim.ticket));
    v1::Publication {
        hosts: hosts.into_iter().collect(),
        read_only,
        round: round.0,
        revision: revision.0,
        mapping,
        ticket,
        migratable: migration.is_some(),
        target,
    }
}
