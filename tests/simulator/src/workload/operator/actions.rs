//! Chooses the operator's next request, and handles its response.

use crate::counts::{Fault, Operator};
use crate::faults::FaultStep;
use crate::workload::layout::{CHUNK_BLOCKS, Layout};
use crate::workload::operator::{Snapshot, SnapshotRow};
use crate::world::{Phase, Scheduled, World};
use cluster::{Request, stored};
use history_checker::{Entry, SnapshotNumber};
use proto::limits::{BLOCK, FULL_PERCENT_DEFAULT};
use proto::{BranchId, Generation, RequestId, Span};
use schema::calls::Method;
use schema::properties::Property;
use schema::{rpc, v1};

/// No clone is requested while this many volumes are live.
const VOLUMES_MAX: usize = 5;

/// No deletion is requested unless more volumes than this are live.
const VOLUMES_MIN: usize = 2;

/// No clone or rollback is requested while a large volume has this many branches. With many more, the drives would run
/// short of records and skip discards, which only seeds with small drives may do.
const LARGE_BRANCHES_MAX: usize = 5;

impl World {
    /// Returns whether the drives have room for the records of another clone or rollback.
    pub fn has_room_for_branch(&self) -> bool {
        let Some(large) = self.scenario.sizing.large else { return true };
        let state = &self.metad.state;
        let all = state.branches().keys().filter_map(|branch| state.chunks(*branch));
        all.filter(|chunks| u64::from(chunks.count()) >= large).count() < LARGE_BRANCHES_MAX
    }

    /// Returns metad's snapshots of the guests' volumes, as far as the checks know them.
    pub fn snapshot_rows(&self) -> Vec<SnapshotRow> {
        let row = |((branch, generation), s): (&(BranchId, Generation), &stored::Snapshot)| {
            Some(SnapshotRow {
                volume: self.volume_of_branch(*branch)?,
                // Points of one minute have the same name even if they are from different instants.
                name: if s.rewind.is_some() { format!("~{}", s.id.0) } else { s.name.clone() },
                branch: *branch,
                generation: *generation,
                sealed: s.state() == stored::SnapshotState::Sealed,
                hidden: s.is_hidden(),
            })
        };
        let of = |b: &BranchId| {
            let all = (*b, Generation(0))..=(*b, Generation(u32::MAX));
            self.metad.state_for(*b).snapshots().range(all)
        };
        let all = self.metad.state.branches().keys().flat_map(of);
        all.filter(|(view, _)| self.is_checked_view(**view)).filter_map(row).collect()
    }
    /// Returns the snapshots that an operator can see.
    pub fn visible_rows(&self) -> Vec<SnapshotRow> {
        self.snapshot_rows().into_iter().filter(|r| !r.hidden).collect()
    }

    pub fn operator_step(&mut self) {
        if matches!(self.phase, Phase::Recovery { .. }) {
            self.restore_long_histories();
            self.switch_history(false);
            return self.free_space();
        }
        if self.phase != Phase::Faults {
            return;
        }
        let mean = self.scenario.duration.0 / self.scenario.operator.snapshots.max(1);
        let after = Span(self.rng.around(mean) + 1);
        self.schedule(after, Scheduled::Operator);
        self.rewind_step(self.live_volumes().len() < VOLUMES_MAX);
        let rows = self.visible_rows();
        if self.scenario.operator.clones > 0 && self.rng.permille(self.scenario.operator.clones) {
            self.lineage_step(&rows);
        }
        if self.fills_trash() && self.live_volumes().len() > 1 && self.rng.permille(200) {
            self.trash_last_volume();
        }
        if self.scenario.operator.resizes > 0 && self.rng.permille(self.scenario.operator.resizes) {
            self.resize();
        }
        if !rows.is_empty() && self.rng.permille(400) {
            let row = rows[self.rng.index(rows.len())].clone();
            let host = self.rng.index(self.hosts.len());
            self.open_reader(&row, host);
        }
        let many = rows.len() >= self.scenario.operator.snapshots_max;
        if many || (!rows.is_empty() && self.rng.permille(300)) {
            let row = rows[self.rng.index(rows.len())].clone();
            self.delete_snapshot(&row);
            if !many {
                return;
            }
        }
        let group = self.rng.permille(self.scenario.operator.groups);
        let first = self.random_volume();
        let volumes = if group { self.live_volumes() } else { vec![first] };
        self.request_snapshot(&volumes);
        // Sometimes request a second snapshot immediately, so that one seal has to wait for another.
        if self.rng.permille(150) {
            self.request_snapshot(&[first]);
        }
    }

