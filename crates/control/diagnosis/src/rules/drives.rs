//! Slow drives, and capacity.
//!
//! No latency is wrong by itself: 200 ms is normal for a busy hard disk. A drive is slow only if drives that do at
//! least comparable work are many times faster. A hard disk is compared only with other hard disks.

use crate::evidence::Evidence;
use crate::report::{Area, Finding, Rank, Report, Scope, milliseconds};
use errors::health_codes;
use grpc::v1::{self, CapacitySummary, Drive, DriveSample, IoRates, Pool};
use proto::JobId;
use proto::text::{count, drive_id, format_size};

/// How many times slower than the median of the other drives a slow drive is.
const SLOW_FACTOR: f64 = 10.0;
/// A drive is never slow below these latencies. The higher one applies to few operations.
/// See `docs/design/failures.md#slow-replicas`.
const FLOOR_SECONDS: f64 = 0.020;
const FLOOR_SECONDS_FEW: f64 = 0.050;
const MANY_PER_SECOND: f64 = 8.0;
/// A mean of fewer operations than this, about 20 in a minute, could come from one outlier.
const RATE_MIN: f64 = 0.3;
/// A test read may include this many of its host's mean waits for a CPU.
const WAITS_PER_READ: f64 = 10.0;
/// The forecast causes a warning this many days before the cluster is full.
const FORECAST_DAYS: f64 = 14.0;

/// The problems that end only when the drive is replaced.
const NEED_REPLACEMENT: &[&str] = &[
    health_codes::DRIVE_FAILING,
    health_codes::DRIVE_IGNORES_FLUSHES,
    health_codes::DRIVE_IN_MEMORY,
    health_codes::DRIVE_ROLLED_BACK,
    health_codes::DRIVE_WEARING_OUT,
];

pub fn check(evidence: &Evidence, report: &mut Report) {
    if !evidence.has_leader() {
        return;
    }
    // A bad drive that has been drained can do no harm, so it needs no warning.
    let is_drained = |drive: &Drive| drive.state() == v1::DriveState::Draining && drive.replicas == 0;
    for (drive, sample) in evidence.drives().filter(|(drive, _)| !is_drained(drive)) {
        if !report.findings.iter().any(|known| {
            known.rank == Rank::Drive && known.area() == Area::Drives && known.scope == Scope::Drive(drive.id)
        }) {
            report.findings.extend(unresponsive(evidence, drive).or_else(|| slow(evidence, drive, sample)));
        }
    }
    report.refine(NEED_REPLACEMENT, |finding| match finding.scope {
        Scope::Drive(id) => finding.next(replace_command(id)),
        _ => finding,
    });
    report.refine(&[health_codes::DRIVE_DOWN], |finding| {
        let Scope::Drive(id) = finding.scope else { return finding };
        if finding.advises_rescue() {
            return finding.next(health_codes::RESCUE_COMMAND);
        }
        if let Some(job) = replacement_of(evidence, id) {
            let remedy = "it is being replaced; the job shows its progress, or the obstacle";
            return finding.remedy(remedy).next(format!("blockctl job show {}", JobId(job.id)));
        }
        finding
            .remedy("replace the drive, unless it is only disconnected or still being mounted")
            .next(replace_command(id))
    });
    report.refine(&[health_codes::DRIVE_GROWN], |finding| match finding.scope {
        Scope::Drive(id) => finding.next(format!("blockctl drive grow {}", drive_id(id))),
        _ => finding,
    });
    let is_up = |drive: &Drive| matches!(drive.state(), v1::DriveState::Up | v1::DriveState::Draining);
    let up = evidence.drives().filter(|(drive, _)| is_up(drive)).count();
    let all = evidence.drives().count();
    let smart = evidence.drives().filter(|(_, sample)| sample.health.is_some()).count();
    let slowest =
        evidence.drives().filter_map(|(drive, _)| evidence.test_read_seconds(drive)).max_by(f64::total_cmp);
    let slowest = slowest.map(|seconds| format!("; test reads take up to {}", milliseconds(seconds)));
    report.areas.insert(
        Area::Drives,
        format!("{up} of {all} up, {smart} with SMART data{}", slowest.unwrap_or_default()),
    );
    check_capacity(evidence, report);
    forecast_history_memory(evidence, report);
}

