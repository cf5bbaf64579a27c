//! Evaluates the records of the backup daemons for the cluster's status and its samples.

use super::Observer;
use crate::driver::shutting_down;
use crate::rpc::members::Members;
use api::v1;
use cluster::MetaState;
use cluster::features::backups;
use platform::locked;
use schema::backups::health::{Occupant, Warning};
use tonic::Status;

impl Observer {
    /// Returns the warnings about backups, drills, standbys and tiers.
    pub(crate) async fn backup_checks(&self, members: &Members) -> Result<Vec<v1::HealthCheck>, Status> {
        let progress = self.backups.clone();
        let space = self.space();
        let warnings = members.driver.read_with_time(move |state, now_ms| {
            let backups = state.backups();
            let volumes = state.volumes().keys().map(|volume| Occupant {
                id: volume.0,
                pool: state.placement(*volume).pool,
                bytes: space.of_volume(state, *volume).unwrap_or(0),
            });
            // Measuring all volumes is the only expensive part, and only a maximum needs it.
            let has_maximum =
                backups.values::<schema::tiers::TierConfig>().any(|tier| tier.max_bytes.is_some());
            let tiers = if has_maximum { backups.tier_usage(volumes) } else { Vec::new() };
            backups.warnings(&tiers, &mut locked(&progress), now_ms)
        });
        let check = |Warning { code, text, action, since_ms }| v1::HealthCheck {
            since_ms,
            ..v1::HealthCheck::warning(code, text, action)
        };
        Ok(warnings.await?.into_iter().map(check).collect())
    }

    /// Returns the records from which the metrics are computed.
    pub(crate) async fn backup_records(&self, members: &Members) -> Result<Vec<v1::Record>, Status> {
        let copy = move |state: &MetaState| {
            let found = state
                .backups()
                .keys_for_metrics()
                .into_iter()
                .filter_map(|key| Some((backups::record(state, &key)?, key)));
            found
                .map(|(record, key)| v1::Record { key, value: record.value.clone(), version: record.version })
                .collect()
        };
        members.driver.read(copy).await.map_err(shutting_down)
    }
}
