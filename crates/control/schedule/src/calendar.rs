//! Conversion between Unix time and calendar dates, in UTC and without leap seconds.

use chrono::{DateTime, Datelike, NaiveDate, Timelike};

/// One minute in milliseconds.
pub const MINUTE: u64 = 60_000;
/// One hour in milliseconds.
pub const HOUR: u64 = 60 * MINUTE;
/// One day in milliseconds.
pub const DAY: u64 = 24 * HOUR;
/// The last supported minute, 9999-12-31T23:59, in Unix milliseconds. Later times are clamped to it.
pub const LAST: u64 = 253_402_300_740_000;

/// A date and time in UTC, with a resolution of one minute.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Moment {
    /// From 1970 to 9999.
    pub year: u32,
    /// From 1 to 12.
    pub month: u32,
    /// From 1 to 31.
    pub day: u32,
    /// From 0 to 23.
    pub hour: u32,
    /// From 0 to 59.
    pub minute: u32,
}

impl Moment {
    /// Returns the minute that contains `unix_ms`, clamped to [`LAST`].
    #[must_use]
    pub fn from_unix_ms(unix_ms: u64) -> Moment {
        let time = i64::try_from(unix_ms.min(LAST)).ok().and_then(DateTime::from_timestamp_millis);
        let time = time.expect("chrono supports the years up to 9999");
        let year = time.year().unsigned_abs();
        Moment { year, month: time.month(), day: time.day(), hour: time.hour(), minute: time.minute() }
    }
    /// Returns the start of the minute in Unix milliseconds, or `None` if a field is out of range or the date
    /// does not exist.
    #[must_use]
    pub fn unix_ms(self) -> Option<u64> {
        let time = self.date()?.and_hms_opt(self.hour, self.minute, 0)?;
        u64::try_from(time.and_utc().timestamp_millis()).ok()
    }
    /// Returns the day of the week, from 0 for Sunday to 6. An invalid date also yields 0.
    #[must_use]
    pub fn weekday(self) -> u32 {
        self.date().map_or(0, |date| date.weekday().num_days_from_sunday())
    }

    fn date(self) -> Option<NaiveDate> {
        let year = i32::try_from(self.year).ok().filter(|year| (1970..=9999).contains(year))?;
        NaiveDate::from_ymd_opt(year, self.month, self.day)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn days_in(year: u32, month: u32) -> u32 {
        at(year, month, 1, 0, 0).date().unwrap().num_days_in_month().into()
    }

    fn at(year: u32, month: u32, day: u32, hour: u32, minute: u32) -> Moment {
        Moment { year, month, day, hour, minute }
    }

    #[test]
    fn known_times_convert_correctly() {
        assert_eq!(Moment::from_unix_ms(0), at(1970, 1, 1, 0, 0));
        assert_eq!(Moment::from_unix_ms(1_709_210_096_000), at(2024, 2, 29, 12, 34));
        assert_eq!(Moment::from_unix_ms(4_107_542_399_999), at(2100, 2, 28, 23, 59));
        assert_eq!(Moment::from_unix_ms(4_107_542_400_000), at(2100, 3, 1, 0, 0));
        assert_eq!(Moment::from_unix_ms(u64::MAX), at(9999, 12, 31, 23, 59));
        assert_eq!(at(2024, 2, 29, 0, 0).weekday(), 4);
        assert_eq!(at(2026, 11, 22, 0, 0).weekday(), 0);
        for none in
            [at(2023, 2, 29, 0, 0), at(2024, 13, 1, 0, 0), at(2024, 4, 31, 0, 0), at(1969, 12, 31, 0, 0)]
        {
            assert_eq!(none.unix_ms(), None, "{none:?}");
        }
    }

    proptest! {
        #[test]
        fn conversion_round_trips(minute in 0..=LAST / MINUTE) {
            let m = Moment::from_unix_ms(minute * MINUTE);
            prop_assert_eq!(m.unix_ms(), Some(minute * MINUTE));
            prop_assert!(m.day <= days_in(m.year, m.month));
        }
        #[test]
        fn consecutive_days_have_consecutive_dates(day in 0..LAST / DAY - 1) {
            let a = Moment::from_unix_ms(day * DAY);
            let b = Moment::from_unix_ms((day + 1) * DAY);
            prop_assert_eq!((a.weekday() + 1) % 7, b.weekday());
            let next = if a.day < days_in(a.year, a.month) { (a.year, a.month, a.day + 1) }
                else if a.month < 12 { (a.year, a.month + 1, 1) } else { (a.year + 1, 1, 1) };
            prop_assert_eq!((b.year, b.month, b.day), next);
        }
    }
}
