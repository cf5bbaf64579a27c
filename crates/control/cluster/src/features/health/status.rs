//! Computes `blockctl status`: the health checks, the overall health, and whether the cluster would
//! survive a node failure.
//!
//! The health of the metad group itself is known only to the I/O layer, which adds its own checks.

use crate::core::branches::survey::Fault;
use crate::core::commands::total;
use crate::core::leader::Core;
use crate::core::placement::planner::DriveConditions;
use crate::core::placement::planner::capacity::{Branches, Capacity};
use crate::core::placement::pools::rules::Placements;
use crate::features::health::overcommit::{RawSizes, capacity_check};
use crate::features::health::reports::{report_checks, stall_checks};
use crate::features::hosts::pools::{media_check, misplaced_check};
use crate::features::hosts::procedure::{failed_drill_checks, maintaining_job};
use crate::features::keys;
use crate::registry::View;
use crate::state::MetaState;
use errors::health_codes;
use proto::text::{abbreviate, count as counted, format_ms, format_size};
use proto::{BranchId, DriveId};
use schema::refusal::AdminRefusal;
use schema::rows::{DownCause, Fill};
use schema::v1::{self, Health, HealthCheck, ProblemSubject};
use std::collections::{BTreeMap, BTreeSet};

/// No scrub is overdue before this time, because a large drive cannot keep up with a very short period.
const SCRUB_OVERDUE_MIN_MS: u64 = 7 * 86_400_000;

/// The surveys of all branches, summed. The counts are numbers of branches.
#[derive(Default)]
struct Totals {
    degraded: u32,
    /// The degraded branches that `blockctl volume list` shows, which excludes the trash and hidden branches.
    degraded_listed: u32,
    /// The other listed branches that have lost data, inherit from a degraded branch, or have a replica on a suspect drive.
    suspect_listed: u32,
    /// Branches of volumes that are readable but have a chunk below `min_in_sync`.
    waiting: u32,
    unavailable: u32,
    /// The names of the branches that run on one of their several copies.
    single: Vec<String>,
    /// One more node failure would make some chunk unreadable or unwritable.
    fragile: bool,
    /// Since when any branch has been unhealthy (Unix ms).
    since: Option<u64>,
    /// Resync bytes remaining.
    left: u64,
    /// Resync bytes per second.
    rate: u64,
    /// The capacity for rebuilding the replicas on drives that are down.
    room: Capacity,
    /// The sum of the sizes of all branches in bytes.
    provisioned: u64,
    /// The volumes that have one copy for lack of nodes.
    unreplicated: u32,
    raw_sizes: RawSizes,
}

