//! Divides the event log and the audit log, so that a busy project displaces only its own entries.
//!
//! The administrators and the cluster itself have room for a fixed number of entries. The projects together have as
//! much again, and each at most a fifth of that, its *allowance*. A *project* owns the volumes named `PROJECT/...`, and
//! has its own users. Each entry names the project that has caused it, or has an empty name.

use crate::core::commands::command::Command;
use crate::state::MetaState;
use proto::names::project_of;
use std::collections::{BTreeMap, BTreeSet};

/// The number of projects that can use their whole allowance at once. Beyond that, the largest gives way.
pub(super) const FULL_ALLOWANCES: usize = 5;
/// Takes the place of the project for callers that are anonymous or no longer exist. No project can have this name.
const UNKNOWN_CALLERS: &str = "(unknown)";

/// The numbers of a log's entries, by project. No set is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct LogAllowances(BTreeMap<String, BTreeSet<u64>>);

impl LogAllowances {
    pub(crate) fn insert(&mut self, project: &str, number: u64) {
        self.0.entry(project.into()).or_default().insert(number);
    }

    pub(super) fn remove(&mut self, project: &str, number: u64) {
        if let Some(numbers) = self.0.get_mut(project) {
            numbers.remove(&number);
            if numbers.is_empty() {
                self.0.remove(project);
            }
        }
    }

    /// Removes and returns the next entry that does not fit, if the cluster itself has room for `max`.
    pub(super) fn pop_surplus(&mut self, max: usize) -> Option<u64> {
        let project = self.exceeding_project(max)?.clone();
        let oldest = *self.0[&project].first()?;
        self.remove(&project, oldest);
        Some(oldest)
    }

    /// Returns the project that must give up an entry, or the empty name if the cluster itself must.
    fn exceeding_project(&self, max: usize) -> Option<&String> {
        if let Some((cluster, numbers)) = self.0.get_key_value("")
            && numbers.len() > max
        {
            return Some(cluster);
        }

        let projects = || self.0.iter().filter(|(project, _)| !project.is_empty());
        let total: usize = projects().map(|(_, numbers)| numbers.len()).sum();
        let (largest, numbers) = projects().max_by_key(|(_, numbers)| numbers.len())?;
        (numbers.len() > max / FULL_ALLOWANCES || total > max).then_some(largest)
    }
}

impl MetaState {
    /// Returns the project that has caused a caller's command, which has not been applied yet.
    pub(crate) fn project_behind(&self, command: &Command) -> Option<String> {
        let caller = command.caller.as_ref()?;
        if let Some(project) = &caller.project {
            return Some(project.clone());
        }
        if let Some(project) = command.op.on_behalf_of(self) {
            return Some(project);
        }

        // Nodes attach a project's volumes, and the backup daemons run its jobs, under their own names.
        let record = caller.audit.as_ref()?;
        let volume = record.object.split([' ', '@']).next()?;
        let project = project_of(volume)?;
        let is_job = caller.user.is_none() && (caller.as_holder || self.job_locking(volume).is_some());
        (is_job || record.action == schema::audit::ATTACH).then(|| project.into())
    }

    /// Returns the project of the caller that an audit record names, such as `user/ann@n1`.
    pub(super) fn project_of_caller(&self, caller: &str) -> Option<String> {
        // Daemons and root belong to no project.
        if !matches!(caller.split('/').next(), Some("user" | "token" | schema::audit::ANONYMOUS)) {
            return None;
        }

        // The record may or may not name a host after the caller.
        let without_host = caller.rsplit_once('@').map(|(name, _)| name);
        for name in [Some(caller), without_host].into_iter().flatten() {
            match name.split_once('/') {
                Some(("user", user)) => {
                    if let Some(user) = self.access().users().get(user) {
                        return user.role.project.clone();
                    }
                }
                Some((_, token)) => {
                    if let Some(token) = self.access().api_tokens().get(token) {
                        return token.rights.project.clone();
                    }
                }
                None => {}
            }
        }
        Some(UNKNOWN_CALLERS.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::{Balance, Requester};
    use schema::v1::AuditRecord;

    #[test]
    fn many_busy_projects_share_their_room_and_displace_no_quiet_one() {
        let mut allowances = LogAllowances::default();
        allowances.insert("quiet", 0);
        (1..=100).for_each(|number| allowances.insert("", number));
        for number in 101..1000 {
            allowances.insert(&format!("p{}", number % 9), number);
            while let Some(dropped) = allowances.pop_surplus(100) {
                assert!(dropped > 100);
            }
        }
        assert!((0..9).all(|project| allowances.0[&format!("p{project}")].len() == 11));
    }

    #[test]
    fn work_for_a_project_counts_against_it_but_an_administrators_change_does_not() {
        let state = MetaState::new();
        for (action, as_holder, project) in [
            (schema::audit::ATTACH, false, Some("lab")),
            ("DeleteVolume", true, Some("lab")),
            ("DeleteVolume", false, None),
        ] {
            let audit = Some(AuditRecord::new(None, None, action, "lab/db"));
            let caller = Some(Requester { audit, as_holder, ..Requester::default() });
            let command = Command { at_ms: 0, uptime_ms: 0, request: None, caller, op: Balance {}.into() };
            assert_eq!(state.project_behind(&command).as_deref(), project);
        }
        assert_eq!(state.project_of_caller("root@n1"), None);
        assert_eq!(state.project_of_caller("token/revoked@n1").as_deref(), Some(UNKNOWN_CALLERS));
    }
}
