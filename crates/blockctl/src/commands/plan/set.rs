//! `blockctl plan set`. It applies its options to the stored plan, and the leader says what the result would delete.

use super::{find, or_none, settings};
use crate::commands::backup::access::{self, Choice};
use crate::commands::job;
use crate::commands::retention::parse_rules;
use crate::prelude::*;
use proto::text::abbreviate;

/// The value that switches a part of a plan off.
const NONE: &str = "none";
/// The value of `--backups` that also marks the plan's guests as needing none.
const NOT_NEEDED: &str = "not-needed";

/// Create or change a plan.
///
/// A plan protects all disks of its guests, including future ones. A guest gets the plan that names it, or else that
/// of its class, its project or the cluster.
///
/// With only `--for`, a new plan gets the suggested settings. With any other option it has only what you name, so
/// `--rewind none` alone exempts guests from protection. In an existing plan, only the named settings change.
///
/// The command shows the likely cost. If the plan would delete existing points, it lists them and asks first.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "plan set default --for cluster",
    "plan set db --for guest:vm-100 --backups '*/30 * * * *' --keep-backups last=48,daily=90",
    "plan set default --rewind 24h --dry-run",
    "plan set scratch --for project:ci --rewind none",
))]
pub struct Set {
    /// Name of the plan.
    name: String,
    /// The targets of the plan: `cluster`, `project:NAME`, `class:NAME` or `guest:NAME`. A guest of Proxmox VE can be
    /// given by its number or its name, as in `guest:100`. Repeat for each one. The list replaces the previous one.
    #[arg(long = "for", value_name = "TARGET")]
    targets: Vec<String>,
    /// For how long to keep the state of every minute: at most 48h, or none.
    #[arg(long, value_name = "DURATION", value_parser = parse_rewind)]
    rewind: Option<u64>,
    /// When to take snapshots: hourly, daily, weekly, monthly, yearly, five cron fields, or none. The times are UTC
    /// unless a time zone follows, as in "daily Europe/Berlin".
    #[arg(long, value_name = "SCHEDULE")]
    snapshots: Option<String>,
    /// Which snapshots to keep, such as hourly=24,daily=7. The rules are last, hourly, daily, weekly, monthly and
    /// yearly. Each skips the periods that the earlier ones cover, so it reaches further back.
    #[arg(long, value_name = "RULES", value_parser = parse_rules)]
    keep_snapshots: Option<v1::Retention>,
    /// When to make backups, as for `--snapshots`. With not-needed, there are none, and `status` does not ask for any.
    #[arg(long, value_name = "SCHEDULE")]
    backups: Option<String>,
    /// Which backups to keep, as for `--keep-snapshots`.
    #[arg(long, value_name = "RULES", value_parser = parse_rules)]
    keep_backups: Option<v1::Retention>,
    /// Repository whose backups to set. A plan can back up to several [default: the plan's only one, or else the
    /// cluster's]
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
    /// When to restore the newest backups as a test, as for `--snapshots`.
    #[arg(long, value_name = "SCHEDULE")]
    test_restore: Option<String>,
    /// Executable in /etc/blockd/hooks. freeze=NAME runs before a backup's snapshot, thaw=NAME after it, and test=NAME
    /// checks each volume of a test restore. The name none removes a hook. Repeat for each one.
    #[arg(long = "hook", value_name = "KIND=NAME", value_parser = parse_hook)]
    hooks: Vec<(Hook, String)>,
}

#[derive(Clone, Copy, Debug)]
enum Hook {
    Freeze,
    Thaw,
    Test,
}

fn parse_hook(text: &str) -> Result<(Hook, String), &'static str> {
    let (hook, name) = match text.split_once('=') {
        Some(("freeze", name)) => (Hook::Freeze, name),
        Some(("thaw", name)) => (Hook::Thaw, name),
        Some(("test", name)) => (Hook::Test, name),
        _ => return Err("expected freeze=NAME, thaw=NAME or test=NAME"),
    };
    Ok((hook, access::name(name)?))
}

fn parse_rewind(text: &str) -> Result<u64, String> {
    if text == NONE { Ok(0) } else { values::duration(text).map(values::millis) }
}

fn unless_none(text: &str) -> Option<String> {
    (text != NONE).then(|| text.to_owned())
}

