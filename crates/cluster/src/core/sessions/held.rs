//! Looks up the hold that keeps guests away from a volume. `holds.rs` lists the commands that a hold restricts.

use crate::features::backups::records::Hold;
use crate::state::MetaState;
use proto::VolumeId;
use schema::refusal::{AdminRefusal, RecordRefusal};

impl MetaState {
    /// Returns the volume's hold, if it has one.
    pub fn hold(&self, volume: VolumeId) -> Option<&Hold> {
        self.records.holds.get(&volume)
    }

    /// Refuses a volume that is held.
    pub fn check_not_held(&self, volume: VolumeId) -> Result<(), AdminRefusal> {
        let Some(Hold { reason, .. }) = self.hold(volume) else { return Ok(()) };
        let name = self.any_volume(volume).map_or_else(|| volume.to_string(), |row| row.name.clone());
        Err(RecordRefusal::Held { name, reason: reason.clone() }.into())
    }
}
