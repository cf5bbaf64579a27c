//! The checks of `blockctl doctor` that concern the settings of Proxmox VE hosts.

use crate::Result;
use crate::firewall::Firewall;
use crate::membership::{Cluster, resolve};
use crate::network::Network;
use crate::nodes::{self, Node};
use crate::queues;
use errors::health_codes;
use grpc::v1::{Area, ClusterSample, Finding, Grade};
use std::fs;
use std::path::Path;

/// The program of the package `blockd-pve` that checks and extends LVM's filter.
pub(crate) const LVM_FILTER: &str = "/usr/libexec/blockd-pve/lvm-filter";
/// Its exit code if LVM would scan blockd's devices.
const LVM_SCANS: i32 = 1;

/// Returns the findings about all nodes, and adds a sentence to `gaps` for each check that could not be made.
/// `sample` is empty if blockd has no leader.
pub fn examine(sample: &ClusterSample, gaps: &mut Vec<String>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for result in check_all(sample).unwrap_or_else(|error| vec![Err(error)]) {
        match result {
            Ok(finding) => findings.extend(finding),
            Err(error) => gaps.push(format!("Settings of Proxmox VE: {}", error.summary())),
        }
    }
    findings
}

fn check_all(sample: &ClusterSample) -> Result<Vec<Result<Option<Finding>>>> {
    let nodes = nodes::list()?;
    let metads = sample.status.iter().flat_map(|status| &status.metads);
    let members = sample.nodes.iter().filter_map(|sample| sample.node.as_ref());
    let cluster = Cluster {
        metads: resolve(metads.map(|metad| &metad.address))?,
        nodes: resolve(members.map(|node| &node.data_address))?,
        ..Cluster::default()
    };
    let mut results = vec![check_firewall(nodes::local(&nodes), &cluster), check_queues(&nodes)];
    results.extend(nodes::on_each(&nodes, |node| check_node(node, &cluster)).into_iter().flatten());
    Ok(results)
}

fn warning(area: Area, code: &str, summary: String) -> Finding {
    Finding {
        code: code.into(),
        area: area.into(),
        severity: Grade::Warning.into(),
        summary,
        next_command: format!("blockctl explain {code}"),
        ..Finding::default()
    }
}

fn check_firewall(local: &Node, cluster: &Cluster) -> Result<Option<Finding>> {
    let firewall = Firewall::read(local)?;
    let missing = firewall.missing(cluster, []);
    let summary = "the firewall of Proxmox VE may drop blockd's connections";
    Ok((firewall.enabled && !missing.is_empty()).then(|| Finding {
        cause: format!("it is enabled, and lacks {missing}"),
        remedy:
            "run `blockctl proxmox firewall` even if the cluster works, because the firewall drops only new \
                 connections"
                .into(),
        next_command: "blockctl proxmox firewall".into(),
        ..warning(Area::Links, health_codes::PROXMOX_FIREWALL, summary.into())
    }))
}

fn check_queues(nodes: &[Node]) -> Result<Option<Finding>> {
    /// More VMs would make the finding hard to read.
    const NAMED_MAX: usize = 5;

    // A file can vanish at any time, because its VM migrates or is deleted.
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let storages = read(Path::new("/etc/pve/storage.cfg"));
    let storages = queues::nbd_storages(&storages);

    let mut affected = Vec::new();
    for node in nodes {
        let directory = format!("/etc/pve/nodes/{}/qemu-server", node.name);
        for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let config = read(&path);
            let disks = queues::unlimited_disks(&config, &storages);
            let id = path.file_stem().and_then(|id| id.to_str()?.parse::<u32>().ok());
            if let Some(id) = id
                && !disks.is_empty()
            {
                affected.push((id, disks.join(", ")));
            }
        }
    }
    affected.sort();

    let summary = format!("commits wait behind large writes in {}", proto::text::count(affected.len(), "VM"));
    let named =
        Vec::from_iter(affected.iter().take(NAMED_MAX).map(|(id, disks)| format!("VM {id} ({disks})")));
    Ok((!affected.is_empty()).then(|| Finding {
        cause: format!(
            "blockd cannot limit the queue of a VirtIO Block disk or a shared controller: {}",
            named.join("; ")
        ),
        remedy: "if they run databases, give them SCSI disks and the controller VirtIO SCSI single".into(),
        ..warning(Area::Hosts, health_codes::PROXMOX_DISK_QUEUES, summary)
    }))
}

fn check_node(node: &Node, cluster: &Cluster) -> Vec<Result<Option<Finding>>> {
    let network = match Network::of(node) {
        Ok(network) => network,
        Err(error) => return vec![Err(error)],
    };
    let Some(storage) = cluster.nodes.iter().map(|member| member.ip()).find(|ip| network.has(*ip)) else {
        return Vec::new();
    };
    let summary = format!("blockd shares corosync's link on host {}", node.name);
    let shared = network.shares_corosync(storage).then(|| Finding {
        cause: format!("every link of corosync uses the same network card as {storage}"),
        remedy:
            "give corosync a link on another card, so that a rebuild cannot make Proxmox VE fence the host"
                .into(),
        ..warning(Area::Links, health_codes::PROXMOX_COROSYNC_LINK, summary)
    });
    vec![Ok(shared), check_lvm(node)]
}

fn check_lvm(node: &Node) -> Result<Option<Finding>> {
    let words = ["timeout", "20", LVM_FILTER, "check"];
    let output = node.output(&words, &[])?;
    let cause = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let summary = format!("LVM scans the disks of guests on host {}", node.name);
    match output.status.code() {
        Some(0) => Ok(None),
        Some(LVM_SCANS) => Ok(Some(Finding {
            cause,
            remedy: format!(
                "exclude blockd's devices in global_filter, which `{LVM_FILTER} add` does on that host"
            ),
            next_command: format!("{LVM_FILTER} add"),
            next_host: Some(node.name.clone()),
            ..warning(Area::Hosts, health_codes::PROXMOX_LVM_FILTER, summary)
        })),
        _ => Err(node.failure(&words).cause(cause)),
    }
}