impl Set {
    pub async fn run(mut self, context: &Context, listed: &v1::ProtectionPlans) -> Result<Output> {
        let control = context.control()?;
        for target in &mut self.targets {
            if target == "cluster" {
                continue;
            }
            let guest = target.strip_prefix("guest:");
            let name = crate::guests::resolve(&control, guest.unwrap_or(target)).await?;
            // A word without a prefix that finds no guest is left for the leader to refuse.
            if guest.is_some() || (name != *target && !target.contains(':')) {
                *target = format!("guest:{name}");
            }
        }

        let mut spec = self.starting_point(listed)?;
        self.edit(&mut spec)?;
        if let Some(choice) = self.choose_repository(&spec)? {
            self.edit_backups(&mut spec, choice.resolve(&control).await?)?;
        }
        let request = v1::PreviewPlanRequest { spec: Some(spec.clone()) };
        let preview = control.call(request, Rpc::preview_plan).await?;
        let summary = format_preview(&spec, &preview);

        let deletes = !preview.losses.is_empty();
        let shows_first = deletes && !context.dry_run && (context.asks() || context.format == Format::Table);
        if shows_first {
            eprintln!("{summary}\n");
        }
        let loss = text_if(deletes, format!(" and delete {}", total_loss(&preview.losses)));
        let change = context.risky_change(&format!("set plan {}{loss}", self.name), &self.name, deletes)?;
        let confirmation = preview.confirmation.clone();
        let request = v1::SetPlanRequest { spec: Some(spec), confirmation, request_id: request_id() };
        let mut output = job::run(&change, "plan.set/1", request, Rpc::set_plan).await?;
        output.json.insert("preview".into(), json::of(&preview));
        if !shows_first {
            output.text = format!("{summary}\n\n{}", output.text);
        }
        Ok(output)
    }

    fn has_snapshot_options(&self) -> bool {
        self.snapshots.is_some() || self.keep_snapshots.is_some()
    }

    /// Returns whether an option is given that has no meaning without backups.
    fn needs_backups(&self) -> bool {
        self.keep_backups.is_some()
            || self.test_restore.as_ref().is_some_and(|schedule| schedule != NONE)
            || self.hooks.iter().any(|(_, name)| name != NONE)
    }

    fn has_backup_options(&self) -> bool {
        self.backups.is_some()
            || self.keep_backups.is_some()
            || self.repository.is_some()
            || self.test_restore.is_some()
            || !self.hooks.is_empty()
    }

    fn stops_backups(&self) -> bool {
        matches!(self.backups.as_deref(), Some(NONE | NOT_NEEDED)) && !self.needs_backups()
    }

    /// Returns the settings to which the options apply.
    fn starting_point(&self, listed: &v1::ProtectionPlans) -> Result<v1::PlanSpec> {
        let spec = match find(listed, &self.name) {
            Ok(plan) => plan.spec.clone(),
            Err(error) if self.targets.is_empty() => {
                return Err(error.fix("to create it, say what it applies to, for example with --for cluster"));
            }
            Err(_) if self.rewind.is_some() || self.has_snapshot_options() || self.has_backup_options() => {
                None
            }
            Err(_) => listed.suggested.clone(),
        };
        Ok(v1::PlanSpec { name: self.name.clone(), ..spec.unwrap_or_default() })
    }

    /// Applies all options except those for backups.
    fn edit(&self, spec: &mut v1::PlanSpec) -> Result<()> {
        if !self.targets.is_empty() {
            spec.applies_to.clone_from(&self.targets);
        }
        spec.rewind_ms = self.rewind.unwrap_or(spec.rewind_ms);
        if let Some(schedule) = &self.backups {
            spec.needs_no_backups = schedule == NOT_NEEDED;
        }
        if self.snapshots.as_deref() == Some(NONE) && self.keep_snapshots.is_none() {
            spec.snapshots = None;
        } else if self.has_snapshot_options() {
            let snapshots = spec.snapshots.get_or_insert_default();
            if let Some(schedule) = &self.snapshots {
                snapshots.schedule.clone_from(schedule);
            }
            snapshots.keep = self.keep_snapshots.or(snapshots.keep);
            self.check_complete("snapshots", &snapshots.schedule, snapshots.keep)?;
        }
        Ok(())
    }