    /// Returns whether volumes are deleted on small drives, where the trash must give way to the other guests. A
    /// metadata restore would bring them back.
    fn fills_trash(&self) -> bool {
        self.scenario.small_drives
            && !self.script.is_directed()
            && !self.scenario.faults.iter().any(|(fault, _)| matches!(fault, Fault::MetadRestored))
    }

    fn trash_last_volume(&mut self) {
        let Some(v) = self.live_volumes().pop() else { return };
        let request = v1::DeleteVolumeRequest {
            name: self.volumes[v].name.clone(),
            force: "not needed any more".into(),
            with_snapshots: true,
            ..Default::default()
        };
        self.call(rpc::DeleteVolume, request);
    }

    /// Returns whether all snapshots are deleted and the full threshold is at its default.
    pub fn space_is_freed(&self) -> bool {
        let settings = self.metad.state.settings();
        self.visible_rows().is_empty() && settings.full_percent == u64::from(FULL_PERCENT_DEFAULT)
    }

    /// Deletes all snapshots and resets the full threshold, because small drives may otherwise be too full
    /// for a resync.
    fn free_space(&mut self) {
        if self.fills_trash() {
            // The snapshots of a volume in the trash go only with that volume.
            let names: Vec<String> =
                self.metad.state.trash().values().map(|t| t.volume.name.clone()).collect();
            for name in names {
                self.call(rpc::PurgeVolume, v1::PurgeVolumeRequest { name, ..Default::default() });
            }
        }
        // A rescue would take its snapshot again and again.
        if !self.is_rescuing() {
            for row in &self.visible_rows() {
                self.delete_snapshot(row);
            }
        }
        if !self.space_is_freed() {
            self.set_full_threshold(u64::from(FULL_PERCENT_DEFAULT));
        }
        // Repeat, because a delayed earlier command may still undo this.
        self.schedule(Span::secs(1), Scheduled::Operator);
    }

    // Snapshots.

    /// Records a snapshot request. The snapshot must capture an instant at or after this call.
    pub fn record_snapshot_request(&mut self, name: String, volumes: usize) {
        let number = self.begin_cut();
        self.snapshots.requested.insert(name, Snapshot { number, volumes, checked: false });
    }

    /// Gives a rollback or a rewind its request ID, and records the safety snapshot that is named after that ID.
    pub fn with_safety_snapshot(&mut self, request: Request, id: RequestId) -> Request {
        self.record_snapshot_request(format!("before-rollback-{:08x}", id.0 >> 96), 1);
        request.with_id(Some(id))
    }

    /// Tells the checker the earliest instant that a future cut may capture.
    pub fn begin_cut(&mut self) -> SnapshotNumber {
        self.snapshots.next += 1;
        let number = SnapshotNumber(self.snapshots.next);
        self.record(Entry::SnapshotRequested { snapshot: number });
        number
    }

    pub fn request_snapshot(&mut self, volumes: &[usize]) {
        let group = volumes.len() > 1;
        self.counts.operator(if group { Operator::Group } else { Operator::Snapshot });
        let name = format!("s{}", self.snapshots.next + 1);
        self.record_snapshot_request(name.clone(), volumes.len());
        let full_name =
            |v: &usize| v1::SnapshotName { volume: self.volumes[*v].name.clone(), snapshot: name.clone() };
        let names = volumes.iter().map(full_name).collect();
        self.call(rpc::CreateSnapshots, v1::CreateSnapshotsRequest { names, ..Default::default() });
    }

    pub fn delete_snapshot(&mut self, row: &SnapshotRow) {
        self.counts.operator(Operator::Delete);
        let name = Some(self.name_of(row));
        self.call(rpc::DeleteSnapshot, v1::DeleteSnapshotRequest { name, ..Default::default() });
    }

    fn name_of(&self, row: &SnapshotRow) -> v1::SnapshotName {
        let volume = self.volumes[row.volume].name.clone();
        v1::SnapshotName { volume, snapshot: row.name.clone() }
    }

    /// Submits an admin request, or drops it if metad has no leader.
    pub fn submit_admin(&mut self, request: Request) {
        if self.metad.has_leader() {
            self.admin(request);
        }
    }

    /// Like [`World::submit_admin`], for a new request.
    pub fn call<M: Method>(&mut self, method: M, message: M::Request) {
        self.submit_admin(Request::new(method, message));
    }

    pub fn set_property(&mut self, name: String, property: Property, value: &str) {
        let properties = [(property.key().into(), value.into())].into();
        let config = Some(v1::VolumeConfig { properties, ..Default::default() });
        self.call(rpc::SetVolume, v1::SetVolumeRequest { name, config, ..Default::default() });
    }

