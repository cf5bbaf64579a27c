//! Wrong clocks, restarts, elections, and restores of the metadata.

use super::cluster::{Cluster, MOUNT, NODES, drive_of};
use super::truth::{Event, Intentions};
use super::workload;
use crate::rng::Rng;
use cluster::exports::backups::backup_state;
use cluster::{MetaState, Service, ServiceEvent};
use proto::control::MetaRequest;
use proto::inventory::{BranchInventory, ReplicaInventory, StoredRetention};
use proto::{BranchId, DriveId, NodeId};
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::{rpc, v1};

#[derive(Default)]
pub struct Faults {
    /// When all clocks are set right.
    correction_ms: Option<u64>,
    /// When the operator ends the pause.
    resume_ms: Option<u64>,
    backup: Option<(MetaState, Intentions)>,
}

impl Faults {
    pub fn step(&mut self, cluster: &mut Cluster, rng: &mut Rng) {
        let now_ms = cluster.truth.now_ms;
        // Schedules wait while the other hosts contradict the leader's clock.
        let own = cluster.clock_errors[&cluster.leader];
        if cluster.clock_errors.values().filter(|error| **error == own).count() == 1 {
            cluster.truth.disturbed_ms = now_ms;
        }
        if self.correction_ms.take_if(|at| *at <= now_ms).is_some() {
            set_clocks(cluster, &NODES, 0);
        }
        if self.resume_ms.take_if(|at| *at <= now_ms).is_some() {
            cluster.truth.is_paused = false;
            cluster.truth.count(Event::Resumed);
            cluster.must(rpc::ResumeCluster, v1::ResumeClusterRequest::default());
        }
        let has_jobs = backup_state(&cluster.state).pending_tasks().next().is_some();
        if rng.permille(if has_jobs { 100 } else { 3 }) {
            self.backup = Some((cluster.state.clone(), cluster.truth.intentions.clone()));
        }
        match rng.below(1000) {
            0..=6 => self.jump(cluster, rng),
            7..=26 => restart_node(cluster, rng.pick(&NODES)),
            27..=34 => {
                cluster.truth.count(Event::Election);
                cluster.handle(ServiceEvent::LostLeader);
                cluster.leader = rng.pick(&NODES);
                lead(cluster);
            }
            35..=36 => {
                cluster.truth.count(Event::MetadsStopped);
                cluster.truth.now_ms += rng.pick(&[MINUTE, HOUR, 2 * DAY]);
                if rng.permille(300) {
                    self.jump(cluster, rng);
                }
                restart_metads(cluster);
            }
            37..=39 => {
                if let Some((backup, intentions)) = self.backup.take() {
                    restore(cluster, backup, intentions);
                    self.resume_ms = Some(now_ms + rng.within(1, 8) * HOUR);
                }
            }
            _ => {}
        }
    }

    fn jump(&mut self, cluster: &mut Cluster, rng: &mut Rng) {
        let hosts = match rng.below(4) {
            0 => vec![rng.pick(&NODES)],
            1 => vec![cluster.leader],
            _ => NODES.to_vec(),
        };
        let size_ms = rng.pick(&[20 * MINUTE, 3 * HOUR, 10 * HOUR, 100 * DAY, 4000 * DAY]).cast_signed();
        set_clocks(cluster, &hosts, rng.pick(&[size_ms, -size_ms]));
        let duration_ms = rng.pick(&[Some(MINUTE), Some(2 * HOUR), Some(6 * HOUR), None]);
        self.correction_ms = duration_ms.map(|ms| cluster.truth.now_ms + ms);
    }
}

fn set_clocks(cluster: &mut Cluster, hosts: &[NodeId], error_ms: i64) {
    cluster.clock_errors.extend(hosts.iter().map(|host| (*host, error_ms)));
    cluster.truth.disturbed_ms = cluster.truth.now_ms;
    cluster.truth.count(Event::ClockJumped);
    cluster.truth.trace(format_args!("the clocks are ahead by {:?} ms", cluster.clock_errors));
}

/// Restarts blockd. Its guests keep running without a session.
fn restart_node(cluster: &mut Cluster, node: NodeId) {
    for (branch, (host, _)) in cluster.truth.guests.clone() {
        if host == node {
            cluster.truth.count(Event::GuestLeftIdle);
            cluster.detach_guest(branch);
        }
    }
    cluster.handle(ServiceEvent::WatchClosed { node });
    cluster.processes.entry(node).and_modify(|process| process.0 += 1);
    cluster.open_watch(node);
    cluster.report_clients(node);
}

