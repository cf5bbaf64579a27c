//! `blockctl snapshot`. The data transfer of `diff`, `export` and `import` is in [`crate::transfer`].

use super::volume::select::{Selection, volume_or_disks};
use super::volume::space::{self, SnapshotUsage};
use crate::prelude::*;
use crate::runtime::block_on;
use crate::transfer;
use crate::values::{self, SnapshotName};

/// The timeout of a request that seals a generation. Such a request may have to wait for an earlier seal, for
/// a session to open, and for a leader election.
pub const SEAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the snapshots of many guests, some of which may be attempted twice.
const BATCH_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Create),
    /// List snapshots, oldest first.
    #[command(visible_alias = "ls", after_help = examples!("snapshot list", "snapshot list web --space"))]
    List {
        /// Volume whose snapshots to list [default: all volumes]
        volume: Option<String>,
        #[command(flatten)]
        space: SpaceOptions,
    },
    /// Show a snapshot's details.
    #[command(after_help = examples!("snapshot show web@monday --space"))]
    Show {
        /// Snapshot to show.
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        name: SnapshotName,
        #[command(flatten)]
        space: SpaceOptions,
    },
    /// Rename a snapshot.
    #[command(after_help = examples!("snapshot rename web@monday before-upgrade"))]
    Rename {
        /// Snapshot to rename.
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        name: SnapshotName,
        /// New name. The `VOLUME@` prefix is optional.
        new_name: String,
    },
    /// Delete snapshots. Their space is freed in the background.
    #[command(visible_alias = "rm", after_help = examples!("snapshot delete web@monday web@tuesday"))]
    Delete {
        /// Snapshots to delete.
        #[arg(required = true, value_name = "VOLUME@SNAPSHOT")]
        names: Vec<SnapshotName>,
    },
    /// Protect a snapshot and its volume from deletion until a date.
    #[command(after_help = examples!(
        "snapshot protect web@monday --until 90d",
        "snapshot protect web@monday --until none --force 'set by mistake'",
    ))]
    Protect {
        /// Snapshot to protect.
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        name: SnapshotName,
        /// End of the protection: a local date (2026-12-31 or 2026-12-31T18:00), a duration from now (30d), or
        /// none.
        #[arg(long, value_name = "DATE", value_parser = values::expiry)]
        until: u64,
        /// Allow shortening or removing an existing protection. The reason is logged.
        #[arg(long, value_name = "REASON")]
        force: Option<String>,
    },
    /// Set or remove labels on a snapshot.
    #[command(after_help = examples!("snapshot label web@monday app=shop reviewed-"))]
    Label {
        /// Snapshot to label.
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        name: SnapshotName,
        /// KEY=VALUE sets a label, and KEY- removes one.
        #[arg(required = true, value_name = "LABEL")]
        labels: Vec<String>,
    },
    /// List the byte ranges that changed between two snapshots of a volume.
    ///
    /// The result covers every write and discard, and may also include unchanged data.
    #[command(after_help = examples!("snapshot diff web@monday web@tuesday"))]
    Diff {
        /// Older snapshot.
        #[arg(value_name = "VOLUME@OLDER")]
        from: SnapshotName,
        /// Newer snapshot.
        #[arg(value_name = "VOLUME@NEWER")]
        to: SnapshotName,
        #[command(flatten)]
        socket: NbdSocket,
    },
    Export(Export),
    /// Import a stream that `snapshot export` wrote.
    ///
    /// A full stream creates a new volume with the snapshot. An incremental stream adds its snapshot to an
    /// existing volume, which must be detached and unmodified since the last import. The volume takes the
    /// stream's size. The entire stream is validated before anything is changed.
    #[command(after_help = examples!(
        "snapshot import monday.blkd copy",
        "snapshot import tuesday.blkd copy",
    ))]
    Import {
        /// Stream to read, or - for standard input. Piped input is buffered in a file in $TMPDIR.
        file: PathBuf,
        /// Volume to create, or to update from an incremental stream.
        volume: String,
        /// Number of copies of the volume that a full stream creates, from 1 to 5 [default: as in `volume create`]
        #[arg(long, value_name = "N")]
        copies: Option<u32>,
        /// Encrypt the volume that a full stream creates. An incremental stream is refused with this option unless
        /// the volume is encrypted.
        #[arg(long)]
        encrypt: bool,
        #[command(flatten)]
        socket: NbdSocket,
    },
}

