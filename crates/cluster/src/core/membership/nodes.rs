//! Commands that change the cluster identity, settings, nodes and drives.
//!
//! Liveness commands carry `expected_changes`, the `changes` counter of the node or drive as the leader saw it. They have
//! no effect if the counter has moved on, so a delayed command cannot undo a newer one. These handlers return
//! whether they changed anything.

use crate::core::branches::chunks::Cursor;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::Op;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::check_name;
use crate::core::hooks::Fact;
use crate::core::jobs::rows::{JobKind, JobState};
use crate::core::membership::rows::{Drive, Node};
use crate::core::membership::settings::Setting;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::core::tables::rows::Cluster;
use crate::state::MetaState;
use proto::control::{ChangeCause, MetaRefusal, MetaResponse, StoredReplica};
use proto::{ChunkIndex, ClusterId, Configuration, DriveId, MemberState, MountId, NodeId, ProcessNumber};
use schema::event::{DownCause, EventKind, Fill};
use schema::refusal::{AdminRefusal, ObjectKind};
use std::collections::BTreeMap;

/// The number of mounts remembered per drive, to recognize delayed messages from earlier mounts.
const MOUNTS_MAX: usize = 256;
/// A readmitted node's process numbers continue above the next multiple of this. The old host may have started
/// processes that metad never saw, and must not catch up with the new host by restarting.
const READMIT_PROCESS_STEP: u64 = 1_000_000;

impl MetaState {
    pub(crate) fn apply_cluster_init(&mut self, at: u64, id: ClusterId, name: &str) -> Decision {
        check_name(name)?;
        if let Some(c) = &self.header.cluster {
            return Err(AdminRefusal::ClusterExists { name: c.name.clone() });
        }
        let cluster = Cluster { id, name: name.to_owned(), created_ms: at };
        self.header.cluster = Some(cluster);
        self.mark_dirty(Key::Settings);
        self.log_event(at, EventKind::ClusterCreated { name: name.to_owned() });
        Ok(AdminResponse::ClusterCreated { cluster: id })
    }

    pub(crate) fn apply_setting(&mut self, at: u64, setting: Setting) -> Decision {
        self.settings.set(setting)?;
        self.mark_dirty(Key::Settings);
        self.record_change(Change::Settings);
        self.log_event(
            at,
            EventKind::SettingChanged { key: setting.key().into(), value: setting.format_value() },
        );
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_node_add(
        &mut self,
        at: u64,
        name: &str,
        zone: &str,
        address: &str,
        identity: u128,
    ) -> Decision {
        let cluster = self.header.cluster.as_ref().ok_or(AdminRefusal::NoCluster)?;
        let cluster_id = cluster.id;
        check_name(name)?;
        if !zone.is_empty() {
            check_name(zone)?;
        }
        if let Some(&id) = self.index.node_names.get(name) {
            // Identity 0 means that an administrator is adding a new node.
            if identity == 0 {
                return Err(AdminRefusal::Exists { noun: ObjectKind::Node, name: name.to_owned() });
            }
            return self.apply_node_register(id, zone, address, identity, ProcessNumber(0));
        }
        self.header.last_node += 1;
        let id = NodeId(self.header.last_node);
        let node = Node {
            name: name.to_owned(),
            zone: zone.to_owned(),
            address: address.to_owned(),
            identity,
            process: ProcessNumber(0),
            // The node is marked up after its first heartbeat.
            down: Some((at, DownCause::NoHeartbeat)),
            down_uptime_ms: self.uptime_ms(),
            stopped: None,
            changes: 0,
            drain: false,
            added_ms: at,
            up_uptime_ms: 0,
            flap_count: 0,
            maintenance_ms: None,
            build: None,
        };
        self.nodes.insert(id, node);
        self.index.node_names.insert(name.to_owned(), id);
        self.mark_dirty(Key::Node(id));
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::NodeAdded { name: name.to_owned() });
        Ok(AdminResponse::NodeAdded { node: id, cluster: cluster_id })
    }

