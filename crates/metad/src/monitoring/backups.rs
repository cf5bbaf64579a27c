//! Evaluates the records of the backup daemons for the cluster's status and its samples.

use super::{Observer, locked};
use crate::rpc::members::Members;
use crate::rpc::node::shutting_down;
use api::v1;
use backup::health::{Occupant, State, Warning};
use meta::MetaState;
use tonic::Status;

impl Observer {
    /// Returns the warnings about backups, drills, standbys and tiers.
    pub(super) async fn backup_checks(&self, members: &Members) -> Result<Vec<v1::HealthCheck>, Status> {
        let (backups, space, now_ms) = (self.backups.clone(), self.space(), platform::wall_ms());
        let tiers = members.driver.read(move |state| {
            let mut backups = locked(&backups);
            let list =
                |prefix| state.records(prefix).map(|record| (&*record.key, &*record.value, record.version));
            backups.update(list, now_ms);
            let volumes = state.volumes().keys().map(|volume| Occupant {
                id: volume.0,
                pool: state.placement(*volume).pool,
                bytes: space.of_volume(state, *volume).unwrap_or(0),
            });
            // Measuring all volumes is the only expensive part, and only a maximum needs it.
            let has_maximum = backups.tiers.values().any(|tier| tier.max_bytes.is_some());
            if has_maximum { backups.tier_usage(volumes) } else { Vec::new() }
        });
        let tiers = tiers.await.map_err(shutting_down)?;
        let check = |Warning { code, text, action, since_ms }| v1::HealthCheck {
            health: v1::Health::Warn.into(),
            code: code.into(),
            text,
            since_ms,
            action,
        };
        Ok(locked(&self.backups).warnings(&tiers, now_ms).into_iter().map(check).collect())
    }

    /// Returns the records from which the metrics are computed. Call [`Observer::backup_checks`] first.
    pub(super) async fn backup_records(&self, members: &Members) -> Result<Vec<v1::Record>, Status> {
        let keys = State::keys_for_metrics(&locked(&self.backups));
        let copy = move |state: &MetaState| {
            let found = keys.into_iter().filter_map(|key| Some((state.record(&key)?, key)));
            found
                .map(|(record, key)| v1::Record { key, value: record.value.clone(), version: record.version })
                .collect()
        };
        members.driver.read(copy).await.map_err(shutting_down)
    }
}