impl Command {
    pub fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => block_on(args.run(context)),
            Command::List { volume, space } => block_on(list_snapshots(context, volume, &space)),
            Command::Show { name, space } => block_on(show(context, &name, &space)),
            Command::Rename { name, new_name } => block_on(rename(context, &name, &new_name)),
            Command::Delete { names } => block_on(delete(context, &names)),
            Command::Protect { name, until, force } => block_on(protect(context, &name, until, force)),
            Command::Label { name, labels } => block_on(label(context, &name, &labels)),
            Command::Diff { from, to, socket } => transfer::diff(context, &socket.nbd, &from, &to),
            Command::Export(args) => args.run(context),
            Command::Import { file, volume, copies, encrypt, socket } => {
                transfer::import(context, &socket.nbd, &file, &volume, copies.unwrap_or(0), encrypt)
            }
        }
    }
}

/// Create snapshots of guests or volumes.
///
/// A snapshot contains every write that was acknowledged before the command started, and is durable when the
/// command returns. The volume stays online. Every host exports the snapshot read-only as `VOLUME@SNAPSHOT`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "snapshot create web@monday",
    "snapshot create vm-100@before-upgrade",
    "snapshot create db@backup db-log@backup --group --label app=shop --protect-until 30d",
    "snapshot create --selector app=shop --name monday --group",
    "snapshot create --all",
))]
pub struct Create {
    /// Snapshots to create. The name of a guest, unless a volume has it too, stands for all its disks.
    #[arg(
        required_unless_present_any = ["selection", "all"],
        conflicts_with = "selection",
        value_name = "VOLUME@SNAPSHOT"
    )]
    names: Vec<SnapshotName>,
    #[command(flatten)]
    selection: Selection,
    /// Snapshot every volume that is not on hold. If some fail, continue with the others and exit with 1.
    #[arg(long, conflicts_with_all = ["names", "selection", "group"])]
    all: bool,
    /// Name of the snapshots of the selected volumes. With `--all`, it defaults to emergency- and the time.
    #[arg(long, value_name = "SNAPSHOT", required_unless_present_any = ["names", "all"], conflicts_with = "names")]
    name: Option<String>,
    /// Take all snapshots atomically at the same point in time. Without this, only those of one guest's disks are.
    #[arg(long)]
    group: bool,
    /// Label to set on the snapshots. Repeat for each one.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    label: Vec<(String, String)>,
    /// Prevent deletion until a local date (2026-12-31 or 2026-12-31T18:00) or for a duration (30d).
    #[arg(long, value_name = "DATE", default_value = "none", value_parser = values::expiry)]
    protect_until: u64,
}

/// Returns the current time in a form that can be part of a name, such as `20261226-140509`.
fn time_suffix() -> String {
    let now = now_ms();
    let digits = |text: &str| text.chars().filter(char::is_ascii_digit).collect::<String>();
    format!(
        "{}-{}",
        digits(&proto::text::format_date(now)[..10]),
        digits(&os::local_time::utc_time_of_day(now))
    )
}

fn reason(attempt: &v1::SnapshotFailure) -> Failure {
    attempt.failure.clone().unwrap_or_default().into()
}

impl Create {
    async fn send_batch(&self, change: &Change, all_as: String) -> Result<v1::SnapshotReport> {
        let request = v1::SnapshotVolumesRequest {
            names: self.names.clone(),
            all_as,
            labels: self.label.iter().cloned().collect(),
            protect_until_ms: self.protect_until,
            request_id: request_id(),
        };
        Ok(change.send(request, Rpc::snapshot_volumes).await?.unwrap_or_default())
    }

