//! `blockctl backup policy`: scheduled backups, their retention and their drills.

use super::access::{self, Choice};
use super::listing::describe_drill;
use super::repositories::when;
use super::{Keep, Limit};
use crate::commands::job::{self, Waiting};
use crate::commands::retention::describe_retention;
use crate::prelude::*;
use clap::builder::PossibleValuesParser;
use schema::backups::{PRESETS, Schedule};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Box<Create>),
    /// List the backup policies.
    #[command(visible_alias = "ls", after_help = examples!("backup policy list"))]
    List,
    /// Show a backup policy, with the latest backup and drill of each of its volumes.
    #[command(after_help = examples!("backup policy show vms"))]
    Show {
        /// Name of the policy.
        policy: String,
    },
    /// Confirm that a volume which no policy selects any more needs no backups. This ends the warning about it.
    #[command(after_help = examples!("backup policy release scratch"))]
    Release {
        /// Name of the volume.
        volume: String,
    },
    /// Delete a backup policy. Its backups and snapshots are kept, and no longer expire.
    #[command(visible_alias = "rm", after_help = examples!("backup policy delete vms"))]
    Delete {
        /// Name of the policy.
        policy: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => args.run(context).await,
            Command::List => list_policies(&context.control()?).await,
            Command::Show { policy } => Ok(show(fetch(&context.control()?, &policy).await?)),
            Command::Release { volume: name } => {
                let change = context.change(&format!("release volume {name} from the backup policies"))?;
                let request = v1::NameRequest { name, request_id: request_id() };
                job::run(&change, "backup.policy.release/1", request, Rpc::release_from_backups).await
            }
            Command::Delete { policy: name } => {
                fetch(&context.control()?, &name).await?;
                let change = context.destructive_change(&format!("delete backup policy {name}"), &name)?;
                let request = v1::NameRequest { name, request_id: request_id() };
                job::run(&change, "backup.policy.delete/1", request, Rpc::delete_backup_policy).await
            }
        }
    }
}

pub async fn run(context: &Context, name: String, waiting: Waiting) -> Result<Output> {
    let change = context.change(&format!("run backup policy {name}"))?;
    let request = v1::NameRequest { name, request_id: request_id() };
    waiting.run(&change, "backup.policy.run/1", request, Rpc::run_backup_policy).await
}

/// Create a backup policy.
///
/// The policy selects its volumes again at each run. It needs a preset, or a schedule and a `--keep-*` option, which
/// also replace those of a preset. It expires only the backups and snapshots that it has made.
///
/// The presets are vm-30d and app-60d (daily, for 30 and 60 days), db-90d (every 30 minutes for a day, then daily for
/// 90 days) and config-1y (weekly, for a year).
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "backup policy create vms --volumes 'vm-*' --preset vm-30d --drill-schedule weekly",
    "backup policy create db --selector app=db --group --preset db-90d --freeze fs --thaw fs",
    "backup policy create all --volumes '*' --schedule '30 2 * * *' --keep-daily 7",
))]
#[command(group(clap::ArgGroup::new("hooks").args(["freeze", "thaw"]).multiple(true)))]
pub struct Create {
    /// Name of the policy.
    #[arg(value_parser = access::name)]
    name: String,
    /// Select the volumes whose names match this pattern, with * and ?. Repeat to combine several patterns.
    #[arg(long, value_name = "PATTERN", required_unless_present = "selector")]
    volumes: Vec<String>,
    /// Select only the volumes with these labels, such as app=db,tier!=test.
    #[arg(short = 'l', long, value_name = "CONDITIONS", value_parser = admin::values::parse_selector)]
    selector: Option<String>,
    /// Snapshot all selected volumes at the same instant.
    #[arg(long)]
    group: bool,
    /// Ready-made schedule and retention.
    #[arg(long, value_parser = PossibleValuesParser::new(PRESETS.map(|preset| preset.name)))]
    preset: Option<String>,
    /// When to run: hourly, daily, weekly, monthly, yearly, or five cron fields. The times are UTC unless a time
    /// zone follows, as in "daily Europe/Berlin".
    #[arg(long, required_unless_present = "preset", value_parser = Schedule::parse)]
    schedule: Option<Schedule>,
    #[command(flatten)]
    keep: Keep,
    /// Keep the snapshots of the N most recent runs in the cluster. One is always kept for the next backup.
    #[arg(long, value_name = "N", default_value_t = 1)]
    keep_local: u32,
    /// Name of an executable in /etc/blockd/hooks that runs before the snapshot.
    #[arg(long, value_name = "NAME", value_parser = access::name)]
    freeze: Option<String>,
    /// Name of an executable in /etc/blockd/hooks that runs after the snapshot, whatever has happened.
    #[arg(long, value_name = "NAME", value_parser = access::name)]
    thaw: Option<String>,
    /// How long each of these hooks may run.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = values::duration)]
    #[arg(requires = "hooks")]
    hook_timeout: Duration,
    /// When to test the newest backup of each volume with a restore drill.
    #[arg(long, value_name = "SCHEDULE", value_parser = Schedule::parse)]
    drill_schedule: Option<Schedule>,
    /// Name of an executable in /etc/blockd/hooks that checks the restored volume in a drill.
    #[arg(long, value_name = "NAME", value_parser = access::name, requires = "drill_schedule")]
    drill_command: Option<String>,
    /// How long that command may run.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::duration)]
    #[arg(requires = "drill_command")]
    drill_timeout: Duration,
    /// Replace the policy with this name if there is one. The new retention then applies to its backups.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    limit: Limit,
}

