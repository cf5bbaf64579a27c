//! Collects the facts for a plan, with programs that every Proxmox VE node has.

use super::disks::{self, Disk};
use crate::Result;
use crate::doctor::LVM_FILTER;
use crate::firewall::Firewall;
use crate::membership::{Cluster, is_enrolled};
use crate::network::Network;
use crate::nodes::{self, Node};
use errors::{ErrorCode, Failure};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

/// The packages of every node, in the order of their installation.
pub const PACKAGES: [&str; 2] = ["blockd", "blockd-pve"];

/// Returns the error for a site that cannot be set up as it is.
pub fn refusal(cause: impl AsRef<str>, fix: &str) -> Failure {
    Failure::new(ErrorCode::PROXMOX_SETUP_REFUSED, "cannot set up blockd on this Proxmox VE cluster")
        .cause(cause)
        .fix(fix)
}

#[derive(Debug)]
pub struct Site {
    pub hosts: Vec<Host>,
    pub storages: Vec<Storage>,
    pub firewall: Firewall,
    /// The files that the user has given, by `PACKAGE=VERSION`.
    pub files: BTreeMap<String, PathBuf>,
}

#[derive(Debug, Default, Deserialize)]
pub struct Storage {
    pub storage: String,
    pub r#type: String,
    /// The nodes to which the storage is limited, separated by commas.
    pub nodes: Option<String>,
    /// The directory of a storage that has one.
    pub path: Option<String>,
    /// The kinds of data that the storage accepts, separated by commas.
    #[serde(default)]
    pub content: String,
}

#[derive(Debug)]
pub struct Host {
    pub node: Node,
    /// The management address.
    pub address: IpAddr,
    pub network: Network,
    /// The version of each of [`PACKAGES`] that is completely installed.
    pub installed: BTreeMap<String, String>,
    /// The packages in apt's sources, as `PACKAGE=VERSION`.
    pub available: Vec<String>,
    /// The cluster of the host's metad.
    pub cluster: Option<Cluster>,
    /// Whether the host's blockd has enrolled in any cluster.
    pub has_node: bool,
    pub has_lvm_filter: bool,
    pub disks: Vec<Disk>,
}

impl Site {
    pub fn survey(nodes: &[Node], packages: &[PathBuf]) -> Result<Site> {
        let local = nodes::local(nodes);
        let mut files = BTreeMap::new();
        for path in packages {
            let name = path.display().to_string();
            let package =
                local.run(&["dpkg-deb", "--show", "--showformat=${Package}=${Version}", "--", &name])?;
            // A pattern such as `blockd*.deb` also matches these optional packages.
            if package.starts_with("blockd-share=") || package.starts_with("blockd-files=") {
                continue;
            }
            if !package.split_once('=').is_some_and(|(package, _)| PACKAGES.contains(&package)) {
                return Err(Failure::usage(
                    format!("{name} contains {package}"),
                    "give the files of blockd and blockd-pve",
                ));
            }
            files.insert(package, path.clone());
        }
        let hosts = nodes::on_each(nodes, Host::survey).into_iter().collect::<Result<_>>()?;
        Ok(Site { hosts, storages: local.get("/storage")?, firewall: Firewall::read(local)?, files })
    }
}

impl Host {
    fn survey(node: &Node) -> Result<Host> {
        let network = Network::of(node)?;
        let address = match node.address {
            Some(address) => Some(address),
            None => {
                let resolved = node.run(&["hostname", "--ip-address"])?;
                resolved
                    .split_whitespace()
                    .filter_map(|word| word.parse::<IpAddr>().ok())
                    .find(|ip| network.has(*ip))
            }
        };
        let address = address.ok_or_else(|| {
            refusal(
                format!("the name {} resolves to none of the host's addresses", node.name),
                "correct /etc/hosts",
            )
        })?;
        let listed =
            node.run(&["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package} ${Version}\\n"])?;
        let installed = listed.lines().filter_map(|line| line.strip_prefix("installed ")?.split_once(' '));
        let installed = installed.filter(|(name, _)| PACKAGES.contains(name));
        let sources = node.run(&["apt-cache", "madison", PACKAGES[0], PACKAGES[1]])?;
        let available =
            sources.lines().map(|line| Vec::from_iter(line.split('|').take(2).map(str::trim)).join("="));
        Ok(Host {
            node: node.clone(),
            address,
            network,
            installed: installed.map(|(name, version)| (name.to_owned(), version.to_owned())).collect(),
            available: available.collect(),
            cluster: Cluster::of(node)?,
            has_node: is_enrolled(node, "blockd")?,
            has_lvm_filter: node.output(&[LVM_FILTER, "check"], &[])?.status.success(),
            disks: disks::list(node)?,
        })
    }

    /// Returns the storage address under which `cluster` knows this host. Names do not tell, because nodes can be renamed.
    pub fn address_in(&self, cluster: &Cluster) -> Option<IpAddr> {
        cluster.nodes.iter().map(|member| member.ip()).find(|ip| self.network.has(*ip))
    }
}
