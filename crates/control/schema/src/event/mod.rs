//! The kinds of events in the log that `blockctl events` shows, with their severity and wording.

mod kinds;
mod parts;

pub use parts::{KeyEvent, PoolEvent, ProvisioningEvent};

use crate::access::AccessEvent;
use crate::catalog::CatalogEvent;
use crate::event::kinds::events;
use crate::rows::{DownCause, Fill, NewEvent};
use crate::v1::{EventKind as Kind, Severity};
use proto::compat::FeatureLevel;
use proto::control::{ChangeCause, SessionKind};
use proto::limits::JUMP_HOLD_MS;
use proto::names::project_of;
use proto::text::{count as counted, format_date, format_ms, format_size};
use proto::{BranchId, DriveId, Epoch};

events! {
    /// An event. Its message shows the meaning of each field.
    ///
    /// Objects, including nodes, are given by the names that they had at the time. `forced` holds the
    /// administrator's reason. The log stores only the kind, the severity and the message.
    pub enum EventKind {
        ClusterCreated { name: String } => format!("Created cluster {name}"),
        SettingChanged { key: String, value: String } => format!("Set {key} to {value}"),
        ClockJumped { from_ms: u64, to_ms: u64 } => format!(
            "The clock jumped from {} to {}{}; plans delete no snapshots for {}",
            format_date(*from_ms),
            format_date(*to_ms),
            if to_ms > from_ms { ", or no metadata server ran in between" } else { "" },
            format_ms(JUMP_HOLD_MS)
        ),
        NodeAdded { name: String } => format!("Added host {name}"),
        NodeRemoved { name: String } => format!("Removed host {name}"),
        NodeReadmitted { name: String } => format!("Host {name} may rejoin with a new state directory"),
        NodeDown { name: String, cause: DownCause } => match cause {
            DownCause::NoHeartbeat => format!("Host {name} is down: no heartbeat"),
            DownCause::Isolated => format!("Host {name} is down: it reaches fewer than half of its peers"),
            DownCause::Stopped => format!("Host {name} was stopped"),
        },
        NodeUp { name: String, down_ms: u64 } => format!("Host {name} is up after {}", format_ms(*down_ms)),
        NodeDrain { name: String, drain: bool } => match drain {
            true => format!("Draining host {name}"),
            false => format!("Host {name} accepts copies again"),
        },
        DriveAdded { drive: DriveId, node: String } => format!("Added drive {drive} on host {node}"),
        DriveDown { drive: DriveId, node: String } => {
            format!("Drive {drive} on host {node} is down: it is not mounted yet, or has failed")
        },
        DriveUp { drive: DriveId, node: String, down_ms: u64 } => {
            format!("Drive {drive} on host {node} is up after {}", format_ms(*down_ms))
        },
        DriveRolledBack { drive: DriveId, node: String, stale: u32, last: u32 } => format!(
            "Drive {drive} on host {node} was restored from an image or copied: {} marked stale, {} without \
             another in-sync copy",
            counted(stale, "copy"),
            counted(last, "chunk")
        ),
        DriveRetired { drive: DriveId, retire: bool } => match retire {
            true => format!("Draining drive {drive}"),
            false => format!("Drive {drive} accepts copies again"),
        },
        DriveRemoved { drive: DriveId } => format!("Removed drive {drive}"),
        VolumeCreated { name: String, size: u64 } => format!("Creating volume {name} ({})", format_size(*size)),
        VolumeReady { name: String } => format!("Volume {name} is ready"),
        VolumeDeleted { name: String, forced: Option<String> } => match forced {
            None => format!("Deleted volume {name}"),
            Some(reason) => format!("Force-deleted volume {name}: {reason}"),
        },
        VolumeRenamed { from: String, to: String } => format!("Renamed volume {from} to {to}"),
        VolumeResized { name: String, from: u64, to: u64 } => {
            let verb = if to > from { "Grew" } else { "Shrank" };
            format!("{verb} volume {name} from {from} to {to} bytes")
        },
        VolumeClassChanged { name: String, copies: u8, min_in_sync: u8 } => {
            format!("Set volume {name} to copies={copies} min-in-sync={min_in_sync}")
        },
        Attached { name: String, node: String, epoch: Epoch, kind: SessionKind, forced: bool } => {
            let action = match kind {
                SessionKind::Guest => format!("Volume {name} is attached"),
                SessionKind::Maintenance => format!("Started a maintenance session for volume {name}"),
            };
            let forced = if *forced { " (forced)" } else { "" };
            format!("{action} on host {node}{forced}")
        },
        Detached { name: String, epoch: Epoch, clean: bool } => {
            let how = if *clean { "cleanly" } else { "uncleanly" };
            format!("Volume {name} was detached {how}")
        },
        Released { name: String, epoch: Epoch } => {
            format!("Volume {name}: released its session")
        },
        Stale { name: String, drive: DriveId, chunks: u32, cause: ChangeCause } => {
            format!("Volume {name}: {} on drive {drive} became stale: {}", counted(chunks, "copy"), cause_text(*cause))
        },
        InSync { name: String, drive: DriveId, chunks: u32 } => {
            format!("Volume {name}: {} on drive {drive} became in-sync", counted(chunks, "copy"))
        },
        PlacementRetried { name: String, failed: Vec<DriveId>, chunks: u32 } => format!(
            "Volume {name}: relocated {} to avoid {}",
            counted(chunks, "new chunk"),
            counted(failed.len(), "unavailable or full drive")
        ),
        Replacing { name: String, chunks: u32 } => {
            format!("Volume {name}: placed new copies for {}", counted(chunks, "chunk"))
        },
        SnapshotSealed { names: Vec<String> } => format!("Created {}", snapshots(names)),
        SealAborted { names: Vec<String> } => {
            format!("Aborted {}: writes were not flushed in time", snapshots(names))
        },
        SnapshotDeleted { name: String } => format!("Deleted snapshot {name}"),
        SnapshotRenamed { from: String, to: String } => format!("Renamed snapshot {from} to {to}"),
        VolumeCloned { name: String, from: String } => format!("Created volume {name} as a clone of {from}"),
        RolledBack { name: String, to: String } => format!("Rolled back volume {name} to {to}"),
        Flattened { name: String } => format!("Flattened volume {name}"),
        Consolidated { name: String } => format!("Consolidated volume {name}"),
        SnapshotProtected { name: String, until_ms: u64, forced: Option<String> } => match (until_ms, forced) {
            (0, None) => format!("Removed the protection of snapshot {name}"),
            (_, None) => format!("Protected snapshot {name} until {}", format_date(*until_ms)),
            (0, Some(reason)) => format!("Force-removed the protection of snapshot {name}: {reason}"),
            (_, Some(reason)) => {
                format!("Shortened the protection of snapshot {name} to {}: {reason}", format_date(*until_ms))
            }
        },
        VolumeTrashed { name: String, until_ms: u64, forced: Option<String> } => {
            let reason = forced.as_ref().map_or_else(String::new, |r| format!("; forced: {r}"));
            format!("Moved volume {name} to the trash until {}{reason}", format_date(*until_ms))
        },
        VolumeRestored { name: String, was: String } => match name == was {
            true => format!("Restored volume {name} from the trash"),
            false => format!("Restored volume {was} from the trash as {name}"),
        },
        PolicyPruned { names: Vec<String> } => format!("Deleted {}: expired by the plan", snapshots(names)),
        QuotaSet { name: String, max: Option<u32> } => match max {
            Some(max) => format!("Set the snapshot quota of volume {name} to {max}"),
            None => format!("Removed the snapshot quota of volume {name}"),
        },
        Shrinking { name: String, from: u64, to: u64, discard: bool } => {
            let condition =
                if *discard { ", discarding data beyond the new size" } else { ", if no data is beyond the new size" };
            format!("Shrinking volume {name} from {from} to {to} bytes{condition}")
        },
        DriveUsage { drive: DriveId, node: String, fill: Option<Fill>, percent: u32 } => match fill {
            Some(Fill::Full) => format!("Drive {drive} on host {node} is {percent}% full and refuses allocations"),
            Some(_) => format!("Drive {drive} on host {node} is {percent}% full"),
            None => format!("Drive {drive} on host {node} is below all usage thresholds: {percent}% used"),
        },
        Drained { of: String } => format!("Finished draining {of}"),
        Balanced => "Finished balancing copies across drives".into(),
        BadBlocks { name: String, drive: DriveId, found: u64, repaired: u64 } => format!(
            "Volume {name}: {} found on drive {drive}, {repaired} repaired from other copies",
            counted(found, "bad block")
        ),
        BlocksLost { name: String, blocks: u64, first: u64 } => format!(
            "Volume {name}: no in-sync copy could read {}, starting at byte {first}; reads there fail \
             until a copy can be read again or the data is overwritten",
            counted(blocks, "block")
        ),
        ReplicaDiffers { name: String, drive: DriveId } => {
            format!("Volume {name}: verification found that the copy on drive {drive} differs")
        },
        MetadataRestored { lineage: u32 } => {
            format!("Restored metadata (lineage {lineage}); volumes are frozen until their drives report")
        },
        Unfrozen { name: String } => format!("Volume {name} is unfrozen: its drives have reported"),
        Adopted { name: String, branch: BranchId } => format!("Adopted volume {name} ({branch})"),
        NameSuperseded { name: String, instead: String } => {
            format!("A recovered volume {name} is now named {instead}, because another volume had that name later")
        },
        Discarded { name: String, branch: BranchId } => {
            format!("Discarded the found copies of volume {name} ({branch})")
        },
        DriveLost { drive: DriveId } => format!("Marked drive {drive} as permanently lost"),
        LossAccepted { name: String, reason: String } => {
            format!("Accepted the possible loss of unflushed writes on volume {name}: {reason}")
        },
        StaleAccepted { name: String, chunks: u64, since_ms: Option<u64>, snapshots: u64, reason: String } => {
            format!(
                "Accepted stale copies for {} of volume {name}, giving up writes since {} and parts of {}: {reason}",
                counted(chunks, "chunk"),
                since_ms.map_or_else(|| "an unknown time".to_owned(), format_date),
                counted(snapshots, "snapshot")
            )
        },
        MigrationAllowed { name: String, from: String, to: String, force: Option<String> } => match force {
            None => format!("Allowed migration of volume {name} from host {from} to host {to}"),
            Some(reason) => format!("Allowed forced takeover of volume {name} from {from} by {to}: {reason}"),
        },
        HandedOver { name: String, from: String, to: String } => {
            format!("Handed over volume {name} from host {from} to host {to}")
        },
        Access(event: AccessEvent) as event.into() => event.to_string(),
        NodeMaintenance { name: String, on: bool } => match on {
            true => format!("Host {name} is in maintenance"),
            false => format!("Host {name} has left maintenance"),
        },
        LevelRaised { from: FeatureLevel, to: FeatureLevel } => {
            format!("Raised the feature level from {from} to {to}")
        },
        Provisioning(event: ProvisioningEvent) as event.into() => event.to_string(),
        Catalog(event: CatalogEvent) as event.into() => event.to_string(),
        Pools(event: PoolEvent) as event.into() => event.to_string(),
        Keys(event: KeyEvent) as event.into() => event.to_string(),
        NodeRenamed { from: String, to: String } => format!("Renamed host {from} to {to}"),
        DriveMoved { drive: DriveId, from: String, to: String } => {
            format!("Drive {drive} has moved from host {from} to host {to}")
        },
        DriveGrown { drive: DriveId, node: String, capacity: u64 } => {
            format!("Drive {drive} on host {node} has grown to {}", proto::text::format_size(*capacity))
        },
        HistoryShortened { names: Vec<String>, drive: DriveId, for_memory: bool } => format!(
            "Dropped the oldest rewind history of {}, because drive {drive} is short of {}",
            proto::text::abbreviate(names),
            if *for_memory { "history memory" } else { "space" }
        ),
    }
}

