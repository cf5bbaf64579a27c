//! The health checks that come straight from the nodes' heartbeats.
//!
//! The replicated state learns of a fault only after a timeout, and of some faults not at all. These checks
//! keep the cluster from counting as healthy meanwhile, and also while the leader has no current report.

use crate::core::leader::Core;
use crate::state::MetaState;
use errors::health_codes;
use proto::control::health::{FileSystemSpace, Stall, StallCause};
use proto::text::format_size;
use schema::v1::{Health, HealthCheck, ProblemSubject};

/// Adds an error for each volume whose guest is waiting for I/O.
pub(super) fn stall_checks(core: &Core, state: &MetaState, checks: &mut Vec<HealthCheck>) {
    for (id, node) in state.nodes() {
        let heartbeat = core.liveness.current(core.now, state.settings().node_dead(), *id);
        for stall in heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.stalls) {
            // The name of an export may end with a ticket, which would let any viewer open a volume on hold.
            let volume = stall.volume.split(':').next().unwrap_or_default();
            let (cause, action) = describe_stall(state, &node.name, stall);
            checks.push(HealthCheck {
                health: Health::Err.into(),
                code: health_codes::VOLUME_STALLED.into(),
                subject: Some(ProblemSubject::of_volume(volume)),
                text: format!("I/O of volume {volume} on host {} is stalled: {cause}", node.name),
                since_ms: Some(core.stamp_ms().saturating_sub(stall.waited.as_millis())),
                action,
                ..Default::default()
            });
        }
    }
}

/// Adds the checks for nodes that count as up: missing reports, and full state directories.
pub(super) fn report_checks(core: &Core, state: &MetaState, checks: &mut Vec<HealthCheck>) {
    let mut unreported = Vec::new();
    for (id, node) in state.nodes().iter().filter(|(_, node)| node.down.is_none()) {
        match core.current_report(state, *id) {
            Some(report) if !node.is_stopped() => {
                let owner = format!("host {}", node.name);
                let check = report.state_dir.and_then(|space| state_dir_check(&owner, space));
                checks.extend(check.map(|check| check.about(ProblemSubject::of_node(*id))));
            }
            _ => unreported.push(node.name.as_str()),
        }
    }
    if !unreported.is_empty() {
        checks.push(HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::HOST_UNREPORTED.into(),
            text: format!("The cluster leader has no current report from {}", unreported.join(", ")),
            action: "this is normal for a few seconds after a restart or an election; check again".into(),
            ..Default::default()
        });
    }
}

/// Returns the likely cause of a stall on node `own`, and the remedy.
fn describe_stall(state: &MetaState, own: &str, stall: &Stall) -> (String, String) {
    let names: Vec<String> = stall.peers.iter().map(|peer| state.node_name(*peer)).collect();
    let peers = if names.is_empty() { "other hosts".to_owned() } else { names.join(", ") };
    let volume = stall.volume.split(['@', ':']).next().unwrap_or_default();
    let show = format!("see blockctl volume show {volume}");
    match stall.cause {
        // A wrong MTU, packet loss and an overloaded host all look like this. Only a test of the link tells them apart.
        StallCause::LargeFramesLost => (
            format!("connections to {peers} succeed, but requests time out for an unknown reason"),
            "run blockctl doctor, which tests the links and the drives".to_owned(),
        ),
        StallCause::Unreachable => (
            format!("there is no connection to {peers}"),
            format!("check that blockd runs on {peers}, and the data network of {own}"),
        ),
        // No network is involved.
        StallCause::Unresponsive if peers == own => (
            format!("requests to {own} do not complete"),
            format!("check the CPU load, the drives and the kernel log of {own}"),
        ),
        StallCause::Unresponsive => (
            format!("requests to {peers} do not complete"),
            format!(
                "check the CPU load, the drives and the kernel log of {peers}, and the data network's load and MTU"
            ),
        ),
        StallCause::TooFewReplicas => (
            format!("too few copies are in-sync, and those on {peers} are stale or missing"),
            format!("start or reconnect the hosts that are down, or wait for the resync; {show}"),
        ),
        StallCause::NoSpace => {
            (format!("there is no space on the drives of {peers}"), "free space, or add drives".to_owned())
        }
        StallCause::InDoubt => (
            format!("all reachable copies may have lost writes, and those on {peers} are absent"),
            "start or reconnect the hosts that are down; blockctl status shows whether the wait ends by itself".to_owned(),
        ),
        StallCause::SnapshotUnavailable => (
            "no copy of the snapshot that it reads from is usable".to_owned(),
            "start or reconnect the hosts that are down; if all are up, run blockctl doctor".to_owned(),
        ),
        StallCause::Metad => ("it is waiting for a decision of the cluster".to_owned(), show),
        StallCause::Unknown => ("the cause is unknown".to_owned(), format!("see the log of blockd on {own}")),
    }
}

/// Checks the file system of a state directory. `owner` names the daemon, such as `host pve1` or `metadata server 2`.
pub fn state_dir_check(owner: &str, space: FileSystemSpace) -> Option<HealthCheck> {
    let FileSystemSpace { free, total } = space;
    // A large file system is not about to fill up just because its free share is small.
    let is_below = |percent: u64, gib: u64| free < (total / 100 * percent).min(gib << 30);
    let (health, code, state) = if is_below(2, 1) {
        (Health::Err, health_codes::STATE_DIR_FULL, "full")
    } else if is_below(10, 10) {
        (Health::Warn, health_codes::STATE_DIR_NEARLY_FULL, "nearly full")
    } else {
        return None;
    };
    let free = format_size(free);
    let total = format_size(total);
    Some(HealthCheck {
        health: health.into(),
        code: code.into(),
        text: format!(
            "The file system with the state directory of {owner} is {state}: {free} of {total} free"
        ),
        action: "free space on it, for example by deleting old logs".into(),
        ..Default::default()
    })
}