/// A bare drain would be refused on three hosts with one drive each.
fn replace_command(drive: u64) -> String {
    format!("blockctl drive replace {} DEVICE", drive_id(drive))
}

fn replacement_of(evidence: &Evidence, drive: u64) -> Option<&v1::Job> {
    evidence.sample.jobs.iter().find(|job| {
        job.kind() == v1::JobKind::Replace
            && job.state() == v1::JobState::Running
            && job.target.contains(&drive_id(drive))
    })
}

fn name(drive: &Drive) -> String {
    format!("Drive {} on host {}", drive_id(drive.id), drive.node_name)
}

fn with_remedy(finding: Finding, drive: &Drive) -> Finding {
    let Drive { path, node_name, .. } = drive;
    finding
        .about(Rank::Drive, Scope::Drive(drive.id))
        .remedy(format!(
            "check the kernel log of {node_name}, and the SMART data and other users of {path}; if the \
             device is at fault, replace it"
        ))
        .next(replace_command(drive.id))
}

fn unresponsive(evidence: &Evidence, drive: &Drive) -> Option<Finding> {
    if evidence.is_overloaded(drive.node) {
        return None;
    }
    let mut probes = evidence.examination(drive.node)?.drives.iter();
    let error = &probes.find(|probe| probe.drive == drive.id && !probe.error.is_empty())?.error;
    let finding = Finding::new(
        Area::Drives,
        health_codes::DRIVE_TEST_FAILED,
        format!("{} has failed a test read", name(drive)),
    );
    Some(with_remedy(finding.error().cause(error), drive).next_on(&drive.node_name, "dmesg --level=err,warn"))
}

/// The kinds of operations by which drives are compared.
const OPERATIONS: [&str; 4] = ["test reads", "recent reads", "recent writes", "recent flushes"];

/// Returns the mean latency of each of [`OPERATIONS`] in seconds, if it can serve as a yardstick for other drives.
fn yardsticks(evidence: &Evidence, drive: &Drive, sample: &DriveSample) -> [Option<f64>; 4] {
    let io = sample.recent.unwrap_or_default();
    [
        evidence.test_read_seconds(drive),
        (io.read_iops >= RATE_MIN).then_some(io.read_latency_seconds),
        (io.write_iops >= RATE_MIN).then_some(io.write_latency_seconds),
        (io.flush_iops >= RATE_MIN).then_some(io.flush_latency_seconds),
    ]
}

/// Returns the latency of each of [`OPERATIONS`] in seconds, if it is high without the host's waits for a CPU.
fn high_latencies(evidence: &Evidence, drive: &Drive, sample: &DriveSample) -> [Option<f64>; 4] {
    let high = |rate: f64, seconds: f64| {
        let floor = if rate >= MANY_PER_SECOND { FLOOR_SECONDS } else { FLOOR_SECONDS_FEW };
        (seconds > floor).then_some(seconds)
    };
    let test_read = evidence.test_read_seconds(drive).unwrap_or_default();
    let io = sample.recent.unwrap_or_default();
    let lasting = sample.lasting.unwrap_or_default();
    // Sessions stop writing to a slow drive. It remains the reason why their volumes are degraded.
    let is_degraded = || evidence.checks().iter().any(|check| check.code == health_codes::VOLUME_DEGRADED);
    let writes = match lasting.writes_have_stopped {
        true => high(MANY_PER_SECOND, lasting.write_seconds).filter(|_| is_degraded()),
        false => high(io.write_iops, lasting.write_seconds),
    };
    [
        high(0.0, test_read - WAITS_PER_READ * evidence.cpu_wait_seconds(drive.node)),
        high(io.read_iops, lasting.read_seconds),
        writes,
        high(io.flush_iops, lasting.flush_seconds),
    ]
}

