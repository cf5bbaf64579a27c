//! `blockctl drive`.

use super::job::{self, DrainOptions, OptionalWait, Waiting};
use super::{cluster, pool, procedure};
use crate::local;
use crate::prelude::*;
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use proto::limits::SLICES_MAX;

/// Outlasts the leader's wait for the node, first for the checks and then for the growth.
const GROW_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for the checks of a new device and for its mount.
const ADD_TIMEOUT: Duration = Duration::from_secs(120);
/// How long `drive add` waits for the leader to clear the errors.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a confirmation waits for the list of drives. A drive can be added without a leader.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the drives of all hosts, or the devices of a host that could become drives.
    #[command(visible_alias = "ls", after_help = examples!("drive list", "drive list --available --host n3"))]
    List {
        /// List the block devices of this host instead, with the reason why a device cannot be added. This needs
        /// no cluster.
        #[arg(long)]
        available: bool,
        /// With `--available`, list the devices of this host instead.
        #[arg(long = "host", value_name = "HOST", requires = "available")]
        node: Option<String>,
        /// List the copies that belong to no volume instead, and the volumes that a metadata recovery has found.
        ///
        /// TO ERASE counts copies of deleted volumes and moved chunks whose host has not yet confirmed erasing
        /// them. KEPT counts old copies that may have the only intact version of a block, with their size. UNKNOWN
        /// counts copies that this cluster has no record of; they are left untouched.
        #[arg(long, conflicts_with_all = ["available", "node"])]
        orphans: bool,
    },
    /// Show a drive's state, usage, errors and last scrub.
    #[command(after_help = examples!("drive show 3fa8"))]
    Show {
        /// The drive, as HOST:PATH or by a unique prefix of its ID.
        drive: String,
    },
    Add(Add),
    Replace(Replace),
    Set(pool::SetDrives),
    /// Use the space that was added to a drive's device.
    ///
    /// Enlarge the logical volume, partition, virtual disk or file first. The drive keeps serving, and can never shrink
    /// again. If the command is interrupted, run it again.
    #[command(after_help = examples!("drive grow 3fa8"))]
    Grow {
        /// The drive, as HOST:PATH or by a unique prefix of its ID.
        drive: String,
        /// Use the added space even if it holds a file system or other known data. The reason is logged.
        #[arg(long, value_name = "REASON")]
        force: Option<String>,
    },
    /// Verify all data on a drive now, and repair its bad blocks from other copies.
    ///
    /// The job keeps the drive busy for at most half of the time. It starts over if the drive is mounted again.
    #[command(after_help = examples!("drive scrub 3fa8 --wait"))]
    Scrub {
        /// The drive, as HOST:PATH or by a unique prefix of its ID.
        drive: String,
        #[command(flatten)]
        wait: OptionalWait,
    },
    /// Reset a drive's error counts, which ends its warning until the next error.
    ///
    /// The data on the drive does not change. Run this after a scrub has found nothing more, or after you have fixed the cause.
    #[command(after_help = examples!("drive clear 3fa8"))]
    Clear {
        /// The drive, as HOST:PATH or by a unique prefix of its ID.
        drive: String,
    },
    /// Move all copies off a drive.
    ///
    /// Volumes stay online and fully replicated. The drive receives no new copies until the drain is
    /// undone.
    #[command(after_help = examples!("drive drain 3fa8 --wait", "drive drain 3fa8 --undo"))]
    Drain {
        /// The drive, as HOST:PATH or by a unique prefix of its ID.
        drive: String,
        #[command(flatten)]
        drain: DrainOptions,
    },
    /// Remove a drained drive from the cluster.
    #[command(visible_alias = "rm", after_help = examples!("drive remove 3fa8"))]
    Remove {
        /// The drive, as HOST:PATH or by a unique prefix of its ID.
        drive: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::List { orphans: true, .. } => cluster::orphans::list(context).await,
            Command::List { available: false, .. } => Ok(format_list(&list(context).await?)),
            Command::List { available: true, node, .. } => list_available(context, node).await,
            Command::Show { drive } => Ok(format_drive(&find(context, &drive).await?)),
            Command::Add(args) => args.run(context).await,
            Command::Replace(args) => args.run(context).await,
            Command::Set(args) => args.run(context).await,
            Command::Grow { drive, force } => grow(context, &drive, force).await,
            Command::Scrub { drive, wait } => scrub(context, &drive, &wait).await,
            Command::Clear { drive } => clear(context, &drive).await,
            Command::Drain { drive, drain } => {
                let id = find(context, &drive).await?.id;
                let request =
                    v1::DrainDriveRequest { drive: id, drain: !drain.undo, request_id: request_id() };
                let target = format!("drive {}", drive_id(id));
                drain.run(context, "drive.drain/2", &target, request, Rpc::drain_drive).await
            }
            Command::Remove { drive } => {
                let id = find(context, &drive).await?.id;
                let change = context.destructive_change(&format!("remove drive {}", drive_id(id)), &drive)?;
                let request = v1::RemoveDriveRequest { drive: id, request_id: request_id() };
                change.send(request, Rpc::remove_drive).await?;
                Ok(change.done("drive.remove/1", format!("Removed drive {}", drive_id(id))))
            }
        }
    }
}

