//! Makes the trash give way when a guest's write would fail (`docs/decisions/0067-guests-come-first.md`).
//!
//! A session whose write finds a drive full keeps asking the leader whether to wait. Nothing here has a timer: all
//! decisions are made in response to those requests, so nothing is erased unless a write is waiting at that moment.
//!
//! # Invariants
//!
//! - Only a guest's write erases anything, never that of a restore, a drill or an import.
//! - The health warning `TRASH_AT_RISK` has named a volume before it is erased.
//! - Nothing is erased while balancing keeps moving replicas off the drive.
//! - No volume goes while the drive has rewind history that can be dropped instead.
//! - One volume goes at a time: the oldest that has data on a full drive. The next goes only if the write still waits
//!   after the drive has freed the previous one.
//! - Nothing is erased if the write also needs a drive on which nothing can be freed.

mod driver;

use proto::{DriveId, Time};
use std::collections::BTreeMap;

/// A period during which writes have been waiting for one drive.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    began: Time,
    last_request: Time,
    /// The last time at which the drive was freeing space, or had not raised its warning yet.
    unsettled: Time,
    /// How often the rewind history has been shortened.
    cuts: u32,
    /// The number of replicas on the drive at the last request.
    replicas: u64,
    /// When that number last fell, or else `began`.
    relieved: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Shortages {
    drives: BTreeMap<DriveId, Shortage>,
}
