//! Orders the findings: the root cause of the worst problem first, and each cause before its consequences.

use super::repairs::repair;
use crate::evidence::{Evidence, host_of};
use crate::report::{Area, Finding, Grade, Rank, Scope};
use errors::health_codes;
use proto::text::drive_id;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The signs of one failing drive. The first one that it shows stands for the later ones.
const DRIVE_FAULTS: &[&str] = &[
    health_codes::DRIVE_DOWN,
    health_codes::DRIVE_TEST_FAILED,
    health_codes::DRIVE_FAILING,
    health_codes::DRIVE_SLOW,
    health_codes::DRIVE_ERRORS,
    health_codes::DRIVE_RETRIED,
    health_codes::DRIVE_MEDIA_ERRORS,
    health_codes::DRIVE_BAD_BLOCKS,
];

/// Sorts the findings, and sets their `key`, `repair` and `caused_by`.
pub fn arrange(evidence: &Evidence, findings: &mut [Finding]) {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    for finding in findings.iter_mut() {
        let key = key(evidence, finding);
        let number = seen.entry(key.clone()).or_default();
        *number += 1;
        finding.message.key = if *number == 1 { key } else { format!("{key}#{number}") };
        finding.message.repair = Some(repair(evidence, finding));
        finding.message.summary = with_devices(evidence, &finding.summary);
    }
    sort_by_severity(findings);

    let causes = Vec::from_iter(findings.iter().filter(|finding| finding.rank != Rank::Symptom).cloned());
    let cause_of = |effect: &Finding| {
        causes.iter().filter(|cause| explains(evidence, cause, effect)).min_by_key(|cause| cause.rank)
    };
    for finding in findings.iter_mut() {
        let root = std::iter::successors(cause_of(finding), |cause| cause_of(cause)).last();
        finding.message.caused_by = root.map(|root| root.key.clone());
        if root.is_some_and(|root| root.code != health_codes::STATE_DIR_FULL)
            && finding.code == health_codes::METADATA_SERVER_DOWN
        {
            // The usual advice includes removing the metad, which is wrong for a host that is merely off.
            finding.message.remedy = "it returns with its host".into();
            if let Some(check) = &mut finding.check {
                check.action.clone_from(&finding.message.remedy);
            }
        }
    }

    // A cause and its consequences take the place of the most serious one among them.
    let group = |finding: &Finding| finding.caused_by.as_ref().unwrap_or(&finding.key).clone();
    let mut places = BTreeMap::new();
    for (place, finding) in findings.iter().enumerate() {
        places.entry(group(finding)).or_insert(place);
    }
    findings.sort_by_cached_key(|finding| (places[&group(finding)], finding.caused_by.is_some()));
}

/// Replaces the ID in each `ID on HOST` with the drive's device, by which an administrator knows it.
///
/// Commands keep the ID, because a device's name can belong to another disk after a reboot.
fn with_devices(evidence: &Evidence, summary: &str) -> String {
    let mut words = Vec::from_iter(summary.split(' '));
    for index in 1..words.len() {
        let word = words[index - 1];
        if words[index] == "on"
            && let Ok(id) = u64::from_str_radix(word, 16)
            && word == drive_id(id)
            && let Some((drive, _)) = evidence.drive(id)
            && !drive.path.is_empty()
        {
            words[index - 1] = &drive.path;
        }
    }
    words.join(" ")
}

/// A possible cause counts as being as serious as the worst symptom. A slow drive is only a warning, for example, but
/// it comes before the stalled I/O that it may explain.
fn sort_by_severity(findings: &mut [Finding]) {
    let symptoms = findings.iter().filter(|finding| finding.rank == Rank::Symptom);
    let worst_symptom = symptoms.map(|finding| finding.severity).max();
    findings.sort_by_key(|finding| {
        let inherited = worst_symptom.filter(|_| finding.rank < Rank::Symptom);
        (
            Reverse(inherited.max(Some(finding.severity))),
            finding.rank,
            Reverse(finding.severity),
            finding.area,
            // Current data matters more than earlier states.
            finding.code == health_codes::SNAPSHOT_DAMAGED,
        )
    });
}

pub(super) fn key(evidence: &Evidence, finding: &Finding) -> String {
    let object = finding.object.clone().unwrap_or_else(|| match &finding.scope {
        Scope::AllVolumes | Scope::Cluster => String::new(),
        Scope::Node(node) | Scope::Links(node, _) => evidence.node_name(*node),
        Scope::Metad(id) => format!("metadata server {id}"),
        Scope::Drive(id) => drive_id(*id),
        Scope::Volume(name) | Scope::Repository(name) => name.clone(),
    });
    if object.is_empty() { finding.code.clone() } else { format!("{}/{object}", finding.code) }
}

/// Returns whether the finding is a fault that can stall volumes or cost replicas.
pub(super) fn is_outage(finding: &Finding) -> bool {
    matches!(finding.rank, Rank::Network | Rank::Node | Rank::Drive | Rank::Impairment)
        && finding.code != health_codes::STATE_DIR_FULL
}

