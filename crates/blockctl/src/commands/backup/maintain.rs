//! `backup verify`, `prune` and `delete`.

use super::access::{Choice, Source};
use super::tasks::{self, Waiting};
use super::{Keep, Limit, listing, with_progress};
use crate::context::Context;
use crate::error::{Failure, Result};
use crate::output::{Output, count, list, table, text_if};
use backup::{PruneWork, VerifyWork, Work};
use client::records::Commit;
use proto::text::format_size;
use repository::cluster::Verification;
use serde_json::json;

/// Check that backups are complete and undamaged.
///
/// Every chunk is downloaded once and authenticated. The command names the damaged backups, and then exits with 1.
/// The next backup of a volume uploads its damaged chunks again if the volume still has that data.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "backup verify",
    "backup verify web --quick",
    "backup verify --url /mnt/nas/blockd --key-file nas.key",
))]
pub struct Verify {
    /// ID of a backup, or VOLUME for all its backups [default: all backups]
    backup: Option<String>,
    /// Only check that the chunks exist, without downloading them.
    #[arg(long)]
    quick: bool,
    /// Return at once, and leave the work to a job.
    #[arg(long, conflicts_with = "url")]
    no_wait: bool,
    #[command(flatten)]
    limit: Limit,
    #[command(flatten)]
    source: Source,
}

impl Verify {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (Verify { backup, quick, .. }, bwlimit) = (&self, self.limit.bwlimit);
        let action = format!("verify {}", backup.as_deref().unwrap_or("all backups"));
        if self.source.url.is_some() {
            let (repository, control) = (self.source.open(context).await?, repository::Control::new(bwlimit));
            if let Some(output) = context.preview(&action) {
                return Ok(output);
            }
            let verify = repository::cluster::verify(&repository, backup.as_deref(), *quick, &control);
            return Ok(report(&with_progress(&control, verify).await?.0));
        }
        let change = context.change(&action)?;
        let repository = self.source.choice.resolve(change.control()).await?;
        let work = Work::Verify(VerifyWork { repository, backup: backup.clone(), quick: *quick, bwlimit });
        match tasks::submit(context, &change, Commit::new(), vec![work]).await? {
            None => Ok(change.preview()),
            Some(ids) if self.no_wait => Ok(tasks::started(&ids)),
            Some(ids) => {
                let result = tasks::succeed(change.control(), ids[0]).await?.result;
                let unreadable =
                    |_| Failure::usage("cannot read the result", "use blockctl of the cluster's release");
                Ok(report(&serde_json::from_value(result).map_err(unreadable)?))
            }
        }
    }
}

fn report(found: &Verification) -> Output {
    let rows = found
        .damaged
        .iter()
        .map(|damaged| [&damaged.backup, &damaged.volume, &damaged.problem].map(String::clone));
    let mut lines = found.problems.clone();
    lines.extend((!found.damaged.is_empty()).then(|| table(&["DAMAGED BACKUP", "VOLUME", "PROBLEM"], rows)));
    lines.push(format!(
        "Verified {} (read {}): {} damaged",
        count(found.intact + found.damaged_count, "backup"),
        format_size(found.read_bytes),
        if found.damaged_count == 0 { "none".into() } else { found.damaged_count.to_string() },
    ));
    Output::new("backup.verify/1", json!(found), lines.join("\n")).fail_unless(found.is_ok())
}

/// Free the space that no backup uses, and optionally expire a volume's backups first.
///
/// The space is also freed once a day. Pruning is safe while backups are running, on any cluster. The `--keep-*`
/// options apply to all backups of the volume, including those of policies. Pinned backups are kept.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("backup prune", "backup prune web --keep-last 3 --keep-monthly 6 --dry-run"))]
pub struct Prune {
    /// Volume whose backups are deleted unless a `--keep-*` option retains them.
    volume: Option<String>,
    #[command(flatten)]
    keep: Keep,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    waiting: Waiting,
}

impl Prune {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let keep = self.keep.retention();
        if self.volume.is_some() == keep.keeps_all() {
            let fix = "give both, or neither to only free space";
            return Err(Failure::usage("a volume and the --keep-* options belong together", fix));
        }
        let control = context.control()?;
        let repository = self.choice.resolve(&control).await?;
        let action = format!("free the unused space in {repository}");
        let change = match &self.volume {
            None => context.change(&action)?,
            Some(volume) => {
                let catalog =
                    listing::catalogs(&control, &repository).await?.into_iter().find(|c| c.volume == *volume);
                let catalog = catalog.unwrap_or_default();
                let retained =
                    keep.retained(&Vec::from_iter(catalog.backups.iter().map(|backup| backup.taken_ms)));
                let older = catalog.backups.iter().enumerate().take(catalog.backups.len().saturating_sub(1));
                let expired = older.filter(|(index, backup)| !retained.contains(index) && !backup.pinned);
                let ids = Vec::from_iter(expired.map(|(_, backup)| &backup.id));
                let which = text_if(!ids.is_empty(), format!(" ({})", list(&ids)))
                    + &text_if(catalog.omitted > 0, format!(" and up to {} older ones", catalog.omitted));
                let action =
                    format!("delete {} of {volume}{which}, and {action}", count(ids.len(), "backup"));
                context.destructive_change(&action, volume)?
            }
        };
        let work = Work::Prune(PruneWork { repository, volume: self.volume, keep });
        tasks::run(context, &change, "backup.prune/1", work, self.waiting).await
    }
}

/// Delete backups. The other backups of the same volume remain complete.
///
/// A backup that a standby, a cold volume or a running restore has pinned cannot be deleted.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("backup delete 3fa9c1-5d0e7b2a91c4f688", "backup delete --volume old-web"))]
pub struct Delete {
    /// IDs of the backups.
    #[arg(value_name = "BACKUP", required_unless_present = "volume", value_parser = parse_id)]
    backups: Vec<String>,
    /// Delete all backups of this volume that `backup list` shows.
    #[arg(long, conflicts_with = "backups")]
    volume: Option<String>,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    waiting: Waiting,
}

fn parse_id(text: &str) -> std::result::Result<String, &'static str> {
    repository::cluster::is_id(text)
        .then(|| text.to_owned())
        .ok_or("expected an ID from `blockctl backup list`")
}

impl Delete {
    pub async fn run(mut self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let repository = self.choice.resolve(&control).await?;
        let mut what = list(&self.backups);
        if let Some(volume) = &self.volume {
            let catalog =
                listing::catalogs(&control, &repository).await?.into_iter().find(|c| c.volume == *volume);
            let catalog =
                catalog.ok_or_else(|| repository::Error::NoSuchBackup { backup: volume.clone() })?;
            self.backups = catalog.backups.into_iter().map(|backup| backup.id).collect();
            what = format!("{} of {volume}", count(self.backups.len(), "backup"));
        }
        let action = format!("delete {what} from {repository}");
        let change = context.destructive_change(&action, self.volume.as_ref().unwrap_or(&repository))?;
        let work = Work::Delete { repository, backups: self.backups };
        tasks::run(context, &change, "backup.delete/1", work, self.waiting).await
    }
}