    async fn snapshot_all(self, context: &Context) -> Result<Output> {
        let name = self.name.clone().unwrap_or_else(|| format!("emergency-{}", time_suffix()));
        let change = context.change("")?.with_timeout(BATCH_TIMEOUT);
        let report = self.send_batch(&change, name.clone()).await?;
        let mut lines = String::new();
        let mut separated = Vec::new();
        for attempt in &report.separated {
            let Failure { code, message, .. } = reason(attempt);
            lines += &format!("\n{} NOT AT ONE INSTANT: {message} ({code})", attempt.volumes.join(", "));
            separated.extend(attempt.volumes.clone());
        }
        let mut failed = Vec::new();
        for attempt in &report.failed {
            let Failure { code, message, .. } = reason(attempt);
            for volume in &attempt.volumes {
                lines += &format!("\n{volume} FAILED: {message} ({code})");
                failed.push(json!({"volume": volume, "code": code.to_string(), "message": message}));
            }
        }
        let succeeded = report.attempted - failed.len() as u64;
        let object = format!("snapshot {name} of {succeeded} of {}", count(report.attempted, "volume"));
        let is_complete = failed.is_empty() && separated.is_empty();
        let created = Value::from_iter(report.snapshots.iter().map(json::of));
        let json = json!({"snapshots": created, "failed": failed, "not_at_one_instant": separated});
        let output = match context.dry_run {
            true => Output::dry_run(&format!("create {object}{lines}")),
            false => Output::new("snapshot.create/1", json, format!("Created {object}{lines}")),
        };
        Ok(output.fail_unless(is_complete))
    }

    async fn snapshot_group(&self, change: &Change) -> Result<Vec<v1::Snapshot>> {
        let request = v1::CreateSnapshotsRequest {
            names: self.names.clone(),
            labels: self.label.iter().cloned().collect(),
            protect_until_ms: self.protect_until,
            request_id: request_id(),
            ..Default::default()
        };
        Ok(change.send(request, Rpc::create_snapshots).await?.unwrap_or_default().snapshots)
    }

    /// Fails with the reason of the first guest that has no snapshots.
    async fn snapshot_guests(&self, change: &Change) -> Result<Vec<v1::Snapshot>> {
        let report = self.send_batch(change, String::new()).await?;
        let Some(first) = report.failed.first() else { return Ok(report.snapshots) };
        let missing = Vec::from_iter(report.failed.iter().flat_map(|attempt| &attempt.volumes));
        let error = reason(first).cause(format!("failed for {}", list(&missing)));
        Err(change.failed_after(&Vec::from_iter(report.snapshots.iter().map(SnapshotName::of)), error))
    }

    async fn run(mut self, context: &Context) -> Result<Output> {
        if self.all {
            return self.snapshot_all(context).await;
        }
        if let Some(name) = &self.name {
            let volumes = self.selection.names(context).await?;
            self.names = volumes.iter().map(|volume| SnapshotName::new(volume, name)).collect();
        } else {
            let control = context.control()?.with_timeout(SEAL_TIMEOUT);
            for name in std::mem::take(&mut self.names) {
                let volumes = volume_or_disks(&control, &name.volume).await?;
                self.names.extend(volumes.iter().map(|volume| SnapshotName::new(volume, &name.snapshot)));
            }
        }
        let is_one_group = self.group || self.names.len() == 1;
        let timeout = if is_one_group { SEAL_TIMEOUT } else { BATCH_TIMEOUT };
        let object = describe(&self.names) + &text_if(self.group, " as a group");
        let change = context.change(&format!("create {object}"))?.with_timeout(timeout);
        let start = Instant::now();
        let snapshots = if is_one_group {
            self.snapshot_group(&change).await?
        } else {
            self.snapshot_guests(&change).await?
        };
        let elapsed = start.elapsed();
        let created = Value::from_iter(snapshots.iter().map(json::of));
        let json = json!({"snapshots": created, "seconds": elapsed.as_secs_f64()});
        let text = format!("Created {object} in {}ms", elapsed.as_millis());
        Ok(change.report(Output::new("snapshot.create/1", json, text)))
    }
}

