//! The statistics of the guests' requests, by volume.
//!
//! The hub counts each request in the *series* of its volume, and the metrics page shows the series. An *export* is one
//! client's use of a volume or snapshot.
//!
//! All exports of a volume share one series, which they find by name when they open and by index afterwards. A series
//! outlives its exports for a while. Its counters therefore continue when a client reconnects, and the last requests
//! of a client are still scraped and reported.

use crate::counters::IoCounters;
use proto::qos::Limits;
use proto::{Span, Time};
use slab::Slab;
use std::collections::BTreeMap;

/// How long the series of a closed volume is kept.
const RETENTION: Span = Span::secs(300);
/// The number of closed volumes whose series are kept. Each adds about 60 lines to the metrics page.
const CLOSED_MAX: usize = 256;

/// Returns the name that users know for an export name. A published volume is opened as `NAME:TICKET`.
#[must_use]
pub fn volume_name(export_name: &str) -> &str {
    export_name.split_once(':').map_or(export_name, |(name, _)| name)
}

/// The statistics of one volume or snapshot.
#[derive(Clone, Default, Debug)]
pub struct Series {
    /// The name of the volume, or `VOLUME@SNAPSHOT`.
    pub volume: String,
    /// When the counters started at zero.
    pub created: Time,
    /// The completed requests.
    pub io: IoCounters,
    /// Number of open exports.
    pub exports: u32,
    /// Number of requests in flight, of any kind.
    pub in_flight: u32,
    /// Age of the oldest request in flight, or 0. It is set only in the copies that the hub returns.
    pub oldest_request: Span,
    /// The limits that are in force, or that were when the volume was last open.
    pub limits: Limits,
    /// Number of requests that have waited for the limits.
    pub throttled_requests: u64,
    /// The sum of their waits, which the latencies and `oldest_request` do not include.
    pub throttled_seconds: f64,
    last_closed: Time,
}

/// Identifies a series for as long as that has an export or a request in flight.
#[derive(Clone, Copy)]
pub(super) struct SeriesId(usize);

/// The series of all volumes that are open or were recently.
#[derive(Default)]
pub(super) struct Statistics {
    all: Slab<Series>,
    by_name: BTreeMap<String, usize>,
}

impl Statistics {
    /// Counts an export that has opened, and returns its series.
    pub fn open(&mut self, now: Time, volume: &str) -> SeriesId {
        let index = *self.by_name.entry(volume.into()).or_insert_with(|| {
            self.all.insert(Series { volume: volume.into(), created: now, ..Series::default() })
        });
        self.all[index].exports += 1;
        SeriesId(index)
    }

    /// Counts an export that has closed. Its requests in flight may still be recorded.
    pub fn close(&mut self, now: Time, id: SeriesId) {
        let series = &mut self[id];
        series.exports -= 1;
        series.last_closed = now;
        if self.all.len() > CLOSED_MAX {
            self.expire(now);
        }
    }

    /// Removes the unused series that are too old or too many.
    fn expire(&mut self, now: Time) {
        let unused = self.all.iter().filter(|(_, series)| series.exports == 0 && series.in_flight == 0);
        let mut unused: Vec<_> = unused.map(|(index, series)| (series.last_closed, index)).collect();
        unused.sort_unstable();
        for (newer, (closed, index)) in unused.into_iter().rev().enumerate() {
            if newer >= CLOSED_MAX || closed + RETENTION <= now {
                let series = self.all.remove(index);
                self.by_name.remove(&series.volume);
            }
        }
    }

    /// Returns a copy of each series, sorted by name. `in_flight` yields the series and start of each request.
    pub fn snapshot(&mut self, now: Time, in_flight: impl Iterator<Item = (SeriesId, Time)>) -> Vec<Series> {
        self.expire(now);
        let mut oldest = vec![now; self.all.capacity()];
        for (SeriesId(index), since) in in_flight {
            oldest[index] = oldest[index].min(since);
        }
        let copy =
            |index: &usize| Series { oldest_request: now.since(oldest[*index]), ..self.all[*index].clone() };
        self.by_name.values().map(copy).collect()
    }
}

impl std::ops::Index<SeriesId> for Statistics {
    type Output = Series;

    fn index(&self, id: SeriesId) -> &Series {
        &self.all[id.0]
    }
}

impl std::ops::IndexMut<SeriesId> for Statistics {
    fn index_mut(&mut self, id: SeriesId) -> &mut Series {
        &mut self.all[id.0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::counters::Kind;

    fn at(secs: u64) -> Time {
        Time::ZERO + Span::secs(secs)
    }

    fn names(statistics: &mut Statistics, now: Time) -> Vec<String> {
        statistics.snapshot(now, std::iter::empty()).into_iter().map(|series| series.volume).collect()
    }

    #[test]
    fn counters_continue_after_a_reconnect_and_expire_after_the_last_close() {
        let mut statistics = Statistics::default();
        let first = statistics.open(at(1), volume_name("v:ticket"));
        statistics[first].io.record(Kind::Read, Span(1), Some(512));
        let counted = statistics[first].io;
        statistics.close(at(2), first);
        assert_eq!(names(&mut statistics, at(301)), ["v"]);
        let second = statistics.open(at(301), "v");
        assert_eq!((statistics[second].io, statistics[second].created), (counted, at(1)));
        assert_eq!(names(&mut statistics, at(1000)), ["v"]);
        statistics.close(at(1000), second);
        assert_eq!(names(&mut statistics, at(1300)), [""; 0]);
    }

    #[test]
    fn only_the_newest_closed_volumes_and_those_with_requests_are_kept() {
        let mut statistics = Statistics::default();
        let stuck = statistics.open(at(0), "stuck");
        statistics[stuck].in_flight = 2;
        statistics.close(at(0), stuck);
        for number in 0..=CLOSED_MAX as u64 {
            let id = statistics.open(at(number), &format!("v{number:03}"));
            statistics.close(at(number), id);
        }
        let all = statistics.snapshot(at(260), [(stuck, at(9)), (stuck, at(0))].into_iter());
        assert_eq!((all.len(), &*all[0].volume, &*all[1].volume), (CLOSED_MAX + 1, "stuck", "v001"));
        assert_eq!((all[0].oldest_request, all[1].oldest_request), (Span::secs(260), Span(0)));
    }
}
