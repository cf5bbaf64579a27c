//! Chooses the operator's next request, and handles its response.

use crate::counts::{Fault, Operator};
use crate::faults::FaultStep;
use crate::rng::Rng;
use crate::workload::layout::{CHUNK_BLOCKS, Layout};
use crate::workload::operator::{Snapshot, SnapshotRow};
use crate::world::{Phase, Scheduled, World};
use cluster::core::calls::admin::{ShrinkOptions, SnapshotName, SnapshotSpec};
use cluster::{AdminRequest, ClassChange};
use oracle::{Entry, SnapshotNumber};
use proto::limits::{BLOCK, FULL_PERCENT_DEFAULT};
use proto::{BranchId, Generation, Span};
use std::collections::BTreeMap;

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
        let row = |((branch, generation), s): (&(BranchId, Generation), &cluster::Snapshot)| {
            Some(SnapshotRow {
                volume: self.volume_of_branch(*branch)?,
                // Points of one minute have the same name even if they are from different instants.
                name: if s.rewind.is_some() { format!("~{}", s.id) } else { s.name.clone() },
                branch: *branch,
                generation: *generation,
                sealed: s.state == cluster::SnapshotState::Sealed,
                hidden: s.hidden,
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
        self.submit_admin(AdminRequest::VolumeDelete {
            name: self.volumes[v].name.clone(),
            force: Some("not needed any more".into()),
            with_snapshots: true,
            skip_trash: false,
            allow_clones: false,
        });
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
                self.submit_admin(AdminRequest::VolumePurge { name });
            }
        }
        for row in &self.visible_rows() {
            self.delete_snapshot(row);
        }
        if !self.space_is_freed() {
            self.set_full_threshold(u64::from(FULL_PERCENT_DEFAULT));
        }
        // Repeat, because a delayed earlier command may still undo this.
        self.schedule(Span::secs(1), Scheduled::Operator);
    }

    // Snapshots.

    /// Records a snapshot request. The snapshot must capture an instant at or after this call.
    pub fn record_snapshot_request(&mut self, name: String, volumes: usize) -> SnapshotNumber {
        let number = self.begin_cut();
        self.snapshots.requested.insert(name, Snapshot { number, volumes, checked: false });
        number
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
        let number = self.record_snapshot_request(name.clone(), volumes.len());
        let order = |v: &usize| SnapshotSpec {
            name: SnapshotName { volume: self.volumes[*v].name.clone(), snapshot: name.clone() },
            id: u128::from(number.0) << 32 | *v as u128,
        };
        let items = volumes.iter().map(order).collect();
        let labels = BTreeMap::new();
        self.submit_admin(AdminRequest::SnapshotCreate { items, labels, protect_until_ms: 0 });
    }

    pub fn delete_snapshot(&mut self, row: &SnapshotRow) {
        self.counts.operator(Operator::Delete);
        let name = self.name_of(row);
        self.submit_admin(AdminRequest::SnapshotDelete { name });
    }

    fn name_of(&self, row: &SnapshotRow) -> SnapshotName {
        let volume = self.volumes[row.volume].name.clone();
        SnapshotName { volume, snapshot: row.name.clone() }
    }

    /// Submits an admin request, or drops it if metad has no leader.
    pub fn submit_admin(&mut self, request: AdminRequest) {
        if self.metad.has_leader() {
            self.admin(request);
        }
    }

    // Resizes, clones and rollbacks.

    /// Grows a volume to cover its guest's whole region, unless metad already has that size.
    pub fn grow_to_region(&mut self, v: usize) {
        let size = self.scenario.bytes_of(&self.volumes[v].layout);
        let row = self.branch_of(v).and_then(|b| self.metad.state.branches().get(&b));
        if row.is_some_and(|b| b.geometry.size < size) {
            let name = self.volumes[v].name.clone();
            self.submit_admin(AdminRequest::VolumeResize { name, size, shrink: None });
        }
        // Keep checking, because a metadata restore can undo a resize that no guest has seen yet.
        self.schedule_step(Span::millis(500), FaultStep::Grow { volume: v });
    }

    /// Gives a random volume a random number of copies.
    pub fn change_copies(&mut self) {
        if self.phase == Phase::Faults {
            let volume = self.random_volume();
            let change = ClassChange { copies: Some(self.rng.pick(&[1, 2, 2, 3, 3, 4])), min_in_sync: None };
            self.submit_admin(AdminRequest::VolumeSet { name: self.volumes[volume].name.clone(), change });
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
        let shrink = (size < from).then_some(ShrinkOptions { discard: false });
        let request = AdminRequest::VolumeResize { name: self.volumes[v].name.clone(), size, shrink };
        if shrink.is_some() { self.begin_offline_op(v, request) } else { self.submit_admin(request) }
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
        let id = id(&mut self.rng);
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
            self.record_snapshot_request(format!("~{id:032x}"), 1);
        }
        let source = self.volumes[v].name.clone();
        let request = AdminRequest::VolumeClone {
            config: self.config_for(&name, Some(&source)),
            source,
            snapshot: from.map(|r| r.name.clone()),
            name,
            size: (more > 0).then_some(size + more),
            class: None,
            prefer: None,
            id,
        };
        self.submit_admin(request);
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
            return self.submit_admin(AdminRequest::JobCancel { job });
        }
        self.counts.operator(Operator::Flatten);
        self.submit_admin(AdminRequest::VolumeFlatten { name: self.volumes[v].name.clone() });
    }

    /// Rolls a volume back to a snapshot. The guest usually detaches first, since metad refuses to roll back
    /// an attached volume.
    fn roll_back(&mut self, row: &SnapshotRow) {
        // Look the volume up by name, because an earlier rollback may have replaced the one that was
        // snapshotted.
        let of = &self.volumes[row.volume].name;
        let Some(v) = self.live_volumes().into_iter().find(|v| self.volumes[*v].name == *of) else { return };
        let safety = self.rng.permille(500).then(|| id(&mut self.rng));
        if let Some(id) = safety {
            self.record_snapshot_request(format!("before-rollback-{:08x}", id >> 96), 1);
        }
        let request = AdminRequest::VolumeRollback { name: self.name_of(row), safety };
        if self.rng.permille(100) {
            return self.submit_admin(request);
        }
        self.begin_offline_op(v, request);
    }

    /// Restores or purges a random volume in the trash.
    fn restore_or_purge(&mut self) {
        let trashed = |v: &&crate::workload::guest::Volume| v.trashed && v.ended_at.is_none();
        let names: Vec<String> = self.volumes.iter().filter(trashed).map(|v| v.name.clone()).collect();
        if names.is_empty() {
            return;
        }
        let name = names[self.rng.index(names.len())].clone();
        let request = if self.rng.permille(700) {
            AdminRequest::VolumeRestore { name, to: None }
        } else {
            AdminRequest::VolumePurge { name }
        };
        self.submit_admin(request);
    }

    fn delete_volume(&mut self) {
        // Never delete the first volume, so that one survives even if several deletions are in flight.
        let v = self.random_volume();
        if self.volumes[v].name == self.volumes[0].name {
            return;
        }
        let force = self.rng.permille(250);
        let request = AdminRequest::VolumeDelete {
            name: self.volumes[v].name.clone(),
            force: force.then(|| "not needed any more".into()),
            with_snapshots: self.rng.permille(600),
            skip_trash: self.rng.permille(400),
            allow_clones: self.rng.permille(500),
        };
        if force {
            return self.submit_admin(request);
        }
        self.begin_offline_op(v, request);
    }
}

fn id(rng: &mut Rng) -> u128 {
    u128::from(rng.next()) << 64 | u128::from(rng.next())
}