/// Write a snapshot, or the changes since an older snapshot, to a stream.
///
/// `snapshot import` reads the stream into this or another cluster.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "snapshot export web@monday monday.blkd",
    "snapshot export web@tuesday --from monday tuesday.blkd",
    "snapshot export web@monday - | ssh backup blockctl snapshot import - web",
))]
pub struct Export {
    /// Snapshot to export.
    #[arg(value_name = "VOLUME@SNAPSHOT")]
    name: SnapshotName,
    /// File to create, or - for standard output.
    #[arg(required_unless_present = "output")]
    file: Option<PathBuf>,
    /// Export only the changes since this older snapshot of the volume [default: export all data]
    #[arg(long, value_name = "SNAPSHOT")]
    from: Option<String>,
    /// Alternative to the FILE argument.
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    output: Option<PathBuf>,
    /// Continue an interrupted export to the same file.
    #[arg(long)]
    resume: bool,
    #[command(flatten)]
    socket: NbdSocket,
}

impl Export {
    fn run(self, context: &Context) -> Result<Output> {
        let Export { name, file, from, output, resume, socket } = self;
        let file = file.or(output).expect("clap requires one of them");
        let base = from.map(|from| from.parse().unwrap_or_else(|_| SnapshotName::new(&name.volume, &from)));

        transfer::export(context, &socket.nbd, &name, base.as_ref(), &file, resume)
    }
}

#[derive(clap::Args, Debug)]
pub struct NbdSocket {
    /// NBD socket of the host to transfer the data through. Not used with `--dir`.
    #[arg(long, value_name = "PATH", default_value = "/run/blockd/nbd.sock")]
    nbd: PathBuf,
}

#[derive(clap::Args, Debug)]
pub struct SpaceOptions {
    /// Also measure the space that each snapshot uses, as `volume show --space` does. This can take several seconds.
    #[arg(long)]
    space: bool,
    /// Maximum time to wait for the measurement of each volume.
    #[arg(long, value_name = "DURATION", default_value = "1m", requires = "space")]
    #[arg(value_parser = values::duration)]
    timeout: Duration,
}

impl SpaceOptions {
    /// Measures the volumes of `snapshots` if `--space` was given.
    async fn measure(&self, control: &Control, snapshots: &[v1::Snapshot]) -> Result<SnapshotUsage> {
        let mut usage = SnapshotUsage::default();
        if self.space {
            let mut volumes: Vec<_> =
                snapshots.iter().map(|snapshot| SnapshotName::of(snapshot).volume).collect();
            volumes.dedup();
            for volume in volumes {
                usage.add(space::measure(control, &volume, self.timeout).await?);
            }
        }
        Ok(usage)
    }
}

/// Formats names as `snapshot v@a` or `snapshots v@a, v@b`.
fn describe(names: &[SnapshotName]) -> String {
    format!("snapshot{} {}", text_if(names.len() > 1, "s"), list(names))
}

