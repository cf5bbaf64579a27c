//! The leader's part in comparisons of replicas: those that follow an unclean mount, and
//! `blockctl volume verify`.
//!
//! A *session*, the only writer of a *branch* (one line of a volume's history), performs both. A branch
//! without a guest has no session, so the leader's *planner* has to open one.
//!
//! - After an unclean mount, a drive reports its branches as *uncompared*, because it may have lost flushed
//!   writes without knowing it. This module tells the planner when a session could compare them
//!   (`docs/internals/consistency.md#lost-flushed-writes`).
//! - For a verification, the leader relays between the client, which polls, and the session's node. It
//!   commits the result, so that a mismatch stays a health error.

use crate::core::calls::ids::ProposalKey;
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::Verified;
use errors::health_codes;
use proto::control::{DriveStatus, WatchUpdate};
use proto::text::count as counted;
use proto::verify::VerifyStatus;
use proto::{BranchId, Configuration, DriveId, Member, NodeId, RequestId, Span, Time};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use schema::v1::{self, Health, HealthCheck, ProblemSubject};
use std::collections::{BTreeMap, BTreeSet};

/// A running verification starts again elsewhere if its node has not reported for this long.
const REPORT_TIMEOUT: Span = Span::secs(5);
/// A result is kept for this long.
const RESULT_LIFETIME: Span = Span::secs(60);

#[derive(Debug)]
struct Report {
    node: NodeId,
    at: Time,
    status: VerifyStatus,
}

/// The latest report of each verification.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    reports: BTreeMap<RequestId, Report>,
}

impl Verifications {
    fn expire(&mut self, now: Time) {
        let lifetime =
            |report: &Report| if report.status.finished { RESULT_LIFETIME } else { REPORT_TIMEOUT };
        self.reports.retain(|_, report| now.since(report.at) < lifetime(report));
    }
}

impl Core {
    /// Starts the verification `request`, or returns its state. Without a session, asks the planner for one
    /// and returns no state, so that the client asks again.
    pub(crate) fn verify(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        request: RequestId,
        repair: bool,
    ) -> Result<v1::Verification, AdminRefusal> {
        self.verifications.expire(self.now);
        let row = &state.branches()[&branch];
        let report = self.verifications.reports.get(&request);
        let node = match (report, row.session) {
            (Some(report), _) => Some(report.node),
            (None, Some(session)) if !state.node_down(session.node) && row.pending_placement().is_none() => {
                Some(session.node)
            }
            (None, _) => None,
        };
        let mut status = report.map(|report| report.status.clone());

        if let Some(status) = &mut status
            && status.finished
        {
            // The client sees the end only when the result is in the replicated state.
            status.finished = self.commit_result(state, status);
        } else if let Some(node) = node {
            self.push(node, WatchUpdate::Verify { branch, request, repair });
        } else if state.is_frozen(branch) {
            return Err(AdminRefusal::NotReady { name: state.branch_name(branch) });
        } else {
            self.planner.want_session(branch, self.now);
        }
        Ok(status.map(|status| describe(state, status)).unwrap_or_default())
    }

    /// Handles a node's report of a verification.
    pub(crate) fn verification_reported(
        &mut self,
        state: &MetaState,
        node: NodeId,
        request: RequestId,
        status: VerifyStatus,
    ) {
        self.verifications.expire(self.now);
        // Reports can overtake each other.
        if self.verifications.reports.get(&request).is_some_and(|report| report.status.finished) {
            return;
        }
        if status.finished {
            self.planner.release_session(status.branch);
            self.commit_result(state, &status);
        }
        self.verifications.reports.insert(request, Report { node, at: self.now, status });
    }

    /// Proposes to record the drives that differ. Returns true if nothing is left to record.
    fn commit_result(&mut self, state: &MetaState, status: &VerifyStatus) -> bool {
        let branch = status.branch;
        let mut drives = status.differing_drives();
        let Some(row) = state.branches().get(&branch) else { return true };
        if status.error.is_some() {
            // A verification that ended early does not disprove earlier findings.
            drives =
                drives.iter().chain(&row.differing).copied().collect::<BTreeSet<_>>().into_iter().collect();
        }
        let recorded = drives == row.differing;
        if !recorded {
            self.propose_internal(ProposalKey::Branch(branch), Verified { branch, differing: drives }.into());
        }
        recorded
    }

    /// Returns the drives that recent heartbeats report as serving.
    pub(crate) fn serving_drives(&self, state: &MetaState) -> impl Iterator<Item = &DriveStatus> {
        let period = state.settings().node_dead();
        let heartbeats = self.liveness.heartbeats.values().filter(move |h| self.now.since(h.at) < period);
        heartbeats.flat_map(|heartbeat| &heartbeat.drives).filter(|drive| drive.serving && !drive.failed)
    }

    /// Queues for planning the branches that a heartbeat reports as uncompared.
    pub(crate) fn note_uncompared(&mut self, drives: &[DriveStatus]) {
        for drive in drives.iter().filter(|drive| !drive.uncompared.is_empty()) {
            self.planner.enqueue(&drive.uncompared, self.now);
        }
    }

