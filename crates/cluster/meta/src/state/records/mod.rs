//! The state that metad keeps for clients that manage volumes, such as the backup daemons.
//!
//! - A *record* is one object of the crate `backup`, such as a repository or a task. Versions let several daemons
//!   compete for one.
//! - A [`Hold`] keeps guests away from a volume whose contents are absent or belong to such a daemon.
//! - A volume's [`Activity`] says when guests have used it, for lifecycle rules.
//!
//! `records.proto` has the clients' view, and `docs/decisions/0041-backups.md` the reasons.
//!
//! # Invariants
//!
//! - Only existing volumes, including those in the trash, have a hold or an activity.
//! - Only a guest with the current ticket has a session of a held volume.

mod text;

pub use text::{RecordEvent, RecordRefusal};

use crate::api::answer::AdminResponse;
use crate::api::refusal::{AdminRefusal, ObjectKind};
use crate::state::MetaState;
use crate::state::apply::Decision;
use crate::state::changelog::Change;
use crate::state::event::EventKind;
use crate::state::rows::Key;
use backup::{Object, Record as _, Task, TaskCounter};
use proto::compat::FeatureLevel;
use proto::{BranchId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const KEY_MAX: usize = 512;
const VALUE_MAX: usize = 256 << 10;
/// The limit on the bytes of one commit, which keeps a Raft entry small.
const COMMIT_MAX: usize = 1 << 20;
const TEXT_MAX: usize = 1000;
/// The label that a snapshot of a held volume must have. It shows that the holder has requested the snapshot.
pub const HELD_LABEL: &str = backup::labels::HELD;
/// Marks a snapshot that a backup daemon keeps for itself. It does not stand in the way of deleting its volume.
pub(crate) const BACKUP_LABEL: &str = backup::labels::MANAGED;
/// The backup daemons trust the labels whose keys begin like this, so only an administrator of the cluster may set them.
pub const RESERVED_LABELS: [&str; 3] = ["blockd.backup", HELD_LABEL, "blockd.task"];
const ATTACHES_KEPT: usize = 32;
/// A tool that opens a volume several times in a row accesses it once.
const ATTACH_MERGE_MS: u64 = 60_000;

/// A stored record.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its key.
    pub key: String,
    /// Its value, which may be a secret.
    pub value: String,
    /// The log index at which it was last written.
    pub version: u64,
    /// Identifies its row, because rows have numeric keys.
    row: (u64, u32),
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Record({}, version {})", self.key, self.version)
    }
}

/// The reservation of a volume for the holder of a ticket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hold {
    /// One word for listings, such as `standby`.
    pub kind: String,
    /// Completes the sentence "Volume NAME is ...".
    pub reason: String,
    /// The holder opens the volume as `NAME:TICKET`, with this number in hexadecimal.
    pub ticket: u64,
}

/// When guests have used a volume, in Unix milliseconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Activity {
    /// The latest attach or detach.
    pub last_used_ms: u64,
    /// The latest attaches, oldest first.
    pub attaches_ms: Vec<u64>,
}

/// An atomic change of records and holds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Commit {
    /// The version that each of these records must have, or 0 if it must not exist.
    pub expected: BTreeMap<String, u64>,
    /// The new value of each of these records, or `None` to delete it.
    pub writes: BTreeMap<String, Option<String>>,
    /// The new hold of each of these volumes, or `None` to release it.
    pub holds: BTreeMap<VolumeId, Option<Hold>>,
    /// An entry for the event log.
    pub event: Option<RecordEvent>,
}

/// This module's part of the replicated state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Records {
    pub(super) rows: BTreeMap<(u64, u32), Record>,
    /// The row of each key.
    by_key: BTreeMap<String, (u64, u32)>,
    /// The values of `rows`.
    decoded: backup::Records,
    pub(super) holds: BTreeMap<VolumeId, Hold>,
    pub(super) activities: BTreeMap<VolumeId, Activity>,
}

impl Records {
    pub(super) fn insert(&mut self, record: Record) {
        self.decoded.insert(&record.key, &record.value, record.version);
        self.by_key.insert(record.key.clone(), record.row);
        self.rows.insert(record.row, record);
    }
}

impl Commit {
    /// Checks the limits, and that each written record is of a known kind and is valid. The leader calls this before it
    /// proposes the commit, because the effect of a released command cannot change.
    pub fn check(&self) -> Result<(), AdminRefusal> {
        self.validate()?;
        for (key, json) in self.writes.iter().filter_map(|(key, json)| Some((key, json.as_ref()?))) {
            // The decoder's error may quote a secret.
            let invalid = || RecordRefusal::Invalid {
                problem: format!("{key} does not have the form of any known record"),
            };
            Object::decode(key, json).and_then(Result::ok).ok_or_else(invalid)?.validate()?;
        }
        Ok(())
    }

    fn validate(&self) -> Result<(), RecordRefusal> {
        let invalid = |problem: &str| Err(RecordRefusal::Invalid { problem: problem.into() });
        let is_key = |key: &String| {
            (1..=KEY_MAX).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let lengths =
            || self.writes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len));
        let holds = self.holds.values().flatten().flat_map(|hold| [&hold.kind, &hold.reason]);
        let mut texts = holds.chain(self.event.iter().flat_map(|event| [&event.kind, &event.text]));
        if !self.expected.keys().chain(self.writes.keys()).all(is_key) {
            invalid("a key must be 1 to 512 printable ASCII characters without spaces")
        } else if lengths().any(|length| length > VALUE_MAX) || lengths().sum::<usize>() > COMMIT_MAX {
            invalid("a record may have 256 KiB, and a commit 1 MiB")
        } else if texts.any(|text| text.len() > TEXT_MAX || text.chars().any(char::is_control)) {
            invalid("the text of a hold or an event must be one line of at most 1,000 bytes")
        } else {
            Ok(())
        }
    }
}

impl MetaState {
    /// Returns the state of backups, standbys, tiers and the read cache.
    pub fn backups(&self) -> &backup::Records {
        &self.records.decoded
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
        if self.level() < FeatureLevel::PROVISIONING
            || self.hold(volume).is_some()
            || self.any_volume(volume).is_none()
        {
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

    /// From feature level 4 on, a new task takes its number from the counter of all jobs. Returns the counter's new
    /// value, or a conflict if another job has taken one of the numbers since the leader chose them.
    fn last_job_after(&self, commit: &Commit) -> Result<u64, RecordRefusal> {
        let mut last = self.header.last_job;
        if self.level() < FeatureLevel::PROPERTIES {
            return Ok(last);
        }
        for (key, _) in commit.writes.iter().filter(|(_, value)| value.is_some()) {
            let new = key
                .strip_prefix(Task::PREFIX)
                .filter(|_| self.record(key).is_none())
                .and_then(|name| name.parse().ok());
            if key == TaskCounter::PREFIX || new.is_some_and(|number| number <= last) {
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
        let branch = &self.branches[&row.branch];
        match branch.in_use_on(self.uptime_ms()).filter(|_| self.hold(volume).is_none()) {
            Some(node) => {
                let (name, node_name) = (row.name.clone(), self.node_name(node));
                Err(AdminRefusal::InUse { name, node, node_name, epoch: branch.epoch })
            }
            None => Ok(row.branch),
        }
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
        match hold {
            Some(hold) => self.records.holds.insert(volume, hold),
            None => self.records.holds.remove(&volume),
        };
        self.mark_dirty(Key::Hold(volume));
        self.record_change(Change::Policies);
    }
}