async fn list_snapshots(context: &Context, volume: Option<String>, options: &SpaceOptions) -> Result<Output> {
    let control = context.control()?;
    let request = v1::ListSnapshotsRequest { volume: volume.unwrap_or_default(), include_cold: false };
    let snapshots = control.call(request, Rpc::list_snapshots).await?.snapshots;
    let usage = options.measure(&control, &snapshots).await?;
    let space_header: &[&str] = if options.space { &["EXCLUSIVE", "SHARED", "FREES"] } else { &[] };
    let header =
        [&["SNAPSHOT", "SIZE"], space_header, &["CREATED", "PURPOSE", "GROUP", "PROTECTED UNTIL", "LABELS"]]
            .concat();
    let rows = snapshots.iter().map(|snapshot| {
        let mut row = vec![SnapshotName::of(snapshot).to_string(), format_size(snapshot.size)];
        if options.space {
            row.extend(usage.get(snapshot).map(space::snapshot_cells).unwrap_or_default());
        }
        let age = if snapshot.sealed { ago(snapshot.created_ms) } else { "in progress".into() };
        row.push(age + &text_if(snapshot.damaged, " (damaged)"));
        row.push(snapshot.purpose().to_string());
        row.extend([group_text(snapshot), protection_text(snapshot), labels_text(&snapshot.labels)]);
        row
    });
    let json = Value::from_iter(snapshots.iter().map(|snapshot| to_json(snapshot, usage.get(snapshot))));
    Ok(usage.flag_incomplete(Output::new(
        "snapshot.list/3",
        json!({"snapshots": json}),
        table(&header, rows) + &text_if(!usage.totals.is_empty(), format!("\n{}", usage.totals)),
    )))
}

async fn show(context: &Context, name: &SnapshotName, options: &SpaceOptions) -> Result<Output> {
    let control = context.control()?;
    let snapshot =
        control.call(v1::ShowSnapshotRequest { name: Some(name.clone()) }, Rpc::show_snapshot).await?;
    let usage = options.measure(&control, std::slice::from_ref(&snapshot)).await?;
    Ok(usage.flag_incomplete(format_snapshot(&snapshot, usage.get(&snapshot))))
}

fn group_text(snapshot: &v1::Snapshot) -> String {
    text_if(snapshot.group != 0, snapshot.group.to_string())
}

fn protection_text(snapshot: &v1::Snapshot) -> String {
    text_if(snapshot.protect_until_ms != 0, format_date(snapshot.protect_until_ms))
}

fn to_json(snapshot: &v1::Snapshot, usage: Option<&v1::SnapshotSpace>) -> Value {
    let mut json = json::of(snapshot);
    if let Some(usage) = usage {
        json["space"] = json::of(usage);
    }
    json
}

fn format_snapshot(snapshot: &v1::Snapshot, usage: Option<&v1::SnapshotSpace>) -> Output {
    let text = details(&[
        ("Snapshot", SnapshotName::of(snapshot).to_string()),
        (
            "State",
            if snapshot.damaged {
                "damaged"
            } else if snapshot.sealed {
                "ready"
            } else {
                "in progress"
            }
            .into(),
        ),
        ("Created", format!("{} ({})", format_date(snapshot.created_ms), ago(snapshot.created_ms))),
        ("Purpose", snapshot.purpose().to_string()),
        ("Size", format_size(snapshot.size)),
        (
            "Referenced",
            usage.map(|usage| space::referenced_text(usage.referenced, usage.exclusive)).unwrap_or_default(),
        ),
        ("Deleting frees", usage.map(|usage| format_size(usage.freed_by_delete)).unwrap_or_default()),
        ("Required by", usage.map(space::required_by).unwrap_or_default()),
        ("Consistency", if snapshot.marks().quiesced { "quiesced" } else { "crash-consistent" }.into()),
        ("Protected until", protection_text(snapshot)),
        ("Labels", labels_text(&snapshot.labels)),
        ("Group", group_text(snapshot)),
        ("Clones", list(&snapshot.clones)),
        ("Plan", snapshot.policy.clone()),
        ("ID", hex::encode(&snapshot.id)),
        ("Unconfirmed on", text_if(snapshot.unconfirmed > 0, count(snapshot.unconfirmed, "drive"))),
    ]);
    Output::new("snapshot.show/3", to_json(snapshot, usage), text)
}

