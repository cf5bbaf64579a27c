//! `blockctl volume attach` and `detach`. The vhost-user-blk sockets are here, and the block devices in `map`.

use super::grant::Unpublish;
use super::map::{Map, Unmap, look_up};
use crate::local;
use crate::prelude::*;
use crate::runtime::block_on;
use grpc::v1::blockd_devices_client::BlockdDevicesClient;

/// Offer a volume on this host, as a block device or a vhost-user-blk socket.
///
/// Both survive restarts and upgrades of blockd, during which their requests wait. Proxmox VE, Kubernetes and NBD
/// clients attach volumes by themselves, and do not need this command.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume attach data --device --persistent",
    "volume attach vm-100-disk-0@monday --device --no-scan",
    "volume attach web --vhost-user",
    "volume attach --device --list",
))]
#[command(group = clap::ArgGroup::new("how").args(["device", "vhost_user", "list"]).multiple(true).required(true))]
pub struct Attach {
    /// Create the block device /dev/blockd/NAME, or print it if it exists.
    #[arg(long)]
    device: bool,
    /// Create a socket for one QEMU or libvirt guest, and print how to use it. This is faster than NBD. The socket
    /// persists over reboots.
    #[arg(long, conflicts_with_all = ["device", "first_owner", "method", "no_scan", "owner_file", "persistent"])]
    vhost_user: bool,
    /// Serial number that a vhost-user guest sees, with at most 20 characters [default: the volume's name, shortened
    /// if necessary]
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["device", "list"])]
    serial: Option<String>,
    #[command(flatten)]
    target: Map,
}

impl Attach {
    pub fn run(self, context: &Context) -> Result<Output> {
        if self.device { self.target.run(context) } else { block_on(self.socket(context)) }
    }

    async fn socket(self, context: &Context) -> Result<Output> {
        let mut blockd = BlockdDevicesClient::new(self.target.node.connect(context).await?);
        let Some(volume) = self.target.name else {
            let listed = blockd.list_vhost_user(v1::ListVhostUserRequest {}).await.map_err(local::failure)?;
            return Ok(format_list(&listed.get_ref().exports));
        };
        look_up(context, &volume, self.target.read_only).await?;
        let action = format!("create a vhost-user-blk socket for volume {volume}");
        let request = v1::AttachVhostUserRequest {
            volume,
            serial: self.serial.unwrap_or_default(),
            read_only: self.target.read_only,
        };
        let export = local::outcome(blockd.attach_vhost_user(local::request(context, request)).await)?;
        Ok(export.as_ref().map_or_else(|| Output::dry_run(&action), format_usage))
    }
}

fn to_json(export: &v1::VhostUserExport) -> Value {
    json!({
        "name": export.volume, "socket": export.socket, "serial": export.serial, "read_only": export.read_only,
        "state": export.state().to_string(), "last_error": Some(&export.last_error).filter(|error| !error.is_empty()),
    })
}

fn format_list(exports: &[v1::VhostUserExport]) -> Output {
    let rows = exports.iter().map(|export| {
        let access = if export.read_only { "read-only" } else { "read-write" };
        [&export.volume, &export.state().to_string(), access, &export.serial, &export.socket]
            .map(String::from)
    });
    let errors = exports.iter().filter(|export| !export.last_error.is_empty());
    let errors: String = errors.map(|export| format!("\n{}: {}", export.volume, export.last_error)).collect();
    let rows = table(&["VOLUME", "STATE", "ACCESS", "SERIAL", "SOCKET"], rows);
    let json = json!({"exports": Value::from_iter(exports.iter().map(to_json))});
    Output::new("volume.attach.list/1", json, format!("{rows}{}{errors}", text_if(!errors.is_empty(), "\n")))
}

