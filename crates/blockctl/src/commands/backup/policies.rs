//! `blockctl backup policy`: scheduled backups, their retention and their drills.

use super::access::{self, Choice};
use super::listing::describe_drill;
use super::repositories::when;
use super::tasks::{self, Waiting};
use super::{Keep, Limit, collect_backups};
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::{Output, ago, count, details, list, now_ms, table, text_if};
use crate::values;
use api::v1;
use backup::{
    DrillResult, Drills, Hooks, PRESETS, Policy, PolicyStatus, Records, RepositoryConfig, Retention,
    Schedule, Stored, VolumeStatus, volume_record_name,
};
use clap::builder::PossibleValuesParser;
use client::control::{Control, Rpc};
use client::records::{self, Commit};
use client::selector::Selector;
use proto::text::{format_date, format_size};
use serde_json::{Value, json};
use std::time::Duration;

#[derive(clap::Subcommand, Debug)]
#[command(infer_subcommands = true)]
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
    /// Run a backup policy now, with its hooks and its retention.
    #[command(after_help = examples!("backup policy run vms"))]
    Run {
        /// Name of the policy.
        policy: String,
        #[command(flatten)]
        waiting: Waiting,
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
            Command::List => Ok(State::fetch(&context.control()?).await?.list()),
            Command::Show { policy } => State::fetch(&context.control()?).await?.show(&policy),
            Command::Run { policy, waiting } => run(context, &policy, waiting).await,
            Command::Delete { policy: name } => {
                let version = State::fetch(&context.control()?).await?.policy(&name)?.version;
                let change = context.destructive_change(&format!("delete backup policy {name}"), &name)?;
                let message = format!("Deleted backup policy {name}; its backups and snapshots were kept");
                let commit = Commit::new().expect::<Policy>(&name, version).delete::<Policy>(&name);
                let commit = commit.delete::<PolicyStatus>(&name).event("BackupPolicyDeleted", &message);
                tasks::commit(&change, &commit).await?;
                Ok(change.report(Output::message("backup.policy.delete/1", message)))
            }
        }
    }
}

