//! The leader's copy of each node's latest report, and the health checks that follow from the reports.

use errors::health_codes;
use grpc::telemetry::RateSum;
use grpc::v1::{
    ClusterSample, DeviceHealth, Drive, DriveActivity, DriveSample, Health, HealthCheck, IoTotals, Node,
    NodeReport, NodeSample, ProblemSubject, ReportResponse, SpaceReport, VolumeSample,
};
use proto::DriveId;
use proto::text::format_date;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A report is ignored once it is this old, which allows for two lost ones.
const REPORT_LIFETIME: Duration = Duration::from_secs(7);
/// A drive is reported as wearing out once this part of its rated endurance is used up.
const WEAR_WARNING: f64 = 0.9;
/// How long a new media error keeps its warning up, in milliseconds.
const MEDIA_ERROR_WARNING_MS: u64 = 24 * 3_600_000;
/// A daemon's certificate causes a warning at most this long before it expires.
const CERTIFICATE_WARNING: Duration = Duration::from_secs(30 * 86_400);
/// A warning about a certificate would come too late to be of use if it had less lead time than this.
const CERTIFICATE_WARNING_MIN: Duration = Duration::from_secs(60);

struct Received {
    at: Instant,
    /// When the latest reports arrived, and their dates, newest first. Offsets would be outdated by a step of this clock.
    dates: [(Instant, u64); 3],
    /// Its `space` is moved to the next field.
    report: NodeReport,
    space: Option<Arc<SpaceReport>>,
}

impl Received {
    fn is_current(&self, now: Instant) -> bool {
        now.duration_since(self.at) < REPORT_LIFETIME
    }
}

/// The latest report of each node.
#[derive(Default)]
pub struct Telemetry {
    nodes: BTreeMap<u32, Received>,
}

impl Telemetry {
    /// Stores a report that has arrived from `node` at `now`.
    pub fn record(&mut self, node: u32, mut report: NodeReport, now: Instant) -> ReportResponse {
        let date = (now, report.wall_ms);
        let earlier = self.nodes.get(&node).map_or([date; 3], |previous| previous.dates);
        let dates = [date, earlier[0], earlier[1]];
        // After a gap, another leader may have received a change.
        let previous = self.nodes.remove(&node).filter(|previous| previous.is_current(now));
        let space = report.space.take().map(Arc::new).or_else(|| previous?.space);
        let response = ReportResponse { needs_space: space.is_none(), ..ReportResponse::default() };
        self.nodes.insert(node, Received { at: now, dates, report, space });
        response
    }

    fn current(&self, node: u32, now: Instant) -> Option<&Received> {
        self.nodes.get(&node).filter(|received| received.is_current(now))
    }

    /// Returns the space in use on each node that is reporting.
    #[must_use]
    pub fn space(&self, now: Instant) -> Vec<Arc<SpaceReport>> {
        self.nodes
            .values()
            .filter(|node| node.is_current(now))
            .filter_map(|node| node.space.clone())
            .collect()
    }

    fn activity(&self, node: u32, drive: u64, now: Instant) -> Option<&DriveActivity> {
        self.current(node, now)?.report.drives.iter().find(|activity| activity.drive == drive)
    }

