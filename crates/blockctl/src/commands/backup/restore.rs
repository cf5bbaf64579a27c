//! `backup restore` and `backup test`.

use super::access::{self, Choice, Source};
use super::{Limit, with_progress};
use crate::claim::ForKubernetes;
use crate::commands::job::Waiting;
use crate::commands::key::export_reminder;
use crate::prelude::*;
use import_export::check_creatable;
use repository::cluster::SKIP_DAMAGED_ADVICE;
use schema::rows::CatalogEntry;
use std::ops::Range;

/// Restore a backup into a new volume, or into a file.
///
/// The volume gets the properties and labels of the original as far as this cluster allows, and is encrypted if the
/// original was. Nothing can attach it until it is complete. If the restore fails or is cancelled, it is deleted.
///
/// A file is a sparse raw image and is not encrypted. This host reads the repository for it, and with `--kit` or
/// `--url` needs no cluster. Restoring `.metadata` needs the kit, and gives the input for `recovery restore-metadata`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "backup restore web --as web-restored",
    "backup restore 3fa9c1-5d0e7b2a91c4f688 --as web --size 40GiB --set copies=2",
    "backup restore pvc-0d1f --as orders --kubernetes k8s",
    "backup restore web --to-file web.raw --kit blockd-kit.age",
    "backup restore .metadata --to-file meta.bak --kit blockd-kit.age",
))]
#[command(group(clap::ArgGroup::new("outcome").args(["kubernetes", "no_wait"])))]
pub struct Restore {
    /// ID of the backup, VOLUME for its newest backup, or VOLUME@SNAPSHOT.
    backup: String,
    /// Name of the new volume.
    #[arg(long = "as", value_name = "VOLUME", required_unless_present = "to_file", conflicts_with_all = ["to_file", "url", "kit"])]
    volume: Option<String>,
    /// File to create instead of a volume. It must not exist.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["size", "set", "no_wait", "kubernetes"])]
    to_file: Option<PathBuf>,
    /// Size of the new volume, which may be larger than the backup [default: that of the backup]
    #[arg(long, value_parser = values::size)]
    size: Option<u64>,
    /// Property of the new volume that replaces the one in the backup. Repeat for each one.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    set: Vec<(String, String)>,
    /// If the backup is damaged, restore all that is sound or found elsewhere, and list the rest. In a volume, the lost
    /// ranges read as errors. In a file they are zeroes, and the command exits with 1.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    claim: ForKubernetes,
    #[command(flatten)]
    limit: Limit,
    #[command(flatten)]
    waiting: Waiting,
    #[command(flatten)]
    source: Source,
}

