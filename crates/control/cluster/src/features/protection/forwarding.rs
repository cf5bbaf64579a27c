//! The forwarding methods that protection answers. They are all that the core and the lower features know of it.

use super::backups::context::BackupContext;
use super::backups::quota::check_leftovers;
use super::{backups, plans, restore, rewind};
use crate::core::calls::call::{Call, Result};
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::RewindPoint;
use protection_rules::backups::state::BackupTables;
use proto::{BranchId, Generation, VolumeId};
use schema::guests::GuestKey;
use std::collections::BTreeSet;

impl MetaState {
    /// Returns the rows of backups, standbys, tiers and the read cache.
    pub fn backups(&self) -> &BackupTables {
        backups::backups(self)
    }

    /// Notes that a guest has attached the volume, or with `is_attach` false that one has detached.
    pub(crate) fn note_activity(&mut self, volume: VolumeId, is_attach: bool) {
        backups::note_activity(self, volume, is_attach);
    }

    /// Restarts the age of a volume that enters service, so that no rule removes it before its guest has started.
    pub(crate) fn restart_age(&mut self, volume: VolumeId) {
        backups::restart_age(self, volume);
    }

    /// Returns the sealed points of a volume, including those from before a rollback, oldest first.
    pub fn history(
        &self,
        volume: VolumeId,
    ) -> impl DoubleEndedIterator<Item = ((BranchId, Generation), RewindPoint)> + '_ {
        rewind::history(self, volume)
    }

    /// Returns the volume's guest. A schedule runs on all disks of a guest together.
    pub(crate) fn guest_of(&self, volume: VolumeId) -> Option<GuestKey> {
        plans::guest_of(self, volume)
    }

    /// Removes sealed points.
    pub(crate) fn drop_points(&mut self, views: &[(BranchId, Generation)]) {
        rewind::drop_points(self, views);
    }

    /// Returns the volumes that pending restores read. The cluster must not erase them from the trash by itself.
    pub(crate) fn restore_sources(&self) -> BTreeSet<VolumeId> {
        restore::sources_in_use(self)
    }
}

impl Context<'_> {
    /// Refuses to create or enlarge the volume `name` while its project keeps too many backups that never expire.
    pub(crate) fn check_old_backups(&self, call: &Call, name: &str) -> Result<()> {
        check_leftovers(&BackupContext::new(self.core, self.state, Some(call)), name)
    }
}
