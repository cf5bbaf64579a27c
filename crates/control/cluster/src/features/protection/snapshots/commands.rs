//! Operations on existing snapshots: rename, protection, labels, marks and deletion.
//! `core/branches/seal/commands.rs` creates snapshots.
//!
//! Deleting a snapshot removes its row and queues new retention lists (`core/branches/retention.rs`). The drives free
//! the space later; the command never waits for them.

use super::retirement::finish_retirement;
use crate::core::branches::snapshots::check_protection;
use crate::core::calls::call::invalid;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::{check_labels, check_name};
use crate::core::sessions::in_use::Part;
use crate::state::MetaState;
use crate::stored::{SnapshotDelete, SnapshotLabel, SnapshotProtect, SnapshotRename};
use errors::{ErrorCode, Failure};
use proto::text::format_date;
use proto::{BranchId, Generation};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1::SnapshotPurpose;

type SnapshotKey = (BranchId, Generation);

impl Apply for SnapshotDelete {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        state.owner_rule(self.branch, HoldRule::Never)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        apply_snapshot_delete(state, at, (self.branch, self.generation), &self.name, false)
    }
}

/// Deletes a snapshot. With `allow_clones`, their parent links keep its data until the last of them is gone.
pub(crate) fn apply_snapshot_delete(
    state: &mut MetaState,
    at: u64,
    key: SnapshotKey,
    name: &str,
    allow_clones: bool,
) -> Decision {
    let row = state.sealed_snapshot(key, name)?;
    let full_name = state.snapshot_name(key.0, key.1);
    if let Some(until_ms) = row.protected_until(at, state.uptime_ms()) {
        return Err(AdminRefusal::Protected { name: full_name, until_ms });
    }
    let volume = row.volume;
    state.check_inventory_complete(volume)?;
    let clones = state.clones_of(key);
    if !clones.is_empty() && !allow_clones {
        return Err(AdminRefusal::HasClones { name: full_name, clones });
    }
    state.check_unused(volume, Part::Snapshot(key))?;
    state.remove_snapshot(key.0, key.1);
    state.queue_retention_lists(key.0);
    state.views_changed(key.0);
    state.log_event(at, EventKind::SnapshotDeleted { name: full_name });
    state.erase_if_unreferenced(key.0);
    finish_retirement(state, at, volume);
    Ok(AdminResponse::Done)
}

impl Apply for SnapshotRename {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        state.owner_rule(self.branch, HoldRule::Never)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let SnapshotRename { from, to, .. } = self;
        let key = (self.branch, self.generation);
        check_name(to)?;
        let volume = state.sealed_snapshot(key, from)?.volume;
        let old = state.snapshot_name(key.0, key.1);
        if state.snapshot_named(volume, to).is_some() {
            let name = format!("{}@{to}", state.volumes()[&volume].name);
            return Err(AdminRefusal::Exists { noun: ObjectKind::Snapshot, name });
        }
        state.rename_snapshot(key, to);
        let new = state.snapshot_name(key.0, key.1);
        state.log_event(at, EventKind::SnapshotRenamed { from: old, to: new });
        Ok(AdminResponse::Done)
    }
}

impl Apply for SnapshotProtect {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        state.owner_rule(self.branch, HoldRule::BetweenJobs)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let key = (self.branch, self.generation);
        let until_ms = self.until_ms;
        check_protection(at, until_ms)?;
        let old = state.sealed_snapshot(key, &self.name)?.protected_until(at, state.uptime_ms()).unwrap_or(0);
        let full_name = state.snapshot_name(key.0, key.1);
        let shorter = until_ms < old;
        if shorter && self.force.is_none() {
            let message = format!("Snapshot {full_name} is protected until {}", format_date(old));
            let failure = Failure::new(ErrorCode::SNAPSHOT_PROTECTED, message)
                .cause("protection can be extended, but not shortened")
                .fix(format!("wait, or: blockctl snapshot protect {full_name} --until none --force=REASON"));
            return Err(failure.into());
        }
        state.protect_snapshot(at, key, until_ms);
        let forced = self.force.clone().filter(|_| shorter);
        state.log_event(at, EventKind::SnapshotProtected { name: full_name, until_ms, forced });
        Ok(AdminResponse::Done)
    }
}

impl Apply for SnapshotLabel {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        state.owner_rule(self.branch, HoldRule::BetweenJobs)
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        let key = (self.branch, self.generation);
        let row = state.sealed_snapshot(key, &self.name)?;
        let mut labels = row.labels.clone();
        labels.retain(|k, _| !self.remove.contains(k));
        labels.extend(self.set.clone());
        check_labels(&labels)?;

        let mut marks = row.marks.clone().unwrap_or_default();
        if let Some(removed) = &self.unmark {
            marks.remove(removed);
        }
        if let Some(added) = &self.marks {
            marks.set(added);
        }

        let old = row.purpose();
        let new = if self.purpose.is_some() { self.purpose() } else { old };
        // Any other change could evade a limit, or let a retention delete a snapshot that it has not taken.
        let ends_import = old == SnapshotPurpose::Import && new == SnapshotPurpose::Manual;
        if new != old && !ends_import {
            return Err(invalid(format!(
                "the purpose of snapshot {} cannot change from {old} to {new}",
                self.name
            )));
        }
        state.label_snapshot(key, labels, marks, new);
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, state: &MetaState) -> Option<String> {
        Some(format!("new labels for snapshot {}@{}", state.branch_name(self.branch), self.name))
    }
}