/// Format a drive and add it to a host.
///
/// The device is on this host, unless `--host` names another. `drive list --available` shows the unused devices.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("drive add /dev/nvme0n1 --host n3", "drive add /dev/sdb --force 'old LVM disk'"))]
pub struct Add {
    /// Block device or file to use as a drive.
    path: PathBuf,
    /// Name or ID of the host that has the device [default: this host]
    #[arg(long = "host", value_name = "HOST", conflicts_with = "socket")]
    node: Option<String>,
    /// With `--host`, refuse the device unless it has this serial number.
    #[arg(long, requires = "node", conflicts_with = "socket")]
    serial: Option<String>,
    /// Path of blockd's admin socket.
    #[arg(long, value_name = "PATH", default_value = local::DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Add a drive that is already formatted, and keep its data. The drive may come from another host of the
    /// cluster that is down. For a drive that has failed, this also resets the counts of its retries and I/O errors.
    #[arg(long)]
    no_format: bool,
    /// Format the drive even if it holds a file system or other known data. The reason is logged.
    #[arg(long, value_name = "REASON")]
    force: Option<String>,
    /// Put the drive into this pool instead of the default pool.
    #[arg(long)]
    pool: Option<String>,
    /// Divide the drive into this many slices, from 1 to 8, so that as many shards can serve it [default: up to 4 for a
    /// large NVMe device, depending on the host's cores, and otherwise 1]
    #[arg(long, value_name = "N", conflicts_with = "no_format")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=i64::from(SLICES_MAX)))]
    slices: Option<u8>,
}

/// Returns true unless the cluster is known to have a drive.
async fn may_be_first(context: &Context) -> bool {
    let Ok(control) = context.control() else { return true };
    let listed = control.with_timeout(LIST_TIMEOUT).call(v1::ListDrivesRequest {}, Rpc::list_drives).await;
    listed.unwrap_or_default().drives.is_empty()
}