impl EventKind {
    /// Returns the volume or snapshot of an event that a project can cause without being its caller.
    fn subject(&self) -> Option<&String> {
        match self {
            EventKind::VolumeCreated { name, .. }
            | EventKind::VolumeReady { name, .. }
            | EventKind::VolumeDeleted { name, .. }
            | EventKind::VolumeResized { name, .. }
            | EventKind::VolumeClassChanged { name, .. }
            | EventKind::Attached { name, .. }
            | EventKind::Detached { name, .. }
            | EventKind::Released { name, .. }
            | EventKind::Stale { name, .. }
            | EventKind::InSync { name, .. }
            | EventKind::PlacementRetried { name, .. }
            | EventKind::Replacing { name, .. }
            | EventKind::SnapshotDeleted { name, .. }
            | EventKind::VolumeCloned { name, .. }
            | EventKind::RolledBack { name, .. }
            | EventKind::Flattened { name, .. }
            | EventKind::Consolidated { name, .. }
            | EventKind::VolumeTrashed { name, .. }
            | EventKind::VolumeRestored { name, .. }
            | EventKind::HandedOver { name, .. }
            | EventKind::VolumeRenamed { to: name, .. }
            | EventKind::Catalog(CatalogEvent::Configured { name, .. } | CatalogEvent::Expired { name })
            | EventKind::Pools(PoolEvent::Placed { name, .. } | PoolEvent::Moved { name, .. })
            | EventKind::Provisioning(
                ProvisioningEvent::Unpublished { name, .. } | ProvisioningEvent::Migrated { name, .. },
            ) => Some(name),
            EventKind::Keys(KeyEvent::Destroyed { volume, .. }) => volume.as_ref(),
            EventKind::SnapshotSealed { names }
            | EventKind::SealAborted { names }
            | EventKind::PolicyPruned { names }
            | EventKind::HistoryShortened { names, .. } => names.first(),
            _ => None,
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
            | EventKind::HistoryShortened { .. }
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
            _ => Severity::Info,
        }
    }
}

