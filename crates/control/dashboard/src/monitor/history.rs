//! A metad's record of past samples: I/O for a month, and capacity for a year.
//!
//! Time is divided into slots of a fixed length per [`Range`]. A slot holds the sum of the samples that fell into it,
//! and a query divides by their number. An idle volume is absent from the samples, and therefore costs nothing.

use super::writes::Writes;
use errors::health_codes;
use grpc::v1::{ClusterSample, Drive, IoRates};
use proto::limits::HISTORY_SHORTEN_PERCENT;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;

/// The file in metad's state directory. A change of the format needs another name.
const FILE: &str = "history.v2";
/// The number of volumes whose I/O is recorded. A volume that is always busy takes 50 KiB.
const VOLUMES_MAX: usize = 1000;
/// A gap of more than this many slots interrupts a chart.
const GAP_SLOTS: u32 = 3;
/// The forecast uses this much history, in seconds.
const FORECAST_SECS: u64 = 14 * 86_400;
/// There is no forecast with less history than this, in seconds. In a shorter period, the first copy of the guests'
/// data, or one busy part of the day, would pass for a trend.
const FORECAST_MIN_SECS: u64 = 86_400;
/// The forecast uses at most this many points, because its cost is quadratic.
const FORECAST_POINTS: usize = 100;

/// A period that ends now, and the resolution at which it is recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Range {
    /// Five minutes in steps of 2 seconds.
    Live,
    /// An hour in steps of 10 seconds.
    Hour,
    /// A day in steps of 5 minutes.
    Day,
    /// 31 days in steps of an hour.
    Month,
    /// 366 days in steps of a day. Only capacity is recorded for this long.
    Year,
}

impl Range {
    const ALL: [Range; 5] = [Range::Live, Range::Hour, Range::Day, Range::Month, Range::Year];

    /// Returns the length of a slot in seconds.
    #[must_use]
    pub fn step_secs(self) -> u64 {
        [2, 10, 300, 3600, 86_400][self as usize]
    }

    /// Returns the length of the period in seconds.
    #[must_use]
    pub fn secs(self) -> u64 {
        [300, 3600, 86_400, 31 * 86_400, 366 * 86_400][self as usize]
    }

    fn slot(self, secs: u64) -> u32 {
        u32::try_from(secs / self.step_secs()).unwrap_or(u32::MAX)
    }

    /// Returns the first slot of the period that ends at `secs`.
    fn first_slot(self, secs: u64) -> u32 {
        self.slot(secs.saturating_sub(self.secs())).saturating_add(1)
    }
}

/// The source of I/O.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Subject {
    /// All guests.
    Cluster,
    /// The guests on the node with this name.
    Node(String),
    /// The drive with this id.
    Drive(u64),
    /// The guests of the volume with this name.
    Volume(String),
}

/// The mean I/O during one slot.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct IoPoint {
    /// Reads per second.
    pub read_iops: f32,
    /// Writes per second.
    pub write_iops: f32,
    /// Bytes read per second.
    pub read_bytes_per_second: f32,
    /// Bytes written per second.
    pub write_bytes_per_second: f32,
    /// The mean latency of reads in seconds, if there were any.
    pub read_latency_seconds: Option<f32>,
    /// The mean latency of writes in seconds, if there were any.
    pub write_latency_seconds: Option<f32>,
    /// The mean of the samples' 99th percentiles in seconds, weighted by their reads and writes.
    pub p99_latency_seconds: Option<f32>,
}

/// The mean capacity during one slot, in bytes. `CapacitySummary` describes the fields.
#[derive(Clone, Copy, PartialEq, Debug)]
#[expect(missing_docs, reason = "`CapacitySummary` describes the fields")]
pub struct CapacityPoint {
    pub stored: f64,
    pub usable: f64,
    pub provisioned: f64,
}

/// Points in time order, each with its time in Unix seconds. `None` marks a period without samples.
pub type Points<T> = Vec<(u64, Option<T>)>;

/// The sums of the slots of each range, oldest first.
#[derive(Default, Serialize, Deserialize)]
struct Series<T>([VecDeque<(u32, T)>; Range::ALL.len()]);