    /// Registers a blockd process. The first process to register binds the node to the key in its state
    /// directory. Other machines that are configured with the same node ID are then refused.
    pub(crate) fn apply_node_register(
        &mut self,
        id: NodeId,
        zone: &str,
        address: &str,
        identity: u128,
        process: ProcessNumber,
    ) -> Decision {
        let cluster = self.header.cluster.as_ref().ok_or(AdminRefusal::NoCluster)?.id;
        if !zone.is_empty() {
            check_name(zone)?;
        }
        let node = self.nodes.get_mut(&id).ok_or_else(|| no_node(id))?;
        // A process that has been replaced by a newer one must not change the address. Process 0 is joining,
        // and has no number yet.
        let late = process.0 > 0 && process < node.process;
        if late || (node.identity != identity && node.identity != 0) {
            return Err(AdminRefusal::NodeIdentityMismatch {
                name: node.name.clone(),
                node: id,
                known: node.address.clone(),
                address: address.to_owned(),
                up: node.down.is_none(),
            });
        }
        node.identity = identity;
        address.clone_into(&mut node.address);
        if !zone.is_empty() {
            zone.clone_into(&mut node.zone);
        }
        self.mark_dirty(Key::Node(id));
        self.record_change(Change::Nodes);
        Ok(AdminResponse::NodeAdded { node: id, cluster })
    }

