//! The leader's side of taking snapshots. The replicated side is `commands.rs`.
//!
//! A snapshot *seals* the generation that guests are writing: the volume's session, which is its only writer, completes
//! and flushes its writes, and then reports that to metad. A *group* is a set of volumes that are sealed at one
//! instant. A *rewind point* is a hidden snapshot that the cluster takes each minute.
//!
//! This module makes a call wait while an earlier seal is in progress, the sessions of its group are not ready, or a
//! host is freezing its file system (`freeze.rs`). It also aborts seals that time out.
//!
//! Nothing here needs to survive a leader change. A new leader times each seal from when it first sees it, and a client
//! that gets "outcome unknown" retries with the same request ID.

pub(crate) mod commands;
pub(crate) mod freeze;

use crate::core::calls::call::{Call, Reply};
use crate::core::calls::ids::{Proposal, ProposalKey};
use crate::core::commands::op::Op;
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::{SealAbort, SnapshotItem};
use errors::{ErrorCode, Failure};
use proto::control::SessionState;
use proto::limits::HEARTBEAT_INTERVAL;
use proto::{BranchId, Generation, LogIndex, Span, Time};
use schema::refusal::AdminRefusal;
use std::collections::{BTreeMap, BTreeSet};

/// How long a request may wait for an earlier seal.
const QUEUE_TIMEOUT: Span = Span::secs(5);
/// How long a group request may wait for earlier seals and for its sessions.
const GROUP_QUEUE_TIMEOUT: Span = Span::secs(10);

type Key = (BranchId, Generation);

#[derive(Debug, Default)]
pub(crate) struct SealTracker {
    /// The log index as of which `in_flight` is current.
    seen: LogIndex,
    /// For each branch with a seal in progress: the generation, and when to abort.
    in_flight: BTreeMap<BranchId, (Generation, Time)>,
    /// The branches of snapshot commands that are proposed but not applied yet.
    proposed: BTreeMap<Proposal, Vec<BranchId>>,
    /// The values of `proposed`. A branch is in at most one proposal, because the next one waits.
    proposed_branches: BTreeSet<BranchId>,
}

impl SealTracker {
    /// Notes that a proposal was applied or has failed, so that its branches may be proposed again.
    pub(crate) fn ended(&mut self, proposal: Proposal) {
        for branch in self.proposed.remove(&proposal).unwrap_or_default() {
            self.proposed_branches.remove(&branch);
        }
    }

    pub(crate) fn next_wake(&self) -> Time {
        self.in_flight.values().map(|(_, due)| *due).min().unwrap_or(Time::NEVER)
    }
}

/// A seal that is not confirmed within this time is aborted.
const SEAL_TIMEOUT: Span = Span::secs(5);

/// The timeout for a group's rewind point. It is shorter because the group's sessions pause writes meanwhile, and a
/// point is due every minute.
const GROUP_POINT_TIMEOUT: Span = Span::secs(1);

/// The delay before an abort that had no effect is proposed again.
const ABORT_RETRY: Span = Span::secs(1);

impl Core {
    /// Proposes a command for the call that seals `items`, as soon as earlier seals, sessions and freezes allow it.
    pub(crate) fn propose_seal<R>(
        &mut self,
        state: &MetaState,
        call: &Call,
        items: &[SnapshotItem],
        op: Op,
    ) -> Result<Reply<R>, AdminRefusal> {
        let timeout = if items.len() > 1 { GROUP_QUEUE_TIMEOUT } else { QUEUE_TIMEOUT };
        if let Some(obstacle) = self.seal_obstacle(state, items, call.is_dry_run) {
            let deadline = call.since + timeout;
            return if self.now < deadline { Ok(Reply::Wait(deadline)) } else { Err(obstacle) };
        }
        if call.is_dry_run {
            return Ok(Reply::Propose(op));
        }

        // Every volume is asked, so that the hosts of a group freeze in parallel.
        let mut must_wait = false;
        for item in items {
            must_wait |= self.awaits_freeze(state, item.volume);
        }
        if must_wait {
            return Ok(Reply::Suspend(self.now + timeout));
        }

        self.propose_for_admin(call.token, call.id, op);
        self.seal_proposed(state, items);
        Ok(Reply::Later)
    }

    /// Notes that the latest proposal seals `items`. It gets their freezes, and further seals wait for it.
    pub(crate) fn seal_proposed(&mut self, state: &MetaState, items: &[SnapshotItem]) {
        for item in items {
            self.use_freeze(state, item.volume, item.id.0);
        }
        let proposal = self.latest_proposal();
        // A command that the leader has refused itself has ended already, so nothing would release its branches.
        if self.is_pending(proposal) {
            let branches = Vec::from_iter(items.iter().map(|item| item.branch));
            self.seals.proposed_branches.extend(&branches);
            self.seals.proposed.insert(proposal, branches);
        }
    }

