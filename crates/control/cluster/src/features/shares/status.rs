//! The view of a share, and its health checks.

use super::choice::Chooser;
use super::{live_shares, needs_server, server, share, trust};
use crate::registry::View;
use crate::stored::{Share, ShareAddress};
use errors::health_codes;
use proto::text::format_size;
use proto::{Span, VolumeId};
use schema::v1::{self, Health, HealthCheck, ProblemSubject, ShareState};

/// For how long a share may be without a server before that is reported. A failover takes less.
const UNSERVED_LIMIT: Span = Span::secs(60);
/// After this time, a server that has reported no problem must be waiting for its volume.
const START_LIMIT: Span = Span::secs(30);
/// A share is nearly full if less than this fraction of its bytes or its inodes is free.
const FREE_DIVISOR: u64 = 10;

pub(super) fn chooser<'a>(view: &View<'a>) -> &'a Chooser {
    &view.features.shares.chooser
}

pub(super) fn floating_view(floating: &ShareAddress) -> v1::FloatingAddress {
    let ShareAddress { address, networks, root_networks } = floating.clone();
    v1::FloatingAddress { address, networks, root_networks }
}

/// Describes a volume outside the trash as a share, if it is one.
pub(crate) fn describe(view: &View, volume: VolumeId) -> Option<v1::Share> {
    let state = view.state;
    let row = share(state, volume)?;
    let report = chooser(view).report(state, view.core.now, volume);
    let mut attached = Vec::from_iter(row.attachments.iter().map(|attachment| attachment.host.clone()));
    attached.dedup();
    let mut names = Vec::from_iter(row.nodes.ids.iter().map(|node| state.node_name(*node)));
    names.sort();
    Some(v1::Share {
        name: state.volumes().get(&volume)?.name.clone(),
        id: volume.0,
        size: state.size_of(volume),
        state: state_of(view, volume, row).into(),
        server: server(state, volume).map(|server| state.node_name(server.node)).unwrap_or_default(),
        hosts: Some(v1::ShareHosts { all: row.nodes.all, names }),
        floating: row.floating.as_ref().map(floating_view),
        attached,
        clients: report.map(|report| report.clients.clone()).unwrap_or_default(),
        problem: problem(view, volume, row).unwrap_or_default(),
        available: report.and_then(|report| report.available),
        available_inodes: report.and_then(|report| report.available_inodes),
        refused: report.map(|report| report.refused.clone()).unwrap_or_default(),
        stopped: row.is_stopped,
    })
}

fn state_of(view: &View, volume: VolumeId, row: &Share) -> ShareState {
    let state = view.state;
    let is_needed = needs_server(state, volume);
    let is_serving = chooser(view).report(state, view.core.now, volume).is_some_and(|report| report.serving);
    if is_needed && !row.is_formatted {
        ShareState::Creating
    } else if is_needed && is_serving {
        ShareState::Serving
    } else if is_needed {
        ShareState::Starting
    } else if server(state, volume).is_some() {
        ShareState::Stopping
    } else if row.is_stopped || state.hold(volume).is_some() {
        ShareState::Stopped
    } else if row.failure.is_some() || !trust::may_mount(state, volume) {
        ShareState::Failed
    } else {
        ShareState::Unused
    }
}

/// Returns why the share is not served, or what else is wrong with it.
fn problem(view: &View, volume: VolumeId, row: &Share) -> Option<String> {
    let state = view.state;
    let now = view.core.now;
    let chooser = chooser(view);
    if let Some(failure) = &row.failure {
        return Some(failure.clone());
    }
    if let Some(hold) = state.hold(volume) {
        return Some(format!("its volume is {}", hold.reason));
    }
    if !trust::may_mount(state, volume) {
        return Some(format!("{}; {}", trust::UNTRUSTED, trust::advice(&state.volumes().get(&volume)?.name)));
    }
    if !needs_server(state, volume) || !Chooser::has_listened(view.core.since, now) {
        return None;
    }
    let Some(node) = server(state, volume).map(|server| server.node) else {
        return chooser.candidates(state, now).next().is_none().then(|| why_no_candidate(view));
    };
    let host = state.node_name(node);
    let Some(daemon) = chooser.daemon(now, node) else {
        return Some(format!("the share daemon on {host} does not report"));
    };
    let report = chooser.report(state, now, volume);
    let own = report.into_iter().flat_map(|report| [&report.host_failure, &report.warning]);
    let of_daemon = (!report.is_some_and(|report| report.serving)).then_some(&daemon.problem);
    let reported =
        own.chain(of_daemon).find(|text| !text.is_empty()).map(|text| format!("on {host}, {text}"));
    let is_slow = chooser.unserved_since(volume).is_some_and(|since| now.since(since) >= START_LIMIT);
    reported.or_else(|| is_slow.then(|| format!("its server on {host} is waiting for the volume")))
}

