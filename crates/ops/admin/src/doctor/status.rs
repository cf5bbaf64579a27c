//! The diagnosis in the cluster's status.
//!
//! The status raises alerts, so it has only the leader's checks and those findings that name a cause which no check
//! can name: a broken link, a slow drive and a wrong clock. Forecasts and advice are left to `doctor`.

use super::evidence::{Evidence, Metad};
use super::report::{Finding, Grade, Rank, Scope};
use super::rules;
use api::v1::{ClusterSample, ClusterStatus, Health, HealthCheck, NodeExamination};
use errors::health_codes;
use std::collections::BTreeSet;

/// Returns whether the sample shows a fault whose cause the nodes' tests may reveal.
#[must_use]
pub fn needs_examination(sample: ClusterSample) -> bool {
    is_suspicious(&Evidence { sample, ..Evidence::default() })
}

fn is_suspicious(evidence: &Evidence) -> bool {
    const OUTAGES: [&str; 5] = [
        health_codes::NODE_DOWN,
        health_codes::NODE_FLAPPING,
        health_codes::DRIVE_DOWN,
        health_codes::VOLUME_STALLED,
        health_codes::VOLUME_DEGRADED,
    ];
    let mut links = evidence.sample.nodes.iter().flat_map(|node| &node.links);
    evidence.checks().iter().any(|check| OUTAGES.contains(&check.code.as_str()))
        || links.any(|link| !link.connected)
        || rules::has_slow_drive(evidence)
}

/// Returns the sample's status with its `problems`, and with its `checks` and `health` made to match them.
///
/// `examinations` are the nodes' latest tests. No node may have gone down since they began.
#[must_use]
pub fn status(sample: ClusterSample, examinations: Option<Vec<NodeExamination>>) -> ClusterStatus {
    let evidence = evidence(sample, examinations);
    let mut findings = rules::apply(&evidence).findings;
    findings.retain(|finding| finding.check.is_some() || names_hidden_cause(&evidence, finding));
    rules::arrange(&evidence, &mut findings);
    let status = evidence.sample.status.unwrap_or_default();
    let checks = Vec::from_iter(findings.iter().map(short_form));
    ClusterStatus {
        health: checks.iter().map(|check| check.health).fold(status.health, i32::max),
        checks,
        problems: findings.into_iter().map(|finding| finding.message).collect(),
        ..status
    }
}

fn evidence(sample: ClusterSample, examinations: Option<Vec<NodeExamination>>) -> Evidence {
    let mut evidence = Evidence { now_ms: sample.time_ms, is_status: true, sample, ..Evidence::default() };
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
    if let Some(mut all) = examinations.filter(|_| is_suspicious(&evidence)) {
        // A node that is up but took no part may have started since. The failed tests of its links then prove nothing.
        let down = evidence.nodes().filter(|node| !node.up).map(|node| node.id);
        let known = BTreeSet::from_iter(all.iter().map(|examination| examination.node).chain(down));
        all.iter_mut().for_each(|examination| examination.links.retain(|link| known.contains(&link.peer)));
        evidence.examinations = Some(all);
    }
    evidence
}

fn names_hidden_cause(evidence: &Evidence, finding: &Finding) -> bool {
    match (finding.code.as_str(), &finding.scope) {
        // Only an examination tells a slow drive from an overloaded host.
        (health_codes::DRIVE_SLOW, Scope::Drive(id)) => {
            evidence.drive(*id).is_some_and(|(drive, _)| evidence.examination(drive.node).is_some())
        }
        (health_codes::CLOCK_SKEW, _) => true,
        _ => finding.rank == Rank::Network,
    }
}

fn short_form(finding: &Finding) -> HealthCheck {
    let health = if finding.severity() == Grade::Error { Health::Err } else { Health::Warn };
    finding.check.clone().unwrap_or_else(|| HealthCheck {
        health: health.into(),
        ..HealthCheck::warning(&finding.code, finding.summary.clone(), &finding.remedy)
    })
}