    /// Returns the repository whose backups the options change, if they change any.
    fn choose_repository(&self, spec: &v1::PlanSpec) -> Result<Option<Choice>> {
        if !self.has_backup_options() {
            return Ok(None);
        }
        let repository = match (&self.repository, &spec.backups[..]) {
            (Some(name), _) => Some(name.clone()),
            // The cluster need not have a repository for this.
            (None, []) if self.stops_backups() => return Ok(None),
            (None, []) => None,
            (None, [only]) => Some(only.repository.clone()),
            (None, several) => {
                let names = list(&Vec::from_iter(several.iter().map(|entry| &entry.repository)));
                let message = format!("plan {} backs up to several repositories: {names}", self.name);
                return Err(Failure::usage(message, "choose one with --repository"));
            }
        };
        Ok(Some(Choice { repository }))
    }

    fn edit_backups(&self, spec: &mut v1::PlanSpec, repository: String) -> Result<()> {
        if self.stops_backups() {
            spec.backups.retain(|entry| entry.repository != repository);
            return Ok(());
        }
        let found = spec.backups.iter().position(|entry| entry.repository == repository);
        let index = found.unwrap_or(spec.backups.len());
        if found.is_none() {
            spec.backups.push(v1::PlanBackups { repository, ..Default::default() });
        }
        let entry = &mut spec.backups[index];
        if let Some(schedule) = &self.backups {
            entry.schedule.clone_from(schedule);
        }
        entry.keep = self.keep_backups.or(entry.keep);
        if let Some(schedule) = &self.test_restore {
            entry.test_schedule = unless_none(schedule);
            if entry.test_schedule.is_none() {
                entry.test_hook = None;
            }
        }
        for (hook, name) in &self.hooks {
            match hook {
                Hook::Freeze => entry.freeze_hook = unless_none(name),
                Hook::Thaw => entry.thaw_hook = unless_none(name),
                Hook::Test => entry.test_hook = unless_none(name),
            }
        }
        self.check_complete("backups", &entry.schedule, entry.keep)
    }

    /// The leader checks this too, but cannot name the option. `part` is `snapshots` or `backups`.
    fn check_complete(&self, part: &str, schedule: &str, keep: Option<v1::Retention>) -> Result<()> {
        let (missing, example) = if ["", NONE, NOT_NEEDED].contains(&schedule) {
            ("schedule", format!("--{part} daily"))
        } else if keep.is_none() {
            ("retention", format!("--keep-{part} daily=14"))
        } else {
            return Ok(());
        };
        let message = format!("plan {} has no {missing} for these {part}", self.name);
        Err(Failure::new(ErrorCode::INVALID_PLAN, message).fix(format!("give one, such as {example}")))
    }
}

/// Returns a text such as `60 minutes, 1 backup of 2 guests`.
fn total_loss(losses: &[v1::PlanLoss]) -> String {
    let totals: [(u64, &str); 3] = [
        (losses.iter().map(|loss| loss.minutes).sum(), "minute"),
        (losses.iter().map(|loss| loss.snapshots).sum(), "snapshot"),
        (losses.iter().map(|loss| loss.backups).sum(), "backup"),
    ];
    let parts = totals.into_iter().filter(|(total, _)| *total > 0).map(|(total, noun)| count(total, noun));
    format!("{} of {}", list(&Vec::from_iter(parts)), count(losses.len(), "guest"))
}

