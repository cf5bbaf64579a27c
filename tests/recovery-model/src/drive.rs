//! A drive with one replica.
//!
//! A mount replays the journal up to the first gap. A power loss therefore takes a drive back to one of the states that it
//! has had since its last honest flush.

use crate::values::{BLOCKS, EXTENTS, Marks, Set, Stamp, Value, blocks_of};
use proto::message::Fingerprint;
use std::fmt;

/// Everything that the journal records about the replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Image {
    /// The drive has a record of the replica.
    pub exists: bool,
    /// The replica's own copy of the configuration lists it as stale.
    pub is_stale: bool,
    pub values: [Value; BLOCKS],
    /// The blocks of which only the checksum is left.
    pub corrupt: Set,
    /// The version of the newest write to each extent.
    pub versions: [Stamp; EXTENTS],
    pub marks: Marks,
}

impl Image {
    pub fn has_data(&self, extent: usize) -> bool {
        blocks_of(extent).any(|block| self.values[block].is_data())
    }

    /// Hashes the contents of some extents. The hash is built from checksums, so corruption does not change it.
    pub fn hash(&self, extents: Set, is_clone: bool) -> u64 {
        let values = extents.iter().flat_map(blocks_of).map(|block| self.values[block].as_read(is_clone));
        values.fold(0, |hash, value| hash << 8 | value as u64)
    }
}

/// Whether the session and metad can reach a drive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum Presence {
    #[default]
    Up,
    /// It returns as it was.
    Unreachable,
    /// It returns with an unclean mount.
    Crashed,
    /// It returns with an unclean mount, and in doubt.
    PoweredOff,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Drive {
    pub now: Image,
    /// The earlier images that a power loss can leave, oldest first.
    pub earlier: Vec<Image>,
    pub ignores_flushes: bool,
    pub presence: Presence,
    pub in_doubt: bool,
    pub uncompared: bool,
    /// The last mount found the replica stale, and no resync has begun since.
    pub is_unpromoted: bool,
    pub newest_at_mount: Stamp,
    /// The blocks that cannot be read at the moment.
    pub unreadable: Set,
}

impl Drive {
    pub fn is_up(&self) -> bool {
        self.presence == Presence::Up
    }

    /// Changes the replica with one journal entry.
    pub fn journal(&mut self, change: impl FnOnce(&mut Image)) {
        let before = self.now;
        change(&mut self.now);
        if self.now != before {
            self.earlier.push(before);
        }
    }

    pub fn flush(&mut self) {
        if !self.ignores_flushes {
            self.earlier.clear();
        }
    }

    /// Loses the last `entries` of the journal.
    pub fn lose(&mut self, entries: usize) {
        if entries > 0 {
            self.now = self.earlier[self.earlier.len() - entries];
        }
        self.earlier.clear();
    }

    /// Makes the drive reachable again. Returns whether that took a mount.
    pub fn come_back(&mut self) -> bool {
        let presence = std::mem::take(&mut self.presence);
        if presence == Presence::Unreachable {
            return false;
        }

        self.in_doubt |= presence == Presence::PoweredOff;
        self.uncompared = true;
        self.is_unpromoted = self.now.is_stale;
        self.newest_at_mount = self.now.versions.into_iter().max().unwrap_or_default();
        true
    }

    pub fn can_read(&self, block: usize) -> bool {
        !(self.now.corrupt | self.unreadable).contains(block) || !self.now.values[block].is_data()
    }

    pub fn fingerprint(&self, is_clone: bool) -> Fingerprint {
        let contents =
            Fingerprint { hash: self.now.hash(Set::below(EXTENTS), is_clone), ..Fingerprint::default() };
        contents.with_versions(
            self.now.marks.durable.version(),
            self.newest_at_mount.version(),
            self.is_unpromoted,
        )
    }
}

impl fmt::Debug for Drive {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        let Image { values, versions, marks, .. } = self.now;
        write!(out, "{values:?} at {versions:?}, durable {:?}", marks.durable)?;

        let flags = [
            (self.ignores_flushes, "liar"),
            (!self.is_up(), "down"),
            (self.in_doubt, "in doubt"),
            (self.uncompared, "uncompared"),
            (self.is_unpromoted, "unpromoted"),
            (!(self.now.corrupt | self.unreadable).is_empty(), "bad block"),
        ];
        flags.iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, flag)| write!(out, ", {flag}"))
    }
}