/// Returns whether a drive with the load `other` has at least half the load `own`. Little load counts as none.
fn is_as_busy(other: Option<IoRates>, own: Option<IoRates>) -> bool {
    const LITTLE_BYTES_PER_SECOND: f64 = 1e6;
    let other = other.unwrap_or_default();
    let own = own.unwrap_or_default();
    other.iops() * 2.0 + MANY_PER_SECOND >= own.iops()
        && other.bytes_per_second() * 2.0 + LITTLE_BYTES_PER_SECOND >= own.bytes_per_second()
}

fn slow(evidence: &Evidence, drive: &Drive, sample: &DriveSample) -> Option<Finding> {
    // The leader runs this for every status, so the usual case must not compare all pairs of drives.
    let own = high_latencies(evidence, drive, sample);
    if own.iter().all(Option::is_none) {
        return None;
    }
    // The current load matters too, because a burst that has just begun delays the test reads.
    let is_peer = |(other, of_other): &(&Drive, &DriveSample)| {
        other.id != drive.id
            && (drive.media() != v1::Media::Hdd || other.media == drive.media)
            && is_as_busy(of_other.recent, sample.recent)
            && is_as_busy(of_other.io, sample.io)
    };
    let peers: Vec<_> =
        evidence.drives().filter(is_peer).map(|(d, sample)| yardsticks(evidence, d, sample)).collect();
    let compare = |(index, own): (usize, Option<f64>)| {
        let seconds = own?;
        let what = OPERATIONS[index];
        let mut others: Vec<f64> = peers.iter().filter_map(|peer| peer[index]).collect();
        others.sort_by(f64::total_cmp);
        let median = *others.get(others.len() / 2)?;
        (seconds > median * SLOW_FACTOR).then(|| {
            format!(
                "{what} take {}, against {} on {}",
                milliseconds(seconds),
                milliseconds(median),
                count(others.len(), "other drive")
            )
        })
    };
    let causes: Vec<String> = own.into_iter().enumerate().filter_map(compare).collect();
    let finding = Finding::new(Area::Drives, health_codes::DRIVE_SLOW, format!("{} is slow", name(drive)));
    (!causes.is_empty()).then(|| with_remedy(finding.cause(causes.join("; ")), drive))
}

fn percent(drive: &Drive) -> u64 {
    drive.used.saturating_mul(100).div_ceil(drive.capacity.max(1))
}

fn check_capacity(evidence: &Evidence, report: &mut Report) {
    report.refine(
        &[health_codes::DRIVE_USAGE_HIGH, health_codes::DRIVE_NEARLY_FULL, health_codes::DRIVE_FULL],
        |finding| {
            let Scope::Drive(id) = finding.scope else { return finding };
            evidence.drive(id).map_or(finding.clone(), |(drive, _)| explain_usage(evidence, finding, drive))
        },
    );
    let Some(fullest) = evidence.drives().map(|(drive, _)| percent(drive)).max() else { return };
    let mut summary = format!("the fullest drive is at {fullest}%");
    if let Some(capacity) = &evidence.sample.capacity {
        summary = format!(
            "{} of {} free; {summary}",
            format_size(capacity.usable_free),
            format_size(capacity.usable)
        );
        summary.extend(capacity.days_until_full.map(|days| format!("; full in {days:.0} days")));
        let findings = forecasts(capacity, &evidence.sample.pools).map(|finding| finding.next("blockctl df"));
        report.findings.extend(findings);
    }
    report.areas.insert(Area::Capacity, summary);
}

