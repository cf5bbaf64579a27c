//! The wait for a host that stays off after a power failure (`docs/internals/consistency.md#a-host-that-stays-off`).
//!
//! Suppose a chunk has in-sync replicas on A, B and C. After a power failure, A and B return and C stays off.
//! The *survivors* A and B are *in doubt*: they may have lost writes that were acknowledged but not flushed,
//! and only C may still have them. The *branch* (the line of the volume's history to which the chunk belongs)
//! therefore waits for C. After the wait, a *session* (the branch's only writer) compares the survivors, and
//! asks the leader whether it may go on without C. [`Core::doubt`] decides that, and also informs the planner
//! and the health checks.
//!
//! A session lasts only seconds if its client gives up, so the leader times the wait. It derives the start from the
//! rows of the drives and nodes. A change of leader therefore continues the wait, and another power failure restarts it.

use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::membership::reports::Availability;
use crate::core::recovery::verify::stores;
use crate::state::MetaState;
use crate::stored::{Branch, FlushesLost};
use errors::health_codes;
use proto::bugs::Bug;
use proto::compat::FeatureLevel;
use proto::control::examination::Obstacle;
use proto::control::{MetaRefusal, MetaResponse, SessionState};
use proto::text::{abbreviate, count as counted};
use proto::{BranchId, DriveId, Epoch, NodeId, ReplicaLocation, Span};
use schema::v1::{Health, HealthCheck, ProblemSubject};
use std::collections::{BTreeMap, BTreeSet};

/// How much later than the others a host may boot without being left behind, or `down_out` if that is shorter.
const ABSENCE_WAIT: Span = Span::secs(300);

/// The branches in which a session has found a reason not to go on, each with the start of the wait in which it did. A
/// new leader learns it again from another comparison.
#[derive(Debug, Default)]
pub(crate) struct Differences(BTreeMap<BranchId, (u64, Outlook)>);

/// What happens next to a branch in doubt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outlook {
    /// Only an absent host or an administrator can help, because a drive has lost flushed data.
    SurvivorsDiffer,
    /// The same, because all survivors of some chunk are on drives that have lost flushed data, now or earlier.
    SurvivorsUntrusted,
    /// The same, because too few replicas of some chunk are left.
    TooFewSurvivors,
    /// The same, because a survivor is in doubt after a failure of its drive, and going on might fence a guest.
    SurvivorRetried,
    Waiting,
    /// A session can recover the branch.
    Ready,
}

impl Outlook {
    fn needs_decision(self) -> bool {
        !matches!(self, Outlook::Waiting | Outlook::Ready)
    }

    /// Returns the state of the wait of `volumes` for the replicas on `node`, and the remedy.
    fn describe(self, node: &str, volumes: &str, left_ms: u64) -> (String, String) {
        let start = format!("bring {node} and its drives back");
        let by_hand = format!("{start}; if they are lost for good, run blockctl recovery accept-loss --all");
        let rescue = format!("{start}; if that is impossible, run blockctl recovery rescue --dry-run");
        match self {
            Outlook::SurvivorsDiffer => (format!("another drive has lost flushed data of {volumes}"), rescue),
            Outlook::SurvivorsUntrusted => (
                format!("the remaining copies of {volumes} are on drives that have lost flushed data"),
                rescue,
            ),
            Outlook::TooFewSurvivors => (format!("too few copies of {volumes} are left"), by_hand),
            Outlook::SurvivorRetried => (
                format!("guests of {volumes} may still be running, and would lose unflushed writes"),
                by_hand,
            ),
            Outlook::Waiting => (
                format!("recovery of {volumes} goes on without them in {} s", left_ms.div_ceil(1000)),
                format!("{start}, or wait"),
            ),
            Outlook::Ready => (
                format!("recovery of {volumes} is going on without them"),
                "wait until the other copies have been compared".to_owned(),
            ),
        }
    }
}