    /// Lets the next new state directory claim the node. Raising the process number shuts out the old host,
    /// which may still be running behind a partition.
    pub(crate) fn apply_node_readmit(&mut self, at: u64, id: NodeId) -> Decision {
        let node = self.nodes.get_mut(&id).ok_or_else(|| no_node(id))?;
        let name = node.name.clone();
        if node.down.is_none() {
            return Err(AdminRefusal::ReadmitWhileUp { name, address: node.address.clone() });
        }
        node.identity = 0;
        node.process = ProcessNumber((node.process.0 / READMIT_PROCESS_STEP + 1) * READMIT_PROCESS_STEP);
        node.changes += 1;
        self.mark_dirty(Key::Node(id));
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::NodeReadmitted { name });
        Ok(AdminResponse::Done)
    }

    /// Renames a node together with its host's metad, because only their common name says that they stop together.
    pub(crate) fn apply_node_rename(&mut self, at: u64, id: NodeId, from: &str, to: &str) -> Decision {
        check_name(to)?;
        if self.node_named(from) != Some(id) {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Node, name: from.into() });
        }
        if from == to {
            return Ok(AdminResponse::Done);
        }
        if self.node_named(to).is_some() || self.access.metads().values().any(|metad| metad.name == to) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Node, name: to.into() });
        }
        self.nodes.entry(id).and_modify(|node| node.name = to.into());
        self.index.node_names.remove(from);
        self.index.node_names.insert(to.into(), id);
        self.access.rename_host(from, to);
        self.mark_dirty(Key::Node(id));
        self.mark_dirty(Key::Access);
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::NodeRenamed { from: from.into(), to: to.into() });
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_node_drain(&mut self, at: u64, id: NodeId, drain: bool) -> Decision {
        let node = self.nodes.get_mut(&id).ok_or_else(|| no_node(id))?;
        let name = node.name.clone();
        if node.drain != drain {
            node.drain = drain;
            self.mark_dirty(Key::Node(id));
            self.record_change(Change::Nodes);
            self.log_event(at, EventKind::NodeDrain { name: name.clone(), drain });
        }
        let kind = JobKind::DrainNode { node: id };
        if drain {
            return Ok(AdminResponse::JobStarted { job: self.start_move(at, format!("node {name}"), kind) });
        }
        self.end_move(at, kind, JobState::Cancelled);
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_node_maintenance(&mut self, at: u64, id: NodeId, on: bool) -> Decision {
        let uptime_ms = self.uptime_ms();
        let node = self.nodes.get_mut(&id).ok_or_else(|| no_node(id))?;
        if node.maintenance_ms.is_some() == on {
            return Ok(AdminResponse::Done);
        }
        node.maintenance_ms = on.then_some(at);
        let name = node.name.clone();
        if !on {
            // A node or drive that is still starting gets the full `down_out` interval.
            node.down_uptime_ms = uptime_ms;
            let down = self.drives.iter_mut().filter(|(_, drive)| drive.node == id && drive.down.is_some());
            for (drive, row) in down {
                row.down_uptime_ms = uptime_ms;
                self.dirty.insert(Key::Drive(*drive));
            }
        }
        self.mark_dirty(Key::Node(id));
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::NodeMaintenance { name, on });
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_node_remove(&mut self, at: u64, id: NodeId) -> Decision {
        let was_mass_failure = self.is_mass_failure();
        let node = self.nodes.get(&id).ok_or_else(|| no_node(id))?;
        let name = node.name.clone();
        let drives: Vec<DriveId> =
            self.drives.iter().filter(|(_, d)| d.node == id).map(|(d, _)| *d).collect();
        let replicas: u64 = drives.iter().map(|d| self.replicas_on(*d)).sum();
        if replicas > 0 {
            return Err(AdminRefusal::HoldsReplicas { noun: ObjectKind::Node, name, replicas });
        }
        if node.down.is_none() {
            return Err(AdminRefusal::NodeUp { name });
        }
        let sessions = self.index.sessions.get(&id).map_or(0, |s| s.len() as u64);
        if sessions > 0 {
            return Err(AdminRefusal::HoldsSessions { name, sessions });
        }
        if self.records.clients.remove(&id).is_some() {
            self.mark_dirty(Key::Clients(id));
        }
        self.end_move(at, JobKind::DrainNode { node: id }, JobState::Done);
        for drive in Vec::from_iter(drives.into_iter().filter(|drive| self.is_whole_drive(*drive))) {
            self.remove_drive(at, drive);
        }
        for branch in self.index.assigned.get(&id).cloned().unwrap_or_default() {
            self.set_assigned(branch, None);
        }
        self.nodes.remove(&id);
        self.announce(Fact::NodeRemoved(id));
        self.note_mass_failure_end(was_mass_failure);
        self.index.node_names.remove(&name);
        self.mark_dirty(Key::Node(id));
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::NodeRemoved { name });
        Ok(AdminResponse::Done)
    }

    /// Records a clean shutdown. The node is marked down only after `node_dead`, like any other, so that a quick
    /// restart neither counts as a flap nor changes any assignment.
    pub(crate) fn apply_node_stopped(&mut self, id: NodeId, process: ProcessNumber) -> bool {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.stopped < Some(process)) else {
            return false;
        };
        node.stopped = Some(process);
        self.mark_dirty(Key::Node(id));
        true
    }

    pub(crate) fn apply_node_down(&mut self, at: u64, id: NodeId, seen: u64, cause: DownCause) -> bool {
        let uptime_ms = self.uptime_ms();
        let Some(node) = self.nodes.get_mut(&id) else { return false };
        if node.changes != seen || node.down.is_some() {
            return false;
        }
        let cause = if node.is_stopped() { DownCause::Stopped } else { cause };
        node.down = Some((at, cause));
        node.down_uptime_ms = uptime_ms;
        node.changes += 1;
        let name = node.name.clone();
        self.mark_dirty(Key::Node(id));
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::NodeDown { name, cause });
        true
    }

    pub(crate) fn apply_node_up(&mut self, at: u64, id: NodeId, seen: u64, process: ProcessNumber) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else { return false };
        if node.changes != seen || process < node.process {
            return false;
        }
        if node.down.is_none() && process == node.process {
            return false;
        }
        let uptime_ms = self.uptime_ms();
        let flap_count = self.flap_count(id);
        let was_mass_failure = self.is_mass_failure();
        let node = self.nodes.get_mut(&id).expect("just seen");
        let came_back = node.down.take();
        if came_back.is_some() {
            node.up_uptime_ms = uptime_ms;
            node.flap_count = flap_count;
        }
        node.changes += 1;
        node.process = process;
        let name = node.name.clone();
        self.mark_dirty(Key::Node(id));
        self.record_change(Change::Nodes);
        self.note_mass_failure_end(was_mass_failure);
        if let Some((since, _)) = came_back {
            self.log_event(at, EventKind::NodeUp { name, down_ms: at.saturating_sub(since) });
        }
        true
    }

    pub(crate) fn apply_drive_add(
        &mut self,
        at: u64,
        node: NodeId,
        id: DriveId,
        capacity: u64,
        path: &str,
    ) -> Decision {
        if !self.nodes.contains_key(&node) {
            return Err(no_node(node));
        }
        if self.removed.contains_key(&id) {
            return Err(AdminRefusal::DriveRemoved { drive: id });
        }
        if let Some(d) = self.drives.get(&id) {
            if d.node == node {
                return Ok(AdminResponse::Done);
            }
            let node = d.node;
            let name = self.node_name(d.node);
            return Err(AdminRefusal::DriveOnOtherNode { drive: id, node, name });
        }
        let drive = Drive {
            node,
            path: path.to_owned(),
            capacity,
            mounts: Vec::new(),
            rolled_back: false,
            down: None,
            down_uptime_ms: 0,
            changes: 0,
            retired: false,
            unknown: 0,
            fill: None,
            added_ms: at,
        };
        self.drives.insert(id, drive);
        self.mark_dirty(Key::Drive(id));
        self.record_change(Change::Nodes);
        let whole = self.whole_drive(id);
        if whole == id {
            self.log_event(at, EventKind::DriveAdded { drive: id, node: self.node_name(node) });
        } else {
            // The slices are registered one by one, so a drain may have begun in between.
            let retired = self.drives[&whole].retired;
            self.drives.entry(id).and_modify(|slice| slice.retired = retired);
        }
        self.start_balance(at);
        Ok(AdminResponse::Done)
    }

    /// Confirms a mount. The drive's mount history must contain the last confirmed mount; otherwise the drive
    /// was restored from an image or copied. If its newest mount is already confirmed, the message is a
    /// duplicate and gets the same response.
    pub(crate) fn apply_drive_mounted(&mut self, at: u64, op: &Op) -> MetaResponse {
        let Op::DriveMounted { node, drive: id, mounts, capacity, path, orphans, unknown } = op else {
            unreachable!("the caller matched the variant")
        };
        let Some(drive) = self.drives.get(id) else {
            return MetaResponse::Refused(match self.removed.contains_key(id) {
                true => MetaRefusal::Removed { drive: *id },
                false => MetaRefusal::UnknownDrive,
            });
        };
        let Some(newest) = mounts.last().filter(|_| drive.node == *node) else {
            return MetaResponse::Refused(MetaRefusal::UnknownDrive);
        };
        if drive.rolled_back {
            return MetaResponse::Refused(MetaRefusal::RolledBack);
        }
        if drive.mounts.contains(newest) {
            return MetaResponse::DriveConfirmed { drive: *id };
        }
        if drive.mounts.last().is_some_and(|last| !mounts.contains(last)) {
            self.mark_rolled_back(at, *id);
            return MetaResponse::Refused(MetaRefusal::RolledBack);
        }
        // blockd may have been killed after the drive had grown, and before a heartbeat reported that.
        self.apply_drive_grown(at, *id, *capacity);
        let drive = self.drives.get_mut(id).expect("just seen");
        confirm_mounts(drive, mounts);
        drive.capacity = *capacity;
        drive.unknown = *unknown;
        path.clone_into(&mut drive.path);
        if let Some(since) = drive.down.take() {
            drive.changes += 1;
            self.log_drive_up(at, *id, since);
        }
        self.mark_dirty(Key::Drive(*id));
        self.record_change(Change::Nodes);
        self.require_new_inventory(*id);
        // A drive that lost flushed writes may also have lost retention lists that it had acknowledged.
        let branches: Vec<_> =
            self.index.uses.get(id).into_iter().flat_map(|uses| uses.keys()).copied().collect();
        for branch in branches {
            self.queue_lists_for_changed(branch, &[*id].into());
        }
        self.collect_orphans(*id, orphans);
        MetaResponse::DriveConfirmed { drive: *id }
    }

    /// Records a higher capacity. A drive never shrinks, so a lower one comes from a delayed command.
    pub(crate) fn apply_drive_grown(&mut self, at: u64, id: DriveId, capacity: u64) -> bool {
        let Some(row) = self.drives.get_mut(&id).filter(|row| row.has_grown_to(capacity)) else {
            return false;
        };
        row.capacity = capacity;
        self.mark_dirty(Key::Drive(id));
        self.record_change(Change::Nodes);
        let node = self.node_name(self.drives[&id].node);
        let capacity =
            crate::core::commands::total(self.slices_of(id).map(|slice| self.drives[&slice].capacity));
        self.log_event(at, EventKind::DriveGrown { drive: self.whole_drive(id), node, capacity });
        self.start_balance(at);
        true
    }

    /// Queues for deletion those of the reported replicas that are still orphans.
    fn collect_orphans(&mut self, drive: DriveId, orphans: &[StoredReplica]) {
        let node = self.drives[&drive].node;
        let mut cursor = Cursor::default();
        for r in orphans.iter().filter(|r| r.incarnation.0 != 0) {
            if self.is_orphan(&mut cursor, drive, r) {
                self.discard(
                    r.branch,
                    r.chunk,
                    proto::ReplicaLocation { node, drive, incarnation: r.incarnation },
                );
            }
        }
        self.record_change(Change::Garbage(drive));
    }

    /// Marks a drive as rolled back, and its replicas as stale. A replica that is the last in-sync member of
    /// its chunk keeps its state, and the chunk stays unavailable until an administrator intervenes.
    fn mark_rolled_back(&mut self, at: u64, id: DriveId) {
        let drive = self.drives.get_mut(&id).expect("looked up by the caller");
        drive.rolled_back = true;
        drive.changes += 1;
        let node = drive.node;
        let branches: Vec<_> =
            self.index.uses.get(&id).map(|u| u.keys().copied().collect()).unwrap_or_default();
        // Frozen branches are skipped: they will be reconstructed from the inventories of all drives.
        let branches = branches.into_iter().filter(|b| !self.is_frozen(*b)).collect::<Vec<_>>();
        let mut stale = 0;
        let mut last = 0;
        for branch in branches {
            let mut changes: BTreeMap<ChunkIndex, Configuration> = BTreeMap::new();
            let chunks = &self.chunks[&branch];
            for (chunk, mut config) in (0..chunks.pages())
                .filter(|p| chunks.page_has_drive(*p, id))
                .flat_map(|p| chunks.page(p))
                .filter(|(_, config)| config.number.0 > 0)
            {
                let others = config.in_sync().any(|member| member.location.drive != id);
                let Some(member) =
                    config.members.iter_mut().find(|member| member.location.drive == id && member.in_sync())
                else {
                    continue;
                };
                if !others {
                    last += 1;
                    continue;
                }
                member.state = MemberState::Stale;
                config.number = config.number.next();
                stale += 1;
                changes.insert(chunk, config);
            }
            let changed: Vec<ChunkIndex> = changes.keys().copied().collect();
            self.set_chunks(at, branch, &changes);
            if !changed.is_empty() {
                let chunks = u32::try_from(changed.len()).expect("chunk indexes are 32 bits");
                self.log_stale(at, branch, id, chunks, ChangeCause::Reported);
                self.record_change(Change::Chunks(branch, changed));
            }
        }
        self.mark_dirty(Key::Drive(id));
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::DriveRolledBack { drive: id, node: self.node_name(node), stale, last });
    }

    pub(crate) fn apply_drive_down(&mut self, at: u64, id: DriveId, seen: u64) -> bool {
        let uptime_ms = self.uptime_ms();
        let Some(drive) = self.drives.get_mut(&id) else { return false };
        if drive.changes != seen || drive.down.is_some() {
            return false;
        }
        drive.down = Some(at);
        drive.down_uptime_ms = uptime_ms;
        drive.changes += 1;
        let node = drive.node;
        self.mark_dirty(Key::Drive(id));
        self.record_change(Change::Nodes);
        if !self.has_faulty_sibling(id) {
            let drive = self.whole_drive(id);
            self.log_event(at, EventKind::DriveDown { drive, node: self.node_name(node) });
        }
        true
    }

    /// Logs the return of a drive that was down `since` then, unless more of its slices are still down.
    fn log_drive_up(&mut self, at: u64, id: DriveId, since: u64) {
        if !self.has_faulty_sibling(id) {
            let drive = self.whole_drive(id);
            let node = self.node_name(self.drives[&id].node);
            self.log_event(at, EventKind::DriveUp { drive, node, down_ms: at.saturating_sub(since) });
        }
    }

    pub(crate) fn apply_drive_up(&mut self, at: u64, id: DriveId, seen: u64) -> bool {
        let Some(drive) = self.drives.get_mut(&id) else { return false };
        if drive.changes != seen || drive.rolled_back {
            return false;
        }
        let Some(since) = drive.down.take() else { return false };
        drive.changes += 1;
        self.mark_dirty(Key::Drive(id));
        self.record_change(Change::Nodes);
        self.log_drive_up(at, id, since);
        true
    }

    pub(crate) fn apply_drive_fill(
        &mut self,
        at: u64,
        id: DriveId,
        seen: u64,
        fill: Option<Fill>,
        percent: u8,
    ) -> bool {
        let Some(drive) = self.drives.get_mut(&id) else { return false };
        if drive.changes != seen || drive.fill.map(|(f, _)| f) == fill {
            return false;
        }
        drive.changes += 1;
        drive.fill = fill.map(|f| (f, at));
        let node = drive.node;
        self.mark_dirty(Key::Drive(id));
        self.log_event(at, EventKind::DriveUsage { drive: id, node: self.node_name(node), fill, percent });
        true
    }

    pub(crate) fn apply_drive_retire(&mut self, at: u64, id: DriveId, retire: bool) -> Decision {
        let (id, slices) = (self.whole_drive(id), self.known_slices(id)?);
        if slices.iter().any(|slice| self.drives[slice].retired != retire) {
            for slice in slices {
                self.drives.entry(slice).and_modify(|row| row.retired = retire);
                self.mark_dirty(Key::Drive(slice));
            }
            self.record_change(Change::Nodes);
            self.log_event(at, EventKind::DriveRetired { drive: id, retire });
        }
        let kind = JobKind::DrainDrive { drive: id };
        if retire {
            return Ok(AdminResponse::JobStarted { job: self.start_move(at, format!("drive {id}"), kind) });
        }
        self.end_move(at, kind, JobState::Cancelled);
        Ok(AdminResponse::Done)
    }

    pub(crate) fn apply_drive_remove(&mut self, at: u64, id: DriveId) -> Decision {
        let (id, slices) = (self.whole_drive(id), self.known_slices(id)?);
        let name = id.to_string();
        let replicas = slices.iter().map(|slice| self.replicas_on(*slice)).sum();
        if replicas > 0 {
            return Err(AdminRefusal::HoldsReplicas { noun: ObjectKind::Drive, name, replicas });
        }
        let rows = || slices.iter().map(|slice| &self.drives[slice]);
        if !rows().all(|row| row.retired) && !rows().any(|row| row.rolled_back) {
            return Err(AdminRefusal::NotDrained { noun: ObjectKind::Drive, name });
        }
        self.remove_drive(at, id);
        Ok(AdminResponse::Done)
    }

    /// Returns the slices of the drive to which `id` belongs, and refuses an unknown drive.
    pub(crate) fn known_slices(&self, id: DriveId) -> Result<Vec<DriveId>, AdminRefusal> {
        self.drives.contains_key(&id).then(|| self.slices_of(id).collect()).ok_or_else(|| no_drive(id))
    }

    /// Removes a whole drive with all its slices.
    fn remove_drive(&mut self, at: u64, id: DriveId) {
        for slice in Vec::from_iter(self.slices_of(id)) {
            self.end_move(at, JobKind::DrainDrive { drive: slice }, JobState::Done);
            self.forget_garbage(slice);
            self.drop_drive_lists(slice);
            self.forget_inventory(slice);
            self.forget_drive_pool(slice);
            self.drives.remove(&slice);
            self.mark_dirty(Key::Drive(slice));
            self.removed.insert(slice, at);
            self.mark_dirty(Key::Removed(slice));
        }
        self.record_change(Change::Nodes);
        self.log_event(at, EventKind::DriveRemoved { drive: id });
        self.retry_unfreeze(at);
    }
}

/// Confirms the newest mount and records the earlier ones too. A delayed message from an earlier, unconfirmed
/// mount would otherwise look like a rolled-back drive.
pub(crate) fn confirm_mounts(drive: &mut Drive, mounts: &[MountId]) {
    for mount in mounts {
        if !drive.mounts.contains(mount) {
            drive.mounts.push(*mount);
        }
    }
    let excess = drive.mounts.len().saturating_sub(MOUNTS_MAX);
    drive.mounts.drain(..excess);
}

impl MetaState {
    /// Returns whether the drive was removed from the cluster.
    pub fn was_removed(&self, drive: DriveId) -> bool {
        self.removed.contains_key(&drive)
    }

    /// Returns whether the node is in maintenance.
    pub fn in_maintenance(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.maintenance_ms.is_some())
    }
}

pub(crate) fn no_node(id: NodeId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Node, name: id.to_string() }
}
fn no_drive(id: DriveId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Drive, name: id.to_string() }
}
