//! `blockctl volume delete`, `undelete`, `purge` and `list --trash`.

use super::select::{Selection, describe};
use crate::claim::ForKubernetes;
use crate::prelude::*;

/// Delete a volume, or all volumes that options select.
///
/// The volume stays in the trash for the time that the cluster setting `trash` gives (24 hours by default).
/// Until then it keeps its space, and `restore VOLUME trash` can bring it back.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume delete web", "volume delete scratch --with-snapshots --now --yes", "volume delete --selector run=17 --dry-run"))]
pub struct Delete {
    /// Name of the volume.
    #[arg(required_unless_present = "selection", conflicts_with = "selection")]
    volume: Option<String>,
    #[command(flatten)]
    selection: Selection,
    /// Delete the volume even if it is attached. Its guest then gets I/O errors. The reason is logged.
    #[arg(long, value_name = "REASON")]
    force: Option<String>,
    #[command(flatten)]
    deletion: Deletion,
}

/// The options that `volume delete` and `share delete` have in common.
#[derive(clap::Args, Debug)]
pub struct Deletion {
    /// Also delete the volume's snapshots. A protected snapshot still prevents the deletion.
    #[arg(long)]
    with_snapshots: bool,
    /// Erase the volume immediately instead of moving it to the trash.
    #[arg(long, conflicts_with = "to_trash")]
    now: bool,
    /// Delete the volume even if it has clones. It stays in the trash as long as they need it.
    #[arg(long)]
    to_trash: bool,
}

impl Deletion {
    /// Completes the sentence "Would ..." for `object`, which stands for this number of volumes.
    pub fn action(&self, object: &str, volumes: usize) -> String {
        let snapshots = if volumes == 1 { " and its snapshots" } else { " and their snapshots" };
        format!(
            "{}delete {object}{}",
            text_if(self.now, "permanently "),
            text_if(self.with_snapshots, snapshots)
        )
    }

    pub fn request(&self, name: &str) -> v1::DeleteVolumeRequest {
        v1::DeleteVolumeRequest {
            name: name.into(),
            request_id: request_id(),
            with_snapshots: self.with_snapshots,
            now: self.now,
            despite_clones: self.to_trash,
            ..Default::default()
        }
    }
}

impl Delete {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Delete { volume, selection, force, deletion } = self;
        let names = match &volume {
            Some(name) => vec![name.clone()],
            None => selection.names(context).await?,
        };
        let (object, confirmation) = describe(&names);
        let change = context.destructive_change(&deletion.action(&object, names.len()), &confirmation)?;
        let mut results = Vec::new();
        for (index, name) in names.iter().enumerate() {
            let request = v1::DeleteVolumeRequest {
                force: force.clone().unwrap_or_default(),
                ..deletion.request(name)
            };
            let result = change.send(request, Rpc::delete_volume).await;
            let deleted = result.map_err(|error| change.failed_after(&names[..index], error))?;
            let retained_until = deleted.and_then(|deleted| deleted.retained_until_ms);
            let message = match retained_until.map(format_date) {
                None => format!("Deleted volume {name}"),
                Some(date) => format!(
                    "Moved volume {name} to the trash until {date}. \
                     To undo this, run: blockctl restore {name} trash"
                ),
            };
            results.push((
                json!({"name": name, "message": message, "retained_until_ms": retained_until}),
                message,
            ));
        }
        let (mut json, lines): (Vec<Value>, Vec<String>) = results.into_iter().unzip();
        Ok(change.report(match volume {
            Some(_) => Output::new("volume.delete/1", json.remove(0), lines.join("\n")),
            None => Output::new("volume.delete.many/1", json!({"volumes": json}), lines.join("\n")),
        }))
    }
}

/// Bring a deleted volume and its snapshots back from the trash.
///
/// Use `blockctl restore VOLUME trash` instead. A later release removes this command.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume undelete web", "volume undelete v12 --as web-old", "volume undelete v12 --kubernetes k8s"))]
pub struct Undelete {
    /// Name or ID from `volume list --trash`. A name selects the most recently deleted volume with that name.
    volume: String,
    /// New name of the volume [default: its previous name]
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    #[command(flatten)]
    claim: ForKubernetes,
}

impl Undelete {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let renamed = self.new_name.as_ref().map(|name| format!(" as {name}")).unwrap_or_default();
        let object = format!("volume {}{renamed}", self.volume);
        let change = context.change(&format!("restore {object}"))?;
        self.claim.check(change.control(), self.new_name.as_deref()).await?;
        let to = self.new_name.unwrap_or_default();
        let request = v1::RestoreVolumeRequest { name: self.volume, to, request_id: request_id() };
        let id = change.send(request, Rpc::restore_volume).await?.map(|restored| restored.id);
        let output = change.done("volume.restore/1", format!("Restored {object}"));
        self.claim.finish(context, |listed| Some(listed.id) == id, output).await
    }
}

/// Permanently erase a volume that is in the trash.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume purge web"))]
pub struct Purge {
    /// Name or ID from `volume list --trash`. A name selects the most recently deleted volume with that name.
    volume: String,
}

impl Purge {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let object = format!("volume {} from the trash", self.volume);
        let change = context.destructive_change(&format!("permanently erase {object}"), &self.volume)?;
        let request = v1::PurgeVolumeRequest { name: self.volume, request_id: request_id() };
        change.send(request, Rpc::purge_volume).await?;
        Ok(change.done("volume.purge/1", format!("Erased {object}")))
    }
}

pub async fn list_trash(context: &Context) -> Result<Output> {
    Ok(format_trash(&context.control()?.call(v1::ListTrashRequest {}, Rpc::list_trash).await?.volumes))
}

fn format_trash(volumes: &[v1::TrashedVolume]) -> Output {
    let text = columns!(for volume in volumes.iter() => {
        "ID" => format!("v{}", volume.id),
        "NAME" => volume.name,
        "CLAIM" if volumes.iter().any(|volume| !volume.claim.is_empty()) => volume.claim,
        "SIZE" => format_size(volume.size),
        "SNAPSHOTS" => volume.snapshots,
        "DELETED" => ago(volume.trashed_ms),
        "RETAINED UNTIL" => format_date(volume.until_ms),
        "REQUIRED BY" => list(&volume.clones),
    });
    Output::new("volume.trash/2", json::of(&v1::Trash { volumes: volumes.to_vec() }), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trash_lists_the_expiry_and_the_clones_that_delay_it() {
        let clones = vec![v1::Relative::named("c1"), v1::Relative::named("c2")];
        let volume = v1::TrashedVolume { id: 12, until_ms: 1_795_316_645_000, clones, ..Default::default() };
        let Output { text, json, .. } = format_trash(&[volume]);
        assert!(text.contains("v12") && text.contains("2026-11-22T03:04:05Z  c1, c2"), "{text}");
        assert_eq!(json["volumes"][0]["retained_until_ms"], 1_795_316_645_000_u64);
    }
}