/// The state of a branch in which all reachable in-sync replicas of some chunk are in doubt.
pub(crate) struct Doubt {
    outlook: Outlook,
    /// The drive of a survivor has failed since its host booted.
    has_retried: bool,
    /// The nodes on which such a chunk has an in-sync replica that is marked down.
    absent: BTreeSet<NodeId>,
    /// The uptime at which the wait began, or 0 if no replica is down.
    since_ms: u64,
    /// The rest of the wait.
    left_ms: u64,
}

impl Doubt {
    pub(crate) fn is_ready(&self) -> bool {
        self.outlook == Outlook::Ready
    }

    /// Returns whether the branch waits only for a time that has yet to come.
    pub(crate) fn is_counting_down(&self) -> bool {
        self.outlook == Outlook::Waiting && self.left_ms > 0
    }

    /// Returns whether the wait does not end by itself.
    pub(crate) fn needs_decision(&self) -> bool {
        self.outlook.needs_decision()
    }

    /// Returns whether the branch waits because a survivor's drive has lost flushed data.
    pub(crate) fn shows_lost_flushes(&self) -> bool {
        matches!(self.outlook, Outlook::SurvivorsDiffer | Outlook::SurvivorsUntrusted)
    }

    pub(crate) fn has_absent(&self) -> bool {
        !self.absent.is_empty()
    }

    /// Describes the wait of `volume` for the node, if it waits for that one.
    pub(crate) fn describe_wait(&self, state: &MetaState, volume: &str, node: NodeId) -> Option<String> {
        if !self.absent.contains(&node) {
            return None;
        }
        let (reason, action) = self.outlook.describe(&state.node_name(node), volume, self.left_ms);
        Some(format!("the volume waits for these copies: {reason}; {action}"))
    }
}

/// What the chunks of a branch show together, before the wait is considered.
struct Findings {
    /// Some chunk has a replica in doubt, and no reachable replica with every write.
    is_in_doubt: bool,
    /// Every in-sync replica that is not marked down is reachable.
    all_report: bool,
    /// Each chunk with an absent replica has enough survivors to go on.
    survivors_suffice: bool,
    /// Each such chunk has a survivor whose drive has never lost flushed data.
    survivors_are_trusted: bool,
    /// See the fields of [`Doubt`].
    has_retried: bool,
    absent: BTreeSet<NodeId>,
    /// The uptime of the latest mount or failure among the drives of the chunks with an absent replica.
    since_ms: Option<u64>,
}

impl Core {
    /// Returns `None` unless all reachable in-sync replicas of some chunk of the branch are in doubt.
    ///
    /// The outlook covers the whole branch. Giving up a replica of one chunk gains nothing while another chunk blocks it.
    pub(crate) fn doubt(&self, state: &MetaState, branch: BranchId) -> Option<Doubt> {
        let row = state.branches().get(&branch)?;
        let Findings {
            is_in_doubt,
            all_report,
            survivors_suffice,
            survivors_are_trusted,
            has_retried,
            absent,
            since_ms,
        } = self.examine_survivors(state, branch, row);

        let wait_ms = state.settings().down_out_ms.min(ABSENCE_WAIT.as_millis());
        let left_ms = since_ms.map_or(0, |since_ms| (since_ms + wait_ms).saturating_sub(self.uptime_ms()));
        let since_ms = since_ms.unwrap_or(0);

        let objection = self.differences.0.get(&branch).filter(|(found_in, _)| *found_in == since_ms);

        let outlook = if row.loss_accepted {
            Outlook::Ready
        } else if !survivors_suffice {
            Outlook::TooFewSurvivors
        } else if !survivors_are_trusted && !Bug::TrustKnownLiar.fires() {
            // A drive that ignores flushes does so in every power failure, so the guest would read old data.
            Outlook::SurvivorsUntrusted
        } else if has_retried && self.may_have_running_guest(state, branch) {
            // Only drives have failed, so the guest may still run. It would be fenced although C has its
            // writes.
            Outlook::SurvivorRetried
        } else if !absent.is_empty()
            && let Some(&(_, outlook)) = objection
        {
            // All survivors may have lost flushed data, so the absent replica may be the only complete one.
            outlook
        } else if !all_report || (left_ms > 0 && !Bug::SkipAbsenceWait.fires()) {
            Outlook::Waiting
        } else {
            Outlook::Ready
        };
        is_in_doubt.then_some(Doubt { outlook, has_retried, absent, since_ms, left_ms })
    }

