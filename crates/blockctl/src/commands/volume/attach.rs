//! `blockctl volume attach` and `detach`, which manage the vhost-user-blk sockets of this host.

use crate::local::{self, LocalNode};
use crate::prelude::*;
use api::v1::blockd_devices_client::BlockdDevicesClient;

/// Create a vhost-user-blk socket for a volume on this host, and print how to use it.
///
/// vhost-user-blk is faster than NBD for QEMU and libvirt. The volume is attached while a hypervisor is
/// connected, and only one can be at a time. The socket persists over restarts of blockd and of the host.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume attach web --vhost-user",
    "volume attach web@monday --vhost-user --serial web-monday",
    "volume attach --list",
))]
pub struct Attach {
    /// Volume or snapshot to serve.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", required_unless_present = "list")]
    volume: Option<String>,
    /// Serve the volume over vhost-user-blk. NBD clients need no command, and kernel devices use `volume map`.
    #[arg(long, required_unless_present = "list")]
    vhost_user: bool,
    /// Serial number that the guest sees, with at most 20 characters [default: the volume's name, shortened
    /// if necessary]
    #[arg(long, value_name = "TEXT")]
    serial: Option<String>,
    /// Let the guest only read.
    #[arg(long)]
    read_only: bool,
    /// List this host's sockets, and why a hypervisor was refused.
    #[arg(long, conflicts_with_all = ["volume", "serial", "read_only"])]
    list: bool,
    #[command(flatten)]
    node: LocalNode,
}

impl Attach {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let mut blockd = BlockdDevicesClient::new(self.node.connect(context).await?);
        let Some(volume) = self.volume else {
            let listed = blockd.list_vhost_user(v1::ListVhostUserRequest {}).await.map_err(local::failure)?;
            return Ok(format_list(&listed.get_ref().exports));
        };
        let action = format!("create a vhost-user-blk socket for volume {volume}");
        let request = v1::AttachVhostUserRequest {
            volume,
            serial: self.serial.unwrap_or_default(),
            read_only: self.read_only,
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
    let (qemu, proxmox) = (format!("{chardev} {device}"), format!("args: {memory} {chardev} {device}"));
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

/// Remove a volume's vhost-user-blk socket from this host.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume detach web"))]
pub struct Detach {
    /// Volume or snapshot, as it was given to `volume attach`.
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    volume: String,
    /// Disconnect a hypervisor that is using the socket. Its guest's requests hang until the volume is attached
    /// again.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: LocalNode,
}

impl Detach {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Detach { volume, force, node } = self;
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
