//! The event log that `blockctl events` shows.
//!
//! The log is part of the replicated state and holds the newest [`EVENTS_MAX`] events. Events are stored as
//! structured data and formatted when they are read.

use crate::api::counted;
use crate::state::MetaState;
use crate::state::clock::JUMP_HOLD_MS;
use crate::state::model::{DownCause, Fill};
use crate::state::rows::Key;
use crate::state::settings::format_ms;
use proto::compat::FeatureLevel;
use proto::control::{ChangeCause, SessionKind};
use proto::text::{format_date, format_size};
use proto::{BranchId, DriveId, Epoch};
use schema::v1::Severity;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of events retained.
pub const EVENTS_MAX: usize = 10_000;

/// One entry of the event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventRecord {
    /// When the event happened, in Unix milliseconds.
    pub at_ms: u64,
    /// The event and its details.
    pub kind: EventKind,
    /// Who requested the change, or `None` if the cluster acted by itself.
    pub caller: Option<String>,
}

/// An event. The `Display` implementation gives the message and shows the meaning of each field.
///
/// Objects, including nodes, are given by the names that they had at the time. `forced` holds the
/// administrator's reason. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
#[rustfmt::skip]
pub enum EventKind {
    ClusterCreated { name: String },
    SettingChanged { key: String, value: String },
    ClockJumped { from_ms: u64, to_ms: u64 },
    NodeAdded { name: String },
    NodeRemoved { name: String },
    NodeReadmitted { name: String },
    NodeDown { name: String, cause: DownCause },
    NodeUp { name: String, down_ms: u64 },
    NodeDrain { name: String, drain: bool },
    DriveAdded { drive: DriveId, node: String },
    DriveDown { drive: DriveId, node: String },
    DriveUp { drive: DriveId, node: String, down_ms: u64 },
    DriveRolledBack { drive: DriveId, node: String, stale: u32, last: u32 },
    DriveRetired { drive: DriveId, retire: bool },
    DriveRemoved { drive: DriveId },
    VolumeCreated { name: String, size: u64 },
    VolumeReady { name: String },
    VolumeDeleted { name: String, forced: Option<String> },
    VolumeRenamed { from: String, to: String },
    VolumeResized { name: String, from: u64, to: u64 },
    VolumeClassChanged { name: String, copies: u8, min_in_sync: u8 },
    Attached { name: String, node: String, epoch: Epoch, kind: SessionKind, forced: bool },
    Detached { name: String, epoch: Epoch, clean: bool },
    Released { name: String, epoch: Epoch },
    Stale { branch: BranchId, name: String, drive: DriveId, chunks: u32, cause: ChangeCause },
    InSync { branch: BranchId, name: String, drive: DriveId, chunks: u32 },
    PlacementRetried { name: String, failed: Vec<DriveId>, chunks: u32 },
    Replacing { name: String, chunks: u32 },
    SnapshotSealed { names: Vec<String> },
    SealAborted { names: Vec<String> },
    SnapshotDeleted { name: String },
    SnapshotRenamed { from: String, to: String },
    VolumeCloned { name: String, from: String },
    RolledBack { name: String, to: String },
    Flattened { name: String },
    Consolidated { name: String },
    SnapshotProtected { name: String, until_ms: u64, forced: Option<String> },
    VolumeTrashed { name: String, until_ms: u64, forced: Option<String> },
    VolumeRestored { name: String, was: String },
    PolicyCreated { name: String },
    PolicyDeleted { name: String },
    PolicyAttached { policy: String, name: String },
    PolicyDetached { policy: String, name: String },
    PolicyPruned { names: Vec<String> },
    QuotaSet { name: String, max: Option<u32> },
    Shrinking { name: String, from: u64, to: u64, discard: bool },
    DriveUsage { drive: DriveId, node: String, fill: Option<Fill>, percent: u8 },
    Drained { of: String },
    Balanced,
    BadBlocks { name: String, drive: DriveId, found: u64, repaired: u64 },
    BlocksLost { name: String, blocks: u64, first: u64 },
    ReplicaDiffers { name: String, drive: DriveId },
    MetadataRestored { lineage: u8 },
    Unfrozen { name: String },
    Adopted { name: String, branch: BranchId },
    NameSuperseded { name: String, instead: String },
    Discarded { name: String, branch: BranchId },
    DriveLost { drive: DriveId },
    LossAccepted { name: String, reason: String },
    StaleAccepted { name: String, chunks: u64, since_ms: Option<u64>, snapshots: u64, reason: String },
    MigrationAllowed { name: String, from: String, to: String, force: Option<String> },
    HandedOver { name: String, from: String, to: String },
    Access(crate::access::AccessEvent),
    NodeMaintenance { name: String, on: bool },
    LevelRaised { from: FeatureLevel, to: FeatureLevel },
    Provisioning(crate::provisioning::ProvisioningEvent),
    Catalog(crate::catalog::CatalogEvent),
    Pools(crate::pools::PoolEvent),
    Keys(crate::keys::KeyEvent),
    Record(crate::records::RecordEvent),
}

