//! The events of encryption, pools and publications.

use crate::event::kinds::events;
use crate::rows::Placement;
use crate::v1::{EventKind as Kind, Media};
use proto::DriveId;
use proto::keys::DataKeyId;
use proto::text::{abbreviate, count as counted};

events! {
    /// An event that concerns data keys.
    pub enum KeyEvent {
        Rewrapped { count: u64, wrapping_key: String } as Kind::KeysRewrapped => {
            format!("Wrapped {} with {wrapping_key}", counted(*count, "data key"))
        },
        Imported { count: u64 } as Kind::KeysImported => format!("Imported {}", counted(*count, "data key")),
        Destroyed { key: DataKeyId, volume: Option<String> } as Kind::KeyDestroyed => match volume {
            Some(name) => format!("Destroyed key {key} of volume {name}"),
            None => format!("Destroyed key {key}"),
        },
    }
}

events! {
    /// An event that concerns pools or placements.
    pub enum PoolEvent {
        Created { pool: String } as Kind::PoolCreated => format!("Created pool {pool}"),
        Deleted { pool: String } as Kind::PoolDeleted => format!("Deleted pool {pool}"),
        Assigned { pool: String, drives: Vec<DriveId> } as Kind::DrivesAssigned => {
            let names = Vec::from_iter(drives.iter().map(DriveId::to_string));
            format!("Assigned {} to pool {pool}: {}", counted(names.len(), "drive"), abbreviate(&names))
        },
        MediaSet { drive: DriveId, media: Option<Media> } as Kind::DriveMediaSet => match media {
            Some(media) => format!("Set the media type of drive {drive} to {media}"),
            None => format!("Drive {drive} has its detected media type again"),
        },
        Placed { name: String, to: Placement } as Kind::VolumePlaced => {
            format!("Volume {name} now belongs to {to}")
        },
        Moving { name: String, to: Placement } as Kind::VolumeMoving => format!("Moving volume {name} to {to}"),
        Moved { name: String, to: Placement } as Kind::VolumeMoved => format!("Moved volume {name} to {to}"),
        Cleared as Kind::DrivesCleared => "Moved all copies off the drives that changed pools".into(),
    }
}

events! {
    /// An event that concerns a published volume.
    pub enum ProvisioningEvent {
        Published { name: String, host: String, read_only: bool } as Kind::VolumePublished => {
            format!("Published volume {name} to host {host}{}", if *read_only { " (read-only)" } else { "" })
        },
        Unpublished { name: String, host: String } as Kind::VolumeUnpublished => {
            format!("Unpublished volume {name} from host {host}")
        },
        Retired { name: String, to: String } as Kind::VolumeRetired => {
            format!("Deleted volume {name}, which remains as {to} until its last snapshot is deleted")
        },
        Migrated { name: String, from: String, to: String } as Kind::HandedOver => {
            format!("Host {to} has begun to write volume {name}, so host {from} is fenced: only one host can write")
        },
    }
}