pub(super) fn cluster_view(view: &View) -> Result<v1::ClusterStatus, AdminRefusal> {
    let View { core, state, .. } = *view;
    let cluster = state.header().cluster.as_ref().ok_or(AdminRefusal::NoCluster)?;
    let conditions = core.conditions(state);
    let placements = Placements::of(state);
    let totals = totals(core, state, &conditions, &placements);
    let mut checks = Vec::new();
    frozen_checks(state, &mut checks);
    checks.extend(crate::features::protection::lost_data_checks(view));
    checks.extend(keys::missing_keys_check(state));
    state.proven_loss_checks(&mut checks);
    core.rescue_checks(state, &mut checks);
    core.absence_checks(state, &mut checks);
    stall_checks(core, state, &mut checks);
    volume_checks(state, &totals, &mut checks);
    checks.extend(unreplicated_check(totals.unreplicated));
    checks.extend(misplaced_check(state, &placements));
    checks.extend(media_check(state));
    checks.extend(crate::core::membership::liveness::speed::slow_drive_check(state));
    node_checks(core, state, &conditions, &placements, &mut checks);
    checks.extend(maintenance_checks(state));
    checks.extend(failed_drill_checks(state));
    core.clone_checks(state, &mut checks);
    drive_checks(core, state, &conditions, &placements, &mut checks);
    checks.extend(state.whole_drives().filter_map(|drive| error_check(core, state, drive)));
    checks.extend(scrub_checks(state));
    growth_checks(core, state, &mut checks);
    report_checks(core, state, &mut checks);
    core.comparison_checks(state, &mut checks);
    core.kept_checks(state, &mut checks);
    state.lost_flushes_checks(&mut checks);
    checks.extend(core.versions_check());
    view.feature_checks(&mut checks);
    super::guests::name_waiting_guests(core, state, &mut checks);
    let space: Vec<(u64, u64)> = state.drives().keys().map(|d| core.space(state, *d)).collect();
    let capacity = total(space.iter().map(|s| s.0));
    let used = total(space.iter().map(|s| s.1));
    checks.extend(capacity_check(state, totals.raw_sizes, capacity, used));
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    Ok(v1::ClusterStatus {
        cluster: cluster.id.0.to_be_bytes().to_vec(),
        name: cluster.name.clone(),
        health: checks.iter().map(|c| c.health).max().unwrap_or(Health::Ok.into()),
        survives_one_node: !totals.fragile,
        checks,
        nodes: count(state.nodes().len()),
        nodes_up: count(state.nodes().values().filter(|n| n.down.is_none()).count()),
        drives: count(state.whole_drives().count()),
        drives_up: count(
            state.whole_drives().filter(|d| state.slices_of(*d).all(|s| !state.drive_down(s))).count(),
        ),
        volumes: count(state.volumes().len()),
        volumes_unhealthy: totals.degraded_listed + totals.suspect_listed,
        capacity,
        used,
        provisioned: totals.provisioned,
        resync_left: totals.left,
        resync_rate: totals.rate,
        rebuild_pace: state.settings().rebuild_pace,
        rebuild_share_percent: core.rebuild_share_percent(state).into(),
        // metad adds the state of the Raft group.
        ..Default::default()
    })
}

fn totals(core: &Core, state: &MetaState, conditions: &DriveConditions, placements: &Placements) -> Totals {
    let room = core.capacity_without(state, conditions, &conditions.down, Branches::All(placements));
    let mut totals = Totals { room, ..Totals::default() };
    // A lookup for each volume would take several times as long as this walk through both in order.
    let mut listed = Vec::from_iter(state.volumes().values().map(|volume| volume.branch));
    listed.sort();
    let mut remaining = listed.iter().peekable();
    for (branch, row) in state.branches() {
        totals.fragile |= row.class.copies == 1;
        totals.provisioned = totals.provisioned.saturating_add(row.geometry.size);
        if remaining.next_if_eq(&branch).is_some() {
            totals.unreplicated += u32::from(row.class.automatic && row.class.copies == 1);
            totals.raw_sizes.add(row);
        }
    }
    let mut suspect = core.suspect_branches(state);
    suspect.extend(state.damage().keys().filter(|branch| state.is_damaged(**branch)));
    let blocked = BTreeMap::from_iter(core.blocked_by_absence(state));
    let mut fewest_copies = u8::MAX;
    let mut degraded = BTreeSet::new();
    for (branch, row, survey) in state.survey_all() {
        if survey.degraded > 0 {
            degraded.insert(branch);
        }
        let is_listed = listed.binary_search(&branch).is_ok();
        totals.degraded += u32::from(survey.degraded > 0);
        totals.degraded_listed += u32::from(survey.degraded > 0 && is_listed);
        totals.unavailable += u32::from(survey.unavailable > 0);
        // A branch from before a rollback or a rescue is only read, so no write waits for its copies.
        totals.waiting +=
            u32::from(survey.below_min > 0 && survey.unavailable == 0 && state.has_volume(branch));
        let runs_on_one = survey.single > 0 && !blocked.contains_key(&branch);
        totals.single.extend(runs_on_one.then(|| state.branch_name(branch)));
        totals.fragile |= survey.fragile > 0;
        totals.since = totals.since.into_iter().chain(row.unhealthy_since).min();
        if let Some(status) = core.session_status(branch, row) {
            totals.rate += status.resync_rate;
            if status.resync_left > 0 && (conditions.down.is_empty() || can_resync(state, branch)) {
                totals.left += status.resync_left;
                fewest_copies = fewest_copies.min(survey.min_usable);
            }
        }
    }
    // A session counts a chunk in full until it has compared it, although most of a thin volume is empty.
    let used = total(state.drives().keys().map(|drive| core.space(state, *drive).1));
    totals.left = totals.left.min(used / u64::from(fewest_copies.max(1)));
    if !degraded.is_empty() {
        let inherits_degraded = |branch: &&BranchId| {
            state.levels_below(**branch).iter().any(|level| degraded.contains(&level.branch))
        };
        suspect.extend(listed.iter().filter(inherits_degraded));
    }
    for branch in suspect.difference(&degraded) {
        totals.suspect_listed += u32::from(listed.binary_search(branch).is_ok());
    }
    totals
}