/// Explains why no host can start to serve a share.
pub(super) fn why_no_candidate(view: &View) -> String {
    let mut running = chooser(view).running(view.core.now);
    match running.find(|(_, report)| !report.problem.is_empty()) {
        Some((node, report)) => format!("on {}, {}", view.state.node_name(node), report.problem),
        None => "no host that is up runs the share daemon, which is in the package blockd-share".into(),
    }
}

pub(super) fn add_checks(view: &View, checks: &mut Vec<HealthCheck>) {
    let state = view.state;
    let now = view.core.now;
    let chooser = chooser(view);
    let mut first_served = None;
    for (volume, row) in live_shares(state).filter(|(_, row)| !row.is_stopped) {
        let name = &state.volumes()[&volume].name;
        let problem = problem(view, volume, row);
        let condition = state_of(view, volume, row);
        let is_serving = condition == ShareState::Serving;
        let is_overdue =
            chooser.unserved_since(volume).is_some_and(|since| now.since(since) >= UNSERVED_LIMIT);
        if row.failure.is_some() || condition == ShareState::Failed || is_overdue {
            let reason = problem.as_deref().unwrap_or("it has no server yet");
            let text = format!("Share {name} is not served: {reason}");
            let action = match row.failure {
                Some(_) => format!("restore the volume, and run `blockctl share start {name}`"),
                None => "check `systemctl status blockd-share` on the storage hosts".to_owned(),
            };
            let check = HealthCheck::warning(health_codes::SHARE_UNAVAILABLE, text, action);
            checks.push(
                HealthCheck { health: Health::Err.into(), ..check }.about(ProblemSubject::of_volume(name)),
            );
        } else if let Some(problem) = problem.filter(|_| is_serving) {
            let text = format!("Share {name} works only in part: {problem}");
            let action = format!(
                "see blockctl share show {name}; an address that cannot be used is replaced with \
                 blockctl share set {name} --address IP"
            );
            let check = HealthCheck::warning(health_codes::SHARE_IMPAIRED, text, action);
            checks.push(check.about(ProblemSubject::of_volume(name)));
        }
        if is_serving {
            checks.extend(space_check(view, volume, name));
            first_served.get_or_insert(volume);
        }
    }
    checks.extend(first_served.and_then(|volume| no_successor_check(view, volume)));
}

/// Warns before the file system of a share runs out of space or inodes.
fn space_check(view: &View, volume: VolumeId, name: &str) -> Option<HealthCheck> {
    let report = chooser(view).report(view.state, view.core.now, volume)?;
    let size = view.state.size_of(volume);
    let free = report.available?;
    let text = match (report.available_inodes, report.inodes) {
        (Some(free), Some(all)) if free < all / FREE_DIVISOR => {
            format!("Share {name} has room for only {free} more files, out of {all}")
        }
        _ if free < size / FREE_DIVISOR => {
            format!("Share {name} has only {} of {} free", format_size(free), format_size(size))
        }
        _ => return None,
    };

    // Growth adds inodes too.
    let action = format!("delete files, or run `blockctl volume resize {name} --size SIZE`");
    Some(
        HealthCheck::warning(health_codes::SHARE_NEARLY_FULL, text, action)
            .about(ProblemSubject::of_volume(name)),
    )
}

/// Warns if only the server of `volume` can serve shares. A host that is down has its own warning.
fn no_successor_check(view: &View, volume: VolumeId) -> Option<HealthCheck> {
    let state = view.state;
    let now = view.core.now;
    let node = server(state, volume)?.node;
    let has_successor = chooser(view).candidates(state, now).any(|other| other != node);
    let is_settled = |(id, row): (_, &crate::stored::Node)| {
        // The daemon of a host that has just come up may still be starting.
        !state.node_down(id)
            && view.core.uptime_ms().saturating_sub(row.up_uptime_ms) >= UNSERVED_LIMIT.as_millis()
    };
    let all_settled = state.nodes().iter().map(|(id, row)| (*id, row)).all(is_settled);
    if has_successor || state.nodes().len() < 2 || !all_settled || now.since(view.core.since) < UNSERVED_LIMIT
    {
        return None;
    }
    let text = format!("Only {} can serve shares, so they would stop with it", state.node_name(node));
    let action =
        "on the other hosts, install the package blockd-share, or check `systemctl status blockd-share`";
    Some(HealthCheck::warning(health_codes::SHARE_IMPAIRED, text, action))
}
