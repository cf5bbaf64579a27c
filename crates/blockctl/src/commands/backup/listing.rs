//! `backup list`, `show` and `uri`. With a cluster, they read its catalog, which the daemons keep current.

use super::access::{Choice, Source};
use crate::prelude::*;
use protection_rules::backups::plan_of_policy;
use protection_rules::backups::retention::Expiry;

/// Returns the repository's name, and its newest backup with this name.
async fn find(control: &Control, choice: &Choice, name: &str) -> Result<(String, v1::VolumeBackup)> {
    let v1::Backups { repository, mut backups, .. } = choice.backups(control, Some(name)).await?;
    let missing =
        Failure::new(ErrorCode::BACKUP_NOT_FOUND, format!("repository {repository} has no backup {name}"));
    Ok((repository, backups.pop().ok_or(missing.fix("blockctl backup list --refresh"))?))
}

fn notes(backup: &v1::VolumeBackup) -> String {
    let expiry = Expiry { at_ms: backup.expires_ms, after_backups: backup.expires_after_backups }.describe();
    let notes = [
        (backup.missing, "MISSING"),
        (backup.damaged && !backup.missing, "DAMAGED"),
        (backup.predecessor, "earlier volume"),
        (backup.pinned, "pinned"),
        (backup.encrypted, "encrypted"),
        (backup.extra_run, "extra run"),
        (expiry.is_some(), expiry.as_deref().unwrap_or_default()),
    ];
    list(&Vec::from_iter(notes.into_iter().filter_map(|(applies, note)| applies.then_some(note))))
}

/// List the backups in a repository.
///
/// The cluster's list includes the backups of other clusters only as of its last daily refresh. The names that begin
/// with `.metadata` are backups of a cluster's metadata.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "backup list",
    "backup list web --refresh",
    "backup list --deleted",
    "backup list --kit blockd-kit.age",
))]
pub struct List {
    /// List only the backups of this volume.
    volume: Option<String>,
    /// Have a daemon read the list from the repository first.
    #[arg(long, conflicts_with_all = ["url", "kit"])]
    refresh: bool,
    /// List the volumes of which only backups are left, with the size of those, in all repositories.
    #[arg(long, conflicts_with_all = ["url", "kit", "volume"])]
    deleted: bool,
    #[command(flatten)]
    source: Source,
}

impl List {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.refresh {
            self.source.choice.scan(context).await?;
        }
        if self.deleted {
            return list_deleted(context, self.source.choice.repository.as_deref()).await;
        }
        let listed = if self.source.is_direct() {
            let (opened, _) = self.source.open(context).await?;
            let (mut entries, unreadable) = repository::cluster::entries(&opened, None).await?;
            entries.retain(|backup| self.volume.as_ref().is_none_or(|name| backup.is_named(name)));
            v1::Backups {
                repository: opened.url().into(),
                backups: entries.iter().map(|backup| backup.to_api(&[])).collect(),
                omitted: 0,
                unreadable,
            }
        } else {
            self.source.choice.backups(&context.control()?, self.volume.as_deref()).await?
        };
        let json = json::of(&listed);
        let v1::Backups { backups, omitted, unreadable, .. } = listed;
        let text = columns!(for backup in backups.iter() => {
            "BACKUP" => backup.id,
            "VOLUME" => backup.volume,
            "CLAIM" if backups.iter().any(|backup| !backup.claim.is_empty()) => backup.claim,
            "TAKEN" => format_date(backup.taken_ms),
            "SIZE" => format_size(backup.size),
            "UPLOADED" => format_size(backup.uploaded_bytes),
            "PLAN" => plan_of_policy(&backup.policy),
            "NOTES" => notes(backup),
        });
        let text = text
            + &text_if(!unreadable.is_empty(), format!("\nDamaged and unreadable: {}", list(&unreadable)))
            + &text_if(
                omitted > 0,
                format!("\nNot shown: {}. To list all, use --url.", count(omitted, "older backup")),
            );
        Ok(Output::new("backup.list/2", json, text))
    }
}