fn volume_checks(state: &MetaState, totals: &Totals, checks: &mut Vec<HealthCheck>) {
    let bring_back = state.bring_back_advice();
    let mut add = |n: u32, health: Health, code: &str, text: String, action: &str| {
        if n > 0 {
            let code = code.to_owned();
            let action = action.to_owned();
            checks.push(HealthCheck {
                health: health.into(),
                code,
                text,
                since_ms: totals.since,
                action,
                ..Default::default()
            });
        }
    };
    add(
        totals.unavailable,
        Health::Err,
        health_codes::VOLUME_UNAVAILABLE,
        format!("{} with data that has no reachable in-sync copy", counted(totals.unavailable, "volume")),
        &format!(
            "{bring_back}; if drives were refused after a power failure, run blockctl recovery rescue --dry-run; if they \
             are lost for good, see blockctl recovery accept-stale"
        ),
    );
    add(
        totals.waiting,
        Health::Err,
        health_codes::VOLUME_BELOW_MIN,
        format!("{} with too few in-sync copies; writes are blocked", counted(totals.waiting, "volume")),
        &format!("{bring_back}, or wait for resync"),
    );
    add(
        u32::try_from(totals.single.len()).unwrap_or(u32::MAX),
        Health::Warn,
        health_codes::VOLUME_SINGLE_COPY,
        format!(
            "{} running on a single copy: {}",
            counted(totals.single.len(), "volume"),
            abbreviate(&totals.single)
        ),
        &format!("one more failure can lose data; {bring_back}, or wait for resync"),
    );
    let action = match (totals.left, totals.rate) {
        (0, _) if state.keeps_old_copies() => {
            let rebuild =
                "copies are rebuilt, but not on a drive that keeps an old one; see blockctl status --details";
            totals.room.describe(rebuild.to_owned(), bring_back)
        }
        (0, _) => {
            totals.room.describe("copies will be resynced, or rebuilt after down_out".to_owned(), bring_back)
        }
        (left, 0) => format!("resync: up to {} left", format_size(left)),
        (left, rate) => format!("resync: up to {} left, {} s", format_size(left), left.div_ceil(rate)),
    };
    let unlisted = match totals.degraded - totals.degraded_listed {
        0 => String::new(),
        n => format!(", including {n} in the trash or hidden"),
    };
    add(
        totals.degraded,
        Health::Warn,
        health_codes::VOLUME_DEGRADED,
        format!("{} degraded{unlisted}", counted(totals.degraded, "volume")),
        &action,
    );
}

