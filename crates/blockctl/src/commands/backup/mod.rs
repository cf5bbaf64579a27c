//! `blockctl backup` and `blockctl repository`.
//!
//! The backup daemons do the work, so most commands start a job and follow it. Only listing, verifying and restoring
//! to a file can also read a repository from this process, which needs no cluster.

pub mod access;
pub mod listing;
mod maintain;
pub mod repositories;
mod restore;

use super::retention::Keep;
use super::volume::select::{Selection, volume_or_disks};
use crate::commands::job::Waiting;
use crate::prelude::*;
use crate::progress::Progress;
use access::Choice;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Create),
    #[command(visible_alias = "ls")]
    List(listing::List),
    Show(listing::Show),
    Restore(Box<restore::Restore>),
    Test(restore::Drill),
    Verify(maintain::Verify),
    Prune(maintain::Prune),
    #[command(visible_alias = "rm")]
    Delete(maintain::Delete),
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => args.run(context).await,
            Command::List(args) => args.run(context).await,
            Command::Show(args) => args.run(context).await,
            Command::Restore(args) => args.run(context).await,
            Command::Test(args) => args.run(context).await,
            Command::Verify(args) => args.run(context).await,
            Command::Prune(args) => args.run(context).await,
            Command::Delete(args) => args.run(context).await,
        }
    }
}

#[derive(clap::Args, Clone, Copy, Debug)]
struct Limit {
    /// Limit on the transfer rate to or from the repository, such as 20MB/s. A job also keeps to its share of the
    /// repository's limit.
    #[arg(long, value_name = "RATE", value_parser = access::rate)]
    bwlimit: Option<u64>,
}

/// Back up guests, volumes or snapshots now.
///
/// The first backup of a volume reads all its data. Later ones read only what has changed, for which the volume keeps
/// one snapshot. Each backup can be restored without the others. Without `--plan`, the backups never
/// expire by themselves.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "backup create web",
    "backup create vm-100",
    "backup create db-data db-wal --group --bwlimit 20MB/s",
    "backup create web@before-upgrade --repository offsite",
    "backup create --metadata",
    "backup create --plan default",
))]
pub struct Create {
    /// Volumes to back up, or existing snapshots as VOLUME@SNAPSHOT. The name of a guest, unless a volume has it too,
    /// stands for all its disks.
    #[arg(value_name = "VOLUME", required_unless_present_any = ["metadata", "selection", "plan"])]
    #[arg(conflicts_with = "selection")]
    volumes: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Also back up the cluster's metadata, as happens once a day.
    #[arg(long)]
    metadata: bool,
    /// Snapshot all volumes at the same instant.
    #[arg(long)]
    group: bool,
    /// Read all data, and not only the changes. Data that the repository has is still not uploaded.
    #[arg(long)]
    full: bool,
    /// Continue the backups that another cluster has made under the same names. That cluster can then add no more.
    #[arg(long)]
    take_over: bool,
    /// Make the backups of this plan now instead, with its hooks. They displace no scheduled backup, and stay for as
    /// long as the plan's first rule reaches, such as 14 days for `daily=14,weekly=8`.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["volumes", "selection", "metadata", "group"])]
    #[arg(conflicts_with_all = ["full", "take_over", "repository", "bwlimit"])]
    plan: Option<String>,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    limit: Limit,
    #[command(flatten)]
    waiting: Waiting,
}

impl Create {
    async fn run(mut self, context: &Context) -> Result<Output> {
        if let Some(name) = self.plan {
            let change = context.change(&format!("start the backups of plan {name}"))?;
            let request = v1::NameRequest { name, request_id: request_id() };
            return self.waiting.run(&change, "backup.create/1", request, Rpc::run_plan).await;
        }
        let control = context.control()?;
        if self.selection.is_given() {
            self.volumes = self.selection.names(context).await?;
        } else {
            for word in std::mem::take(&mut self.volumes) {
                let (name, suffix) = word.split_at(word.find('@').unwrap_or(word.len()));
                let volumes = volume_or_disks(&control, name).await?;
                self.volumes.extend(volumes.into_iter().map(|volume| volume + suffix));
            }
        }
        let repository = self.choice.resolve(&control).await?;
        let objects = Vec::from_iter(
            self.volumes.iter().map(String::as_str).chain(self.metadata.then_some("the metadata")),
        );
        let taking = text_if(self.take_over, ", and refuse further backups of them from any other cluster");
        let action = format!("back up {} to {repository}{taking}", list(&objects));
        let change = context.risky_change(&action, &repository, self.take_over)?;
        let Create { volumes, metadata, group, full, take_over, limit: Limit { bwlimit }, .. } = self;
        let request = v1::StartBackupRequest {
            repository: Some(repository),
            volumes,
            group,
            full,
            metadata,
            take_over,
            bwlimit,
            request_id: request_id(),
        };
        self.waiting.run(&change, "backup.create/1", request, Rpc::start_backup).await
    }
}

/// Runs an operation on a repository in this process, and reports the progress of its `control`.
async fn with_progress<T>(control: &repository::Control, operation: impl Future<Output = T>) -> T {
    let mut operation = std::pin::pin!(operation);
    let mut progress = Progress::new();
    loop {
        if let Ok(result) = tokio::time::timeout(Duration::from_millis(250), &mut operation).await {
            return result;
        }
        let state = control.progress();
        progress.report_transfer(state.done, state.total, state.transferred);
    }
}
