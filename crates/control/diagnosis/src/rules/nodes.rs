//! Nodes that are down, or that have not examined themselves.

use crate::evidence::{Evidence, host_of, is_refused};
use crate::impact::enumerate;
use crate::report::{Area, Finding, Rank, Report, Scope};
use errors::health_codes;
use grpc::v1::{Node, NodeProblemKind, RepairKind};
use proto::text::format_size;

pub fn check(evidence: &Evidence, report: &mut Report) {
    if !evidence.has_leader() {
        return;
    }
    let up = evidence.nodes().filter(|node| node.up).count();
    let mut summary = format!("{up} of {} up{}", evidence.nodes().count(), pending_shards(evidence));
    summary.extend(check_memory(evidence, report));
    report.areas.insert(Area::Hosts, summary);
    report.refine(
        &[health_codes::HOST_DOWN, health_codes::HOST_FLAPPING, health_codes::HOST_MAINTENANCE],
        |finding| {
            let Scope::Node(id) = finding.scope else { return finding };
            let Some(node) = evidence.node(id) else { return finding };
            match &*finding.code {
                health_codes::HOST_DOWN => explain_down(evidence, finding, node),
                health_codes::HOST_FLAPPING => {
                    show_log(evidence, name_guests(evidence, finding, node), &node.name)
                }
                _ => explain_maintenance(evidence, finding, node),
            }
        },
    );
    // A node may have started since the leader's tests.
    if evidence.is_status || evidence.examinations.is_none() {
        return;
    }
    for node in evidence.nodes().filter(|node| node.up && evidence.examination(node.id).is_none()) {
        let name = &node.name;
        let summary = format!("Host {name} counts as up, but has not responded to the examination");
        let finding = Finding::new(Area::Hosts, health_codes::HOST_UNRESPONSIVE, summary)
            .about(Rank::Symptom, Scope::Node(node.id))
            .cause("blockd has just started or lost its leader, or its host is overloaded")
            .remedy("run the command again; if the warning stays, check the host's log and load");
        report.findings.push(show_log(evidence, finding, name));
    }
}

/// Warns of the nodes whose drives will outgrow their memory. Returns a clause with the highest estimate, if there is one.
fn check_memory(evidence: &Evidence, report: &mut Report) -> Option<String> {
    let nodes = evidence.examinations.as_ref()?;
    for node in nodes.iter().filter(|node| node.host_memory_bytes > 0) {
        if node.memory_needed_bytes > node.host_memory_bytes / 4 * 3 {
            let [needed, total] = [node.memory_needed_bytes, node.host_memory_bytes].map(format_size);
            let summary =
                format!("Host {} has too little memory for its drives", evidence.node_name(node.node));
            let finding = Finding::new(Area::Hosts, health_codes::HOST_MEMORY_LOW, summary)
                .about(Rank::Independent, Scope::Node(node.node))
                .cause(format!("full drives need about {needed}, and the host has {total}"))
                .remedy("add memory, lower the setting block_map or history_memory, or move a drive to another host");
            report.findings.push(finding);
        }
    }
    let most = nodes.iter().map(|node| node.memory_needed_bytes).max().filter(|bytes| *bytes > 0)?;
    Some(format!("; full drives need up to {} of memory on a host", format_size(most)))
}

/// Returns a clause that names the nodes that would run more shards after a restart, or an empty string.
fn pending_shards(evidence: &Evidence) -> String {
    let pending =
        evidence.sample.nodes.iter().filter(|one| one.shards_after_restart as usize > one.shards.len());
    let names = Vec::from_iter(pending.filter_map(|one| Some(one.node.as_ref()?.name.as_str())));
    if names.is_empty() {
        return String::new();
    }
    format!("; a restart of blockd adds shards on {}", names.join(", "))
}

/// Sets the command that shows the log of a node's blockd.
pub fn show_log(evidence: &Evidence, finding: Finding, node: &str) -> Finding {
    if evidence.is_dev {
        finding.next(format!("tail {node}/log"))
    } else {
        finding.next_on(node, "journalctl --unit blockd --lines 50")
    }
}

