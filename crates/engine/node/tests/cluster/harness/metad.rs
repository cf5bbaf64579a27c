//! Runs the real `cluster` state machine and leader service in place of a metad cluster.
//!
//! There is no Raft: every proposal commits immediately. This module adds only fault injection, a log of the
//! messages for tests to inspect, and shortcuts for admin commands with a fixed placement.

use super::{CLUSTER, DRIVE_SIZE, drive_of};
use cluster::core::placement::new_chunks::Plan;
use cluster::stored::setting_set::Setting;
use cluster::stored::{self, Branch, Class, Phase, SnapshotItem};
use cluster::{
    Command, Inputs, MetaState, Op, Request, Response, Service, ServiceEffect, ServiceEvent, Token,
};
use proto::control::health::Stall;
use proto::control::{ChangeCause, ChunkChange, MetaRequest, MetaResponse, WatchUpdate};
use proto::{
    BranchId, ChunkIndex, Configuration, Epoch, Geometry, LogIndex, Member, MemberState, NodeId, PublicKeyId,
    SnapshotId, Time, VolumeId,
};
use schema::calls::Method;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Test volumes have chunks of 16 MiB.
const CHUNK_SHIFT: u8 = 24;
/// The wall clock at virtual time zero, in Unix milliseconds: 1 January 2026.
const WALL_CLOCK_START_MS: u64 = 1_767_225_600_000;

/// A single metad.
#[derive(Default)]
pub struct Metad {
    pub state: MetaState,
    service: Service,
    /// The virtual time, which the cluster keeps up to date.
    pub(super) now: Time,
    /// Watch updates that the cluster has yet to deliver.
    pub(super) outgoing: Vec<(NodeId, WatchUpdate)>,
    /// The response to the latest administrative request.
    admin_response: Option<Result<cluster::AdminResponse, cluster::AdminRefusal>>,
    /// Every request except heartbeats, with its sender and metad's response.
    pub log: Vec<(NodeId, MetaRequest, MetaResponse)>,
    /// The stalls in each node's latest heartbeat.
    pub stalls: BTreeMap<NodeId, Vec<Stall>>,
    /// Fault: the number of successful attach responses still to be lost.
    pub attach_responses_to_lose: u32,
    /// Fault: the nodes whose requests do not reach metad.
    pub unreachable_from: BTreeSet<NodeId>,
}

/// Places every chunk on the drives of `nodes`. The first node runs the session that creates the replicas.
fn plan(size: u64, nodes: &[u32]) -> Plan {
    let chunks = usize::try_from(size.div_ceil(1 << CHUNK_SHIFT)).unwrap();
    Plan { groups: vec![nodes.iter().copied().map(drive_of).collect()], chunks: vec![0; chunks] }
}

impl Metad {
    /// Creates a leader that knows the nodes `1..=nodes`, but none of their drives.
    pub fn new(now: Time, nodes: u32) -> Metad {
        let mut metad = Metad { now, ..Metad::default() };
        metad.apply(stored::ClusterInit { cluster: CLUSTER, name: "test".into() });
        metad.apply(stored::LevelRaise { to: proto::compat::FeatureLevel::NEWEST });
        for node in 1..=nodes {
            let name = format!("n{node}");
            let address = format!("n{node}:1");
            let identity = PublicKeyId(node.into());
            metad.apply(stored::NodeAdd { name, zone: String::new(), address, identity });
        }
        metad.set_leader(true);
        metad
    }

    fn wall_ms(&self) -> u64 {
        WALL_CLOCK_START_MS + self.now.0 / 1_000_000
    }

    fn commit(&mut self, command: &Command) -> (LogIndex, Response) {
        let index = LogIndex(self.state.applied().0 + 1);
        (index, self.state.apply(index, command).response)
    }

    /// Runs the service until it is idle. Returns the response if `event` is a request from a node.
    pub(super) fn handle(&mut self, event: ServiceEvent) -> Option<MetaResponse> {
        let mut events = VecDeque::from([event]);
        let mut to_node = None;
        while let Some(event) = events.pop_front() {
            self.service.handle(self.now, self.wall_ms(), &self.state, event);
            while let Some(effect) = self.service.poll() {
                match effect {
                    ServiceEffect::Propose { proposal, command } => {
                        let (index, response) = self.commit(&command);
                        events.extend([
                            ServiceEvent::Applied { proposal, index, response },
                            ServiceEvent::StateChanged,
                        ]);
                    }
                    ServiceEffect::RespondToNode { response, .. } => to_node = Some(response),
                    ServiceEffect::Push { node, update } => self.outgoing.push((node, update)),
                    ServiceEffect::RespondToAdmin { response, .. } => self.admin_response = response,
                }
            }
        }
        to_node
    }

    pub(super) fn next_wake(&self) -> Time {
        if self.outgoing.is_empty() { self.service.next_wake() } else { self.now }
    }