impl EventKind {
    /// Returns the name of the variant, which clients use to filter events.
    #[allow(clippy::too_many_lines, reason = "one match arm per event kind")]
    pub fn name(&self) -> &str {
        match self {
            EventKind::Access(event) => event.name(),
            EventKind::Provisioning(event) => event.name(),
            EventKind::Catalog(event) => event.name(),
            EventKind::Pools(event) => event.name(),
            EventKind::Keys(event) => event.name(),
            EventKind::Record(event) => &event.kind,
            EventKind::ClusterCreated { .. } => "ClusterCreated",
            EventKind::SettingChanged { .. } => "SettingChanged",
            EventKind::ClockJumped { .. } => "ClockJumped",
            EventKind::LevelRaised { .. } => "LevelRaised",
            EventKind::NodeAdded { .. } => "NodeAdded",
            EventKind::NodeRemoved { .. } => "NodeRemoved",
            EventKind::NodeReadmitted { .. } => "NodeReadmitted",
            EventKind::NodeDown { .. } => "NodeDown",
            EventKind::NodeUp { .. } => "NodeUp",
            EventKind::NodeDrain { .. } => "NodeDrain",
            EventKind::NodeMaintenance { .. } => "NodeMaintenance",
            EventKind::DriveAdded { .. } => "DriveAdded",
            EventKind::DriveDown { .. } => "DriveDown",
            EventKind::DriveUp { .. } => "DriveUp",
            EventKind::DriveRolledBack { .. } => "DriveRolledBack",
            EventKind::DriveRetired { .. } => "DriveRetired",
            EventKind::DriveRemoved { .. } => "DriveRemoved",
            EventKind::VolumeCreated { .. } => "VolumeCreated",
            EventKind::VolumeReady { .. } => "VolumeReady",
            EventKind::VolumeDeleted { .. } => "VolumeDeleted",
            EventKind::VolumeRenamed { .. } => "VolumeRenamed",
            EventKind::VolumeResized { .. } => "VolumeResized",
            EventKind::VolumeClassChanged { .. } => "VolumeClassChanged",
            EventKind::Attached { .. } => "Attached",
            EventKind::Detached { .. } => "Detached",
            EventKind::Released { .. } => "Released",
            EventKind::Stale { .. } => "Stale",
            EventKind::InSync { .. } => "InSync",
            EventKind::PlacementRetried { .. } => "PlacementRetried",
            EventKind::Replacing { .. } => "Replacing",
            EventKind::SnapshotSealed { .. } => "SnapshotSealed",
            EventKind::SealAborted { .. } => "SealAborted",
            EventKind::SnapshotDeleted { .. } => "SnapshotDeleted",
            EventKind::SnapshotRenamed { .. } => "SnapshotRenamed",
            EventKind::SnapshotProtected { .. } => "SnapshotProtected",
            EventKind::VolumeCloned { .. } => "VolumeCloned",
            EventKind::RolledBack { .. } => "RolledBack",
            EventKind::Flattened { .. } => "Flattened",
            EventKind::Consolidated { .. } => "Consolidated",
            EventKind::VolumeTrashed { .. } => "VolumeTrashed",
            EventKind::VolumeRestored { .. } => "VolumeRestored",
            EventKind::PolicyCreated { .. } => "PolicyCreated",
            EventKind::PolicyDeleted { .. } => "PolicyDeleted",
            EventKind::PolicyAttached { .. } => "PolicyAttached",
            EventKind::PolicyDetached { .. } => "PolicyDetached",
            EventKind::PolicyPruned { .. } => "PolicyPruned",
            EventKind::QuotaSet { .. } => "QuotaSet",
            EventKind::Shrinking { .. } => "Shrinking",
            EventKind::DriveUsage { .. } => "DriveUsage",
            EventKind::Drained { .. } => "Drained",
            EventKind::Balanced => "Balanced",
            EventKind::BadBlocks { .. } => "BadBlocks",
            EventKind::BlocksLost { .. } => "BlocksLost",
            EventKind::ReplicaDiffers { .. } => "ReplicaDiffers",
            EventKind::MetadataRestored { .. } => "MetadataRestored",
            EventKind::Unfrozen { .. } => "Unfrozen",
            EventKind::NameSuperseded { .. } => "NameSuperseded",
            EventKind::Adopted { .. } => "Adopted",
            EventKind::Discarded { .. } => "Discarded",
            EventKind::DriveLost { .. } => "DriveLost",
            EventKind::LossAccepted { .. } => "LossAccepted",
            EventKind::StaleAccepted { .. } => "StaleAccepted",
            EventKind::MigrationAllowed { .. } => "MigrationAllowed",
            EventKind::HandedOver { .. } => "HandedOver",
        }
    }