impl Add {
    async fn run(self, context: &Context) -> Result<Output> {
        // The default socket belongs to this machine's own blockd, which is not part of a development cluster.
        if self.node.is_none() && context.dir.is_some() && self.socket.as_os_str() == local::DEFAULT_SOCKET {
            let fix = "name the host that gets the drive, such as --host n1";
            return Err(Failure::usage("--dir requires --host", fix));
        }
        // blockd has a different working directory.
        let path =
            std::path::absolute(&self.path).map_err(|error| Failure::io(self.path.display(), &error))?;
        let path = path.display().to_string();
        if let Some(name) = &self.pool {
            pool::find(context, name).await?;
        }
        let (place, serial) = match &self.node {
            Some(node) if self.is_remote(context) => {
                identify(context, node, &path, self.serial.clone()).await?
            }
            Some(node) => (format!("{path} on host {node}"), String::new()),
            None => (path.clone() + &label_of(local_devices().unwrap_or_default(), &path), String::new()),
        };
        let preview = match self.no_format {
            true => context.preview(&format!("add drive {place}")),
            false => {
                let risk = text_if(
                    !context.dry_run && may_be_first(context).await,
                    ". Until a second host has a drive, volumes have one copy, and a failed drive loses their data",
                );
                context.confirm(&format!("format {place} and add it as a drive{risk}"), &path)?
            }
        };
        if !self.no_format {
            consent(context, self.node.as_deref(), &path, self.force.is_some()).await;
        }
        let slices = self.slices.map_or(0, u32::from);
        let Some(added) = self.send(context, path.clone(), serial, slices).await? else {
            return Ok(preview.unwrap_or_default());
        };
        let id = drive_id(added.drive);
        let size =
            format_size(added.capacity) + &text_if(added.slices > 1, format!(", {} slices", added.slices));
        let mut text = format!("Added drive {id} at {path} ({size})");
        text += &text_if(added.slices < slices && slices > 1, ". This host's blockd is too old for slices");
        if self.no_format {
            // Adding a drive needs no leader. Without one, the warning stays and names its own remedy.
            let cleared = tokio::time::timeout(CLEAR_TIMEOUT, clear_io_errors(context, &id)).await;
            text += &text_if(matches!(cleared, Ok(Ok(true))), ". Its I/O errors were cleared");
        }
        // A drive that the cluster knew already has kept its pool.
        let known = match self.pool.filter(|_| self.no_format) {
            Some(wanted) => find(context, &id).await.ok().filter(|drive| drive.pool != wanted),
            None => None,
        };
        text.extend(
            known.map(|drive| format!(". It stays in pool {}; see blockctl drive set --pool", drive.pool)),
        );
        Ok(Output::new(
            "drive.add/1",
            json!({"id": id, "path": path, "capacity_bytes": added.capacity, "slices": added.slices.max(1)}),
            text,
        ))
    }

    /// All nodes of a development cluster are on this host, but their admin sockets check no serial number.
    fn is_remote(&self, context: &Context) -> bool {
        context.dir.is_none() || self.serial.is_some()
    }

    /// Asks the leader for another host, and otherwise the admin socket. Returns `None` if a dry run has passed.
    async fn send(
        &self,
        context: &Context,
        path: String,
        serial: String,
        slices: u32,
    ) -> Result<Option<v1::AddDriveResponse>> {
        let force = self.force.clone().unwrap_or_default();
        let pool = self.pool.clone().unwrap_or_default();
        let no_format = self.no_format;
        if let Some(node) = self.node.clone().filter(|_| self.is_remote(context)) {
            let request = v1::AddDeviceRequest { node, path, serial, force, pool, slices, no_format };
            let added =
                context.change("add a drive")?.patient(ADD_TIMEOUT).send(request, Rpc::add_device).await?;
            return Ok(added.map(|v1::DeviceAdded { drive, capacity, slices }| v1::AddDriveResponse {
                drive,
                capacity,
                slices,
            }));
        }
        let socket = local::socket_of(context, self.node.as_deref(), &self.socket)?;
        let mut blockd = BlockdAdminClient::new(local::connect_socket(&socket).await?);
        let request = v1::AddDriveRequest { path, format: !no_format, force, slices, pool };
        local::outcome(blockd.add_drive(local::request(context, request)).await)
    }
}

/// Replace a working, failed or missing drive with another device of its host.
///
/// The command formats the device and adds it to the old drive's pool. A job then drains and removes the old drive,
/// while volumes stay online. `drive list --available --host HOST` shows the unused devices.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("drive replace node02:/dev/nvme0n1 /dev/nvme1n1"))]
pub struct Replace {
    /// The old drive, as HOST:PATH or by a unique prefix of its ID.
    drive: String,
    /// Absolute path of the new device on the old drive's host.
    path: String,
    /// Refuse the new device unless it has this serial number.
    #[arg(long)]
    serial: Option<String>,
    /// Format the device even if it holds a file system or other known data. The reason is logged.
    #[arg(long, value_name = "REASON")]
    force: Option<String>,
    #[command(flatten)]
    waiting: Waiting,
}

