//! The checks of `blockctl doctor` that concern the settings of Proxmox VE hosts.

use crate::Result;
use crate::firewall::Firewall;
use crate::membership::{Cluster, resolve};
use crate::network::Network;
use crate::nodes::{self, Node};
use errors::health_codes;
use grpc::v1::{Area, ClusterSample, Finding, Grade};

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
    let mut results = vec![check_firewall(nodes::local(&nodes), &cluster)];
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
        remedy: "add the entries even if the cluster works, because the firewall drops only new connections"
            .into(),
        next_command: "blockctl proxmox firewall".into(),
        ..warning(Area::Links, health_codes::PROXMOX_FIREWALL, summary.into())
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
            remedy: "exclude blockd's devices in global_filter".into(),
            next_command: format!("{LVM_FILTER} add"),
            next_host: Some(node.name.clone()),
            ..warning(Area::Hosts, health_codes::PROXMOX_LVM_FILTER, summary)
        })),
        _ => Err(node.failure(&words).cause(cause)),
    }
}
