//! Turns the evidence into findings. The rules do no I/O and read no clock.
//!
//! [`health`] first converts the leader's health checks. Each other module then summarizes its areas, adds causes and
//! remedies to those findings, and adds the findings that the leader cannot know.

mod certificates;
mod clocks;
mod drives;
mod health;
mod links;
mod nodes;
mod quorum;
#[cfg(test)]
mod tests;
mod volume;

use super::evidence::Evidence;
use super::report::{Finding, Rank, Report, Scope};

/// Applies all rules.
#[must_use]
pub fn diagnose(evidence: &Evidence) -> api::v1::Diagnosis {
    let mut report = Report { gaps: evidence.gaps.clone(), ..Report::default() };
    let rules = [
        health::check,
        quorum::check,
        nodes::check,
        clocks::check,
        certificates::check,
        links::check,
        drives::check,
        volume::check,
    ];
    rules.iter().for_each(|rule| rule(evidence, &mut report));
    let of_hosts = evidence.host_findings.iter().cloned();
    report.findings.extend(of_hosts.map(|message| Finding {
        rank: Rank::Independent,
        scope: Scope::Cluster,
        message,
    }));
    report.finish()
}
