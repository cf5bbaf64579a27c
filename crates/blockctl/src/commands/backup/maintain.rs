//! `backup verify`, `prune` and `delete`.

use super::access::{Choice, Source};
use super::{Keep, Limit, with_progress};
use crate::commands::job::{self, Waiting};
use crate::prelude::*;
use protection_rules::backups::Taken;
use protection_rules::backups::retention::{GroupBackup, pruned_backups};
use schema::rows::Verification;

/// Check that backups are complete and undamaged.
///
/// Every chunk is downloaded once and authenticated. The cluster repairs damaged chunks from the volume's snapshots or from
/// another repository. The command names the backups that remain damaged or have vanished, and exits with 1 if it has found
/// any damage. Each repository is also verified by itself, a part at a time.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "backup verify",
    "backup verify web --quick",
    "backup verify --kit blockd-kit.age",
))]
pub struct Verify {
    /// ID of a backup, or VOLUME for all its backups [default: all backups]
    backup: Option<String>,
    /// Only check that the chunks exist, without downloading them.
    #[arg(long)]
    quick: bool,
    /// Return at once, and leave the work to a job.
    #[arg(long, conflicts_with_all = ["url", "kit"])]
    no_wait: bool,
    #[command(flatten)]
    limit: Limit,
    #[command(flatten)]
    source: Source,
}

impl Verify {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Verify { backup, quick, .. } = &self;
        let bwlimit = self.limit.bwlimit;
        let action = format!("verify {}", backup.as_deref().unwrap_or("all backups"));
        if self.source.is_direct() {
            let (repository, _) = self.source.open(context).await?;
            let control = repository::Control::new(bwlimit);
            if let Some(output) = context.preview(&action) {
                return Ok(output);
            }
            let verify = repository::cluster::verify(&repository, backup.as_deref(), *quick, &control);
            return Ok(report(&repository::cluster::verification(&with_progress(&control, verify).await?)));
        }
        let change = context.change(&action)?;
        let request = v1::VerifyBackupsRequest {
            repository: self.source.choice.repository.clone(),
            backup: backup.clone(),
            quick: *quick,
            bwlimit,
            request_id: request_id(),
        };
        if self.no_wait {
            return Waiting { no_wait: true }.run(&change, "", request, Rpc::verify_backups).await;
        }
        let Some(accepted) = change.send(request, Rpc::verify_backups).await? else {
            return Ok(change.preview());
        };
        let unreadable =
            || Failure::usage("cannot read the result", "use the blockctl from the cluster's release");
        let [id] = accepted.jobs[..] else { return Err(unreadable()) };
        let ended = job::succeed(change.control(), id).await?;
        Ok(report(&ended.result::<Verification>().ok_or_else(unreadable)?))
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
        "Verified {} (read {}): {}{} damaged",
        count(found.intact + found.damaged_count, "backup"),
        format_size(found.read_bytes),
        text_if(found.repaired() > 0, format!("{} damaged and repaired, otherwise ", found.repaired())),
        if found.damaged_count == 0 { "none".into() } else { found.damaged_count.to_string() },
    ));
    Output::new("backup.verify/1", json::of(found), lines.join("\n"))
        .fail_unless(found.is_ok() && found.repaired() == 0)
}

