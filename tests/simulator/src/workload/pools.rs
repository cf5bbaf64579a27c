//! The operator's use of pools: moving volumes between two pools and their zones, and reassigning a drive.
//!
//! Each node's first drive is in the default pool, and its second one in the pool `second`.

use crate::counts::Operator;
use crate::faults::FaultStep;
use crate::world::{Phase, World};
use cluster::stored::PoolAssign;
use proto::Span;
use schema::placement::DEFAULT_POOL;
use schema::rpc;
use schema::v1::{self, FailureDomain, JobKind};

const POOLS: [&str; 2] = [DEFAULT_POOL, "second"];
/// With this many nodes, a pool can lose one drive and still hold any number of copies that the operator chooses.
const SPARE_DRIVE_NODES: usize = 5;

impl World {
    /// Creates the second pool, if the scenario has pools.
    pub fn create_pools(&mut self) {
        if self.scenario.pools.is_some() {
            let drives = self.hosts.iter().map(|host| host.disks[1].id).collect();
            let op = PoolAssign { pool: POOLS[1].into(), create: true, from: None, drives, keep_data: false };
            self.metad.apply_directly(op);
        }
    }

    /// Starts or cancels a random move. After the faults, it moves all misplaced replicas instead.
    pub fn pool_step(&mut self) {
        let after = Span::millis(self.rng.within(200, 3000));
        self.schedule_step(after, FaultStep::Pools);
        if self.phase != Phase::Faults {
            let state = &self.metad.state;
            let misplaced = state
                .volumes()
                .iter()
                .filter(|(v, _)| state.misplaced_replicas(**v, &state.placement(**v)) > 0);
            for name in Vec::from_iter(misplaced.map(|(_, volume)| volume.name.clone())) {
                self.move_volume(name, None, None);
            }
            return;
        }
        let pool = self.rng.pick(&POOLS).to_owned();
        match (self.rng.below(10), self.running_relocation()) {
            (0, Some(job)) => {
                self.call(rpc::CancelJob, v1::CancelJobRequest { id: job.0, ..Default::default() })
            }
            (1, _) if self.hosts.len() >= SPARE_DRIVE_NODES => {
                let drives = vec![self.hosts[SPARE_DRIVE_NODES - 1].disks[1].id.0];
                self.call(rpc::AssignDrives, v1::AssignDrivesRequest { pool, drives, ..Default::default() });
            }
            _ => {
                let volume = self.random_volume();
                let has_zones = self.scenario.pools.is_some_and(|pools| pools.zones);
                let domain = has_zones.then(|| self.rng.pick(&[FailureDomain::Node, FailureDomain::Zone]));
                self.counts.operator(Operator::Move);
                self.move_volume(self.volumes[volume].name.clone(), Some(pool), domain);
            }
        }
    }

    fn move_volume(&mut self, name: String, pool: Option<String>, domain: Option<FailureDomain>) {
        let request = v1::MoveVolumeRequest {
            name,
            pool: pool.unwrap_or_default(),
            failure_domain: domain.unwrap_or_default().into(),
            ..Default::default()
        };
        self.call(rpc::MoveVolume, request);
    }

    /// Returns a running job that moves a volume or clears a drive.
    pub fn running_relocation(&self) -> Option<proto::JobId> {
        let mut running = self.metad.state.pending_jobs();
        running.find(|job| matches!(job.kind(), JobKind::Move | JobKind::PoolChange)).map(|job| job.id)
    }
}
