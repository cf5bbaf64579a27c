//! How much was written to each volume in each minute. A guest's timeline shows it, because an accident such as a mass
//! deletion or ransomware often stands out there.

use grpc::v1::ClusterSample;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The number of minutes that are kept, which is the length of the longest rewind history. A volume that is always busy
/// takes 23 KiB.
pub const MINUTES: u32 = 48 * 60;
/// The number of volumes whose writes are recorded.
const VOLUMES_MAX: usize = 1000;

/// Sums by the number of their minute since the Unix epoch, oldest first. A minute without a value is omitted.
#[derive(Default, Serialize, Deserialize)]
struct Sums(VecDeque<(u32, f32)>);

impl Sums {
    fn add(&mut self, minute: u32, value: f32) {
        match self.0.back_mut() {
            Some((last, sum)) if *last == minute => *sum += value,
            _ => self.0.push_back((minute, value)),
        }
    }

    fn get(&self, minute: u32) -> f32 {
        self.0.binary_search_by_key(&minute, |(minute, _)| *minute).map_or(0.0, |index| self.0[index].1)
    }

    /// Drops the minutes that are too old when `minute` begins. Later ones exist only if the clock was set back.
    fn prepare_for(&mut self, minute: u32) {
        self.0.retain(|(other, _)| (minute.saturating_sub(MINUTES - 1)..minute).contains(other));
    }
}

/// The writes of the volumes.
#[derive(Default, Serialize, Deserialize)]
pub struct Writes {
    /// The number of samples in each minute.
    samples: Sums,
    /// The sums of the samples' bytes per second, by the name of the volume.
    volumes: BTreeMap<String, Sums>,
}

impl Writes {
    /// Adds a sample.
    pub fn record(&mut self, sample: &ClusterSample) {
        let minute = u32::try_from(sample.time_ms / 60_000).unwrap_or(u32::MAX);
        if self.samples.0.back().is_none_or(|(last, _)| *last != minute) {
            self.samples.prepare_for(minute);
            self.volumes.values_mut().for_each(|sums| sums.prepare_for(minute));
            self.volumes.retain(|_, sums| !sums.0.is_empty());
        }

        self.samples.add(minute, 1.0);
        for volume in &sample.volumes {
            #[expect(clippy::cast_possible_truncation, reason = "a chart needs no more than seven digits")]
            let rate = volume.io.unwrap_or_default().write_bytes_per_second as f32;
            if rate > 0.0 && (self.volumes.len() < VOLUMES_MAX || self.volumes.contains_key(&volume.name)) {
                self.volumes.entry(volume.name.clone()).or_default().add(minute, rate);
            }
        }
    }

    /// Returns the start of each minute in Unix seconds, with the mean bytes per second that were written to the volume.
    /// `None` marks the beginning of a period without samples.
    #[must_use]
    pub fn of(&self, volume: &str) -> Vec<(u64, Option<f32>)> {
        let sums = self.volumes.get(volume);
        let mut points = Vec::new();
        let mut expected = None;
        for &(minute, samples) in &self.samples.0 {
            if let Some(missing) = expected.replace(minute + 1).filter(|next| *next != minute) {
                points.push((u64::from(missing) * 60, None));
            }
            points.push((u64::from(minute) * 60, Some(sums.map_or(0.0, |sums| sums.get(minute)) / samples)));
        }
        points
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use grpc::v1::{IoRates, VolumeSample};

    fn record(writes: &mut Writes, secs: u64, write_bytes_per_second: f64) {
        let io = Some(IoRates { write_bytes_per_second, ..IoRates::default() });
        let volumes = vec![VolumeSample { name: "db".into(), io, ..VolumeSample::default() }];
        writes.record(&ClusterSample { time_ms: secs * 1000, volumes, ..ClusterSample::default() });
    }

    #[test]
    fn an_idle_minute_differs_from_one_without_samples() {
        let mut writes = Writes::default();
        for (secs, rate) in [(0, 100.0), (30, 0.0), (60, 0.0), (300, 8.0)] {
            record(&mut writes, secs, rate);
        }
        assert_eq!(writes.of("db"), [(0, Some(50.0)), (60, Some(0.0)), (120, None), (300, Some(8.0))]);
    }

    #[test]
    fn old_minutes_and_those_of_a_clock_that_was_ahead_are_dropped() {
        let mut writes = Writes::default();
        record(&mut writes, 600, 1.0);
        record(&mut writes, 60, 2.0);
        assert_eq!(writes.of("db"), [(60, Some(2.0))]);

        record(&mut writes, 60 + u64::from(MINUTES) * 60, 0.0);
        assert!(writes.volumes.is_empty() && writes.of("db").len() == 1);
    }
}
