//! The one account of the space that jobs may take (`docs/decisions/0067-guests-come-first.md`).
//!
//! Jobs may fill a drive up to its *ceiling*, which lies [`GUEST_MARGIN_PERCENT`] below `full_percent`. A job reserves
//! what it has yet to write, and keeps renewing that. Guests are not bound by reservations. If they take the space, the
//! next renewal is refused and the job stops.
//!
//! Reservations exist only in the leader's memory. A new leader learns them from the renewals.
//!
//! # Invariants
//!
//! - When a reservation is granted, it fits on each drive beside the reported usage and all other reservations.
//! - A refused holder has no space reserved, so of two jobs that no longer fit together, one can continue.

mod driver;

use proto::{BranchId, DriveId, JobId, Time, VolumeId};
use std::collections::BTreeMap;

/// The part of a drive below `full_percent` that jobs leave to guests.
const GUEST_MARGIN_PERCENT: u64 = 5;

/// Bytes on each drive.
type Amounts = BTreeMap<DriveId, u64>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Holder {
    /// A flatten or a consolidation.
    Session(BranchId, JobId),
    /// A client that fills the volume, such as a restore or an import.
    Writer(VolumeId),
    /// The resyncs that give the volume more copies.
    Copies(VolumeId),
}

#[derive(Debug)]
struct Grant {
    bytes: Amounts,
    until: Time,
    /// The job has ended. The grant remains until the heartbeats show what the job has written.
    is_released: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Reservations {
    grants: BTreeMap<Holder, Grant>,
}
