//! Converts the leader's health checks and the problems that the nodes report about themselves.

use crate::evidence::Evidence;
use crate::report::{Area, Finding, Grade, Rank, Report, Scope};
use errors::{ErrorCode, exit, health_codes};
use grpc::v1::{Health, HealthCheck, NodeProblem, NodeProblemKind, ProblemSubject};
use proto::text::count;

pub fn check(evidence: &Evidence, report: &mut Report) {
    // The same rules derive the other checks again, from newer evidence.
    let checks = evidence.checks().iter().filter(|check| !check.derived);
    report.findings.extend(checks.map(convert));
    report.refine(&[health_codes::KEYS_UNAVAILABLE, health_codes::KEYS_NOT_ON_ALL_HOSTS], |finding| {
        finding.next("blockctl key status")
    });
    report.refine(&[health_codes::HOST_CHECK_FAILED], |finding| match finding.scope.clone() {
        Scope::Repository(name) if is_repository_missing(&finding) => finding
            .remedy("mount its file system; if the repository has moved, set its new location")
            .next(format!("blockctl repository set {name} --url URL")),
        _ => finding,
    });
    summarize_attachments(evidence, report);
    for examination in evidence.examinations.iter().flatten() {
        let name = evidence.node_name(examination.node);
        for problem in &examination.problems {
            add_problem(evidence, report, examination.node, &name, problem);
        }
    }
    for local in evidence.local_nodes.iter().filter(|local| evidence.examination(local.node).is_none()) {
        for problem in &local.problems {
            add_problem(evidence, report, local.node, &local.name, problem);
        }
    }
    if let Some(status) = &evidence.sample.status {
        let healthy = status.volumes.saturating_sub(status.volumes_unhealthy);
        let survives = if status.survives_one_node { "can" } else { "cannot" };
        let summary = format!(
            "{healthy} of {} healthy; the cluster {survives} survive the loss of a host",
            status.volumes
        );
        report.areas.insert(Area::Volumes, summary);
    }
}

/// Adds the leader's conclusions if this caller could not get all the evidence for them, as a viewer cannot.
pub fn inherit(evidence: &Evidence, report: &mut Report) {
    let Some(status) = evidence.sample.status.as_ref().filter(|_| !evidence.gaps.is_empty()) else { return };
    let known = Vec::from_iter(report.findings.iter().map(|finding| super::chain::key(evidence, finding)));
    for (check, problem) in status.checks.iter().zip(&status.problems) {
        if !check.derived || known.contains(&problem.key) {
            continue;
        }
        let (rank, scope) = match (problem.area(), scope_of(check.subject.as_ref())) {
            (Area::Links, Scope::Node(hub)) => {
                let rank = if problem.severity() == Grade::Error { Rank::Network } else { Rank::Impairment };
                // The status names only one end in a field.
                (
                    rank,
                    Scope::Links(
                        hub,
                        evidence
                            .nodes()
                            .filter(|node| node.up && node.id != hub)
                            .map(|node| node.id)
                            .collect(),
                    ),
                )
            }
            (Area::Drives, scope) => (Rank::Drive, scope),
            (_, scope) => (Rank::Independent, scope),
        };
        let object = problem.key.split_once('/').map_or("", |(_, object)| object);
        report.findings.push(Finding::from(problem.clone()).about(rank, scope).object(object));
    }
}

/// Returns the area and rank of a health code. A code of a newer release is sorted by its first word.
fn classify(code: &str) -> (Area, Rank) {
    match code {
        health_codes::HOST_DOWN | health_codes::HOST_FLAPPING | health_codes::STATE_DIR_FULL => {
            (Area::Hosts, Rank::Node)
        }
        health_codes::HOST_UNREPORTED => (Area::Hosts, Rank::Symptom),
        health_codes::CLUSTER_VERSIONS_MIXED
        | health_codes::PROXMOX_INCOMPATIBLE
        | health_codes::RESTART_PENDING => (Area::Versions, Rank::Independent),
        health_codes::CLOCK_SKEW | health_codes::SNAPSHOT_IN_FUTURE => (Area::Clocks, Rank::Independent),
        health_codes::DRIVE_DOWN | health_codes::DRIVE_NOT_SERVING | health_codes::DRIVE_ROLLED_BACK => {
            (Area::Drives, Rank::Drive)
        }
        health_codes::DRIVE_RETRIED => (Area::Drives, Rank::Impairment),
        health_codes::METADATA_DISK_SLOW => (Area::Quorum, Rank::Impairment),
        health_codes::DRIVE_FULL => (Area::Capacity, Rank::Drive),
        health_codes::DRIVE_NEARLY_FULL
        | health_codes::DRIVE_USAGE_HIGH
        | health_codes::DRIVE_HISTORY_MEMORY_LOW
        | health_codes::CLUSTER_NO_DRIVES => (Area::Capacity, Rank::Independent),
        health_codes::CLUSTER_OVERCOMMITTED => (Area::Capacity, Rank::Advice),
        health_codes::METADATA_FEW_SERVERS | health_codes::ALERT_UNDELIVERED => (Area::Quorum, Rank::Advice),
        health_codes::DRIVE_GROWN => (Area::Drives, Rank::Advice),
        health_codes::VOLUME_NOT_REPLICATED
        | health_codes::VOLUME_ON_SLOW_DRIVE
        | health_codes::VOLUME_ON_SLOW_MEDIA => (Area::Volumes, Rank::Advice),
        health_codes::VOLUME_STALLED => (Area::Attachments, Rank::Symptom),
        // A fence outlasts its cause, and needs its own action.
        health_codes::GUEST_FENCED => (Area::Attachments, Rank::Independent),
        health_codes::VOLUME_UNAVAILABLE
        | health_codes::VOLUME_BELOW_MIN
        | health_codes::VOLUME_SINGLE_COPY
        | health_codes::VOLUME_DEGRADED
        | health_codes::VOLUME_FROZEN
        | health_codes::AWAITING_ABSENT_HOST
        | health_codes::COPY_UNCOMPARED => (Area::Volumes, Rank::Symptom),
        _ => {
            let area = match code.split('_').next().unwrap_or_default() {
                "METADATA" => Area::Quorum,
                "HOST" | "STATE" => Area::Hosts,
                "CERTIFICATE" | "CLIENT" => Area::Certificates,
                "DRIVE" => Area::Drives,
                _ => Area::Volumes,
            };
            (area, Rank::Independent)
        }
    }
}

