//! `blockctl standby`. See `docs/guides/disaster-recovery.md`.

use crate::change::Change;
use crate::commands::backup::access::Choice;
use crate::commands::backup::listing::catalogs;
use crate::commands::backup::tasks::{self, Waiting};
use crate::commands::volume::select::describe;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result};
use crate::output::{Output, ago, approximate_duration, list, now_ms, table, text_if};
use crate::values;
use api::v1;
use backup::tiers::{Standby, StandbySource, TierWork, is_pattern};
use backup::{Records, Stored, Task, Work, matches_pattern};
use client::control::{Control, Rpc};
use client::records::{self, Commit};
use proto::text::format_date;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(clap::Subcommand, Debug)]
#[command(infer_subcommands = true)]
pub enum Command {
    Add(Add),
    /// List the standbys with their lag.
    ///
    /// The lag is the age of the newest backup that a standby holds, so it is what a failover would lose now.
    #[command(visible_alias = "ls", after_help = examples!("standby list"))]
    List,
    /// Update standbys now, together with the other members of their groups.
    #[command(after_help = examples!("standby sync", "standby sync db"))]
    Sync {
        /// Names or patterns of the standbys [default: all]
        #[arg(value_name = "VOLUME")]
        names: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
    },
    Promote(Promote),
    /// Stop updating standbys. Each volume remains, writable, with its latest complete update.
    ///
    /// The other cluster remains the owner of the backups. A pattern that `standby add` was given is removed too.
    #[command(visible_alias = "rm", after_help = examples!("standby remove db", "standby remove 'vm-*'"))]
    Remove {
        /// Names or patterns of the standbys.
        #[arg(value_name = "VOLUME", required = true)]
        names: Vec<String>,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Add(args) => args.run(context).await,
            Command::List => list_standbys(&context.control()?).await,
            Command::Sync { names, waiting } => sync(context, &names, waiting).await,
            Command::Promote(args) => args.run(context).await,
            Command::Remove { names } => remove(context, &names).await,
        }
    }
}

/// Keep volumes current from the backups that another cluster makes.
///
/// A standby has the name of the original volume, and cannot be attached until it is promoted. With a pattern, each
/// matching volume gets a standby as soon as it has a backup.
///
/// If this cluster has such a volume, as it does on the way back after a failover, that volume becomes the standby. It
/// must be detached. Data that the backups lack is first kept in a snapshot.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("standby add db db-wal", "standby add 'vm-*' --max-lag 26h --no-wait"))]
pub struct Add {
    /// Names of volumes, or patterns in which * stands for any text and ? for any character.
    #[arg(value_name = "VOLUME", required = true, value_parser = parse_name)]
    names: Vec<String>,
    /// Lag above which the cluster warns [default: 45m]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    max_lag: Option<Duration>,
    /// How often the repository is checked for new backups, for all its standbys [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    interval: Option<Duration>,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    waiting: Waiting,
}

