//! Writes the state machine's notices to the log.

use node::event::Notice;
use proto::BranchId;
use store::event::Notice as StoreNotice;
use tracing::{error, info, warn};
use volume::event::Notice as VolumeNotice;

/// Logs one notice at a level that matches its severity.
pub fn log(notice: &Notice) {
    match notice {
        Notice::Store { drive, notice } => log_store(&or_empty(drive.as_ref()), notice),
        Notice::Volume { branch, name, notice } => log_volume(name, *branch, notice),
        Notice::LinkUp { node } => info!(peer = %node, "link up"),
        Notice::LinkDown { node } => warn!(peer = %node, "link down"),
        Notice::HandshakeRefused { node, refusal } => {
            warn!(peer = or_empty(node.as_ref()), reason = %refusal, "handshake refused");
        }
        Notice::BadFrame { node, error } => {
            warn!(peer = or_empty(node.as_ref()), %error, "invalid frame from a peer; connection closed");
        }
        Notice::DriveRolledBack { drive } => {
            error!(%drive, "drive was restored from an image or copied and will not serve")
        }
        Notice::DriveNotConfirmed { drive, refusal } => {
            let reason = node::describe_refusal(refusal);
            warn!(%drive, reason, "metad refused to confirm the drive; retrying");
        }
        Notice::Verified { request, state } => info!(%request, ?state, "volume verification finished"),
        Notice::SessionClosed { branch, reason } => info!(%branch, ?reason, "session closed"),
    }
}

fn log_store(drive: &str, notice: &StoreNotice) {
    match notice {
        StoreNotice::BadBlock { branch, chunk, block } => warn!(drive, %branch, %chunk, block, "bad block"),
        StoreNotice::BadPage { records, page } => {
            let zone = if *records { "records" } else { "table" };
            warn!(drive, zone, page, "corrupt metadata page; rewriting it");
        }
        StoreNotice::SpaceLow { free_extents } => warn!(drive, free_extents, "drive is low on space"),
        other => info!(drive, event = ?other, "drive event"),
    }
}

fn log_volume(volume: &str, branch: BranchId, notice: &VolumeNotice) {
    match notice {
        VolumeNotice::Dropping { drive, chunks, cause } => {
            warn!(volume, %branch, %drive, chunks, ?cause, "marking replicas stale");
        }
        VolumeNotice::Waiting { reason } => warn!(volume, %branch, ?reason, "I/O is blocked"),
        VolumeNotice::BadOnAllReplicas { chunk, block } => {
            error!(volume, %branch, %chunk, block, "block is corrupt on every replica");
        }
        VolumeNotice::WritesPaused { generation, span } => {
            info!(volume, %branch, %generation, duration_us = span.0 / 1000, "writes paused for a snapshot");
        }
        other => info!(volume, %branch, event = ?other, "volume event"),
    }
}

/// Formats an id that may not be known yet.
fn or_empty(id: Option<&impl ToString>) -> String {
    id.map(ToString::to_string).unwrap_or_default()
}
