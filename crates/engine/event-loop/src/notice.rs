//! Writes the state machine's notices to the log.
//!
//! The node's state machine does no I/O, so it reports what an operator should know as *notices*, and the event loop
//! calls [`log`] for each. They come from the node itself, from a drive's store, or from a volume's *session*, which is
//! its only writer. A *branch* is the volume's line of history. It is replicated in *chunks*, each with copies on
//! several drives.

use node::event::Notice;
use proto::control::ChangeCause;
use proto::{BranchId, DriveId};
use replication::event::{CloseReason, Notice as VolumeNotice};
use store::event::{MetadataKind, Notice as StoreNotice};
use tracing::field::display;
use tracing::{error, info, warn};

/// Logs one notice at a level that matches its severity.
pub fn log(notice: &Notice) {
    match notice {
        Notice::Store { drive, notice } => log_store(*drive, notice),
        Notice::Volume { branch, name, notice } => log_volume(name, *branch, notice),
        Notice::LinkUp { node } => info!(peer = %node, "link up"),
        Notice::LinkDown { node } => warn!(peer = %node, "link down"),
        Notice::HandshakeRefused { node, refusal } => {
            warn!(peer = node.map(display), reason = %refusal, "handshake refused");
        }
        Notice::BadFrame { node, error } => {
            warn!(peer = node.map(display), %error, "invalid frame from a peer; connection closed");
        }
        Notice::DriveRolledBack { drive } => {
            error!(%drive, "drive was restored from an image or copied and will not serve")
        }
        Notice::DriveNotConfirmed { drive, refusal } => {
            let reason = node::describe_refusal(refusal);
            warn!(%drive, reason, "the cluster refused to confirm the drive; retrying");
        }
        Notice::Verified { request, state } => {
            let branch = state.branch;
            let verified_bytes = state.verified_bytes;
            let faulty_drives = state.faulty.len();
            let error = state.error.as_deref();
            info!(%request, %branch, verified_bytes, faulty_drives, error, "volume verification finished");
        }
        Notice::SessionClosed { branch, reason } => {
            info!(%branch, reason = close_code(*reason), "session closed")
        }
    }
}

/// Logs a store's notice. The field `drive` is omitted during the mount, when the id is not known yet.
fn log_store(drive: Option<DriveId>, notice: &StoreNotice) {
    let drive = drive.map(display);
    match notice {
        StoreNotice::BadBlock { branch, chunk, block } => warn!(drive, %branch, %chunk, block, "bad block"),
        StoreNotice::BadPage { kind, page } => {
            let zone = match kind {
                MetadataKind::Log => "table-log",
                MetadataKind::Checksums => "checksums",
            };
            warn!(drive, zone, page, "corrupt metadata page; rewriting it");
        }
        StoreNotice::SpaceLow { free_extents } => warn!(drive, free_extents, "drive is low on space"),
        StoreNotice::Repaired { branch, chunk, block } => {
            info!(drive, %branch, %chunk, block, "block rewritten")
        }
        StoreNotice::DiscardRefused { errno } => {
            let error = std::io::Error::from_raw_os_error(*errno);
            info!(drive, %error, "the device refused a discard; freed space will not be discarded");
        }
        StoreNotice::JournalFull => info!(drive, "journal is full; writes wait for a checkpoint"),
        StoreNotice::Recovered { batches, bytes } => {
            info!(drive, batches, bytes, "journal replayed");
        }
    }
}

fn log_volume(volume: &str, branch: BranchId, notice: &VolumeNotice) {
    match notice {
        VolumeNotice::Dropping { drive, chunks, cause } => {
            warn!(volume, %branch, %drive, chunks, cause = cause_code(*cause), "marking copies stale");
        }
        VolumeNotice::Waiting { reason } => warn!(volume, %branch, reason = reason.code(), "I/O is blocked"),
        VolumeNotice::WaitEnded { reason } => info!(volume, %branch, reason = reason.code(), "wait ended"),
        VolumeNotice::BadOnAllReplicas { chunk, block } => {
            error!(volume, %branch, %chunk, block, "block is corrupt on every copy");
        }
        VolumeNotice::WritesPaused { generation, span } => {
            info!(volume, %branch, %generation, duration_us = span.0 / 1000, "writes paused for a snapshot");
        }
        VolumeNotice::Outdated { chunk, drive } => {
            error!(volume, %branch, %chunk, %drive, "copy lacks flushed writes; resyncing it");
        }
        VolumeNotice::ComparisonUndecided { chunk } => {
            error!(volume, %branch, %chunk, "copies differ, and none is known to be complete; see blockctl status");
        }
        VolumeNotice::InvalidResponses { chunk, drive } => {
            error!(volume, %branch, %chunk, %drive, "copy sends invalid data; check its host's memory and network");
        }
        VolumeNotice::ResyncStarted { chunk, target } => {
            info!(volume, %branch, %chunk, drive = %target, "resync started");
        }
        VolumeNotice::PromotingEmpty { target, chunks } => {
            info!(volume, %branch, drive = %target, chunks, "empty copies need no resync");
        }
        VolumeNotice::Promoted { chunk, target, bytes_moved } => {
            info!(volume, %branch, %chunk, drive = %target, bytes_moved, "copy is in sync");
        }
        VolumeNotice::Repaired { chunk, block, drive } => {
            info!(volume, %branch, %chunk, block, %drive, "corrupt block repaired from another copy");
        }
        VolumeNotice::Reconciled { extents } => info!(volume, %branch, extents, "copies reconciled"),
        VolumeNotice::GuestsSpared => {
            info!(volume, %branch, "the copies in doubt have lost no write; the guest continues");
        }
    }
}

fn close_code(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Clean => "clean",
        CloseReason::Fenced => "superseded-by-newer-session",
        CloseReason::Aborted => "aborted",
        CloseReason::PossibleDataLoss => "possible-data-loss",
    }
}

fn cause_code(cause: ChangeCause) -> &'static str {
    match cause {
        ChangeCause::Disconnected => "disconnected",
        ChangeCause::Timeout => "timeout",
        ChangeCause::Reported => "reported-error",
        ChangeCause::InDoubt => "in-doubt",
        ChangeCause::LostFlushed => "lost-flushed-writes",
        ChangeCause::Differs => "contents-differ",
        ChangeCause::TooSlow => "too-slow",
        ChangeCause::Promoted(_) => "promoted",
        ChangeCause::Removed => "removed",
        ChangeCause::Absent => "absent",
        ChangeCause::Withdrawn => "withdrawn",
    }
}
