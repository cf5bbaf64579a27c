//! `blockctl share create`, which takes two calls: one creates the volume, and one makes it a share.

use super::access::Access;
use super::show::next_steps;
use crate::commands::key::export_reminder;
use crate::commands::restore::parse_point;
use crate::commands::snapshot::SEAL_TIMEOUT;
use crate::commands::volume::{ConfigOptions, class_note, inheritance_note, parse_source};
use crate::prelude::*;
use crate::values::SnapshotName;

/// Create a share: a volume with a file system, which many clients can mount over NFS.
///
/// No client may mount it until you give `--hosts` or `--address`, here or to `share set`. The commands for volumes
/// resize, snapshot and back up the share under the same name.
///
/// Without `--size` and `--from`, the command shares a volume that exists. It must be empty or a clone of a share, and
/// no client may have opened it.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "share create media --size 500GiB --hosts all",
    "share create lab/data --size 2TiB --encrypt --address 10.0.0.50 --allow 10.0.0.0/24",
    "share create media-old --from media@14:32 --hosts n1",
    "share create media-restored --existing",
))]
#[command(group = clap::ArgGroup::new("new").args(["size", "from"]).multiple(true))]
#[command(group = clap::ArgGroup::new("settings").multiple(true).requires("new")
    .args(["copies", "class", "encrypt", "set", "label"]))]
pub struct Create {
    /// Name of the share, or PROJECT/NAME.
    name: String,
    /// Size of its volume [default: that of the share in `--from`]
    #[arg(long, value_parser = values::size)]
    size: Option<u64>,
    /// Start with the files of this share: as they are now, in a snapshot, or at a minute of its rewind history such as
    /// 14:32 or "20 minutes ago". No data is copied.
    #[arg(long, value_name = "SHARE[@POINT]", value_parser = parse_origin)]
    from: Option<SnapshotName>,
    /// Share a volume that has been used, such as a restored backup of a share, or accept any point in `--from`. It is
    /// not formatted. A storage host mounts its ext4 file system, so you must trust everyone who could write to it.
    #[arg(long, conflicts_with = "size")]
    existing: bool,
    #[command(flatten)]
    access: Access,
    /// Number of copies, from 1 to 5 [default: as for `volume create`, or as in the share in `--from`]
    #[arg(long, value_name = "N")]
    copies: Option<u32>,
    #[command(flatten)]
    config: ConfigOptions,
    /// Return without waiting for the file system and the server.
    #[arg(long)]
    no_wait: bool,
}

/// Parses `--from`. The name of a snapshot has neither a colon nor a space, so anything with one is a time.
fn parse_origin(text: &str) -> Result<SnapshotName, String> {
    let mut source = parse_source(text)?;
    if source.snapshot.contains([':', ' ']) {
        source.snapshot = parse_point(&source.snapshot)?;
    }
    Ok(source)
}

impl Create {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let name = &self.name;
        let object = match (&self.from, self.size) {
            (Some(source), _) if source.snapshot.is_empty() => format!("share {name} from {}", source.volume),
            (Some(source), _) => format!("share {name} from {source}"),
            (None, Some(size)) => format!("share {name} ({})", exact_size(size)),
            (None, None) => format!("share {name} from its volume"),
        };
        let action = format!("create {object}");
        // Without this dry run, a refusal of the second call would come after the first had created the volume.
        let trial = Change::new(context.control()?, &action, true).with_timeout(SEAL_TIMEOUT);
        self.create_volume(&trial).await?;
        self.share_volume(&trial).await?;
        if context.dry_run {
            return Ok(trial.preview());
        }

        let change = context.change(&action)?.with_timeout(SEAL_TIMEOUT);
        let control = change.control();
        let created = self.create_volume(&change).await?;
        if let Err(error) = self.share_volume(&change).await {
            let Some(v1::VolumeCreated { id }) = created else { return Err(error) };
            let request = v1::DeleteVolumeRequest {
                name: name.clone(),
                expected_id: Some(id),
                request_id: request_id(),
                ..Default::default()
            };
            return Err(error.cause(match change.send(request, Rpc::delete_volume).await {
                Ok(_) => "the new volume was deleted again".to_owned(),
                Err(_) => format!("its volume remains, and `blockctl share create {name}` shares it"),
            }));
        }

        if !self.no_wait {
            declarative::shares::check_mounts(&super::settle(control, name).await?)?;
        }
        let mut volume = control.volume(name).await?;
        let share = volume.share.take().unwrap_or_default();
        let mut text = format!("Created {object}");
        if created.is_some() {
            text += &class_note(context, control, &volume.class).await;
            text += &export_reminder(&volume);
            text += &inheritance_note(&volume);
        }
        Ok(Output::new("share.create/1", json::of(&share), format!("{text}\n{}", next_steps(&share))))
    }

    /// Returns `None` in a dry run, or if the options ask for no new volume.
    async fn create_volume(&self, change: &Change) -> Result<Option<v1::VolumeCreated>> {
        let name = self.name.clone();
        let copies = self.copies.unwrap_or(0);
        let config = self.config.to_api()?;
        let request_id = request_id();
        let result = match (self.from.clone(), self.size) {
            (Some(SnapshotName { volume: source, snapshot }), size) => {
                // The refusal of the second call would be about the clone, which the user has never seen.
                declarative::shares::show(change.control(), &source).await?;
                let size = size.unwrap_or(0);
                let request = v1::CloneVolumeRequest {
                    source,
                    snapshot,
                    name,
                    size,
                    copies,
                    config,
                    request_id,
                    ..Default::default()
                };
                change.send(request, Rpc::clone_volume).await
            }
            (None, Some(size)) => {
                let request =
                    v1::CreateVolumeRequest { name, size, copies, config, request_id, ..Default::default() };
                change.send(request, Rpc::create_volume).await
            }
            (None, None) => match change.control().volume(&name).await.map_err(Failure::from) {
                Err(error) if error.exit == exit::NOT_FOUND && !self.existing => {
                    Err(error.fix(format!("to create it, run: blockctl share create {name} --size SIZE")))
                }
                result => result.map(|_| None),
            },
        };
        result.map_err(|error| match error.code {
            ErrorCode::NAME_IN_USE => {
                error.fix("choose another name. To share that volume, omit --size and --from")
            }
            _ => error,
        })
    }

    async fn share_volume(&self, change: &Change) -> Result<()> {
        let request = v1::CreateShareRequest {
            name: self.name.clone(),
            hosts: self.access.hosts(),
            floating: self.access.floating(None)?,
            existing: self.existing,
            request_id: request_id(),
        };
        let result = change.send(request, Rpc::create_share).await.map(drop);
        result.map_err(|error| match error.code {
            // The usual remedy names the clone, which does not outlast the refusal.
            ErrorCode::CANNOT_BE_SHARE if self.from.is_some() => error
                .fix("if an administrator of the cluster trusts that point's file system, repeat the command with --existing"),
            _ => error,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_becomes_a_minute_and_a_snapshot_may_look_like_a_date() {
        let point = |text: &str| parse_origin(text).map(|source| source.snapshot);
        assert_eq!(point("media").unwrap(), "");
        assert_eq!(point("media@2026-11-22").unwrap(), "2026-11-22");
        assert_eq!(point("media@2026-11-22 14:32 UTC").unwrap(), "2026-11-22T14:32Z");
        assert!(point("media@20 minutes ago").unwrap().ends_with('Z'));
        assert!(point("media@25:00").is_err());
    }
}
