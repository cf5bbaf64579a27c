//! Compressed volumes, and the settings that make each drive pack its layers at other times.

use crate::cluster::net::HostIndex;
use crate::counts::Operator;
use crate::world::{Phase, World};
use proto::control::WatchUpdate;
use schema::properties::Property;

impl World {
    /// Decides whether the new, unencrypted volume `name` is compressed.
    pub fn draw_compression(&mut self, name: &str) -> bool {
        let hash = proto::checksum::xxh3(!self.scenario.seed, name.as_bytes());
        let is_compressed = hash % 1000 < self.scenario.compression;
        if is_compressed && self.compressed.insert(name.into()) {
            self.counts.operator(Operator::Compressed);
        }
        is_compressed
    }

    /// Turns the compression of a random volume on if it is off, and off if it is on.
    pub fn change_compression(&mut self) {
        if self.phase != Phase::Faults {
            return;
        }
        let volume = self.random_volume();
        let name = self.volumes[volume].name.clone();
        let Some(branch) = self.branch_of(volume).filter(|_| self.key_named(&name).is_none()) else { return };
        let was_on = self.metad.state.label(branch).compression;
        self.set_compression(name, !was_on);
    }

    pub fn set_compression(&mut self, name: String, is_on: bool) {
        self.counts.operator(if is_on { Operator::CompressionOn } else { Operator::CompressionOff });
        if is_on {
            self.compressed.insert(name.clone());
        }
        self.set_property(name, Property::Compression, if is_on { "on" } else { "off" });
    }

    /// Applies the host's [factor](crate::scenario::Scenario::packing_factor) to an update of its settings.
    pub fn vary_packing(&self, host: HostIndex, update: &mut WatchUpdate) {
        let factor = self.scenario.packing_factor(host);
        match update {
            WatchUpdate::StoreSettings { settle_time, .. } => settle_time.0 *= factor,
            WatchUpdate::HistoryLimit { bytes: Some(bytes), .. } => *bytes *= factor,
            _ => {}
        }
    }
}
