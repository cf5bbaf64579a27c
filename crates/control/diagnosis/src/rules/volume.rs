//! The path and latency of the volume that the user has named. It runs last, because it sets aside all findings
//! that are not on that path.

use super::nodes::show_log;
use crate::evidence::Evidence;
use crate::report::{Area, Finding, Rank, Report, Scope, milliseconds};
use errors::health_codes;
use grpc::v1::{
    DriveShare, IoRates, Operation, OperationTotals, PathDrive, PathLatency, Stage, StageLatency, Volume,
    VolumePath, VolumeState,
};
use proto::text::drive_id;

/// A volume is slow above this mean latency, if it has had enough requests to tell.
const SLOW_SECONDS: f64 = 0.020;
const REQUESTS_MIN: u64 = 50;

pub fn check(evidence: &Evidence, report: &mut Report) {
    let Some(name) = &evidence.volume_name else { return };
    let mut path = VolumePath { name: name.clone(), ..VolumePath::default() };
    if let Some(volume) = &evidence.volume {
        let guest = volume.guest().map(|session| session.node);
        path.state = volume.state;
        path.attached_on = guest.map(|node| evidence.node_name(node));
        path.replicas = volume.shares.iter().map(|share| replica(evidence, volume, share)).collect();
        path.replicas.sort_by(|a, b| a.node.cmp(&b.node));
        path.latency = guest.and_then(|node| latency(evidence, volume, node));
        if let Some(finding) = redundancy(volume) {
            // The leader's finding with this code only counts the volumes.
            report.findings.retain(|total| total.code != finding.code);
            report.findings.push(finding);
        }
        report.findings.extend(path.latency.as_ref().and_then(|latency| slow(evidence, &path, latency)));
    }
    let is_on_path = |finding: &Finding| concerns(evidence, name, &finding.scope);
    (report.findings, report.elsewhere) =
        std::mem::take(&mut report.findings).into_iter().partition(is_on_path);
    report.volume = Some(path);
}

fn concerns(evidence: &Evidence, name: &str, scope: &Scope) -> bool {
    let shares = || evidence.volume.iter().chain(&evidence.parents).flat_map(|volume| &volume.shares);
    let session =
        evidence.volume.as_ref().and_then(|volume| volume.session.as_ref()).map(|session| session.node);
    let has_node = |node: u32| session == Some(node) || shares().any(|share| share.node == node);
    // Requests use only the links of the session's node. A resync or a future session may use the others.
    let is_settled = evidence.volume.as_ref().is_some_and(|volume| volume.faults.is_empty());
    let uses_link = |a: u32, b: u32| {
        has_node(a) && has_node(b) && session.is_none_or(|node| !is_settled || node == a || node == b)
    };
    let is_cut_off = |node: u32| has_node(node) && evidence.node(node).is_some_and(|node| !node.up);
    match scope {
        Scope::AllVolumes => true,
        Scope::Cluster | Scope::Metad(_) | Scope::Repository(_) => false,
        Scope::Node(node) => has_node(*node),
        Scope::Links(a, others) => {
            is_cut_off(*a) || others.iter().any(|b| uses_link(*a, *b) || is_cut_off(*b))
        }
        Scope::Drive(drive) => shares().any(|share| share.drive == *drive),
        Scope::Volume(volume) => volume == name,
    }
}

fn round_trip(evidence: &Evidence, from: u32, to: u32) -> Option<f64> {
    // The figure of the replication links is a minimum over five minutes, so it hides a recent rise.
    let tested = evidence.probe(from, to).and_then(|probe| probe.round_trip_seconds);
    tested.or_else(|| evidence.traffic(from, to)?.round_trip_seconds)
}

fn replica(evidence: &Evidence, volume: &Volume, share: &DriveShare) -> PathDrive {
    let fault = volume.faults.iter().find(|fault| fault.drive == share.drive);
    PathDrive {
        node: evidence.node_name(share.node),
        drive: share.drive,
        fault: fault.map(|fault| fault.reason.clone()),
        round_trip_seconds: volume.guest().and_then(|guest| round_trip(evidence, guest.node, share.node)),
        test_read_seconds: evidence
            .drive(share.drive)
            .and_then(|(drive, _)| evidence.test_read_seconds(drive)),
    }
}

fn redundancy(volume: &Volume) -> Option<Finding> {
    let Volume { name, lowest_in_sync, copies, .. } = volume;
    if volume.faults.is_empty()
        && matches!(
            volume.state(),
            VolumeState::Healthy | VolumeState::Creating | VolumeState::Growing | VolumeState::Damaged
        )
    {
        return None;
    }
    let finding = |code, problem: &str| Finding::new(Area::Volumes, code, format!("Volume {name} {problem}"));
    let finding = match lowest_in_sync {
        0 => finding(health_codes::VOLUME_UNAVAILABLE, "has data without a reachable in-sync copy").error(),
        _ if *lowest_in_sync < volume.min_in_force => {
            finding(health_codes::VOLUME_BELOW_MIN, "has too few in-sync copies to accept writes").error()
        }
        _ => finding(
            health_codes::VOLUME_DEGRADED,
            &format!("has only {lowest_in_sync} of {copies} copies in-sync"),
        ),
    };
    let causes = volume.faults.iter().map(|fault| format!("{}: {}", fault.node_name, fault.reason));
    let finding = finding
        .about(Rank::Symptom, Scope::Volume(name.clone()))
        .cause(causes.collect::<Vec<_>>().join("; "))
        .remedy(volume.faults.first().map(|fault| fault.action.clone()).unwrap_or_default());
    Some(finding.next(format!("blockctl volume show {name}")))
}