    // Resizes, clones and rollbacks.

    /// Grows a volume to cover its guest's whole region, unless metad already has that size.
    pub fn grow_to_region(&mut self, v: usize) {
        let size = self.scenario.bytes_of(&self.volumes[v].layout);
        let row = self.branch_of(v).and_then(|b| self.metad.state.branches().get(&b));
        if row.is_some_and(|b| b.geometry.size < size) {
            let name = self.volumes[v].name.clone();
            self.call(rpc::ResizeVolume, v1::ResizeVolumeRequest { name, size, ..Default::default() });
        }
        // Keep checking, because a metadata restore can undo a resize that no guest has seen yet.
        self.schedule_step(Span::millis(500), FaultStep::Grow { volume: v });
    }

    /// Gives a random volume a random number of copies.
    pub fn change_copies(&mut self) {
        if self.phase == Phase::Faults {
            let volume = self.random_volume();
            let name = self.volumes[volume].name.clone();
            let copies = Some(self.rng.pick(&[1, 2, 2, 3, 3, 4]));
            self.call(rpc::SetVolume, v1::SetVolumeRequest { name, copies, ..Default::default() });
        }
    }

    /// Resizes a random volume without cutting into its guest's region. Growing is online and shrinking is
    /// offline.
    fn resize(&mut self) {
        let v = self.random_volume();
        let row = self.branch_of(v).and_then(|b| self.metad.state.branches().get(&b));
        let Some(from) = row.map(|b| b.geometry.size) else { return };
        let Layout { first, blocks, .. } = self.volumes[v].layout;
        let blocks = first + blocks + self.rng.below(3 * CHUNK_BLOCKS);
        let size = (blocks * BLOCK as u64).max(1 << 20);
        let name = self.volumes[v].name.clone();
        let shrink = size < from;
        let message = v1::ResizeVolumeRequest { name, size, shrink, ..Default::default() };
        let request = Request::new(rpc::ResizeVolume, message);
        if shrink { self.begin_offline_op(v, request) } else { self.submit_admin(request) }
    }

    /// Performs a random clone, rollback, flatten, trash or delete operation.
    fn lineage_step(&mut self, rows: &[SnapshotRow]) {
        let sealed: Vec<&SnapshotRow> = rows.iter().filter(|r| r.sealed).collect();
        let live = self.live_volumes().len();
        if self.rng.permille(350) {
            self.flatten();
        }
        match self.rng.below(100) {
            0..75 if !self.has_room_for_branch() => {}
            0..45 if live < VOLUMES_MAX => {
                let from = (!sealed.is_empty() && self.rng.permille(600))
                    .then(|| sealed[self.rng.index(sealed.len())].clone());
                self.request_clone(from.as_ref());
            }
            0..75 if !sealed.is_empty() => {
                let row = sealed[self.rng.index(sealed.len())].clone();
                self.roll_back(&row);
            }
            75..85 if self.volumes.iter().any(|v| v.trashed) => self.restore_or_purge(),
            _ if live > VOLUMES_MIN => self.delete_volume(),
            _ => {}
        }
    }

    /// Clones the snapshot `from`, or the current state of a random volume.
    pub fn request_clone(&mut self, from: Option<&SnapshotRow>) {
        let v = from.map_or_else(|| self.random_volume(), |r| r.volume);
        let id = self.rng.request_id();
        let snapshots = self.metad.state.snapshots();
        let size = match from {
            Some(r) => snapshots.get(&(r.branch, r.generation)).map(|s| s.size),
            None => {
                let branch = self.branch_of(v).and_then(|b| self.metad.state.branches().get(&b));
                branch.map(|b| b.geometry.size)
            }
        };
        let more = self.rng.pick(&[0, 0, 0, 1, 24, 4096]) * BLOCK as u64;
        let Some(size) = size else { return };
        self.snapshots.next_clone += 1;
        let name = format!("clone{}", self.snapshots.next_clone);
        if from.is_none() {
            // The leader names the fork point after the request ID.
            self.record_snapshot_request(format!("~{:032x}", id.0), 1);
        }
        let source = self.volumes[v].name.clone();
        let request = v1::CloneVolumeRequest {
            config: self.config_for(&name, Some(&source)),
            source,
            snapshot: from.map(|r| r.name.clone()).unwrap_or_default(),
            name,
            size: if more > 0 { size + more } else { 0 },
            ..Default::default()
        };
        self.submit_admin(Request::new(rpc::CloneVolume, request).with_id(Some(id)));
    }