/// Returns whether a node has found nothing at a repository's location. An invalid location and an unknown format have
/// the same error code, but other exit codes.
fn is_repository_missing(finding: &Finding) -> bool {
    finding.check.as_ref().and_then(|check| check.error.as_ref()).is_some_and(|error| {
        error.error_code() == ErrorCode::UNUSABLE_REPOSITORY && error.exit_code == u32::from(exit::NOT_FOUND)
    })
}

fn scope_of(subject: Option<&ProblemSubject>) -> Scope {
    match subject {
        // A failed backup also names its volume, but does not affect the volume's I/O.
        Some(ProblemSubject { repository: Some(name), .. }) => Scope::Repository(name.clone()),
        Some(ProblemSubject { volume: Some(name), .. }) => Scope::Volume(name.clone()),
        Some(ProblemSubject { drive: Some(id), .. }) => Scope::Drive(*id),
        Some(ProblemSubject { node: Some(id), .. }) => Scope::Node(*id),
        Some(ProblemSubject { metad: Some(id), .. }) => Scope::Metad(*id),
        _ => Scope::Cluster,
    }
}

/// Returns the part of a check's key that its scope does not provide.
pub fn convert(check: &HealthCheck) -> Finding {
    let (area, rank) = classify(&check.code);
    let severity = if check.health() == Health::Err { Grade::Error } else { Grade::Warning };
    let mut finding = Finding::new(area, &check.code, check.text.clone())
        .graded(severity)
        .about(rank, scope_of(check.subject.as_ref()))
        .plan(&check.plan)
        .remedy(&check.action);
    finding.since_ms = check.since_ms;
    Finding { object: check.instance.clone(), check: Some(check.clone()), ..finding }
}

/// Summarizes the sessions and their oldest request. The leader reports a request that has stalled.
fn summarize_attachments(evidence: &Evidence, report: &mut Report) {
    let volumes = &evidence.sample.volumes;
    let summary = if evidence.has_leader() {
        let sessions = count(evidence.nodes().map(|node| node.sessions).sum::<u32>(), "session");
        match volumes.iter().map(|volume| volume.oldest_request_ms).max() {
            Some(ms) => format!("{sessions}, {} with I/O; the oldest request is {ms} ms old", volumes.len()),
            None => sessions,
        }
    } else if evidence.local_nodes.is_empty() {
        return;
    } else {
        let open: usize = evidence.local_nodes.iter().map(|local| local.exports.len()).sum();
        format!("{} open on this host", count(open, "volume"))
    };
    report.areas.insert(Area::Attachments, summary);
}

/// Adds a problem that a node reports about itself, unless a finding already covers it.
fn add_problem(evidence: &Evidence, report: &mut Report, node: u32, name: &str, problem: &NodeProblem) {
    let subject = scope_of(problem.subject.as_ref());
    let (area, scope) = match problem.kind() {
        NodeProblemKind::Drive => {
            let is_same_drive = |known: &&mut Finding| known.rank == Rank::Drive && known.scope == subject;
            if let Some(known) = report.findings.iter_mut().find(is_same_drive) {
                known.cause.clone_from(&problem.text);
                return;
            }
            // The leader has a check for each drive that the cluster uses, so this one was removed or has recovered.
            if evidence.is_status {
                return;
            }
            (Area::Drives, subject)
        }
        NodeProblemKind::Volume if report.has(health_codes::VOLUME_STALLED, &subject) => return,
        NodeProblemKind::Volume => {
            let selected = evidence.volume.as_ref().filter(|volume| problem.branch == Some(volume.branch));
            (Area::Attachments, selected.map_or(subject, |volume| Scope::Volume(volume.name.clone())))
        }
        NodeProblemKind::NoMetad if !evidence.has_leader() => return,
        _ => (Area::Hosts, Scope::Node(node)),
    };
    let summary = format!("Host {name} reports: {}", problem.text);
    let finding = Finding::new(area, health_codes::HOST_PROBLEM, summary).about(Rank::Symptom, scope);
    report
        .findings
        .push(super::nodes::show_log(evidence, finding, name).remedy("the host's log has the details"));
}
