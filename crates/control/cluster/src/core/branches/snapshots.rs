//! Looks up, changes and removes the rows of snapshots.
//!
//! A snapshot names one *generation* of a *branch*, which is one line of a volume's history. That pair is its key, and
//! is also called a *view*. It is *sealed* once all its writes are flushed. Administrators see the *visible* snapshots.
//! The *hidden* ones include *fork points*, which are taken in order to clone a volume, and *rewind points* ("points"),
//! which hold a volume's state at the start of a minute.
//!
//! A snapshot can be *protected* from deletion until a date. The protection also has an end in the cluster's uptime, so
//! that a jump of the wall clock cannot shorten it.
//!
//! `seal/` creates these rows. The features decide when they are deleted, and check the protection first.

use crate::core::branches::snapshot_table::SnapshotTable;
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::tables::index::BranchSnapshots;
use crate::state::MetaState;
use crate::stored::{RewindPoint, Snapshot, SnapshotState};
use errors::{ErrorCode, Failure};
use proto::control::{MetaRefusal, MetaResponse, SnapshotInfo};
use proto::text::format_date;
use proto::work::Unit;
use proto::{BranchId, Generation, Geometry, Level, VolumeId};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::{Marks, Relative, SnapshotPurpose};
use std::collections::BTreeMap;

type SnapshotKey = (BranchId, Generation);

/// Stands in the place of the volume in the name of a view's export. No volume can have this name, so no remote user
/// has a grant for it.
const VIEW_VOLUME: &str = ".view";

/// Reads the branch and the generation from the name of a view.
fn parse_view(name: &str) -> Option<SnapshotKey> {
    let mut numbers = name.split('.');
    Some((BranchId(numbers.next()?.parse().ok()?), Generation(numbers.next()?.parse().ok()?)))
}

impl MetaState {
    /// Returns all snapshots, including hidden ones and those being sealed.
    pub fn snapshots(&self) -> &SnapshotTable {
        &self.snapshots
    }

    /// Returns the index of a branch's snapshots, unless it has none or has been erased.
    pub(crate) fn snapshot_sets(&self, branch: BranchId) -> Option<&BranchSnapshots> {
        if self.snapshots.is_erased(branch) {
            return None;
        }
        self.index.by_branch.get(&branch)
    }

    /// Returns the visible snapshot of a volume that is protected for the longest time after the date `at`, and the date
    /// at which that protection ends.
    pub(crate) fn longest_protection(&self, at: u64, volume: VolumeId) -> Option<(&Snapshot, u64)> {
        let mut protected = Vec::new();
        for branch in self.branches_of(volume) {
            let Some(sets) = self.snapshot_sets(branch) else { continue };
            // A protection lasts until it has ended on both clocks, so each clock has a candidate.
            let candidates = [sets.protected_by_date.last(), sets.protected_by_uptime.last()];
            for (_, generation) in candidates.into_iter().flatten() {
                let row = &self.snapshots[&(branch, *generation)];
                if let Some(until_ms) = row.protected_until(at, self.uptime_ms()) {
                    protected.push((row, until_ms));
                }
            }
        }
        protected.into_iter().max_by_key(|(_, until_ms)| *until_ms)
    }

