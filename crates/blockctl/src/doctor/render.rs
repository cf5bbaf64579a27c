//! Formats a report as text and as JSON.

use super::report::{Area, Finding, Latency, Next, Report, Severity, Stage, VolumePath};
use crate::output::{Output, count, drive_id, table, text_if};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// The text shows this many findings with the same code. One failure can stall hundreds of volumes.
const SHOWN_PER_CODE: usize = 4;

/// Formats a latency with two or three significant digits.
pub fn milliseconds(seconds: f64) -> String {
    match seconds * 1000.0 {
        ms if ms < 0.01 => "<0.01 ms".into(),
        ms if ms < 1.0 => format!("{ms:.2} ms"),
        ms if ms < 10.0 => format!("{ms:.1} ms"),
        ms => format!("{ms:.0} ms"),
    }
}

pub fn output(report: &Report) -> Output {
    Output::new("doctor/1", to_json(report), to_text(report)).fail_unless(report.findings.is_empty())
}

/// Adds the outcome of `--bundle`. In the text it comes first, so that the verdict stays at the end.
pub fn add_bundle(output: &mut Output, path: &Path, missing: &[String]) {
    let path = path.display().to_string();
    let note = text_if(
        !missing.is_empty(),
        format!(" (without {}; see missing.txt in it)", count(missing.len(), "item")),
    );
    output.text.insert_str(0, &format!("Wrote the support bundle {path}{note}\n\n"));
    output.json.insert("bundle".into(), json!({"path": path, "missing": missing}));
}

fn area_name(area: Area) -> String {
    format!("{area:?}").to_lowercase()
}

fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Warning => "warning",
        Severity::Error => "error",
    }
}

fn status(report: &Report, area: Area) -> &'static str {
    let worst = |all: &[Finding]| all.iter().filter(|one| one.area == area).map(|one| one.severity).max();
    match worst(&report.findings) {
        Some(severity) => severity_name(severity),
        None if worst(&report.elsewhere).is_some() => "elsewhere",
        None if report.areas.contains_key(&area) => "ok",
        None => "unknown",
    }
}

fn all_clear(report: &Report) -> String {
    let scope = report.volume.as_ref().map(|volume| format!(" on the path of volume {}", volume.name));
    let caveat = text_if(!report.gaps.is_empty(), ", but some checks could not be made");
    format!("No problem was found{}{caveat}", scope.unwrap_or_default())
}

fn to_text(report: &Report) -> String {
    let row = |area| {
        [area_name(area), status(report, area).into(), report.areas.get(&area).cloned().unwrap_or_default()]
    };
    let mut sections = vec![table(&["CHECK", "RESULT", "DETAILS"], Area::ALL.map(row))];
    sections.extend(report.volume.iter().flat_map(volume_sections));
    sections.extend(abbreviated(&report.findings, finding_text));
    let elsewhere =
        abbreviated(&report.elsewhere, |finding| format!("{}: {}", finding.code, finding.summary));
    for (title, lines) in [("Elsewhere in the cluster", &elsewhere), ("Not checked", &report.gaps)] {
        sections.extend((!lines.is_empty()).then(|| format!("{title}:\n  {}", lines.join("\n  "))));
    }
    sections.push(match report.verdict() {
        Some(Finding { summary, next: Next { command, host }, .. }) => {
            let host = host.as_ref().map(|host| format!("   # on {host}")).unwrap_or_default();
            format!("Verdict: {summary}.\nNext:    {command}{host}")
        }
        None if report.elsewhere.is_empty() => format!("Verdict: {}.", all_clear(report)),
        None => format!("Verdict: {}.\nNext:    blockctl doctor", all_clear(report)),
    });
    sections.join("\n\n")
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
    let head = format!("{}[{}]: {}", severity_name(finding.severity), finding.code, finding.summary);
    let lines = [("cause", &finding.cause), ("fix", &finding.remedy)]
        .into_iter()
        .filter(|(_, text)| !text.is_empty());
    lines.fold(head, |text, (label, line)| format!("{text}\n  {label}: {line}"))
}

fn volume_sections(volume: &VolumePath) -> Vec<String> {
    let Some(state) = &volume.state else { return Vec::new() };
    let attached =
        volume.attached_on.as_ref().map_or("not attached".into(), |node| format!("attached on {node}"));
    let rows = volume.replicas.iter().map(|replica| {
        let [round_trip, read] =
            [replica.round_trip, replica.test_read].map(|s| s.map(milliseconds).unwrap_or_default());
        [replica.node.clone(), drive_id(replica.drive), round_trip, read, replica.state.clone()]
    });
    let replicas = table(&["NODE", "DRIVE", "ROUND TRIP", "TEST READ", "REPLICAS"], rows);
    let latency =
        volume.latency.as_ref().map_or("No requests were measured in the last minute.".into(), latency_text);
    vec![format!("Volume {} is {state} and {attached}.\n{replicas}", volume.name), latency]
}

fn latency_text(latency: &Latency) -> String {
    let total = ["guest total".into(), milliseconds(latency.total_seconds), "all stages".into()];
    let stages = latency.stages.iter().map(|stage| {
        let mark = text_if(latency.dominant() == Some(stage), "  <- dominates");
        [stage.name.into(), milliseconds(stage.seconds), format!("{}{mark}", stage.place)]
    });
    let table = table(&["STAGE", "LATENCY", "WHERE"], stages.chain([total]));
    format!("Mean latency of {} {} in the last minute:\n{table}", latency.requests, latency.operation)
}

fn finding_json(finding: &Finding) -> Value {
    json!({
        "code": finding.code, "area": area_name(finding.area), "severity": severity_name(finding.severity),
        "summary": finding.summary, "cause": finding.cause, "remedy": finding.remedy,
        "next_command": finding.next.command, "next_host": finding.next.host,
    })
}

fn volume_json(volume: &VolumePath) -> Value {
    let replicas = Value::from_iter(volume.replicas.iter().map(|replica| {
        json!({
            "node": replica.node, "drive": drive_id(replica.drive), "state": replica.state,
            "round_trip_seconds": replica.round_trip, "test_read_seconds": replica.test_read,
        })
    }));
    let stage = |stage: &Stage| json!({"stage": stage.name, "seconds": stage.seconds, "where": stage.place});
    let latency = volume.latency.as_ref().map(|latency| {
        let stages = latency.stages.iter().map(stage);
        json!({
            "operation": latency.operation, "requests": latency.requests, "total_seconds": latency.total_seconds,
            "stages": Value::from_iter(stages), "dominant": latency.dominant().map(|stage| stage.name),
        })
    });
    json!({
        "name": volume.name, "state": volume.state, "attached_on": volume.attached_on, "replicas": replicas,
        "latency": latency,
    })
}

fn to_json(report: &Report) -> Value {
    let check = |area| {
        let details = report.areas.get(&area);
        json!({"area": area_name(area), "result": status(report, area), "details": details})
    };
    json!({
        "ok": report.findings.is_empty(),
        "verdict": report.verdict().map(finding_json),
        "checks": Area::ALL.map(check),
        "findings": Value::from_iter(report.findings.iter().map(finding_json)),
        "elsewhere": Value::from_iter(report.elsewhere.iter().map(finding_json)),
        "not_checked": report.gaps,
        "volume": report.volume.as_ref().map(volume_json),
    })
}