fn format_preview(spec: &v1::PlanSpec, preview: &v1::PlanPreview) -> String {
    let mut lines = settings(spec);
    lines.push(("Guests", or_none(abbreviate(&preview.guests))));
    if let Some(cost) = &preview.cost {
        let text = format!(
            "{} in the cluster and {} in repositories, for {} of data\n{}",
            format_size(cost.cluster_bytes),
            format_size(cost.repository_bytes),
            format_size(cost.data_bytes),
            cost.assumption
        );
        lines.push(("Likely cost", text));
    }
    if spec.backups.is_empty() && (spec.rewind_ms > 0 || spec.snapshots.is_some()) {
        let note = "Only backups survive the loss of the cluster. Add them with --backups and --keep-backups";
        lines.push(("Note", note.into()));
    }
    lines.extend(preview.notes.iter().map(|note| ("Note", note.clone())));
    let losses = columns!(for loss in &preview.losses => {
        "GUEST" => loss.guest,
        "MINUTES" => loss.minutes,
        "SNAPSHOTS" => loss.snapshots,
        "BACKUPS" => loss.backups,
        "OLDEST" => format_date(loss.oldest_ms),
        "NEWEST" => format_date(loss.newest_ms),
    });
    details(&lines) + &text_if(!preview.losses.is_empty(), format!("\n\nThis plan deletes:\n{losses}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Cli, Command, plan};
    use clap::Parser;

    const FULL: &str = "--for cluster --rewind 1h --snapshots hourly --keep-snapshots last=3 --backups daily \
                        --keep-backups daily=7 --test-restore weekly --hook test=fsck --hook freeze=db";

    /// Returns the plan that these commands leave behind in a cluster whose default repository is `nas`.
    fn after(commands: &[&str]) -> Result<v1::PlanSpec> {
        let suggested = v1::PlanSpec { name: "default".into(), rewind_ms: 60_000, ..Default::default() };
        let mut listed = v1::ProtectionPlans { suggested: Some(suggested), plans: Vec::new() };
        for options in commands {
            let cli = Cli::try_parse_from(format!("blockctl plan set p {options}").split(' ')).unwrap();
            let Command::Plan(plan::Command::Set(set)) = cli.command else { panic!("{options}") };
            let mut spec = set.starting_point(&listed)?;
            set.edit(&mut spec)?;
            if let Some(choice) = set.choose_repository(&spec)? {
                set.edit_backups(&mut spec, choice.repository.unwrap_or_else(|| "nas".into()))?;
            }
            listed.plans = vec![v1::ProtectionPlan { spec: Some(spec), ..Default::default() }];
        }
        Ok(listed.plans.remove(0).spec.unwrap())
    }

    #[test]
    fn a_new_plan_is_the_suggested_one_only_without_settings() {
        let empty =
            v1::PlanSpec { name: "p".into(), applies_to: vec!["guest:db".into()], ..Default::default() };
        assert_eq!(after(&["--for guest:db --backups none"]).unwrap(), empty);
        assert_eq!(after(&["--for guest:db --rewind none"]).unwrap(), empty);
        assert_eq!(after(&["--for guest:db"]).unwrap(), v1::PlanSpec { rewind_ms: 60_000, ..empty });
        assert_eq!(after(&["--rewind 1h"]).unwrap_err().code, ErrorCode::UNKNOWN_PLAN);
    }

    #[test]
    fn only_the_named_settings_change() {
        let mut expected = after(&[FULL]).unwrap();
        assert_eq!(expected.backups[0].test_hook.as_deref(), Some("fsck"));
        expected.applies_to = vec!["class:fast".into()];
        expected.snapshots = None;
        expected.backups[0].schedule = "weekly".into();
        expected.backups[0].test_schedule = None;
        expected.backups[0].test_hook = None;
        let commands =
            [FULL, "--for class:fast", "--snapshots none", "--backups weekly", "--test-restore none"];
        assert_eq!(after(&commands).unwrap(), expected);
    }

    #[test]
    fn a_second_repository_is_added_and_must_then_be_named() {
        let add = "--repository offsite --backups weekly --keep-backups weekly=52";
        assert_eq!(after(&[FULL, add]).unwrap().backups.len(), 2);
        assert_eq!(after(&[FULL, add, "--backups none"]).unwrap_err().code, ErrorCode::USAGE);
        assert_eq!(
            after(&[FULL, add, "--repository offsite --backups none"]).unwrap(),
            after(&[FULL]).unwrap()
        );
    }

    #[test]
    fn an_option_without_its_schedule_or_retention_is_refused() {
        for options in [
            "--snapshots daily",
            "--keep-snapshots last=1",
            "--snapshots none --keep-snapshots last=1",
            "--backups daily",
            "--backups none --hook thaw=db",
            "--repository nas",
        ] {
            let error = after(&["--for cluster", options]).unwrap_err();
            assert_eq!(error.code, ErrorCode::INVALID_PLAN, "{options}");
        }
    }

    #[test]
    fn the_preview_lists_each_guest_that_loses_points() {
        let losses = vec![
            v1::PlanLoss { guest: "vm-100".into(), minutes: 30, backups: 1, ..Default::default() },
            v1::PlanLoss { guest: "vm-101".into(), minutes: 30, ..Default::default() },
        ];
        assert_eq!(total_loss(&losses), "60 minutes, 1 backup of 2 guests");
        let text =
            format_preview(&v1::PlanSpec::default(), &v1::PlanPreview { losses, ..Default::default() });
        assert!(text.contains("\nvm-100  30") && text.contains("\nvm-101  30"), "{text}");
    }
}