    /// Returns whether a seal of the branch is proposed or in progress. Another one would be refused meanwhile.
    pub(crate) fn is_seal_busy(&self, state: &MetaState, branch: BranchId) -> bool {
        state.branches()[&branch].sealing.is_some()
            || self.seals.proposed_branches.contains(&branch)
            || self.is_recording(state, branch)
    }

    /// Returns whether any of the snapshots may still be marked as quiesced.
    pub(crate) fn awaits_mark(&self, state: &MetaState, keys: &[Key]) -> bool {
        let mut rows = keys.iter().filter_map(|key| state.snapshots().get(key));
        rows.any(|row| self.freezes.is_undecided(row.volume, row.id.0))
    }

    /// Returns a temporary reason why the snapshots cannot be proposed yet. Requests sessions for group
    /// members that need one. A dry run assumes that they would get it.
    pub(crate) fn seal_obstacle(
        &mut self,
        state: &MetaState,
        items: &[SnapshotItem],
        is_dry_run: bool,
    ) -> Option<AdminRefusal> {
        let name = |i: &SnapshotItem| state.volumes()[&i.volume].name.clone();
        if let Some(item) = items.iter().find(|item| self.is_seal_busy(state, item.branch)) {
            return Some(AdminRefusal::SealBusy { name: name(item) });
        }
        if items.len() < 2 {
            return None;
        }

        // The sessions of a group pause until all have drained, so all must be ready before the seal starts.
        let mut names = Vec::new();
        for item in items {
            if self.can_seal_now(state, item.branch) {
                continue;
            }
            let session = state.branches()[&item.branch].session;
            let needs_session = session.is_none_or(|session| state.node_down(session.node));
            if needs_session {
                if is_dry_run {
                    continue;
                }
                self.planner.want_session(item.branch, self.now);
            }
            names.push(name(item));
        }
        let first = names.first()?;
        let message = format!("Volumes of the snapshot group are not ready: {}", names.join(", "));
        let failure = Failure::new(ErrorCode::GROUP_NOT_READY, message)
            .cause("their sessions are not serving or are unreachable")
            .fix(format!("check blockctl volume show {first}, then retry"));
        Some(failure.into())
    }

    /// Returns whether the branch is cleanly detached, or its session was reported as serving within two
    /// heartbeat intervals.
    pub(crate) fn can_seal_now(&self, state: &MetaState, branch: BranchId) -> bool {
        let row = &state.branches()[&branch];
        let Some(session) = row.session else { return row.clean };
        let alive = self.liveness.current(self.now, Span(HEARTBEAT_INTERVAL.0 * 2), session.node).is_some();
        let status = self.liveness.session(session.node, branch, row.epoch);
        alive && status.is_some_and(|s| s.state == SessionState::Serving)
    }

    /// Times the seals in progress, and aborts the overdue ones. The leader calls this after each event.
    pub(crate) fn maintain_seals(&mut self, state: &MetaState) {
        if self.seals.seen != state.applied() {
            self.seals.seen = state.applied();
            self.notice_seals(state);
        }
        self.abort_overdue_seals(state);
    }

    /// Starts a timer for each new seal, and drops the timers of seals that have ended.
    fn notice_seals(&mut self, state: &MetaState) {
        let now = self.now;
        let seal_of = |branch: &BranchId| state.branches().get(branch).and_then(|row| row.sealing);
        self.seals.in_flight.retain(|branch, (generation, _)| {
            seal_of(branch).is_some_and(|seal| seal.generation == *generation)
        });

        for branch in &state.index().sealing {
            let seal = seal_of(branch).expect("indexed as being sealed");
            let is_point = state.is_rewind_point((*branch, seal.generation));
            let limit = if is_point && seal.group.is_some() { GROUP_POINT_TIMEOUT } else { SEAL_TIMEOUT };
            self.seals.in_flight.entry(*branch).or_insert((seal.generation, now + limit));
        }
    }

    fn abort_overdue_seals(&mut self, state: &MetaState) {
        let now = self.now;
        let late = self.seals.in_flight.iter().filter(|(_, (_, due))| *due <= now);
        let late: Vec<Key> = late.map(|(branch, (generation, _))| (*branch, *generation)).collect();

        let mut aborted_groups = BTreeSet::new();
        for (branch, generation) in late {
            self.seals.in_flight.insert(branch, (generation, now + ABORT_RETRY));

            // One command aborts the whole group.
            let seal = state.branches().get(&branch).and_then(|row| row.sealing);
            if let Some(group) = seal.and_then(|seal| seal.group) {
                let is_first_member = aborted_groups.insert(group);
                if !is_first_member {
                    continue;
                }
            }
            self.propose_internal(ProposalKey::Seal(branch), SealAbort { branch, generation }.into());
        }
    }

    /// Forgets all seals and freezes after leadership was lost.
    pub(crate) fn abandon_seals(&mut self) {
        self.abandon_freezes();
        self.seals = SealTracker::default();
    }
}
