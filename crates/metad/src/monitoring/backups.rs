//! Evaluates the state of the backups for the cluster's status and its samples.

use super::Observer;
use crate::driver::shutting_down;
use crate::rpc::members::Members;
use cluster::MetaState;
use cluster::exports::backups;
use grpc::v1;
use os::locked;
use protection_rules::backups::health::Occupant;
use protection_rules::backups::state::Audience;
use schema::rows::TierConfig;
use tonic::Status;

impl Observer {
    /// Returns the warnings about backups, drills, standbys and tiers.
    pub(crate) async fn backup_checks(&self, members: &Members) -> Result<Vec<v1::HealthCheck>, Status> {
        let progress = self.backups.clone();
        let space = self.space();
        let warnings = members.driver.read_with_time(move |state, now_ms| {
            let backups = backups::backup_state(state);
            let volumes = state.volumes().keys().map(|volume| Occupant {
                id: volume.0,
                pool: state.placement(*volume).pool,
                bytes: space.of_volume(state, *volume).unwrap_or(0),
            });
            // Measuring all volumes is the only expensive part, and only a maximum needs it.
            let has_maximum = backups.values::<TierConfig>().any(|tier| tier.max_bytes.is_some());
            let tiers = if has_maximum { backups.tier_usage(volumes) } else { Vec::new() };
            backups.warnings(&tiers, &mut locked(&progress), now_ms)
        });
        Ok(warnings.await?)
    }

    /// Returns the state from which the metrics are computed.
    pub(crate) async fn backup_state(&self, members: &Members) -> Result<v1::BackupState, Status> {
        let copy = |state: &MetaState| backups::backup_state(state).to_api(Audience::Viewers);
        members.driver.read(copy).await.map_err(shutting_down)
    }
}
