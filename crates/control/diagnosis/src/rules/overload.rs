//! Hosts that are short of CPU time, and symptoms without a known cause. This runs after the rules that find faults.

use super::chain::is_outage;
use crate::evidence::Evidence;
use crate::report::{Area, Finding, Rank, Report, Scope, milliseconds};
use errors::health_codes;

/// A host stands out if it waits this many times longer for a CPU than the median of the others.
const FACTOR: f64 = 10.0;

pub fn check(evidence: &Evidence, report: &mut Report) {
    let is_explained = report.findings.iter().any(is_outage);
    let has_symptom = report.findings.iter().any(|finding| {
        matches!(finding.code.as_str(), health_codes::VOLUME_STALLED | health_codes::VOLUME_DEGRADED)
    });
    for node in evidence.nodes().filter(|node| evidence.is_overloaded(node.id)) {
        // Hosts that are evenly busy need no person as long as everything works.
        let is_held_down = !node.up && !node.maintenance && evidence.is_running(node);
        if is_held_down || (has_symptom && !is_explained) || stands_out(evidence, node.id) {
            let name = &node.name;
            let wait = milliseconds(evidence.cpu_wait_seconds(node.id));
            let finding = Finding::new(
                Area::Hosts,
                health_codes::HOST_OVERLOADED,
                format!("Host {name} is short of CPU time"),
            )
            .about(Rank::Impairment, Scope::Node(node.id))
            .cause(format!("its blockd waits {wait} for a CPU whenever it has work"))
            .remedy("move guests to other hosts, or stop the process that takes the CPUs");
            report.findings.push(finding.next_on(name, "top -b -n 1"));
        }
    }
    if !report.findings.iter().any(is_outage) {
        report.refine(&[health_codes::VOLUME_DEGRADED], |finding| {
            finding.cause("unknown, or already over: no host, link or drive shows a fault now")
        });
    }
}

fn stands_out(evidence: &Evidence, node: u32) -> bool {
    let others =
        evidence.nodes().filter(|other| other.id != node).map(|other| evidence.cpu_wait_seconds(other.id));
    // A node that has just started has no measurement.
    let mut others = Vec::from_iter(others.filter(|seconds| *seconds > 0.0));
    others.sort_by(f64::total_cmp);
    // The nodes of a development cluster share one host.
    !evidence.is_dev
        && others
            .get(others.len() / 2)
            .is_some_and(|median| evidence.cpu_wait_seconds(node) >= median * FACTOR)
}
