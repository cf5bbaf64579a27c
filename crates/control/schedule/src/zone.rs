//! The local time of a snapshot or a backup, by which a retention assigns it to an hour, a day or a month.

use chrono::DateTime;
use chrono_tz::Tz;

/// When a snapshot or a backup was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Taken {
    /// In Unix milliseconds.
    pub unix_ms: u64,
    /// The same moment on the clocks of its plan's time zone, in milliseconds since 1970-01-01T00:00 on those clocks.
    /// It is `None` if the plan named no zone, or if the cluster was at the feature level of 0.3.0.
    pub local_ms: Option<u64>,
}

/// The time zone of a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Zone(Offset);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Offset {
    None,
    Named(Tz),
    /// The milliseconds by which the clocks are ahead of UTC.
    Fixed(i64),
}

impl Zone {
    /// The zone of a schedule that names none.
    pub const UTC: Zone = Zone(Offset::None);

    pub(crate) fn named(name: Tz) -> Zone {
        Zone(Offset::Named(name))
    }

    /// Returns a zone that always has the offset of `taken`. It needs no rules, so every version agrees on it.
    #[must_use]
    pub fn fixed_at(taken: Taken) -> Zone {
        let Some(local_ms) = taken.local_ms else { return Zone::UTC };
        Zone(Offset::Fixed(local_ms.wrapping_sub(taken.unix_ms).cast_signed()))
    }

    /// Returns the record for a point that is taken at `unix_ms` in this zone.
    #[must_use]
    pub fn stamp(self, unix_ms: u64) -> Taken {
        let local_ms = match self.0 {
            Offset::None => None,
            Offset::Named(name) => {
                let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
                let local = time.map(|time| time.with_timezone(&name).naive_local());
                local.map(|local| u64::try_from(local.and_utc().timestamp_millis()).unwrap_or(0))
            }
            Offset::Fixed(offset_ms) => Some(unix_ms.saturating_add_signed(offset_ms)),
        };
        Taken { unix_ms, local_ms }
    }
}

impl Taken {
    /// Returns the local time, or else UTC.
    pub(crate) fn clock_ms(self) -> u64 {
        self.local_ms.unwrap_or(self.unix_ms)
    }
}
