//! The parts of `blockctl volume attach`, `detach` and `resize` that concern block devices.

use crate::local::{self, LocalNode};
use crate::prelude::*;
use crate::runtime::runtime;
use grpc::v1::ErrorDetail;
use kernel_devices::{Error, Mapping, Method, Options, Problem, Status};

/// Replaces `/dev/blockd`, so that tests and several nodes on one host do not share links.
const LINK_DIR_VARIABLE: &str = "BLOCKD_LINK_DIR";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum MethodChoice {
    /// ublk on Linux 6.16 or later, else nbd, else fuse.
    Auto,
    /// blockd serves the device directly. Before Linux 6.16, the volume cannot grow while it is mapped.
    Ublk,
    /// The kernel's NBD client.
    Nbd,
    /// A loop device on a FUSE file. It is the slowest, but needs neither kernel module.
    Fuse,
}

/// The arguments of `volume attach --device`.
#[derive(clap::Args, Debug)]
pub struct Map {
    /// Name of the volume, or VOLUME@SNAPSHOT.
    #[arg(required_unless_present = "list")]
    pub name: Option<String>,
    /// List the sockets of this host instead, or with `--device` its block devices.
    #[arg(long, conflicts_with_all = ["name", "method", "read_only", "no_scan", "persistent"])]
    list: bool,
    /// Kernel interface of the block device.
    #[arg(long, value_enum, default_value = "auto")]
    method: MethodChoice,
    /// Refuse writes. A snapshot is always read-only.
    #[arg(long)]
    pub read_only: bool,
    /// Keep udev from probing the contents, so that this host does not activate a guest's LVM or RAID.
    #[arg(long)]
    no_scan: bool,
    /// Write to the volume only while this file exists. Other writes stay in this host's memory, and are lost with the
    /// device. The Proxmox VE plugin uses this to migrate TPM state.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["list", "method", "read_only", "persistent"])]
    owner_file: Option<PathBuf>,
    /// Also write before the owner file has first appeared, because no other host uses the volume yet.
    #[arg(long, requires = "owner_file")]
    first_owner: bool,
    /// Also create the block device at every boot, for /etc/fstab.
    #[arg(long)]
    persistent: bool,
    #[command(flatten)]
    pub node: LocalNode,
}

impl Map {
    pub fn run(self, context: &Context) -> Result<Output> {
        let socket = self.node.admin_socket(context)?;
        let Some(name) = self.name.as_deref() else { return list(&socket) };
        let failed = |error| convert(error, "map", name);
        let mapping = Mapping::new(&socket, name).map_err(failed)?;
        if mapping.status().map_err(failed)?.is_none() {
            // The mapper would wait for blockd, but a user should learn at once that it is not running.
            runtime()?.block_on(local::connect_socket(&socket))?;
        }
        let target = runtime()?.block_on(look_up(context, name, self.read_only))?;
        if let Some(preview) = context.preview(&format!("map {name}")) {
            return Ok(preview);
        }
        let status = mapping.map(self.options(context, target)?, self.persistent).map_err(failed)?;
        let text = format!(
            "Mapped {name} at {} ({}, {}, {}{})",
            link(&status).display(),
            device(&status).unwrap_or_default().display(),
            method(&status).unwrap_or_default(),
            exact_size(status.record.size),
            text_if(status.record.read_only, ", read-only"),
        );
        Ok(Output::new("volume.map/1", to_json(&status), text))
    }

    fn options(&self, context: &Context, target: Option<String>) -> Result<Options> {
        let endpoints = context.control().map(|control| control.endpoints()).unwrap_or_default();
        let link_dir = std::env::var_os(LINK_DIR_VARIABLE).unwrap_or(kernel_devices::DEFAULT_LINK_DIR.into());
        let owner_file = self.owner_file.as_ref().map(std::path::absolute).transpose();
        Ok(Options {
            method: match self.method {
                // Only FUSE passes the writes through the mapper.
                MethodChoice::Auto if self.owner_file.is_some() => Some(Method::Fuse),
                MethodChoice::Auto => None,
                MethodChoice::Ublk => Some(Method::Ublk),
                MethodChoice::Nbd => Some(Method::Nbd),
                MethodChoice::Fuse => Some(Method::Fuse),
            },
            read_only: self.read_only,
            no_scan: self.no_scan,
            owner_file: owner_file.map_err(|error| Failure::io("--owner-file", &error))?,
            first_owner: self.first_owner,
            published: None,
            target,
            metads: endpoints.into_iter().filter(|at| client::control::is_socket(at)).collect(),
            link_dir: std::path::absolute(link_dir)
                .map_err(|error| Failure::io(LINK_DIR_VARIABLE, &error))?,
        })
    }
}