impl From<EventKind> for NewEvent {
    fn from(event: EventKind) -> NewEvent {
        NewEvent {
            kind: Kind::from(&event).into(),
            severity: event.severity().into(),
            text: event.to_string(),
            project: event.subject().and_then(|name| project_of(name)).map(String::from),
        }
    }
}

impl NewEvent {
    /// The longest text that [`NewEvent::info`] keeps, in bytes.
    pub const TEXT_MAX: usize = 1000;

    /// Returns an event that needs no attention. `text` is reduced to one line of limited length.
    #[must_use]
    pub fn info(kind: Kind, text: &str) -> NewEvent {
        let text = text[..text.floor_char_boundary(Self::TEXT_MAX)].replace(char::is_control, " ");
        NewEvent { kind: kind.into(), severity: Severity::Info.into(), text, project: None }
    }

    /// Counts the event against the project of the volume or guest with this name.
    #[must_use]
    pub fn about(self, name: &str) -> NewEvent {
        NewEvent { project: project_of(name).map(String::from), ..self }
    }

    /// Like [`NewEvent::info`], for an event that needs attention.
    #[must_use]
    pub fn warning(kind: Kind, text: &str) -> NewEvent {
        NewEvent { severity: Severity::Warn.into(), ..NewEvent::info(kind, text) }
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
        ChangeCause::Reported => "its host reported a fault",
        ChangeCause::InDoubt => "its drive may have lost unflushed writes",
        ChangeCause::LostFlushed => "its drive lost writes that it had reported as flushed",
        ChangeCause::Differs => "its contents differ from those of the other copies",
        ChangeCause::Absent => "it stayed absent after a power failure, so unflushed writes may be lost",
        ChangeCause::TooSlow => "the copy is much slower than its peers",
        ChangeCause::Promoted(_) => "other copies were promoted",
        ChangeCause::Removed => "the copy is no longer needed",
        ChangeCause::Withdrawn => "a membership change was withdrawn",
    }
}
