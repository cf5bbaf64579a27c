//! Keeps the nodes' tables of volume limits up to date. A limit caps the I/O of a volume, and the nodes enforce it.
//!
//! The leader sends the table over each node's *watch stream*, the connection on which it pushes updates (`watch.rs`).
//! A node receives the whole table when it opens that stream, and afterwards only the differences. Volumes without
//! limits are not listed.

use crate::state::MetaState;
use proto::VolumeId;
use proto::control::WatchUpdate;
use proto::qos::{Limits, LimitsUpdate};
use std::collections::BTreeMap;

/// The limits as last sent.
#[derive(Debug, Default)]
pub(super) struct SentLimits {
    table: BTreeMap<VolumeId, Limits>,
}

impl SentLimits {
    /// Reads the current limits, and returns the update for the nodes that have the previous ones.
    pub(super) fn refresh(&mut self, state: &MetaState) -> Option<WatchUpdate> {
        let all = state.volumes().keys().map(|&id| (id, state.limits(id)));
        let table = all.filter(|(_, limits)| limits.is_limited()).collect();
        let old = std::mem::replace(&mut self.table, table);
        let new = &self.table;

        // The default, which is unlimited, tells a node to drop its entry.
        let lifted = old.keys().filter(|id| !new.contains_key(id)).map(|&id| (id, Limits::default()));
        let changed = new.iter().filter(|&(id, limits)| old.get(id) != Some(limits));
        let volumes: Vec<_> = lifted.chain(changed.map(|(&id, &limits)| (id, limits))).collect();
        (!volumes.is_empty()).then_some(WatchUpdate::Limits(LimitsUpdate { complete: false, volumes }))
    }

    /// Returns the update for a node that may have missed earlier ones.
    pub(crate) fn complete(&self) -> WatchUpdate {
        let volumes = self.table.iter().map(|(&id, &limits)| (id, limits)).collect();
        WatchUpdate::Limits(LimitsUpdate { complete: true, volumes })
    }
}