async fn rename(context: &Context, name: &SnapshotName, new_name: &str) -> Result<Output> {
    let to = new_name.strip_prefix(&format!("{}@", name.volume)).unwrap_or(new_name).to_owned();
    let outcome = format!("snapshot {name} to {}@{to}", name.volume);
    let change = context.change(&format!("rename {outcome}"))?;
    let request = v1::RenameSnapshotRequest { name: Some(name.clone()), to, request_id: request_id() };
    change.send(request, Rpc::rename_snapshot).await?;
    Ok(change.done("snapshot.rename/1", format!("Renamed {outcome}")))
}

async fn delete(context: &Context, names: &[SnapshotName]) -> Result<Output> {
    let change = context.destructive_change(&format!("delete {}", describe(names)), &list(names))?;
    for (index, name) in names.iter().enumerate() {
        let request = v1::DeleteSnapshotRequest {
            name: Some(name.clone()),
            request_id: request_id(),
            ..Default::default()
        };
        let result = change.send(request, Rpc::delete_snapshot).await;
        result.map_err(|error| change.failed_after(&names[..index], error))?;
    }
    Ok(change.done("snapshot.delete/1", format!("Deleted {}", describe(names))))
}

/// Protects a snapshot until `until_ms` (since the Unix epoch). 0 removes the protection.
async fn protect(
    context: &Context,
    name: &SnapshotName,
    until_ms: u64,
    force: Option<String>,
) -> Result<Output> {
    let (verb, past_tense, object) = match until_ms {
        0 => ("remove", "Removed", format!("the protection of snapshot {name}")),
        _ => ("protect", "Protected", format!("snapshot {name} until {}", format_date(until_ms))),
    };
    let change = context.change(&format!("{verb} {object}"))?;
    let name = Some(name.clone());
    let force = force.unwrap_or_default();
    let request = v1::ProtectSnapshotRequest { name, until_ms, force, request_id: request_id() };
    change.send(request, Rpc::protect_snapshot).await?;
    Ok(change.done("snapshot.protect/1", format!("{past_tense} {object}")))
}

async fn label(context: &Context, name: &SnapshotName, labels: &[String]) -> Result<Output> {
    let mut set = std::collections::BTreeMap::new();
    let mut remove = Vec::new();
    for label in labels {
        if let Some((key, value)) = label.split_once('=') {
            set.insert(key.into(), value.into());
        } else if let Some(key) = label.strip_suffix('-') {
            remove.push(key.to_owned());
        } else {
            let fix = "use KEY=VALUE to set a label, or KEY- to remove one";
            return Err(Failure::usage(format!("invalid label \"{label}\""), fix));
        }
    }
    let change = context.change(&format!("update the labels of snapshot {name}: {}", list(labels)))?;
    let request = v1::LabelSnapshotRequest {
        name: Some(name.clone()),
        set,
        remove,
        request_id: request_id(),
        ..Default::default()
    };
    change.send(request, Rpc::label_snapshot).await?;
    Ok(change.done("snapshot.label/1", format!("Updated the labels of snapshot {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn show_omits_properties_that_are_not_set() {
        let snapshot = v1::Snapshot {
            name: Some(SnapshotName::new("v", "a")),
            sealed: true,
            purpose: v1::SnapshotPurpose::Safety.into(),
            created_ms: 951_782_400_000,
            protect_until_ms: 1_795_316_645_000,
            labels: [("app".into(), "db".into())].into(),
            ..Default::default()
        };
        let Output { text, json, .. } = format_snapshot(&snapshot, None);
        for line in [
            "Snapshot:         v@a\n",
            "Created:          2000-02-29 (",
            "Purpose:          safety\n",
            "Protected until:  2026-11-22T03:04:05Z\n",
            "Labels:           app=db",
        ] {
            assert!(text.contains(line), "{text}");
        }
        assert!(!text.contains("Clones") && !text.contains("Unconfirmed"));
        assert_eq!(json["group"], Value::Null);
        assert_eq!(json["labels"]["app"], "db");
    }
}
