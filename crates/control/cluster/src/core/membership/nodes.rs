//! The Raft commands that create the cluster, and that add, change and remove its *nodes* (storage hosts).
//!
//! A node's *identity* is the ID of the key in its state directory. Identity 0 means that the next process to
//! register may claim the node. A node numbers its blockd *processes* in ascending order, so that metad can
//! tell a late message of an earlier one. Fields that end in `uptime_ms` count the time for which metad has
//! run, and not the date.
//!
//! The leader's failure detector proposes [`NodeDown`] and [`NodeUp`]. They carry `expected_changes`, the
//! node's `changes` counter as the leader saw it, and have no effect if that has moved on. A delayed command
//! therefore cannot undo a newer one. They return whether they have changed anything.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_name;
use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use crate::stored::{
    Cluster, ClusterInit, Down, JobStarted, Node, NodeAdd, NodeAdded, NodeDown, NodeDrain, NodeMaintenance,
    NodeReadmit, NodeRegister, NodeRemove, NodeRename, NodeStopped, NodeUp,
};
use errors::{ErrorCode, Failure};
use proto::text::count as counted;
use proto::{DriveId, NodeId, ProcessNumber, PublicKeyId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rows::DownCause;
use schema::v1::JobState;

/// A readmitted node's process numbers continue above the next multiple of this. The old host may have started
/// processes that metad never saw, and must not catch up with the new host by restarting.
const READMIT_PROCESS_STEP: u64 = 1_000_000;
/// The key ID of a revoked node. Finding a key with this digest is infeasible.
const REVOKED_KEY: PublicKeyId = PublicKeyId(u128::MAX);

impl MetaState {
    /// Gives an existing node an identity that no certificate matches.
    pub(crate) fn revoke_identity(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).expect("the caller looked it up").identity = REVOKED_KEY;
    }

    /// Starts moving all replicas off the node if `drain` is set. Otherwise cancels that, and returns the
    /// node to service.
    pub(crate) fn apply_node_drain(&mut self, at: u64, id: NodeId, drain: bool) -> Decision {
        let node = self.nodes.get_mut(&id).ok_or_else(|| no_node(id))?;
        let name = node.name.clone();
        if node.drain != drain {
            node.drain = drain;
            self.record_change(Change::Nodes);
            self.log_event(at, EventKind::NodeDrain { name: name.clone(), drain });
        }

        let kind = MoveKind::DrainNode(id);
        if drain {
            let job = self.start_move(at, format!("host {name}"), kind);
            return Ok(AdminResponse::of(&JobStarted { job }));
        }
        self.end_move(at, kind, JobState::Cancelled);
        Ok(AdminResponse::Done)
    }

    /// Returns whether the node is in maintenance.
    pub fn in_maintenance(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.maintenance_ms.is_some())
    }
}

impl Apply for ClusterInit {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let ClusterInit { cluster: id, ref name } = *self;
        check_name(name)?;
        if let Some(c) = &state.header.cluster {
            let name = &c.name;
            let failure = Failure::new(ErrorCode::CLUSTER_EXISTS, format!("Cluster {name} already exists"))
                .cause("a cluster can be initialized only once")
                .fix("blockctl status");
            return Err(failure.into());
        }
        let cluster = Cluster { id, name: name.to_owned(), created_ms: at };
        state.header.cluster = Some(cluster);
        state.announce(Fact::ClusterCreated { at });
        state.log_event(at, EventKind::ClusterCreated { name: name.to_owned() });
        Ok(AdminResponse::Done)
    }

    fn audit_text(&self) -> (String, String) {
        (self.name.clone(), String::new())
    }
}

impl Apply for NodeAdd {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let NodeAdd { ref name, ref zone, ref address, identity } = *self;
        let cluster = state.header.cluster.as_ref().ok_or(AdminRefusal::NoCluster)?;
        let cluster_id = cluster.id;
        check_name(name)?;
        if !zone.is_empty() {
            check_name(zone)?;
        }

        // A host that joins under a known name registers as that node, if its identity allows it.
        if let Some(&id) = state.index.node_names.get(name) {
            // Identity 0 means that an administrator is adding a new node.
            if identity == PublicKeyId(0) {
                return Err(AdminRefusal::Exists { noun: ObjectKind::Node, name: name.to_owned() });
            }
            let register = NodeRegister {
                node: id,
                zone: zone.clone(),
                address: address.clone(),
                identity,
                process: ProcessNumber(0),
            };
            return register.apply(state, at);
        }

