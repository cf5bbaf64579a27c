//! Plays a Kubernetes host that freezes its file system when the leader orders it.
//!
//! QUIESCED: a snapshot with that mark was both begun and sealed within one freeze.

use crate::cluster::metad::HostCall;
use crate::counts::Property;
use crate::world::World;
use cluster::Request;
use cluster::stored::SnapshotState;
use schema::rpc;
use schema::v1::{AwaitFreezeRequest, FreezeState};

impl World {
    /// Advances the freeze on the guest's device, and reports its state.
    pub fn freeze_step(&mut self, volume: usize, mapping: u64) {
        let branch = self.branch_of(volume);
        let name = self.volumes[volume].name.clone();
        let all = self.metad.state.snapshots().iter();
        let snapshots = Vec::from_iter(all.filter(|(key, _)| Some(key.0) == branch).map(|(_, row)| row));
        let host = &mut self.volumes[volume].freezer;
        if host.state == FreezeState::Frozen {
            let sealed = snapshots.iter().filter(|row| row.state() == SnapshotState::Sealed);
            host.covered.extend(sealed.map(|row| row.id).filter(|id| !host.earlier.contains(id)));
        } else {
            host.earlier = snapshots.iter().map(|row| row.id).collect();
        }
        for row in snapshots.iter().filter(|row| row.marks.as_ref().is_some_and(|marks| marks.quiesced)) {
            self.counts.checked(Property::Quiesced, 1);
            if !host.covered.contains(&row.id) {
                let text = format!("{name}@{} was not taken within a freeze", row.name);
                return self.fail("QUIESCED", text);
            }
        }
        host.state = match host.state {
            _ if host.mapping != mapping => FreezeState::Failed,
            // The freeze times out, or the mapper restarts and begins again.
            FreezeState::Frozen if self.rng.permille(100) => {
                self.rng.pick(&[FreezeState::Failed, FreezeState::Freezing])
            }
            FreezeState::Frozen if host.order != host.round => FreezeState::Thawed,
            FreezeState::Freezing => FreezeState::Frozen,
            _ if ![0, host.round].contains(&host.order) => {
                host.round = host.order;
                FreezeState::Freezing
            }
            state => state,
        };
        host.mapping = mapping;
        // Without the volume's ID, the leader responds at once.
        let request = AwaitFreezeRequest {
            name,
            volume_id: 0,
            mapping,
            round: host.round,
            state: host.state.into(),
            is_agent: false,
        };
        self.call_from_host(HostCall::AwaitFreeze { volume }, Request::new(rpc::AwaitFreeze, request));
    }
}
