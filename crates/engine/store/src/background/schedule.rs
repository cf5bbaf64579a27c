//! The levels of one replica that the garbage collector has yet to examine.
//!
//! A *generation* is a volume's writes between two snapshots, and a *level* is what one generation has in one
//! 64 KiB extent. A write schedules a single level. The deletion of a snapshot schedules whole generations.
//! The schedule is only in memory, so a mount schedules everything again.

use crate::table::{ExtentIndex, LevelSet};
use proto::{Generation, Generations};

/// A set of levels, which are taken in *laps* from the newest generation to the oldest.
///
/// In that order, the garbage above a layer is freed before the layer is merged upwards, and no block is
/// copied twice.
#[derive(Default)]
pub struct GcSchedule {
    /// The generations of which all levels are scheduled. A lap lists their levels only when it reaches them.
    generations: Generations,
    levels: LevelSet,
    /// The level that this lap took last.
    cursor: Option<(Generation, u32)>,
    /// True if the replica is in the collector's queue.
    pub queued: bool,
}

impl GcSchedule {
    pub fn is_empty(&self) -> bool {
        self.generations.is_empty() && self.levels.is_empty()
    }

    pub fn insert(&mut self, generation: Generation, extent: u32) {
        self.levels.insert(generation, extent);
    }

    pub fn insert_generation(&mut self, generation: Generation) {
        self.generations.insert(generation);
    }

    /// Removes and returns the next generation and logical extent. Returns `None` once at the end of each
    /// lap.
    pub fn take(&mut self, index: &ExtentIndex) -> Option<(Generation, u32)> {
        let (generation, extent) = self.cursor.unwrap_or((Generation(u32::MAX), u32::MAX));
        self.cursor = self.levels.before(generation, extent);

        // A scheduled generation that is not older than the next single level has its turn first, so its
        // levels are listed now.
        while let Some(whole) = self.generations.before(generation)
            && self.cursor.is_none_or(|(next, _)| next <= whole)
        {
            self.generations.remove(whole);
            self.levels.insert_from(index.levels(), whole);
            self.cursor = self.levels.before(generation, extent);
        }

        let (generation, extent) = self.cursor?;
        self.levels.remove(generation, extent);
        Some((generation, extent))
    }
}