/// Returns the id of the volume or snapshot that has this name now. Mapping must also work on a host without access
/// to the admin API, so a failure only means that the id is unknown.
///
/// It refuses to write to a share, which a vhost-user guest would otherwise learn only when it connects.
pub async fn look_up(context: &Context, name: &str, read_only: bool) -> Result<Option<String>> {
    let Ok(control) = context.control().map(|control| control.with_timeout(LOOKUP_TIMEOUT)) else {
        return Ok(None);
    };
    if let Some((volume, snapshot)) = name.split_once('@') {
        let name = Some(v1::SnapshotName { volume: volume.into(), snapshot: snapshot.into() });
        let found = control.call(v1::ShowSnapshotRequest { name }, Rpc::show_snapshot).await;
        return Ok(found.ok().map(|found| hex::encode(found.id)));
    }
    let Ok(volume) = control.volume(name).await else { return Ok(None) };
    if volume.share.is_some() && !read_only {
        return Err(Failure::new(ErrorCode::VOLUME_IS_SHARE, format!("Volume {name} is a share"))
            .cause("only its server can use it as a disk")
            .fix(format!("mount it as `blockctl share show {name}` describes, or attach a clone of it")));
    }
    Ok(Some(volume.id.to_string()))
}

fn link(status: &Status) -> PathBuf {
    status.record.options.link_dir.join(&status.name)
}

fn device(status: &Status) -> Option<PathBuf> {
    status.record.device.map(kernel_devices::Device::path)
}

fn method(status: &Status) -> Option<String> {
    status.record.device.map(|device| device.method.to_string())
}

fn to_json(status: &Status) -> Value {
    let Status { name, persistent, record } = status;
    json!({
        "name": name, "device": device(status).map(|path| path.display().to_string()),
        "link": link(status).display().to_string(), "method": method(status), "size_bytes": record.size,
        "read_only": record.read_only, "persistent": persistent, "state": record.phase.to_string(),
        "owner_file": record.options.owner_file.as_ref().map(|path| path.display().to_string()),
        "error": record.problem.as_ref().map(Problem::to_string),
    })
}

fn list(socket: &Path) -> Result<Output> {
    let mappings = kernel_devices::list(socket).map_err(|error| convert(error, "list", "the mappings"))?;
    let problem =
        |record: &kernel_devices::Record| record.problem.as_ref().map(|problem| format!(": {problem}"));
    let text = columns!(for status in &mappings => {
        "NAME" => status.name,
        "DEVICE" => device(status).unwrap_or_default().display(),
        "METHOD" => method(status).unwrap_or_default(),
        "SIZE" => text_if(status.record.size > 0, exact_size(status.record.size)),
        "MODE" => if status.record.read_only { "ro" } else { "rw" },
        "PERSISTENT" => if status.persistent { "yes" } else { "no" },
        "STATE" => format!("{}{}", status.record.phase, problem(&status.record).unwrap_or_default()),
    });
    let text = if mappings.is_empty() { "No volume is mapped on this host" } else { &text };
    let json = json!({"mappings": Value::from_iter(mappings.iter().map(to_json))});
    Ok(Output::new("volume.map.list/1", json, text))
}

/// The arguments of `volume detach --device`.
#[derive(clap::Args, Debug)]
pub struct Unmap {
    /// Name of the volume, or VOLUME@SNAPSHOT.
    pub name: String,
    /// Detach the volume even if it is in use. The requests of a vhost-user guest then hang. The users of a block device
    /// get I/O errors and may lose unflushed writes; the device is removed even if blockd does not respond.
    #[arg(long = "disconnect")]
    pub force: bool,
    /// Also stop creating the block device at boot.
    #[arg(long)]
    persistent: bool,
    #[command(flatten)]
    pub node: LocalNode,
}

impl Unmap {
    pub fn run(self, context: &Context) -> Result<Output> {
        let Unmap { name, force, persistent, node } = self;
        let failed = |error| convert(error, "unmap", &name);
        let mapping = Mapping::new(&node.admin_socket(context)?, &name).map_err(failed)?;
        if let Some(preview) = context.preview(&format!("unmap {name}")) {
            let exists = mapping.status().map_err(failed)?.is_some() || persistent && mapping.is_persistent();
            return if exists { Ok(preview) } else { Err(failed(Error::NotMapped)) };
        }
        mapping.unmap(force, persistent).map_err(failed)?;
        let note = text_if(mapping.is_persistent(), " until the next boot; --persistent unmaps it for good");
        Ok(Output::message("volume.unmap/1", format!("Unmapped {name}{note}")))
    }
}

