//! Converts the leader's health checks and the problems that the nodes report about themselves.

use crate::doctor::evidence::{Evidence, word_after};
use crate::doctor::report::{Area, Finding, Grade, Rank, Report, Scope};
use api::v1::{Health, HealthCheck};
use errors::health_codes;
use proto::text::{approximate_duration, count, drive_id};

/// The age at which a request counts as stalled, as in `VOLUME_STALLED`.
const STALLED_MS: u64 = 5000;

pub fn check(evidence: &Evidence, report: &mut Report) {
    // The leader has derived these checks with the same rules, from older tests.
    let is_derived = |code: &str| code.starts_with("LINK_") || code == health_codes::DRIVE_SLOW;
    let checks = evidence.checks().iter().filter(|check| !is_derived(&check.code));
    report.findings.extend(checks.map(|check| convert(evidence, check)));
    report.refine(&[health_codes::KEYS_UNAVAILABLE, health_codes::KEYS_NOT_ON_ALL_METADS], |finding| {
        finding.next("blockctl key status")
    });
    report.refine(&[health_codes::NODE_CHECK_FAILED], |finding| match finding.scope.clone() {
        Scope::Repository(name) if finding.summary.contains("there is no backup repository") => finding
            .remedy("mount its file system; if the repository has moved, set its new location")
            .next(format!("blockctl repository set {name} --url URL")),
        _ => finding,
    });
    check_requests(evidence, report);
    for examination in evidence.examinations.iter().flatten() {
        let name = evidence.node_name(examination.node);
        examination
            .problems
            .iter()
            .for_each(|line| add_problem(evidence, report, examination.node, &name, line));
    }
    for local in evidence.local_nodes.iter().filter(|local| evidence.examination(local.node).is_none()) {
        local.problems.iter().for_each(|line| add_problem(evidence, report, local.node, &local.name, line));
    }
    if let Some(status) = &evidence.sample.status {
        let healthy = status.volumes.saturating_sub(status.volumes_unhealthy);
        let survives = if status.survives_one_node { "can" } else { "cannot" };
        let summary = format!(
            "{healthy} of {} healthy; the cluster {survives} survive the loss of a node",
            status.volumes
        );
        report.areas.insert(Area::Volumes, summary);
    }
}

/// Returns the area and rank of a health code. A code of a newer release is sorted by its first word.
fn classify(code: &str) -> (Area, Rank) {
    match code {
        health_codes::NODE_DOWN | health_codes::NODE_FLAPPING | health_codes::STATE_DIR_FULL => {
            (Area::Nodes, Rank::Node)
        }
        health_codes::NODE_UNREPORTED => (Area::Nodes, Rank::Symptom),
        health_codes::CLUSTER_VERSIONS_MIXED => (Area::Versions, Rank::Independent),
        health_codes::CLOCK_SKEW | health_codes::SNAPSHOT_IN_FUTURE => (Area::Clocks, Rank::Independent),
        health_codes::DRIVE_DOWN | health_codes::DRIVE_NOT_SERVING | health_codes::DRIVE_ROLLED_BACK => {
            (Area::Drives, Rank::Drive)
        }
        health_codes::DRIVE_FULL => (Area::Capacity, Rank::Drive),
        health_codes::DRIVE_NEARLY_FULL
        | health_codes::DRIVE_USAGE_HIGH
        | health_codes::CLUSTER_NO_DRIVES => (Area::Capacity, Rank::Independent),
        health_codes::CLUSTER_OVERCOMMITTED => (Area::Capacity, Rank::Advice),
        health_codes::METAD_FEW | health_codes::ALERT_UNDELIVERED => (Area::Quorum, Rank::Advice),
        health_codes::DRIVE_GROWN => (Area::Drives, Rank::Advice),
        health_codes::VOLUME_NOT_REPLICATED
        | health_codes::VOLUME_ON_SLOW_DRIVE
        | health_codes::VOLUME_ON_SLOW_MEDIA => (Area::Volumes, Rank::Advice),
        health_codes::VOLUME_STALLED => (Area::Attachments, Rank::Symptom),
        health_codes::VOLUME_UNAVAILABLE
        | health_codes::VOLUME_BELOW_MIN
        | health_codes::VOLUME_SINGLE_COPY
        | health_codes::VOLUME_DEGRADED
        | health_codes::VOLUME_FROZEN
        | health_codes::REPLICA_UNCOMPARED => (Area::Volumes, Rank::Symptom),
        _ => {
            let area = match code.split('_').next().unwrap_or_default() {
                "METAD" => Area::Quorum,
                "NODE" | "STATE" => Area::Nodes,
                "CERTIFICATE" => Area::Certificates,
                "DRIVE" => Area::Drives,
                _ => Area::Volumes,
            };
            (area, Rank::Independent)
        }
    }
}

fn drive_in(evidence: &Evidence, text: &str) -> Option<u64> {
    evidence.drives().map(|(drive, _)| drive.id).find(|id| text.contains(&drive_id(*id)))
}

/// Returns the volume that a text names. A snapshot counts as its volume.
fn volume_in(text: &str) -> Option<Scope> {
    Some(Scope::Volume(word_after("volume", text)?.split('@').next()?.into()))
}