    /// Returns a sample in which only `io`, `nodes`, `drives` and `volumes` are set. `wall_ms` is the date at `now`.
    #[must_use]
    pub fn sample(&self, nodes: Vec<Node>, drives: Vec<Drive>, now: Instant, wall_ms: u64) -> ClusterSample {
        let mut total = RateSum::default();
        let mut volumes: BTreeMap<&str, (VolumeSample, RateSum)> = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.up) {
            for activity in self.current(node.id, now).iter().flat_map(|received| &received.report.volumes) {
                let (sample, sum) = volumes.entry(&activity.volume).or_default();
                sample.nodes.push(node.name.clone());
                sample.in_flight = sample.in_flight.saturating_add(activity.in_flight);
                sample.oldest_request_ms = sample.oldest_request_ms.max(activity.oldest_request_ms);
                activity
                    .io
                    .iter()
                    .for_each(|io| [&mut *sum, &mut total].into_iter().for_each(|sum| sum.add(io)));
            }
        }
        let volume = |(name, (sample, sum)): (&str, (VolumeSample, RateSum))| VolumeSample {
            name: name.into(),
            io: Some(sum.rates()),
            ..sample
        };
        let drive = |drive: Drive| {
            let activity = self.activity(drive.node, drive.id, now);
            let rates =
                |totals: fn(&DriveActivity) -> &Option<IoTotals>| Some(totals(activity?).as_ref()?.rates());
            DriveSample {
                io: rates(|activity| &activity.io),
                recent: rates(|activity| &activity.recent),
                lasting: activity.and_then(|activity| activity.lasting),
                health: activity.and_then(|activity| activity.health.clone()),
                drive: Some(drive),
            }
        };
        ClusterSample {
            io: Some(total.rates()),
            volumes: volumes.into_iter().map(volume).collect(),
            drives: drives.into_iter().map(drive).collect(),
            nodes: nodes.into_iter().map(|node| self.node_sample(node, now, wall_ms)).collect(),
            ..ClusterSample::default()
        }
    }

    fn node_sample(&self, node: Node, now: Instant, wall_ms: u64) -> NodeSample {
        // Prometheus must keep a node that is down among its targets.
        let metrics_address =
            self.nodes.get(&node.id).map(|last| last.report.metrics_address.clone()).unwrap_or_default();
        // An overload may be the reason why the node counts as down.
        let cpu_wait_seconds = self.current(node.id, now).map_or(0.0, |last| last.report.cpu_wait_seconds);
        let Some(Received { report, dates, .. }) = self.current(node.id, now).filter(|_| node.up) else {
            return NodeSample {
                node: Some(node),
                metrics_address,
                cpu_wait_seconds,
                ..NodeSample::default()
            };
        };
        let offset_ms = |&(at, date_ms): &(Instant, u64)| {
            let age_ms = u64::try_from(now.duration_since(at).as_millis()).unwrap_or(u64::MAX);
            date_ms.wrapping_add(age_ms).wrapping_sub(wall_ms).cast_signed()
        };
        NodeSample {
            node: Some(node),
            reporting: true,
            io: Some(
                report.volumes.iter().filter_map(|volume| volume.io.as_ref()).collect::<RateSum>().rates(),
            ),
            links: report.links.clone(),
            // A report that was delayed looks like one from a clock that is behind.
            clock_offset_ms: dates.iter().map(offset_ms).max().unwrap_or(0),
            certificate_expires_ms: report.certificate_expires_ms,
            metrics_address,
            cpu_cores: report.cpu_cores,
            memory_bytes: report.memory_bytes,
            cache: report.cache,
            shards: report.shards.clone(),
            shards_after_restart: report.shards_after_restart,
            cpu_wait_seconds,
            has_problems: report.has_problems,
            leader_link: report.leader_link,
        }
    }

    /// Returns the problems that the reports reveal. `names` yields the id and name of each node of the cluster, and
    /// `lifetime` is the validity of the daemons' certificates.
    #[must_use]
    pub fn checks<'a>(
        &self,
        names: impl Iterator<Item = (u32, &'a str)>,
        lifetime: Duration,
        now: Instant,
        wall_ms: u64,
    ) -> Vec<HealthCheck> {
        let mut checks = Vec::new();
        for (node, name) in names {
            let Some(Received { report, .. }) = self.current(node, now) else { continue };
            checks.extend(report.fenced_volumes.iter().map(|volume| fence_check(name, volume)));
            for drive in &report.drives {
                checks.extend(retry_check(name, drive));
                checks.extend(memory_check(name, drive));
                let Some(health) = &drive.health else { continue };
                let subject = format!("Drive {} on host {name}", DriveId(drive.drive));
                let check = device_check(&subject, DriveId(drive.drive), health, report.wall_ms);
                checks.extend(check.map(|check| check.about(ProblemSubject::of_drive(DriveId(drive.drive)))));
            }
            let check = certificate_check(name, report.certificate_expires_ms, lifetime, wall_ms);
            checks.extend(check.map(|check| check.about(ProblemSubject::of_node(proto::NodeId(node)))));
        }
        checks
    }
}

/// Returns the error about a fenced guest that is still connected.
fn fence_check(node: &str, volume: &str) -> HealthCheck {
    let text = format!("A guest of volume {volume} on host {node} is fenced, and gets only I/O errors");
    let action = "restart the guest (stop it, then start it), or only stop it if it already runs elsewhere";
    HealthCheck {
        health: Health::Err.into(),
        instance: Some(format!("{volume} on {node}")),
        ..HealthCheck::warning(health_codes::GUEST_FENCED, text, action)
            .about(ProblemSubject::of_volume(volume))
    }
}

