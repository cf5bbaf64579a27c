//! The guests, the readers and the operator. They try actions at random, so metad refuses many.

use super::cluster::{Cluster, NODES};
use super::daemon::{POLICY, REPOSITORY};
use super::truth::{Event, SCRATCH_PREFIX, TRASH_HOURS};
use crate::rng::Rng;
use cluster::stored::SnapshotState;
use proto::control::SessionKind;
use proto::{BranchId, Span, VolumeId};
use schedule::Retention;
use schedule::calendar::HOUR;
use schema::rows::{DaemonStatus, RepositoryConfig};
use schema::{rpc, v1};

/// There are few names, so that they are reused.
const NAMES: [&str; 4] = ["db", "tmp1", "tmp2", "tmp3"];
const SNAPSHOT_POLICY: &str = "snapshots";
const HOURLY: &str = "0 * * * *";

/// Sets up the trash, the policies and the rules.
pub fn configure(cluster: &mut Cluster, rng: &mut Rng) {
    let retention =
        Retention { last: rng.pick(&[1, 2, 3]), daily: rng.pick(&[0, 0, 2]), ..Retention::default() };
    cluster.truth.keep = retention.last;
    let value = format!("{TRASH_HOURS}h");
    cluster.must(rpc::SetConfig, v1::SetConfigRequest { key: "trash".into(), value, ..Default::default() });
    let request = v1::CreatePolicyRequest {
        name: SNAPSHOT_POLICY.into(),
        schedules: vec![HOURLY.into()],
        retention: Some(retention.into()),
        ..Default::default()
    };
    cluster.must(rpc::CreatePolicy, request);
    cluster.put(REPOSITORY, &RepositoryConfig::default());
    let host = cluster.state.node_name(NODES[0]);
    cluster.put(&host, &DaemonStatus::default());
    let spec = v1::BackupPolicySpec {
        name: POLICY.into(),
        volumes: vec!["*".into()],
        schedule: HOURLY.into(),
        keep: Some(retention.into()),
        keep_local: retention.last,
        ..Default::default()
    };
    let request = v1::SetBackupPolicyRequest { spec: Some(spec), ..Default::default() };
    cluster.must(rpc::SetBackupPolicy, request);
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
        _ => {}
    }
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
    if rng.permille(600) {
        let request = v1::AttachPolicyRequest {
            name: SNAPSHOT_POLICY.into(),
            volume: name.into(),
            ..Default::default()
        };
        cluster.must(rpc::AttachPolicy, request);
    }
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
