//! Applies commits, and tracks the holds and the activity of volumes.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::sessions::in_use::Part;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::features::backups::records::{Activity, Commit, Hold, Record};
use crate::state::MetaState;
use proto::{BranchId, VolumeId};
use schema::backups::{Record as _, Task};
use schema::event::EventKind;
use schema::procedure::Procedure;
use schema::refusal::{AdminRefusal, ObjectKind, RecordRefusal};

const ATTACHES_KEPT: usize = 32;

/// A tool that opens a volume several times in a row accesses it once.
const ATTACH_MERGE_MS: u64 = 60_000;

impl MetaState {
    /// Returns the state of backups, standbys, tiers and the read cache.
    pub fn backups(&self) -> &schema::backups::Records {
        &self.records.decoded
    }

    /// Returns whether automatic deletions and overwrites wait for a review, because the metadata was restored.
    pub fn is_paused(&self) -> bool {
        self.backups().is_paused()
    }

    /// Writes a record on metad's own behalf.
    pub(crate) fn put_record<T: schema::backups::Record>(&mut self, name: &str, value: &T) {
        let key = T::key(name);
        let version = self.applied().0;
        // A commit in the same command counts its rows up from 0.
        let mut row = (version, u32::MAX);
        while self.records.rows.contains_key(&row) {
            row.1 -= 1;
        }
        let row = self.records.by_key.get(&key).copied().unwrap_or(row);
        self.records.insert(Record { key, value: value.encode(), version, row });
        self.mark_dirty(Key::Record(row.0, row.1));
    }