/// Returns the warning about a drive that has failed and was mounted again.
fn retry_check(node: &str, activity: &DriveActivity) -> Option<HealthCheck> {
    let drive = DriveId(activity.drive);
    let times = match activity.retries {
        0 => return None,
        1 => "once".to_owned(),
        count => format!("{count} times"),
    };
    let text = format!("Drive {drive} on host {node} has failed {times}, and is in use again");
    let action = format!("check the kernel log of {node}, and then run blockctl drive clear {drive}");
    Some(
        HealthCheck::warning(health_codes::DRIVE_RETRIED, text, action)
            .about(ProblemSubject::of_drive(drive)),
    )
}

/// Returns the warning about a drive that a reboot would erase.
fn memory_check(node: &str, activity: &DriveActivity) -> Option<HealthCheck> {
    if !activity.is_in_memory {
        return None;
    }
    let drive = DriveId(activity.drive);
    let text = format!("Drive {drive} on host {node} exists only in memory, so a reboot erases its copies");
    let action = format!("replace it with a disk: blockctl drive replace {drive} DEVICE");
    let check = HealthCheck::warning(health_codes::DRIVE_IN_MEMORY, text, action);
    Some(check.about(ProblemSubject::of_drive(drive)))
}

/// Returns the most serious problem in a device's health data.
fn device_check(subject: &str, drive: DriveId, health: &DeviceHealth, wall_ms: u64) -> Option<HealthCheck> {
    let replace = format!("replace it: blockctl drive replace {drive} DEVICE");
    let is_new = |rose_ms: &u64| wall_ms.saturating_sub(*rose_ms) < MEDIA_ERROR_WARNING_MS;
    if health.passed == Some(false) {
        let text = format!("{subject} fails its SMART self-assessment");
        Some(HealthCheck::warning(health_codes::DRIVE_FAILING, text, replace))
    } else if let Some(since_ms) = health.media_errors_rose_ms.filter(is_new) {
        let text = format!("{subject} has new media errors ({} in total)", health.media_errors());
        let action = format!("if the number keeps rising, {replace}");
        Some(HealthCheck {
            since_ms: Some(since_ms),
            ..HealthCheck::warning(health_codes::DRIVE_MEDIA_ERRORS, text, action)
        })
    } else {
        let wear = health.wear_ratio.filter(|wear| *wear >= WEAR_WARNING)?;
        let text = format!("{subject} has used {:.0}% of its rated endurance", wear * 100.0);
        Some(HealthCheck::warning(health_codes::DRIVE_WEARING_OUT, text, replace))
    }
}

