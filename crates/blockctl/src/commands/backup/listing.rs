//! `backup list`, `show` and `uri`. With a cluster, they read its catalog, which the daemons keep current.

use super::access::{Choice, Source};
use super::tasks::{self, Waiting};
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result};
use crate::output::{Output, ago, count, details, exact_size, list, table, text_if};
use backup::{
    Catalog, CatalogEntry, DaemonStatus, DrillResult, Record, RepositoryStatus, Work, volume_record_name,
};
use client::control::Control;
use client::records;
use proto::text::{format_date, format_size};
use repository::cluster::is_named;
use serde_json::{Value, json};

/// Returns the catalogs of all volumes in a repository.
pub async fn catalogs(control: &Control, repository: &str) -> Result<Vec<Catalog>> {
    let records = records::read(control, &Catalog::key(&volume_record_name(repository, ""))).await?;
    Ok(records.all::<Catalog>().into_iter().map(|catalog| catalog.value).collect())
}

/// Returns the newest backup with this name in the catalog.
async fn find(control: &Control, repository: &str, name: &str) -> Result<CatalogEntry> {
    let mut backups = catalogs(control, repository).await?.into_iter().flat_map(|catalog| catalog.backups);
    backups.rfind(|backup| is_named(backup, name)).ok_or_else(|| {
        Failure::new(ErrorCode::BACKUP_NOT_FOUND, format!("repository {repository} has no backup {name}"))
            .fix("blockctl backup list --refresh")
    })
}

async fn damaged(control: &Control, repository: &str) -> Result<Vec<String>> {
    let status = records::get::<RepositoryStatus>(control, repository).await?;
    Ok(status.map(|status| status.value.damaged).unwrap_or_default())
}

fn to_json(backup: &CatalogEntry, damaged: &[String]) -> Value {
    let mut json = json!(backup);
    json["damaged"] = damaged.contains(&backup.id).into();
    json
}

fn notes(backup: &CatalogEntry, damaged: &[String]) -> String {
    let notes = [
        (damaged.contains(&backup.id), "DAMAGED"),
        (backup.pinned, "pinned"),
        (backup.encrypted, "encrypted"),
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
    "backup list --url /mnt/nas/blockd --key-file nas.key",
))]
pub struct List {
    /// List only the backups of this volume.
    volume: Option<String>,
    /// Have a daemon read the list from the repository first.
    #[arg(long, conflicts_with = "url")]
    refresh: bool,
    #[command(flatten)]
    source: Source,
}

impl List {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let is_wanted =
            |backup: &CatalogEntry| self.volume.as_ref().is_none_or(|name| is_named(backup, name));
        let (mut backups, damaged, omitted);
        if self.source.url.is_some() {
            (backups, damaged) =
                repository::cluster::entries(&self.source.open(context).await?, None).await?;
            omitted = 0;
        } else {
            let control = context.control()?;
            let repository = self.source.choice.resolve(&control).await?;
            if self.refresh {
                let (change, work) =
                    (context.change("refresh the list")?, Work::Scan { repository: repository.clone() });
                tasks::run(context, &change, "backup.list/1", work, Waiting::default()).await?;
            }
            let mut catalogs = catalogs(&control, &repository).await?;
            catalogs.retain(|catalog| catalog.backups.iter().any(is_wanted));
            omitted = catalogs.iter().map(|catalog| catalog.omitted).sum::<u64>();
            backups = catalogs.into_iter().flat_map(|catalog| catalog.backups).collect();
            damaged = self::damaged(&control, &repository).await?;
        }
        let unreadable =
            Vec::from_iter(damaged.iter().filter(|id| backups.iter().all(|backup| backup.id != **id)));
        let unreadable =
            if self.volume.is_none() || self.source.url.is_some() { unreadable } else { Vec::new() };
        backups.retain(is_wanted);
        let rows = backups.iter().map(|backup| {
            let CatalogEntry { id, volume, policy, .. } = backup.clone();
            let [size, uploaded] = [backup.size, backup.uploaded_bytes].map(format_size);
            [id, volume, format_date(backup.taken_ms), size, uploaded, policy, notes(backup, &damaged)]
        });
        let text = table(&["BACKUP", "VOLUME", "TAKEN", "SIZE", "UPLOADED", "POLICY", "NOTES"], rows)
            + &text_if(!unreadable.is_empty(), format!("\nDamaged and unreadable: {}", list(&unreadable)))
            + &text_if(
                omitted > 0,
                format!("\nNot shown: {}. To list all, use --url.", count(omitted, "older backup")),
            );
        let backups = Value::from_iter(backups.iter().map(|backup| to_json(backup, &damaged)));
        Ok(Output::new(
            "backup.list/1",
            json!({"backups": backups, "unreadable": unreadable, "omitted": omitted}),
            text,
        ))
    }
}