    /// Returns the visible snapshots of a volume, oldest first.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = (SnapshotKey, &Snapshot)> {
        let keys = self.branches_of(volume).flat_map(|branch| {
            let visible = self.snapshot_sets(branch).into_iter().flat_map(|sets| &sets.visible);
            visible.map(move |generation| (branch, *generation))
        });
        keys.inspect(|_| Unit::View.count(1)).map(|key| (key, &self.snapshots[&key]))
    }

    /// Returns the number of visible snapshots of a volume.
    pub(crate) fn snapshot_count(&self, volume: VolumeId) -> usize {
        let sets = self.branches_of(volume).filter_map(|branch| self.snapshot_sets(branch));
        sets.map(|sets| sets.visible.len()).sum()
    }

    /// Counts the visible snapshots of a volume that blockd does not keep for its own use, and names the oldest
    /// `names_max` of them.
    pub(crate) fn wanted_snapshots(&self, volume: VolumeId, names_max: usize) -> (u64, Vec<String>) {
        let mut count = 0;
        let mut names = Vec::new();
        for branch in self.branches_of(volume) {
            let Some(sets) = self.snapshot_sets(branch) else { continue };
            count += sets.wanted.len() as u64;
            for generation in sets.wanted.iter().take(names_max - names.len()) {
                Unit::View.count(1);
                names.push(self.snapshots[&(branch, *generation)].name.clone());
            }
        }
        (count, names)
    }

    /// Looks up a snapshot of a volume by name. Hidden snapshots are found too.
    pub fn snapshot_named(&self, volume: VolumeId, name: &str) -> Option<(SnapshotKey, &Snapshot)> {
        let key = *self.index.snapshots.get(&(volume, name.to_owned()))?;
        Some((key, self.snapshots.get(&key)?))
    }

    /// Returns the snapshot if it is visible, sealed, and still has the expected name.
    pub(crate) fn sealed_snapshot(&self, key: SnapshotKey, name: &str) -> Result<&Snapshot, AdminRefusal> {
        let not_found = || AdminRefusal::NotFound { noun: ObjectKind::Snapshot, name: name.to_owned() };
        let row = self.snapshots.get(&key).ok_or_else(not_found)?;
        // The snapshots of a volume in the trash are out of reach too.
        if row.is_hidden() || !self.volumes.contains_key(&row.volume) {
            return Err(not_found());
        }

        let full_name = self.snapshot_name(key.0, key.1);
        if row.name != name {
            let volume = full_name.split('@').next().unwrap_or(&full_name);
            let message = format!("Snapshot {full_name} was renamed concurrently");
            let failure = Failure::new(ErrorCode::SNAPSHOT_CHANGED, message)
                .cause("another request changed it first")
                .fix(format!("blockctl snapshot list {volume}"));
            return Err(failure.into());
        }
        if row.state() == SnapshotState::Sealing {
            return Err(AdminRefusal::NotSealed { name: full_name });
        }
        Ok(row)
    }

    /// Returns the sealed points of a branch, oldest first.
    pub fn points_of(
        &self,
        branch: BranchId,
    ) -> impl DoubleEndedIterator<Item = (SnapshotKey, RewindPoint)> + '_ {
        let generations = self.snapshot_sets(branch).into_iter().flat_map(|sets| &sets.points);
        generations.filter_map(move |generation| {
            Unit::View.count(1);
            let view = (branch, *generation);
            let row = self.snapshots.get(&view).filter(|row| row.state() == SnapshotState::Sealed)?;
            Some((view, row.rewind?))
        })
    }

    /// Changes the minutes or the age of an existing point.
    pub(crate) fn change_point(
        &mut self,
        view: SnapshotKey,
        change: impl FnOnce(RewindPoint) -> RewindPoint,
    ) {
        let row = self.snapshots.get_mut(&view).expect("the caller looked it up");
        row.rewind = row.rewind.map(change);
    }

    /// Returns whether the view is a point, which may not be sealed yet.
    pub fn is_rewind_point(&self, view: SnapshotKey) -> bool {
        self.snapshots.get(&view).is_some_and(|row| row.rewind.is_some())
    }

    /// Returns the other volumes that are cloned from this generation.
    ///
    /// A volume that was rolled back to its own snapshot is not listed. Its parent link retains the
    /// generation, so the snapshot may be deleted.
    pub fn clones_of(&self, key: SnapshotKey) -> Vec<Relative> {
        let (branch, generation) = key;
        let volume_of = |branch: &BranchId| self.branches.get(branch).map(|row| row.volume);
        let forks = self.index.forks.get(&key).into_iter().flatten();
        let known =
            forks.filter(|fork| volume_of(fork) != volume_of(&branch)).map(|fork| self.relative(*fork));
        // After a metadata restore, the drives may have reported clones that have no rows yet.
        known.chain(self.found_clones(branch, Some(generation))).collect()
    }

    /// Returns the name of a volume, or a refusal if it is missing or in the trash.
    pub(crate) fn live_name(&self, volume: VolumeId) -> Result<String, AdminRefusal> {
        Ok(self.live_volume(volume)?.name.clone())
    }

    /// Returns `volume@snapshot`, or `branch@generation` if there is no such snapshot.
    pub fn snapshot_name(&self, branch: BranchId, generation: Generation) -> String {
        let Some(row) = self.snapshots.get(&(branch, generation)) else {
            return format!("{branch}@{generation}");
        };
        let volume = self.any_volume(row.volume).map_or_else(|| row.volume.to_string(), |v| v.name.clone());
        format!("{volume}@{}", row.name)
    }

    /// Describes the level from which a clone reads. A fork point has no name that a user could give.
    pub fn parent_view(&self, level: Level) -> Relative {
        let row = self.snapshots.get(&(level.branch, level.generation)).filter(|row| !row.is_fork_point());
        Relative { snapshot: row.map(|row| row.name.clone()), ..self.relative(level.branch) }
    }

    /// Returns the geometry and the chain of levels that a node needs to read a snapshot.
    /// If the names denote no snapshot, the one with this `view` is returned, whatever its name is by now.
    pub fn find_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
        view: Option<(BranchId, Generation)>,
    ) -> MetaResponse {
        if volume == VIEW_VOLUME {
            let named =
                parse_view(snapshot).filter(|key| self.name_of_view(*key).as_deref() == Some(snapshot));
            return named
                .map_or(MetaResponse::Refused(MetaRefusal::NoSuchSnapshot), |key| self.find_view(key));
        }

        let by_name = self.find_named_snapshot(volume, snapshot);
        if !matches!(by_name, MetaResponse::Snapshot(_))
            && let Some(key) = view
            && let Some(row) = self.snapshots.get(&key)
        {
            // A reader that has the view open already gives no names. Only such a reader may go on with a hidden one.
            if volume.is_empty() {
                return self.find_view(key);
            }
            if let Some(owner) = self.volumes.get(&row.volume) {
                return self.find_named_snapshot(&owner.name, &row.name);
            }
        }
        by_name
    }

    /// Returns the name under which a local client opens any existing snapshot: also a minute, or one in the trash.
    /// The name has the snapshot's ID, so it never stands for other contents.
    pub(crate) fn export_of_view(&self, key: SnapshotKey) -> String {
        format!("{VIEW_VOLUME}@{}", self.name_of_view(key).expect("the caller looked it up"))
    }

    fn name_of_view(&self, key @ (branch, generation): SnapshotKey) -> Option<String> {
        Some(format!("{}.{}.{:x}", branch.0, generation.0, self.snapshots.get(&key)?.id.0))
    }

    fn find_named_snapshot(&self, volume: &str, snapshot: &str) -> MetaResponse {
        let Some((id, _)) = self.volume_named(volume) else {
            return MetaResponse::Refused(MetaRefusal::NoSuchVolume);
        };
        if let Some(refusal) = self.obstacle_to_readers(id) {
            return MetaResponse::Refused(refusal);
        }

        match self.snapshot_named(id, snapshot) {
            Some((key, row)) if !row.is_hidden() => self.find_view(key),
            _ => MetaResponse::Refused(MetaRefusal::NoSuchSnapshot),
        }
    }

    /// Returns why no snapshot of the volume can be opened now.
    fn obstacle_to_readers(&self, id: VolumeId) -> Option<MetaRefusal> {
        let Some(volume) = self.any_volume(id) else { return Some(MetaRefusal::NoSuchVolume) };

        // After a metadata restore, the volume's snapshots may be incomplete, or its name may belong to another volume.
        if self.is_frozen(volume.branch)
            || self.has_unnamed_snapshots(id)
            || self.may_be_reclaimed(&volume.name)
        {
            return Some(MetaRefusal::Frozen);
        }
        self.is_accepting_stale(id).then_some(MetaRefusal::NotReady)
    }

    /// Like [`MetaState::find_snapshot`], for an existing snapshot, which may be hidden or in the trash.
    fn find_view(&self, key @ (branch, generation): SnapshotKey) -> MetaResponse {
        let row = &self.snapshots[&key];
        if let Some(refusal) = self.obstacle_to_readers(row.volume) {
            return MetaResponse::Refused(refusal);
        }
        if self.is_being_rescued(branch) {
            return MetaResponse::Refused(MetaRefusal::NotReady);
        }
        if row.state() != SnapshotState::Sealed {
            return MetaResponse::Refused(MetaRefusal::NoSuchSnapshot);
        }

        let mut levels = vec![Level { branch, generation, size: row.size }];
        levels.extend(self.levels_below(branch));
        let chunk_shift = self.branches[&branch].geometry.chunk_shift;
        MetaResponse::Snapshot(Box::new(SnapshotInfo {
            volume: row.volume,
            geometry: Geometry { size: row.size, chunk_shift },
            levels,
            keys: self.keys_to_read(branch),
            id: row.id.0,
        }))
    }

    /// Returns the uptime at which a protection until the date `until_ms` ends, or 0 for no protection.
    pub(crate) fn protection_uptime(&self, at: u64, until_ms: u64) -> u64 {
        until_ms.checked_sub(at).map_or(0, |left| self.uptime_ms().saturating_add(left))
    }

    /// Gives an existing snapshot a name that no other snapshot of its volume has.
    pub(crate) fn rename_snapshot(&mut self, key: SnapshotKey, to: &str) {
        let row = self.snapshots.get_mut(&key).expect("the caller looked it up");
        let from = std::mem::replace(&mut row.name, to.to_owned());
        self.index.snapshots.remove(&(row.volume, from));
        self.index.snapshots.insert((row.volume, to.to_owned()), key);
    }

    /// Protects an existing snapshot until the date `until_ms`. 0 removes the protection.
    pub(crate) fn protect_snapshot(&mut self, at: u64, key: SnapshotKey, until_ms: u64) {
        let uptime_ms = self.uptime_ms();
        let until_uptime_ms = self.protection_uptime(at, until_ms);
        let row = self.snapshots.get_mut(&key).expect("the caller looked it up");

        // After a jump of the wall clock, a later date can correspond to an earlier uptime. An extension must not
        // shorten the protection on that clock.
        let is_shorter = row.protected_until(at, uptime_ms).is_some_and(|old| until_ms < old);
        let at_least = if is_shorter { 0 } else { row.protect_until_uptime_ms };

        self.index.remove_snapshot(key, row);
        row.protect_until_ms = until_ms;
        row.protect_until_uptime_ms = until_uptime_ms.max(at_least);
        self.index.add_snapshot(key, row);
    }

    /// Replaces the labels, the marks and the purpose of a visible snapshot. It must stay visible.
    pub(crate) fn label_snapshot(
        &mut self,
        key: SnapshotKey,
        labels: BTreeMap<String, String>,
        marks: Marks,
        purpose: SnapshotPurpose,
    ) {
        let row = self.snapshots.get_mut(&key).expect("the caller looked it up");
        assert!(!row.is_hidden() && !purpose.is_hidden(), "the indexes keep hidden snapshots apart");
        self.index.remove_snapshot(key, row);
        row.labels = labels;
        row.marks = marks.non_empty();
        row.set_purpose(purpose);
        self.index.add_snapshot(key, row);
    }

    /// Hides all snapshots of a branch that is being erased, and ends any seal in progress. The branch's sweep removes
    /// their stored rows.
    pub(crate) fn forget_snapshots(&mut self, branch: BranchId) {
        self.snapshots.mark_erased(branch);
        self.unnamed.remove(&branch);
        self.branches.get_mut(&branch).expect("the caller looked it up").sealing = None;
        self.index.sealing.remove(&branch);
    }

    /// Removes the row of a snapshot, if it exists. The drives keep its data until they get a new retention list.
    pub(crate) fn remove_snapshot(&mut self, branch: BranchId, generation: Generation) {
        if let Some(row) = self.snapshots.remove(&(branch, generation)) {
            self.index.remove_snapshot((branch, generation), &row);
        }
    }
}

impl Core {
    /// Returns whether a point of the branch is proposed or being sealed. Any other seal would be refused meanwhile.
    pub(crate) fn is_recording(&self, state: &MetaState, branch: BranchId) -> bool {
        let row = &state.branches()[&branch];
        // The proposal for a group of volumes has the key of its first member.
        let first = self.proposed_with.get(&row.volume).copied();
        first.is_some_and(|first| self.is_in_flight(ProposalKey::HistoryRecord(first)))
            || row.sealing.is_some_and(|seal| state.is_rewind_point((branch, seal.generation)))
    }
}

/// Refuses a protection that has already ended. 0 stands for no protection.
pub(crate) fn check_protection(at: u64, until_ms: u64) -> Result<(), AdminRefusal> {
    if (1..=at).contains(&until_ms) {
        let message = format!("The protection would end in the past, at {}", format_date(until_ms));
        let failure = Failure::new(ErrorCode::PROTECTION_IN_PAST, message)
            .cause(format!("the cluster's clock shows {}", format_date(at)))
            .fix("give a later date, or a duration such as 30d");
        return Err(failure.into());
    }
    Ok(())
}
