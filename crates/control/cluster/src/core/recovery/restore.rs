//! Turns a backup of the metadata into the initial state of a new metad group. metad calls this once, when an
//! administrator restores a backup or rebuilds the metadata from the drives.
//!
//! The drives know more than the backup does. Every *branch* (one line of a volume's history) is therefore
//! *frozen*: it cannot be used until the drives have reported their replicas (`inventory.rs`).
//!
//! IDs and log indexes that were issued after the backup must never be issued again. Counters therefore jump
//! past any value that they could have reached by now, based on the wall clock. If the backup contradicts
//! that clock, they jump by a fixed amount. The numbers of sessions (*epochs*) and of the lists that name a
//! drive's snapshots (*retention lists*) continue in a new *lineage*, which forms their high bits. Otherwise
//! an old session behind a partition could have the same epoch as a new one.

use super::found_name;
use crate::core::commands::op::Apply;
use crate::core::hooks::Fact;
use crate::core::tables::changelog::ChangeLog;
use crate::state::MetaState;
use crate::stored::{ClusterInit, Down, Frozen, IdRange, LostIds, Recovery, SnapshotState};
use proto::limits::LINEAGE_BITS;
use proto::{BranchId, ClusterId, CommitIndex, Generation, LogIndex};
use schema::event::EventKind;
use schema::rows::DownCause;
use schema::v1::SnapshotPurpose;
use std::collections::BTreeSet;

/// 2020-01-01 in Unix seconds. Counter bounds are computed from the time elapsed since then.
const ID_EPOCH_SECS: u64 = 1_577_836_800;
/// Fewer than 2^20 log entries or incarnations are assumed per second on average. At that rate, 64 bits last
/// for 2^44 seconds, and a log index for 2^38 seconds.
const ENTRIES_PER_SECOND_LOG2: u32 = 20;
/// Fewer than 2^8 volumes or branches are assumed per second on average.
const BRANCHES_PER_SECOND_LOG2: u32 = 8;
/// Less than one job is assumed per second on average. Administrators type these IDs, which then have nine digits.
const JOBS_PER_SECOND_LOG2: u32 = 0;
/// The age that is assumed for a backup if the date gives no bound: a little more than a year.
const ASSUMED_AGE_SECS: u64 = 1 << 25;
/// The maximum number of nodes assumed to have been added since the backup.
const NODE_ID_GAP: u32 = 1000;
/// The highest lineage that fits in an epoch.
pub(super) const LINEAGE_MAX: u32 = (1 << LINEAGE_BITS) - 1;

impl MetaState {
    /// Converts a loaded backup into a restored state: all branches are frozen, all nodes are down, running work
    /// is aborted, and the cluster [is paused](MetaState::is_paused). `at_ms` is the current time in Unix milliseconds.
    ///
    /// # Panics
    ///
    /// Panics if the rows are inconsistent, which cannot happen for a state that [`MetaState::load`]
    /// returned.
    #[must_use]
    pub fn restored(mut self, at_ms: u64) -> MetaState {
        let backup_index = self.list_index();
        let lost = self.raise_ids(at_ms);
        self.timeline.jump(self.header.clock.wall_ms(), at_ms);

        self.begin_recovery(at_ms, backup_index, lost);
        self.abandon_earlier_recovery();
        for branch in self.branches.keys() {
            self.frozen.insert(*branch, Frozen { since_ms: at_ms });
        }

        // The jobs and the features come first, because the later steps leave the index outdated until it is rebuilt.
        self.restore_jobs(at_ms);
        self.announce(Fact::MetadataRestored);
        self.announce(Fact::CommandEnded { at: at_ms, caller: None });
        self.abort_sessions_and_seals();
        self.name_hidden();

        // A list from the backup would omit the snapshots that were taken since, and the drives would free
        // them.
        for key in Vec::from_iter(self.pending_lists.keys().copied()) {
            self.pending_lists.remove(&key);
        }

        self.header.clock.resume_at(at_ms);
        self.reset_nodes_and_drives(at_ms);
        self.restart_trash_periods();

        self.log_event(at_ms, EventKind::MetadataRestored { lineage: self.header.lineage });
        self.audit_restore(at_ms);

        // The caller stores all rows, so the next command must report only its own changes.
        self.take_changes();
        self.changelog = ChangeLog::starting_at(self.header.applied);
        self.rebuild_index().expect("the state was consistent and all running work was aborted");
        self
    }