/// Returns whether `cause` makes a metad unreachable together with the node on its host.
fn cuts_off_metad(evidence: &Evidence, cause: &Finding, id: u64) -> bool {
    let Some(node) = evidence.node_beside(id) else { return false };
    match &cause.scope {
        Scope::Node(host) if *host == node.id => {
            // If the host's blockd still reaches the leader, its metad has a problem of its own.
            cause.code == health_codes::HOST_OVERLOADED || evidence.examination(node.id).is_none()
        }
        // These links belong to the metads' own network.
        Scope::Links(hub, _) if cause.area() == Area::Quorum => *hub == node.id,
        Scope::Links(hub, others) if *hub == node.id || *others == [node.id] => {
            let mut members = evidence.leader().into_iter().flat_map(|leader| &leader.members);
            members.any(|metad| metad.id == id && host_of(&metad.address) == host_of(&node.data_address))
        }
        _ => false,
    }
}

/// Returns whether `cause` is about the node on a metad's host.
fn is_beside(evidence: &Evidence, cause: &Finding, metad: u64) -> bool {
    evidence.node_beside(metad).is_some_and(|node| cause.scope == Scope::Node(node.id))
}

/// Returns whether `cause` leads directly to `effect`. The relation must have no cycle.
fn explains(evidence: &Evidence, cause: &Finding, effect: &Finding) -> bool {
    let is_outage = is_outage(cause);
    match (effect.code.as_str(), &effect.scope) {
        // Both daemons of a host report the space on its system disk.
        (health_codes::STATE_DIR_FULL | health_codes::STATE_DIR_NEARLY_FULL, Scope::Metad(id)) => {
            cause.code == effect.code && is_beside(evidence, cause, *id)
        }
        (health_codes::METADATA_SERVER_DOWN, Scope::Metad(id))
            if cause.code == health_codes::STATE_DIR_FULL =>
        {
            cause.scope == effect.scope || is_beside(evidence, cause, *id)
        }
        // A link that passes only some messages can pass the node's examination.
        (health_codes::METADATA_NOT_REPLICATING, Scope::Metad(id)) if cause.rank == Rank::Node => {
            is_outage && is_beside(evidence, cause, *id)
        }
        (
            health_codes::METADATA_SERVER_DOWN
            | health_codes::METADATA_SERVER_BEHIND
            | health_codes::METADATA_NOT_REPLICATING,
            Scope::Metad(id),
        ) => is_outage && (cause.scope == effect.scope || cuts_off_metad(evidence, cause, *id)),
        (health_codes::HOST_DOWN | health_codes::HOST_FLAPPING, Scope::Node(node)) => match &cause.scope {
            Scope::Links(hub, others) => is_outage && (hub == node || others.contains(node)),
            // Both daemons of a host use its system disk.
            Scope::Metad(id) => {
                is_outage && evidence.node_beside(*id).is_some_and(|beside| beside.id == *node)
            }
            scope => {
                let is_locked_out = cause.code == health_codes::CERTIFICATE_EXPIRING && is_outage;
                (is_locked_out || cause.code == health_codes::HOST_OVERLOADED) && *scope == effect.scope
            }
        },
        // One bad port can break each of its links in another way.
        (_, Scope::Links(node, peers)) => {
            matches!(&cause.scope, Scope::Links(hub, others)
                if is_outage && others.len() > peers.len() && (hub == node || *peers == [*hub]))
        }
        // A retry makes the comparison necessary, and an absent replica holds it up.
        (health_codes::COPY_UNCOMPARED, _) => {
            (is_outage && (cause.rank == Rank::Node || cause.code == health_codes::DRIVE_DOWN))
                || (cause.code == health_codes::DRIVE_RETRIED && cause.scope == effect.scope)
        }
        (_, Scope::Drive(_)) if cause.scope == effect.scope => {
            let place = |finding: &Finding| DRIVE_FAULTS.iter().position(|code| finding.code == *code);
            place(cause).is_some() && place(cause) < place(effect)
        }
        (health_codes::HOST_PROBLEM | health_codes::HOST_UNREPORTED, _) => is_outage,
        // The capacity counts only the drives that are up.
        (health_codes::CLUSTER_FILLING_UP | health_codes::CLUSTER_NO_REBUILD_SPACE, _) => {
            is_outage && (cause.rank == Rank::Node || cause.code == health_codes::DRIVE_DOWN)
        }
        (health_codes::VOLUME_STALLED, _) => {
            is_outage || (cause.code == health_codes::KEYS_UNAVAILABLE && cause.severity() == Grade::Error)
        }
        (
            health_codes::VOLUME_UNAVAILABLE
            | health_codes::AWAITING_ABSENT_HOST
            | health_codes::VOLUME_BELOW_MIN
            | health_codes::VOLUME_SINGLE_COPY
            | health_codes::VOLUME_DEGRADED,
            _,
        ) => is_outage,
        (health_codes::BACKUP_FAILED | health_codes::BACKUP_JOB_WAITING, Scope::Repository(_)) => {
            cause.code == health_codes::HOST_CHECK_FAILED && cause.scope == effect.scope
        }
        (health_codes::BACKUP_OVERDUE | health_codes::RESTORE_TEST_OVERDUE, _) => {
            matches!(
                cause.code.as_str(),
                health_codes::BACKUP_TASKS_STALLED | health_codes::BACKUP_JOB_WAITING
            )
        }
        _ => false,
    }
}
