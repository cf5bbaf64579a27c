//! Answers read-only administrative requests, from the replicated state and the latest heartbeats.

use crate::core::calls::admin::AdminRequest;
use crate::core::calls::lookup::{find_node, find_snapshot, find_volume};
use crate::core::commands::answer::AdminResponse;
use crate::features::snapshots::status::{cold_snapshot_views, snapshot_view, snapshot_views};
use crate::features::volumes::status::condition_holds;
use crate::service::Service;
use crate::state::MetaState;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1;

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
