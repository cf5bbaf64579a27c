//! The audit log: its head and its newest records. [`schema::audit`] defines the hash chain.
//!
//! A caller's command carries the caller's record, so a change and its record are committed together. All text
//! of a record comes from that command. Text from this metad's program would differ between releases, and so would the
//! hashes.

use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::state::MetaState;
use crate::stored::{AuditAppend, AuditHead};
use proto::control::VolumeRef;
use schema::audit::{Entry, Head, Record};
use schema::v1::AuditRecord;
use std::collections::BTreeMap;

/// The number of records that are retained. It is part of the effect of commands, so it must not change.
pub const RECORDS_MAX: u64 = 50_000;

impl Apply for AuditAppend {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        state.append_audit(Record::from(self.entry.clone()).entry);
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
        Head { dropped, length, hash: hash.as_slice().try_into().unwrap_or_default() }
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
    pub(crate) fn audit_command(&mut self, command: &Command, response: &Response, last_event: u64) {
        if let Some(caller) = &command.caller
            && let Some(record) = &caller.audit
            && !(caller.is_routine && self.header.last_event == last_event)
        {
            let result = match response {
                Response::Admin(Err(refusal)) => refusal.code().to_string(),
                _ => schema::audit::OK.into(),
            };
            self.append_audit(Entry { time_ms: command.at_ms, result, ..Record::from(record.clone()).entry });
        }
    }

    /// Marks the point at which the log continues from a backup, and so departs from any copy of it.
    pub(crate) fn audit_restore(&mut self, time_ms: u64) {
        if self.audit_head.length > 0 {
            let texts = ["root", "local", "LocalService/Restore", schema::audit::OK];
            let [caller, address, action, result] = texts.map(String::from);
            self.append_audit(Entry { time_ms, caller, address, action, result, ..Entry::default() });
        }
    }

    pub(crate) fn append_audit(&mut self, entry: Entry) {
        let mut head = self.audit_head();
        let record = head.append(entry);
        self.audit_records.insert(record.number, AuditRecord::from(&record));
        if head.length - head.dropped > RECORDS_MAX {
            head.dropped += 1;
            self.audit_records.remove(&head.dropped);
        }
        *self.audit_head = AuditHead { dropped: head.dropped, length: head.length, hash: head.hash.into() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_drops_its_oldest_record_and_remains_verifiable() {
        let mut state = MetaState::new();
        (0..RECORDS_MAX + 2).for_each(|time_ms| state.append_audit(Entry { time_ms, ..Entry::default() }));
        let head = &state.audit_head();
        let records = state.audit_records();
        assert_eq!((head.dropped, records.len() as u64), (2, RECORDS_MAX));
        let mut verifier = schema::audit::Verifier::default();
        records.values().try_for_each(|record| verifier.push(&record.clone().into())).unwrap();
        assert_eq!(verifier.finish(head), Ok(()));
    }
}