impl<T: Default> Series<T> {
    /// Calls `add` on the sum of the slot that contains `secs`, in each of `ranges`.
    fn add(&mut self, ranges: &[Range], secs: u64, add: impl Fn(&mut T)) {
        for range in ranges {
            let slots = &mut self.0[*range as usize];
            let slot = range.slot(secs);
            if slots.back().is_none_or(|(last, _)| *last != slot) {
                // Later slots exist only if the clock was set back.
                slots.truncate(slots.partition_point(|(other, _)| *other < slot));
                slots.drain(..slots.partition_point(|(other, _)| *other < range.first_slot(secs)));
                slots.push_back((slot, T::default()));
            }
            slots.back_mut().into_iter().for_each(|(_, sum)| add(sum));
        }
    }

    fn get(&self, range: Range, slot: u32) -> Option<&T> {
        let slots = &self.0[range as usize];
        slots.binary_search_by_key(&slot, |(slot, _)| *slot).ok().map(|index| &slots[index].1)
    }

    /// Converts each slot of the period that ends at `secs`, and marks the gaps.
    fn points<P>(&self, range: Range, secs: u64, convert: impl Fn(u32, &T) -> P) -> Points<P> {
        let mut points = Vec::new();
        let mut previous = None;
        for (slot, sum) in self.0[range as usize].iter().filter(|(slot, _)| *slot >= range.first_slot(secs)) {
            if let Some(previous) = previous.replace(*slot).filter(|previous| slot - previous > GAP_SLOTS) {
                points.push((u64::from(previous + 1) * range.step_secs(), None));
            }
            points.push((u64::from(*slot) * range.step_secs(), Some(convert(*slot, sum))));
        }
        points
    }

    /// Returns the last hour in which anything was added.
    fn last_hour(&self) -> u32 {
        self.0[Range::Month as usize].back().map_or(0, |(slot, _)| *slot)
    }
}

/// The ranges for which I/O is recorded.
const IO_RANGES: &[Range] = &[Range::Live, Range::Hour, Range::Day, Range::Month];
/// The range that a forecast reads.
const FORECAST_RANGE: Range = Range::Month;

/// The trends from which the forecasts follow, in bytes per day. Each needs a day of history.
#[derive(Clone, Debug, Default)]
pub struct Growth {
    /// The growth of the stored data.
    pub stored: Option<f64>,
    /// The growth of the history memory of each drive, by its id.
    pub history_memory: BTreeMap<u64, f64>,
}

impl Growth {
    /// Sets the days until the drive is short of history memory, if its use is growing.
    pub fn add_forecast(&self, drive: &mut Drive) {
        let Some(memory) = &mut drive.history_memory else { return };
        let left = (memory.limit.saturating_mul(HISTORY_SHORTEN_PERCENT) / 100).saturating_sub(memory.used);
        let rate = self.history_memory.get(&drive.id).filter(|rate| **rate > 0.0);
        memory.days_until_short = rate.map(|rate| left as f64 / rate);
    }
}

/// The history of one cluster.
#[derive(Default, Serialize, Deserialize)]
pub struct History {
    /// The time of the latest sample, in Unix seconds.
    last_secs: u64,
    /// The number of samples in each slot.
    samples: Series<f32>,
    /// Sums in the order of the fields of [`IoPoint`]. Each latency is multiplied by its operations.
    io: BTreeMap<Subject, Series<[f32; 7]>>,
    /// The number of samples, followed by sums in the order of the fields of [`CapacityPoint`].
    capacity: Series<[f64; 4]>,
    /// For each drive, the number of samples and the sum of its history memory in bytes.
    history_memory: BTreeMap<u64, Series<[f64; 2]>>,
    /// In the file, this follows the other fields. Version 0.3.0 ignores it there, and writes a file without it.
    #[serde(skip)]
    writes: Writes,
}

