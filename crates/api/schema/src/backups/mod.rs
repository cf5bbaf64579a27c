//! The records that describe backups, standbys, tiers and the read cache.
//!
//! metad keeps them as [`Records`] in its replicated state. [`Object`] lists their kinds. The module `backups` of the
//! crate `cluster` changes the settings and starts the work, and the backup daemons store its progress and its results.
//!
//! The same table stores the records of [`crate::procedure`], [`crate::alerts`] and [`crate::hardware`].
//!
//! Every daemon keeps a copy of the records below [`WATCHED`], so these must stay small.

pub mod guard;
pub mod health;
mod jobs;
mod messages;
mod needs;
mod pattern;
mod policy;
mod record;
mod repository;
pub mod retention;
mod sharing;
mod status;
mod task;

pub use pattern::check_pattern;
pub use policy::{Drills, Hooks, PRESETS, Policy, PolicyStatus, Preset, is_valid_name, matches_pattern};
pub use record::{Object, Record, Records, Stored};
pub use repository::{
    Catalog, CatalogEntry, Lineage, MetadataKey, ProposedAccess, RepositoryConfig, RepositorySecret,
    RepositoryStatus,
};
pub use schedule::{Retention, Schedule};
pub use status::{
    ChunkCacheStats, DaemonStatus, DrillResult, HostCheck, Incident, Need, VolumeStatus, volume_record_name,
};
pub use task::{
    BackupWork, DrillWork, PruneWork, Receipt, RestoreWork, Task, TaskId, TaskState, VerifyWork, Work,
    volume_lock,
};

/// The prefix of the records that every daemon watches.
pub const WATCHED: &str = "backup/";
/// The name under which a repository holds the backups of a cluster's metadata starts with this prefix.
/// No volume can have such a name.
pub const METADATA_PREFIX: &str = ".metadata";