fn node_checks(
    core: &Core,
    state: &MetaState,
    conditions: &DriveConditions,
    placements: &Placements,
    checks: &mut Vec<HealthCheck>,
) {
    for (id, node) in state.nodes() {
        let Some(down) = node.down.filter(|_| node.maintenance_ms.is_none()) else { continue };
        if let Some(left) = core.hold_down_left(state, *id) {
            checks.push(HealthCheck {
                health: Health::Warn.into(),
                code: health_codes::HOST_FLAPPING.into(),
                subject: Some(ProblemSubject::of_node(*id)),
                text: format!("Host {} has gone down {} times in a row", node.name, state.flap_count(*id)),
                since_ms: Some(down.since_ms),
                action: format!(
                    "it will be marked up in {} s if it stays reachable; check its log and network",
                    left.as_millis().div_ceil(1000)
                ),
                ..Default::default()
            });
            continue;
        }
        let left = core.seconds_until_out(state, node.down_uptime_ms);
        let drives = state.drives().iter().filter(|(_, d)| d.node == *id).map(|(d, _)| *d).collect();
        let room = (!conditions.mass_failure)
            .then(|| core.capacity_to_evacuate(state, conditions, &drives, placements));
        let rebuild = match left {
            0 => "rebuilding its copies on other hosts".to_owned(),
            s => format!("rebuild on other hosts starts in {s} s unless it returns"),
        };
        let plan = match room {
            None => "rebuild is paused: more than a third of the hosts are down".to_owned(),
            Some(room) if room.chunks == 0 => "no copies need rebuilding".to_owned(),
            Some(room) => room.correct(rebuild.clone()),
        };
        let action = match room {
            None => plan.clone(),
            Some(room) if room.chunks == 0 => format!("{plan}: start the host, or remove it"),
            Some(room) => room.describe(rebuild, &format!("start {}", node.name)),
        };
        checks.push(HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::HOST_DOWN.into(),
            subject: Some(ProblemSubject::of_node(*id)),
            plan,
            text: match down.cause() {
                DownCause::Stopped => format!("Host {} was stopped", node.name),
                DownCause::NoHeartbeat | DownCause::Isolated => format!("Host {} is down", node.name),
            },
            since_ms: Some(down.since_ms),
            action,
            ..Default::default()
        });
    }
}

/// Warns of a drive's errors. No other problem hides this check, or every restart of the node would seem to end it.
fn error_check(core: &Core, state: &MetaState, drive: DriveId) -> Option<HealthCheck> {
    let errors = state.drive_errors(drive)?;
    let node = state.node_name(state.drives()[&drive].node);
    let mut text =
        format!("Drive {drive} on host {node}{} has had errors: {errors}", state.hardware_note(drive));
    if state.slices_of(drive).flat_map(|slice| core.bad_blocks_on(state, slice)).any(|bad| bad.blocks > 0) {
        text += "; some blocks are still bad";
    }
    let action = format!(
        "check the rest of it with `blockctl drive scrub {drive}`, and replace it if the errors grow; \
         otherwise dismiss this warning with `blockctl drive clear {drive}`"
    );
    let check = HealthCheck::warning(health_codes::DRIVE_ERRORS, text, action);
    Some(HealthCheck { since_ms: Some(errors.first_ms), ..check.about(ProblemSubject::of_drive(drive)) })
}

/// Warns of the drives that have completed no scrub for two periods. A pass takes one, or longer on a busy drive.
fn scrub_checks(state: &MetaState) -> Vec<HealthCheck> {
    let period_ms = state.settings().scrub_ms;
    if period_ms == 0 {
        return Vec::new();
    }
    let limit_ms = period_ms.saturating_mul(2).max(SCRUB_OVERDUE_MIN_MS);
    let timeline = state.timeline();
    // The timeline knows of a jump of the clock only from the next command on.
    let now_ms = state.header().clock.wall_ms();
    let is_overdue = |id: &DriveId| {
        let drive = &state.drives()[id];
        let since_ms = state.last_scrub(*id).map_or(drive.added_ms, |scrub| scrub.ended_ms);
        drive.down.is_none() && timeline.age_ms(since_ms, now_ms) > limit_ms
    };
    let warn = |drive: DriveId| {
        let host = state.node_name(state.drives()[&drive].node);
        let text =
            format!("Drive {drive} on {host} has had no complete scrub for over {}", format_ms(limit_ms));
        let action = format!("scrub it with `blockctl drive scrub {drive}`");
        HealthCheck::warning(health_codes::DRIVE_SCRUB_OVERDUE, text, action).incident(drive.to_string())
    };
    state.whole_drives().filter(is_overdue).map(warn).collect()
}

/// Adds a check for each drive whose device has been enlarged.
fn growth_checks(core: &Core, state: &MetaState, checks: &mut Vec<HealthCheck>) {
    for (id, drive) in state.drives().iter().filter(|(id, _)| core.grown_by(state, **id) > 0) {
        let node = state.node_name(drive.node);
        let unused = format_size(core.grown_by(state, *id));
        checks.push(HealthCheck {
            health: Health::Warn.into(),
            code: health_codes::DRIVE_GROWN.into(),
            subject: Some(ProblemSubject::of_drive(*id)),
            text: format!(
                "Drive {id} on host {node} does not use the {unused} that were added to its device"
            ),
            action: format!("to use the space: blockctl drive grow {id}"),
            ..Default::default()
        });
    }
}

