//! `blockctl standby`. See `docs/guides/disaster-recovery.md`.

use crate::commands::backup::access::Choice;
use crate::commands::job::{self, Waiting};
use crate::commands::restore::{Decisions, run_until_decided};
use crate::commands::volume::select::describe;
use crate::prelude::*;
use protection_rules::backups::matches_pattern;
use schema::rows::{PromotedGuest, StandbysResult};
use std::collections::BTreeSet;
use std::io::IsTerminal;

const PROMOTE_SCHEMA: &str = "standby.promote/1";

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Add(Add),
    /// List the standbys with their lag.
    ///
    /// The lag is the age of the newest backup that a standby holds, so it is what a failover would lose now.
    #[command(visible_alias = "ls", after_help = examples!("standby list"))]
    List,
    /// Update standbys now, with all disks of their guests.
    #[command(after_help = examples!("standby sync", "standby sync db"))]
    Sync {
        /// Names or patterns of guests, or of their disks [default: all]
        #[arg(value_name = "GUEST")]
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
        /// Names or patterns of guests, or of their disks.
        #[arg(value_name = "GUEST", required = true)]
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

/// Keep guests current from the backups that another cluster makes.
///
/// A standby has all disks of its guest, under their original names, and follows the disks that are added or removed. It
/// cannot be attached until it is promoted. With a pattern, each matching guest gets a standby as soon as it has a backup.
///
/// If this cluster has such a volume, as it does on the way back after a failover, that volume becomes the standby. It
/// must be detached. Data that the backups lack is first kept in a snapshot.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("standby add db", "standby add 'vm-*' --max-lag 26h --no-wait"))]
pub struct Add {
    /// Names of guests, or patterns in which * stands for any text and ? for any character.
    #[arg(value_name = "GUEST", required = true)]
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
        self.choice.scan(context).await?;
        let control = context.control()?;
        let v1::Backups { repository, backups, .. } = self.choice.backups(&control, None).await?;
        let standbys = control.call(v1::ListRequest {}, Rpc::list_standbys).await?.standbys;
        let mut volumes = control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        volumes.retain(|volume| backups.iter().any(|backup| backup.volume == volume.name));
        let selected = volumes.iter().filter(|volume| matches(&self.names, &volume.name, &volume.guest));
        let guests = BTreeSet::from_iter(selected.map(|volume| volume.guest.clone()));
        volumes.retain(|volume| guests.contains(&volume.guest));
        let mut replace = Vec::from_iter(volumes.into_iter().map(|volume| volume.name));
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

/// Returns whether a pattern matches a volume or its guest, whose name may end with an owner.
fn matches(patterns: &[String], volume: &str, guest: &str) -> bool {
    let guest = guest.split(':').next().unwrap_or_default();
    patterns.iter().any(|pattern| matches_pattern(pattern, volume) || matches_pattern(pattern, guest))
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
/// them. It applies the last backup of all disks, releases them, and creates the VM or container in Proxmox VE. It starts
/// no guest here, and stops none in the other cluster.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("standby promote vm-100 --allow networks", "standby promote --all --yes", "standby promote db --offline"))]
pub struct Promote {
    /// Names or patterns of guests, or of their disks.
    #[arg(value_name = "GUEST", required_unless_present = "all")]
    names: Vec<String>,
    /// Promote all standbys.
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Do not use the repository. Each volume gets its latest complete update, and the other cluster remains the owner.
    #[arg(long)]
    offline: bool,
    /// Give each disk its newest backup, even if the other disks of its guest lack theirs.
    #[arg(long)]
    latest: bool,
    /// Do not create the guests in Proxmox VE.
    #[arg(long)]
    disks_only: bool,
    #[command(flatten)]
    decisions: Decisions,
    #[command(flatten)]
    waiting: Waiting,
}

impl Promote {
    async fn run(self, context: &Context) -> Result<Output> {
        let Promote { offline, latest, .. } = self;
        let control = context.control()?;
        let patterns = if self.all { vec!["*".into()] } else { self.names };
        let standbys = control.call(v1::ListRequest {}, Rpc::list_standbys).await?.standbys;
        let mut guests = BTreeSet::new();
        for pattern in &patterns {
            let is_match = |standby: &&v1::Standby| {
                matches(std::slice::from_ref(pattern), &standby.volume, &standby.guest)
            };
            if !standbys.iter().any(|standby| is_match(&standby)) {
                return Err(Failure::new(ErrorCode::NOT_A_STANDBY, format!("no standby matches {pattern}"))
                    .fix("blockctl standby list"));
            }
            guests.extend(standbys.iter().filter(is_match).map(|standby| &standby.guest));
        }
        // The request names the standbys that the user confirms, even if more appear meanwhile.
        let disks = standbys.iter().filter(|standby| guests.contains(&standby.guest));
        let names = Vec::from_iter(disks.map(|standby| standby.volume.clone()));
        let (objects, word) = describe(&names);
        let consequence = match offline {
            true => "without any backup that has not been applied yet",
            false => "and refuse further backups from the other cluster",
        };
        let risk =
            "guests that still run at the other site are not stopped, and their writes will be missing here";
        let change =
            context.destructive_change(&format!("make {objects} writable, {consequence} ({risk})"), &word)?;
        let v1::RestoreGuestRequest { allow, omit, .. } = self.decisions.request();
        crate::commands::restore::consent(&change, &allow)?;
        let request = v1::PromoteStandbysRequest {
            names,
            offline,
            latest,
            disks_only: self.disks_only,
            allow,
            omit,
            request_id: request_id(),
        };
        let Some(accepted) = change.send(request, Rpc::promote_standbys).await? else {
            return Ok(change.preview());
        };
        match self.waiting.finish(&change, PROMOTE_SCHEMA, &accepted).await {
            Err(failure) if is_undecided(&failure) && std::io::stdin().is_terminal() => {
                ask_and_create(&change, &accepted.jobs, &self.decisions).await
            }
            ended => ended,
        }
    }
}

fn is_undecided(failure: &Failure) -> bool {
    failure.code == ErrorCode::HOST_SETTINGS_UNCONFIRMED
}

/// Asks about the settings for which these promotions could not create their guests, and creates them.
async fn ask_and_create(change: &Change, promotions: &[u64], decisions: &Decisions) -> Result<Output> {
    let control = change.control();
    let mut lines = Vec::new();
    let mut other_failure = None;
    for &id in promotions {
        if let Err(failure) = job::succeed(control, id).await
            && !is_undecided(&failure)
        {
            other_failure.get_or_insert(failure);
        }

        let promotion = control.call(v1::ShowJobRequest { id }, Rpc::show_job).await?;
        let result: StandbysResult = promotion.result().unwrap_or_default();
        lines.extend(result.standbys.iter().map(|standby| format!("Promoted {}", standby.volume)));
        for PromotedGuest { guest, point, job } in result.guests {
            let restored = match job::succeed(control, job).await {
                Ok(restore) => restore.result(),
                Err(failure) if is_undecided(&failure) => {
                    let command = format!("blockctl restore {guest} {point} --configuration-only");
                    let request = v1::RestoreGuestRequest {
                        name: guest.clone(),
                        point,
                        configuration_only: true,
                        ..decisions.request()
                    };
                    eprintln!("The disks of {guest} are promoted");
                    run_until_decided(change, request).await.map_err(|failure| failure.fix(command))?
                }
                Err(_) => continue,
            };
            lines.push(format!("Created {guest} in Proxmox VE. It was not started"));
            let notes = restored.unwrap_or_default().notes;
            lines.extend(notes.iter().map(|note| note.replace(char::is_control, " ")));
        }
    }
    other_failure.map_or_else(|| Ok(Output::message(PROMOTE_SCHEMA, lines.join("\n"))), Err)
}

async fn remove(context: &Context, names: &[String]) -> Result<Output> {
    let change = context.change(&format!("stop updating {}", list(names)))?;
    let request = v1::StandbysRequest { names: names.to_vec(), request_id: request_id() };
    job::run(&change, "standby.remove/2", request, Rpc::remove_standbys).await
}

async fn list_standbys(control: &Control) -> Result<Output> {
    let listed = control.call(v1::ListRequest {}, Rpc::list_standbys).await?;
    let mut text = columns!(for standby in listed.standbys.iter() => {
        "GUEST" => standby.guest,
        "VOLUME" => standby.volume,
        "REPOSITORY" => standby.repository,
        "STATE" => if standby.detached { "detached".to_owned() } else { standby.state().to_string() },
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
            &format!("\nNew guests in {repository} get a standby if they match {}{except}", list(patterns));
    }
    Ok(Output::new("standby.list/2", json::of(&listed), text))
}