    /// Handles a request from a node, subject to the injected faults.
    pub(super) fn request(&mut self, from: NodeId, request: MetaRequest) -> MetaResponse {
        if self.unreachable_from.contains(&from) {
            return MetaResponse::Unavailable;
        }
        let response = self.handle(ServiceEvent::Node { from, token: Token(0), request: request.clone() });
        // The mount of a drive with many replicas takes several steps.
        let response = response.or_else(|| (0..1000).find_map(|_| self.handle(ServiceEvent::Wake))).unwrap();
        match request {
            MetaRequest::Heartbeat { node, stalls, .. } => {
                assert_eq!(node, from);
                self.stalls.insert(node, stalls);
            }
            request => self.log.push((from, request, response.clone())),
        }
        if self.attach_responses_to_lose > 0 && matches!(response, MetaResponse::Attached(_)) {
            self.attach_responses_to_lose -= 1;
            return MetaResponse::Unavailable;
        }
        response
    }

    /// Makes metad lose or regain its leader. Without one, every request gets `Unavailable`.
    pub fn set_leader(&mut self, leader: bool) {
        self.handle(if leader { ServiceEvent::BecameLeader } else { ServiceEvent::LostLeader });
    }

    // Commands.

    /// Commits a command, and panics if it is refused.
    #[track_caller]
    pub fn apply(&mut self, op: impl Into<Op>) {
        let command = Command {
            at_ms: self.wall_ms(),
            uptime_ms: self.state.uptime_ms(),
            request: None,
            caller: None,
            op: op.into(),
        };
        let (_, response) = self.commit(&command);
        assert!(
            !matches!(response, Response::Admin(Err(_)) | Response::Internal(false)),
            "{command:?}: {response:?}"
        );
        self.handle(ServiceEvent::StateChanged);
    }

    /// Sends an administrative request to the leader, and panics if it is refused.
    pub fn call<M: Method>(&mut self, method: M, message: M::Request) -> M::Response {
        self.try_call(method, message).unwrap()
    }

    /// Sends an administrative request to the leader.
    pub fn try_call<M: Method>(
        &mut self,
        method: M,
        message: M::Request,
    ) -> Result<M::Response, cluster::AdminRefusal> {
        let request = Box::new(Request::new(method, message));
        let inputs = Inputs::default();
        self.handle(ServiceEvent::Call { token: Token(0), request, dry_run: None, inputs });
        Ok(self.admin_response.take().unwrap()?.message(method).unwrap())
    }

    pub fn set(&mut self, setting: Setting) {
        self.apply(stored::SettingSet { setting: Some(setting) });
    }

    pub fn add_drive(&mut self, node: u32) {
        let path = format!("n{node}/drive0");
        self.apply(stored::DriveAdd {
            node: NodeId(node),
            drive: drive_of(node),
            capacity: DRIVE_SIZE,
            path,
            pool: None,
            media: None,
        });
    }

    pub fn remove_drive(&mut self, node: u32) {
        self.apply(stored::DriveRetire { drive: drive_of(node), retire: true });
        self.apply(stored::DriveRemove { drive: drive_of(node) });
    }

    /// Starts creating a volume of `size` bytes with replicas on `nodes`.
    pub fn create(&mut self, name: &str, size: u64, nodes: &[u32]) -> BranchId {
        self.create_with(name, size, nodes, Class::default())
    }

    /// Like [`create`](Self::create), with other replication settings.
    pub fn create_with(&mut self, name: &str, size: u64, nodes: &[u32], class: Class) -> BranchId {
        let geometry = Geometry { size, chunk_shift: CHUNK_SHIFT };
        let plan = plan(size, nodes);
        self.apply(stored::VolumeCreate { name: name.into(), geometry, class, plan, ..Default::default() });
        self.state.volume_named(name).unwrap().1.branch
    }

    /// Starts creating a clone of `size` bytes from a snapshot, with replicas on `nodes`.
    pub fn create_clone(
        &mut self,
        branch: BranchId,
        snapshot: &str,
        name: &str,
        size: u64,
        nodes: &[u32],
    ) -> BranchId {
        self.create_clone_with(branch, snapshot, name, size, nodes, Class::default())
    }

    /// Like [`Metad::create_clone`], but the clone gets the given class instead of the default one.
    pub fn create_clone_with(
        &mut self,
        branch: BranchId,
        snapshot: &str,
        name: &str,
        size: u64,
        nodes: &[u32],
        class: Class,
    ) -> BranchId {
        let ((_, generation), _) = self.state.snapshot_named(self.volume(branch), snapshot).unwrap();
        self.apply(stored::VolumeCreate {
            name: name.into(),
            class,
            geometry: Geometry { size, chunk_shift: CHUNK_SHIFT },
            plan: plan(size, nodes),
            parent: Some((branch, generation).into()),
            ..Default::default()
        });
        self.state.volume_named(name).unwrap().1.branch
    }

