//! `blockctl snapshot policy`: scheduled snapshots and their retention.

use super::retention::{Keep, describe_retention};
use crate::prelude::*;
use admin::values::parse_jitter;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Create),
    /// List the policies.
    #[command(visible_alias = "ls", after_help = examples!("snapshot policy list"))]
    List,
    /// Show a policy, with the last and next run for each of its volumes.
    #[command(after_help = examples!("snapshot policy show nightly"))]
    Show {
        /// Name of the policy.
        policy: String,
    },
    /// Delete a policy that is not attached to any volume. Its snapshots are kept.
    #[command(visible_alias = "rm", after_help = examples!("snapshot policy delete nightly"))]
    Delete {
        /// Name of the policy.
        policy: String,
    },
    /// Start taking snapshots of volumes according to a policy.
    #[command(after_help = examples!("snapshot policy attach nightly web db"))]
    Attach(Attachment),
    /// Stop applying a policy to volumes.
    ///
    /// The snapshots that the policy created are kept, and count as manual snapshots from then on.
    #[command(after_help = examples!("snapshot policy detach nightly web"))]
    Detach(Attachment),
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => args.run(context).await,
            Command::List => Ok(format_list(&fetch(context, String::new()).await?)),
            Command::Show { policy } => {
                Ok(fetch(context, policy).await?.first().map_or_else(|| format_list(&[]), format_policy))
            }
            Command::Delete { policy } => {
                let change = context.destructive_change(&format!("delete policy {policy}"), &policy)?;
                let request = v1::DeletePolicyRequest { name: policy.clone(), request_id: request_id() };
                change.send(request, Rpc::delete_policy).await?;
                Ok(change
                    .done("policy.delete/1", format!("Deleted policy {policy}; its snapshots were kept")))
            }
            Command::Attach(args) => args.run(context, false).await,
            Command::Detach(args) => args.run(context, true).await,
        }
    }
}

/// Create a snapshot policy.
///
/// The policy has no effect until you attach it to volumes. At least one `--keep-*` option is required. Each
/// of these options skips the periods that the options above it already cover, so it reaches further back.
/// The policy deletes only snapshots that it created, and never one that is protected or has clones.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "snapshot policy create frequent --schedule hourly --jitter 10m --keep-last 24",
    "snapshot policy create nightly --schedule '30 2 * * *' --keep-daily 7 --keep-weekly 4",
))]
#[command(group = clap::ArgGroup::new("retention").required(true).multiple(true)
    .args(["keep_last", "keep_hourly", "keep_daily", "keep_weekly", "keep_monthly", "keep_yearly"]))]
pub struct Create {
    /// Name of the new policy. It is also the prefix of its snapshots' names.
    name: String,
    /// When to take snapshots: hourly, daily, weekly, monthly, yearly, or five cron fields. The times are UTC
    /// unless a time zone follows, as in "daily Europe/Berlin". Repeat to
    /// combine several schedules.
    #[arg(long, required = true)]
    schedule: Vec<String>,
    /// Spread the volumes' snapshots over this period after each scheduled time. At most 24h.
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = parse_jitter)]
    jitter: Duration,
    #[command(flatten)]
    keep: Keep,
}

impl Create {
    async fn run(self, context: &Context) -> Result<Output> {
        let Create { name, schedule, jitter, keep } = self;
        let change = context.change(&format!("create policy {name}"))?;
        let request = v1::CreatePolicyRequest {
            name: name.clone(),
            schedules: schedule,
            jitter_ms: values::millis(jitter),
            retention: Some(keep.retention().into()),
            request_id: request_id(),
        };
        change.send(request, Rpc::create_policy).await?;
        let message =
            format!("Created policy {name}. To use it, run: blockctl snapshot policy attach {name} VOLUME");
        Ok(change.done("policy.create/1", message))
    }
}