impl Create {
    async fn run(self, context: &Context) -> Result<Output> {
        let preset = PRESETS.iter().find(|preset| Some(preset.name) == self.preset.as_deref());
        let schedule = self.schedule.clone().or_else(|| Schedule::parse(preset?.schedule).ok());
        let keep =
            Some(self.keep.retention()).filter(|keep| !keep.keeps_all()).or(preset.map(|preset| preset.keep));
        let Some((schedule, keep)) = schedule.zip(keep) else {
            return Err(Failure::usage("the policy has no retention", "add --preset, or a --keep-* option"));
        };
        let change = context.change(&format!("create backup policy {}", self.name))?;
        let spec = v1::BackupPolicySpec {
            name: self.name,
            volumes: self.volumes,
            selector: self.selector,
            group: self.group,
            keep_local: self.keep_local,
            freeze: self.freeze,
            thaw: self.thaw,
            drill_command: self.drill_command,
            repository: self.choice.repository,
            schedule: schedule.text().into(),
            keep: Some(keep.into()),
            hook_timeout_ms: Some(values::millis(self.hook_timeout)),
            drill_schedule: self.drill_schedule.map(|schedule| schedule.text().into()),
            drill_timeout_ms: Some(values::millis(self.drill_timeout)),
            bwlimit: self.limit.bwlimit,
        };
        let request =
            v1::SetBackupPolicyRequest { spec: Some(spec), replace: self.replace, request_id: request_id() };
        job::run(&change, "backup.policy.create/2", request, Rpc::set_backup_policy).await
    }
}

async fn fetch(control: &Control, name: &str) -> Result<v1::BackupPolicy> {
    let mut policies =
        control.call(v1::ListRequest {}, Rpc::list_backup_policies).await?.policies.into_iter();
    policies.find(|policy| policy.spec.as_ref().is_some_and(|spec| spec.name == name)).ok_or_else(|| {
        Failure::new(ErrorCode::UNKNOWN_BACKUP_POLICY, format!("backup policy {name} does not exist"))
            .fix("blockctl backup policy list")
    })
}

async fn list_policies(control: &Control) -> Result<Output> {
    let listed = control.call(v1::ListRequest {}, Rpc::list_backup_policies).await?;
    let rows = listed.policies.iter().map(|policy| {
        let failed = policy.selected.iter().filter(|volume| volume.failure.is_some()).count();
        let volumes = policy.selected.len().to_string() + &text_if(failed > 0, format!(" ({failed} failed)"));
        let spec = policy.spec.clone().unwrap_or_default();
        [
            spec.name,
            spec.repository.unwrap_or_default(),
            spec.schedule,
            describe_retention(spec.keep),
            volumes,
            when(policy.last_run_ms),
        ]
    });
    let text = table(&["NAME", "REPOSITORY", "SCHEDULE", "KEEP", "VOLUMES", "LAST RUN"], rows);
    Ok(Output::new("backup.policy.list/2", json::of(&listed), text))
}

fn show(policy: v1::BackupPolicy) -> Output {
    let json = json::of(&policy);
    let spec = policy.spec.unwrap_or_default();
    let head = details(&[
        ("Name", spec.name),
        ("Repository", spec.repository.unwrap_or_default()),
        ("Volumes", list(&spec.volumes)),
        ("Selector", spec.selector.unwrap_or_default()),
        ("Group", text_if(spec.group, "yes")),
        ("Schedule", spec.schedule),
        ("Keep", describe_retention(spec.keep)),
        ("Keep locally", count(spec.keep_local.max(1), "snapshot")),
        ("Freeze hook", spec.freeze.unwrap_or_default()),
        ("Thaw hook", spec.thaw.unwrap_or_default()),
        ("Drills", spec.drill_schedule.unwrap_or_default()),
        ("Drill command", spec.drill_command.unwrap_or_default()),
        ("Bandwidth limit", access::rate_text(spec.bwlimit)),
        ("Last run", when(policy.last_run_ms)),
        ("Next run", policy.next_run_ms.map(format_date).unwrap_or_default()),
    ]);
    let rows = policy.selected.into_iter().map(|v1::SelectedVolume { volume, backup, failure, drill }| {
        [Some(volume), backup.map(|backup| ago(backup.taken_ms)), drill.as_ref().map(describe_drill), failure]
            .map(Option::unwrap_or_default)
    });
    let text = format!("{head}\n\n{}", table(&["VOLUME", "LAST BACKUP", "LAST DRILL", "PROBLEM"], rows));
    Output::new("backup.policy.show/2", json, text)
}
