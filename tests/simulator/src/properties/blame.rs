//! BLAME: only a drive that has really lost flushed writes is found outdated, or is recorded as losing flushes.
//!
//! A comparison that overwrites an honest replica would also hide a violation of SAME.

use crate::cluster::net::HostIndex;
use crate::counts::{Beyond, Property};
use crate::world::World;
use proto::{BranchId, ChunkIndex, DriveId, Span};

/// A session may act for this long on a permission that the leader gave before it knew better.
const NEWS_DELAY: Span = Span::secs(5);

impl World {
    fn is_honest(&self, drive: DriveId) -> bool {
        !self.is_gone(drive) && !self.has_lost_flushed(drive)
    }

    /// Checks a session's finding that a replica differs from a newer one.
    pub fn check_outdated(&mut self, branch: BranchId, chunk: ChunkIndex, drive: DriveId) {
        self.counts.checked(Property::Blame, 1);
        // Known exceptions: the comparison can choose the wrong replica, or meet a block that none could read.
        let key = (branch, chunk);
        if self.promise.breach(key).is_some_and(|breach| breach.may_be_silent) || self.has_lost_block(key) {
            self.properties.misjudged.insert(drive);
        } else if self.is_honest(drive) {
            let text = format!("{branch} {chunk}: {drive} lost no flushed write, but was found outdated");
            self.fail("BLAME", text);
        }
    }

    /// Checks the finding of the session on `host` that the replicas differ, and that nothing decides between them.
    pub fn check_undecided(&mut self, host: HostIndex, branch: BranchId, chunk: ChunkIndex) {
        let Some(epoch) = self.session_epoch(host, branch) else { return };
        if self.metad.session_of(branch).is_none_or(|(current, _)| current != epoch) {
            return;
        }
        self.counts.checked(Property::Blame, 1);
        self.counts.beyond(Beyond::Undecided, 1);
        self.undecided.insert(branch, epoch);

        let key = (branch, chunk);
        let has_outdated = self.promise.outdated().any(|(_, of)| of == key);
        if !has_outdated && self.promise.breach(key).is_none() && !self.has_lost_block(key) {
            self.fail(
                "BLAME",
                format!("{branch} {chunk}: no replica has lost a flushed write, but they differ"),
            );
        }
    }

    /// Checks the drives that Raft has recorded as losing flushes.
    pub fn check_recorded_liars(&mut self) {
        let state = &self.metad.state;
        for drive in
            Vec::from_iter(state.drives().keys().copied().filter(|drive| state.has_lost_flushes(*drive)))
        {
            self.properties.known_liars.entry(drive).or_insert(self.now);
            if self.is_honest(drive) && !self.properties.misjudged.contains(&drive) {
                self.fail(
                    "BLAME",
                    format!("{drive} lost no flushed write, but is recorded as losing flushes"),
                );
            }
        }
    }

    /// Returns whether Raft has recorded for a while that the drive loses flushes.
    pub(super) fn is_known_liar(&self, drive: DriveId) -> bool {
        let since = self.properties.known_liars.get(&drive);
        self.metad.state.has_lost_flushes(drive)
            && since.is_some_and(|since| self.now.since(*since) > NEWS_DELAY)
    }
}