impl Replace {
    async fn run(self, context: &Context) -> Result<Output> {
        let Replace { drive, path, serial, force, waiting } = self;
        let old = find(context, &drive).await?;
        let path = path.strip_prefix(&format!("{}:", old.node_name)).map_or(path.clone(), String::from);
        let disk = old.hardware.map(|disk| format!(" ({disk})")).unwrap_or_default();
        let (place, serial) = identify(context, &old.node_name, &path, serial).await?;
        let action = format!("format {place}, and replace {}{disk} with it", old.path);
        let change = context.destructive_change(&action, &path)?.patient(ADD_TIMEOUT);
        consent(context, Some(&old.node_name), &path, force.is_some()).await;
        let force = force.unwrap_or_default();
        let request = v1::ReplaceDriveRequest { drive: old.id, path, serial, force };
        let Some(job) = change.send(request, Rpc::replace_drive).await? else { return Ok(change.preview()) };
        procedure::follow(context, "drive.replace/1", job, waiting).await
    }
}

/// Lets this host's blockd format `path`, if `node` is this host or is not given. Without root's consent, the helper gives it
/// only an empty disk.
async fn consent(context: &Context, node: Option<&str>, path: &str, overwrite: bool) {
    if context.dry_run || context.dir.is_some() {
        return;
    }
    if let Some(node) = node {
        let own = local::status(Path::new(local::DEFAULT_SOCKET)).await;
        if !own.is_ok_and(|own| own.name == node) {
            return;
        }
    }
    // blockd gets the same error, and explains it better.
    let _ = os::helper::consent(Path::new(path), overwrite);
}

async fn grow(context: &Context, query: &str, force: Option<String>) -> Result<Output> {
    let drive = find(context, query).await?.id;
    let id = drive_id(drive);
    let change =
        context.risky_change(&format!("grow drive {id}"), query, force.is_some())?.patient(GROW_TIMEOUT);
    let request = v1::GrowDriveRequest { drive, force: force.unwrap_or_default() };
    let Some(grown) = change.send(request, Rpc::grow_drive).await? else { return Ok(change.preview()) };
    let [added, capacity] = [grown.added, grown.capacity].map(format_size);
    let text = match grown.added {
        0 => format!(
            "Drive {id} ({capacity}) already uses its device to within 16 MiB. Check the size with lsblk"
        ),
        _ => format!("Grew drive {id} by {added} to {capacity}"),
    };
    Ok(Output::new("drive.grow/1", json::of(&grown), text))
}

async fn scrub(context: &Context, query: &str, wait: &OptionalWait) -> Result<Output> {
    let drive = find(context, query).await?.id;
    let change = context.change(&format!("scrub drive {}", drive_id(drive)))?;
    let request = v1::ScrubDriveRequest { drive, request_id: request_id() };
    let Some(started) = change.send(request, Rpc::scrub_drive).await? else { return Ok(change.preview()) };
    wait.finish(change.control(), started.id, job::started("drive.scrub/1", &started)).await
}

async fn clear(context: &Context, query: &str) -> Result<Output> {
    let drive = find(context, query).await?;
    let object = format!("the errors of drive {}: {}", drive_id(drive.id), drive.errors.unwrap_or_default());
    let change = context.change(&format!("clear {object}"))?;
    let request = v1::ClearDriveErrorsRequest { drive: drive.id, request_id: request_id() };
    change.send(request, Rpc::clear_drive_errors).await?;
    Ok(change.done("drive.clear/1", format!("Cleared {object}")))
}

/// Clears the errors of a drive that was added again, and returns whether it did. A repaired connection does not
/// explain corrupt data, so a drive with checksum errors keeps all its counts.
async fn clear_io_errors(context: &Context, id: &str) -> Result<bool> {
    let has_only_io_errors = find(context, id).await?.errors.is_some_and(|errors| errors.checksum == 0);
    if has_only_io_errors {
        clear(context, id).await?;
    }
    Ok(has_only_io_errors)
}

pub(super) async fn list(context: &Context) -> Result<Vec<v1::Drive>> {
    Ok(context.control()?.call(v1::ListDrivesRequest {}, Rpc::list_drives).await?.drives)
}

