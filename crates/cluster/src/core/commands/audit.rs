//! The audit log: its head and its newest records. [`schema::audit`] defines the hash chain.
//!
//! The leader wraps a caller's command in [`Op::Audited`], so a change and its record are committed together. All text
//! of a record comes from that command. Text from this metad's program would differ between releases, and so would the
//! hashes.

use crate::core::commands::answer::Response;
use crate::core::commands::command::{Command, Op};
use crate::core::tables::Key;
use crate::state::MetaState;
use proto::control::VolumeRef;
use schema::audit::{AuditLog, Entry};
use std::borrow::Cow;
use std::sync::Arc;

/// The number of records that are retained. It is part of the effect of commands, so it must not change.
pub const RECORDS_MAX: u64 = 50_000;

impl Command {
    /// Returns the command without its [`Op::Audited`] wrapper, if it has one.
    pub(crate) fn unwrapped(&self) -> Cow<'_, Command> {
        let Op::Audited { op, .. } = &self.op else { return Cow::Borrowed(self) };
        Cow::Owned(Command { op: Op::clone(op), caller: self.caller.clone(), ..*self })
    }
}

impl MetaState {
    /// Returns the audit log.
    pub fn audit_log(&self) -> &AuditLog {
        &self.audit
    }

    /// Returns the name of the volume that a node asks for. The node's own text may contain a secret ticket.
    pub fn name_of(&self, volume: &VolumeRef) -> Option<String> {
        self.resolve(volume).map(|branch| self.branch_name(branch))
    }

    /// Records the result of an [`Op::Audited`]. `last_event` is the number of the last event before the command.
    pub(crate) fn audit_command(&mut self, command: &Command, response: &Response, last_event: u64) {
        if let Op::Audited { entry, is_routine, .. } = &command.op
            && !(*is_routine && self.header.last_event == last_event)
        {
            let result = match response {
                Response::Admin(Err(refusal)) => refusal.code().to_string(),
                _ => schema::audit::OK.into(),
            };
            self.append_audit(Entry { time_ms: command.at_ms, result, ..Entry::clone(entry) });
        }
    }

    /// Marks the point at which the log continues from a backup, and so departs from any copy of it.
    pub(crate) fn audit_restore(&mut self, time_ms: u64) {
        if self.audit.head.length > 0 {
            let texts = ["root", "local", "LocalService/Restore", schema::audit::OK];
            let [caller, address, action, result] = texts.map(String::from);
            self.append_audit(Entry { time_ms, caller, address, action, result, ..Entry::default() });
        }
    }

    pub(crate) fn append_audit(&mut self, entry: Entry) {
        let record = self.audit.head.append(entry);
        self.mark_dirty(Key::AuditHead);
        self.mark_dirty(Key::AuditRecord(record.number));
        self.audit.records.insert(record.number, Arc::new(record));
        if self.audit.head.length - self.audit.head.dropped > RECORDS_MAX {
            self.audit.head.dropped += 1;
            self.audit.records.remove(&self.audit.head.dropped);
            self.mark_dirty(Key::AuditRecord(self.audit.head.dropped));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_drops_its_oldest_record_and_remains_verifiable() {
        let mut state = MetaState::new();
        (0..RECORDS_MAX + 2).for_each(|time_ms| state.append_audit(Entry { time_ms, ..Entry::default() }));
        let AuditLog { head, records } = state.audit_log();
        assert_eq!((head.dropped, records.len() as u64), (2, RECORDS_MAX));
        let mut verifier = schema::audit::Verifier::default();
        records.values().try_for_each(|record| verifier.push(record)).unwrap();
        assert_eq!(verifier.finish(head), Ok(()));
    }
}