/// Estimates the stages of the kind of request on which the guest has spent the most time.
///
/// Only the total is measured per request. The stages are the means of the nodes, links and drives on the path, and a
/// request that goes to several replicas waits for the slowest.
fn latency(evidence: &Evidence, volume: &Volume, guest: u32) -> Option<PathLatency> {
    type Kind<'a> = (Operation, &'a Option<OperationTotals>, fn(&IoRates) -> f64);
    let recent = evidence.examination(guest)?.volume_recent.as_ref()?;
    let kinds: [Kind; 3] = [
        (Operation::Reads, &recent.read, |io| io.read_latency_seconds),
        (Operation::Writes, &recent.write, |io| io.write_latency_seconds),
        (Operation::Flushes, &recent.flush, |io| io.flush_latency_seconds),
    ];
    let used = kinds.into_iter().filter_map(|(name, totals, of)| Some((name, totals.as_ref()?, of)));
    let (operation, totals, of_drive) =
        used.filter(|kind| kind.1.count > 0).max_by_key(|kind| kind.1.latency_ns)?;

    let is_stale =
        |share: &DriveShare| volume.faults.iter().any(|f| f.drive == share.drive && f.chunks >= share.chunks);
    let mut shares: Vec<&DriveShare> = volume.shares.iter().filter(|share| !is_stale(share)).collect();
    let local_chunks: u32 = shares.iter().filter(|share| share.node == guest).map(|share| share.chunks).sum();
    if operation == Operation::Reads && local_chunks >= volume.chunks {
        shares.retain(|share| share.node == guest);
    }
    let remote = || shares.iter().map(|share| share.node).filter(|node| *node != guest);
    let event_loops = remote().chain([guest]).filter_map(|node| {
        Some((evidence.examination(node)?.event_loop_delay_seconds, evidence.node_name(node)))
    });
    let links = remote().filter_map(|node| {
        let place = format!("{} to {}", evidence.node_name(guest), evidence.node_name(node));
        Some((round_trip(evidence, guest, node)?, place))
    });
    let drives = shares.iter().filter_map(|share| {
        let (drive, sample) = evidence.drive(share.drive)?;
        Some((of_drive(sample.recent.as_ref()?), format!("{} on {}", drive_id(drive.id), drive.node_name)))
    });
    let slowest = [
        slowest(Stage::EventLoop, event_loops),
        slowest(Stage::Network, links),
        slowest(Stage::Drive, drives),
    ];
    let mut stages = Vec::from_iter(slowest.into_iter().flatten());
    let total_seconds = totals.mean_seconds();
    // The parts cannot exceed the total. The event loop's figure is a single sample, so it gets only what is left.
    let mut seconds = total_seconds;
    for stage in stages.iter_mut().rev() {
        stage.seconds = stage.seconds.min(seconds);
        seconds -= stage.seconds;
    }
    stages.push(StageLatency {
        stage: Stage::Queueing.into(),
        seconds,
        place: "behind other requests".into(),
    });
    let dominant = stages.iter().max_by(|a, b| a.seconds.total_cmp(&b.seconds))?.stage;
    Some(PathLatency { operation: operation.into(), dominant, requests: totals.count, total_seconds, stages })
}

fn slowest(stage: Stage, places: impl Iterator<Item = (f64, String)>) -> Option<StageLatency> {
    places.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(seconds, place)| StageLatency {
        stage: stage.into(),
        seconds,
        place,
    })
}

fn slow(evidence: &Evidence, path: &VolumePath, latency: &PathLatency) -> Option<Finding> {
    let stage = latency
        .stages
        .iter()
        .find(|stage| stage.stage == latency.dominant)
        .filter(|_| latency.total_seconds > SLOW_SECONDS && latency.requests >= REQUESTS_MIN)?;
    let name = &path.name;
    let total = milliseconds(latency.total_seconds);
    let summary = format!(
        "Volume {name} is slow: its {} take {total}, and the largest stage is {}",
        latency.operation(),
        stage.stage()
    );
    let finding = Finding::new(Area::Attachments, health_codes::VOLUME_SLOW, summary)
        .about(Rank::Symptom, Scope::Volume(name.clone()))
        .cause(format!("{} ({}) takes {}", stage.stage(), stage.place, milliseconds(stage.seconds)));
    Some(match stage.stage() {
        Stage::EventLoop => show_log(evidence, finding, &stage.place)
            .remedy("blockd lacks CPU time on that host; move guests or other work away from it"),
        Stage::Network => {
            finding.remedy("check the load and the error counters of that link").next("blockctl top")
        }
        Stage::Drive => finding.remedy("reduce the load on that drive, or add drives").next("blockctl top"),
        _ => finding
            .remedy(
                "requests wait for each other, or for a drive whose latency varies; look for the busiest volume and \
                 the slowest drive",
            )
            .next("blockctl top"),
    })
}
