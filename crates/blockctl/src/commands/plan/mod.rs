//! `blockctl plan`: how far guests can rewind, and which snapshots and backups they get.

mod set;

use super::backup::repositories::describe_verification;
use super::job;
use super::retention::format_rules;
use crate::prelude::*;
use proto::text::format_ms;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Set(Box<set::Set>),
    /// List the plans, or show one with its guests and problems.
    #[command(visible_alias = "ls", after_help = examples!("plan list", "plan list default"))]
    List {
        /// Plan to show in detail [default: list all]
        name: Option<String>,
    },
    /// Delete a plan. Its snapshots and backups are kept, and no longer expire.
    ///
    /// Its guests get the plan of their class, their project or the cluster, if there is one.
    #[command(visible_alias = "rm", after_help = examples!("plan delete databases"))]
    Delete {
        /// Name of the plan.
        name: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let mut listed = context.control()?.call(v1::ListRequest {}, Rpc::list_plans).await?;
        match self {
            Command::Set(args) => args.run(context, &listed).await,
            Command::List { name: None } => {
                Ok(Output::new("plan.list/1", json::of(&listed), format_list(&listed.plans)))
            }
            Command::List { name: Some(name) } => {
                let plan = find(&listed, &name)?.clone();
                // Only administrators of the cluster may list the repositories. Others see the plan without them.
                let repositories = context.control()?.call(v1::ListRequest {}, Rpc::list_repositories).await;
                let text = format_plan(&plan, &repositories.unwrap_or_default().repositories);
                listed.plans = vec![plan];
                Ok(Output::new("plan.list/1", json::of(&listed), text))
            }
            Command::Delete { name } => {
                let guests = count(find(&listed, &name)?.guests.len(), "guest");
                let action = format!("delete plan {name}, which applies to {guests}");
                let change = context.destructive_change(&action, &name)?;
                let request = v1::NameRequest { name, request_id: request_id() };
                job::run(&change, "plan.delete/1", request, Rpc::delete_plan).await
            }
        }
    }
}

fn find<'a>(listed: &'a v1::ProtectionPlans, name: &str) -> Result<&'a v1::ProtectionPlan> {
    let found = listed.plans.iter().find(|plan| plan.spec.as_ref().is_some_and(|spec| spec.name == name));
    found.ok_or_else(|| {
        Failure::new(ErrorCode::UNKNOWN_PLAN, format!("plan {name} does not exist")).fix("blockctl plan list")
    })
}

fn format_list(plans: &[v1::ProtectionPlan]) -> String {
    if plans.is_empty() {
        return "There are no plans. To protect all guests, run: blockctl plan set default --for cluster"
            .into();
    }
    let rows = plans.iter().map(|plan| {
        let spec = plan.spec.clone().unwrap_or_default();
        let backups = spec.backups.iter().map(|entry| format!("{} to {}", entry.schedule, entry.repository));
        [
            spec.name,
            list(&spec.applies_to),
            text_if(spec.rewind_ms > 0, format_ms(spec.rewind_ms)),
            spec.snapshots.map(|snapshots| snapshots.schedule).unwrap_or_default(),
            Vec::from_iter(backups).join("; "),
            plan.guests.len().to_string(),
            text_if(!plan.problems.is_empty(), plan.problems.len().to_string()),
        ]
    });
    table(&["PLAN", "FOR", "REWIND", "SNAPSHOTS", "BACKUPS", "GUESTS", "PROBLEMS"], rows)
}

fn format_plan(plan: &v1::ProtectionPlan, repositories: &[v1::Repository]) -> String {
    let spec = plan.spec.clone().unwrap_or_default();
    let mut lines = settings(&spec);
    for repository in repositories {
        let verification = describe_verification(repository);
        if !verification.is_empty() && spec.backups.iter().any(|entry| entry.repository == repository.name) {
            lines.push(("Verification", format!("of {}: {verification}", repository.name)));
        }
    }
    let guests = Vec::from_iter(plan.guests.chunks(8).map(|names| names.join(", ")));
    lines.extend([
        ("Next snapshot", plan.next_snapshot_ms.map(format_date).unwrap_or_default()),
        ("Next backup", plan.next_backup_ms.map(format_date).unwrap_or_default()),
        ("Guests", or_none(guests.join(",\n"))),
        ("Problems", plan.problems.join("\n")),
    ]);
    details(&lines)
}

fn or_none(text: String) -> String {
    if text.is_empty() { "none".into() } else { text }
}

fn with_zone(schedule: &str) -> String {
    let has_zone =
        protection_rules::backups::Schedule::parse(schedule).is_ok_and(|schedule| schedule.has_zone());
    if has_zone { schedule.into() } else { format!("{schedule} (UTC)") }
}

/// Returns the lines for [`details`]. A missing protection is shown as `none`, so that it is not overlooked.
fn settings(spec: &v1::PlanSpec) -> Vec<(&'static str, String)> {
    let timing = |schedule: &str, keep| format!("{}, keeping {}", with_zone(schedule), format_rules(keep));
    let snapshots = spec.snapshots.as_ref().map(|snapshots| timing(&snapshots.schedule, snapshots.keep));
    let mut lines = vec![
        ("Plan", spec.name.clone()),
        ("For", or_none(list(&spec.applies_to))),
        ("Rewind", or_none(text_if(spec.rewind_ms > 0, format_ms(spec.rewind_ms)))),
        ("Snapshots", or_none(snapshots.unwrap_or_default())),
        ("Backups", text_if(spec.backups.is_empty(), "none")),
    ];
    for entry in &spec.backups {
        lines.extend([
            ("Backups", format!("to {}, {}", entry.repository, timing(&entry.schedule, entry.keep))),
            ("Test restore", entry.test_schedule.as_deref().map(with_zone).unwrap_or_default()),
            ("Test hook", entry.test_hook.clone().unwrap_or_default()),
            ("Freeze hook", entry.freeze_hook.clone().unwrap_or_default()),
            ("Thaw hook", entry.thaw_hook.clone().unwrap_or_default()),
        ]);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_details_name_missing_protections_and_problems() {
        let keep = Some(v1::Retention { last: 2, daily: 7, ..Default::default() });
        let snapshots = Some(v1::PlanSnapshots { schedule: "daily".into(), keep });
        let text = format_plan(
            &v1::ProtectionPlan {
                spec: Some(v1::PlanSpec { name: "nightly".into(), snapshots, ..Default::default() }),
                problems: vec!["a drive is full".into()],
                ..Default::default()
            },
            &[],
        );
        for line in [
            "Rewind:     none\n",
            "Snapshots:  daily (UTC), keeping last=2,daily=7\n",
            "Backups:    none\n",
            "Problems:   a drive is full",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
