//! Applies commits, and tracks the holds and the activity of volumes.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::sessions::in_use::Part;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::features::backups::records::{Activity, Commit, Hold, Record};
use crate::features::{projects, publications};
use crate::state::MetaState;
use proto::{BranchId, VolumeId};
use schema::backups::{Record as _, Task};
use schema::event::EventKind;
use schema::procedure::Procedure;
use schema::refusal::{AdminRefusal, ObjectKind, RecordRefusal};

const ATTACHES_KEPT: usize = 32;

/// A tool that opens a volume several times in a row accesses it once.
const ATTACH_MERGE_MS: u64 = 60_000;

/// Returns the state of backups, standbys, tiers and the read cache.
pub fn backups(state: &MetaState) -> &schema::backups::Records {
    &state.records.decoded
}

/// Returns whether automatic deletions and overwrites wait for a review, because the metadata was restored.
pub fn is_paused(state: &MetaState) -> bool {
    backups(state).is_paused()
}

/// Writes a record on metad's own behalf.
pub(crate) fn put_record<T: schema::backups::Record>(state: &mut MetaState, name: &str, value: &T) {
    let key = T::key(name);
    let version = state.applied().0;
    // A commit in the same command counts its rows up from 0.
    let mut row = (version, u32::MAX);
    while state.records.rows.contains_key(&row) {
        row.1 -= 1;
    }
    let row = state.records.by_key.get(&key).copied().unwrap_or(row);
    state.records.insert(Record { key, value: value.encode(), version, row });
    state.mark_dirty(Key::Record(row.0, row.1));
}

/// Returns the records whose key starts with `prefix`, by key.
pub fn records<'a>(state: &'a MetaState, prefix: &'a str) -> impl Iterator<Item = &'a Record> + 'a {
    let keys =
        state.records.by_key.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix));
    keys.map(|(_, row)| &state.records.rows[row])
}

/// Returns the record with this key.
pub fn record<'a>(state: &'a MetaState, key: &str) -> Option<&'a Record> {
    Some(&state.records.rows[state.records.by_key.get(key)?])
}

/// Returns when guests have used the volume, unless none has.
pub fn activity(state: &MetaState, volume: VolumeId) -> Option<&Activity> {
    state.records.activities.get(&volume)
}

/// Notes that a guest has attached the volume, or with `is_attach` false that one has detached.
pub(crate) fn note_activity(state: &mut MetaState, volume: VolumeId, is_attach: bool) {
    if state.hold(volume).is_some() || state.any_volume(volume).is_none() {
        return;
    }
    let now = state.header.clock.wall_ms();
    let Activity { last_used_ms, attaches_ms } = state.records.activities.entry(volume).or_default();
    *last_used_ms = now;
    if is_attach && attaches_ms.last().is_none_or(|last| last.abs_diff(now) >= ATTACH_MERGE_MS) {
        attaches_ms.push(now);
        attaches_ms.drain(..attaches_ms.len().saturating_sub(ATTACHES_KEPT));
    }
    state.mark_dirty(Key::Activity(volume));
}

/// Restarts the age of a volume that enters service, so that no rule removes it before its guest has started.
pub(crate) fn restart_age(state: &mut MetaState, volume: VolumeId) {
    if state.any_volume(volume).is_some() {
        state.records.activities.entry(volume).or_default().last_used_ms = state.header.clock.wall_ms();
        state.mark_dirty(Key::Activity(volume));
    }
}

/// Removes the hold and the activity of an erased volume.
pub(crate) fn forget_use(state: &mut MetaState, volume: VolumeId) {
    if state.records.holds.remove(&volume).is_some() {
        state.mark_dirty(Key::Hold(volume));
    }
    if state.records.activities.remove(&volume).is_some() {
        state.mark_dirty(Key::Activity(volume));
    }
}

pub(crate) fn apply_commit(state: &mut MetaState, at: u64, commit: &Commit) -> Decision {
    commit.validate()?;
    let version = |key| record(state, key).map_or(0, |record| record.version);
    if let Some((key, _)) = commit.expected.iter().find(|(key, expected)| version(key) != **expected) {
        return Err(RecordRefusal::Conflict { key: key.clone() }.into());
    }
    let last_job = last_job_after(state, commit)?;
    let mut holds = Vec::new();
    for (&volume, hold) in commit.holds.iter().filter(|(volume, hold)| state.hold(**volume) != hold.as_ref())
    {
        holds.push((volume, check_hold_change(state, volume)?, hold));
    }
    holds.into_iter().for_each(|(volume, branch, hold)| set_hold(state, at, volume, branch, hold.clone()));
    state.header.last_job = last_job;
    let version = state.applied().0;
    for (position, (key, value)) in (0..).zip(&commit.writes) {
        let old = state.records.by_key.remove(key);
        let row = old.unwrap_or((version, position));
        state.records.rows.remove(&row);
        state.records.decoded.remove(key);
        if let Some(value) = value {
            state.records.insert(Record { key: key.clone(), value: value.clone(), version, row });
        }
        state.mark_dirty(Key::Record(row.0, row.1));
    }
    commit.event.iter().for_each(|event| state.log_event(at, EventKind::Record(event.clone())));
    Ok(AdminResponse::Committed { version })
}

/// A new task takes its number from the counter of all jobs. Returns the counter's new
/// value, or a conflict if another job has taken one of the numbers since the leader chose them.
fn last_job_after(state: &MetaState, commit: &Commit) -> Result<u64, RecordRefusal> {
    let mut last = state.header.last_job;
    for (key, _) in commit.writes.iter().filter(|(_, value)| value.is_some()) {
        let new = key
            .strip_prefix(Task::PREFIX)
            .or_else(|| key.strip_prefix(Procedure::PREFIX))
            .filter(|_| record(state, key).is_none())
            .and_then(|name| name.parse().ok());
        if new.is_some_and(|number| number <= last) {
            return Err(RecordRefusal::Conflict { key: key.clone() });
        }
        last = new.unwrap_or(last);
    }
    Ok(last)
}

/// Checks that the volume's hold may change now, and returns the volume's branch.
fn check_hold_change(state: &MetaState, volume: VolumeId) -> Result<BranchId, AdminRefusal> {
    let missing = || AdminRefusal::NotFound { noun: ObjectKind::Volume, name: volume.to_string() };
    let row = state.any_volume(volume).ok_or_else(missing)?;
    state.check_not_frozen(row.branch)?;
    publications::check_unpublished(state, volume)?;
    if state.hold(volume).is_none() {
        state.check_unused(volume, Part::Contents)?;
    }
    Ok(row.branch)
}

fn set_hold(state: &mut MetaState, at: u64, volume: VolumeId, branch: BranchId, hold: Option<Hold>) {
    let ticket = |hold: Option<&Hold>| hold.map(|hold| hold.ticket);
    if ticket(state.hold(volume)) != ticket(hold.as_ref()) {
        // Neither the previous holder nor a guest from before the hold may write again.
        let row = &state.branches[&branch];
        if row.guest().is_some() {
            state.apply_release(at, branch, row.epoch);
        }
        state.invalidate_earlier_guests(branch);
    }
    if hold.is_none() {
        restart_age(state, volume);
        projects::end_unintended_expiry(state, volume);
    }
    match hold {
        Some(hold) => state.records.holds.insert(volume, hold),
        None => state.records.holds.remove(&volume),
    };
    state.mark_dirty(Key::Hold(volume));
    state.record_change(Change::Policies);
}
