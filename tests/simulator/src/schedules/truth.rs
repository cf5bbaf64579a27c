//! The record of what has really happened, and the checks against it.
//!
//! All times are true milliseconds since the start of the run. The checks read from the metadata which objects exist,
//! but never a date, an age or a user.

use crate::world::Failure;
use cluster::stored::{Adopt, BacklogStep, Inventory, PolicyRun, SnapshotState, VolumeExpire};
use cluster::{MetaState, Op};
use proto::{BranchId, Epoch, Generation, NodeId};
use schedule::calendar::{HOUR, MINUTE};
use std::collections::{BTreeMap, BTreeSet};

/// The retention of the trash.
pub const TRASH_HOURS: u64 = 3;
/// The rule for volumes selects the names with this prefix.
pub const SCRATCH_PREFIX: &str = "tmp";
/// The disks of the only guest that has several.
pub const DISKS: [&str; 2] = ["db-disk-0", "db-disk-1"];
/// A snapshot is dated when it begins, but is recorded here when it is sealed.
const SLACK_MS: u64 = MINUTE;
/// The interval of the backup policy, and a few steps for starting and running the job.
const BACKUP_GAP_MAX_MS: u64 = HOUR + 20 * MINUTE;

pub type SnapshotKey = (BranchId, Generation);

macro_rules! events {
    ($($name:ident,)+) => {
        /// An event that a batch of seeds must contain, because the checks would also pass if nothing happened.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[expect(missing_docs, reason = "the names are the descriptions that a batch prints")]
        pub enum Event { $($name,)+ }

        impl Event {
            /// All kinds of event.
            pub const ALL: &[Event] = &[$(Event::$name,)+];
        }
    };
}

events! {
    VolumeDeletedByRule, VolumeExpired, VolumePurged, SnapshotDeletedByRule, ScheduledSnapshotExpired,
    BackupSnapshotExpired, BackupMade, BackupExpired, OutdatedStepRefused, VolumeUndeleted, HoldReleased,
    GuestLeftIdle, SnapshotRead, ClockJumped, MetadsStopped, Election, MetadataRestored, JobRestored, Resumed,
    GuestCaptured, ShorteningRefused, ShorteningConfirmed,
}

/// How often each kind of event has happened. An event that never has is absent.
pub type Coverage = BTreeMap<Event, u64>;

/// The operator's wishes. A restore brings back older ones, which the operator accepts by resuming the cluster.
#[derive(Clone, Default)]
pub struct Intentions {
    /// The number of newest snapshots and backups that the plan retains.
    pub keep: u32,
    /// The ages at which the enabled rules delete.
    pub volume_age_ms: Option<u64>,
    pub snapshot_age_ms: Option<u64>,
    pub expiries: BTreeMap<BranchId, u64>,
    pub held: BTreeSet<BranchId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Live,
    Trash,
}

/// The mechanism that may delete a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Manager {
    Administrator,
    Rule,
    SnapshotPolicy,
    BackupPolicy,
}

#[derive(Clone, Copy, Default)]
struct History {
    used_ms: u64,
    trashed_ms: u64,
    /// When the volume was last backed up or entered service.
    covered_ms: u64,
    backups: u32,
}

/// Volumes are identified by their branch, which an adoption after a restore preserves.
#[derive(Default)]
pub struct Truth {
    pub now_ms: u64,
    pub prints_steps: bool,
    pub failure: Option<Failure>,
    pub coverage: Coverage,
    pub intentions: Intentions,
    pub is_paused: bool,
    /// The last time at which a fault excused a missing backup.
    pub disturbed_ms: u64,
    /// The volume that the operator is deleting by hand.
    pub condemned: Option<BranchId>,
    /// The running guests, with or without a session.
    pub guests: BTreeMap<BranchId, (NodeId, Epoch)>,
    pub readers: BTreeMap<NodeId, SnapshotKey>,
    volumes: BTreeMap<BranchId, Place>,
    snapshots: BTreeMap<SnapshotKey, Manager>,
    histories: BTreeMap<BranchId, History>,
    taken_ms: BTreeMap<SnapshotKey, u64>,
}