fn explain_maintenance(evidence: &Evidence, finding: Finding, node: &Node) -> Finding {
    let finding = Finding { rank: if node.up { Rank::Independent } else { Rank::Node }, ..finding };
    let is_awaited = evidence.checks().iter().any(|check| {
        check.code == health_codes::AWAITING_ABSENT_HOST
            && check.subject.as_ref().is_some_and(|subject| subject.node == Some(node.id))
    });
    if !node.up && (is_awaited || !finding.guests().is_empty()) {
        // The end of the maintenance would release no volume, and bring no guest back.
        return explain_down(evidence, finding, node).operation(RepairKind::Manual);
    }
    // A job that has begun the maintenance also ends it.
    if finding.subject().is_some_and(|subject| subject.job.is_some()) {
        finding.operation(RepairKind::ShowJobs).next("blockctl job list")
    } else {
        finding.next(format!("blockctl host maintenance off {}", node.name))
    }
}

/// Adds the guests of a host that counts as down, and whether they still run there without their disks.
fn name_guests(evidence: &Evidence, mut finding: Finding, node: &Node) -> Finding {
    if finding.guests().is_empty() {
        return finding;
    }
    let guests = enumerate(finding.guests());
    finding.summary += &format!("; {guests} ran there");

    let is_machine_up =
        evidence.probes_to(node.id).any(|probe| probe.accepted || is_refused(&probe.small_error));
    finding.strands_guests = is_machine_up || evidence.is_running(node);
    finding
}

/// Tells from the other nodes' attempts to connect whether the process, the host or the network has failed.
fn explain_down(evidence: &Evidence, finding: Finding, node: &Node) -> Finding {
    let Node { name, data_address, .. } = node;
    let finding = name_guests(evidence, finding, node);

    if let Some(examination) = evidence.examination(node.id) {
        if let Some(hung) = examination.problems.iter().find(|one| one.kind() == NodeProblemKind::EventLoop) {
            let finding = finding.cause(format!("its blockd is running, but {}", hung.text));
            return show_log(
                evidence,
                finding.remedy("save its log and the kernel log, and restart blockd"),
                name,
            );
        }
        let finding = finding
            .cause(
                "its blockd is running and reaches the cluster, but has reached too few of the other hosts",
            )
            .remedy("repair its links; the cluster then marks it up by itself");
        return show_log(evidence, finding, name);
    }
    if evidence.is_running(node) {
        let finding = finding
            .cause("its blockd responds to other hosts, but its heartbeats do not reach the cluster")
            .remedy("repair the network from the host to the metadata servers; its log shows whether the cluster refuses it");
        return show_log(evidence, finding, name);
    }
    let errors: Vec<&str> = evidence.probes_to(node.id).map(|probe| &*probe.small_error).collect();
    let is_stopped = errors.iter().any(|error| is_refused(error));
    let (cause, remedy) = match errors.first() {
        _ if is_stopped => (
            format!("its blockd is not running: the host refuses connections to {data_address}"),
            "start blockd on that host",
        ),
        Some(error) if evidence.probes_to(node.id).any(|probe| probe.accepted) => (
            format!(
                "unknown; its host accepts connections to {data_address}, but blockd does not respond ({error})"
            ),
            "check the host's load, memory and kernel log, and restart blockd if it hangs",
        ),
        Some(error) => (
            format!("nothing responds at {data_address} ({error}), so the host is off, hung or disconnected"),
            "check the host's power and network, and that blockd runs",
        ),
        None => (
            "unknown; the cluster receives no heartbeat from it".into(),
            "check the host's power, and that its blockd runs",
        ),
    };
    let finding = finding.cause(cause).remedy(remedy);
    let silent = evidence.checks().iter().filter(|check| check.code == health_codes::METADATA_SERVER_DOWN);
    let metad = silent
        .filter_map(|check| check.subject.as_ref()?.metad)
        .find(|id| evidence.node_beside(*id).is_some_and(|beside| beside.id == node.id));
    match (evidence.is_dev, is_stopped, metad) {
        (true, _, None) => finding.next(format!("blockctl dev start {name}")),
        (true, _, Some(id)) => finding.next(format!("blockctl dev start m{id} {name}")),
        (false, true, None) => finding.next_on(name, "systemctl start blockd"),
        (false, true, Some(_)) => finding.next_on(name, "systemctl start metad blockd"),
        (false, false, _) => finding.next(format!("ping -c 3 {}", host_of(data_address))),
    }
}
