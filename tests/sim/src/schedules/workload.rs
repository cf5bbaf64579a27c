//! The guests, the readers and the operator. They try actions at random, so metad refuses many.

use super::cluster::{Cluster, NODES};
use super::daemon::{POLICY, REPOSITORY};
use super::truth::{Event, SCRATCH_PREFIX, TRASH_HOURS};
use crate::rng::Rng;
use cluster::features::backups::Call;
use cluster::features::backups::records::{Commit, Hold};
use cluster::features::projects::{Config, Property, Value};
use cluster::{AdminRequest, AdminResponse, Class, SnapshotState};
use proto::control::SessionKind;
use proto::{BranchId, Span, VolumeId};
use schedule::calendar::HOUR;
use schema::backups::{DaemonStatus, RepositoryConfig, Retention};
use schema::v1;
use std::collections::BTreeMap;

/// There are few names, so that they are reused.
const NAMES: [&str; 4] = ["db", "tmp1", "tmp2", "tmp3"];
const SNAPSHOT_POLICY: &str = "snapshots";
const HOURLY: &str = "0 * * * *";

/// Sets up the trash, the policies and the rules.
pub fn configure(cluster: &mut Cluster, rng: &mut Rng) {
    let retention =
        Retention { last: rng.pick(&[1, 2, 3]), daily: rng.pick(&[0, 0, 2]), ..Retention::default() };
    cluster.truth.keep = retention.last;
    cluster.must(AdminRequest::SettingSet { key: "trash".into(), value: format!("{TRASH_HOURS}h") });
    cluster.must(AdminRequest::PolicyCreate {
        name: SNAPSHOT_POLICY.into(),
        schedules: vec![HOURLY.into()],
        jitter_ms: 0,
        retention,
    });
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
    cluster.call(Call::SetBackupPolicy(request)).expect("the policy is valid");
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
        (17..=20, Some(_)) => drop(cluster.snapshot(name, BTreeMap::new())),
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
        cluster.call(Call::DeleteLifecycleRule(v1::NameRequest { name, ..Default::default() })).ok();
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
        cluster.call(Call::SetLifecycleRule(request)).expect("the rule is valid");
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
    let properties =
        lifetime_ms.iter().map(|ms| (Property::ExpiresAfter, Some(Value::Number(*ms)))).collect();
    cluster.must(AdminRequest::VolumeCreate {
        name: name.into(),
        size: 1 << 24,
        chunk_shift: Some(24),
        class: Class::default(),
        prefer: None,
        config: Config { properties, ..Config::default() },
    });
    let branch = cluster.state.volume_named(name).expect("just created").1.branch;
    cluster.truth.intentions.expiries.extend(expiry_ms.map(|ms| (branch, ms)));
    cluster.advance(Span(0));
    if rng.permille(600) {
        cluster.must(AdminRequest::PolicyAttach { name: SNAPSHOT_POLICY.into(), volume: name.into() });
    }
}

pub fn delete(cluster: &mut Cluster, name: &str, branch: BranchId, skip_trash: bool) {
    let request = AdminRequest::VolumeDelete {
        name: name.into(),
        force: None,
        with_snapshots: true,
        skip_trash,
        allow_clones: false,
    };
    cluster.truth.condemned = Some(branch);
    cluster.admin(request).ok();
    cluster.truth.condemned = None;
}

fn undelete(cluster: &mut Cluster, name: &str) {
    let request = AdminRequest::VolumeRestore { name: name.into(), to: None };
    if let Ok(AdminResponse::VolumeCreated { volume }) = cluster.admin(request) {
        let row = cluster.state.volumes().get(&volume).expect("the volume stays out of the trash");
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
    let sealed = cluster.state.snapshots_of(volume).filter(|(_, s)| s.state == SnapshotState::Sealed);
    let keys = Vec::from_iter(sealed.map(|(key, _)| key));
    if !keys.is_empty() {
        let node = rng.pick(&NODES);
        cluster.truth.readers.insert(node, rng.pick(&keys));
        cluster.truth.count(Event::SnapshotRead);
        cluster.report_clients(node);
    }
}

fn hold_request(volume: VolumeId, hold: Option<Hold>) -> AdminRequest {
    AdminRequest::Records(Commit { holds: [(volume, hold)].into(), ..Commit::default() })
}

fn hold(cluster: &mut Cluster, volume: VolumeId, branch: BranchId) {
    let hold = Hold { kind: "standby".into(), reason: "a standby".into(), ticket: 1 };
    if cluster.admin(hold_request(volume, Some(hold))).is_ok() {
        let is_unused = !cluster.truth.guests.contains_key(&branch);
        cluster.truth.require(is_unused, "IN-USE", &format!("the hold of {branch}"));
        cluster.truth.intentions.held.insert(branch);
    }
}

fn release(cluster: &mut Cluster, volume: VolumeId, branch: BranchId) {
    if cluster.truth.intentions.held.remove(&branch) {
        cluster.truth.enter_service(branch);
        cluster.truth.count(Event::HoldReleased);
        cluster.must(hold_request(volume, None));
    }
}