/// Finds the object of a health check, which only its text names. The text may end with an error message that names
/// other objects, so the code decides what to look for.
fn scope_of(evidence: &Evidence, check: &HealthCheck) -> Option<Scope> {
    let text = check.text.as_str();
    let subject = text.split(": ").next()?;
    let repository = |name: &str| Scope::Repository(name.into());
    let metad = || word_after("metad", subject)?.parse().ok().map(Scope::Metad);
    let node = || {
        let name = word_after("node", subject)?;
        evidence.nodes().find(|node| node.name == name).map(|node| Scope::Node(node.id))
    };
    match check.code.as_str() {
        health_codes::VOLUME_STALLED
        | health_codes::VOLUME_DAMAGED
        | health_codes::SNAPSHOT_DAMAGED
        | health_codes::REPLICA_DIFFERS
        | health_codes::POLICY_LATE => volume_in(text),
        health_codes::NODE_CHECK_FAILED | health_codes::BACKUP_JOB_WAITING => {
            word_after("repository", subject).map(repository)
        }
        health_codes::BACKUP_FAILED => subject.strip_suffix(" failed")?.rsplit(' ').next().map(repository),
        _ => drive_in(evidence, subject).map(Scope::Drive).or_else(node).or_else(metad),
    }
}

/// Returns the part of a check's key that its scope does not provide.
fn object_of(check: &HealthCheck) -> Option<&str> {
    let subject = check.text.split(": ").next()?;
    match check.code.as_str() {
        health_codes::NODE_CHECK_FAILED => subject.split_once(" cannot use ").map(|(_, need)| need),
        health_codes::KEYS_NOT_ON_ALL_METADS => word_after("on", subject),
        health_codes::TIER_FULL => word_after("the", subject),
        health_codes::POLICY_LATE => Some(subject),
        // One check stands for all cases, and the case that it describes changes.
        health_codes::BACKUP_FAILED | health_codes::BACKUP_JOB_WAITING => Some(""),
        _ => None,
    }
}

fn convert(evidence: &Evidence, check: &HealthCheck) -> Finding {
    let (area, rank) = classify(&check.code);
    let severity = if check.health() == Health::Err { Grade::Error } else { Grade::Warning };
    let mut finding = Finding::new(area, &check.code, check.text.clone())
        .graded(severity)
        .about(rank, scope_of(evidence, check).unwrap_or(Scope::Cluster))
        .remedy(&check.action);
    finding.since_ms = check.since_ms;
    Finding { object: object_of(check).map(String::from), check: Some(check.clone()), ..finding }
}

/// Checks the age of the requests in flight. The leader omits a stall while it has no heartbeat from the node.
fn check_requests(evidence: &Evidence, report: &mut Report) {
    let volumes = &evidence.sample.volumes;
    for volume in volumes.iter().filter(|volume| volume.oldest_request_ms >= STALLED_MS) {
        let nodes = volume.nodes.join(", ");
        let age = approximate_duration(volume.oldest_request_ms / 1000);
        let summary = format!("A request to volume {} on {nodes} has been in flight for {age}", volume.name);
        let name = volume.name.split('@').next().unwrap_or_default();
        let scope = Scope::Volume(name.into());
        if !report.has(health_codes::VOLUME_STALLED, &scope) {
            let finding = Finding::new(Area::Attachments, health_codes::VOLUME_STALLED, summary)
                .error()
                .about(Rank::Symptom, scope);
            let remedy = "the volume's details give the reason why it waits";
            report.findings.push(finding.remedy(remedy).next(format!("blockctl volume show {name}")));
        }
    }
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

/// Adds a line from a node's `/healthz` page, unless a finding already covers it.
fn add_problem(evidence: &Evidence, report: &mut Report, node: u32, name: &str, line: &str) {
    let drive = drive_in(evidence, line).map(Scope::Drive);
    let is_same_drive =
        |known: &&mut Finding| known.rank == Rank::Drive && Some(&known.scope) == drive.as_ref();
    if let Some(known) = report.findings.iter_mut().find(is_same_drive) {
        known.cause = line.into();
        return;
    }
    let is_covered = match volume_in(line) {
        Some(volume) => report.has(health_codes::VOLUME_STALLED, &volume),
        None => line.starts_with("no metad") && !evidence.has_leader(),
    };
    if is_covered {
        return;
    }
    let branch =
        evidence.volume.as_ref().filter(|v| word_after("branch", line) == Some(&v.branch.to_string()));
    let (area, scope) = match volume_in(line).or(branch.map(|volume| Scope::Volume(volume.name.clone()))) {
        Some(volume) => (Area::Attachments, volume),
        None if line.starts_with("I/O") => (Area::Attachments, Scope::Cluster),
        None if line.starts_with("drive") => (Area::Drives, drive.unwrap_or(Scope::Cluster)),
        None => (Area::Nodes, Scope::Node(node)),
    };
    let finding = Finding::new(area, health_codes::NODE_PROBLEM, format!("Node {name} reports: {line}"))
        .about(Rank::Symptom, scope);
    report
        .findings
        .push(super::nodes::show_log(evidence, finding, name).remedy("the node's log has the details"));
}
