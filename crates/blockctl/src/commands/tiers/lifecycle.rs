//! `blockctl lifecycle`. See `docs/guides/lifecycle.md`.

use crate::commands::backup::access;
use crate::commands::job::{self, Waiting};
use crate::prelude::*;
use declarative::values::{parse_age, parse_selector};
use protection_rules::tiers::{Action, RuleMeaning, Tier};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Set, list and delete the rules.
    #[command(subcommand, after_help = examples!("lifecycle rule list"))]
    Rule(RuleCommand),
    Run(Run),
}

#[derive(clap::Subcommand, Debug)]
pub enum RuleCommand {
    Set(Set),
    /// List the rules.
    #[command(visible_alias = "ls", after_help = examples!("lifecycle rule list"))]
    List,
    /// Apply a rule again.
    #[command(after_help = examples!("lifecycle rule enable archive"))]
    Enable {
        /// Name of the rule.
        name: String,
    },
    /// Stop applying a rule.
    #[command(after_help = examples!("lifecycle rule disable archive"))]
    Disable {
        /// Name of the rule.
        name: String,
    },
    /// Delete a rule. The volumes stay where they are.
    #[command(visible_alias = "rm", after_help = examples!("lifecycle rule delete archive"))]
    Delete {
        /// Name of the rule.
        name: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Rule(RuleCommand::Set(args)) => args.run(context).await,
            Command::Rule(RuleCommand::List) => list_rules(&context.control()?).await,
            Command::Rule(RuleCommand::Enable { name }) => enable(context, name, true).await,
            Command::Rule(RuleCommand::Disable { name }) => enable(context, name, false).await,
            Command::Rule(RuleCommand::Delete { name }) => {
                let change = context.change(&format!("delete rule {name}"))?;
                let request = v1::NameRequest { name, request_id: request_id() };
                job::run(&change, "lifecycle.rule.delete/1", request, Rpc::delete_lifecycle_rule).await
            }
            Command::Run(args) => args.run(context).await,
        }
    }
}

/// Create or replace a rule that moves or deletes the volumes or snapshots which meet all its conditions.
///
/// The rules are applied every hour, starting one hour after the latest change. Until then, try them with
/// `lifecycle run --dry-run`. If several rules select an object, the one that goes furthest wins.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "lifecycle rule set cool --from hot --age 30d --accesses-per-day 1 --to warm",
    "lifecycle rule set archive --pattern 'data/*' --age 90d --size 10GB --to cold",
    "lifecycle rule set tmp --pattern 'tmp/*' --age 7d --delete",
    "lifecycle rule set releases --snapshots --pattern '*@release-*' --age 365d --to cold",
))]
pub struct Set {
    /// Name of the rule.
    #[arg(value_parser = access::name)]
    name: String,
    /// Select snapshots instead of volumes. Safety snapshots and those of plans and backups are never selected.
    #[arg(long)]
    snapshots: bool,
    /// Pattern for the name of the volume, or for VOLUME@SNAPSHOT. * stands for any text and ? for any character.
    #[arg(long)]
    pattern: Option<String>,
    /// Conditions on the labels, of the form KEY=VALUE, KEY!=VALUE, KEY or !KEY, with commas between them.
    #[arg(short = 'l', long, value_name = "CONDITIONS", value_parser = parse_selector)]
    selector: Option<String>,
    /// Tier in which the volume is.
    #[arg(long, value_name = "TIER")]
    from: Option<Tier>,
    /// Least time since the volume was last attached, or since the snapshot was taken.
    #[arg(long, value_name = "DURATION", value_parser = parse_age)]
    age: Option<Duration>,
    /// Least space that one copy of the volume occupies, or least size of the snapshot.
    #[arg(long, value_parser = values::size)]
    size: Option<u64>,
    /// The volume was attached less often than this, on average over the last 30 days.
    #[arg(long, value_name = "N")]
    accesses_per_day: Option<f64>,
    /// Tier to move to.
    #[arg(long, value_name = "TIER", required_unless_present = "delete")]
    to: Option<Tier>,
    /// Move volumes to the trash, or delete snapshots. Snapshots have no trash.
    #[arg(long, conflicts_with = "to")]
    delete: bool,
    /// Do not apply the rule until `lifecycle rule enable`.
    #[arg(long)]
    disabled: bool,
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let effect = self.to.map_or(Action::Delete, Action::Move);
        let rule = v1::LifecycleRule {
            name: self.name.clone(),
            enabled: !self.disabled,
            snapshots: self.snapshots,
            pattern: self.pattern,
            selector: self.selector,
            from: self.from.map(Tier::to_api).unwrap_or_default().into(),
            min_age_ms: self.age.map(values::millis),
            min_bytes: self.size,
            max_accesses_per_day: self.accesses_per_day,
            action: effect.to_api().into(),
        };
        let name = &self.name;
        let description = rule.describe();
        let action = format!("set rule {name}: {description}");
        let change = context.risky_change(&action, name, rule.enabled && effect == Action::Delete)?;
        let request = v1::SetLifecycleRuleRequest { rule: Some(rule), request_id: request_id() };
        job::run(&change, "lifecycle.rule.set/1", request, Rpc::set_lifecycle_rule).await
    }
}