impl Truth {
    pub fn trace(&self, step: std::fmt::Arguments) {
        if self.prints_steps {
            println!("{:>5} min  {step}", self.now_ms / MINUTE);
        }
    }

    pub fn count(&mut self, event: Event) {
        self.trace(format_args!("{event:?}"));
        *self.coverage.entry(event).or_default() += 1;
    }

    pub fn require(&mut self, holds: bool, property: &'static str, subject: &str) {
        if !holds && self.failure.is_none() {
            let detail = format!("{subject}, at minute {}", self.now_ms / MINUTE);
            self.failure = Some(Failure { property, detail });
        }
    }

    pub fn enter_service(&mut self, branch: BranchId) {
        let history = self.histories.entry(branch).or_default();
        history.used_ms = self.now_ms;
        history.covered_ms = self.now_ms;
    }

    pub fn end_guest(&mut self, branch: BranchId) {
        self.guests.remove(&branch);
        self.histories.entry(branch).or_default().used_ms = self.now_ms;
    }

    /// Notes which objects exist, without judging the difference.
    pub fn load(&mut self, state: &MetaState) {
        let live = state.volumes().values().map(|volume| (volume.branch, Place::Live));
        let trashed = state.trash().values().map(|row| (row.volume.branch, Place::Trash));
        self.volumes = live.chain(trashed).collect();
        self.snapshots.clear();
        for (key, snapshot) in state.snapshots().iter().filter(|(_, s)| s.state() == SnapshotState::Sealed) {
            let manager = match snapshot.policy {
                Some(_) => Manager::SnapshotPolicy,
                None if snapshot.purpose() == schema::v1::SnapshotPurpose::Manual => Manager::Rule,
                None if snapshot.purpose() == schema::v1::SnapshotPurpose::Found => Manager::Administrator,
                None => Manager::BackupPolicy,
            };
            self.snapshots.insert(*key, manager);
            self.taken_ms.entry(*key).or_insert(self.now_ms);
        }
    }

    /// Checks every deletion that `op` has just caused.
    pub fn observe(&mut self, op: &Op, state: &MetaState) {
        let volumes = std::mem::take(&mut self.volumes);
        let snapshots = std::mem::take(&mut self.snapshots);
        self.load(state);
        if let Some(run) = op.get::<PolicyRun>() {
            self.check_whole_guest(state, &Vec::from_iter(run.items.iter().map(|item| item.branch)));
        }
        // These commands repeat the changes that a restore has undone.
        if op.is::<Inventory>() || op.is::<Adopt>() || op.is::<BacklogStep>() {
            return;
        }
        for branch in BTreeSet::from_iter(volumes.keys().chain(self.volumes.keys()).copied()) {
            match (volumes.get(&branch).copied(), self.volumes.get(&branch).copied()) {
                (before, after) if before == after => {}
                (_, Some(Place::Live)) => self.enter_service(branch),
                (before, _) => self.check_volume(branch, before, op, state),
            }
        }
        for (key, manager) in snapshots {
            if !self.snapshots.contains_key(&key) && self.volumes.contains_key(&key.0) {
                self.check_snapshot(key, manager);
            }
        }
    }

    /// Checks that a run takes all disks of a guest that are in service, or none of them.
    fn check_whole_guest(&mut self, state: &MetaState, taken: &[BranchId]) {
        let present = DISKS.into_iter().filter_map(|name| state.volume_named(name));
        let disks =
            Vec::from_iter(present.filter(|(id, _)| state.hold(*id).is_none()).map(|(_, row)| row.branch));
        if disks.len() > 1 && disks.iter().any(|disk| taken.contains(disk)) {
            self.require(disks == taken, "PARTIAL", &format!("a run has taken {taken:?} of {disks:?}"));
            self.count(Event::GuestCaptured);
        }
    }

    fn has_passed(&self, deadline_ms: Option<u64>) -> bool {
        deadline_ms.is_some_and(|deadline_ms| self.now_ms + SLACK_MS >= deadline_ms)
    }