fn lead(cluster: &mut Cluster) {
    cluster.handle(ServiceEvent::BecameLeader);
    for node in NODES {
        cluster.open_watch(node);
        cluster.report_clients(node);
    }
}

fn restart_metads(cluster: &mut Cluster) {
    cluster.truth.disturbed_ms = cluster.truth.now_ms;
    cluster.service = Service::new();
    lead(cluster);
}

fn restore(cluster: &mut Cluster, backup: MetaState, intentions: Intentions) {
    // A restore fences a guest that does not hold the newest epoch, or whose volume is on hold again.
    for (branch, (_, epoch)) in cluster.truth.guests.clone() {
        if cluster.state.branches()[&branch].epoch != epoch || intentions.held.contains(&branch) {
            workload::stop_guest(cluster, branch);
        }
    }
    cluster.truth.count(Event::MetadataRestored);
    backup_state(&backup).pending_tasks().for_each(|_| cluster.truth.count(Event::JobRestored));
    let restored = backup.restored(cluster.wall_ms(cluster.leader));
    for task in backup_state(&restored).pending_tasks() {
        cluster.truth.require(false, "REVIVED", &task.work.describe());
    }
    let lost = std::mem::replace(&mut cluster.state, restored);
    cluster.truth.intentions = intentions;
    cluster.truth.is_paused = true;
    cluster.truth.load(&cluster.state);
    restart_metads(cluster);
    for node in NODES {
        let drive = drive_of(node);
        let request = MetaRequest::Inventory {
            node,
            drive,
            min_epoch: cluster.state.first_epoch(),
            mounts: vec![MOUNT],
            scan: 1,
            part: 0,
            parts: 1,
            branches: lost.branches().keys().filter_map(|branch| inventory(&lost, drive, *branch)).collect(),
        };
        cluster.send(node, request);
    }
    reconcile(cluster, &lost);
    cluster.listen();
}

/// Erases the volumes that only the backup has, and adopts those that only the drives have.
fn reconcile(cluster: &mut Cluster, lost: &MetaState) {
    let is_gone = |branch: BranchId| !lost.branches().contains_key(&branch);
    for volume in cluster.state.volumes().clone().into_values().filter(|volume| is_gone(volume.branch)) {
        workload::delete(cluster, &volume.name, volume.branch, true);
    }
    for (id, row) in cluster.state.trash().clone().into_iter().filter(|(_, row)| is_gone(row.volume.branch)) {
        cluster.truth.condemned = Some(row.volume.branch);
        let name = format!("@{id}");
        cluster.must(rpc::PurgeVolume, v1::PurgeVolumeRequest { name, ..Default::default() });
        cluster.truth.condemned = None;
    }
    assert!(cluster.state.frozen().is_empty(), "branches remain frozen: {:?}", cluster.state.frozen());
    for &branch in lost.branches().keys() {
        if !cluster.state.branches().contains_key(&branch) {
            cluster.must(rpc::AdoptVolume, v1::AdoptVolumeRequest { branch: branch.0, ..Default::default() });
        }
    }
}

/// Returns the report of a drive that is up to date with the `lost` metadata.
fn inventory(lost: &MetaState, drive: DriveId, branch: BranchId) -> Option<BranchInventory> {
    let row = &lost.branches()[&branch];
    let views = lost.views(branch)?;
    let replicas = Vec::from_iter(lost.chunks(branch)?.iter().filter_map(|(chunk, configuration)| {
        let incarnation = configuration.member(drive)?.location.incarnation;
        Some(ReplicaInventory { chunk, incarnation, configuration })
    }));
    (!replicas.is_empty()).then(|| BranchInventory {
        branch,
        label: lost.label(branch),
        geometry: row.geometry,
        parent: None,
        relink: None,
        epoch: row.epoch,
        holder: row.latest_guest.map_or(NodeId(0), |guest| guest.node),
        served_epoch: row.epoch,
        generation: row.generation,
        retention: StoredRetention {
            index: views.index,
            first_unsealed: views.unsealed,
            head: views.head,
            retained: views.retained,
            has_volume: views.has_volume,
        },
        replicas,
    })
}