#[derive(clap::Args, Debug)]
pub struct Attachment {
    /// Name of the policy.
    policy: String,
    /// Names of the volumes.
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

impl Attachment {
    async fn run(self, context: &Context, detach: bool) -> Result<Output> {
        let Attachment { policy, volumes } = self;
        let (verb, past_tense, preposition) =
            if detach { ("detach", "Detached", "from") } else { ("attach", "Attached", "to") };
        let object = format!("policy {policy} {preposition} {}", list(&volumes));
        let change = context.change(&format!("{verb} {object}"))?;

        for (index, volume) in volumes.iter().cloned().enumerate() {
            let request = v1::AttachPolicyRequest {
                name: policy.clone(),
                volume,
                detach,
                replaces: Vec::new(),
                request_id: request_id(),
            };
            let result = change.send(request, Rpc::attach_policy).await;
            result.map_err(|error| change.failed_after(&volumes[..index], error))?;
        }
        Ok(change.done(&format!("policy.{verb}/1"), format!("{past_tense} {object}")))
    }
}

/// Fetches the policy called `name`, or all policies if `name` is empty.
async fn fetch(context: &Context, name: String) -> Result<Vec<v1::Policy>> {
    Ok(context.control()?.call(v1::ListPoliciesRequest { name }, Rpc::list_policies).await?.policies)
}

fn format_list(policies: &[v1::Policy]) -> Output {
    let text = columns!(for policy in policies.iter() => {
        "POLICY" => policy.name,
        "SCHEDULE" => policy.schedules.join("; "),
        "RETENTION" => describe_retention(policy.retention),
        "VOLUMES" => policy.volumes.len(),
    });
    Output::new("policy.list/1", json::of(&v1::Policies { policies: policies.to_vec() }), text)
}

fn format_policy(policy: &v1::Policy) -> Output {
    let jitter = format_duration(Duration::from_millis(policy.jitter_ms));
    let mut text = details(&[
        ("Policy", policy.name.clone()),
        ("Schedule", Vec::from_iter(policy.schedules.iter().map(|text| with_zone(text))).join("; ")),
        ("Jitter", text_if(policy.jitter_ms > 0, format!("up to {jitter}, fixed for each volume"))),
        (
            "Retention",
            format!(
                "{} (up to {} per volume)",
                describe_retention(policy.retention),
                count(policy.max_snapshots, "snapshot")
            ),
        ),
    ]);
    if !policy.volumes.is_empty() {
        let volumes = columns!(for volume in &policy.volumes => {
            "VOLUME" => volume.name,
            "LAST RUN" => volume.last_run_ms.map_or_else(|| "never".into(), ago),
            "NEXT RUN" => format_date(volume.next_run_ms) + &text_if(volume.late, " (overdue)"),
            "BLOCKED BY" => volume.late_reason,
        });
        text += &format!("\n\n{volumes}");
    }
    Output::new("policy.show/1", json::of(policy), text)
}

fn with_zone(schedule: &str) -> String {
    let has_zone = schema::backups::Schedule::parse(schedule).is_ok_and(|schedule| schedule.has_zone());
    if has_zone { schedule.into() } else { format!("{schedule} (UTC)") }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn show_includes_the_schedule_retention_and_overdue_runs() {
        let volume = v1::PolicyVolume {
            name: "v".into(),
            next_run_ms: 1_795_316_645_000,
            late: true,
            late_reason: "a drive is full".into(),
            ..Default::default()
        };
        let policy = v1::Policy {
            name: "nightly".into(),
            schedules: vec!["daily".into(), "0 12 * * mon-fri".into()],
            jitter_ms: 600_000,
            retention: Some(v1::Retention { last: 2, daily: 7, ..Default::default() }),
            max_snapshots: 8,
            created_ms: 1,
            volumes: vec![volume],
        };
        let text = format_policy(&policy).text;
        for line in [
            "Schedule:   daily (UTC); 0 12 * * mon-fri (UTC)\n",
            "Jitter:     up to 10m",
            "Retention:  last 2, daily 7 (up to 8 snapshots per volume)\n",
            "v       never     2026-11-22T03:04:05Z (overdue)  a drive is full",
        ] {
            assert!(text.contains(line), "{text}");
        }
        assert_eq!(format_list(&[policy]).json["policies"][0]["keep"]["daily"], 7);
    }
}
