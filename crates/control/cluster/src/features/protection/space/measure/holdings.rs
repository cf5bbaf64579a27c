//! Remembers what the measured volumes hold, so that the cost of a plan can follow their real histories and snapshots.

use super::SpaceMeasurements;
use crate::features::protection::rewind;
use crate::registry::Context;
use crate::state::MetaState;
use proto::{BranchId, Generation, Span, Time, VolumeId};
use schema::v1;

/// A measurement describes its volume for this long.
const VALID_FOR: Span = Span::secs(600);

/// The space of one copy of a volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holdings {
    measured_at: Time,
    /// The bytes of its present contents.
    pub data: u64,
    /// The part that only rewind points hold.
    pub history: Held,
    /// The part that only snapshots hold, apart from rewind points.
    pub snapshots: Held,
}

/// Data that has been overwritten or discarded during a period that ends with the measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Held {
    pub bytes: u64,
    /// The age of the oldest point or snapshot, or 0 if there is none.
    pub period_ms: u64,
}

impl SpaceMeasurements {
    /// Stores the result of a finished measurement, unless it is incomplete.
    pub(super) fn remember(&mut self, cx: &Context, volume: VolumeId, space: &v1::VolumeSpace) {
        let state = cx.state;
        let now = cx.core.now;
        self.holdings.retain(|_, holdings| now.since(holdings.measured_at) < VALID_FOR);
        if space.chunks_missing > 0 {
            return;
        }
        let held = |bytes, oldest_ms: Option<u64>| Held {
            bytes,
            period_ms: oldest_ms.map_or(0, |oldest_ms| cx.core.stamp_ms().saturating_sub(oldest_ms)),
        };
        let oldest_point = rewind::history(state, volume).next().map(|(_, point)| point.first_ms);
        let (bytes, oldest_snapshot) = recent_snapshots(state, space);
        let holdings = Holdings {
            measured_at: now,
            data: space.referenced,
            history: held(space.history, oldest_point),
            snapshots: held(bytes, oldest_snapshot),
        };
        self.holdings.insert(volume, holdings);
    }

    pub(in crate::features::protection::space) fn holdings(
        &self,
        volume: VolumeId,
        now: Time,
    ) -> Option<Holdings> {
        self.holdings.get(&volume).copied().filter(|holdings| now.since(holdings.measured_at) < VALID_FOR)
    }
}

/// Returns the bytes that the snapshots hold, and the date of the oldest. Manual snapshots that are older than those of
/// a plan are left out, because a forgotten one says little about the present rate of change.
fn recent_snapshots(state: &MetaState, space: &v1::VolumeSpace) -> (u64, Option<u64>) {
    let named = space.snapshots.iter().filter(|snapshot| !snapshot.name.is_empty());
    let all = Vec::from_iter(named.filter_map(|snapshot| {
        Some((
            state.snapshots().get(&(BranchId(snapshot.branch), Generation(snapshot.generation)))?,
            snapshot,
        ))
    }));
    let first = all.iter().position(|(row, _)| row.policy.is_some()).unwrap_or(0);
    let (older, recent) = all.split_at(first);
    let deletable =
        older.iter().filter(|(_, snapshot)| snapshot.clones.is_empty() && !snapshot.rollback_base);
    let bytes = space.snapshots_total.saturating_sub(deletable.map(|(_, snapshot)| snapshot.exclusive).sum());
    (bytes, recent.first().map(|(row, _)| row.created_ms))
}
