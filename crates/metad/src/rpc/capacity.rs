//! The call `ShowCapacity`, which applies a class and a project to the capacity of the drives.

use crate::access::gate;
use crate::rpc::convert::refused;
use crate::rpc::execute::ClusterRpc;
use cluster::exports::projects;
use cluster::exports::projects::Resolved;
use cluster::stored::Class;
use cluster::{AdminRefusal, MetaState};
use dashboard::monitor::capacity::{Totals, has_reported, summarize};
use grpc::v1;
use proto::DriveId;
use proto::keys::{DataKeyId, WrappedKey};
use schema::catalog::Config;
use schema::properties::Property;
use schema::rows::Owner;
use schema::rpc;
use std::collections::BTreeSet;
use tonic::Status;

/// The settings and limits that a new volume would have.
struct Target {
    pool: String,
    copies: u8,
    /// The drives that may hold its replicas.
    drives: BTreeSet<DriveId>,
    /// Whether there are enough failure domains for its copies, and enough of them are up for a write.
    is_writable: bool,
    quota: Option<u64>,
    /// The sum of the sizes of the project's volumes, in bytes.
    provisioned: u64,
}

impl Target {
    /// Follows the same rules as the creation of a volume.
    fn resolve(state: &MetaState, request: &v1::ShowCapacityRequest) -> Result<Target, AdminRefusal> {
        let project = &request.project;
        let name = if project.is_empty() { "NEW".to_owned() } else { format!("{project}/NEW") };
        projects::check_new_name(state, &name)?;
        let config = Config {
            properties: projects::parse_edits(Owner::Volume, &request.properties)?,
            // A class with encryption resolves only with a key. This placeholder is never stored.
            key: Some(WrappedKey {
                id: DataKeyId(1),
                wrapping_key: String::new(),
                ciphertext: String::new(),
            }),
            ..Config::default()
        };
        let automatic = Class { automatic: true, ..Class::default() };
        let Resolved { class, placement, .. } =
            projects::resolve_new(state, &name, &config, Some(automatic), None)?;
        let drives = BTreeSet::from_iter(
            state.drives().keys().copied().filter(|drive| state.allows(&placement, *drive)),
        );
        let up = drives.iter().filter(|drive| !state.drive_down(**drive));
        let domains_up = BTreeSet::from_iter(up.map(|drive| state.domain_of(&placement, *drive))).len();
        Ok(Target {
            is_writable: state.check_placement(&placement, class.copies()).is_ok()
                && domains_up >= usize::from(class.min_in_sync()),
            pool: placement.pool,
            copies: class.copies(),
            drives,
            quota: state.project(project).and_then(|row| row.properties.get(&Property::Quota)?.number()),
            provisioned: cluster::total(
                projects::volumes_of_project(state, project).map(|volume| state.size_of(volume)),
            ),
        })
    }

    /// Applies the quota to the capacity of the drives.
    fn limit(self, space: &v1::CapacitySummary, provisional: bool) -> v1::Capacity {
        let free = if self.is_writable { space.usable_free.saturating_add(space.reclaimable) } else { 0 };
        let quota = self.quota.unwrap_or(u64::MAX);
        let size = space.usable.max(free).min(quota);
        let available = free.min(quota.saturating_sub(self.provisioned));
        v1::Capacity {
            pool: self.pool,
            copies: self.copies.into(),
            size,
            used: size - available,
            available,
            quota: self.quota,
            provisional,
        }
    }
}

impl ClusterRpc {
    pub(crate) async fn capacity(self, mut request: v1::ShowCapacityRequest) -> Result<v1::Capacity, Status> {
        let own_project = gate::principal().project().map(str::to_owned);
        if let Some(own) = own_project {
            if request.project.is_empty() {
                request.project = own;
            }
            // The leader refuses this for any project but the caller's own.
            self.members
                .call(rpc::ShowProject, v1::ShowProjectRequest { name: request.project.clone() })
                .await?;
        }
        let nodes = self.members.call(rpc::ListNodes, v1::ListNodesRequest {}).await?.nodes;
        let mut drives = self.members.call(rpc::ListDrives, v1::ListDrivesRequest {}).await?.drives;
        let target = self.driver.read(move |state| Target::resolve(state, &request)).await?;
        let target = target.map_err(|refusal| refused(&refusal))?;
        drives.retain(|drive| target.drives.contains(&DriveId(drive.id)));
        let lacks_report =
            drives.iter().any(|drive| drive.state() == v1::DriveState::Up && !has_reported(drive));
        if lacks_report && !drives.iter().any(has_reported) {
            // The pool would look empty. Clients retry this status, and the next heartbeat ends it.
            let pool = &target.pool;
            return Err(Status::unavailable(format!(
                "no drive of pool {pool} has reported its usage yet; try again"
            )));
        }
        let usage = self.members.observer.space().usage(&self.driver).await?;
        let totals = Totals { copies: Some(target.copies.into()), ..usage.totals(Some(&target.pool)) };
        Ok(target.limit(&summarize(&nodes, &drives, totals), lacks_report || totals.stored.is_none()))
    }
}
