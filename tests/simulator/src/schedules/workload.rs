//! The guests, the readers and the operator. They try actions at random, so metad refuses many.

use super::cluster::{Cluster, NODES};
use super::daemon::{PLAN, REPOSITORY};
use super::truth::{DISKS, Event, SCRATCH_PREFIX, TRASH_HOURS};
use crate::rng::Rng;
use cluster::stored::{SnapshotState, TakeSnapshots};
use proto::control::SessionKind;
use proto::{BranchId, Span, VolumeId};
use schedule::Retention;
use schedule::calendar::HOUR;
use schema::rows::{DaemonStatus, RepositoryConfig};
use schema::{rpc, v1};

/// There are few names, so that they are reused.
const NAMES: [&str; 5] = [DISKS[0], DISKS[1], "tmp1", "tmp2", "tmp3"];
const HOURLY: &str = "0 * * * *";

/// Sets up the trash, the plan and the rules.
pub fn configure(cluster: &mut Cluster, rng: &mut Rng) {
    let retention =
        Retention { last: rng.pick(&[1, 2, 3]), daily: rng.pick(&[0, 0, 2]), ..Retention::default() };
    cluster.truth.intentions.keep = retention.last;
    let value = format!("{TRASH_HOURS}h");
    cluster.must(rpc::SetConfig, v1::SetConfigRequest { key: "trash".into(), value, ..Default::default() });
    cluster.put(REPOSITORY, &RepositoryConfig::default());
    let host = cluster.state.node_name(NODES[0]);
    cluster.put(&host, &DaemonStatus::default());
    cluster.must(rpc::SetPlan, plan_request(retention));
    change_rule(cluster, false, rng);
    change_rule(cluster, true, rng);
}

/// Takes at most one action.
pub fn step(cluster: &mut Cluster, rng: &mut Rng) {
    let name = rng.pick(&NAMES);
    let volume = cluster.state.volume_named(name).map(|(id, row)| (id, row.branch));
    match (rng.below(100), volume) {
        (0, _) => change_rule(cluster, rng.permille(500), rng),
        (1..=4, _) => {
            let node = rng.pick(&NODES);
            cluster.truth.readers.remove(&node);
            cluster.report_clients(node);
        }
        (5..=14, None) => create(cluster, name, rng),
        (15..=18, None) => undelete(cluster, name),
        (5..=8, Some((_, branch))) => start_guest(cluster, branch, rng),
        (9..=13, Some((_, branch))) => stop_guest(cluster, branch),
        (14..=16, Some((id, _))) => start_reader(cluster, id, rng),
        (17..=20, Some(_)) => drop(cluster.snapshot(name, None)),
        (21, Some((_, branch))) => delete(cluster, name, branch, false),
        (22, Some((id, branch))) => hold(cluster, id, branch),
        (23..=28, Some((id, branch))) => release(cluster, id, branch),
        (29 | 30, _) => change_plan(cluster, rng),
        _ => {}
    }
}

fn plan_request(keep: Retention) -> v1::SetPlanRequest {
    let keep = Some(keep.into());
    let backups = v1::PlanBackups {
        repository: REPOSITORY.into(),
        schedule: HOURLY.into(),
        keep,
        ..Default::default()
    };
    let spec = v1::PlanSpec {
        needs_no_backups: false,
        name: PLAN.into(),
        applies_to: vec!["cluster".into()],
        rewind_ms: 0,
        snapshots: Some(v1::PlanSnapshots { schedule: HOURLY.into(), keep }),
        backups: vec![backups],
    };
    v1::SetPlanRequest { spec: Some(spec), ..Default::default() }
}

/// Returns whether a guest with one disk has more than `last` scheduled snapshots, in the order of their dates.
fn has_more_snapshots_than(cluster: &Cluster, last: u32) -> bool {
    let mut alone = cluster.state.volumes().iter().filter(|(_, row)| row.name.starts_with(SCRATCH_PREFIX));
    alone.any(|(id, _)| {
        let sealed = cluster.state.snapshots_of(*id).filter(|(_, s)| s.state() == SnapshotState::Sealed);
        let slots = Vec::from_iter(sealed.filter_map(|(_, s)| Some(s.policy?.slot_ms)));
        slots.len() > last as usize && slots.is_sorted()
    })
}

/// Changes how many points the plan keeps. The operator does not always confirm a loss.
fn change_plan(cluster: &mut Cluster, rng: &mut Rng) {
    let old = cluster.state.schedule_named::<TakeSnapshots>(PLAN).expect("the plan is never deleted").1.keep;
    let last: u32 = rng.pick(&[1, 2, 3]);
    let request = plan_request(Retention { last, ..old });
    let must_ask = last < old.last && old.daily == 0 && has_more_snapshots_than(cluster, last);
    // A run may expire a point just before or just after the change.
    cluster.truth.intentions.keep = last.min(old.last);
    let is_set = if cluster.call(rpc::SetPlan, request.clone()).is_ok() {
        cluster.truth.require(!must_ask, "EARLY", "a shorter plan was set without a confirmation");
        true
    } else if rng.permille(500) {
        let confirmation = cluster
            .must(rpc::PreviewPlan, v1::PreviewPlanRequest { spec: request.spec.clone() })
            .confirmation;
        cluster.must(rpc::SetPlan, v1::SetPlanRequest { confirmation, ..request });
        cluster.truth.count(Event::ShorteningConfirmed);
        true
    } else {
        cluster.truth.count(Event::ShorteningRefused);
        false
    };
    cluster.truth.intentions.keep = if is_set { last } else { old.last };
}

