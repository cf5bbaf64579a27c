//! A backup daemon that moves no data. It asks the production code for each decision, in the same order as `backupd`.

use super::cluster::Cluster;
use super::truth::Event;
use crate::rng::Rng;
use cluster::exports::backups::backup_state;
use cluster::stored::Volume;
use protection_rules::backups::retention::{expired_backups, expired_snapshots};
use proto::{BranchId, VolumeId};
use schedule::calendar::DAY;
use schema::rows::task_work::Work;
use schema::rows::{BackupPolicy, JobRow};
use schema::{rpc, v1};
use std::collections::BTreeMap;

pub const REPOSITORY: &str = "vault";
pub const PLAN: &str = "all";
const POLICY: &str = "all.vault";

#[derive(Default)]
pub struct Daemon {
    /// The true position and the date of each volume's backups, oldest first.
    repository: BTreeMap<BranchId, Vec<(u32, u64)>>,
    /// The deletions wait for the next step, so that guests, the operator and faults can outdate them.
    planned: Vec<v1::LifecycleStep>,
}

fn cluster_time(cluster: &Cluster) -> u64 {
    cluster.service.cluster_time(cluster.wall_ms(cluster.leader))
}

fn plan(cluster: &mut Cluster, later_ms: u64) -> Vec<v1::LifecycleStep> {
    cluster.must(rpc::PlanLifecycle, v1::PlanLifecycleRequest { rule: None, later_ms }).steps
}

impl Daemon {
    pub fn step(&mut self, cluster: &mut Cluster, rng: &mut Rng) {
        for v1::LifecycleStep { rule, object, .. } in std::mem::take(&mut self.planned) {
            let request = v1::DeleteByRuleRequest { rule, object, ..Default::default() };
            if cluster.call(rpc::DeleteByRule, request).is_err() {
                cluster.truth.count(Event::OutdatedStepRefused);
            }
        }
        // Chance rarely outdates a plan, so the daemon sometimes asks for deletions that are not due or are blocked.
        if rng.permille(30) {
            self.planned = plan(cluster, DAY);
        }
        let state = backup_state(&cluster.state);
        for task in state.pending_tasks() {
            let is_done = match &task.work {
                Work::Backup(_) => task.volume_ids.values().all(|id| self.back_up(cluster, VolumeId(*id))),
                Work::Lifecycle(_) => {
                    self.planned.extend(plan(cluster, 0).into_iter().filter(|step| step.obstacle.is_none()));
                    true
                }
                _ => true,
            };
            if is_done {
                complete(cluster, task.row.clone());
            }
        }
    }

    /// Returns false if the backup must be tried again.
    fn back_up(&mut self, cluster: &mut Cluster, id: VolumeId) -> bool {
        let volume = cluster.state.volumes().get(&id).filter(|_| cluster.state.hold(id).is_none());
        let Some(Volume { name, branch, .. }) = volume.cloned() else { return true };
        let marks = v1::Marks {
            policy: Some(POLICY.into()),
            repository: Some(REPOSITORY.into()),
            ..v1::Marks::equal_to(REPOSITORY, &cluster.next_id().to_string())
        };
        let Ok(taken) = cluster.snapshot(&name, Some(marks)) else { return false };
        let backups = self.repository.entry(branch).or_default();
        backups.push((cluster.truth.add_backup(branch), taken.created_ms));

        let policy: BackupPolicy =
            cluster.state.backups().value(POLICY).expect("the policy is never deleted");
        expire_snapshots(cluster, name, &policy);
        let state = backup_state(&cluster.state);
        let now_ms = cluster_time(cluster);
        let plan = state.retention(POLICY, REPOSITORY, now_ms).expect("the policy never loses its schedule");
        if state.may_expire(now_ms) {
            let times = Vec::from_iter(backups.iter().map(|(_, date)| plan.zone.stamp(*date)));
            for index in expired_backups(&times, &plan.keep, plan.zone).into_iter().rev() {
                cluster.truth.check_expired_backup(branch, backups.remove(index).0);
            }
        }
        true
    }
}

/// Claims and ends a task in one step.
fn complete(cluster: &mut Cluster, mut task: JobRow) {
    task.set_state(v1::JobState::Done);
    task.attempts.claims = 1;
    let commit = v1::BackupCommit { task: Some(task), ..Default::default() };
    cluster.commit(commit).expect("only this daemon changes a task");
}

fn expire_snapshots(cluster: &mut Cluster, volume: String, policy: &BackupPolicy) {
    let list = v1::ListSnapshotsRequest { volume, include_cold: false };
    let Ok(v1::Snapshots { snapshots }) = cluster.call(rpc::ListSnapshots, list) else { return };
    let keep_local = (!cluster.state.is_paused()).then_some(policy.keep_local);
    for expired in expired_snapshots(&snapshots, REPOSITORY, &[], |_| keep_local) {
        let request = v1::DeleteSnapshotRequest { name: expired.name.clone(), ..Default::default() };
        // metad must refuse this while the snapshot has a reader.
        cluster.call(rpc::DeleteSnapshot, request).ok();
    }
}