fn local_devices() -> Result<v1::HostDevices> {
    let devices = os::devices::inventory::list().map_err(|error| Failure::io("the block devices", &error))?;
    let devices = devices.into_iter().map(|device| v1::HostDevice {
        path: device.path.display().to_string(),
        model: device.model,
        serial: device.serial,
        size: device.size,
        available: device.reason.is_none(),
        is_only_occupied: device.is_only_occupied,
        has_blockd_drive: device.signature.as_deref() == Some(os::devices::signature::BLOCKD),
        signature: device.signature,
        reason: device.reason,
    });
    Ok(v1::HostDevices { devices: devices.collect() })
}

async fn remote_devices(context: &Context, node: String) -> Result<v1::HostDevices> {
    // The node waits for a device that hangs, so the attempt must not be repeated.
    let control = context.control()?.patient(client::control::DEFAULT_TIMEOUT);
    Ok(control.call(v1::ListDevicesRequest { node }, Rpc::list_devices).await?)
}

/// Returns a device's description for the confirmation, and the serial number that the node must then find.
async fn identify(
    context: &Context,
    node: &str,
    path: &str,
    pin: Option<String>,
) -> Result<(String, String)> {
    let listed = remote_devices(context, node.into()).await?;
    let found = listed.devices.iter().find(|device| device.path == path);
    let serial = pin.or_else(|| found?.serial.clone());
    let place = format!("{path}{} on host {node}", label_of(listed, path));
    Ok((place, serial.unwrap_or_default()))
}

/// Returns the size, the model and the serial number of a listed device in parentheses, so that a typo in `path` shows.
fn label_of(listed: v1::HostDevices, path: &str) -> String {
    let Some(device) = listed.devices.into_iter().find(|device| device.path == path) else {
        return String::new();
    };
    let serial = device.serial.map(|serial| format!("serial {serial}"));
    let parts = [Some(format_size(device.size)), device.model, serial];
    format!(" ({})", Vec::from_iter(parts.into_iter().flatten()).join(", "))
}

async fn list_available(context: &Context, node: Option<String>) -> Result<Output> {
    let listed = match node {
        Some(node) => remote_devices(context, node).await?,
        None => local_devices()?,
    };
    let json = json::of(&listed);
    let text = columns!(for device in listed.devices => {
        "PATH" => device.path,
        "MODEL" => device.model.unwrap_or_default(),
        "SERIAL" => device.serial.unwrap_or_default(),
        "SIZE" => format_size(device.size),
        "AVAILABLE" => device.reason.map_or("yes".into(), |reason| format!("no: {reason}")),
    });
    Ok(Output::new("drive.available/1", json, text))
}

/// Finds the only drive whose ID, or that of one of its slices, starts with `query`, or whose path or `HOST:PATH` equals it.
pub(super) async fn find(context: &Context, query: &str) -> Result<v1::Drive> {
    let mut drives = list(context).await?;
    let matches = |id| drive_id(id).starts_with(&query.to_lowercase());
    drives.retain(|drive| {
        let has_path = drive.path == query || format!("{}:{}", drive.node_name, drive.path) == query;
        has_path || matches(drive.id) || drive.slices.iter().any(|slice| matches(slice.id))
    });
    match drives.len() {
        0 => Err(Failure::new(ErrorCode::NOT_FOUND, format!("drive \"{query}\" not found"))
            .cause("no drive has this ID prefix or path")
            .fix("blockctl drive list")),
        1 => Ok(drives.remove(0)),
        n => Err(Failure::usage(
            format!("\"{query}\" matches {n} drives"),
            "name the drive as HOST:PATH, or give more digits of its ID",
        )),
    }
}

