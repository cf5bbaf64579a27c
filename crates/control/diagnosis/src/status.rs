//! The diagnosis in the cluster's status.
//!
//! The status follows from the same rules as `doctor`. It raises alerts and cannot wait for a test, so it uses the
//! leader's last two examinations, and believes a bad result only if something confirms it.

use super::evidence::{Evidence, Metad};
use super::report::{Area, Finding, Grade, Scope};
use super::rules;
use errors::health_codes;
use grpc::v1::{
    ClusterSample, ClusterStatus, Health, HealthCheck, NodeExamination, NodeProblem, NodeProblemKind,
    ProblemSubject,
};
use proto::{DriveId, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The pauses between examinations: during a fault, while a link may be slow, and otherwise.
const DURING_FAULT: Duration = Duration::from_secs(5);
const ON_HINT: Duration = Duration::from_secs(20);
const ROUTINE: Duration = Duration::from_secs(300);

/// Returns how long after the `latest` examination the nodes should test their links and drives again.
#[must_use]
pub fn examination_interval(sample: ClusterSample, latest: Option<Vec<NodeExamination>>) -> Duration {
    const FAULTS: [&str; 7] = [
        health_codes::HOST_DOWN,
        health_codes::HOST_FLAPPING,
        health_codes::DRIVE_DOWN,
        health_codes::DRIVE_SLOW,
        health_codes::DRIVE_TEST_FAILED,
        health_codes::VOLUME_STALLED,
        health_codes::VOLUME_DEGRADED,
    ];
    // Unconfirmed results count here, so that the next examination soon confirms or refutes them.
    let evidence = complete(Evidence { sample, examinations: latest, ..Evidence::default() });
    let is_fault = |one: &Finding| one.area() == Area::Links || FAULTS.contains(&one.code.as_str());
    let links = || evidence.sample.nodes.iter().flat_map(|node| &node.links);
    if evidence.sample.nodes.iter().any(|node| node.has_problems)
        || links().any(|link| !link.connected)
        || rules::apply(&evidence).findings.iter().any(is_fault)
    {
        DURING_FAULT
    } else if links().any(|link| link.smoothed_round_trip_seconds >= rules::SLOW_LINK_SECONDS) {
        ON_HINT
    } else {
        ROUTINE
    }
}

/// Returns the status in the leader's `evidence` with its `problems`, and with `checks` and `health` to match them.
///
/// No node may have gone down since the evidence's examination began. `earlier` is the examination before it.
#[must_use]
pub fn status(evidence: Evidence, earlier: &[NodeExamination]) -> ClusterStatus {
    let mut evidence = complete(evidence);
    let mut examinations = evidence.examinations.take();
    for latest in examinations.iter_mut().flatten() {
        keep_confirmed(&evidence, latest, earlier);
    }
    evidence.examinations = examinations;
    let mut findings = rules::apply(&evidence).findings;
    rules::arrange(&evidence, &mut findings);
    let status = evidence.sample.status.unwrap_or_default();
    let checks = Vec::from_iter(findings.iter().map(short_form));
    let guest_count = status
        .protection
        .as_ref()
        .map(|guests| guests.not_backed_up.len() + (guests.backed_up + guests.exempt) as usize);
    ClusterStatus {
        health: checks.iter().map(|check| check.health).fold(status.health, i32::max),
        checks,
        impact: Some(crate::impact::impact(&findings, guest_count)),
        problems: findings.into_iter().map(|finding| finding.message).collect(),
        ..status
    }
}

/// Turns the checks that a project's member may see into `problems`, without looking for causes among the hosts.
#[must_use]
pub fn project_status(status: ClusterStatus) -> ClusterStatus {
    let mut findings = Vec::from_iter(status.checks.iter().map(rules::convert));
    rules::arrange(&Evidence::default(), &mut findings);
    // Most problems are hidden from a member, so no guest counts as known to be unaffected.
    let is_guest_harmed = findings.iter().any(|finding| finding.code != health_codes::SNAPSHOT_DAMAGED);
    let impact = is_guest_harmed.then(|| crate::impact::impact(&findings, Some(0)));
    ClusterStatus {
        impact,
        checks: findings.iter().map(short_form).collect(),
        problems: findings.into_iter().map(|finding| finding.message).collect(),
        ..status
    }
}

/// Adds the facts that `doctor` would ask the daemons for, and removes the tests that are outdated.
fn complete(mut evidence: Evidence) -> Evidence {
    evidence.now_ms = evidence.sample.time_ms;
    evidence.is_status = true;
    if let Some(info) = evidence.leader().cloned() {
        // Only `blockctl dev` gives such a name to a metad on the loopback interface.
        evidence.is_dev =
            info.address.starts_with("127.") && evidence.metad_name(info.id) == format!("m{}", info.id);
        // The other metads are not asked. This reason is shown only for those that the leader reports as down.
        let reason = "it does not respond to the leader";
        evidence.silent_metads =
            info.members.iter().map(|member| (member.address.clone(), reason.into())).collect();
        evidence.metads.insert(info.id, Metad { info, clock_offset_ms: 0, round_trip_ms: 0 });
    }
    if let Some(mut all) = evidence.examinations.take() {
        // A node that is up but took no part may have started since. The failed tests of its links then prove nothing.
        let down = evidence.nodes().filter(|node| !node.up).map(|node| node.id);
        let known = BTreeSet::from_iter(all.iter().map(|examination| examination.node).chain(down));
        all.iter_mut().for_each(|examination| examination.links.retain(|link| known.contains(&link.peer)));
        evidence.examinations = Some(all);
    }
    evidence
}

/// Removes the bad results that neither the `earlier` examination nor the cluster's state confirms.
fn keep_confirmed(evidence: &Evidence, latest: &mut NodeExamination, earlier: &[NodeExamination]) {
    let node = latest.node;
    let none = NodeExamination::default();
    let earlier = earlier.iter().find(|one| one.node == node).unwrap_or(&none);
    let lower = |a: Option<f64>, b: Option<f64>| a.zip(b).map(|(a, b)| a.min(b));
    let is_down = |id: u32| evidence.node(id).is_some_and(|node| !node.up);
    for probe in &mut latest.links {
        let before = earlier.links.iter().find(|one| one.peer == probe.peer);
        let is_confirmed = before.is_some_and(|one| !one.small_error.is_empty() && !one.accepted)
            || is_down(node)
            || is_down(probe.peer)
            || evidence.is_disconnected(node, probe.peer);
        if !is_confirmed {
            probe.small_error.clear();
        }
        // A link that fails in the middle of one test also passes the small packets and loses the large ones.
        probe.large_packets_lost &= before.is_some_and(|one| one.large_packets_lost);
        probe.transfer_seconds = probe.transfer_seconds.min(before.map_or(0.0, |one| one.transfer_seconds));
        probe.round_trip_seconds =
            lower(probe.round_trip_seconds, before.and_then(|one| one.round_trip_seconds));
    }
    for probe in &mut latest.drives {
        let before = earlier.drives.iter().find(|one| one.drive == probe.drive);
        if before.is_none_or(|one| one.error.is_empty()) {
            probe.error.clear();
        }
        probe.read_seconds = lower(probe.read_seconds, before.and_then(|one| one.read_seconds));
    }
    let has_recovered = evidence.measured(node).is_some_and(|one| one.reporting && !one.has_problems);
    latest.problems.retain(|problem| {
        let is_same = |one: &NodeProblem| one.kind == problem.kind && one.subject == problem.subject;
        let has_lasted = !has_recovered && earlier.problems.iter().any(is_same);
        // The problem of a drive only adds the reason to a check of the leader.
        has_lasted || is_down(node) || problem.kind() == NodeProblemKind::Drive
    });
}

fn subject(scope: &Scope) -> Option<ProblemSubject> {
    match scope {
        Scope::AllVolumes | Scope::Cluster => None,
        Scope::Node(id) | Scope::Links(id, _) => Some(ProblemSubject::of_node(NodeId(*id))),
        Scope::Metad(id) => Some(ProblemSubject::of_metad(*id)),
        Scope::Repository(name) => Some(ProblemSubject::of_repository(name)),
        Scope::Drive(id) => Some(ProblemSubject::of_drive(DriveId(*id))),
        Scope::Volume(name) => Some(ProblemSubject::of_volume(name)),
    }
}

fn short_form(finding: &Finding) -> HealthCheck {
    let health = if finding.severity() == Grade::Error { Health::Err } else { Health::Warn };
    finding.check.clone().unwrap_or_else(|| HealthCheck {
        health: health.into(),
        subject: subject(&finding.scope),
        derived: true,
        ..HealthCheck::warning(&finding.code, finding.summary.clone(), &finding.remedy)
    })
}