/// Describes the failure of `verb`, such as `map`, for `name`.
fn convert(error: Error, verb: &str, name: &str) -> Failure {
    let message = format!("cannot {verb} {name}");
    let cause = error.to_string();
    let new = |code| Failure::new(code, &message).cause(&cause);
    let force = format!("blockctl volume detach --device {name} --disconnect");
    match error {
        Error::Io { path, source } => Failure::io(path.display(), &source),
        Error::InvalidName => {
            new(ErrorCode::INVALID_NAME).fix("give the name of a volume, or VOLUME@SNAPSHOT")
        }
        Error::NotMapped => new(ErrorCode::NOT_MAPPED).fix("blockctl volume attach --device --list"),
        Error::NotCreated(Problem::Refused { code, exit_code, message, cause, fix }) => {
            ErrorDetail { code, exit_code, message, cause, fix, leader: None }.into()
        }
        Error::NotCreated(Problem::Other(_)) => new(ErrorCode::DEVICE_NOT_CREATED)
            .fix("run the command as root, with a --method that this kernel has"),
        Error::Broken { .. } => new(ErrorCode::DEVICE_FAILED).fix(format!(
            "stop the device's users, run `blockctl volume detach --device {name}`, and map it again"
        )),
        Error::OtherOptions(_) => new(ErrorCode::DEVICE_EXISTS)
            .fix(format!("run `blockctl volume detach --device {name}`, and map it again")),
        Error::InUse { .. } => new(ErrorCode::DEVICE_IN_USE)
            .fix("release the device first; with --disconnect, its users get I/O errors"),
        Error::NotFlushed { .. } => new(ErrorCode::DEVICE_NOT_FLUSHED).fix(format!(
            "check that blockd and the volume work, or give up unflushed writes with `{force}`"
        )),
        Error::Unfinished { log, .. } => new(ErrorCode::DEVICE_TIMEOUT)
            .fix(format!("check that blockd and the volume work, and see {log}")),
        Error::Persistence(_) => {
            new(ErrorCode::MAPPING_NOT_SAVED).fix("install the blockd package, or omit --persistent")
        }
    }
}

/// The mappings of one volume on this host. A development cluster can have one on each node.
pub struct LocalDevices {
    volume: String,
    mappings: Vec<(Mapping, Status)>,
}

impl LocalDevices {
    /// Finds the mappings. Those that this user cannot read do not count.
    pub fn find(context: &Context, volume: &str) -> Result<LocalDevices> {
        let sockets = match context.dev_cluster()? {
            Some(cluster) => (1..=cluster.info()?.nodes).map(|node| cluster.admin_socket(node)).collect(),
            // A cluster that is reached over the network need not be this host's.
            None => Vec::from_iter(context.local_socket().is_ok().then(|| local::DEFAULT_SOCKET.into())),
        };
        let with_status = |socket: &PathBuf| {
            let mapping = Mapping::new(socket, volume).ok()?;
            mapping.status().ok()?.map(|status| (mapping, status))
        };
        Ok(LocalDevices { volume: volume.into(), mappings: sockets.iter().filter_map(with_status).collect() })
    }

    /// Fails if a device could not grow. `new_size` computes the requested size from the current one.
    pub fn check_resizable(&self, new_size: impl Fn(u64) -> u64) -> Result<()> {
        let is_stuck =
            |record: &kernel_devices::Record| !record.resizable && new_size(record.size) > record.size;
        let Some((_, status)) = self.mappings.iter().find(|(_, status)| is_stuck(&status.record)) else {
            return Ok(());
        };
        let volume = &self.volume;
        let device = device(status).unwrap_or_default();
        Err(Failure::new(
            ErrorCode::DEVICE_NOT_RESIZED,
            format!("cannot resize volume {volume} while it is mapped"),
        )
        .cause(format!("{} is a ublk device, which Linux can resize only since 6.16", device.display()))
        .fix(format!(
            "run `blockctl volume detach --device {volume}` first; a device of `--method nbd` grows online"
        )))
    }

    /// Waits until the devices have `size` bytes.
    pub fn wait_for_size(&self, size: u64) -> Result<()> {
        self.mappings.iter().try_for_each(|(mapping, _)| mapping.wait_for_size(size)).map_err(|error| {
            let message = format!("volume {} was resized, but its device on this host was not", self.volume);
            Failure { message, ..convert(error, "resize", &self.volume) }
        })
    }
}
