//! Turns the shard's ever-growing counters into the totals of the last report interval and the last minute.

use event_loop::counters::IoCounters;
use event_loop::status::Status;
use grpc::v1::{DriveActivity, IoTotals, VolumeActivity};
use proto::{Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// A window keeps this many copies, which are this far apart. The oldest is then 45 to 60 seconds old.
const MARKS: usize = 4;
const MARK_INTERVAL: Span = Span::secs(15);

/// Earlier copies of the counters of one volume or drive.
struct Window {
    /// When the counters started at zero.
    created: Time,
    /// The counters at the previous report.
    reported: IoCounters,
    /// Oldest first, and never empty.
    marks: VecDeque<(Time, IoCounters)>,
}

impl Window {
    /// Returns `known` if it belongs to the counters that started at `created`, and otherwise a new window.
    fn resume(known: Option<Window>, created: Time) -> Window {
        let zero = IoCounters::default();
        let new = || Window { created, reported: zero, marks: [(created, zero)].into() };
        known.filter(|window| window.created == created).unwrap_or_else(new)
    }

    /// Returns the operations since the previous call, which was `period` ago.
    fn advance(&mut self, now: Time, period: Span, current: &IoCounters) -> IoTotals {
        if self.marks.back().is_some_and(|(at, _)| *at + MARK_INTERVAL <= now) {
            if self.marks.len() == MARKS {
                self.marks.pop_front();
            }
            self.marks.push_back((now, *current));
        }
        current.since(&std::mem::replace(&mut self.reported, *current), period)
    }

    /// Returns the operations of about the last minute.
    fn recent(&self, now: Time, current: &IoCounters) -> IoTotals {
        let (at, earlier) = &self.marks[0];
        current.since(earlier, now.since(*at))
    }
}

/// The windows of all volumes and drives in the latest status.
#[derive(Default)]
pub struct Windows {
    volumes: BTreeMap<String, Window>,
    drives: BTreeMap<u64, Window>,
}

impl Windows {
    /// Returns the volumes that had requests since the previous call, which was `period` ago.
    pub fn advance_volumes(&mut self, status: &Status, period: Span) -> Vec<VolumeActivity> {
        let mut known = std::mem::take(&mut self.volumes);
        let mut active = Vec::new();
        for series in &status.volumes {
            let mut window = Window::resume(known.remove(&series.volume), series.created);
            let is_active = window.reported != series.io || series.in_flight > 0;
            let io = window.advance(status.now, period, &series.io);
            self.volumes.insert(series.volume.clone(), window);
            active.extend(is_active.then(|| activity(series, io)));
        }
        active
    }

    /// Like [`Windows::advance_volumes`], for all drives that have been mounted. It does not set their `health`.
    pub fn advance_drives(&mut self, status: &Status, period: Span) -> Vec<DriveActivity> {
        let mut known = std::mem::take(&mut self.drives);
        let advance = |drive: &event_loop::status::DriveStatus| {
            let mut window = Window::resume(known.remove(&drive.drive), drive.added);
            let io = window.advance(status.now, period, &drive.completed);
            let recent = window.recent(status.now, &drive.completed);
            self.drives.insert(drive.drive, window);
            DriveActivity {
                drive: drive.drive,
                io: Some(io),
                recent: Some(recent),
                ..DriveActivity::default()
            }
        };
        let slices = status.drives.iter().filter(|drive| drive.drive != 0).map(advance).collect();
        event_loop::device::slices::fold(
            slices,
            |activity: &DriveActivity| proto::DriveId(activity.drive),
            |whole, slice| {
                add_totals(whole.io.get_or_insert_default(), slice.io.unwrap_or_default());
                add_totals(whole.recent.get_or_insert_default(), slice.recent.unwrap_or_default());
            },
        )
    }

    /// Returns all requests to an open volume, and those of about the last minute.
    pub fn volume(&self, status: &Status, name: &str) -> Option<(VolumeActivity, IoTotals)> {
        let series = status.volumes.iter().find(|series| series.volume == name && series.exports > 0)?;
        let all = series.io.since(&IoCounters::default(), status.now.since(series.created));
        // After a long wait for the status, even the oldest mark could be newer than it.
        let window =
            self.volumes.get(name).filter(|w| w.created == series.created && w.marks[0].0 < status.now);
        let recent = window.map_or_else(|| all.clone(), |window| window.recent(status.now, &series.io));
        Some((activity(series, all), recent))
    }
}

/// Adds the operations of about the same period to `sum`.
fn add_totals(sum: &mut IoTotals, more: IoTotals) {
    for (sum, more) in
        [(&mut sum.read, more.read), (&mut sum.write, more.write), (&mut sum.flush, more.flush)]
    {
        let Some(more) = more else { continue };
        let sum = sum.get_or_insert_default();
        sum.count += more.count;
        sum.bytes += more.bytes;
        sum.errors += more.errors;
        sum.latency_ns = sum.latency_ns.wrapping_add(more.latency_ns);
        sum.buckets.resize(sum.buckets.len().max(more.buckets.len()), 0);
        sum.buckets.iter_mut().zip(more.buckets).for_each(|(sum, more)| *sum += more);
    }
}

fn activity(series: &event_loop::export::statistics::Series, io: IoTotals) -> VolumeActivity {
    VolumeActivity {
        volume: series.volume.clone(),
        io: Some(io),
        in_flight: series.in_flight,
        oldest_request_ms: series.oldest_request.as_millis(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use event_loop::counters::Kind;

    #[test]
    fn reports_have_each_request_once_and_recent_totals_cover_about_a_minute() {
        let mut status = Status { volumes: vec![Default::default()], ..Status::default() };
        status.volumes[0].exports = 1;
        let mut windows = Windows::default();
        let reads = |io: Option<IoTotals>| io.unwrap().read.map_or(0, |read| read.count);
        let mut report = |status: &mut Status, count| {
            status.now = status.now + Span::secs(2);
            (0..count).for_each(|_| status.volumes[0].io.record(Kind::Read, Span(1), Some(1)));
            let reported =
                windows.advance_volumes(status, Span::secs(2)).pop().map(|volume| reads(volume.io));
            (reported, windows.volume(status, "").unwrap())
        };
        assert_eq!(report(&mut status, 0).0, None, "an idle volume is omitted");
        (0..99).for_each(|_| assert_eq!(report(&mut status, 2).0, Some(2)));
        let (_, (all, recent)) = report(&mut status, 2);
        assert_eq!(reads(all.io), 200);
        assert!((45_000..=64_000).contains(&recent.period_ms), "{recent:?}");
        assert_eq!(recent.period_ms / 1000, reads(Some(recent)));

        // The series has expired and was created again between two reports.
        status.volumes[0].io = IoCounters::default();
        status.volumes[0].created = status.now;
        assert_eq!(report(&mut status, 3).0, Some(3));
    }
}