/// Free the space that no backup uses, and optionally expire a volume's backups first.
///
/// The space is also freed once a day. Pruning is safe while backups are running, on any cluster. The `--keep-*`
/// options apply to all backups of the volume, including those of plans. Pinned backups are kept. No backup
/// is deleted unless the volume's newest one is complete.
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
                let mut catalog = self.choice.backups(&control, Some(volume)).await?;
                catalog.backups.retain(|backup| !backup.predecessor);
                catalog.backups.sort_by(|a, b| a.lineage.cmp(&b.lineage));
                let expired = catalog.backups.chunk_by(|a, b| a.lineage == b.lineage).flat_map(|backups| {
                    let dated = Vec::from_iter(backups.iter().map(|backup| GroupBackup {
                        taken_ms: backup.taken_ms,
                        due: Taken {
                            unix_ms: backup.slot_ms.unwrap_or(backup.taken_ms),
                            local_ms: backup.local_ms,
                        },
                        is_extra: backup.extra_run,
                        instant: &backup.id,
                    }));
                    pruned_backups(&dated, &keep).into_iter().map(|index| &backups[index])
                });
                let ids = Vec::from_iter(expired.filter(|backup| !backup.pinned).map(|backup| &backup.id));
                let which = text_if(!ids.is_empty(), format!(" ({})", list(&ids)))
                    + &text_if(catalog.omitted > 0, format!(" and up to {} older ones", catalog.omitted));
                // Only the job reads the repository, so this command cannot tell whether the condition holds.
                let condition = text_if(!ids.is_empty(), " if the newest is complete");
                let backups = count(ids.len(), "backup");
                let action = format!("delete {backups} of {volume}{which}{condition}, and {action}");
                context.destructive_change(&action, volume)?
            }
        };
        let request = v1::PruneBackupsRequest {
            repository: Some(repository),
            volume: self.volume,
            keep: Some(keep.into()),
            upgrade_format: false,
            request_id: request_id(),
        };
        self.waiting.run(&change, "backup.prune/2", request, Rpc::prune_backups).await
    }
}

/// Delete backups. The other backups of the same volume remain complete.
///
/// A backup that a standby, a cold volume or a running restore has pinned cannot be deleted.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("backup delete 3fa9c1-5d0e7b2a91c4f688", "backup delete --volume old-web"))]
pub struct Delete {
    /// IDs of the backups.
    #[arg(value_name = "BACKUP", required_unless_present_any = ["volume", "missing"], value_parser = parse_id)]
    backups: Vec<String>,
    /// Delete all backups of this volume that `backup list` shows.
    #[arg(long, conflicts_with = "backups")]
    volume: Option<String>,
    /// Give up the backups that have vanished from the repository, which ends the warning about them.
    #[arg(long, conflicts_with_all = ["backups", "volume"])]
    missing: bool,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    waiting: Waiting,
}

fn parse_id(text: &str) -> Result<String, &'static str> {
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
            let listed = self.choice.backups(&control, Some(volume)).await?.backups;
            if listed.iter().any(|backup| backup.predecessor)
                || listed.windows(2).any(|pair| pair[0].lineage != pair[1].lineage)
            {
                return Err(Failure::new(
                    ErrorCode::BACKUP_IN_USE,
                    format!("several volumes have had the name {volume}"),
                )
                .fix(format!("delete them by their IDs; see blockctl backup list {volume}")));
            }
            self.backups = listed.into_iter().map(|backup| backup.id).collect();
            if self.backups.is_empty() {
                return Err(repository::Error::NoSuchBackup { backup: volume.clone() }.into());
            }
            what = format!("{} of {volume}", count(self.backups.len(), "backup"));
        }
        if self.missing {
            // A backup that has returned since the last listing must not be deleted.
            self.choice.scan(context).await?;
            let listed = self.choice.backups(&control, None).await?.backups;
            self.backups =
                listed.into_iter().filter(|backup| backup.missing).map(|backup| backup.id).collect();
            if self.backups.is_empty() {
                let message = format!("no backup is missing from {repository}");
                return Err(Failure::new(ErrorCode::BACKUP_NOT_FOUND, message).fix("blockctl backup list"));
            }
            what = count(self.backups.len(), "missing backup");
        }
        let action = format!("delete {what} from {repository}");
        let change = context.destructive_change(&action, self.volume.as_ref().unwrap_or(&repository))?;
        let request = v1::DeleteBackupsRequest {
            repository: Some(repository),
            backups: self.backups,
            request_id: request_id(),
        };
        self.waiting.run(&change, "backup.delete/2", request, Rpc::delete_backups).await
    }
}