async fn list_deleted(context: &Context, repository: Option<&str>) -> Result<Output> {
    let mut coverage = context.control()?.call(v1::ListRequest::default(), Rpc::show_coverage).await?;
    for volume in &mut coverage.volumes {
        volume.remaining.retain(|remaining| repository.is_none_or(|name| remaining.repository == name));
    }
    coverage.volumes.retain(|volume| !volume.remaining.is_empty());

    let rows = coverage.volumes.iter().flat_map(|volume| {
        volume.remaining.iter().map(|remaining| {
            [
                volume.volume.clone(),
                remaining.repository.clone(),
                remaining.backups.to_string(),
                format_size(remaining.bytes),
                remaining.erased_ms.map(format_date).unwrap_or_default(),
                remaining.expires_ms.map_or_else(|| "never".into(), format_date),
            ]
        })
    });
    let text = if coverage.volumes.is_empty() {
        "Every backup belongs to an existing volume".into()
    } else {
        table(&["VOLUME", "REPOSITORY", "BACKUPS", "SIZE", "ERASED", "EXPIRES"], rows)
            + "\nTo delete a volume's backups, run: blockctl backup delete --volume VOLUME"
    };
    Ok(Output::new("backup.list-deleted/1", json::of(&coverage), text))
}

/// Show a backup, and the latest restore test of its volume.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("backup show web"))]
pub struct Show {
    /// ID of the backup, VOLUME for its newest backup, or VOLUME@SNAPSHOT.
    backup: String,
    #[command(flatten)]
    choice: Choice,
    /// Print only the NBD URI at which root on a host can read the backup at once, without restoring it.
    #[arg(long)]
    uri: bool,
    /// Host on which the URI will be used [default: this host, or else the first host]
    #[arg(long = "host", value_name = "HOST", requires = "uri")]
    node: Option<String>,
}

impl Show {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.uri {
            return Uri { backup: self.backup, node: self.node, choice: self.choice }.run(context).await;
        }
        let control = context.control()?;
        let (repository, backup) = find(&control, &self.choice, &self.backup).await?;
        let request = v1::ListByVolumeRequest { volume: Some(backup.volume.clone()) };
        // The caller may be confined to a project.
        let drills = empty_if_denied(control.call(request, Rpc::list_drills).await)?.drills;
        let drill = drills.into_iter().find(|drill| drill.repository == repository);
        let text = details(&[
            ("Backup", backup.id.clone()),
            ("Repository", repository),
            ("Volume", backup.volume.clone()),
            ("Claim", backup.claim.clone()),
            ("Snapshot", backup.snapshot.clone()),
            ("Taken", format!("{} ({})", format_date(backup.taken_ms), ago(backup.taken_ms))),
            ("Cluster", backup.cluster.clone()),
            ("Plan", plan_of_policy(&backup.policy).to_owned()),
            ("Size", exact_size(backup.size)),
            ("Read", format_size(backup.read_bytes)),
            ("Uploaded", format_size(backup.uploaded_bytes)),
            ("Verified", backup.verified_ms.map_or_else(|| "not yet".into(), format_date)),
            ("Notes", notes(&backup)),
            ("Latest restore test", drill.as_ref().map(describe_drill).unwrap_or_default()),
        ]);
        let mut json = json::of(&backup);
        json["drill"] = drill.as_ref().map(json::of).into();
        Ok(Output::new("backup.show/2", json, text))
    }
}

/// Describes a drill's result in one line.
fn describe_drill(drill: &v1::Drill) -> String {
    match &drill.failure {
        Some(failure) => format!("FAILED {}: {failure}", ago(drill.finished_ms)),
        None => format!(
            "passed {}, restored in {:.1} s",
            ago(drill.finished_ms),
            drill.restore_ms as f64 / 1000.0
        ),
    }
}

/// The arguments of `backup show --uri`.
pub struct Uri {
    /// ID of the backup, VOLUME for its newest backup, or VOLUME@SNAPSHOT.
    backup: String,
    /// Node on which the URI will be used [default: this host, or else the first node]
    node: Option<String>,
    choice: Choice,
}

impl Uri {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let (repository, backup) = find(&control, &self.choice, &self.backup).await?;
        let mut daemons = control.call(v1::ListRequest {}, Rpc::list_backup_daemons).await?.daemons;
        daemons.retain(|found| self.node.as_ref().is_none_or(|node| *node == found.node));
        let host = os::host_name();
        let Some(found) = daemons.iter().find(|found| Some(&found.node) == host.as_ref()).or(daemons.first())
        else {
            let message = self.node.map_or("no host runs".into(), |node| format!("host {node} does not run"));
            return Err(Failure::new(ErrorCode::NO_BACKUP_DAEMON, message + " the backup daemon")
                .fix("on the host: systemctl enable --now blockd-backup"));
        };
        let uri = client::uri::Uri::unix(&found.socket, format!("{repository}/{}", backup.id)).to_string();
        Ok(Output::new("backup.uri/1", json!({"uri": uri, "backup": backup.id, "node": found.node}), uri))
    }
}
