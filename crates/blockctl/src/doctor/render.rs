//! Formats a report as text.

use crate::output::figures::lasting;
use crate::output::{details, localize, table};
use diagnosis::milliseconds;
use grpc::v1::{self, AreaCheck, Diagnosis, Finding, PathLatency, VolumePath, VolumeState};
use proto::text::{drive_id, text_if};
use schema::as_sentence;
use std::collections::BTreeMap;

/// The text shows this many findings with the same code. One failure can stall hundreds of volumes.
const SHOWN_PER_CODE: usize = 4;

fn all_clear(report: &Diagnosis) -> String {
    let scope = report.volume.as_ref().map(|volume| format!(" on the path of volume {}", volume.name));
    let caveat = text_if(!report.not_checked.is_empty(), ", but some checks could not be made");
    format!("No problem was found{}{caveat}", scope.unwrap_or_default())
}

/// Formats the whole report, which ends with the verdict.
pub fn to_text(report: &Diagnosis) -> String {
    let row =
        |check: &AreaCheck| [check.area().to_string(), check.result().to_string(), check.details().into()];
    let mut sections = vec![table(&["CHECK", "RESULT", "DETAILS"], report.checks.iter().map(row))];
    sections.extend(report.volume.iter().flat_map(volume_sections));
    sections.extend(abbreviated(&report.findings, finding_text));
    let elsewhere =
        abbreviated(&report.elsewhere, |finding| format!("{}: {}", finding.code, finding.summary));
    for (title, lines) in [("Elsewhere in the cluster", &elsewhere), ("Not checked", &report.not_checked)] {
        sections.extend((!lines.is_empty()).then(|| format!("{title}:\n  {}", lines.join("\n  "))));
    }
    sections.push(match &report.verdict {
        Some(verdict) => format!("Verdict: {}.\nNext:    {}", summary(verdict), next_command(verdict)),
        None if report.elsewhere.is_empty() => format!("Verdict: {}.", all_clear(report)),
        None => format!("Verdict: {}.\nNext:    blockctl doctor", all_clear(report)),
    });
    localize(&sections.join("\n\n"))
}

fn summary(finding: &Finding) -> String {
    format!("{}{}", finding.summary, lasting(finding.since_ms))
}

fn next_command(finding: &Finding) -> String {
    let host = finding.next_host.as_ref().map(|host| format!("   # on {host}")).unwrap_or_default();
    format!("{}{host}", finding.next_command)
}

/// Formats the worst problem in three lines: what the guests notice, what has happened, and what to do. A command follows
/// if the remedy does not contain it. Returns `None` if there is no problem.
pub fn briefing(impact: Option<&v1::Impact>, all: &[Finding]) -> Option<String> {
    let worst = all.first()?;
    let mut lines = Vec::from_iter(impact.map(|impact| impact.text.clone()));
    lines.push(as_sentence(&summary(worst)));
    lines.push(as_sentence(&worst.remedy));

    let command = &worst.next_command;
    if *command != format!("blockctl explain {}", worst.code) && !worst.remedy.contains(command) {
        lines.push(format!("    {}", next_command(worst)));
    }
    Some(lines.join("\n"))
}

/// Lists the causes other than the worst, one to a line.
pub fn further_causes(all: &[Finding]) -> String {
    let causes = Vec::from_iter(all.iter().skip(1).filter(|finding| finding.caused_by.is_none()).cloned());
    abbreviated(&causes, summary).join("\n")
}

/// Formats each cause with its evidence, its consequences and its remedy.
pub fn problems(all: &[Finding]) -> String {
    let causes = all.iter().filter(|finding| finding.caused_by.is_none());
    let mut text = String::new();
    for cause in causes {
        text += &format!("{}: {}\n", cause.code, summary(cause));
        let effects = Vec::from_iter(all.iter().filter(|one| one.caused_by() == cause.key).cloned());
        let effects = abbreviated(&effects, |effect| {
            // The operator may be unable to remove the cause, and then needs the way out of an error.
            let remedy = text_if(effect.severity() == v1::Grade::Error, format!("; {}", effect.remedy));
            format!("{}{remedy} ({})", effect.summary, effect.code)
        });
        let lines = details(&[
            ("Cause", cause.cause.clone()),
            ("Effects", effects.join("\n")),
            ("Meanwhile", cause.plan.clone()),
            ("Fix", cause.remedy.clone()),
            ("Next", next_command(cause)),
        ]);
        text.extend(lines.lines().map(|line| format!("  {line}\n")));
    }
    text
}

fn abbreviated(findings: &[Finding], format: fn(&Finding) -> String) -> Vec<String> {
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    let mut shown = Vec::new();
    for finding in findings {
        let number = seen.entry(&finding.code).or_default();
        *number += 1;
        shown.extend((*number <= SHOWN_PER_CODE).then(|| format(finding)));
    }
    let omitted = seen.into_iter().filter(|(_, number)| *number > SHOWN_PER_CODE);
    shown.extend(
        omitted.map(|(code, number)| {
            format!("{code}: {} more; --format json lists all", number - SHOWN_PER_CODE)
        }),
    );
    shown
}

fn finding_text(finding: &Finding) -> String {
    let head = format!("{}[{}]: {}", finding.severity(), finding.code, summary(finding));
    let lines = [("cause", &finding.cause), ("meanwhile", &finding.plan), ("fix", &finding.remedy)]
        .into_iter()
        .filter(|(_, text)| !text.is_empty());
    lines.fold(head, |text, (label, line)| format!("{text}\n  {label}: {line}"))
}

fn volume_sections(volume: &VolumePath) -> Vec<String> {
    let state = volume.state();
    if state == VolumeState::Unspecified {
        return Vec::new();
    }
    let attached =
        volume.attached_on.as_ref().map_or("not attached".into(), |node| format!("attached on {node}"));
    let rows = volume.replicas.iter().map(|replica| {
        let [round_trip, read] = [replica.round_trip_seconds, replica.test_read_seconds]
            .map(|s| s.map(milliseconds).unwrap_or_default());
        let state = replica.fault.as_deref().unwrap_or("in-sync");
        [replica.node.clone(), drive_id(replica.drive), round_trip, read, state.into()]
    });
    let replicas = table(&["HOST", "DRIVE", "ROUND TRIP", "TEST READ", "COPIES"], rows);
    let latency =
        volume.latency.as_ref().map_or("No requests were measured in the last minute.".into(), latency_text);
    vec![format!("Volume {} is {state} and {attached}.\n{replicas}", volume.name), latency]
}

fn latency_text(latency: &PathLatency) -> String {
    let total = ["guest total".into(), milliseconds(latency.total_seconds), "all stages".into()];
    let stages = latency.stages.iter().map(|stage| {
        let mark = text_if(latency.dominant == stage.stage, "  <- dominates");
        [stage.stage().to_string(), milliseconds(stage.seconds), format!("{}{mark}", stage.place)]
    });
    let table = table(&["STAGE", "LATENCY", "WHERE"], stages.chain([total]));
    format!("Mean latency of {} {} in the last minute:\n{table}", latency.requests, latency.operation())
}
