//! Keeps the nodes' tables of volume limits up to date.
//!
//! A node receives the whole table when it opens its watch stream, and afterwards only the differences. Volumes
//! without limits are not listed.

use meta::MetaState;
use proto::VolumeId;
use proto::compat::FeatureLevel;
use proto::control::WatchUpdate;
use proto::qos::{Limits, LimitsUpdate};
use std::collections::BTreeMap;

/// The limits as last sent.
#[derive(Debug, Default)]
pub(super) struct SentLimits {
    /// `None` while the cluster's feature level has no limits.
    table: Option<BTreeMap<VolumeId, Limits>>,
}

impl SentLimits {
    /// Reads the current limits, and returns the update for the nodes that have the previous ones.
    pub(super) fn refresh(&mut self, state: &MetaState) -> Option<WatchUpdate> {
        let table = (state.level() >= FeatureLevel::PROVISIONING).then(|| {
            let all = state.volumes().keys().map(|&id| (id, state.limits(id)));
            all.filter(|(_, limits)| limits.is_limited()).collect()
        });
        let Some(old) = std::mem::replace(&mut self.table, table) else { return self.complete() };
        let new = self.table.as_ref()?;
        let lifted = old.keys().filter(|id| !new.contains_key(id)).map(|&id| (id, Limits::default()));
        let changed = new.iter().filter(|&(id, limits)| old.get(id) != Some(limits));
        let volumes: Vec<_> = lifted.chain(changed.map(|(&id, &limits)| (id, limits))).collect();
        (!volumes.is_empty()).then_some(WatchUpdate::Limits(LimitsUpdate { complete: false, volumes }))
    }

    /// Returns the update for a node that may have missed earlier ones.
    pub(super) fn complete(&self) -> Option<WatchUpdate> {
        let volumes = self.table.as_ref()?.iter().map(|(&id, &limits)| (id, limits)).collect();
        Some(WatchUpdate::Limits(LimitsUpdate { complete: true, volumes }))
    }
}
