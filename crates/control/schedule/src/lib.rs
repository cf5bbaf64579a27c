//! Schedules and retention rules.
//!
//! A [`Schedule`] determines when recurring work is due, and a [`Retention`] which snapshots or backups to keep.
//! All times are Unix milliseconds. A retention counts its periods in the [`Zone`] of its schedule.
//!
//! The crate never reads a clock. metad's replicated state machine applies retentions with times from the Raft log,
//! so their results must be identical on every member and in every version. The rules of time zones change between
//! versions, so each point records its local time in a [`Taken`], and the state machine uses only those records.
//!
//! # Example
//!
//! ```
//! use schedule::calendar::{DAY, HOUR};
//! use schedule::{Retention, Schedule};
//!
//! let nightly = Schedule::parse("0 2 * * *")?;
//! assert_eq!(nightly.next_after(3 * HOUR), Some(DAY + 2 * HOUR));
//!
//! // Keep the newest snapshot of each of the last two days.
//! let retention = Retention { daily: 2, ..Retention::default() };
//! assert_eq!(retention.retained(&[0, DAY, DAY + HOUR, 2 * DAY]), [2, 3].into());
//! # Ok::<(), schedule::ScheduleError>(())
//! ```
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod calendar;
pub mod cron;
pub mod retain;
pub mod zone;

pub use calendar::Moment;
pub use cron::{Schedule, ScheduleError, jitter};
pub use retain::{Retention, max_retained};
pub use zone::{Taken, Zone};