fn forecasts(capacity: &CapacitySummary, pools: &[Pool]) -> impl Iterator<Item = Finding> {
    let filling = capacity.days_until_full.filter(|days| *days < FORECAST_DAYS).map(|days| {
        let free = format_size(capacity.usable_free);
        let growth = capacity.growth_per_day() / f64::from(1 << 20);
        Finding::new(
            Area::Capacity,
            health_codes::CLUSTER_FILLING_UP,
            format!("The cluster will be full in {days:.1} days"),
        )
        .cause(format!("the data grows by {growth:.0} MiB per day, and {free} are free"))
        .remedy(format!("add drives to at least {}, or free space", count(capacity.copies, "host")))
    });
    let no_rebuild = capacity.free_after_node_loss.filter(|free| *free < 0).map(|free| {
        // Drives that are added to another pool do not help.
        let is_worst =
            |pool: &&Pool| pool.capacity.as_ref().is_some_and(|own| own.free_after_node_loss == Some(free));
        let place =
            pools.iter().find(is_worst).map(|pool| format!(" in pool {}", pool.name)).unwrap_or_default();
        let summary =
            format!("If host {} fails, its copies{place} cannot all be rebuilt", capacity.critical_node);
        Finding::new(Area::Capacity, health_codes::CLUSTER_NO_REBUILD_SPACE, summary)
            .cause(format!("the other hosts lack space for {} of data", format_size(free.unsigned_abs())))
            .remedy(format!(
                "add drives to the hosts with the least capacity{place}, or free space and empty the trash"
            ))
    });
    filling.into_iter().chain(no_rebuild)
}

/// Warns of the drives that will be short of history memory, before the leader's own check does. The forecast alone
/// is not enough, because a new rewind history grows only until it has its length.
fn forecast_history_memory(evidence: &Evidence, report: &mut Report) {
    let code = health_codes::DRIVE_HISTORY_MEMORY_LOW;
    for (drive, _) in evidence.drives() {
        let scope = Scope::Drive(drive.id);
        if let Some(memory) = &drive.history_memory
            && let Some(days) = memory.days_until_short
            && days < FORECAST_DAYS
            && memory.used >= memory.limit / 2
            && !report.has(code, &scope)
        {
            let summary = format!("{} will be short of history memory in {days:.1} days", name(drive));
            let [used, limit, share] = [memory.used, memory.limit, memory.volume_bytes].map(format_size);
            let volume = &memory.volume;
            let finding = Finding::new(Area::Capacity, code, summary)
                .about(Rank::Independent, scope)
                .cause(format!("it uses {used} of {limit}, and volume {volume} takes {share}"))
                .remedy(format!(
                    "keep fewer snapshots or less rewind of {volume}, raise the setting history_memory, or add drives"
                ))
                .next(format!("blockctl volume show {volume} --space"));
            report.findings.push(finding);
        }
    }
}

/// Tells an unbalanced drive from a cluster that needs more space.
fn explain_usage(evidence: &Evidence, mut finding: Finding, drive: &Drive) -> Finding {
    const MUCH_EMPTIER_PERCENT: u64 = 15;
    let Drive { path, node_name, .. } = drive;
    let usage = format!("{path} holds {} of {}", format_size(drive.used), format_size(drive.capacity));
    // Unless there are more nodes than copies, each node needs its replica, which can move only within the node.
    let has_spare_node =
        evidence.sample.capacity.as_ref().is_some_and(|all| all.free_after_node_loss.is_some());
    let is_target = |other: &&Drive| {
        other.state() == v1::DriveState::Up
            && (has_spare_node || other.node == drive.node)
            && percent(other) + MUCH_EMPTIER_PERCENT <= percent(drive)
    };
    let consequence = std::mem::take(&mut finding.message.plan);
    if drive.grown_by > 0 {
        return finding
            .cause(format!("{usage}, and does not use {} of its device", format_size(drive.grown_by)))
            .remedy(format!("grow the drive; {consequence}"))
            .operation(v1::RepairKind::GrowDrive)
            .next(format!("blockctl drive grow {}", drive_id(drive.id)));
    }
    match evidence.drives().map(|(other, _)| other).filter(is_target).min_by_key(|other| percent(other)) {
        Some(other) => finding
            .cause(format!(
                "{usage}, but drive {} on {} is only {}% full",
                drive_id(other.id),
                other.node_name,
                percent(other)
            ))
            .remedy(format!("spread the copies evenly; {consequence}"))
            .operation(v1::RepairKind::Balance)
            .next("blockctl cluster balance"),
        None => finding
            .cause(format!("{usage}, and no drive that could take its copies is much emptier"))
            .remedy(format!(
                "add a drive, or free space with fstrim in guests, by deleting snapshots or by emptying the trash; \
                 {consequence}"
            ))
            .next_on(node_name, "blockctl drive add DEVICE"),
    }
}