    /// Returns the records whose key starts with `prefix`, by key.
    pub fn records<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Record> + 'a {
        let keys = self
            .records
            .by_key
            .range(prefix.to_owned()..)
            .take_while(move |(key, _)| key.starts_with(prefix));
        keys.map(|(_, row)| &self.records.rows[row])
    }

    /// Returns the record with this key.
    pub fn record(&self, key: &str) -> Option<&Record> {
        Some(&self.records.rows[self.records.by_key.get(key)?])
    }

    /// Returns the volume's hold, if it has one.
    pub fn hold(&self, volume: VolumeId) -> Option<&Hold> {
        self.records.holds.get(&volume)
    }

    /// Returns when guests have used the volume, unless none has.
    pub fn activity(&self, volume: VolumeId) -> Option<&Activity> {
        self.records.activities.get(&volume)
    }

    /// Refuses a volume that is held.
    pub fn check_not_held(&self, volume: VolumeId) -> Result<(), AdminRefusal> {
        let Some(Hold { reason, .. }) = self.hold(volume) else { return Ok(()) };
        let name = self.any_volume(volume).map_or_else(|| volume.to_string(), |row| row.name.clone());
        Err(RecordRefusal::Held { name, reason: reason.clone() }.into())
    }

    /// Notes that a guest has attached the volume, or with `is_attach` false that one has detached.
    pub(crate) fn note_activity(&mut self, volume: VolumeId, is_attach: bool) {
        if self.hold(volume).is_some() || self.any_volume(volume).is_none() {
            return;
        }
        let now = self.header.clock.wall_ms();
        let Activity { last_used_ms, attaches_ms } = self.records.activities.entry(volume).or_default();
        *last_used_ms = now;
        if is_attach && attaches_ms.last().is_none_or(|last| last.abs_diff(now) >= ATTACH_MERGE_MS) {
            attaches_ms.push(now);
            attaches_ms.drain(..attaches_ms.len().saturating_sub(ATTACHES_KEPT));
        }
        self.mark_dirty(Key::Activity(volume));
    }

    /// Restarts the age of a volume that enters service, so that no rule removes it before its guest has started.
    pub(crate) fn restart_age(&mut self, volume: VolumeId) {
        if self.any_volume(volume).is_some() {
            self.records.activities.entry(volume).or_default().last_used_ms = self.header.clock.wall_ms();
            self.mark_dirty(Key::Activity(volume));
        }
    }

    /// Removes the hold and the activity of an erased volume.
    pub(crate) fn forget_use(&mut self, volume: VolumeId) {
        if self.records.holds.remove(&volume).is_some() {
            self.mark_dirty(Key::Hold(volume));
        }
        if self.records.activities.remove(&volume).is_some() {
            self.mark_dirty(Key::Activity(volume));
        }
    }

    pub(crate) fn apply_commit(&mut self, at: u64, commit: &Commit) -> Decision {
        commit.validate()?;
        let version = |key| self.record(key).map_or(0, |record| record.version);
        if let Some((key, _)) = commit.expected.iter().find(|(key, expected)| version(key) != **expected) {
            return Err(RecordRefusal::Conflict { key: key.clone() }.into());
        }
        let last_job = self.last_job_after(commit)?;
        let mut holds = Vec::new();
        for (&volume, hold) in
            commit.holds.iter().filter(|(volume, hold)| self.hold(**volume) != hold.as_ref())
        {
            holds.push((volume, self.check_hold_change(volume)?, hold));
        }
        holds.into_iter().for_each(|(volume, branch, hold)| self.set_hold(at, volume, branch, hold.clone()));
        self.header.last_job = last_job;
        let version = self.applied().0;
        for (position, (key, value)) in (0..).zip(&commit.writes) {
            let old = self.records.by_key.remove(key);
            let row = old.unwrap_or((version, position));
            self.records.rows.remove(&row);
            self.records.decoded.remove(key);
            if let Some(value) = value {
                self.records.insert(Record { key: key.clone(), value: value.clone(), version, row });
            }
            self.mark_dirty(Key::Record(row.0, row.1));
        }
        commit.event.iter().for_each(|event| self.log_event(at, EventKind::Record(event.clone())));
        Ok(AdminResponse::Committed { version })
    }

    /// A new task takes its number from the counter of all jobs. Returns the counter's new
    /// value, or a conflict if another job has taken one of the numbers since the leader chose them.
    fn last_job_after(&self, commit: &Commit) -> Result<u64, RecordRefusal> {
        let mut last = self.header.last_job;
        for (key, _) in commit.writes.iter().filter(|(_, value)| value.is_some()) {
            let new = key
                .strip_prefix(Task::PREFIX)
                .or_else(|| key.strip_prefix(Procedure::PREFIX))
                .filter(|_| self.record(key).is_none())
                .and_then(|name| name.parse().ok());
            if new.is_some_and(|number| number <= last) {
                return Err(RecordRefusal::Conflict { key: key.clone() });
            }
            last = new.unwrap_or(last);
        }
        Ok(last)
    }

    /// Checks that the volume's hold may change now, and returns the volume's branch.
    fn check_hold_change(&self, volume: VolumeId) -> Result<BranchId, AdminRefusal> {
        let missing = || AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume.to_string() };
        let row = self.any_volume(volume).ok_or_else(missing)?;
        self.check_not_frozen(row.branch)?;
        self.check_unpublished(volume)?;
        if self.hold(volume).is_none() {
            self.check_unused(volume, Part::Contents)?;
        }
        Ok(row.branch)
    }

    fn set_hold(&mut self, at: u64, volume: VolumeId, branch: BranchId, hold: Option<Hold>) {
        let ticket = |hold: Option<&Hold>| hold.map(|hold| hold.ticket);
        if ticket(self.hold(volume)) != ticket(hold.as_ref()) {
            // Neither the previous holder nor a guest from before the hold may write again.
            let row = &self.branches[&branch];
            if row.guest().is_some() {
                self.apply_release(at, branch, row.epoch);
            }
            self.invalidate_earlier_guests(branch);
        }
        if hold.is_none() {
            self.restart_age(volume);
            self.end_unintended_expiry(volume);
        }
        match hold {
            Some(hold) => self.records.holds.insert(volume, hold),
            None => self.records.holds.remove(&volume),
        };
        self.mark_dirty(Key::Hold(volume));
        self.record_change(Change::Policies);
    }
}