/// A daemon renews its certificate after a third of its lifetime, so one in its last third cannot be renewed.
fn certificate_check(node: &str, expires_ms: u64, lifetime: Duration, wall_ms: u64) -> Option<HealthCheck> {
    let lead = CERTIFICATE_WARNING.min(lifetime / 3);
    let remaining = Duration::from_millis(expires_ms.saturating_sub(wall_ms));
    (lead >= CERTIFICATE_WARNING_MIN && remaining < lead).then(|| {
        let text = format!("The certificate of host {node} expires at {}", format_date(expires_ms));
        let action = "blockd has not been able to renew it; its log gives the reason".to_owned();
        HealthCheck::warning(health_codes::CERTIFICATE_EXPIRING, text, action)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use grpc::v1::{OperationTotals, VolumeActivity};

    const YEAR: Duration = Duration::from_secs(365 * 86_400);
    const DAY_MS: u64 = 86_400_000;

    fn node(id: u32) -> Node {
        Node { id, name: format!("n{id}"), up: true, ..Node::default() }
    }

    fn reading(count: u64) -> NodeReport {
        let read = Some(OperationTotals { count, ..OperationTotals::default() });
        let io = Some(IoTotals { period_ms: 2000, read, ..IoTotals::default() });
        let volume = VolumeActivity { volume: "v".into(), io, in_flight: 1, oldest_request_ms: count };
        NodeReport {
            wall_ms: 400,
            volumes: vec![volume],
            metrics_address: "a:1".into(),
            ..NodeReport::default()
        }
    }

    #[test]
    fn a_volume_is_summed_over_the_nodes_that_still_report() {
        let mut telemetry = Telemetry::default();
        let start = Instant::now();
        telemetry.record(1, reading(200), start);
        telemetry.record(2, reading(20), start + Duration::from_secs(5));
        let at = |secs| {
            telemetry.sample(
                vec![node(1), node(2)],
                Vec::new(),
                start + Duration::from_secs(secs),
                1000 + secs * 1000,
            )
        };

        let sample = at(6);
        assert_eq!(
            (sample.volumes[0].io.unwrap().read_iops, sample.volumes[0].oldest_request_ms),
            (110.0, 200)
        );
        assert_eq!((sample.volumes[0].nodes.len(), sample.nodes[0].clock_offset_ms), (2, -600));
        let sample = at(8);
        assert_eq!(sample.io.unwrap().read_iops, 10.0);
        assert_eq!((sample.nodes[0].reporting, &*sample.nodes[0].metrics_address), (false, "a:1"));
    }

    #[test]
    fn a_delayed_report_is_no_wrong_clock() {
        let mut telemetry = Telemetry::default();
        let now = Instant::now();
        let offsets = [400, 9400, 9400, 9400].map(|wall_ms| {
            let now = now + Duration::from_millis(wall_ms);
            telemetry.record(1, reading(0), now);
            telemetry.sample(vec![node(1)], Vec::new(), now, wall_ms).nodes[0].clock_offset_ms
        });
        assert_eq!(offsets, [0, 0, 0, -9000]);
    }

    #[test]
    fn a_step_of_the_leaders_clock_changes_all_offsets_at_once() {
        let mut telemetry = Telemetry::default();
        let now = Instant::now();
        for id in [1, 2] {
            telemetry.record(id, reading(0), now);
        }
        let sample = telemetry.sample(vec![node(1), node(2)], Vec::new(), now, 600_400);
        assert!(sample.nodes.iter().all(|node| node.clock_offset_ms == -600_000));
    }

    #[test]
    fn space_is_requested_again_after_a_gap() {
        let mut telemetry = Telemetry::default();
        let start = Instant::now();
        let mut needs_space = |secs, space| {
            let report = NodeReport { space, ..NodeReport::default() };
            telemetry.record(1, report, start + Duration::from_secs(secs)).needs_space
        };
        assert!(needs_space(0, None));
        assert!(!needs_space(2, Some(SpaceReport::default())) && !needs_space(4, None));
        assert!(needs_space(60, None));
    }

    #[test]
    fn a_fenced_guest_is_an_error_for_as_long_as_its_node_reports_it() {
        let mut telemetry = Telemetry::default();
        let now = Instant::now();
        let mut checks = |fenced_volumes: Vec<String>| {
            let report =
                NodeReport { fenced_volumes, certificate_expires_ms: 365 * DAY_MS, ..Default::default() };
            telemetry.record(1, report, now);
            telemetry.checks([(1, "n1")].into_iter(), YEAR, now, 0)
        };
        let check = checks(vec!["db".into()]).remove(0);
        assert_eq!((check.code.as_str(), check.health()), ("GUEST_FENCED", Health::Err));
        assert!(check.text.contains("volume db on host n1") && check.action.starts_with("restart the guest"));
        assert_eq!(check.subject, Some(ProblemSubject::of_volume("db")));
        assert!(checks(Vec::new()).is_empty());
    }

    #[test]
    fn device_health_and_certificates_cause_warnings() {
        let codes = |health: DeviceHealth, days_left: u64| {
            let mut telemetry = Telemetry::default();
            let now = Instant::now();
            let wall_ms = 10 * DAY_MS;
            let drives = vec![DriveActivity { health: Some(health), ..DriveActivity::default() }];
            let certificate_expires_ms = wall_ms + days_left * DAY_MS;
            telemetry.record(
                1,
                NodeReport { wall_ms, drives, certificate_expires_ms, ..Default::default() },
                now,
            );
            let checks = telemetry.checks([(1, "n1")].into_iter(), YEAR, now, wall_ms);
            checks.into_iter().map(|check| check.code).collect::<Vec<_>>().join(" ")
        };
        let good = || DeviceHealth { passed: Some(true), wear_ratio: Some(0.89), ..DeviceHealth::default() };
        assert_eq!(codes(good(), 31), "");
        assert_eq!(codes(good(), 29), "CERTIFICATE_EXPIRING");
        assert_eq!(codes(DeviceHealth { wear_ratio: Some(0.9), ..good() }, 31), "DRIVE_WEARING_OUT");
        assert_eq!(codes(DeviceHealth { passed: Some(false), ..good() }, 31), "DRIVE_FAILING");
        let errors = |rose_ms| DeviceHealth { media_errors_rose_ms: Some(rose_ms), ..good() };
        assert_eq!(codes(errors(9 * DAY_MS + 1), 31), "DRIVE_MEDIA_ERRORS");
        assert_eq!(codes(errors(9 * DAY_MS), 31), "");
    }
}