    /// Returns how much attention the event needs.
    pub fn severity(&self) -> Severity {
        match self {
            EventKind::DriveRolledBack { .. }
            | EventKind::BlocksLost { .. }
            | EventKind::StaleAccepted { .. }
            | EventKind::ReplicaDiffers { .. }
            | EventKind::DriveUsage { fill: Some(Fill::Critical | Fill::Full), .. } => Severity::Error,
            EventKind::DriveUsage { fill: Some(Fill::Warn), .. }
            | EventKind::ClockJumped { .. }
            | EventKind::NodeDown { .. }
            | EventKind::DriveDown { .. }
            | EventKind::Released { .. }
            | EventKind::SealAborted { .. }
            | EventKind::SnapshotProtected { forced: Some(_), .. }
            | EventKind::Shrinking { discard: true, .. }
            | EventKind::BadBlocks { found: 1.., .. }
            | EventKind::MetadataRestored { .. }
            | EventKind::NameSuperseded { .. }
            | EventKind::Discarded { .. }
            | EventKind::DriveLost { .. }
            | EventKind::LossAccepted { .. }
            | EventKind::PlacementRetried { .. } => Severity::Warn,
            EventKind::Stale { cause, .. } if *cause != ChangeCause::Withdrawn => Severity::Warn,
            EventKind::VolumeDeleted { forced: Some(_), .. } | EventKind::Attached { forced: true, .. } => {
                Severity::Warn
            }
            EventKind::Detached { clean: false, .. } => Severity::Warn,
            EventKind::Record(event) if event.is_warning => Severity::Warn,
            _ => Severity::Info,
        }
    }
}

