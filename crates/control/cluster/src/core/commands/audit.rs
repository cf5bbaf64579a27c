//! The audit log: its head and its newest records. [`schema::audit`] defines the hash chain.
//!
//! Each record contains the hash of its predecessor, so a removed or replaced record breaks the chain. The *head* has
//! the length of the log and its last hash. Old records are *trimmed* separately for each project, which leaves gaps. A
//! *trim record* then vouches for the records that remain.
//!
//! A caller's command carries the caller's record, so a change and its record are committed together. All text
//! of a record comes from that command. Text from this metad's program would differ between releases, and so would the
//! hashes.

use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::commands::log_allowances::{FULL_ALLOWANCES, LogAllowances};
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::state::MetaState;
use crate::stored::{AuditAppend, AuditHead};
use proto::control::VolumeRef;
use schema::audit::{Entry, Head, Record, Retained, TRIM};
use schema::v1::AuditRecord;
use std::collections::BTreeMap;

/// The number of records that are retained, apart from those of projects. Like the next constant, it is part of the
/// effect of commands, so it must not change.
const RECORDS_MAX: usize = 50_000;
/// Old records are dropped whenever the log's length reaches a multiple of this, because that reads the whole log.
pub const TRIM_INTERVAL: u64 = 1000;

impl Apply for AuditAppend {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        let project = state.project_of_caller(&self.entry.caller).unwrap_or_default();
        state.append_audit(Record::from(self.entry.clone()).entry, &project);
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl MetaState {
    /// Returns the extent of the audit log and the hash of its last record.
    pub fn audit_head(&self) -> Head {
        let AuditHead { dropped, length, ref hash } = *self.audit_head;
        let missing = length.saturating_sub(dropped + self.audit_records.len() as u64);
        Head { dropped, length, missing, hash: hash.as_slice().try_into().unwrap_or_default() }
    }

    /// Returns the retained records by number. Loading does not verify them, so a damaged log cannot stop the cluster.
    pub fn audit_records(&self) -> &BTreeMap<u64, AuditRecord> {
        &self.audit_records
    }

    /// Returns the name of the volume that a node asks for. The node's own text may contain a secret ticket.
    pub fn name_of(&self, volume: &VolumeRef) -> Option<String> {
        self.resolve(volume).map(|branch| self.branch_name(branch))
    }

    /// Records the result of a caller's command. `last_event` is the number of the last event before the command.
    pub(crate) fn audit_command(
        &mut self,
        command: &Command,
        response: &Response,
        last_event: u64,
        project: &str,
    ) {
        let Some(caller) = &command.caller else { return };
        let Some(record) = &caller.audit else { return };

        // The repeated requests of daemons would flood the log, so they are recorded only if they log an event.
        let has_logged_event = self.header.last_event != last_event;
        if caller.is_routine && !has_logged_event {
            return;
        }

        let result = match response {
            Response::Admin(Err(refusal)) => refusal.code().to_string(),
            _ => schema::audit::OK.into(),
        };
        let entry = Entry { time_ms: command.at_ms, result, ..Record::from(record.clone()).entry };
        self.append_audit(entry, project);
    }

    /// Marks the point at which the log continues from a backup, and so departs from any copy of it.
    pub(crate) fn audit_restore(&mut self, time_ms: u64) {
        if self.audit_head.length > 0 {
            let texts = ["root", "local", "LocalService/Restore", schema::audit::OK];
            let [caller, address, action, result] = texts.map(String::from);
            self.append_audit(Entry { time_ms, caller, address, action, result, ..Entry::default() }, "");
        }
    }

    /// Appends a record that counts against `project`, and trims the log when that is due.
    fn append_audit(&mut self, entry: Entry, project: &str) {
        let time_ms = entry.time_ms;
        self.push_audit(entry, project);
        if self.audit_head.length.is_multiple_of(TRIM_INTERVAL)
            && self.audit_records.len() > RECORDS_MAX / FULL_ALLOWANCES
        {
            self.trim_audit(time_ms, RECORDS_MAX);
        }
    }

    fn push_audit(&mut self, entry: Entry, project: &str) {
        let mut head = self.audit_head();
        let record = head.append(entry);
        let row = AuditRecord { project: project.into(), ..AuditRecord::from(&record) };
        self.audit_records.insert(record.number, row);
        *self.audit_head = AuditHead { dropped: head.dropped, length: head.length, hash: head.hash.into() };
    }

    /// Returns whether no record was removed or replaced since the last trim. It does not hash the contents, which
    /// would take too long for a command. An edit that keeps the old hash fails a verification in any case.
    fn is_audit_linked(&self) -> bool {
        let mut retained = Retained::default();
        let mut last: Option<&AuditRecord> = None;
        let mut is_linked = true;
        for record in self.audit_records.values() {
            if last.is_some_and(|last| last.hash != record.previous) {
                is_linked = false;
            }
            // A trim record that matches all records before it explains the gaps among them.
            if record.action == TRIM && record.detail == retained.entry(0).detail {
                is_linked = true;
            }
            retained.push(&record.hash);
            last = Some(record);
        }
        is_linked
    }

    /// Drops the records beyond each project's allowance. If that leaves gaps, a new record vouches for those that
    /// remain, unless it would hide that the log was tampered with.
    fn trim_audit(&mut self, time_ms: u64, max: usize) {
        let expired = self.expired_audit_records(max);
        if expired.is_empty() {
            return;
        }

        // Any evidence of tampering must be noted before the trim makes its own gaps.
        let is_linked = self.is_audit_linked();
        let has_start = self.audit_records.contains_key(&(self.audit_head.dropped + 1));
        let oldest = self.audit_records.keys().next().copied();

        for number in expired {
            self.audit_records.remove(&number);
        }

        // A removed start stays detectable until the record after it is dropped.
        let dropped = self.audit_records.keys().next().map_or(0, |first| first.saturating_sub(1));
        if has_start || oldest != Some(dropped + 1) {
            self.audit_head.dropped = dropped;
        }

        let has_gaps = dropped + self.audit_records.len() as u64 != self.audit_head.length;
        if is_linked && has_gaps {
            let mut retained = Retained::default();
            for record in self.audit_records.values() {
                retained.push(&record.hash);
            }
            self.push_audit(retained.entry(time_ms), "");
        }
    }

    /// Returns the numbers of the records that exceed an allowance. If there are any, the latest trim record is added,
    /// because it vouches for records that are about to go.
    fn expired_audit_records(&self, max: usize) -> Vec<u64> {
        let mut allowances = LogAllowances::default();
        let mut latest_trim = None;
        for (number, record) in &self.audit_records {
            if record.action == TRIM && record.result == schema::audit::OK {
                latest_trim = Some(*number);
            } else {
                allowances.insert(&record.project, *number);
            }
        }

        let mut expired = Vec::new();
        while let Some(number) = allowances.pop_surplus(max) {
            expired.push(number);
        }
        if !expired.is_empty()
            && let Some(number) = latest_trim
        {
            expired.push(number);
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(state: &MetaState) -> Result<(), schema::audit::Defect> {
        let mut verifier = schema::audit::Verifier::default();
        state.audit_records().values().try_for_each(|record| verifier.push(&record.clone().into()))?;
        verifier.finish(&state.audit_head())
    }

    fn verify(state: &MetaState) {
        assert_eq!(check(state), Ok(()));
    }

    #[test]
    fn a_trim_does_not_hide_the_removal_of_a_record() {
        for removed in [1_u64, 3, 5] {
            let mut state = MetaState::new();
            (0..5).for_each(|_| state.append_audit(Entry::default(), ""));
            state.audit_records.remove(&removed);
            for time_ms in 0..3 {
                (0..100).for_each(|_| state.append_audit(Entry::default(), "ci"));
                state.trim_audit(time_ms, 50);
                assert!(state.audit_records().len() <= 4 + 10 + 1);
                assert!(check(&state).is_err(), "without {removed}");
            }
        }
    }

    #[test]
    fn a_full_log_drops_its_oldest_records_and_remains_verifiable() {
        let mut state = MetaState::new();
        for time_ms in 0..RECORDS_MAX as u64 + TRIM_INTERVAL {
            state.append_audit(Entry { time_ms, ..Entry::default() }, "");
        }
        assert_eq!((state.audit_head().dropped, state.audit_records().len()), (TRIM_INTERVAL, RECORDS_MAX));
        verify(&state);
    }

    #[test]
    fn a_busy_project_drops_only_its_own_records() {
        let mut state = MetaState::new();
        for project in [""; 50].into_iter().chain(["prod"; 10]) {
            state.append_audit(Entry::default(), project);
        }
        for time_ms in 0..5 {
            (0..100).for_each(|_| state.append_audit(Entry::default(), "ci"));
            state.trim_audit(time_ms, 50);
            assert_eq!(state.audit_records().range(..=60).count(), 60);
            assert_eq!(state.audit_records().len(), 60 + 10 + 1);
            verify(&state);
        }
    }
}