async fn run(context: &Context, name: &str, waiting: Waiting) -> Result<Output> {
    loop {
        let state = State::fetch(&context.control()?).await?;
        let policy = state.policy(name)?;
        let volumes = records::selected_volumes(&policy.value, &state.volumes);
        let change =
            context.change(&format!("back up {} with policy {name}", count(volumes.len(), "volume")))?;
        // Without the records of tasks, every backup gets a task that this command can follow.
        let own = state.records.get::<PolicyStatus>(name).map(|status| {
            (<PolicyStatus as backup::Record>::key(name), json!(status.value).to_string(), status.version)
        });
        let (commit, works) =
            records::policy_run(&own.into_iter().collect(), &policy, &state.volumes, now_ms());
        return match tasks::submit(context, &change, commit, works).await {
            // A daemon has just started a run or a drill.
            Err(error) if error.code == ErrorCode::RECORD_CHANGED => continue,
            Err(error) => Err(error),
            Ok(None) => Ok(change.preview()),
            Ok(Some(ids)) if waiting.no_wait => Ok(tasks::started(&ids)),
            Ok(Some(ids)) => collect_backups(change.control(), "backup.policy.run/1", &ids).await,
        };
    }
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
pub struct Create {
    /// Name of the policy.
    #[arg(value_parser = access::name)]
    name: String,
    /// Select the volumes whose names match this pattern, with * and ?. Repeat to combine several patterns.
    #[arg(long, value_name = "PATTERN", required_unless_present = "selector")]
    volumes: Vec<String>,
    /// Select only the volumes with these labels, such as app=db,tier!=test.
    #[arg(long, value_parser = |text: &str| text.parse::<Selector>().map(|_| text.to_owned()))]
    selector: Option<String>,
    /// Snapshot all selected volumes at the same instant.
    #[arg(long)]
    group: bool,
    /// Ready-made schedule and retention.
    #[arg(long, value_parser = PossibleValuesParser::new(PRESETS.map(|preset| preset.name)))]
    preset: Option<String>,
    /// When to run, in UTC: hourly, daily, weekly, monthly, yearly, or five cron fields.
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
    hook_timeout: Duration,
    /// When to test the newest backup of each volume with a restore drill.
    #[arg(long, value_name = "SCHEDULE", value_parser = Schedule::parse)]
    drill_schedule: Option<Schedule>,
    /// Name of an executable in /etc/blockd/hooks that checks the restored volume in a drill.
    #[arg(long, value_name = "NAME", value_parser = access::name, requires = "drill_schedule")]
    drill_command: Option<String>,
    /// How long that command may run.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::duration)]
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
    fn policy(&self, repository: String, created_ms: u64) -> Result<Policy> {
        let preset = PRESETS.iter().find(|preset| Some(preset.name) == self.preset.as_deref());
        let schedule = self.schedule.clone().or_else(|| Schedule::parse(preset?.schedule).ok());
        let keep =
            Some(self.keep.retention()).filter(|keep| !keep.keeps_all()).or(preset.map(|preset| preset.keep));
        let Some((schedule, keep)) = schedule.zip(keep) else {
            return Err(Failure::usage("the policy has no retention", "add --preset, or a --keep-* option"));
        };
        let (freeze, thaw) = (self.freeze.clone(), self.thaw.clone());
        let has_hooks = freeze.is_some() || thaw.is_some();
        let (command, timeout_ms) = (self.drill_command.clone(), values::millis(self.drill_timeout));
        Ok(Policy {
            repository,
            volumes: self.volumes.clone(),
            selector: self.selector.clone(),
            group: self.group,
            schedule,
            keep,
            keep_local: self.keep_local,
            hooks: has_hooks.then(|| Hooks { freeze, thaw, timeout_ms: values::millis(self.hook_timeout) }),
            drills: self.drill_schedule.clone().map(|schedule| Drills { schedule, command, timeout_ms }),
            bwlimit: self.limit.bwlimit,
            created_ms,
        })
    }

    async fn run(&self, context: &Context) -> Result<Output> {
        let (name, control) = (&self.name, context.control()?);
        let (repository, state) = (self.choice.resolve(&control).await?, State::fetch(&control).await?);
        let version = state.records.version::<Policy>(name);
        if version != 0 && !self.replace {
            return Err(Failure::new(
                ErrorCode::UNKNOWN_BACKUP_POLICY,
                format!("backup policy {name} already exists"),
            )
            .with_exit(exit::CONFLICT)
            .fix("add --replace, or choose another name"));
        }
        let repository_version = state.records.version::<RepositoryConfig>(&repository);
        let policy = self.policy(repository, now_ms())?;
        let change = context.change(&format!("create backup policy {name}"))?;
        let verb = if version == 0 { "Created" } else { "Replaced" };
        let commit = Commit::new()
            .expect::<RepositoryConfig>(&policy.repository, repository_version)
            .expect::<Policy>(name, version)
            .put(name, &policy)
            .event("BackupPolicyCreated", &format!("{verb} backup policy {name}"));
        tasks::commit(&change, &commit).await?;
        let volumes = count(records::selected_volumes(&policy, &state.volumes).len(), "volume");
        let next = policy.next_run_ms(&PolicyStatus::default()).map(format_date).unwrap_or_default();
        let text =
            format!("{verb} backup policy {name}, which now selects {volumes}. It next runs at {next}.");
        Ok(change.report(Output::new("backup.policy.create/1", state.to_json(name, &policy), text)))
    }
}

fn describe_retention(keep: &Retention) -> String {
    let Retention { last, hourly, daily, weekly, monthly, yearly } = *keep;
    let rules = [
        ("last", last),
        ("hourly", hourly),
        ("daily", daily),
        ("weekly", weekly),
        ("monthly", monthly),
        ("yearly", yearly),
    ];
    list(&Vec::from_iter(
        rules.iter().filter(|(_, number)| *number > 0).map(|(rule, number)| format!("{rule} {number}")),
    ))
}

/// The records and the volumes, from which everything about policies follows.
struct State {
    records: Records,
    volumes: Vec<v1::VolumeSummary>,
}

impl State {
    async fn fetch(control: &Control) -> Result<State> {
        let volumes = control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        Ok(State { records: records::read(control, backup::WATCHED).await?, volumes })
    }

    fn policy(&self, name: &str) -> Result<Stored<Policy>> {
        self.records.get(name).ok_or_else(|| {
            Failure::new(ErrorCode::UNKNOWN_BACKUP_POLICY, format!("backup policy {name} does not exist"))
                .fix("blockctl backup policy list")
        })
    }

    /// Returns each selected volume with its latest backup and drill.
    fn results(&self, policy: &Policy) -> Vec<(String, VolumeStatus, Option<DrillResult>)> {
        let result = |volume: String| {
            let name = volume_record_name(&policy.repository, &volume);
            (volume, self.records.value(&name).unwrap_or_default(), self.records.value(&name))
        };
        records::selected_volumes(policy, &self.volumes).into_iter().map(result).collect()
    }

    fn to_json(&self, name: &str, policy: &Policy) -> Value {
        let status: PolicyStatus = self.records.value(name).unwrap_or_default();
        let selected = self.results(policy).into_iter().map(|(volume, status, drill)| {
            json!({"volume": volume, "backup": status.last, "failure": status.failure, "drill": drill})
        });
        let mut json = json!(policy);
        (json["name"], json["selected"]) = (name.into(), selected.collect());
        (json["last_run_ms"], json["next_run_ms"]) =
            (status.run_ms.into(), policy.next_run_ms(&status).into());
        json
    }

    fn list(&self) -> Output {
        let policies = self.records.all::<Policy>();
        let rows = policies.iter().map(|Stored { name, value: policy, .. }| {
            let (status, results) =
                (self.records.value::<PolicyStatus>(name).unwrap_or_default(), self.results(policy));
            let failed = results.iter().filter(|(_, status, _)| status.failure.is_some()).count();
            let volumes = results.len().to_string() + &text_if(failed > 0, format!(" ({failed} failed)"));
            let (schedule, keep) = (policy.schedule.text().into(), describe_retention(&policy.keep));
            [name.clone(), policy.repository.clone(), schedule, keep, volumes, when(status.run_ms)]
        });
        let text = table(&["NAME", "REPOSITORY", "SCHEDULE", "KEEP", "VOLUMES", "LAST RUN"], rows);
        let json = Value::from_iter(policies.iter().map(|policy| self.to_json(&policy.name, &policy.value)));
        Output::new("backup.policy.list/1", json!({"policies": json}), text)
    }

    fn show(&self, name: &str) -> Result<Output> {
        let (policy, status) =
            (self.policy(name)?.value, self.records.value::<PolicyStatus>(name).unwrap_or_default());
        let hook =
            |name: fn(&Hooks) -> &Option<String>| policy.hooks.as_ref().and_then(|hooks| name(hooks).clone());
        let head = details(&[
            ("Name", name.into()),
            ("Repository", policy.repository.clone()),
            ("Volumes", list(&policy.volumes)),
            ("Selector", policy.selector.clone().unwrap_or_default()),
            ("Group", text_if(policy.group, "yes")),
            ("Schedule", policy.schedule.text().into()),
            ("Keep", describe_retention(&policy.keep)),
            ("Keep locally", count(policy.keep_local.max(1), "snapshot")),
            ("Freeze hook", hook(|hooks| &hooks.freeze).unwrap_or_default()),
            ("Thaw hook", hook(|hooks| &hooks.thaw).unwrap_or_default()),
            (
                "Drills",
                policy.drills.as_ref().map(|drills| drills.schedule.text().into()).unwrap_or_default(),
            ),
            (
                "Drill command",
                policy.drills.as_ref().and_then(|drills| drills.command.clone()).unwrap_or_default(),
            ),
            (
                "Bandwidth limit",
                policy.bwlimit.map(|limit| format!("{}/s", format_size(limit))).unwrap_or_default(),
            ),
            ("Last run", when(status.run_ms)),
            ("Next run", policy.next_run_ms(&status).map(format_date).unwrap_or_default()),
        ]);
        let rows = self.results(&policy).into_iter().map(|(volume, status, drill)| {
            let backup = status.last.map(|last| ago(last.taken_ms)).unwrap_or_default();
            let problem = status.failure.map(|failure| failure.message).unwrap_or_default();
            [volume, backup, drill.as_ref().map(describe_drill).unwrap_or_default(), problem]
        });
        let text = format!("{head}\n\n{}", table(&["VOLUME", "LAST BACKUP", "LAST DRILL", "PROBLEM"], rows));
        Ok(Output::new("backup.policy.show/1", self.to_json(name, &policy), text))
    }
}