    fn check_automatic(&mut self, event: Event, is_due: bool, object: &str) {
        let subject = format!("{event:?}: {object}");
        self.require(!self.is_paused, "PAUSED", &subject);
        self.require(is_due, "EARLY", &subject);
        self.count(event);
    }

    fn check_volume(&mut self, branch: BranchId, before: Option<Place>, op: &Op, state: &MetaState) {
        let object = format!("the volume of {branch}");
        let is_used = self.guests.contains_key(&branch) || self.readers.values().any(|key| key.0 == branch);
        self.require(!is_used, "IN-USE", &object);
        let history = self.histories[&branch];
        self.histories.insert(branch, History { trashed_ms: self.now_ms, ..history });
        if self.condemned == Some(branch) {
            return;
        }
        let (event, deadline_ms) = if before == Some(Place::Trash) {
            (Event::VolumePurged, Some(history.trashed_ms + TRASH_HOURS * HOUR))
        } else {
            self.require(!self.intentions.held.contains(&branch), "IN-USE", &object);
            let trashed = state.trash().values().find(|row| row.volume.branch == branch);
            self.require(trashed.is_some(), "EARLY", &format!("{object} has bypassed the trash"));
            if op.is::<VolumeExpire>() {
                (Event::VolumeExpired, self.intentions.expiries.get(&branch).copied())
            } else {
                let is_selected = trashed.is_some_and(|row| row.volume.name.starts_with(SCRATCH_PREFIX));
                let age_ms = self.intentions.volume_age_ms.filter(|_| is_selected);
                (Event::VolumeDeletedByRule, age_ms.map(|age_ms| history.used_ms + age_ms))
            }
        };
        self.check_automatic(event, self.has_passed(deadline_ms), &object);
    }

    fn check_snapshot(&mut self, key: SnapshotKey, manager: Manager) {
        let object = format!("snapshot {} of {}", key.1, key.0);
        let is_read = self.readers.values().any(|read| *read == key);
        self.require(!is_read, "IN-USE", &object);
        let newer = self.snapshots.range(key..).filter(|(other, of)| other.0 == key.0 && **of == manager);
        // A plan keeps only the snapshot of its newest backup in the cluster.
        let keep = if manager == Manager::BackupPolicy { 1 } else { self.intentions.keep as usize };
        let is_surplus = newer.count() >= keep;
        let is_old = self.has_passed(self.intentions.snapshot_age_ms.map(|age| self.taken_ms[&key] + age));
        match manager {
            Manager::Administrator => {
                self.require(false, "EARLY", &format!("{object} was found on the drives"))
            }
            Manager::Rule => self.check_automatic(Event::SnapshotDeletedByRule, is_old, &object),
            Manager::SnapshotPolicy => {
                self.check_automatic(Event::ScheduledSnapshotExpired, is_surplus, &object)
            }
            Manager::BackupPolicy => self.check_automatic(Event::BackupSnapshotExpired, is_surplus, &object),
        }
    }

    /// Notes a new backup, and returns its position in the true order of the volume's backups.
    pub fn add_backup(&mut self, branch: BranchId) -> u32 {
        self.count(Event::BackupMade);
        let history = self.histories.entry(branch).or_default();
        history.covered_ms = self.now_ms;
        history.backups += 1;
        history.backups
    }

    pub fn check_expired_backup(&mut self, branch: BranchId, position: u32) {
        let is_surplus = self.histories[&branch].backups - position >= self.intentions.keep;
        self.check_automatic(Event::BackupExpired, is_surplus, &format!("backup {position} of {branch}"));
    }

    pub fn check_backups_are_current(&mut self) {
        let is_late = |branch: &BranchId| {
            self.volumes[branch] == Place::Live
                && !self.intentions.held.contains(branch)
                && self.now_ms > self.histories[branch].covered_ms.max(self.disturbed_ms) + BACKUP_GAP_MAX_MS
        };
        if let Some(branch) = self.volumes.keys().copied().find(is_late) {
            self.require(false, "OVERDUE", &format!("the backup of {branch}"));
        }
    }
}