    /// Examines the in-sync replicas of all created chunks. One example stands for all chunks on the same
    /// drives.
    fn examine_survivors(&self, state: &MetaState, branch: BranchId, row: &Branch) -> Findings {
        let mut findings = Findings {
            is_in_doubt: false,
            all_report: true,
            survivors_suffice: true,
            survivors_are_trusted: true,
            has_retried: false,
            absent: BTreeSet::new(),
            since_ms: None,
        };
        for config in state.index().layouts.examples(branch).filter(|config| config.number.0 > 0) {
            let up = || config.in_sync().filter(|member| !state.drive_down(member.location.drive));
            let down = || config.in_sync().filter(|member| state.drive_down(member.location.drive));
            let has =
                |wanted: Availability| up().any(|member| self.availability(state, branch, member) == wanted);

            let has_complete = has(Availability::Complete);
            if has(Availability::Unreachable) {
                findings.all_report = false;
            }
            if !has_complete && has(Availability::InDoubt) {
                findings.is_in_doubt = true;
                findings.absent.extend(down().map(|member| member.location.node));
            }
            if down().next().is_none() {
                continue;
            }

            let changes = config.in_sync().map(|member| last_change_ms(state, member.location.drive));
            findings.since_ms = findings.since_ms.max(changes.max());

            // A replica that has every write makes the absent ones dispensable.
            if has_complete {
                continue;
            }
            // Replicas are counted by node, because the drives of one node fail together.
            let survivors = BTreeSet::from_iter(up().map(|member| member.location.node));
            let in_sync = BTreeSet::from_iter(config.in_sync().map(|member| member.location.node));
            findings.survivors_suffice &= if state.level() >= FeatureLevel::V0_4 {
                !survivors.is_empty()
            } else {
                proto::level14::survivors_suffice(row.session_settings(), survivors.len(), in_sync.len())
            };
            findings.survivors_are_trusted &=
                up().any(|member| !state.has_lost_flushes(member.location.drive));
            if up().any(|member| self.is_retried(state, member.location)) {
                findings.has_retried = true;
            }
        }
        findings
    }

    /// Returns whether a guest that has used the branch may still be running. A new guest that waits for its first
    /// session does not count, or its own attempts would keep it waiting.
    fn may_have_running_guest(&self, state: &MetaState, branch: BranchId) -> bool {
        let row = &state.branches()[&branch];
        let is_attached = row.guest().is_some_and(|session| {
            let resumes = row.handover_chain_start < row.epoch;
            let serves =
                self.session_status(branch, row).is_some_and(|status| status.state == SessionState::Serving);
            resumes || serves || self.current_report(state, session.node).is_none()
        });
        // Nodes do not report the clients that have a ticket.
        let is_claimed =
            state.is_live(branch) && state.publication(row.volume).is_some_and(|own| own.claim.is_some());
        is_attached || is_claimed || state.reported_guest(branch).is_some()
    }

    /// Returns whether the replica's drive has failed since its host booted.
    fn is_retried(&self, state: &MetaState, location: ReplicaLocation) -> bool {
        let status = self.liveness.drive(location.node, location.drive);
        status.is_some_and(|status| status.health.is_remounted || state.has_failed_since_boot(status))
    }

    /// Returns the branches that cannot be served because they are in doubt and a replica is absent.
    pub(crate) fn blocked_by_absence(&self, state: &MetaState) -> Vec<(BranchId, Doubt)> {
        if state.drives_down().is_empty() {
            return Vec::new();
        }
        let reported =
            BTreeSet::from_iter(self.serving_drives(state).flat_map(|drive| &drive.in_doubt).copied());
        let unfrozen = reported.into_iter().filter(|&branch| !state.is_frozen(branch));
        unfrozen
            .filter_map(|branch| Some((branch, self.doubt(state, branch).filter(Doubt::has_absent)?)))
            .collect()
    }