    /// Returns a state that knows only the cluster's identity and rebuilds everything else from drive
    /// inventories.
    ///
    /// # Panics
    ///
    /// Panics if `name` is not a valid name.
    pub fn from_drives(cluster: ClusterId, name: &str, at_ms: u64) -> MetaState {
        let mut state = MetaState::new();
        // The caller has checked the name.
        let created = ClusterInit { cluster, name: name.to_owned() }.apply(&mut state, at_ms);
        assert!(created.is_ok(), "cluster init failed on an empty state: {created:?}");
        let mut state = state.restored(at_ms);
        let recovery = state.recovery_mut().expect("just restored");
        recovery.from_drives = true;
        state.take_changes();
        state
    }

    /// Stores the row that tracks the recovery. `backup_index` is the version of the metadata in the backup.
    fn begin_recovery(&mut self, at_ms: u64, backup_index: CommitIndex, lost: LostIds) {
        let earlier = self.recovery.remove(&()).unwrap_or_default();

        // A branch that was still frozen in the backup is only as recent as the backup before. Its old
        // configurations would otherwise look newer than the drives' reports, and dropped replicas would be
        // read.
        let version_of = |branch: BranchId| {
            if self.is_frozen(branch) { earlier.known_as_of(branch) } else { backup_index }
        };
        let known_as_of = self.branches.keys().map(|branch| (branch.0, version_of(*branch))).collect();
        let trashed = self.trash.iter().map(|(id, row)| (id, &row.volume));
        let volumes = self.volumes.iter().chain(trashed);
        let labels_as_of = volumes.map(|(id, volume)| (id.0, version_of(volume.branch))).collect();

        let mut lost_ids = earlier.lost_ids;
        lost_ids.push(lost);
        let recovery = Recovery {
            restored_ms: at_ms,
            known_as_of,
            labels_as_of,
            lost_ids,
            is_paused: true,
            ..Recovery::default()
        };
        self.recovery.insert((), recovery);
    }

    /// Forgets the inventories and the unfinished passes of any recovery that the backup has caught in
    /// progress.
    fn abandon_earlier_recovery(&mut self) {
        self.found.retain(|_, _| false);
        while self.found_pages.pop_first().is_some() {}
        self.found_drops.retain(|_, _| false);
        self.unexamined.retain(|_, _| false);
        // The inventories decide the chunks from here on, as with a backup from before `accept-stale`.
        self.acceptances.retain(|_, _| false);
        self.rescues.retain(|_, _| false);
        self.forget_drafts();
    }

    /// Marks all nodes as down until they send a heartbeat, and forgets what the backup says about mounts.
    fn reset_nodes_and_drives(&mut self, at_ms: u64) {
        let uptime_ms = self.uptime_ms();
        for node in self.nodes.values_mut() {
            node.down_uptime_ms = uptime_ms;
            node.down = Some(Down::since(at_ms, DownCause::NoHeartbeat));
            node.changes += 1;
        }
        for drive in self.drives.values_mut() {
            // The drive's bounded mount history may no longer contain the mount that the backup confirmed
            // last. The drive would then be taken for an outdated image of itself.
            drive.mounts.clear();
            drive.down = None;
            drive.unknown = 0;
        }
    }

    /// Gives each volume in the trash its whole retention period again. It may have been taken out of the
    /// trash after the backup, and would otherwise be erased before that is noticed.
    fn restart_trash_periods(&mut self) {
        let uptime_ms = self.uptime_ms();
        for trashed in self.trash.values_mut() {
            let period_ms = trashed.until_ms.saturating_sub(trashed.trashed_ms);
            trashed.until_uptime_ms = uptime_ms.saturating_add(period_ms);
        }
    }