/// Enables or disables a rule.
async fn enable(context: &Context, name: String, enabled: bool) -> Result<Output> {
    let verb = if enabled { "enable" } else { "disable" };
    let change = context.change(&format!("{verb} rule {name}"))?;
    let request = v1::EnableLifecycleRuleRequest { name, enabled, request_id: request_id() };
    job::run(&change, &format!("lifecycle.rule.{verb}/1"), request, Rpc::enable_lifecycle_rule).await
}

async fn list_rules(control: &Control) -> Result<Output> {
    let listed = control.call(v1::ListRequest {}, Rpc::list_lifecycle_rules).await?;
    let row = |rule: &v1::LifecycleRule| {
        let enabled = if rule.enabled { "yes" } else { "no" };
        let objects = if rule.snapshots { "snapshots" } else { "volumes" };
        let (conditions, action) =
            rule.effect().map(|action| (list(&rule.conditions()), action.to_string())).unwrap_or_default();
        [rule.name.clone(), enabled.into(), objects.into(), conditions, action]
    };
    let text = table(&["RULE", "ENABLED", "SELECTS", "CONDITIONS", "ACTION"], listed.rules.iter().map(row));
    Ok(Output::new("lifecycle.rule.list/2", json::of(&listed), text))
}

/// Apply the rules now, or with `--dry-run`, list what they select.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("lifecycle run", "lifecycle run --dry-run", "lifecycle run --dry-run --rule tmp --in 30d"))]
pub struct Run {
    /// With `--dry-run`: evaluate only this rule, even if it is disabled.
    #[arg(long, value_name = "NAME")]
    rule: Option<String>,
    /// With `--dry-run`: evaluate the rules after this time has passed without any use.
    #[arg(long = "in", value_name = "DURATION", value_parser = parse_age)]
    later: Option<Duration>,
    #[command(flatten)]
    waiting: Waiting,
}

impl Run {
    async fn run(self, context: &Context) -> Result<Output> {
        let change = context.change("apply the rules")?;
        let control = change.control();
        if context.dry_run {
            let request =
                v1::PlanLifecycleRequest { rule: self.rule, later_ms: self.later.map_or(0, values::millis) };
            return Ok(preview(&control.call(request, Rpc::plan_lifecycle).await?.steps));
        } else if self.rule.is_some() || self.later.is_some() {
            return Err(Failure::usage("--rule and --in are only for a dry run", "add --dry-run"));
        }
        let request = v1::ActionRequest { request_id: request_id() };
        let run = self.waiting.run(&change, "lifecycle.run/1", request, Rpc::run_lifecycle).await?;
        if self.waiting.no_wait {
            return Ok(run);
        }
        let texts = |key: &str| -> Vec<String> {
            run.json.get(key).and_then(|all| serde_json::from_value(all.clone()).ok()).unwrap_or_default()
        };
        let mut lines = texts("steps");
        let mut failed = run.json.get("failed").and_then(Value::as_u64).unwrap_or(0);
        // The first job is the run itself, and the others are the moves that it has started.
        for id in texts("jobs").iter().skip(1) {
            let result = job::succeed(control, job::parse_id(id)?).await;
            failed += u64::from(result.is_err());
            lines.push(result.map_or_else(
                |error| format!("Job {id} failed: {}; {}", error.message, error.cause),
                |task| task.message,
            ));
        }
        let text = if lines.is_empty() { run.text } else { lines.join("\n") };
        Ok(Output::new("lifecycle.run/1", json!({"steps": lines, "failed": failed}), text)
            .fail_unless(failed == 0))
    }
}

fn preview(steps: &[v1::LifecycleStep]) -> Output {
    let taken = steps.iter().filter(|step| step.obstacle.is_none()).count();
    let mut output = Output::dry_run(&format!("take {}", count(taken, "step")));
    if !steps.is_empty() {
        output.text += "\n";
        output.text += &columns!(for step in steps => {
            "OBJECT" => step.object,
            "RULE" => step.rule,
            "ACTION" => step.action().to_string().replace('-', " "),
            "AGE" => approximate_duration(step.age_ms / 1000),
            "SIZE" => format_size(step.bytes),
            "SKIPPED BECAUSE" => step.obstacle(),
        });
    }
    output.json.insert("steps".into(), Value::from_iter(steps.iter().map(json::of)));
    output
}

pub async fn events(control: &Control, limit: usize) -> Result<Output> {
    let mut events =
        control.call(v1::ListEventsRequest { after: 0, limit: u32::MAX }, Rpc::list_events).await?.events;
    events.retain(|event| event.kind().is_lifecycle());
    let events = &events[events.len().saturating_sub(limit)..];
    let row = |event: &v1::Event| {
        [event.number.to_string(), ago(event.time_ms), event.severity().to_string(), event.text.clone()]
    };

    let text = table(&["NUMBER", "TIME", "SEVERITY", "EVENT"], events.iter().map(row));
    Ok(Output::new("lifecycle.events/1", json::of(&v1::Events { events: events.to_vec() }), text))
}