    /// Rolls the volume of `branch` back to a snapshot, with replicas on nodes 1 to 3. Returns the new branch.
    pub fn roll_back(&mut self, current_branch: BranchId, snapshot: &str) -> BranchId {
        let volume = self.volume(current_branch);
        let ((branch, generation), row) = self.state.snapshot_named(volume, snapshot).unwrap();
        let plan = plan(row.size, &[1, 2, 3]);
        self.apply(stored::Rollback { volume, current_branch, branch, generation, plan, safety: None });
        self.state.volumes()[&volume].branch
    }

    pub fn rename(&mut self, branch: BranchId, from: &str, to: &str) {
        self.apply(stored::VolumeRename { volume: self.volume(branch), from: from.into(), to: to.into() });
    }

    /// Deletes a volume immediately, even if it is attached.
    pub fn delete(&mut self, branch: BranchId) {
        self.apply(stored::VolumeDelete {
            volume: self.volume(branch),
            force: Some("test".into()),
            with_snapshots: true,
        });
    }

    /// Lets `node` open a volume that is attached elsewhere. With `force`, it takes the session away.
    pub fn migrate(&mut self, name: &str, node: u32, force: bool) {
        let volume = self.state.volume_named(name).unwrap().0;
        self.apply(stored::Migrate { volume, to: Some(NodeId(node)), force: force.then(|| "test".into()) });
    }

    /// Fences the current session of `branch` by raising the epoch, without another guest attaching.
    pub fn release_session(&mut self, branch: BranchId) {
        self.apply(stored::Release { branch, epoch: self.epoch(branch) });
    }

    /// Marks the replica of chunk 0 on `node` as stale without the session's knowledge, then notifies the session.
    pub fn mark_stale(&mut self, branch: BranchId, node: u32) {
        let chunk = ChunkIndex(0);
        let current = &self.chunks(branch)[0];
        let mut members = current.members.to_vec();
        members.iter_mut().find(|member| member.location.node == NodeId(node)).unwrap().state =
            MemberState::Stale;
        let change = ChunkChange {
            chunk,
            from: current.number,
            members,
            cause: ChangeCause::Reported,
            only_if_down: vec![],
        };
        self.apply(stored::Propose {
            branch,
            epoch: self.epoch(branch),
            changes: vec![change],
            baselines: vec![],
        });
        self.outgoing
            .push((self.holder(branch).unwrap(), WatchUpdate::ChunksChanged { branch, chunks: vec![chunk] }));
    }

    /// Starts a snapshot. It is usable once `is_sealed` returns `true`.
    pub fn snapshot(&mut self, branch: BranchId, name: &str) {
        let id = SnapshotId(self.now.0.into());
        let item = SnapshotItem { volume: self.volume(branch), branch, name: name.into(), id };
        self.apply(stored::SnapshotCreate { items: vec![item], ..Default::default() });
    }

    pub fn delete_snapshot(&mut self, branch: BranchId, name: &str) {
        let ((branch, generation), _) = self.state.snapshot_named(self.volume(branch), name).unwrap();
        self.apply(stored::SnapshotDelete { branch, generation, name: name.into() });
    }

    // Queries.

    pub fn branch(&self, branch: BranchId) -> &Branch {
        &self.state.branches()[&branch]
    }

    pub fn volume(&self, branch: BranchId) -> VolumeId {
        self.branch(branch).volume
    }

    /// Returns the epoch of the newest session of a branch.
    pub fn epoch(&self, branch: BranchId) -> Epoch {
        self.branch(branch).epoch
    }

    /// Returns the node that has the session of `branch`.
    pub fn holder(&self, branch: BranchId) -> Option<NodeId> {
        self.branch(branch).session.map(|session| session.node)
    }

    pub fn chunks(&self, branch: BranchId) -> Vec<Configuration> {
        self.state.chunks(branch).unwrap().iter().map(|(_, configuration)| configuration).collect()
    }

    pub fn is_ready(&self, branch: BranchId) -> bool {
        self.branch(branch).phase() == Phase::Ready
    }

    /// Returns whether every replica of `branch` is in-sync.
    pub fn is_healthy(&self, branch: BranchId) -> bool {
        self.chunks(branch).iter().all(|chunk| chunk.members.iter().all(Member::in_sync))
    }

    pub fn is_sealed(&self, branch: BranchId, name: &str) -> bool {
        let snapshot = self.state.snapshot_named(self.volume(branch), name);
        snapshot.is_some_and(|((_, generation), _)| {
            generation < self.state.views(branch).unwrap().first_unsealed()
        })
    }

    /// Returns the logged requests that metad has accepted with `Ok`.
    pub fn accepted(&self) -> impl Iterator<Item = &MetaRequest> {
        self.log.iter().filter(|(.., response)| *response == MetaResponse::Ok).map(|(_, request, _)| request)
    }

    pub fn clean_detaches(&self) -> usize {
        self.accepted().filter(|request| matches!(request, MetaRequest::Detach { clean: true, .. })).count()
    }
}
