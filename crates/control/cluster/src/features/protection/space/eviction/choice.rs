//! Chooses what gives way on a drive, from the space that each candidate would free there.

use crate::features::protection::rewind;
use crate::features::protection::rewind::commands::POINTS_PER_COMMAND;
use crate::features::protection::space::measure::gain::Gain;
use crate::state::MetaState;
use proto::limits::REQUEST_ADVERTISED;
use proto::{BranchId, Generation, VolumeId};

/// On a small drive, this fraction of the capacity is useful even if it is less than a guest's largest request.
const USEFUL_DIVISOR: u64 = 32;
/// A history below this fraction of the useful amount never gives way, not even together with others.
const NEGLIGIBLE_DIVISOR: u64 = 32;
/// The first cut takes this fraction of a history's points.
const FIRST_CUT_DIVISOR: usize = 32;

/// The space that a drive must gain, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Need {
    /// The usage above the threshold.
    pub excess: u64,
    /// The least amount that is worth a loss. Less may not even hold one request of a guest.
    useful: u64,
    /// The smallest history that gives way.
    history_min: u64,
}

impl Need {
    /// Returns the need of a drive whose usage must fall below `percent`.
    pub fn new(capacity: u64, used: u64, percent: u64) -> Need {
        let useful = (capacity / USEFUL_DIVISOR).clamp(1, REQUEST_ADVERTISED.into());
        Need {
            excess: used.saturating_sub(capacity.saturating_mul(percent) / 100),
            useful,
            history_min: useful,
        }
    }

    /// Lets the histories give way that are useful only together.
    pub fn with_small_histories(self) -> Need {
        Need { history_min: self.useful.div_ceil(NEGLIGIBLE_DIVISOR), ..self }
    }

    /// Returns whether erasing all of these would leave useful room below the threshold.
    pub fn is_met_by(self, histories: &[Gain], trash: &[Gain]) -> bool {
        // The figure of a volume in the trash includes its history.
        let others = self
            .useful_histories(histories)
            .filter(|gain| trash.iter().all(|trashed| trashed.volume != gain.volume));
        let total: u64 = others.map(|gain| gain.history).chain(trash.iter().map(|gain| gain.stored)).sum();
        total >= self.excess + self.useful
    }

    /// Returns whether erasing all of these would free a useful amount, even if more is needed.
    pub fn is_helped_by(self, histories: &[Gain], trash: &[Gain]) -> bool {
        Need { excess: 0, ..self }.is_met_by(histories, trash)
    }

    fn useful_histories(self, histories: &[Gain]) -> impl Iterator<Item = &Gain> {
        histories.iter().filter(move |gain| gain.history >= self.history_min)
    }

    /// Returns the volume whose history goes next: the one that has grown most, and so has caused the shortage. A cut
    /// hides part of that growth, so the volume that was `shortened` last keeps its turn.
    pub fn next_history(self, histories: &[Gain], shortened: Option<VolumeId>) -> Option<VolumeId> {
        let next =
            self.useful_histories(histories).max_by_key(|gain| (Some(gain.volume) == shortened, gain.growth));
        next.map(|gain| gain.volume)
    }

    /// Returns the volume that goes next from `trash`, which is ordered by age. Returns `None` while that depends on an
    /// unfinished measurement.
    pub fn next_trashed(self, trash: &[Gain]) -> Option<VolumeId> {
        match trash.iter().find(|gain| gain.stored >= self.useful || !gain.is_final) {
            Some(gain) => (gain.stored >= self.useful).then_some(gain.volume),
            // The trash counts as free space, so many small volumes must give way too.
            None => trash.iter().rev().max_by_key(|gain| gain.stored).map(|gain| gain.volume),
        }
    }
}

/// Returns the oldest points of a volume, but none from the uptime `spared_from_ms` on. Their share doubles with each of
/// the earlier `cuts`, because a write may be waiting, and only the space of the whole history is known.
pub(super) fn oldest_points(
    state: &MetaState,
    volume: VolumeId,
    cuts: u32,
    spared_from_ms: u64,
) -> Vec<(BranchId, Generation)> {
    let old =
        rewind::droppable_history(state, volume).take_while(|(_, point)| point.uptime_ms < spared_from_ms);
    let mut points = Vec::from_iter(old.map(|(view, _)| view));
    let divisor = FIRST_CUT_DIVISOR >> cuts.min(FIRST_CUT_DIVISOR.ilog2());
    points.truncate(points.len().div_ceil(divisor).min(POINTS_PER_COMMAND));
    points
}
