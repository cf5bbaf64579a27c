//! Measures what one drive would gain if a volume, or only its rewind history, were erased.

use super::{Measurement, SpaceMeasurements, bytes};
use crate::state::MetaState;
use proto::{DriveId, RequestId, Time, VolumeId};

/// The most volumes that are measured at once on one drive. A node drops requests if too many are queued.
const CONCURRENT_MAX: usize = 32;

/// The space of one volume on one drive, in bytes. Replicas that could not be counted add nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gain {
    pub volume: VolumeId,
    /// The space that erasing the volume frees.
    pub stored: u64,
    /// The space that dropping its rewind points frees.
    pub history: u64,
    /// The space that the volume has taken since its oldest point. It includes `history`.
    pub growth: u64,
    /// If false, the figures cover only the chunks that have been counted so far.
    pub is_final: bool,
}

/// The history memory that dropping a volume's rewind points frees on one drive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryGain {
    pub bytes: u64,
    /// If false, `bytes` covers only the chunks that have been counted so far.
    pub is_final: bool,
}

/// Names the measurement of a drive's memory. A volume's ID never has all of these bits.
fn memory_request(drive: DriveId) -> RequestId {
    RequestId((u128::from(drive.0) << 64) | u128::from(u64::MAX >> 1))
}

impl SpaceMeasurements {
    /// Starts or continues to measure these volumes on a drive, and returns the figures so far in the same order.
    ///
    /// The points from the uptime `spared_from_ms` on count as staying. The figures are kept for as long as they are
    /// polled, or until [`forget_gains`](Self::forget_gains).
    pub(crate) fn gains(
        &mut self,
        state: &MetaState,
        now: Time,
        drive: DriveId,
        volumes: impl Iterator<Item = VolumeId>,
        spared_from_ms: Option<u64>,
    ) -> Vec<Gain> {
        let mut running = self.all.values().filter(|m| m.only == Some(drive) && !m.is_done()).count();
        let mut gains = Vec::new();
        for volume in volumes {
            let request = RequestId(
                (u128::from(drive.0) << 64)
                    | (u128::from(volume.0) << 1)
                    | u128::from(spared_from_ms.is_some()),
            );
            if running < CONCURRENT_MAX && !self.all.contains_key(&request) {
                let mut measurement = Measurement::on_drive(state, request, volume, drive, now);
                if let Some(from_ms) = spared_from_ms {
                    measurement.add_spared_points(state, from_ms);
                }
                measurement.add_baseline(state);
                self.all.insert(request, measurement);
                running += 1;
            }
            let mut gain = Gain { volume, stored: 0, history: 0, growth: 0, is_final: false };
            if let Some(measurement) = self.all.get_mut(&request) {
                measurement.polled_at = now;
                gain = measurement.gain();
            }
            gains.push(gain);
        }
        gains
    }

    /// Starts or continues to measure the memory of a volume's points before the uptime `spared_from_ms`. Each drive has
    /// one such measurement, so a change of the volume needs [`forget_memory_gain`](Self::forget_memory_gain) first.
    pub(crate) fn memory_gain(
        &mut self,
        state: &MetaState,
        now: Time,
        drive: DriveId,
        volume: VolumeId,
        spared_from_ms: u64,
    ) -> MemoryGain {
        let request = memory_request(drive);
        let measurement = self.all.entry(request).or_insert_with(|| {
            let mut measurement = Measurement::on_drive(state, request, volume, drive, now);
            measurement.add_spared_points(state, spared_from_ms);
            measurement
        });
        measurement.polled_at = now;
        let bytes = measurement.branches.iter().map(|usage| usage.savings.memory).sum();
        MemoryGain { bytes, is_final: measurement.is_done() }
    }

    pub(crate) fn forget_memory_gain(&mut self, drive: DriveId) {
        self.all.remove(&memory_request(drive));
    }

    /// Discards the figures of a drive, because they are outdated.
    pub(crate) fn forget_gains(&mut self, drive: DriveId) {
        self.all.retain(|_, measurement| measurement.only != Some(drive));
    }
}

impl Measurement {
    fn on_drive(
        state: &MetaState,
        request: RequestId,
        volume: VolumeId,
        drive: DriveId,
        now: Time,
    ) -> Measurement {
        Measurement { only: Some(drive), has_client: false, ..Measurement::new(state, request, volume, now) }
    }

    /// Adds the points from the uptime `from_ms` on to the views that are counted.
    fn add_spared_points(&mut self, state: &MetaState, from_ms: u64) {
        for usage in &mut self.branches {
            let spared =
                state.points_of(usage.branch).rev().take_while(|(_, point)| point.uptime_ms >= from_ms);
            spared.for_each(|((_, generation), _)| usage.kept.insert(generation));
        }
    }

    /// Adds the baseline to the views that are counted.
    fn add_baseline(&mut self, state: &MetaState) {
        for usage in &mut self.branches {
            if usage.named
                && let Some(((_, oldest), _)) = state.points_of(usage.branch).next()
                && !usage.kept.contains(oldest)
            {
                usage.kept.insert(oldest);
                self.baseline = Some(oldest);
            }
        }
    }

    fn gain(&self) -> Gain {
        let stored = self.branches.iter().map(|usage| usage.taken).sum();
        let mut history: u64 = self.branches.iter().map(|usage| usage.unseen).sum();
        let mut new_data = 0;
        if let Some(baseline) = self.baseline
            && let Some(usage) = self.branches.iter().find(|usage| usage.named)
        {
            let baseline = usage.views.view(baseline);
            history += baseline.exclusive;
            new_data = usage.views.head.referenced.saturating_sub(baseline.referenced);
        }
        Gain {
            volume: self.volume,
            stored: bytes(stored),
            history: bytes(history),
            growth: bytes(history + new_data),
            is_final: self.is_done(),
        }
    }
}