    /// Advances all counters and the lineage. Returns the ranges that were skipped.
    fn raise_ids(&mut self, at_ms: u64) -> LostIds {
        let seconds = (at_ms / 1000).saturating_sub(ID_EPOCH_SECS);
        let precedes_backup = at_ms < self.header.clock.wall_ms();
        // Returns a bound for a counter that was at `last`, and that rises by less than `2^bits` per second.
        let above = |last: u64, bits: u32| {
            let by_date = seconds << bits;
            // A counter is ahead of the date if the clock is behind now, or was ahead in an earlier restore.
            if precedes_backup || by_date <= last {
                by_date.max(last + (ASSUMED_AGE_SECS << bits))
            } else {
                by_date
            }
        };
        let skipped = |after: u64, bits: u32| IdRange { after, last: above(after, bits) };

        let header = &mut *self.header;
        let last_node = header.last_node.saturating_add(NODE_ID_GAP);
        let lost = LostIds {
            nodes: IdRange { after: header.last_node.into(), last: last_node.into() },
            branches: skipped(header.last_branch, BRANCHES_PER_SECOND_LOG2),
            incarnations: skipped(header.last_incarnation, ENTRIES_PER_SECOND_LOG2),
        };
        header.last_node = last_node;
        header.last_branch = lost.branches.last;
        header.last_incarnation = lost.incarnations.last;
        header.last_volume = above(header.last_volume, BRANCHES_PER_SECOND_LOG2);
        // Pins and snapshots are named after jobs, and a client may still be following a job of the lost metadata.
        header.last_job = above(header.last_job, JOBS_PER_SECOND_LOG2);
        header.applied = LogIndex(above(header.applied.0, ENTRIES_PER_SECOND_LOG2));
        header.lineage = (header.lineage + 1).min(LINEAGE_MAX);
        lost
    }

    /// Ends the sessions in the backup, and the *seals* that were completing snapshots. Whatever their
    /// outcome was, they are no longer running.
    fn abort_sessions_and_seals(&mut self) {
        for branch in self.branches.values_mut() {
            branch.session = None;
            branch.assigned = None;
            branch.sealing = None;
            // The target of a migration may have written after the backup.
            branch.follower = None;
            branch.clean = false;
            branch.loss_accepted = false;
            // The backup does not know why replicas were dropped after it.
            branch.has_outdated = true;
        }

        let unsealed = self.snapshots.iter().filter(|(_, row)| row.state() != SnapshotState::Sealed);
        for key in Vec::from_iter(unsealed.map(|(key, _)| *key)) {
            let row = self.snapshots.remove(&key).expect("listed above");
            if let Some(origin) = row.policy {
                self.release_slot(row.volume, origin);
            }
        }
    }

    /// Makes hidden snapshots visible. A clone may have been created from one after the backup, so it must
    /// not expire automatically.
    fn name_hidden(&mut self) {
        let hidden = self.snapshots.iter().filter(|(_, s)| s.is_fork_point()).map(|(key, _)| *key);
        let hidden: BTreeSet<(BranchId, Generation)> = hidden.collect();
        for key in hidden {
            let volume = self.snapshots[&key].volume;
            let name = self.free_snapshot_name(volume, key);
            let row = self.snapshots.get_mut(&key).expect("listed above");
            row.set_purpose(SnapshotPurpose::Manual);
            row.name = name;
        }
    }

    /// Returns a generated snapshot name that the volume does not use yet.
    pub(super) fn free_snapshot_name(&self, volume: proto::VolumeId, key: (BranchId, Generation)) -> String {
        let mut name = found_name(key.0, key.1);
        let taken = |name: &str| self.index.snapshots.contains_key(&(volume, name.to_owned()));
        while taken(&name) {
            name.push('x');
        }
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use schedule::calendar::DAY;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn each_restore_of_a_backup_skips_the_job_ids_that_were_issued_since() {
        let mut backup = MetaState::new();
        backup.header.last_job = 7;
        let first = backup.clone().restored(NOW_MS).header.last_job;
        let second = backup.restored(NOW_MS + DAY).header.last_job;
        assert!(first > 1_000_000, "{first}");
        assert!(second > first + 50_000, "{second} leaves no room for a day's jobs after {first}");
        assert_eq!(second.to_string().len(), 9);
    }
}