/// Describes a drive that is marked down. Heartbeats omit a drive until it is mounted, which can take minutes.
fn outage_of(core: &Core, state: &MetaState, drive: DriveId) -> &'static str {
    let node = state.drives()[&drive].node;
    let failed = state.slices_of(drive).any(|id| core.liveness.drive(node, id).is_some_and(|s| s.failed));
    if failed { "has failed" } else { "has failed, or is still being mounted" }
}

/// Returns the slice of the drive that has the most serious problem.
fn worst_slice(core: &Core, state: &MetaState, drive: DriveId) -> DriveId {
    let seriousness = |id: &DriveId| {
        let row = &state.drives()[id];
        let bad_blocks = core.may_have_repairs(state, *id);
        let outage = (row.rolled_back, row.down.is_some(), core.is_unserved(state, *id));
        (outage, row.fill.map(|fill| (fill.level(), core.space(state, *id).1)), bad_blocks)
    };
    state.slices_of(drive).max_by_key(seriousness).unwrap_or(drive)
}

/// Adds at most one check per drive, for its most serious problem.
fn drive_checks(
    core: &Core,
    state: &MetaState,
    conditions: &DriveConditions,
    placements: &Placements,
    checks: &mut Vec<HealthCheck>,
) {
    for whole in state.whole_drives() {
        let id = &worst_slice(core, state, whole);
        let drive = &state.drives()[id];
        let name =
            format!("Drive {whole} on host {}{}", state.node_name(drive.node), state.hardware_note(whole));
        let check = if drive.rolled_back {
            let text = format!("{name} was restored from an image or copied");
            let action =
                format!("the drive is not in use; replace it: blockctl drive replace {whole} DEVICE");
            let check = HealthCheck::warning(health_codes::DRIVE_ROLLED_BACK, text, action);
            HealthCheck { health: Health::Err.into(), since_ms: drive.down, ..check }
        } else if drive.down.is_some() {
            let text = format!("{name} {}", outage_of(core, state, whole));
            let when = if conditions.out.contains(id) { "" } else { " after down_out" };
            let rebuild = format!("its copies are rebuilt on other drives{when}");
            let room =
                core.capacity_to_evacuate(state, conditions, &state.slices_of(whole).collect(), placements);
            let action =
                room.describe(rebuild.clone(), "replace the drive (blockctl drive replace DRIVE PATH)");
            let action = core.rescue_advice(state, *id).unwrap_or(action);
            let check = HealthCheck::warning(health_codes::DRIVE_DOWN, text, action);
            HealthCheck { since_ms: drive.down, plan: room.correct(rebuild), ..check }
        } else if core.is_unserved(state, *id) {
            let action = "this is normal for a few seconds after blockd starts; otherwise see its log";
            HealthCheck::warning(health_codes::DRIVE_NOT_SERVING, format!("{name} is not serving"), action)
        } else if let Some(fill) = drive.fill {
            let (capacity, used) = core.space(state, *id);
            let percent = used.saturating_mul(100).div_ceil(capacity.max(1));
            let verb = if state.slices_of(whole).count() > 1 { "has a slice that is" } else { "is" };
            let text = format!("{name} {verb} {percent}% full");
            let check = fill_check(text, fill.level(), state.settings().full_percent);
            HealthCheck { since_ms: Some(fill.since_ms), ..check }
        } else if core.may_have_repairs(state, *id) && state.drive_errors(whole).is_none() {
            let action = "blockd rewrites each block of which another drive has an intact copy";
            HealthCheck::warning(health_codes::DRIVE_BAD_BLOCKS, format!("{name} has bad blocks"), action)
        } else {
            continue;
        };
        checks.push(check.about(ProblemSubject::of_drive(whole)));
    }
}

/// Returns whether the branch has a stale replica on a drive that is up. The others cannot be resynced yet.
fn can_resync(state: &MetaState, branch: BranchId) -> bool {
    state
        .survey(branch)
        .faults
        .keys()
        .any(|(drive, fault)| *fault == Fault::Stale && !state.drive_down(*drive))
}

