//! The plans, and the comparison of each guest's protection with that under the previous release.

use super::ctl;
use anyhow::{Result, ensure};
use e2e::{Json, eventually};
use hosts::Host;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const EVERY_MINUTE: &str = "'* * * * *'";

/// Sets a plan for each kind of target, and backs up the guests whose schedule is too slow for this test.
pub fn set_plans(host: &Host) -> Result<()> {
    let snapshots = format!("--snapshots {EVERY_MINUTE} --keep-snapshots");
    let yearly = "--backups yearly --keep-backups last=100";
    for command in [
        "class create unimportant iops=1000".into(),
        "volume create scratch --size 4MiB --class unimportant".into(),
        "volume create vm-100-cloudinit --size 4MiB --label pve.owner=office --label pve.guest=100".into(),
        format!("plan set default --for cluster {yearly}"),
        format!("plan set team --for project:lab --snapshots yearly --keep-snapshots last=100 {yearly}"),
        "plan set exempt --for class:unimportant --rewind none".into(),
        format!(
            "plan set often --for guest:shop --rewind 6h {snapshots} last=100 --backups {EVERY_MINUTE} \
             --keep-backups last=100"
        ),
        format!("plan set live --for guest:guest-node01 --for guest:guest-node02 {snapshots} last=1"),
        "backup create --plan default".into(),
        "backup create --plan team".into(),
    ] {
        ctl(host, &command)?;
    }
    Ok(())
}

/// Returns the disks and the plan of each guest, and the settings of each plan.
pub fn describe(host: &Host) -> Result<BTreeMap<String, Value>> {
    let mut description = BTreeMap::new();
    for guest in present_guests(host)? {
        let protection = json!([guest.strings("disks", "volume")?, guest["plan"], guest["plan_source"]]);
        description.insert(format!("guest {}", guest.string("name")?), protection);
    }
    for plan in ctl(host, "plan list")?.list("plans")? {
        description.insert(format!("plan {}", plan.string("spec/name")?), plan["spec"].clone());
    }
    Ok(description)
}

pub fn check_unchanged(host: &Host, before: &BTreeMap<String, Value>) -> Result<()> {
    let after = describe(host)?;
    for name in before.keys().chain(after.keys()) {
        let (old, new) = (before.get(name), after.get(name));
        let is_same = old.zip(new).is_some_and(|(old, new)| super::has_all_fields(new, old));
        ensure!(is_same, "the protection of {name} was {}, and is {}", json!(old), json!(new));
    }
    Ok(())
}

/// Checks that each plan has captured all its guests since `since_ms`, and that no guest has a problem.
pub fn check_plans_run(host: &Host, since_ms: u64) -> Result<()> {
    for plan in ["default", "team"] {
        let made = ctl(host, &format!("backup create --plan {plan}"))?;
        // This disk has not changed since the previous release backed it up.
        for backup in made.list("backups")?.iter().filter(|backup| backup["volume"] == "vault") {
            ensure!(backup.uint("read_bytes")? == 0, "the backup is not incremental: {backup}");
        }
    }

    for guest in present_guests(host)? {
        let kinds: &[&str] = match guest.string("plan")? {
            "often" => &["minute", "snapshot", "backup"],
            "live" => &["snapshot"],
            "exempt" => &[],
            _ => &["backup"],
        };
        eventually(180, || {
            let timeline = ctl(host, &format!("timeline {}", guest.string("name")?))?;
            let disks = timeline.strings("guest/disks", "volume")?;
            let is_new_and_complete = |point: &&Value| {
                point["taken_ms"].as_u64() > Some(since_ms)
                    && point.strings("disks", "volume").is_ok_and(|captured| captured == disks)
            };
            let new = Vec::from_iter(timeline.list("points")?.iter().filter(is_new_and_complete));
            for kind in kinds {
                ensure!(new.iter().any(|point| point["kind"] == *kind), "there is no new {kind}: {timeline}");
            }
            ensure!(timeline.list("guest/problems")?.is_empty(), "{timeline}");
            Ok(())
        })?;
    }
    Ok(())
}

fn present_guests(host: &Host) -> Result<Vec<Value>> {
    let listed = ctl(host, "timeline")?;
    Ok(listed.list("guests")?.iter().filter(|guest| guest["state"] != "absent").cloned().collect())
}