    /// Returns whether a session could now finish comparing the branch's replicas on some drive.
    ///
    /// A session drops the replicas that are absent. It must not start while only one is up, as when nodes
    /// boot one after another, because that one would then overwrite the others without a comparison.
    pub(crate) fn needs_comparison(&self, state: &MetaState, branch: BranchId) -> bool {
        let is_marked = |drive: &&DriveStatus| {
            drive.uncompared.binary_search(&branch).is_ok() && stores(state, drive.drive, branch)
        };
        let marked: Vec<DriveId> = self.serving_drives(state).filter(is_marked).map(|d| d.drive).collect();
        if marked.is_empty() {
            return false;
        }

        // Another comparison would have the same result.
        if state.is_undecided(branch) {
            return false;
        }

        // Clones and snapshot readers wait for the end of the doubt, even if the comparison cannot finish.
        if self.doubt(state, branch).is_some_and(|doubt| doubt.is_ready()) {
            return true;
        }

        // One example stands for all chunks with the same drives and member states.
        let layouts = || state.index().layouts.examples(branch);
        let copies = usize::from(state.branches()[&branch].class.copies());

        // For each drive that serves: whether it may have lost unflushed writes of the branch.
        let in_doubt: BTreeMap<DriveId, bool> = self
            .serving_drives(state)
            .map(|status| (status.drive, status.in_doubt.binary_search(&branch).is_ok()))
            .collect();
        let serves = |member: &Member| in_doubt.contains_key(&member.location.drive);
        let is_sound = |member: &Member| in_doubt.get(&member.location.drive) == Some(&false);

        // An absent replica may be dropped only if a majority of the copies is neither absent nor in doubt.
        let can_open = |config: &Configuration| {
            let has_sound_majority = config.in_sync().filter(|member| is_sound(member)).count() > copies / 2;
            let may_drop = |member: &Member| has_sound_majority && state.drive_down(member.location.drive);
            config.in_sync().all(|member| serves(member) || may_drop(member))
        };

        // A drive with a stale replica is compared by the session that resyncs it.
        let can_finish = |drive: &DriveId| {
            layouts().all(|config| {
                let has_peer = config.in_sync_count() > 1 || copies == 1;
                config.member(*drive).is_none_or(|member| member.in_sync() && has_peer)
            })
        };
        marked.iter().any(can_finish) && layouts().all(|config| can_open(&config))
    }

    /// Adds the health checks for replicas that differ, and for replicas that have not been compared yet.
    pub(crate) fn comparison_checks(&self, state: &MetaState, checks: &mut Vec<HealthCheck>) {
        for (branch, row) in state.branches() {
            if row.differing.is_empty() || !state.is_live(*branch) {
                continue;
            }
            let name = &state.volumes()[&row.volume].name;
            let differing = &row.differing;
            let action = if state.is_being_rescued(*branch) {
                format!("finish the rescue first, and then run blockctl volume verify {name} --repair")
            } else {
                format!("reads may return wrong data; run blockctl volume verify {name} --repair")
            };
            checks.extend(differing.iter().map(|&drive| HealthCheck {
                health: Health::Err.into(),
                code: health_codes::COPY_DIFFERS.into(),
                subject: Some(ProblemSubject::of_volume(name)),
                text: format!(
                    "Volume {name}: the copy on drive {drive} of host {} differs from the others",
                    node_of(state, drive)
                ),
                action: action.clone(),
                ..Default::default()
            }));
        }

        for DriveStatus { drive, uncompared, health, .. } in self.serving_drives(state) {
            let event = if health.is_remounted { "a failure of the drive" } else { "an unclean shutdown" };
            // Nothing is compared before a rescue, or after one has set the peers aside. Both have checks of their own.
            let is_pending = |branch: &&BranchId| {
                stores(state, *drive, **branch)
                    && !state.is_being_rescued(**branch)
                    && !state.has_set_aside(**branch)
            };
            let branches = uncompared.iter().filter(is_pending).count();
            if branches == 0 {
                continue;
            }
            checks.push(HealthCheck {
                health: Health::Warn.into(),
                code: health_codes::COPY_UNCOMPARED.into(),
                subject: Some(ProblemSubject::of_drive(state.whole_drive(*drive))),
                text: format!(
                    "Drive {drive} on host {} has copies of {} not yet compared after {event}",
                    node_of(state, *drive),
                    counted(branches, "volume")
                ),
                action: "they are compared automatically; start any hosts that are down".into(),
                ..Default::default()
            });
        }
    }
}

/// Returns whether a configuration of the branch names the drive.
pub(crate) fn stores(state: &MetaState, drive: DriveId, branch: BranchId) -> bool {
    state.index().uses.get(&drive).is_some_and(|branches| branches.contains_key(&branch))
}

/// Returns the name of the drive's node.
fn node_of(state: &MetaState, drive: DriveId) -> String {
    state.drives().get(&drive).map_or_else(|| "(removed)".to_owned(), |row| state.node_name(row.node))
}

fn describe(state: &MetaState, status: VerifyStatus) -> v1::Verification {
    let faulty = status.faulty.into_iter().map(|faulty| v1::FaultyDrive {
        drive: state.whole_drive(faulty.drive).0,
        node_name: node_of(state, faulty.drive),
        differing_extents: faulty.differing_extents,
        corrupt_extents: faulty.corrupt_extents,
        first_offset: faulty.first_offset,
    });
    v1::Verification {
        started: true,
        finished: status.finished,
        checked_bytes: status.verified_bytes,
        total_bytes: status.total_bytes,
        faulty: faulty.collect(),
        error: status.error.unwrap_or_default(),
    }
}

impl Apply for Verified {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Records the result of a verification. Returns false if the branch has been deleted.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Verified { branch, ref differing } = *self;
        let Some(row) = state.branches.get_mut(&branch) else { return false };
        let known = std::mem::replace(&mut row.differing, differing.clone());
        for &drive in differing.iter().filter(|drive| !known.contains(drive)) {
            state.log_event(at, EventKind::ReplicaDiffers { name: state.branch_name(branch), drive });
        }
        true
    }
}