/// Returns a warning for each node in maintenance. It takes the place of `HOST_DOWN`.
fn maintenance_checks(state: &MetaState) -> impl Iterator<Item = HealthCheck> {
    state.nodes().iter().filter_map(|(id, node)| {
        let job = maintaining_job(state, node.maintenance_ms?);
        let name = &node.name;
        let down = if node.down.is_some() { "down and " } else { "" };
        let text = format!("Host {name} is {down}in maintenance");
        let action = match job {
            Some(job) => format!("job {job} ends the maintenance by itself"),
            None => {
                format!("its copies are not rebuilt until you run blockctl host maintenance off {name}")
            }
        };
        Some(HealthCheck {
            subject: Some(ProblemSubject { job: job.map(|job| job.0), ..ProblemSubject::of_node(*id) }),
            since_ms: node.maintenance_ms,
            ..HealthCheck::warning(health_codes::HOST_MAINTENANCE, text, action)
        })
    })
}

/// Warns of volumes that have one copy for lack of nodes. An administrator who chose one copy needs no warning.
fn unreplicated_check(volumes: u32) -> Option<HealthCheck> {
    (volumes > 0).then(|| HealthCheck {
        health: Health::Warn.into(),
        code: health_codes::VOLUME_NOT_REPLICATED.into(),
        text: format!("{} stored on one host only", counted(volumes, "volume")),
        action: "add a drive on another host, and a second copy is created automatically".into(),
        ..Default::default()
    })
}

fn fill_check(text: String, fill: Fill, full: u64) -> HealthCheck {
    let (health, code) = match fill {
        Fill::Warn => (Health::Warn, health_codes::DRIVE_USAGE_HIGH),
        Fill::Critical => (Health::Err, health_codes::DRIVE_NEARLY_FULL),
        Fill::Full => (Health::Err, health_codes::DRIVE_FULL),
    };
    let plan = match fill {
        Fill::Full => "writes that allocate space on it fail with ENOSPC".to_owned(),
        _ => format!("allocations will fail at {full}%"),
    };
    let action = format!("{plan}: free space, or add drives");
    HealthCheck { health: health.into(), plan, ..HealthCheck::warning(code, text, action) }
}

/// Adds the checks that follow a metadata restore: frozen volumes and found volumes.
fn frozen_checks(state: &MetaState, checks: &mut Vec<HealthCheck>) {
    let Some(r) = state.recovery() else { return };
    let mut add = |health: Health, code: &str, text, action| {
        let code = code.to_owned();
        let since_ms = Some(r.restored_ms);
        checks.push(HealthCheck {
            health: health.into(),
            code,
            text,
            since_ms,
            action,
            ..Default::default()
        });
    };
    if !state.frozen().is_empty() {
        let unreported = state.unreported_drives();
        let are_hosts_up = unreported.iter().all(|drive| !state.node_down(state.drives()[drive].node));
        let text = format!("{} frozen after a metadata restore", counted(state.frozen().len(), "volume"));
        let action = match unreported.len() {
            0 => "see blockctl volume list and blockctl volume show VOLUME".to_owned(),
            n if are_hosts_up => format!(
                "wait for the drives that have not reported their copies ({n} missing); if one has failed for \
                 good, see blockctl recovery lose-drive DRIVE --dry-run"
            ),
            n => format!("start the hosts whose drives have not reported their copies ({n} missing)"),
        };
        add(Health::Err, health_codes::VOLUME_FROZEN, text, action);
    }
    let unknown: BTreeSet<BranchId> = state
        .found_branches()
        .keys()
        .map(|(b, _)| *b)
        .filter(|b| !state.branches().contains_key(b))
        .collect();
    if !unknown.is_empty() {
        let text =
            format!("{} found on the drives but missing from the metadata", counted(unknown.len(), "volume"));
        let action =
            "list them with blockctl drive list --orphans, and keep each with blockctl recovery adopt ID";
        add(Health::Warn, health_codes::VOLUME_FOUND, text, action.to_owned());
    }
}