fn parse_name(text: &str) -> std::result::Result<String, &'static str> {
    let is_valid = !text.is_empty()
        && !text.starts_with(['-', '.'])
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./*?".contains(&byte));
    is_valid.then(|| text.to_owned()).ok_or("expected the name of a volume, optionally with * and ?")
}

impl Add {
    /// Returns the named volumes, and those in the repository that match a pattern.
    async fn expand(&self, context: &Context, repository: &str) -> Result<BTreeSet<String>> {
        let (patterns, mut names): (BTreeSet<_>, BTreeSet<_>) =
            self.names.iter().cloned().partition(|name| is_pattern(name));
        if !patterns.is_empty() {
            let (change, scan) = (context.change("")?, Work::Scan { repository: repository.into() });
            tasks::run(context, &change, "", scan, Waiting::default()).await?;
            let source = StandbySource { patterns, ..StandbySource::default() };
            let found =
                catalogs(change.control(), repository).await?.into_iter().map(|catalog| catalog.volume);
            names.extend(found.filter(|name| source.selects(name)));
        }
        Ok(names)
    }

    fn source(&self, records: &Records, repository: &str) -> StandbySource {
        let mut source: StandbySource = records.value(repository).unwrap_or_default();
        let patterns = Vec::from_iter(self.names.iter().filter(|name| is_pattern(name)).cloned());
        source.excluded.retain(|name| !self.names.iter().any(|pattern| matches_pattern(pattern, name)));
        source.interval_ms = self.interval.map_or(source.interval_ms, values::millis);
        if !patterns.is_empty() {
            source.max_lag_ms = self.max_lag.map_or(source.max_lag_ms, values::millis);
        }
        source.patterns.extend(patterns);
        source
    }

    async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let repository = self.choice.resolve(&control).await?;
        let names = self.expand(context, &repository).await?;
        let records = records::read(&control, backup::WATCHED).await?;
        let volumes = control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        let source = self.source(&records, &repository);
        let mut commit = Commit::new()
            .expect::<StandbySource>(&repository, records.version::<StandbySource>(&repository))
            .put(&repository, &source);
        let mut existing = Vec::new();
        for name in &names {
            let refusal = |cause: String| {
                Failure::new(ErrorCode::CANNOT_BE_STANDBY, format!("volume {name} cannot be a standby"))
                    .cause(cause)
            };
            let volume = volumes.iter().find(|volume| volume.name == *name);
            let mut standby = match records.value::<Standby>(name) {
                Some(old) if old.repository != repository => {
                    return Err(refusal(format!("it follows {}", old.repository))
                        .fix(format!("blockctl standby remove {name}")));
                }
                Some(old) => old,
                None if volume.is_some_and(|volume| volume.attached_node != 0) => {
                    return Err(refusal("it is attached".into()).fix("stop its guest"));
                }
                None => {
                    existing.extend(volume.map(|_| name.clone()));
                    let (volume_id, max_lag_ms) = (volume.map_or(0, |volume| volume.id), source.max_lag_ms);
                    Standby {
                        repository: repository.clone(),
                        volume_id,
                        added_ms: now_ms(),
                        max_lag_ms,
                        ..Standby::default()
                    }
                }
            };
            standby.max_lag_ms = self.max_lag.map_or(standby.max_lag_ms, values::millis);
            commit = commit.expect::<Standby>(name, records.version::<Standby>(name)).put(name, &standby);
        }
        let action = format!("keep {} current from {repository}", list(&self.names));
        let change = if existing.is_empty() {
            context.change(&action)?
        } else {
            let (objects, word) = describe(&existing);
            let action =
                format!("{action}, and replace the contents of {objects} after keeping them in a snapshot");
            context.destructive_change(&action, &word)?
        };
        let commit =
            commit.event("StandbyAdded", &format!("Keeping {} current from {repository}", list(&self.names)));
        let works = Vec::from_iter(
            (!names.is_empty()).then(|| TierWork::Sync { repository, volumes: Vec::from_iter(names) }),
        );
        let mut output = run_tasks(context, &change, "standby.add/1", (commit, works), self.waiting).await?;
        if output.text.is_empty() {
            output.text = "No backup matches yet. The standbys will appear by themselves".into();
        }
        Ok(output)
    }
}

/// Runs tasks on standbys, and joins their results. Fails with the first error after all have ended.
async fn run_tasks(
    context: &Context,
    change: &Change,
    schema: &str,
    (commit, works): (Commit, Vec<TierWork>),
    waiting: Waiting,
) -> Result<Output> {
    let Some(ids) =
        tasks::submit(context, change, commit, works.into_iter().map(Work::Tier).collect()).await?
    else {
        return Ok(change.preview());
    };
    if waiting.no_wait && !ids.is_empty() {
        return Ok(tasks::started(&ids));
    }
    let mut results = Vec::new();
    for id in ids {
        results.push(tasks::succeed(change.control(), id).await);
    }
    let done: Vec<Task> = results.into_iter().collect::<Result<_>>()?;
    let all = |key: &str| {
        Value::from_iter(done.iter().filter_map(|task| task.result[key].as_array()).flatten().cloned())
    };
    let json = json!({"standbys": all("standbys"), "safety_snapshots": all("safety_snapshots")});
    Ok(Output::new(schema, json, Vec::from_iter(done.iter().map(|task| task.message.as_str())).join("\n")))
}

/// Returns the standbys that match `names`, or all if there are none. Each name must match one.
fn select(records: &Records, names: &[String]) -> Result<Vec<Stored<Standby>>> {
    let mut standbys = records.all::<Standby>();
    let unknown =
        names.iter().find(|name| !standbys.iter().any(|standby| matches_pattern(name, &standby.name)));
    if unknown.is_some() || standbys.is_empty() {
        let message =
            unknown.map_or("the cluster has no standbys".into(), |name| format!("no standby matches {name}"));
        return Err(Failure::new(ErrorCode::NOT_A_STANDBY, message).fix("blockctl standby list"));
    }
    standbys
        .retain(|standby| names.is_empty() || names.iter().any(|name| matches_pattern(name, &standby.name)));
    Ok(standbys)
}

fn by_repository(standbys: &[Stored<Standby>]) -> BTreeMap<String, Vec<String>> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for standby in standbys {
        names.entry(standby.value.repository.clone()).or_default().push(standby.name.clone());
    }
    names
}

async fn sync(context: &Context, names: &[String], waiting: Waiting) -> Result<Output> {
    let records = records::read(&context.control()?, backup::WATCHED).await?;
    let (selected, mut standbys) = (select(&records, names)?, records.all::<Standby>());
    let group =
        |standby: &Stored<Standby>| standby.value.point.as_ref().and_then(|point| point.group.clone());
    let is_related = |a: &Stored<Standby>, b: &Stored<Standby>| {
        a.name == b.name || (group(a).is_some() && group(a) == group(b))
    };
    standbys.retain(|standby| selected.iter().any(|other| is_related(standby, other)));
    let change = context
        .change(&format!("update {}", list(&Vec::from_iter(standbys.iter().map(|found| &found.name)))))?;
    let works = by_repository(&standbys)
        .into_iter()
        .map(|(repository, volumes)| TierWork::Sync { repository, volumes });
    run_tasks(context, &change, "standby.sync/1", (Commit::new(), works.collect()), waiting).await
}

/// Cancels the updates of these standbys, which may be waiting for a repository that is unreachable.
async fn cancel_updates(context: &Context, control: &Control, names: &[String]) -> Result<()> {
    for task in records::list::<Task>(control).await?.iter().filter(|_| !context.dry_run) {
        if let Work::Tier(work @ (TierWork::Sync { .. } | TierWork::Promote { offline: false, .. })) =
            &task.value.work
            && !task.value.state.has_ended()
            && work.volumes().iter().any(|name| names.contains(name))
        {
            records::cancel(control, task.value.id).await?;
        }
    }
    Ok(())
}

/// Fail over: take standbys over from the other cluster, and make them writable.
///
/// This records the cluster as the volumes' owner in the repository, which then refuses the other cluster's backups of
/// them. It applies the last backup, and releases the volumes. It does not stop guests in the other cluster.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("standby promote db db-wal", "standby promote --all --yes", "standby promote db --offline"))]
pub struct Promote {
    /// Names or patterns of the standbys.
    #[arg(value_name = "VOLUME", required_unless_present = "all")]
    names: Vec<String>,
    /// Promote all standbys.
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Do not use the repository. Each volume gets its latest complete update, and the other cluster remains the owner.
    #[arg(long)]
    offline: bool,
    /// Give each volume its newest backup, even if the other members of its group lack theirs.
    #[arg(long, conflicts_with = "offline")]
    latest: bool,
    #[command(flatten)]
    waiting: Waiting,
}

impl Promote {
    async fn run(self, context: &Context) -> Result<Output> {
        let Promote { offline, latest, .. } = self;
        let control = context.control()?;
        let standbys = select(&records::read(&control, backup::WATCHED).await?, &self.names)?;
        let names = Vec::from_iter(standbys.iter().map(|standby| standby.name.clone()));
        let (objects, word) = describe(&names);
        let consequence = match offline {
            true => "without any backup that has not been applied yet",
            false => "and refuse further backups from the other cluster",
        };
        let change = context.destructive_change(&format!("make {objects} writable, {consequence}"), &word)?;
        if offline {
            cancel_updates(context, &control, &names).await?;
        }
        let promote = |(repository, volumes)| TierWork::Promote { repository, volumes, offline, latest };
        let works = by_repository(&standbys).into_iter().map(promote).collect();
        run_tasks(context, &change, "standby.promote/1", (Commit::new(), works), self.waiting).await
    }
}

async fn remove(context: &Context, names: &[String]) -> Result<Output> {
    let change = context.change(&format!("stop updating {}", list(names)))?;
    let records = records::read(change.control(), backup::WATCHED).await?;
    let (mut commit, mut removed) = (Commit::new(), Vec::new());
    for Stored { name, value: mut source, version } in records.all::<StandbySource>() {
        removed.extend(source.patterns.extract_if(.., |pattern| names.contains(pattern)));
        let patterns = source.patterns.clone();
        source.excluded.retain(|name| patterns.iter().any(|pattern| matches_pattern(pattern, name)));
        commit = commit.expect::<StandbySource>(&name, version).put(&name, &source);
    }
    let mut volumes = BTreeSet::new();
    for name in names {
        match select(&records, std::slice::from_ref(name)) {
            Err(_) if removed.contains(name) => {}
            standbys => volumes.extend(standbys?.into_iter().map(|standby| standby.name)),
        }
    }
    let volumes = Vec::from_iter(volumes);
    cancel_updates(context, change.control(), &volumes).await?;
    let works = Vec::from_iter((!volumes.is_empty()).then_some(TierWork::RemoveStandbys { volumes }));
    let mut output =
        run_tasks(context, &change, "standby.remove/1", (commit, works), Waiting::default()).await?;
    if !context.dry_run {
        output.text = removed
            .iter()
            .map(|pattern| format!("Removed pattern {pattern}\n"))
            .chain([output.text])
            .collect();
    }
    Ok(output)
}

async fn list_standbys(control: &Control) -> Result<Output> {
    let (records, now) = (records::read(control, backup::WATCHED).await?, now_ms());
    let (standbys, sources) = (records.all::<Standby>(), records.all::<StandbySource>());
    let row = |Stored { name, value, .. }: &Stored<Standby>| {
        let point = value.point.as_ref();
        [
            name.clone(),
            value.repository.clone(),
            value.state(now).into(),
            point.map(|_| approximate_duration(value.lag_ms(now) / 1000)).unwrap_or_default(),
            point.map(|point| format_date(point.taken_ms)).unwrap_or_default(),
            point.map(|point| point.cluster.clone()).unwrap_or_default(),
            point.map(|point| ago(point.synced_ms)).unwrap_or_default(),
        ]
    };
    let mut text = table(
        &["VOLUME", "REPOSITORY", "STATE", "LAG", "DATA FROM", "CLUSTER", "UPDATED"],
        standbys.iter().map(row),
    );
    for Stored { name, value, .. } in &standbys {
        text.extend(value.failure.iter().map(|failure| format!("\n{name}: {}", failure.message)));
    }
    for Stored { name, value, .. } in sources.iter().filter(|source| !source.value.patterns.is_empty()) {
        let [patterns, excluded] =
            [&value.patterns, &value.excluded].map(|names| list(&Vec::from_iter(names)));
        let except = text_if(!excluded.is_empty(), format!(", except {excluded}"));
        text += &format!("\nNew volumes in {name} get a standby if they match {patterns}{except}");
    }
    let to_json = |Stored { name, value, .. }: &Stored<Standby>| {
        json!({
            "volume": name, "repository": value.repository, "state": value.state(now), "point": value.point,
            "lag_seconds": value.lag_ms(now) / 1000, "max_lag_seconds": value.max_lag_ms / 1000,
            "failure": value.failure.as_ref().map(|failure| &failure.message),
        })
    };
    let sources = Value::from_iter(sources.iter().map(|source| (&source.name, json!(source.value))));
    let json = json!({"standbys": Value::from_iter(standbys.iter().map(to_json)), "repositories": sources});
    Ok(Output::new("standby.list/1", json, text))
}
