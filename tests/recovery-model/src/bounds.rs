//! The scope of one search.

use proto::bugs::Bug;

/// A kind of fault. Each strikes at any moment, and on any drive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Fault {
    /// One drive ignores all flushes. This is a property of the drive, and has no effect without a loss of power.
    Liar,
    /// Any set of hosts loses power, with or without the session's. Each returns at any later time, or never.
    PowerLoss,
    /// A drive loses its cache, and is mounted again at once within the same process.
    Remount,
    /// The processes of any set of hosts die, with or without the session's. The drives keep their caches.
    Crash,
    /// One host is unreachable for any length of time.
    Outage,
    /// One block of one replica becomes corrupt.
    BadBlock,
    /// One block of one replica cannot be read for a while.
    ReadError,
}

/// The limits within which every order of events is tried.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The number of copies, from 1 to 3. `min_in_sync` has its default.
    pub copies: u8,
    /// The number of the guest's writes and discards, up to 4. One block has flushed data from the start.
    pub writes: u8,
    /// How many of them may be in flight together.
    pub in_flight: usize,
    /// Whether metad may move one replica to a further drive, as in a drain or a rebuild.
    pub has_move: bool,
    /// Whether the volume is a clone, in which no write can make a block absent again.
    pub is_clone: bool,
    /// The faults. They happen in any order, and any of them may stay away.
    pub faults: Vec<Fault>,
    /// The seeded bug that is switched on.
    pub bug: Option<Bug>,
}

impl Bounds {
    /// Returns the bounds for a volume that is no clone, with one write at a time and without a move.
    pub fn new(copies: u8, writes: u8, faults: &[Fault]) -> Bounds {
        let faults = faults.to_vec();
        Bounds { copies, writes, in_flight: 1, has_move: false, is_clone: false, faults, bug: None }
    }

    /// Adds a move.
    #[must_use]
    pub fn with_move(self) -> Bounds {
        Bounds { has_move: true, ..self }
    }

    /// Makes the volume a clone.
    #[must_use]
    pub fn of_clone(self) -> Bounds {
        Bounds { is_clone: true, ..self }
    }

    /// Lets two writes be in flight together, and reach each drive in either order if their extents differ.
    #[must_use]
    pub fn concurrent(self) -> Bounds {
        Bounds { in_flight: 2, ..self }
    }

    /// Switches a seeded bug on.
    #[must_use]
    pub fn with_bug(self, bug: Bug) -> Bounds {
        Bounds { bug: Some(bug), ..self }
    }

    pub(crate) fn min_in_sync(&self) -> u32 {
        if self.copies > 2 { 2 } else { 1 }
    }

    pub(crate) fn drives(&self) -> usize {
        usize::from(self.copies) + usize::from(self.has_move)
    }

    pub(crate) fn count(&self, kind: Fault) -> u8 {
        self.faults.iter().map(|fault| u8::from(*fault == kind)).sum()
    }
}