/// Sets, disables or deletes the rule for snapshots or the one for volumes.
fn change_rule(cluster: &mut Cluster, snapshots: bool, rng: &mut Rng) {
    let name = String::from(if snapshots { "old-snapshots" } else { "old-volumes" });
    let age_ms = if rng.permille(150) {
        cluster.call(rpc::DeleteLifecycleRule, v1::NameRequest { name, ..Default::default() }).ok();
        None
    } else {
        let rule = v1::LifecycleRule {
            name,
            snapshots,
            enabled: rng.permille(850),
            pattern: (!snapshots).then(|| format!("{SCRATCH_PREFIX}*")),
            min_age_ms: Some(rng.within(2, 8) * HOUR),
            action: v1::LifecycleAction::Delete.into(),
            ..Default::default()
        };
        let age_ms = rule.min_age_ms.filter(|_| rule.enabled);
        let request = v1::SetLifecycleRuleRequest { rule: Some(rule), ..Default::default() };
        cluster.must(rpc::SetLifecycleRule, request);
        age_ms
    };
    match snapshots {
        true => cluster.truth.intentions.snapshot_age_ms = age_ms,
        false => cluster.truth.intentions.volume_age_ms = age_ms,
    }
}

fn create(cluster: &mut Cluster, name: &str, rng: &mut Rng) {
    let lifetime_ms = rng.permille(400).then(|| rng.within(1, 8) * HOUR);
    let expiry_ms = lifetime_ms.map(|ms| cluster.truth.now_ms + ms);
    let properties = lifetime_ms.iter().map(|ms| ("expires_after".into(), format!("{ms}ms"))).collect();
    let request = v1::CreateVolumeRequest {
        name: name.into(),
        size: 1 << 24,
        chunk_bytes: 1 << 24,
        copies: 3,
        config: Some(v1::VolumeConfig { properties, ..Default::default() }),
        ..Default::default()
    };
    cluster.must(rpc::CreateVolume, request);
    let branch = cluster.state.volume_named(name).expect("just created").1.branch;
    cluster.truth.intentions.expiries.extend(expiry_ms.map(|ms| (branch, ms)));
    cluster.advance(Span(0));
}

pub fn delete(cluster: &mut Cluster, name: &str, branch: BranchId, skip_trash: bool) {
    let request = v1::DeleteVolumeRequest {
        name: name.into(),
        with_snapshots: true,
        now: skip_trash,
        ..Default::default()
    };
    cluster.truth.condemned = Some(branch);
    cluster.call(rpc::DeleteVolume, request).ok();
    cluster.truth.condemned = None;
}

fn undelete(cluster: &mut Cluster, name: &str) {
    let request = v1::RestoreVolumeRequest { name: name.into(), ..Default::default() };
    if let Ok(v1::VolumeCreated { id }) = cluster.call(rpc::RestoreVolume, request) {
        let row = cluster.state.volumes().get(&VolumeId(id)).expect("the volume stays out of the trash");
        cluster.truth.intentions.expiries.remove(&row.branch);
        cluster.truth.count(Event::VolumeUndeleted);
    }
}

/// Starts a guest, or lets an idle one reconnect.
fn start_guest(cluster: &mut Cluster, branch: BranchId, rng: &mut Rng) {
    if cluster.guest_session(branch).is_some() {
        return;
    }
    let (node, epoch) = cluster.truth.guests.get(&branch).copied().unzip();
    let node = node.unwrap_or_else(|| rng.pick(&NODES));
    cluster.attach(node, branch, SessionKind::Guest, epoch);
    if let Some(session) = cluster.guest_session(branch) {
        cluster.truth.guests.insert(branch, session);
        cluster.report_clients(node);
    }
}

pub fn stop_guest(cluster: &mut Cluster, branch: BranchId) {
    if let Some(&(node, _)) = cluster.truth.guests.get(&branch) {
        cluster.truth.end_guest(branch);
        cluster.detach_guest(branch);
        cluster.report_clients(node);
    }
}

fn start_reader(cluster: &mut Cluster, volume: VolumeId, rng: &mut Rng) {
    let sealed = cluster.state.snapshots_of(volume).filter(|(_, s)| s.state() == SnapshotState::Sealed);
    let keys = Vec::from_iter(sealed.map(|(key, _)| key));
    if !keys.is_empty() {
        let node = rng.pick(&NODES);
        cluster.truth.readers.insert(node, rng.pick(&keys));
        cluster.truth.count(Event::SnapshotRead);
        cluster.report_clients(node);
    }
}

fn hold_commit(change: v1::HoldChange) -> v1::BackupCommit {
    v1::BackupCommit { holds: vec![change], ..Default::default() }
}

fn hold(cluster: &mut Cluster, volume: VolumeId, branch: BranchId) {
    let kind = v1::HoldKind::Standby.into();
    let hold = v1::HoldChange {
        volume: volume.0,
        kind,
        reason: "a standby".into(),
        ticket: 1,
        ..Default::default()
    };
    if cluster.commit(hold_commit(hold)).is_ok() {
        let is_unused = !cluster.truth.guests.contains_key(&branch);
        cluster.truth.require(is_unused, "IN-USE", &format!("the hold of {branch}"));
        cluster.truth.intentions.held.insert(branch);
    }
}

fn release(cluster: &mut Cluster, volume: VolumeId, branch: BranchId) {
    if cluster.truth.intentions.held.remove(&branch) {
        cluster.truth.enter_service(branch);
        cluster.truth.count(Event::HoldReleased);
        // A change without a reason ends the hold.
        let release = v1::HoldChange { volume: volume.0, ..Default::default() };
        cluster.commit(hold_commit(release)).expect("a hold can always be released");
    }
}