impl fmt::Display for EventKind {
    #[expect(clippy::too_many_lines, reason = "one match arm per event kind")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EventKind::Access(event) => event.fmt(f),
            EventKind::Provisioning(event) => event.fmt(f),
            EventKind::Catalog(event) => event.fmt(f),
            EventKind::Pools(event) => event.fmt(f),
            EventKind::Keys(event) => event.fmt(f),
            EventKind::Record(event) => f.write_str(&event.text),
            EventKind::ClusterCreated { name } => write!(f, "Created cluster {name}"),
            EventKind::SettingChanged { key, value } => write!(f, "Set {key} to {value}"),
            EventKind::ClockJumped { from_ms, to_ms } => write!(
                f,
                "The clock jumped from {} to {}{}; policies delete no snapshots for {}",
                format_date(*from_ms),
                format_date(*to_ms),
                if to_ms > from_ms { ", or no metad ran in between" } else { "" },
                format_ms(JUMP_HOLD_MS)
            ),
            EventKind::LevelRaised { from, to } => write!(f, "Raised the feature level from {from} to {to}"),
            EventKind::NodeAdded { name } => write!(f, "Added node {name}"),
            EventKind::NodeRemoved { name } => write!(f, "Removed node {name}"),
            EventKind::NodeReadmitted { name } => {
                write!(f, "Node {name} may rejoin with a new state directory")
            }
            EventKind::NodeDown { name, cause: DownCause::NoHeartbeat } => {
                write!(f, "Node {name} is down: no heartbeat")
            }
            EventKind::NodeDown { name, cause: DownCause::Isolated } => {
                write!(f, "Node {name} is down: it reaches fewer than half of its peers")
            }
            EventKind::NodeDown { name, cause: DownCause::Stopped } => {
                write!(f, "Node {name} was stopped")
            }
            EventKind::NodeUp { name, down_ms } => {
                write!(f, "Node {name} is up after {}", format_ms(*down_ms))
            }
            EventKind::NodeDrain { name, drain: true } => write!(f, "Draining node {name}"),
            EventKind::NodeDrain { name, drain: false } => {
                write!(f, "Node {name} accepts replicas again")
            }
            EventKind::NodeMaintenance { name, on: true } => write!(f, "Node {name} is in maintenance"),
            EventKind::NodeMaintenance { name, on: false } => write!(f, "Node {name} has left maintenance"),
            EventKind::DriveAdded { drive, node } => write!(f, "Added drive {drive} on node {node}"),
            EventKind::DriveDown { drive, node } => write!(f, "Drive {drive} on node {node} has failed"),
            EventKind::DriveUp { drive, node, down_ms } => {
                write!(f, "Drive {drive} on node {node} is up after {}", format_ms(*down_ms))
            }
            EventKind::DriveRolledBack { drive, node, stale, last } => write!(
                f,
                "Drive {drive} on node {node} was restored from an image or copied: {} marked stale, \
                 {} without another in-sync replica",
                counted(stale, "replica"),
                counted(last, "chunk")
            ),
            EventKind::DriveRetired { drive, retire: true } => write!(f, "Draining drive {drive}"),
            EventKind::DriveRetired { drive, retire: false } => {
                write!(f, "Drive {drive} accepts replicas again")
            }
            EventKind::DriveRemoved { drive } => write!(f, "Removed drive {drive}"),
            EventKind::DriveUsage { drive, node, fill: Some(Fill::Full), percent } => {
                write!(f, "Drive {drive} on node {node} is {percent}% full and refuses allocations")
            }
            EventKind::DriveUsage { drive, node, fill: Some(_), percent } => {
                write!(f, "Drive {drive} on node {node} is {percent}% full")
            }
            EventKind::DriveUsage { drive, node, fill: None, percent } => {
                write!(f, "Drive {drive} on node {node} is below all usage thresholds: {percent}% used")
            }
            EventKind::Drained { of } => write!(f, "Finished draining {of}"),
            EventKind::Balanced => write!(f, "Finished balancing replicas across drives"),
            EventKind::VolumeCreated { name, size } => {
                write!(f, "Creating volume {name} ({})", format_size(*size))
            }
            EventKind::VolumeReady { name } => write!(f, "Volume {name} is ready"),
            EventKind::VolumeDeleted { name, forced: None } => write!(f, "Deleted volume {name}"),
            EventKind::VolumeDeleted { name, forced: Some(reason) } => {
                write!(f, "Force-deleted volume {name}: {reason}")
            }
            EventKind::VolumeRenamed { from, to } => write!(f, "Renamed volume {from} to {to}"),
            EventKind::VolumeResized { name, from, to } => {
                let verb = if to > from { "Grew" } else { "Shrank" };
                write!(f, "{verb} volume {name} from {from} to {to} bytes")
            }
            EventKind::Shrinking { name, from, to, discard } => {
                let condition = if *discard {
                    ", discarding data beyond the new size"
                } else {
                    ", if no data is beyond the new size"
                };
                write!(f, "Shrinking volume {name} from {from} to {to} bytes{condition}")
            }
            EventKind::LossAccepted { name, reason } => {
                write!(f, "Accepted the possible loss of unflushed writes on volume {name}: {reason}")
            }
            EventKind::StaleAccepted { name, chunks, since_ms, snapshots, reason } => write!(
                f,
                "Accepted stale replicas for {} of volume {name}, giving up writes since {} and parts of {}: {reason}",
                counted(chunks, "chunk"),
                since_ms.map_or_else(|| "an unknown time".to_owned(), format_date),
                counted(snapshots, "snapshot")
            ),
            EventKind::VolumeClassChanged { name, copies, min_in_sync } => {
                write!(f, "Set volume {name} to copies={copies} min-in-sync={min_in_sync}")
            }
            EventKind::MigrationAllowed { name, from, to, force: None } => {
                write!(f, "Allowed migration of volume {name} from node {from} to node {to}")
            }
            EventKind::MigrationAllowed { name, from, to, force: Some(reason) } => {
                write!(f, "Allowed forced takeover of volume {name} from {from} by {to}: {reason}")
            }
            EventKind::HandedOver { name, from, to } => {
                write!(f, "Handed over volume {name} from node {from} to node {to}")
            }
            EventKind::BadBlocks { name, drive, found, repaired } => write!(
                f,
                "Volume {name}: {} found on drive {drive}, {repaired} repaired from other replicas",
                counted(found, "bad block")
            ),
            EventKind::BlocksLost { name, blocks, first } => write!(
                f,
                "Volume {name}: no replica has an intact copy of {}, starting at byte {first}; reads \
                 there fail until the data is overwritten",
                counted(blocks, "block")
            ),
            EventKind::ReplicaDiffers { name, drive } => {
                write!(f, "Volume {name}: verification found that the replica on drive {drive} differs")
            }
            EventKind::Attached { name, node, epoch, kind, forced } => {
                let action = match kind {
                    SessionKind::Guest => format!("Volume {name} is attached"),
                    SessionKind::Maintenance => format!("Started a maintenance session for volume {name}"),
                };
                let forced = if *forced { ", forced" } else { "" };
                write!(f, "{action} on node {node} (epoch {}{forced})", epoch.0)
            }
            EventKind::Detached { name, epoch, clean } => {
                let how = if *clean { "cleanly" } else { "uncleanly" };
                write!(f, "Volume {name} was detached {how} (epoch {})", epoch.0)
            }
            EventKind::Released { name, epoch } => {
                write!(f, "Volume {name}: released the session of epoch {}", epoch.0)
            }
            EventKind::Stale { name, drive, chunks, cause, .. } => {
                write!(
                    f,
                    "Volume {name}: {} on drive {drive} became stale: {}",
                    counted(chunks, "replica"),
                    cause_text(*cause)
                )
            }
            EventKind::InSync { name, drive, chunks, .. } => {
                write!(f, "Volume {name}: {} on drive {drive} became in-sync", counted(chunks, "replica"))
            }
            EventKind::PlacementRetried { name, failed, chunks } => {
                write!(
                    f,
                    "Volume {name}: relocated {} to avoid {}",
                    counted(chunks, "new chunk"),
                    counted(failed.len(), "failed drive")
                )
            }
            EventKind::Replacing { name, chunks } => {
                write!(f, "Volume {name}: placed new replicas for {}", counted(chunks, "chunk"))
            }
            EventKind::MetadataRestored { lineage } => {
                write!(
                    f,
                    "Restored metadata (lineage {lineage}); volumes are frozen until their drives report"
                )
            }
            EventKind::Unfrozen { name } => write!(f, "Volume {name} is unfrozen: its drives have reported"),
            EventKind::Adopted { name, branch } => write!(f, "Adopted volume {name} ({branch})"),
            EventKind::NameSuperseded { name, instead } => write!(
                f,
                "A recovered volume {name} is now named {instead}, because another volume had that name later"
            ),
            EventKind::Discarded { name, branch } => {
                write!(f, "Discarded the found replicas of volume {name} ({branch})")
            }
            EventKind::DriveLost { drive } => write!(f, "Marked drive {drive} as permanently lost"),
            EventKind::SnapshotSealed { names } => write!(f, "Created {}", snapshots(names)),
            EventKind::SealAborted { names } => {
                write!(f, "Aborted {}: writes were not flushed in time", snapshots(names))
            }
            EventKind::SnapshotDeleted { name } => write!(f, "Deleted snapshot {name}"),
            EventKind::SnapshotRenamed { from, to } => write!(f, "Renamed snapshot {from} to {to}"),
            EventKind::VolumeCloned { name, from } => write!(f, "Created volume {name} as a clone of {from}"),
            EventKind::Flattened { name } => write!(f, "Flattened volume {name}"),
            EventKind::Consolidated { name } => write!(f, "Consolidated volume {name}"),
            EventKind::RolledBack { name, to } => write!(f, "Rolled back volume {name} to {to}"),
            EventKind::VolumeTrashed { name, until_ms, forced } => {
                let reason = forced.as_ref().map_or_else(String::new, |r| format!("; forced: {r}"));
                write!(f, "Moved volume {name} to the trash until {}{reason}", format_date(*until_ms))
            }
            EventKind::PolicyCreated { name } => write!(f, "Created policy {name}"),
            EventKind::PolicyDeleted { name } => write!(f, "Deleted policy {name}"),
            EventKind::PolicyAttached { policy, name } => {
                write!(f, "Attached policy {policy} to volume {name}")
            }
            EventKind::PolicyDetached { policy, name } => {
                write!(f, "Detached policy {policy} from volume {name}")
            }
            EventKind::PolicyPruned { names } => {
                write!(f, "Deleted {}: expired by policy", snapshots(names))
            }
            EventKind::QuotaSet { name, max: Some(max) } => {
                write!(f, "Set the snapshot quota of volume {name} to {max}")
            }
            EventKind::QuotaSet { name, max: None } => {
                write!(f, "Removed the snapshot quota of volume {name}")
            }
            EventKind::VolumeRestored { name, was } if name == was => {
                write!(f, "Restored volume {name} from the trash")
            }
            EventKind::VolumeRestored { name, was } => {
                write!(f, "Restored volume {was} from the trash as {name}")
            }
            EventKind::SnapshotProtected { name, until_ms: 0, forced: None } => {
                write!(f, "Removed the protection of snapshot {name}")
            }
            EventKind::SnapshotProtected { name, until_ms, forced: None } => {
                write!(f, "Protected snapshot {name} until {}", format_date(*until_ms))
            }
            EventKind::SnapshotProtected { name, until_ms: 0, forced: Some(reason) } => {
                write!(f, "Force-removed the protection of snapshot {name}: {reason}")
            }
            EventKind::SnapshotProtected { name, until_ms, forced: Some(reason) } => {
                write!(
                    f,
                    "Shortened the protection of snapshot {name} to {}: {reason}",
                    format_date(*until_ms)
                )
            }
        }
    }
}