impl History {
    /// Reads the history from metad's state directory. It is empty if the file is missing or damaged.
    #[must_use]
    pub fn load(dir: &Path) -> History {
        let decode = |bytes: Vec<u8>| {
            let (history, rest) = postcard::take_from_bytes(&bytes).map_err(io::Error::other)?;
            Ok(History { writes: postcard::from_bytes(rest).unwrap_or_default(), ..history })
        };
        std::fs::read(dir.join(FILE)).and_then(decode).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, file = FILE, "cannot read the history from state_dir; starting a new one");
            }
            History::default()
        })
    }

    /// Returns a function that writes the present contents to metad's state directory.
    pub fn saver(&self) -> impl FnOnce(&Path) -> io::Result<()> + use<> {
        let bytes = postcard::to_vec(&(self, &self.writes)).map_err(io::Error::other);
        move |dir| os::files::replace(dir, FILE, bytes?)
    }

    /// Returns the writes of each minute.
    #[must_use]
    pub fn writes(&self) -> &Writes {
        &self.writes
    }

    /// Adds a sample.
    pub fn record(&mut self, sample: &ClusterSample) {
        let mut checks = sample.status.iter().flat_map(|status| &status.checks);
        // A wrong clock would make the whole history look outdated. A few seconds do no harm.
        let is_far_off = sample.nodes.iter().any(|node| node.clock_offset_ms.unsigned_abs() > 60_000);
        if is_far_off && checks.any(|check| check.code == health_codes::CLOCK_SKEW) {
            return;
        }
        let secs = sample.time_ms / 1000;
        if Range::Month.slot(secs) != Range::Month.slot(self.last_secs) {
            self.forget_idle(secs);
        }
        self.last_secs = secs;
        self.writes.record(sample);
        self.samples.add(IO_RANGES, secs, |count| *count += 1.0);
        self.add_io(Subject::Cluster, secs, sample.io);
        let nodes = || sample.nodes.iter().filter_map(|sample| Some((sample.node.as_ref()?, sample)));
        for (node, sample) in nodes() {
            self.add_io(Subject::Node(node.name.clone()), secs, sample.io);
        }
        for (drive, sample) in
            sample.drives.iter().filter_map(|sample| Some((sample.drive.as_ref()?, sample)))
        {
            self.add_io(Subject::Drive(drive.id), secs, sample.io);
            if let Some(memory) = &drive.history_memory {
                let add = |[count, sum]: &mut [f64; 2]| {
                    *count += 1.0;
                    *sum += memory.used as f64;
                };
                self.history_memory.entry(drive.id).or_default().add(&[FORECAST_RANGE], secs, add);
            }
        }
        let limit = 1 + sample.nodes.len() + sample.drives.len() + VOLUMES_MAX;
        for volume in &sample.volumes {
            let subject = Subject::Volume(volume.name.clone());
            if self.io.len() < limit || self.io.contains_key(&subject) {
                self.add_io(subject, secs, volume.io);
            }
        }
        // A new leader knows the usage only once the nodes have reported.
        if let Some(capacity) = sample.capacity.as_ref().filter(|capacity| capacity.raw > 0)
            && nodes().all(|(node, sample)| sample.reporting || !node.up)
        {
            let values = [1, capacity.stored, capacity.usable, capacity.provisioned];
            let add = |sums: &mut [f64; 4]| {
                sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value as f64)
            };
            self.capacity.add(&Range::ALL, secs, add);
        }
    }

    fn add_io(&mut self, subject: Subject, secs: u64, rates: Option<IoRates>) {
        let Some(io) = rates.filter(|io| io.iops() > 0.0) else { return };
        #[expect(clippy::cast_possible_truncation, reason = "a chart needs no more than seven digits")]
        let values = [
            io.read_iops,
            io.write_iops,
            io.read_bytes_per_second,
            io.write_bytes_per_second,
            io.read_latency_seconds * io.read_iops,
            io.write_latency_seconds * io.write_iops,
            io.p99_latency_seconds * io.iops(),
        ]
        .map(|value| value as f32);
        let add = |sums: &mut [f32; 7]| sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
        self.io.entry(subject).or_default().add(IO_RANGES, secs, add);
    }

    /// Drops the subjects that have been idle for a month, or for an hour if there is no space for new volumes.
    fn forget_idle(&mut self, secs: u64) {
        let period = if self.io.len() >= VOLUMES_MAX { Range::Hour } else { Range::Month };
        let oldest = Range::Month.slot(secs.saturating_sub(period.secs()));
        self.io.retain(|_, series| series.last_hour() >= oldest);
        let forecast_from = Range::Month.slot(secs.saturating_sub(FORECAST_SECS));
        self.history_memory.retain(|_, series| series.last_hour() >= forecast_from);
    }

    /// Returns the I/O of `subject`. It is zero for a subject that has been idle or is unknown, and empty for
    /// [`Range::Year`].
    #[must_use]
    pub fn io(&self, subject: &Subject, range: Range) -> Points<IoPoint> {
        let series = self.io.get(subject);
        self.samples.points(range, self.last_secs, |slot, count| {
            let sums = series.and_then(|series| series.get(range, slot)).copied().unwrap_or_default();
            let [reads, writes, read_bytes, written_bytes, read_latency, write_latency, p99] = sums;
            let mean = |sum: f32, weight: f32| (weight > 0.0).then(|| sum / weight);
            IoPoint {
                read_iops: reads / count,
                write_iops: writes / count,
                read_bytes_per_second: read_bytes / count,
                write_bytes_per_second: written_bytes / count,
                read_latency_seconds: mean(read_latency, reads),
                write_latency_seconds: mean(write_latency, writes),
                p99_latency_seconds: mean(p99, reads + writes),
            }
        })
    }

    /// Returns the capacity of the cluster.
    #[must_use]
    pub fn capacity(&self, range: Range) -> Points<CapacityPoint> {
        self.capacity.points(range, self.last_secs, |_, [count, stored, usable, provisioned]| CapacityPoint {
            stored: stored / count,
            usable: usable / count,
            provisioned: provisioned / count,
        })
    }

    /// Returns the present trends.
    #[must_use]
    pub fn growth(&self) -> Growth {
        let of_drive = |(id, series): (&u64, &Series<[f64; 2]>)| {
            Some((*id, self.growth_per_day(series, |[count, sum]| sum / count)?))
        };
        Growth {
            stored: self.growth_per_day(&self.capacity, |[count, stored, ..]| stored / count),
            history_memory: self.history_memory.iter().filter_map(of_drive).collect(),
        }
    }

    /// Returns the growth per day of the slots' `mean`, or `None` with less than a day of history.
    ///
    /// It is the median of the slopes between all pairs of points (the Theil-Sen estimator). Unlike a least-squares
    /// fit, it does not mistake yesterday's large import for a trend.
    fn growth_per_day<T: Default>(&self, series: &Series<T>, mean: impl Fn(&T) -> f64) -> Option<f64> {
        let points = series.points(FORECAST_RANGE, self.last_secs, |_, sums| mean(sums));
        let points = points.into_iter().filter_map(|(secs, point)| Some((secs, point?)));
        let points = Vec::from_iter(points.filter(|(secs, _)| secs + FORECAST_SECS > self.last_secs));
        if points.last()?.0 - points.first()?.0 < FORECAST_MIN_SECS {
            return None;
        }
        let points: Vec<_> = points.iter().step_by(points.len().div_ceil(FORECAST_POINTS)).collect();
        let mut slopes = Vec::new();
        for (index, (start, before)) in points.iter().enumerate() {
            slopes.extend(
                points[index + 1..].iter().map(|(end, after)| (after - before) / (end - start) as f64),
            );
        }
        let middle = slopes.len() / 2;
        Some(*slopes.select_nth_unstable_by(middle, f64::total_cmp).1 * 86_400.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use grpc::v1::{CapacitySummary, VolumeSample};

    /// Midnight on some day.
    const START: u64 = 20_000 * 86_400;

    fn sample(secs: u64, stored: u64, volume_iops: f64) -> ClusterSample {
        let io = Some(IoRates { read_iops: volume_iops, read_latency_seconds: 0.5, ..IoRates::default() });
        ClusterSample {
            time_ms: (START + secs) * 1000,
            capacity: Some(CapacitySummary { raw: 1, stored, ..CapacitySummary::default() }),
            volumes: vec![VolumeSample { name: "v".into(), io, ..VolumeSample::default() }],
            ..ClusterSample::default()
        }
    }

    fn iops(history: &History, range: Range) -> Vec<(u64, Option<f32>)> {
        let points = history.io(&Subject::Volume("v".into()), range).into_iter();
        points.map(|(secs, point)| (secs - START, point.map(|point| point.read_iops))).collect()
    }

    #[test]
    fn idle_samples_count_as_zero_and_missing_ones_as_a_gap() {
        let mut history = History::default();
        for (secs, rate) in [(0, 100.0), (2, 0.0), (10, 0.0), (100, 8.0)] {
            history.record(&sample(secs, 0, rate));
        }
        assert_eq!(
            iops(&history, Range::Hour),
            [(0, Some(50.0)), (10, Some(0.0)), (20, None), (100, Some(8.0))]
        );
        assert_eq!(iops(&history, Range::Day), [(0, Some(27.0))]);
        let latency = |index: usize| {
            history.io(&Subject::Volume("v".into()), Range::Hour)[index].1?.read_latency_seconds
        };
        assert_eq!((latency(0), latency(1)), (Some(0.5), None));
    }

    #[test]
    fn each_range_keeps_only_its_period_and_survives_a_restart() {
        let mut history = History::default();
        let dir = tempfile::tempdir().unwrap();
        (0..400 * 24).for_each(|hour| history.record(&sample(hour * 3600, hour, f64::from(hour < 24))));
        assert!(history.io.is_empty(), "the volume has been idle for a month");
        history.saver()(dir.path()).unwrap();
        let history = History::load(dir.path());
        assert_eq!((history.capacity(Range::Year).len(), iops(&history, Range::Month).len()), (366, 744));
        assert_eq!(history.samples.0[Range::Month as usize].len(), 744);

        std::fs::write(dir.path().join(FILE), [0xff; 9]).unwrap();
        assert_eq!(History::load(dir.path()).capacity(Range::Year), []);
    }

    #[test]
    fn points_stay_in_order_when_the_clock_is_set_back() {
        let mut history = History::default();
        [10, 20, 30, 20].into_iter().for_each(|secs| history.record(&sample(secs, 0, 1.0)));
        assert_eq!(iops(&history, Range::Hour), [(10, Some(1.0)), (20, Some(1.0))]);
    }

    #[test]
    fn the_forecast_needs_a_day_and_ignores_a_single_import() {
        let mut history = History::default();
        (0..24).for_each(|hour| history.record(&sample(hour * 3600, hour * 10, 0.0)));
        assert_eq!(history.growth().stored, None);
        history.record(&sample(24 * 3600, 240, 0.0));
        assert_eq!(history.growth().stored.map(f64::round), Some(240.0));

        let import = |hour| if hour > 13 * 24 { 1_000_000 } else { 0 };
        (25..14 * 24).for_each(|hour| history.record(&sample(hour * 3600, hour * 10 + import(hour), 0.0)));
        assert_eq!(history.growth().stored.map(f64::round), Some(240.0));
    }

    #[test]
    fn the_first_hours_of_filling_a_cluster_are_never_a_trend() {
        let mut history = History::default();
        for minute in (0..48 * 60).step_by(5) {
            let stored = minute.min(4 * 60) << 30;
            history.record(&sample(minute * 60, stored, 0.0));
            let growth = history.growth().stored;
            assert!(growth.is_none_or(|growth| growth == 0.0), "{growth:?} in minute {minute}");
        }
    }

    #[test]
    fn each_drive_has_a_forecast_for_its_history_memory() {
        let drive = |id, used| Drive {
            id,
            history_memory: Some(grpc::v1::HistoryMemory { used, limit: 1000, ..Default::default() }),
            ..Drive::default()
        };
        let mut history = History::default();
        for hour in 0..=48 {
            let drives = [drive(1, hour * 10), drive(2, 500)];
            let drives =
                drives.map(|drive| grpc::v1::DriveSample { drive: Some(drive), ..Default::default() });
            history.record(&ClusterSample { drives: drives.into(), ..sample(hour * 3600, 0, 0.0) });
        }
        let days = |mut drive: Drive| {
            history.growth().add_forecast(&mut drive);
            drive.history_memory?.days_until_short.map(f64::round)
        };
        assert_eq!([drive(1, 320), drive(1, 900), drive(2, 500)].map(days), [Some(2.0), Some(0.0), None]);
    }
}
