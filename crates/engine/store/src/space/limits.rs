//! The limits on the memory for scattered and compressed data. Writes wait for the cleaner at these limits,
//! and the packer stops before them.
//!
//! A *layer* is one generation's data in one 64 KiB extent. It is cheapest in a *plain home*, a whole extent
//! of the drive. Everything else takes more memory, and longer records in the *table log* that stores the
//! metadata:
//!
//! - *Shadows* and *overlays* are blocks that were written outside a plain or a *packed* (compressed) home.
//!   The *map limit* bounds them. The cleaner can remove them without losing space.
//! - *Sparse* layers have no home, and mostly hold the scattered history of snapshots. The *history limit*
//!   bounds them. The cleaner can remove them only by giving them whole extents.
//!
//! The log must be able to store all of these and the packed layers, so they share its *room*:
//!
//! | Records | Portion of the room |
//! | --- | --- |
//! | Packed layers | New ones only while they and the sparse layers take less than 5/8 |
//! | Sparse layers | 7/8, less the packed layers |
//! | Shadows and overlays | The rest, and at least 1/8 |

use crate::state::Disk;
use proto::limits::{BLOCK, HISTORY_BYTES_DEFAULT, MAP_BYTES_DEFAULT};

/// Work that takes space but can wait fills a drive only up to this percentage. The rest is left to guests
/// and rebuilds.
const AMPLE_PERCENT: u64 = 70;

/// The configured memory of one store, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Memory {
    /// For the map and for the cache of checksums.
    pub map: u64,
    /// For the cache of checksums, if that is more than it gets of `map`.
    pub checksums: u64,
    pub history: u64,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory { map: MAP_BYTES_DEFAULT, checksums: 0, history: HISTORY_BYTES_DEFAULT }
    }
}

/// The sizes at which writes wait for the cleaner, in bytes.
pub(crate) struct Limits {
    memory: Memory,
    pub map: u64,
    pub history: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { memory: Memory::default(), map: u64::MAX, history: u64::MAX }
    }
}

impl Disk {
    pub(crate) fn set_memory(&mut self, memory: Memory) {
        self.limits.memory = memory;
        self.rows
            .set_capacity(usize::try_from(self.checksum_cache_limit() / BLOCK as u64).unwrap_or(usize::MAX));
        self.update_limits();
    }

    /// Returns the bytes that the cache of checksums may take.
    pub(crate) fn checksum_cache_limit(&self) -> u64 {
        // An eighth of the map's memory caches checksums, and another is left for the list of holes.
        self.limits.memory.checksums.max(self.limits.memory.map / 8)
    }

    /// Adapts the limits to the room in the log. Each checkpoint calls this, and the log has slack for one
    /// round.
    pub(crate) fn update_limits(&mut self) {
        let room = self.layout.map_bytes_max();
        let rest = room.saturating_sub(self.layer_bytes()).max(room / 8);

        // A lowered limit follows the memory downwards, or writes would wait until all of the excess is
        // cleaned.
        let map = self.limits.map.min(self.table.map_bytes() * 16 / 15);
        let history = self.limits.history.min(self.table.sparse_bytes() * 16 / 15);
        self.limits.map = (self.limits.memory.map / 4 * 3).max(map).min(rest);
        self.limits.history = self.limits.memory.history.max(history).min(self.room_for_history());
    }

    /// Returns the memory of the sparse and the packed layers, which settling does not reduce.
    fn layer_bytes(&self) -> u64 {
        self.table.sparse_bytes() + self.table.packed_bytes()
    }

    fn room_for_history(&self) -> u64 {
        (self.layout.map_bytes_max() / 8 * 7).saturating_sub(self.table.packed_bytes())
    }

    /// Returns the memory that sparse layers should stay below, in bytes.
    pub(crate) fn history_limit(&self) -> u64 {
        self.limits.memory.history.min(self.room_for_history())
    }

    /// Returns false if the table log may not be able to store further sparse layers.
    pub(crate) fn can_log_more(&self) -> bool {
        self.table.sparse_bytes() <= self.room_for_history()
    }

    /// Returns true if sparse layers must get homes even from the space that guests cannot have.
    pub(crate) fn is_log_nearly_full(&self) -> bool {
        self.table.sparse_bytes() > self.room_for_history() / 16 * 15
    }

    /// Returns true if a number, and so a place for its checksums, is free for another packed home.
    pub(crate) fn has_packed_number(&self) -> bool {
        self.table.packed_numbers() < self.layout.packed_homes()
    }

    /// Returns true if a further layer may be packed. Some numbers are left for the layers that are packed
    /// again.
    pub(crate) fn can_pack_more(&self) -> bool {
        self.table.census().packed_layers < u64::from(self.layout.packed_homes()) * 15 / 16
            && self.layer_bytes() < self.layout.map_bytes_max() / 8 * 5
    }

    /// Returns true if a packed layer may be packed again, which lengthens its record if the free space is
    /// fragmented.
    pub(crate) fn can_pack_again(&self) -> bool {
        self.table.packed_bytes() < self.layout.map_bytes_max() / 8 * 7
    }

    fn has_ample_space(&self) -> bool {
        let usable = u64::from(self.layout.usable_extents());
        self.free_extents() * 100 > usable * (100 - AMPLE_PERCENT) && !self.is_short_of_space
    }

    /// Returns true if a packed layer may get a plain home now.
    pub(crate) fn has_room_to_unpack(&self) -> bool {
        self.has_ample_space() && self.space.has_whole()
    }

    /// Returns the memory of the sparse layers above which they get homes even if that wastes space, in
    /// bytes.
    pub(crate) fn padding_threshold(&self) -> u64 {
        // Getting below a limit that was lowered could fill the drive. It is enough that the memory stops
        // growing.
        if self.limits.history > self.history_limit() && !self.has_ample_space() {
            return self.limits.history / 32 * 31;
        }
        self.history_limit() / 8 * 7
    }
}