/// Show a backup, and the latest drill of its volume.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("backup show web"))]
pub struct Show {
    /// ID of the backup, VOLUME for its newest backup, or VOLUME@SNAPSHOT.
    backup: String,
    #[command(flatten)]
    choice: Choice,
}

impl Show {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let repository = self.choice.resolve(&control).await?;
        let (backup, damaged) =
            (find(&control, &repository, &self.backup).await?, damaged(&control, &repository).await?);
        let drill =
            records::get::<DrillResult>(&control, &volume_record_name(&repository, &backup.volume)).await?;
        let drill = drill.map(|drill| drill.value);
        let text = details(&[
            ("Backup", backup.id.clone()),
            ("Repository", repository),
            ("Volume", backup.volume.clone()),
            ("Snapshot", backup.snapshot.clone()),
            ("Taken", format!("{} ({})", format_date(backup.taken_ms), ago(backup.taken_ms))),
            ("Cluster", backup.cluster.clone()),
            ("Policy", backup.policy.clone()),
            ("Size", exact_size(backup.size)),
            ("Read", format_size(backup.read_bytes)),
            ("Uploaded", format_size(backup.uploaded_bytes)),
            ("Notes", notes(&backup, &damaged)),
            ("Latest drill", drill.as_ref().map(describe_drill).unwrap_or_default()),
        ]);
        let mut json = to_json(&backup, &damaged);
        json["drill"] = json!(drill);
        Ok(Output::new("backup.show/1", json, text))
    }
}

/// Describes a drill's result in one line.
pub fn describe_drill(drill: &DrillResult) -> String {
    match &drill.failure {
        Some(failure) => format!("FAILED {}: {failure}", ago(drill.finished_ms)),
        None => format!(
            "passed {}, restored in {:.1} s",
            ago(drill.finished_ms),
            drill.restore_ms as f64 / 1000.0
        ),
    }
}

/// Print the NBD URI at which a backup can be read at once, without restoring it.
///
/// The export is read-only, and fetches data from the repository as it is read. The URI works for root on the node.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("backup uri web", "backup uri web --node n2"))]
pub struct Uri {
    /// ID of the backup, VOLUME for its newest backup, or VOLUME@SNAPSHOT.
    backup: String,
    /// Node on which the URI will be used [default: this host, or else the first node]
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    choice: Choice,
}

impl Uri {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let repository = self.choice.resolve(&control).await?;
        let backup = find(&control, &repository, &self.backup).await?;
        let mut daemons = records::list::<DaemonStatus>(&control).await?;
        daemons.retain(|found| {
            !found.value.stopped && self.node.as_ref().is_none_or(|node| *node == found.name)
        });
        let host = platform::host_name();
        let Some(found) = daemons.iter().find(|found| Some(&found.name) == host.as_ref()).or(daemons.first())
        else {
            let message = self.node.map_or("no node runs".into(), |node| format!("node {node} does not run"));
            return Err(Failure::new(ErrorCode::NO_BACKUP_DAEMON, message + " the backup daemon")
                .fix("on the node: systemctl enable --now blockd-backup"));
        };
        let uri =
            client::uri::Uri::unix(&found.value.socket, format!("{repository}/{}", backup.id)).to_string();
        Ok(Output::new("backup.uri/1", json!({"uri": uri, "backup": backup.id, "node": found.name}), uri))
    }
}
