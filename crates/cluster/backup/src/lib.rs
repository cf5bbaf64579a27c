//! The records that describe backups, standbys, tiers and the read cache.
//!
//! metad replicates records without interpreting them (`records.proto`). This crate defines their keys and their
//! JSON values, and the pure functions on them. Each kind of record is a type that implements [`Record`].
//!
//! | Key | Value | Written by |
//! | --- | --- | --- |
//! | `backup/repository/NAME` | [`RepositoryConfig`] | `repository add` |
//! | `secret/repository/NAME` | [`RepositorySecret`] | `repository add` |
//! | `backup/repository-status/NAME` | [`RepositoryStatus`] | the daemons |
//! | `catalog/REPOSITORY/VOLUME` | [`Catalog`] | the daemons |
//! | `backup/policy/NAME` | [`Policy`] | `backup policy create` |
//! | `backup/policy-status/NAME` | [`PolicyStatus`] | the daemon or client that starts a run |
//! | `backup/volume/REPOSITORY/VOLUME` | [`VolumeStatus`] | the daemons |
//! | `backup/drill/REPOSITORY/VOLUME` | [`DrillResult`] | the daemons |
//! | `backup/task/ID` | [`Task`] | its submitter, and then the daemon that runs it |
//! | `backup/daemon/NODE` | [`DaemonStatus`] | that node's daemon |
//!
//! Every daemon keeps a copy of the records below [`WATCHED`], so these must stay small.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod cache;
pub mod health;
pub mod labels;
mod policy;
mod record;
mod repository;
mod status;
mod task;
pub mod tiers;

pub use policy::{Drills, Hooks, PRESETS, Policy, PolicyStatus, Preset, is_valid_name, matches_pattern};
pub use record::{Record, Records, Stored};
pub use repository::{Catalog, CatalogEntry, RepositoryConfig, RepositorySecret, RepositoryStatus};
pub use schedule::{Retention, Schedule};
pub use status::{ChunkCacheStats, DaemonStatus, DrillResult, Incident, VolumeStatus, volume_record_name};
pub use task::{
    BackupWork, DrillWork, PruneWork, RestoreWork, Task, TaskCounter, TaskId, TaskState, VerifyWork, Work,
    volume_lock,
};

/// The prefix of the records that only administrators can read.
pub const SECRETS: &str = "secret/";
/// The prefix of the records that every daemon watches.
pub const WATCHED: &str = "backup/";
/// The name under which a repository holds the backups of a cluster's metadata starts with this prefix.
/// No volume can have such a name.
pub const METADATA_PREFIX: &str = ".metadata";
