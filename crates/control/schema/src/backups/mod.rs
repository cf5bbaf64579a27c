//! The rules for backups that the leader, the backup daemons and the metrics share.
//!
//! `proto/rows/` defines the rows, and [`state`] has their tables. The module `backups` of the crate `cluster` changes the
//! settings and starts the work, and the backup daemons store its progress and its results.

pub mod guard;
pub mod health;
mod messages;
mod needs;
mod pattern;
mod policy;
mod repository;
pub mod retention;
mod schedules;
pub mod share;
mod sharing;
pub mod state;
mod status;
mod task;

pub use pattern::check_pattern;
pub use policy::{is_valid_name, matches_pattern, plan_of_policy, policy_name};
pub use schedule::{Retention, Schedule, Taken};
pub use status::volume_record_name;
pub use task::volume_lock;

/// The name by which a user asks for the backups of any cluster's metadata. A repository holds them under this name,
/// followed by the start of the cluster's ID. No volume can have such a name.
pub const METADATA_NAME: &str = ".metadata";
