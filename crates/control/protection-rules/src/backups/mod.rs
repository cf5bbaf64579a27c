//! The rules for backups that the leader, the backup daemons and the metrics share.
//!
//! [`schema::rows`] has the rows, and [`state`] their tables. The leader changes the settings and starts the work, and
//! the backup daemons store its progress and its results.

pub mod guard;
pub mod health;
mod needs;
mod pattern;
mod policy;
pub mod retention;
mod schedules;
pub mod scrub;
pub mod share;
mod sharing;
pub mod state;
mod task;

pub use pattern::check_pattern;
pub use policy::{is_valid_name, matches_pattern, plan_of_policy, policy_name, volume_record_name};
pub use schedule::{Retention, Schedule, Taken};
pub use task::{Locks, volume_lock};
