//! Limits the rate at which denials are recorded, so that they can neither load Raft nor displace the records of changes.
//!
//! Each caller has a token bucket of its own, so one cannot hide the denials of another. All anonymous clients share one.

use schema::audit::{ANONYMOUS, Entry};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The number of denials in a row that are recorded for one caller.
const BURST: u32 = 20;
/// After those, one is recorded in each of these intervals.
const INTERVAL: Duration = Duration::from_secs(600);
const ANONYMOUS_INTERVAL: Duration = Duration::from_secs(3600);
/// Further callers share the bucket of the anonymous clients.
const BUCKETS_MAX: usize = 1000;

struct Bucket {
    interval: Duration,
    /// When the bucket will be full again.
    full_at: Instant,
    /// The latest denial that has not been recorded, and the number of such denials.
    held: Option<(Entry, u64)>,
}

impl Bucket {
    /// Returns the held denial if the bucket allows a record. That record also counts the earlier ones.
    fn take(&mut self, now: Instant) -> Option<Entry> {
        let (mut entry, count) = self.held.take_if(|_| self.full_at <= now + self.interval * (BURST - 1))?;
        self.full_at = self.full_at.max(now) + self.interval;
        if count > 1 {
            entry.detail = format!("{} earlier denials suppressed; {}", count - 1, entry.detail);
        }
        Some(entry)
    }
}

/// The buckets by caller.
#[derive(Default)]
pub struct Limiter(BTreeMap<String, Bucket>);

impl Limiter {
    /// Returns the denial if it is to be recorded now, and otherwise counts it.
    pub fn admit(&mut self, entry: Entry, now: Instant) -> Option<Entry> {
        let has_room = self.0.len() < BUCKETS_MAX || self.0.contains_key(&entry.caller);
        let caller = if has_room { &entry.caller } else { ANONYMOUS };
        let interval = if caller == ANONYMOUS { ANONYMOUS_INTERVAL } else { INTERVAL };
        let bucket = self.0.entry(caller.into()).or_insert(Bucket { interval, full_at: now, held: None });
        bucket.held = Some((entry, bucket.held.as_ref().map_or(1, |(_, count)| count + 1)));
        bucket.take(now)
    }

    /// Returns the held denials that may be recorded by now.
    pub fn flush(&mut self, now: Instant) -> Vec<Entry> {
        let due = self.0.values_mut().filter_map(|bucket| bucket.take(now)).collect();
        self.0.retain(|_, bucket| bucket.full_at > now);
        due
    }

    /// Returns the number of denials that no record covers yet.
    pub fn suppressed(&self) -> u64 {
        self.0.values().filter_map(|bucket| bucket.held.as_ref()).map(|(_, count)| count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial(caller: &str) -> Entry {
        Entry { caller: caller.into(), detail: "no".into(), ..Entry::default() }
    }

    #[test]
    fn a_flood_is_counted_and_does_not_hide_other_callers() {
        let mut limiter = Limiter::default();
        let start = Instant::now();
        assert_eq!((0..1020).filter_map(|_| limiter.admit(denial(ANONYMOUS), start)).count(), 20);
        assert_eq!(limiter.admit(denial("user/ann"), start), Some(denial("user/ann")));
        assert_eq!((limiter.flush(start + INTERVAL), limiter.suppressed()), (vec![], 1000));
        assert_eq!(limiter.flush(start + ANONYMOUS_INTERVAL)[0].detail, "999 earlier denials suppressed; no");
        assert_eq!(limiter.suppressed(), 0);

        let day = (1..=86_400).map(|second| start + ANONYMOUS_INTERVAL + Duration::from_secs(second));
        assert_eq!(day.filter_map(|now| limiter.admit(denial(ANONYMOUS), now)).count(), 24);
        limiter.flush(start + 100 * ANONYMOUS_INTERVAL);
        assert!(limiter.0.is_empty());
    }

    #[test]
    fn the_number_of_buckets_is_bounded() {
        let mut limiter = Limiter::default();
        let now = Instant::now();
        let recorded = (0..5000).filter_map(|n| limiter.admit(denial(&format!("user/{n}")), now)).count();
        assert_eq!((recorded, limiter.0.len()), (BUCKETS_MAX + 20, BUCKETS_MAX + 1));
    }
}
