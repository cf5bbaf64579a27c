//! The files in `deploy/monitoring` agree with each other and with the documentation.

use anyhow::{Context, Result, ensure};
use e2e::binaries::workspace_root;
use e2e::{Json, Run, prerequisites};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const RUNBOOK: &str = "docs/guides/runbook.md";

/// Returns the content of a file, given its path in the workspace.
pub fn read(path: &str) -> Result<String> {
    fs::read_to_string(workspace_root().join(path)).with_context(|| format!("cannot read {path}"))
}

/// Returns the Grafana dashboard.
pub fn dashboard() -> Result<Value> {
    Ok(serde_json::from_str(&read("deploy/monitoring/grafana-dashboard.json")?)?)
}

/// Returns the queries of the dashboard's panels, which Grafana calls targets.
pub fn panel_queries(dashboard: &Value) -> Result<Vec<&Value>> {
    let mut queries = Vec::new();
    for panel in dashboard.list("panels")?.iter().filter(|panel| panel["type"] != "row") {
        queries.extend(panel.list("targets")?);
    }
    Ok(queries)
}

fn unit_test_files() -> Result<Vec<PathBuf>> {
    fs::read_dir(workspace_root().join("deploy/monitoring/tests"))?.map(|entry| Ok(entry?.path())).collect()
}

/// Returns the name and the remaining text of each rule of one `kind`, which is `alert` or `record`.
fn rules_of<'a>(rules: &'a str, kind: &str) -> Vec<(&'a str, &'a str)> {
    let split = |item: &'a str| item.strip_prefix(kind)?.strip_prefix(": ")?.split_once('\n');
    rules.split("\n      - ").filter_map(split).collect()
}

#[test]
fn each_rule_has_a_unit_test_and_each_alert_a_runbook_section() -> Result<()> {
    let rules = read("deploy/monitoring/rules.yml")?;
    let runbook = read(RUNBOOK)?;
    let tests: String = unit_test_files()?.iter().map(fs::read_to_string).collect::<Result<_, _>>()?;
    let alerts = rules_of(&rules, "alert");
    for (name, rule) in &alerts {
        let severity = if rule.contains("{severity: critical}") { "Critical" } else { "Warning" };
        let link = format!("runbook_url: {RUNBOOK}#{}\n", name.to_lowercase());
        for part in [&format!("{{severity: {}}}", severity.to_lowercase()), "summary:", "description:", &link]
        {
            ensure!(rule.contains(part), "the rule {name} lacks `{part}`");
        }
        let section = format!("### {name}\n\n**{severity}.**");
        ensure!(runbook.contains(&section), "the runbook lacks {section:?}");
        // By convention, only the checks that expect no alert are written on one line.
        ensure!(tests.contains(&format!("- alertname: {name}\n")), "no unit test makes {name} fire");
        ensure!(tests.contains(&format!("- {{alertname: {name},")), "no unit test keeps {name} from firing");
    }
    assert_eq!(runbook.matches("\n### ").count(), alerts.len(), "a runbook section has no alert");
    for (name, _) in rules_of(&rules, "record") {
        ensure!(tests.contains(name), "no unit test covers {name}");
    }
    Ok(())
}

#[test]
fn rules_and_dashboard_use_only_documented_metrics() -> Result<()> {
    let reference = read("docs/reference/metrics.md")?;
    let is_documented = |name: &&str| {
        let histogram = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
        reference.contains(&format!("| `{name}` |"))
            || histogram.is_some_and(|name| reference.contains(&format!("| `{name}` | histogram |")))
    };
    for file in ["rules.yml", "grafana-dashboard.json"] {
        let text = read(&format!("deploy/monitoring/{file}"))?;
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let is_metric = |word: &&str| ["blockd_", "metad_", "process_"].iter().any(|p| word.starts_with(p));
        let metrics: BTreeSet<&str> = words.filter(is_metric).collect();
        ensure!(!metrics.is_empty(), "found no metric in {file}");
        let unknown: Vec<&str> = metrics.into_iter().filter(|name| !is_documented(name)).collect();
        ensure!(unknown.is_empty(), "{file} uses undocumented metrics: {unknown:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs promtool"]
fn rules_pass_their_unit_tests() -> Result<()> {
    prerequisites::require(&["promtool"])?;
    Command::new("promtool").words("test rules").args(unit_test_files()?).run().map(drop)
}
