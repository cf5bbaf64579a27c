//! Turns the evidence into findings. The rules do no I/O and read no clock.
//!
//! [`health`] first converts the leader's health checks. Each other module then summarizes its areas, adds causes and
//! remedies to those findings, and adds the findings that the leader cannot know. Finally, [`chain`] puts each
//! cause before its consequences.
//!
//! Each finding is computed in one place. A rule here must not repeat a health check of the leader; it adds to that
//! check with `Report::refine`.

mod certificates;
mod chain;
mod clocks;
mod drives;
mod health;
mod links;
mod nodes;
mod overload;
mod quorum;
mod repairs;
#[cfg(test)]
mod tests;
mod volume;

use super::evidence::Evidence;
use super::report::{Finding, Report};

pub(super) use chain::arrange;
pub(super) use health::convert;
pub(super) use links::SLOW_LINK_SECONDS;

/// Applies all rules.
#[must_use]
pub fn diagnose(evidence: &Evidence) -> grpc::v1::Diagnosis {
    let mut report = apply(evidence);
    arrange(evidence, &mut report.findings);
    arrange(evidence, &mut report.elsewhere);
    report.finish()
}

/// Returns the findings in no particular order.
pub(super) fn apply(evidence: &Evidence) -> Report {
    let mut report = Report { gaps: evidence.gaps.clone(), ..Report::default() };
    let rules = [
        health::check,
        quorum::check,
        nodes::check,
        clocks::check,
        certificates::check,
        links::check,
        links::check_leader_links,
        drives::check,
        health::inherit,
        overload::check,
        volume::check,
    ];
    rules.iter().for_each(|rule| rule(evidence, &mut report));
    // The summary of a host's setting names the node, and contains nothing that changes.
    let of_host = |message: &grpc::v1::Finding| Finding::from(message.clone()).object(&message.summary);
    report.findings.extend(evidence.host_findings.iter().map(of_host));
    report
}