fn disk_of(drive: &v1::Drive) -> String {
    drive.hardware.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn flush_of(drive: &v1::Drive) -> String {
    let latency = drive.flush_micros.map(|micros| crate::output::figures::latency(f64::from(micros) / 1e6));
    Vec::from_iter(latency.into_iter().chain(drive.slow_flushes.then(|| "(slow)".to_owned()))).join(" ")
}

/// Describes the use of a drive's history memory, and names the volume that takes the most.
pub(super) fn history_memory_text(memory: &v1::HistoryMemory) -> String {
    let [used, limit, share] = [memory.used, memory.limit, memory.volume_bytes].map(format_size);
    let user = text_if(!memory.volume.is_empty(), format!(", {share} for volume {}", memory.volume));
    format!("{used} of {limit} ({}){user}", crate::output::figures::percent(memory.used, memory.limit))
}

fn error_counts(drive: &v1::Drive) -> String {
    let v1::DriveErrors { read, write, checksum, .. } = drive.errors.unwrap_or_default();
    format!("{read}/{write}/{checksum}")
}

fn errors_text(drive: &v1::Drive) -> String {
    let Some(errors) = drive.errors else { return "none".into() };
    format!("{errors}\nthe first {}, the latest {}", ago(errors.first_ms), ago(errors.last_ms))
}

fn last_scrub_text(drive: &v1::Drive) -> String {
    let Some(v1::ScrubResult { ended_ms, bad_blocks }) = drive.last_scrub else { return "none yet".into() };
    format!("{} ({}), found {}", format_date(ended_ms), ago(ended_ms), count(bad_blocks, "bad block"))
}

fn format_list(drives: &[v1::Drive]) -> Output {
    let has_pools = drives.iter().any(|drive| drive.pool != pool::DEFAULT_POOL);
    let has_flushes = drives.iter().any(|drive| !flush_of(drive).is_empty());
    let has_errors = drives.iter().any(|drive| drive.errors.is_some());
    let has_disks = drives.iter().any(|drive| drive.hardware.is_some());
    let unused = |bytes: u64| text_if(bytes > 0, format!(" (+{} unused)", format_size(bytes)));
    let text = columns!(for drive in drives => {
        "ID" => drive_id(drive.id),
        "HOST" => drive.node_name,
        "PATH" => drive.path,
        "STATE" => drive.state(),
        "CHUNKS" => drive.replicas,
        "VOLUMES" => drive.volumes,
        "USED" => format_size(drive.used),
        "CAPACITY" => format_size(drive.capacity) + &unused(drive.grown_by),
        "READ/WRITE/CHECKSUM ERRORS" if has_errors => error_counts(drive),
        "FLUSH" if has_flushes => flush_of(drive),
        "POOL" if has_pools => drive.pool,
        "MEDIA" if has_pools => text_if(drive.media != 0, drive.media().to_string()),
        "DISK" if has_disks => disk_of(drive),
    });
    Output::new("drive.list/1", json::of(&v1::Drives { drives: drives.to_vec() }), text)
}

fn format_drive(drive: &v1::Drive) -> Output {
    let text = details(&[
        ("Drive", drive_id(drive.id)),
        ("Host", drive.node_name.clone()),
        ("Path", drive.path.clone()),
        ("Disk", disk_of(drive)),
        ("Pool", drive.pool.clone()),
        ("Media", text_if(drive.media != 0, drive.media().to_string())),
        ("Flush", flush_of(drive)),
        ("State", format!("{}{}", drive.state(), lasting(drive.down_since_ms))),
        ("Usage", format!("{} of {}", format_size(drive.used), format_size(drive.capacity))),
        (
            "Unused",
            text_if(
                drive.grown_by > 0,
                format!("{} (`blockctl drive grow` adds it)", format_size(drive.grown_by)),
            ),
        ),
        ("History memory", drive.history_memory.as_ref().map(history_memory_text).unwrap_or_default()),
        ("Chunks", format!("{} (from {})", drive.replicas, count(drive.volumes, "volume"))),
        (
            "Scrub",
            drive.scrub_percent.map(|percent| format!("{percent}% of the current pass")).unwrap_or_default(),
        ),
        ("Last scrub", last_scrub_text(drive)),
        ("Errors", errors_text(drive)),
        ("Bad blocks", text_if(drive.bad_blocks > 0, format!("{} not repaired", drive.bad_blocks))),
    ]);
    let rows = drive.slices.iter().map(|slice| {
        let used = format_size(slice.used);
        let capacity = format_size(slice.capacity);
        [drive_id(slice.id), slice.state().to_string(), slice.replicas.to_string(), used, capacity]
    });
    let slices = table(&["SLICE", "STATE", "CHUNKS", "USED", "CAPACITY"], rows);
    let slices = text_if(!drive.slices.is_empty(), format!("\n\n{slices}"));
    Output::new("drive.show/1", json::of(drive), text + &slices)
}