        state.header.last_node += 1;
        let id = NodeId(state.header.last_node);
        let node = Node {
            name: name.to_owned(),
            zone: zone.to_owned(),
            address: address.to_owned(),
            identity,
            process: ProcessNumber(0),
            // The node is marked up after its first heartbeat.
            down: Some(Down::since(at, DownCause::NoHeartbeat)),
            down_uptime_ms: state.uptime_ms(),
            stopped: None,
            changes: 0,
            drain: false,
            added_ms: at,
            up_uptime_ms: 0,
            flap_count: 0,
            maintenance_ms: None,
            build: None,
        };
        state.nodes.insert(id, node);
        state.index.node_names.insert(name.to_owned(), id);
        state.record_change(Change::Nodes);
        state.log_event(at, EventKind::NodeAdded { name: name.to_owned() });
        Ok(AdminResponse::of(&NodeAdded { node: id, cluster: cluster_id }))
    }

    fn audit_text(&self) -> (String, String) {
        (self.name.clone(), format!("zone={} address={}", self.zone, self.address))
    }
}

impl Apply for NodeRegister {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Registers a blockd process. The first process to register binds the node to the key in its state
    /// directory. Other machines that are configured with the same node ID are then refused.
    fn apply(&self, state: &mut MetaState, _: u64) -> Decision {
        let NodeRegister { node: id, ref zone, ref address, identity, process } = *self;
        let cluster = state.header.cluster.as_ref().ok_or(AdminRefusal::NoCluster)?.id;
        if !zone.is_empty() {
            check_name(zone)?;
        }
        let node = state.nodes.get_mut(&id).ok_or_else(|| no_node(id))?;

        // A process that has been replaced by a newer one must not change the address. Process 0 is joining,
        // and has no number yet.
        let is_replaced = process.0 > 0 && process < node.process;
        let is_other_machine = node.identity != identity && node.identity != PublicKeyId(0);
        if is_replaced || is_other_machine {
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
        state.record_change(Change::Nodes);
        Ok(AdminResponse::of(&NodeAdded { node: id, cluster }))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }

    fn audit_text(&self) -> (String, String) {
        (self.node.to_string(), format!("zone={} address={}", self.zone, self.address))
    }
}

impl Apply for NodeReadmit {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Lets the next new state directory claim the node. Raising the process number shuts out the old host,
    /// which may still be running behind a partition.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let node = state.nodes.get_mut(&self.node).ok_or_else(|| no_node(self.node))?;
        let name = node.name.clone();
        if node.down.is_none() {
            let address = &node.address;
            let failure =
                Failure::new(ErrorCode::READMIT_WHILE_UP, format!("Cannot readmit host {name}: it is up"))
                    .cause(format!("the machine at {address} is running as this host"))
                    .fix("stop blockd on that host, or give the new machine another name");
            return Err(failure.into());
        }
        node.identity = PublicKeyId(0);
        node.process = ProcessNumber((node.process.0 / READMIT_PROCESS_STEP + 1) * READMIT_PROCESS_STEP);
        node.changes += 1;
        state.record_change(Change::Nodes);
        state.log_event(at, EventKind::NodeReadmitted { name });
        Ok(AdminResponse::Done)
    }
}

impl Apply for NodeRename {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Renames a node together with its host's metad, because only their common name says that they stop together.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let NodeRename { node: id, ref from, ref to } = *self;
        check_name(to)?;
        if state.node_named(from) != Some(id) {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Node, name: from.into() });
        }
        if from == to {
            return Ok(AdminResponse::Done);
        }
        if state.node_named(to).is_some() || state.access().metads().values().any(|metad| metad.name == *to) {
            return Err(AdminRefusal::Exists { noun: ObjectKind::Node, name: to.into() });
        }

        state.nodes.entry(id).and_modify(|node| node.name = to.into());
        state.index.node_names.remove(from);
        state.index.node_names.insert(to.into(), id);
        state.announce(Fact::NodeRenamed { from, to });
        state.record_change(Change::Nodes);
        state.log_event(at, EventKind::NodeRenamed { from: from.into(), to: to.into() });
        Ok(AdminResponse::Done)
    }
}

impl Apply for NodeDrain {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.apply_node_drain(at, self.node, self.drain)
    }
}

impl Apply for NodeMaintenance {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let NodeMaintenance { node: id, on } = *self;
        let uptime_ms = state.uptime_ms();
        let node = state.nodes.get_mut(&id).ok_or_else(|| no_node(id))?;
        if node.maintenance_ms.is_some() == on {
            return Ok(AdminResponse::Done);
        }
        node.maintenance_ms = on.then_some(at);
        let name = node.name.clone();
        if !on {
            // A node or drive that is still starting gets the full `down_out` interval before its replicas
            // are rebuilt.
            node.down_uptime_ms = uptime_ms;
            let down = state.drives.iter().filter(|(_, drive)| drive.node == id && drive.down.is_some());
            for drive in Vec::from_iter(down.map(|(drive, _)| *drive)) {
                state.drives.entry(drive).and_modify(|row| row.down_uptime_ms = uptime_ms);
            }
        }
        state.record_change(Change::Nodes);
        state.log_event(at, EventKind::NodeMaintenance { name, on });
        Ok(AdminResponse::Done)
    }
}

