//! The blockd cluster to which a Proxmox VE node belongs.

use crate::Result;
use crate::nodes::Node;
use errors::{ErrorCode, Failure};
use serde::Deserialize;
use std::net::{SocketAddr, ToSocketAddrs};

/// The default ports of metad and of blockd's data plane.
pub const METAD_PORT: u16 = 7400;
pub const DATA_PORT: u16 = 7420;

/// Prints `yes` if the daemon `$1` has a credential. It works without the package, whose removal keeps the state.
const IS_ENROLLED: &str = r#"
    dir=$(sed -n "s/^ *state_dir *= *[\"']\([^\"']*\).*/\1/p" "/etc/blockd/$1.toml" 2>/dev/null)
    [ -z "$dir" ] || cd /etc/blockd
    [ ! -e "${dir:-/var/lib/$1}/credential.pem" ] || echo yes"#;

/// Returns whether `daemon`, which is `metad` or `blockd`, has joined a cluster on this node.
pub fn is_enrolled(node: &Node, daemon: &str) -> Result<bool> {
    Ok(node.run(&["sh", "-c", IS_ENROLLED, "sh", daemon])?.contains("yes"))
}

/// A blockd cluster, which may also have hosts outside the Proxmox VE cluster.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub id: String,
    pub metads: Vec<SocketAddr>,
    /// The nodes' addresses on the storage network.
    pub nodes: Vec<SocketAddr>,
    /// The addresses of the nodes that have a drive.
    pub with_drives: Vec<SocketAddr>,
    /// Whether there are volumes that a storage without a prefix would take for its own.
    pub has_guest_disks: bool,
}

#[derive(Deserialize)]
struct Status {
    cluster: String,
    metads: Vec<Metad>,
}

#[derive(Deserialize)]
struct Metad {
    address: String,
}

#[derive(Deserialize)]
struct Members {
    nodes: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    data_address: String,
    drives: Vec<String>,
}

#[derive(Deserialize)]
struct Volumes {
    volumes: Vec<Volume>,
}

#[derive(Deserialize)]
struct Volume {
    name: String,
}

impl Cluster {
    /// Asks the node's metad, if it has one. A cluster that does not respond is an error, and never counts as absent.
    pub fn of(node: &Node) -> Result<Option<Cluster>> {
        if !is_enrolled(node, "metad")? {
            return Ok(None);
        }
        let status: Status = node.json(&["blockctl", "status", "--format=json"])?;
        let Members { nodes } = node.json(&["blockctl", "host", "list", "--format=json"])?;
        let Volumes { volumes } = node.json(&["blockctl", "volume", "list", "--format=json"])?;
        let with_drives = nodes.iter().filter(|member| !member.drives.is_empty());
        Ok(Some(Cluster {
            id: status.cluster,
            metads: resolve(status.metads.iter().map(|metad| &metad.address))?,
            nodes: resolve(nodes.iter().map(|member| &member.data_address))?,
            with_drives: resolve(with_drives.map(|member| &member.data_address))?,
            has_guest_disks: volumes
                .iter()
                .any(|volume| volume.name.starts_with("vm-") || volume.name.starts_with("base-")),
        }))
    }
}

/// Resolves `host:port` addresses. An empty one belongs to a node that has not registered yet, and is left out.
pub fn resolve<'a>(addresses: impl Iterator<Item = &'a String>) -> Result<Vec<SocketAddr>> {
    let mut resolved = Vec::new();
    for address in addresses.filter(|address| !address.is_empty()) {
        let found = address.to_socket_addrs().map_err(|error| {
            Failure::new(ErrorCode::UNUSABLE_ADDRESS, format!("cannot resolve the member {address}"))
                .cause(error.to_string())
                .fix("correct DNS or /etc/hosts on this host")
        })?;
        resolved.extend(found.take(1));
    }
    Ok(resolved)
}
