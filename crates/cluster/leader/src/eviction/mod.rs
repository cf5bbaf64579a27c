//! Makes rewind histories and the trash give way on a full drive (`docs/decisions/0067-guests-come-first.md`).
//!
//! A session whose write finds a drive full keeps asking the leader whether to wait. The decisions are made in response
//! to those requests. Without a waiting write, only history that is older than an hour goes, above `critical_percent`.
//!
//! # Invariants
//!
//! - Only a guest's write erases anything, never that of a restore, a drill or an import.
//! - The health warning `TRASH_AT_RISK` has named a volume before it is erased.
//! - Nothing is erased while balancing keeps moving replicas off the drive.
//! - Nothing is erased for its space unless the candidates together free enough on the drive (`choice.rs`).
//! - No volume goes while the drive has useful rewind history that can be dropped instead.
//! - One volume gives way at a time. The next step follows only if the write still waits after the drive has had time
//!   to free the space.
//! - Nothing is erased if the write also needs a drive on which nothing can be freed.

mod choice;
mod driver;

use proto::{DriveId, Time, VolumeId};
use std::collections::BTreeMap;

/// A shortening of one volume's rewind history.
#[derive(Clone, Copy, Debug)]
struct Cut {
    volume: VolumeId,
    /// How often in a row this volume's history has been shortened.
    count: u32,
    at: Time,
}

/// A period during which writes have been waiting for one drive.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    began: Time,
    last_request: Time,
    /// The last time at which the drive was freeing space, or had not raised its warning yet.
    unsettled: Time,
    /// When the current measurements of the drive began.
    measured: Option<Time>,
    last_cut: Option<Cut>,
    /// The number of replicas on the drive at the last request.
    replicas: u64,
    /// When that number last fell, or else `began`.
    relieved: Time,
}

impl Shortage {
    fn cuts_of(&self, volume: VolumeId) -> u32 {
        self.last_cut.filter(|cut| cut.volume == volume).map_or(0, |cut| cut.count)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Shortages {
    drives: BTreeMap<DriveId, Shortage>,
    /// When the drives above `critical_percent` are examined next.
    next_check: Time,
    /// The drives that this check leaves alone, and until when.
    resting: BTreeMap<DriveId, Time>,
}
