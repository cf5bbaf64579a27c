//! The branches whose maintenance session metad has assigned to this node.
//!
//! A *branch* is a volume's data. Only its *session*, the single writer, can resync its replicas or run a job on it. If
//! the volume has no guest, metad, the metadata service, therefore assigns a *maintenance session* to some node.
//! `Attachments` keeps that list here, and requests a session for each branch on it.

use proto::{BranchId, Span, Time};
use std::collections::BTreeMap;

/// The delay before another attempt, after a maintenance session was refused or has ended.
const RETRY_INTERVAL: Span = Span::secs(1);

/// The current assignments.
#[derive(Default)]
pub(super) struct Assignments {
    /// The earliest time at which a session may be requested for each branch.
    not_before: BTreeMap<BranchId, Time>,
    /// The highest branch id accepted by `claim_created`.
    newest_created: BranchId,
}

impl Assignments {
    /// Replaces the assignments. Branches that stay assigned keep their retry delay.
    pub fn replace(&mut self, now: Time, branches: &[BranchId]) {
        self.not_before.retain(|branch, _| branches.contains(branch));
        for &branch in branches {
            self.not_before.entry(branch).or_insert(now);
        }
    }

    pub fn contains(&self, branch: BranchId) -> bool {
        self.not_before.contains_key(&branch)
    }

    /// Returns each assigned branch with the earliest time for its session.
    pub fn iter(&self) -> impl Iterator<Item = (BranchId, Time)> {
        self.not_before.iter().map(|(branch, at)| (*branch, *at))
    }

    /// Delays the next session for `branch`, if it is still assigned.
    pub fn retry_later(&mut self, now: Time, branch: BranchId) {
        if let Some(at) = self.not_before.get_mut(&branch) {
            *at = now + RETRY_INTERVAL;
        }
    }

    /// Assigns a new branch and returns `true`, unless its initial session may have been claimed before.
    ///
    /// No two sessions may share an epoch (a session's number), but two metad leaders can announce the same initial session. Branch ids
    /// increase, so remembering the highest one is enough to reject duplicates. See
    /// `docs/design/snapshots.md#the-first-session`.
    pub fn claim_created(&mut self, now: Time, branch: BranchId) -> bool {
        if branch <= self.newest_created {
            return false;
        }
        self.newest_created = branch;
        self.not_before.insert(branch, now);
        true
    }
}