impl Restore {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if let Some(path) = &self.to_file {
            return self.write_file(context, path).await;
        }
        let backup = self.backup;
        let volume = self.volume.unwrap_or_default();
        let change = context.change(&format!("restore backup {backup} as volume {volume}"))?;
        self.claim.check(change.control(), Some(&volume)).await?;
        if context.dry_run {
            check_listed(change.control(), self.source.choice.repository.clone(), &backup).await?;
        }
        let properties = values::unique_keys(&self.set)?.into_iter().collect();
        let request = v1::StartRestoreRequest {
            repository: self.source.choice.repository,
            backup,
            name: volume.clone(),
            size: self.size,
            properties,
            bwlimit: self.limit.bwlimit,
            skip_damaged: self.skip_damaged,
            request_id: request_id(),
        };
        let mut output = self.waiting.run(&change, "backup.restore/2", request, Rpc::start_restore).await?;
        output.text += &export_reminder(&change.control().volume(&volume).await.unwrap_or_default());
        self.claim.finish(context, |listed| listed.name == volume, output).await
    }

    async fn write_file(&self, context: &Context, path: &Path) -> Result<Output> {
        let file = path.display();
        check_creatable(path).map_err(|error| Failure::io(&file, &error))?;
        let (repository, kit) = self.source.open(context).await?;
        let mut backup =
            repository::cluster::entry(&repository::cluster::find(&repository, &self.backup).await?, false);
        if !self.source.is_direct() && !repository::cluster::is_id(&self.backup) {
            self.check_is_newest(context, &backup).await?;
        }
        let what = format!("backup {} of {} from {}", backup.id, backup.volume, format_date(backup.taken_ms));
        if let Some(output) = context.preview(&format!("restore {what} to {file}")) {
            return Ok(output);
        }
        let control = repository::Control::new(self.limit.bwlimit);
        let mut lost = Vec::new();
        if backup.is_metadata {
            let Some(kit) = kit else {
                return Err(Failure::usage("only the recovery kit opens the metadata", "add --kit FILE"));
            };
            let sealed = repository.read_blob(&backup.id).await?;
            let blob = repository::metadata::unseal(&repository::Key::new(&kit.metadata_key)?, &sealed)?;
            crate::commands::key::write_new(path, &blob).map_err(|error| Failure::io(&file, &error))?;
            backup.size = blob.len() as u64;
        } else if self.skip_damaged {
            let ranges =
                with_progress(&control, repository.salvage_to_file(&backup.id, path, &control)).await?;
            let describe = |range: Range<u64>| v1::LostRange {
                offset: range.start,
                length: range.end - range.start,
                partial: false,
            };
            lost.extend(ranges.into_iter().map(describe));
        } else {
            match with_progress(&control, repository.restore_to_file(&backup.id, path, &control)).await {
                Err(error) if error.damage().is_some() => {
                    return Err(Failure::from(error).fix(SKIP_DAMAGED_ADVICE));
                }
                result => drop(result?),
            }
        }

        let ranges = Vec::from_iter(lost.iter().map(json::of));
        let json =
            json!({"backup": backup.id, "file": file.to_string(), "size_bytes": backup.size, "lost": ranges});
        let mut lines = vec![format!("Restored {what} to {file} ({})", format_size(backup.size))];
        if backup.encrypted {
            lines.push("The volume was encrypted, but the file is not.".into());
        }
        if !lost.is_empty() {
            lines.push("The backup has lost these ranges, which are zeroes in the file:".into());
            lines.extend(lost.iter().map(|range| format!("  {range}")));
        }
        Ok(Output::new("backup.restore-file/1", json, lines.join("\n")).fail_unless(lost.is_empty()))
    }

    /// Fails if the cluster knows a newer backup with the requested name than `found`, which the repository has lost.
    async fn check_is_newest(&self, context: &Context, found: &CatalogEntry) -> Result<()> {
        let mut known = self.source.choice.backups(&context.control()?, Some(&self.backup)).await?.backups;
        match known.pop() {
            Some(newest) if newest.lineage == found.lineage && newest.taken_ms > found.taken_ms => {
                let message =
                    format!("the repository lacks backup {}, the newest of {}", newest.id, self.backup);
                let fix =
                    format!("run blockctl backup list --refresh, or name the older backup {}", found.id);
                Err(Failure::new(ErrorCode::BACKUP_DAMAGED, message).fix(fix))
            }
            _ => Ok(()),
        }
    }
}

/// Fails unless the cluster's catalog has the backup. A dry run starts no job that would search the repository.
async fn check_listed(control: &Control, repository: Option<String>, backup: &str) -> Result<()> {
    let request = v1::ListBackupsRequest { repository, name: Some(backup.into()) };
    let catalog = control.call(request, Rpc::list_backups).await?;
    if catalog.backups.is_empty() {
        let message = format!("repository {} lists no backup {backup}", catalog.repository);
        return Err(Failure::new(ErrorCode::BACKUP_NOT_FOUND, message)
            .cause("a dry run knows only the backups that `backup list` shows")
            .fix("blockctl backup list --refresh"));
    }
    Ok(())
}

/// Test that a backup can be restored, and measure how long that takes.
///
/// The restore test restores the backup into a scratch volume, checks every checksum, optionally runs a command on the
/// volume, and erases it. If that volume does not fit, the data is only downloaded and checked, and a command gets a thin
/// clone with the same contents. The result is recorded, and a failure is a health warning until a restore test passes.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("backup test web", "backup test db --command check-ext4"))]
pub struct Drill {
    /// ID of the backup, VOLUME for its newest backup, or VOLUME@SNAPSHOT.
    backup: String,
    /// Name of an executable in /etc/blockd/hooks that checks the volume, whose name it gets as its argument.
    #[arg(long, value_name = "NAME", value_parser = access::name)]
    command: Option<String>,
    /// How long the command may run.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::duration)]
    timeout: Duration,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    limit: Limit,
    #[command(flatten)]
    waiting: Waiting,
}

impl Drill {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let change = context.change(&format!("restore backup {} into a scratch volume", self.backup))?;
        let request = v1::StartDrillRequest {
            repository: self.choice.repository,
            backup: self.backup,
            command: self.command,
            timeout_ms: Some(values::millis(self.timeout)),
            bwlimit: self.limit.bwlimit,
            request_id: request_id(),
        };
        self.waiting.run(&change, "backup.drill/2", request, Rpc::start_drill).await
    }
}