impl Apply for NodeRemove {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Removes a node for good, together with its drives. It must be down, and hold neither replicas nor
    /// sessions.
    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let id = self.node;
        let was_mass_failure = state.is_mass_failure();
        let node = state.nodes.get(&id).ok_or_else(|| no_node(id))?;
        let name = node.name.clone();

        let drives: Vec<DriveId> =
            state.drives.iter().filter(|(_, row)| row.node == id).map(|(drive, _)| *drive).collect();
        let replicas: u64 = drives.iter().map(|drive| state.replicas_on(*drive)).sum();
        if replicas > 0 {
            return Err(AdminRefusal::HoldsReplicas { noun: ObjectKind::Node, name, replicas });
        }
        if node.down.is_none() {
            return Err(AdminRefusal::NodeUp { name });
        }
        let sessions = state.index.sessions.get(&id).map_or(0, |s| s.len() as u64);
        if sessions > 0 {
            let message = format!("Cannot remove host {name}: it holds {}", counted(sessions, "session"));
            let failure = Failure::new(ErrorCode::NODE_HAS_ATTACHMENTS, message)
                .cause("volumes are attached on the host")
                .fix("move or stop the guests");
            return Err(failure.into());
        }

        state.clients.remove(&id);
        state.end_move(at, MoveKind::DrainNode(id), JobState::Done);
        for drive in Vec::from_iter(drives.into_iter().filter(|drive| state.is_whole_drive(*drive))) {
            state.remove_drive(at, drive);
        }
        for branch in state.index.assigned.get(&id).cloned().unwrap_or_default() {
            state.set_assigned(branch, None);
        }

        state.nodes.remove(&id);
        state.announce(Fact::NodeRemoved(id));
        state.note_mass_failure_end(was_mass_failure);
        state.index.node_names.remove(&name);
        state.record_change(Change::Nodes);
        state.log_event(at, EventKind::NodeRemoved { name });
        Ok(AdminResponse::Done)
    }
}

impl Apply for NodeStopped {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Records a clean shutdown. The node is marked down only after `node_dead`, like any other, so that a quick
    /// restart neither counts as a flap nor changes any assignment.
    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let NodeStopped { node: id, process } = *self;
        let Some(node) = state.nodes.get_mut(&id) else { return false };
        if node.stopped >= Some(process) {
            return false;
        }
        node.stopped = Some(process);
        true
    }
}

impl Apply for NodeDown {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let uptime_ms = state.uptime_ms();
        let Some(node) = state.nodes.get_mut(&self.node) else { return false };
        if node.changes != self.expected_changes || node.down.is_some() {
            return false;
        }

        let cause = if node.is_stopped() { DownCause::Stopped } else { self.cause() };
        node.down = Some(Down::since(at, cause));
        node.down_uptime_ms = uptime_ms;
        node.changes += 1;
        let name = node.name.clone();
        state.record_change(Change::Nodes);
        state.log_event(at, EventKind::NodeDown { name, cause });
        true
    }
}

impl Apply for NodeUp {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Marks a node up, or records that a node which is up has a new process.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let NodeUp { node: id, expected_changes, process } = *self;
        let Some(node) = state.nodes.get(&id) else { return false };
        if node.changes != expected_changes || process < node.process {
            return false;
        }
        if node.down.is_none() && process == node.process {
            return false;
        }

        // The flap count and the mass failure depend on the node still being down, so they are read first.
        let uptime_ms = state.uptime_ms();
        let flap_count = state.flap_count(id);
        let was_mass_failure = state.is_mass_failure();
        let node = state.nodes.get_mut(&id).expect("just seen");
        let came_back = node.down.take();
        if came_back.is_some() {
            node.up_uptime_ms = uptime_ms;
            node.flap_count = flap_count.into();
        }
        node.changes += 1;
        node.process = process;
        let name = node.name.clone();
        state.record_change(Change::Nodes);
        state.note_mass_failure_end(was_mass_failure);
        if let Some(down) = came_back {
            state.log_event(at, EventKind::NodeUp { name, down_ms: at.saturating_sub(down.since_ms) });
        }
        true
    }
}

pub(crate) fn no_node(id: NodeId) -> AdminRefusal {
    AdminRefusal::NotFound { noun: ObjectKind::Node, name: id.to_string() }
}