/// Formats names as `snapshot v@a` or `snapshots v@a, w@a`.
fn snapshots(names: &[String]) -> String {
    format!("snapshot{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}

/// Describes why a replica was marked stale.
pub fn cause_text(cause: ChangeCause) -> &'static str {
    match cause {
        ChangeCause::Disconnected => "the connection was lost",
        ChangeCause::Timeout => "a request timed out",
        ChangeCause::Reported => "its node reported a fault",
        ChangeCause::InDoubt => "its drive may have lost unflushed writes",
        ChangeCause::LostFlushed => "its drive lost writes that it had reported as flushed",
        ChangeCause::TooSlow => "the replica is much slower than its peers",
        ChangeCause::Promoted(_) => "other replicas were promoted",
        ChangeCause::Removed => "the replica is no longer needed",
        ChangeCause::Withdrawn => "a membership change was withdrawn",
    }
}

impl MetaState {
    /// Appends an event, and evicts the oldest one if the log is full.
    pub(crate) fn log_event(&mut self, at_ms: u64, kind: EventKind) {
        self.header.last_event += 1;
        let number = self.header.last_event;
        self.events.insert(number, EventRecord { at_ms, kind, caller: None });
        self.mark_dirty(Key::Event(number));
        while self.events.len() > EVENTS_MAX {
            if let Some((old, _)) = self.events.pop_first() {
                self.mark_dirty(Key::Event(old));
            }
        }
    }
}