    /// Tells a session whether it may go on without the absent replicas.
    pub(crate) fn decide_on_absent(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        epoch: Epoch,
        survivors_differ: bool,
        obstacle: Option<Obstacle>,
    ) -> MetaResponse {
        let not_ready = MetaResponse::Refused(MetaRefusal::NotReady);
        let is_current_session = state.branches().get(&branch).is_some_and(|row| row.epoch == epoch);
        if !is_current_session {
            return not_ready;
        }
        let Some(doubt) = self.doubt(state, branch) else { return not_ready };
        if !doubt.has_absent() {
            return not_ready;
        }

        // Correct drives always agree, so one survivor has lost flushed data. The absent replicas stay
        // in-sync.
        if survivors_differ {
            self.differences.0.insert(branch, (doubt.since_ms, Outlook::SurvivorsDiffer));
            return not_ready;
        }
        if let Some(obstacle) = obstacle {
            let outlook = self.note_obstacle(state, branch, obstacle);
            self.differences.0.insert(branch, (doubt.since_ms, outlook));
            return not_ready;
        }
        if doubt.is_ready() { MetaResponse::Ok } else { not_ready }
    }

    /// Returns the outlook of a branch whose session has found an obstacle, and has Raft record the drives that it blames.
    fn note_obstacle(&mut self, state: &MetaState, branch: BranchId, obstacle: Obstacle) -> Outlook {
        let Obstacle::Disproved(drives) = obstacle else { return Outlook::TooFewSurvivors };

        // The stale replica that has shown the loss may be down when the next session asks.
        for drive in drives {
            if stores(state, drive, branch) && !state.has_lost_flushes(drive) {
                self.propose_internal(ProposalKey::DriveHistory(drive), FlushesLost { drive }.into());
            }
        }
        Outlook::SurvivorsUntrusted
    }

    /// Adds one check for each node that volumes wait for and each outlook, beginning with the worst.
    pub(crate) fn absence_checks(&self, state: &MetaState, checks: &mut Vec<HealthCheck>) {
        let blocked = self.blocked_by_absence(state);
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (branch, doubt) in &blocked {
            for &node in &doubt.absent {
                groups.entry((node, doubt.outlook)).or_default().push((*branch, doubt));
            }
        }
        for ((node, outlook), waiting) in groups {
            let left_ms = waiting.iter().map(|(_, doubt)| doubt.left_ms).max().unwrap_or(0);
            let names = Vec::from_iter(waiting.iter().map(|(branch, _)| state.branch_name(*branch)));
            let volumes = abbreviate(&names);

            let name = state.node_name(node);
            let (reason, action) = outlook.describe(&name, &volumes, left_ms);
            let count = counted(waiting.len(), "volume");
            let event = if waiting.iter().any(|(_, doubt)| doubt.has_retried) {
                "drive errors"
            } else {
                "a power failure"
            };
            let text = format!("{count} waiting for copies on host {name} after {event}: {reason}");
            let check = HealthCheck::warning(health_codes::AWAITING_ABSENT_HOST, text, action);
            checks.push(HealthCheck {
                health: Health::Err.into(),
                // `accept-loss --all` shows these names before it acts.
                details: if outlook.needs_decision() { names.join(", ") } else { String::new() },
                ..check.about(ProblemSubject::of_node(node))
            });
        }
    }
}

/// Returns the uptime at which the drive went down or, if it is up, was mounted.
fn last_change_ms(state: &MetaState, drive: DriveId) -> u64 {
    let Some(row) = state.drives().get(&drive) else { return 0 };
    if row.down.is_some() {
        return row.down_uptime_ms;
    }
    match state.nodes().get(&row.node) {
        Some(node) if node.down.is_some() => node.down_uptime_ms,
        _ => row.mounted_uptime_ms.unwrap_or(0),
    }
}
