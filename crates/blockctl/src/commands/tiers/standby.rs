//! `blockctl standby`. See `docs/guides/disaster-recovery.md`.

use crate::commands::backup::access::Choice;
use crate::commands::job::{self, Waiting};
use crate::commands::volume::select::describe;
use crate::prelude::*;
use protection_rules::backups::matches_pattern;
use protection_rules::tiers::is_pattern;

#[derive(clap::Subcommand, Debug)]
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
    #[arg(value_name = "VOLUME", required = true)]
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

impl Add {
    async fn run(self, context: &Context) -> Result<Output> {
        if self.names.iter().any(|name| is_pattern(name)) {
            self.choice.scan(context).await?;
        }
        let control = context.control()?;
        let v1::Backups { repository, backups, .. } = self.choice.backups(&control, None).await?;
        let standbys = control.call(v1::ListRequest {}, Rpc::list_standbys).await?.standbys;
        let is_selected = |name: &String| {
            self.names.contains(name)
                || (matches(&self.names, name) && backups.iter().any(|backup| backup.volume == *name))
        };
        let volumes = control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        let mut replace = Vec::from_iter(volumes.into_iter().map(|volume| volume.name).filter(is_selected));
        replace.retain(|name| standbys.iter().all(|standby| standby.volume != *name));
        let action = format!("keep {} current from {repository}", list(&self.names));
        let change = if replace.is_empty() {
            context.change(&action)?
        } else {
            let (objects, word) = describe(&replace);
            let action =
                format!("{action}, and replace the contents of {objects} after keeping them in a snapshot");
            context.destructive_change(&action, &word)?
        };
        let request = v1::AddStandbysRequest {
            repository: Some(repository),
            names: self.names,
            replace,
            max_lag_ms: self.max_lag.map(values::millis),
            interval_ms: self.interval.map(values::millis),
            request_id: request_id(),
        };
        self.waiting.run(&change, "standby.add/2", request, Rpc::add_standbys).await
    }
}

fn matches(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| matches_pattern(pattern, name))
}

async fn sync(context: &Context, names: &[String], waiting: Waiting) -> Result<Output> {
    let names = if names.is_empty() { &["*".into()] } else { names };
    let change = context.change(&format!("update the standbys {}", list(names)))?;
    let request = v1::StandbysRequest { names: names.to_vec(), request_id: request_id() };
    waiting.run(&change, "standby.sync/1", request, Rpc::sync_standbys).await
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
        let patterns = if self.all { vec!["*".into()] } else { self.names };
        let standbys = control.call(v1::ListRequest {}, Rpc::list_standbys).await?.standbys.into_iter();
        // The request names the standbys that the user confirms, even if more appear meanwhile.
        let names =
            Vec::from_iter(standbys.map(|standby| standby.volume).filter(|name| matches(&patterns, name)));
        if let Some(pattern) =
            patterns.iter().find(|pattern| !names.iter().any(|name| matches_pattern(pattern, name)))
        {
            return Err(Failure::new(ErrorCode::NOT_A_STANDBY, format!("no standby matches {pattern}"))
                .fix("blockctl standby list"));
        }
        let (objects, word) = describe(&names);
        let consequence = match offline {
            true => "without any backup that has not been applied yet",
            false => "and refuse further backups from the other cluster",
        };
        let risk =
            "guests that still run at the other site are not stopped, and their writes will be missing here";
        let change =
            context.destructive_change(&format!("make {objects} writable, {consequence} ({risk})"), &word)?;
        let request = v1::PromoteStandbysRequest { names, offline, latest, request_id: request_id() };
        self.waiting.run(&change, "standby.promote/1", request, Rpc::promote_standbys).await
    }
}

async fn remove(context: &Context, names: &[String]) -> Result<Output> {
    let change = context.change(&format!("stop updating {}", list(names)))?;
    let request = v1::StandbysRequest { names: names.to_vec(), request_id: request_id() };
    job::run(&change, "standby.remove/2", request, Rpc::remove_standbys).await
}

async fn list_standbys(control: &Control) -> Result<Output> {
    let listed = control.call(v1::ListRequest {}, Rpc::list_standbys).await?;
    let mut text = columns!(for standby in listed.standbys.iter() => {
        "VOLUME" => standby.volume,
        "REPOSITORY" => standby.repository,
        "STATE" => standby.state(),
        "LAG" => text_if(standby.backup.is_some(), approximate_duration(standby.lag_ms / 1000)),
        "DATA FROM" => standby.taken_ms.map(format_date).unwrap_or_default(),
        "CLUSTER" => standby.cluster(),
        "UPDATED" => standby.synced_ms.map(ago).unwrap_or_default(),
    });
    for v1::Standby { volume, failure, .. } in &listed.standbys {
        text.extend(failure.iter().map(|failure| format!("\n{volume}: {failure}")));
    }
    for v1::StandbySource { repository, patterns, excluded, .. } in
        listed.sources.iter().filter(|source| !source.patterns.is_empty())
    {
        let except = text_if(!excluded.is_empty(), format!(", except {}", list(excluded)));
        text +=
            &format!("\nNew volumes in {repository} get a standby if they match {}{except}", list(patterns));
    }
    Ok(Output::new("standby.list/2", json::of(&listed), text))
}