    /// Flattens a random volume that has a parent, or sometimes cancels its running job.
    pub fn flatten(&mut self) {
        let tied = |v: &usize| {
            let row = self.branch_of(*v).and_then(|b| self.metad.state.branches().get(&b));
            row.is_some_and(|b| b.parent_linked)
        };
        let tied: Vec<usize> = self.live_volumes().into_iter().filter(tied).collect();
        if tied.is_empty() {
            return;
        }
        let v = tied[self.rng.index(tied.len())];
        let running = self.branch_of(v).and_then(|b| self.metad.state.running_job(b));
        if let Some(job) = running.filter(|_| self.rng.permille(200)) {
            return self.call(rpc::CancelJob, v1::CancelJobRequest { id: job.0, ..Default::default() });
        }
        self.counts.operator(Operator::Flatten);
        let name = self.volumes[v].name.clone();
        self.call(rpc::FlattenVolume, v1::FlattenVolumeRequest { name, ..Default::default() });
    }

    /// Rolls a volume back to a snapshot. The guest usually detaches first, since metad refuses to roll back
    /// an attached volume.
    fn roll_back(&mut self, row: &SnapshotRow) {
        // Look the volume up by name, because an earlier rollback may have replaced the one that was
        // snapshotted.
        let of = &self.volumes[row.volume].name;
        let Some(v) = self.live_volumes().into_iter().find(|v| self.volumes[*v].name == *of) else { return };
        let safety = self.rng.permille(500).then(|| self.rng.request_id());
        let message = v1::RollbackVolumeRequest {
            name: Some(self.name_of(row)),
            no_safety_snapshot: safety.is_none(),
            ..Default::default()
        };
        let mut request = Request::new(rpc::RollbackVolume, message);
        if let Some(id) = safety {
            // A restore takes the same steps as a job, which outlives the leader.
            if (id.0 >> 96).is_multiple_of(2) {
                let name = self.volumes[v].name.clone();
                let point = format!("@{}", row.name);
                request = Request::new(
                    rpc::RestoreGuest,
                    v1::RestoreGuestRequest { name, point, ..Default::default() },
                );
            }
            request = self.with_safety_snapshot(request, id);
        }
        if self.rng.permille(100) {
            return self.submit_admin(request);
        }
        self.begin_offline_op(v, request);
    }

    /// Restores, copies or purges a random volume in the trash.
    fn restore_or_purge(&mut self) {
        let trashed = |v: &&crate::workload::guest::Volume| v.trashed && v.ended_at.is_none();
        let names: Vec<String> = self.volumes.iter().filter(trashed).map(|v| v.name.clone()).collect();
        if names.is_empty() {
            return;
        }
        let name = names[self.rng.index(names.len())].clone();
        let choice = self.rng.below(1000);
        if choice < 250 && self.live_volumes().len() < VOLUMES_MAX && self.has_room_for_branch() {
            self.copy_from_trash(name);
        } else if choice < 700 {
            self.call(rpc::RestoreVolume, v1::RestoreVolumeRequest { name, ..Default::default() });
        } else {
            self.call(rpc::PurgeVolume, v1::PurgeVolumeRequest { name, ..Default::default() });
        }
    }

    fn copy_from_trash(&mut self, name: String) {
        let Ok(volume) = self.metad.state.find_trashed(&name) else { return };
        let id = self.rng.request_id();
        // The job names the fork point after the request ID and the volume.
        self.record_snapshot_request(format!("~{:032x}", id.0 ^ u128::from(volume.0)), 1);
        self.snapshots.next_clone += 1;
        let new_name = format!("clone{}", self.snapshots.next_clone);
        // A restore takes no properties, so only the copy of an encrypted volume gets a key.
        if self.key_named(&name).is_some() {
            self.config_for(&new_name, Some(&name));
        }
        let message = v1::RestoreGuestRequest { name, point: "trash".into(), new_name, ..Default::default() };
        self.submit_admin(Request::new(rpc::RestoreGuest, message).with_id(Some(id)));
    }

    fn delete_volume(&mut self) {
        // Never delete the first volume, so that one survives even if several deletions are in flight.
        let v = self.random_volume();
        if self.volumes[v].name == self.volumes[0].name {
            return;
        }
        let force = self.rng.permille(250);
        let message = v1::DeleteVolumeRequest {
            name: self.volumes[v].name.clone(),
            force: if force { "not needed any more".into() } else { String::new() },
            with_snapshots: self.rng.permille(600),
            now: self.rng.permille(400),
            despite_clones: self.rng.permille(500),
            ..Default::default()
        };
        let request = Request::new(rpc::DeleteVolume, message);
        if force {
            return self.submit_admin(request);
        }
        self.begin_offline_op(v, request);
    }
}