/// Formats the socket with the configuration that each hypervisor needs for it.
fn format_usage(export: &v1::VhostUserExport) -> Output {
    let v1::VhostUserExport { volume, socket, .. } = export;
    // QEMU's IDs cannot contain `@` or `/`, and its options escape a comma by doubling it.
    let id = format!("blockd-{}", volume.replace('@', ".at.").replace('/', ".vol."));
    let path = socket.replace(',', ",,");
    let chardev = format!("-chardev socket,id={id},path={path},reconnect-ms=200");
    let device = format!("-device vhost-user-blk-pci,chardev={id}");
    let memory =
        "-object memory-backend-memfd,id=blockd-ram,size=MEMORY,share=on -machine memory-backend=blockd-ram";
    let qemu = format!("{chardev} {device}");
    let proxmox = format!("args: {memory} {chardev} {device}");
    let libvirt = format!(
        "<disk type='vhostuser' device='disk'>
  <driver name='qemu' type='raw'/>
  <source type='unix' path='{}'>
    <reconnect enabled='yes' timeout='1'/>
  </source>
  <target dev='vdb' bus='virtio'/>
</disk>",
        socket.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;")
    );
    let libvirt_memory = "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>";
    let text = format!(
        "Volume {volume} is available at {socket}

The guest's memory must be shared. Replace MEMORY with its size, such as 4096M.

QEMU 9.2 or later (for older versions, replace reconnect-ms=200 with reconnect=1):
  {memory} \\
  {chardev} \\
  {device}

libvirt (the first line belongs in <domain>, and the rest in <devices>):
  {libvirt_memory}
  {}

Proxmox VE, in /etc/pve/qemu-server/VMID.conf. Proxmox cannot back up, snapshot or move this disk:
  {proxmox}",
        libvirt.replace('\n', "\n  ")
    );
    let mut json = to_json(export);
    json["qemu"] = qemu.into();
    json["qemu_memory"] = memory.into();
    json["libvirt"] = libvirt.into();
    json["libvirt_memory"] = libvirt_memory.into();
    json["proxmox"] = proxmox.into();
    Output::new("volume.attach/1", json, text)
}

/// Remove a volume's block device or vhost-user-blk socket from this host.
///
/// The command refuses either while it is in use. By default, it removes the socket.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume detach data --device --persistent", "volume detach web --vhost-user"))]
#[command(mut_arg("persistent", |arg| arg.requires("device")))]
pub struct Detach {
    /// Flush and remove the block device. A persistent one returns at the next boot.
    #[arg(long, group = "how")]
    device: bool,
    /// Remove the vhost-user-blk socket.
    #[arg(long, group = "how", conflicts_with = "persistent")]
    vhost_user: bool,
    /// Take the volume from all Kubernetes hosts. Use this only if that cluster no longer exists or has forgotten the
    /// volume. A pod that still writes to it gets I/O errors.
    #[arg(long, group = "how", conflicts_with_all = ["persistent", "force", "node", "socket"])]
    kubernetes: bool,
    /// Forget the guests that lost their connection to this host, over TCP or from a container. They then neither keep
    /// the volume in use nor stay fenced. Stop them first: one that returns can corrupt the volume.
    #[arg(long, group = "how", conflicts_with_all = ["persistent", "force"])]
    lost_guests: bool,
    #[command(flatten)]
    target: Unmap,
}

impl Detach {
    pub fn run(self, context: &Context) -> Result<Output> {
        match self {
            Detach { device: true, target, .. } => target.run(context),
            Detach { kubernetes: true, target, .. } => {
                block_on(Unpublish { volume: target.name }.run(context))
            }
            detach if detach.lost_guests => block_on(detach.forget_guests(context)),
            detach => block_on(detach.socket(context)),
        }
    }

    async fn forget_guests(self, context: &Context) -> Result<Output> {
        let Unmap { name: volume, node, .. } = self.target;
        let object = format!("the lost guests of volume {volume}");
        let action = format!("forget {object}, which can corrupt it if they are still running");
        if let Some(preview) = context.confirm(&action, &volume)? {
            return Ok(preview);
        }
        let mut blockd = BlockdDevicesClient::new(node.connect(context).await?);
        blockd.forget_guests(v1::ForgetGuestsRequest { volume }).await.map_err(local::failure)?;
        Ok(Output::message("volume.detach/1", format!("Forgot {object}")))
    }

    async fn socket(self, context: &Context) -> Result<Output> {
        let Unmap { name: volume, force, node, .. } = self.target;
        let object = format!("the vhost-user-blk socket of volume {volume}");
        let request = local::request(context, v1::DetachVhostUserRequest { volume, force });
        let response =
            BlockdDevicesClient::new(node.connect(context).await?).detach_vhost_user(request).await;
        Ok(match local::outcome(response)? {
            Some(_) => Output::message("volume.detach/1", format!("Removed {object}")),
            None => Output::dry_run(&format!("remove {object}")),
        })
    }
}
