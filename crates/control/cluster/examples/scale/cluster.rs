//! The real leader and state machine, with nodes that are only a model. Commands commit at once, without Raft.

use crate::session::Session;
use cluster::stored::setting_set::Setting;
use cluster::stored::{ClusterInit, LevelRaise, NodeAdd, SettingSet};
use cluster::{
    AdminResponse, Command, Inputs, MetaState, Op, Request, Response, Service, ServiceEffect, ServiceEvent,
    Token,
};
use proto::compat::FeatureLevel;
use proto::control::read_back::ReadBackResult;
use proto::control::{DriveStatus, MetaRequest, MetaResponse, SessionKind, VolumeRef, WatchUpdate};
use proto::{
    BranchId, ClusterId, DriveId, LogIndex, MountId, NodeId, ProcessNumber, PublicKeyId, RequestId, Span,
    Time,
};
use schema::calls::Method;
use schema::{rpc, v1};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub const DRIVES_PER_NODE: u64 = 2;
pub const PROCESS: ProcessNumber = ProcessNumber(1);
/// The setting `down_out` of the simulated cluster. The results add the default instead.
pub const DOWN_OUT: Span = Span::secs(30);
/// Heartbeats would take most of the simulation's time, so they are rare, and `node_dead` is long.
pub const HEARTBEAT_EVERY: Span = Span::secs(20);
const NODE_DEAD: Span = Span::secs(60);
const START_MS: u64 = 1_800_000_000_000;

pub fn drives_of(node: NodeId) -> impl Iterator<Item = DriveId> {
    (0..DRIVES_PER_NODE).map(move |k| DriveId((u64::from(node.0) << 32) + (k << 16)))
}

#[derive(Default)]
pub struct Cluster {
    pub state: MetaState,
    pub now: Time,
    /// The bytes in each replica of a branch.
    pub replica_bytes: BTreeMap<BranchId, u64>,
    pub dead_nodes: BTreeSet<NodeId>,
    /// The drives that have failed, including those of dead nodes.
    pub dead_drives: BTreeSet<DriveId>,
    pub sessions: BTreeMap<BranchId, Session>,
    service: Service,
    /// The updates that the nodes have yet to process.
    inbox: VecDeque<(NodeId, WatchUpdate)>,
    next_heartbeat: Time,
    requests: u64,
}

impl Cluster {
    /// Creates a cluster without volumes.
    pub fn new(nodes: u32, capacity: u64) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.apply(ClusterInit { cluster: ClusterId(1), name: "scale".into() });
        cluster.apply(LevelRaise { to: FeatureLevel::NEWEST });
        for setting in [Setting::NodeDead(NODE_DEAD.as_millis()), Setting::DownOut(DOWN_OUT.as_millis())] {
            cluster.apply(SettingSet { setting: Some(setting) });
        }
        cluster.send(ServiceEvent::BecameLeader);
        for node in (1..=nodes).map(NodeId) {
            let name = format!("node-{}", node.0);
            let address = format!("host-{}:7000", node.0);
            let identity = PublicKeyId(node.0.into());
            let op = NodeAdd { name, zone: String::new(), address, identity };
            cluster.admin(ServiceEvent::Submit { token: Token(0), id: None, dry_run: None, op: op.into() });
            for drive in drives_of(node) {
                let path = drive.to_string();
                let mounts = vec![MountId(1)];
                let replicas = Vec::new();
                let add =
                    v1::AddDriveToNodeRequest { node: node.0, drive: drive.0, capacity, path: path.clone() };
                cluster.call(rpc::AddDrive, add);
                cluster.request(
                    node,
                    MetaRequest::DriveMounted { node, drive, mounts, capacity, replicas, path },
                );
            }
        }
        cluster.start_leader();
        cluster
    }

    /// Returns an independent copy, in which a new leader has started.
    pub fn fork(&self) -> Cluster {
        let state = self.state.clone();
        let replica_bytes = self.replica_bytes.clone();
        let mut copy =
            Cluster { state, replica_bytes, now: self.now, requests: self.requests, ..Cluster::default() };
        copy.start_leader();
        copy
    }

    pub fn start_leader(&mut self) {
        self.service = Service::new();
        self.send(ServiceEvent::BecameLeader);
        for node in Vec::from_iter(self.state.nodes().keys().copied()) {
            self.send(ServiceEvent::WatchOpened { node, process: PROCESS });
        }
        // In the first round, the nodes are marked up.
        self.send_heartbeats(&self.usage());
        self.send_heartbeats(&self.usage());
    }

    fn wall_ms(&self) -> u64 {
        START_MS + self.now.since(Time::ZERO).as_millis()
    }

    fn commit(&mut self, command: &Command) -> Response {
        self.state.apply(LogIndex(self.state.header().applied.0 + 1), command).response
    }

    /// Applies a command without the leader.
    pub fn apply(&mut self, op: impl Into<Op>) -> Response {
        let response = self.commit(&Command {
            at_ms: self.wall_ms(),
            uptime_ms: 0,
            request: None,
            caller: None,
            op: op.into(),
        });
        let is_refused =
            matches!(response, Response::Admin(Err(_)) | Response::Node(MetaResponse::Refused(_)));
        assert!(!is_refused, "{response:?}");
        response
    }

    /// Delivers an event to the leader, and executes everything that follows. Returns the response, if there is one.
    fn send(&mut self, event: ServiceEvent) -> Option<ServiceEffect> {
        let mut events = VecDeque::from([event]);
        let mut reply = None;
        while let Some(event) = events.pop_front() {
            self.service.handle(self.now, self.wall_ms(), &self.state, event);
            while let Some(effect) = self.service.poll() {
                match effect {
                    ServiceEffect::Propose { proposal, command } => {
                        let response = self.commit(&command);
                        let index = self.state.header().applied;
                        events.push_back(ServiceEvent::Applied { proposal, index, response });
                    }
                    // The model needs none of these lists. With 1,000 nodes, they would fill gigabytes of the inbox.
                    ServiceEffect::Push {
                        update: WatchUpdate::Nodes(_) | WatchUpdate::Access(_) | WatchUpdate::Down(_),
                        ..
                    } => {}
                    ServiceEffect::Push { node, update } => self.inbox.push_back((node, update)),
                    response => reply = Some(response),
                }
            }
        }
        reply
    }

    /// Makes a call that must succeed at once. The response stays encoded, because decoding is the client's work.
    pub fn call<M: Method>(&mut self, method: M, message: M::Request) -> AdminResponse {
        let request = Box::new(Request::new(method, message));
        self.admin(ServiceEvent::Call { token: Token(0), request, dry_run: None, inputs: Inputs::default() })
    }

    fn admin(&mut self, event: ServiceEvent) -> AdminResponse {
        match self.send(event) {
            Some(ServiceEffect::RespondToAdmin { response: Some(Ok(response)), .. }) => response,
            other => panic!("the request failed: {other:?}"),
        }
    }

    pub fn request(&mut self, from: NodeId, request: MetaRequest) -> MetaResponse {
        match self.send(ServiceEvent::Node { from, token: Token(0), request }) {
            Some(ServiceEffect::RespondToNode { response, .. }) => response,
            other => panic!("no response: {other:?}"),
        }
    }

    /// Returns the bytes in use on each drive. A replica takes its space as soon as it is placed.
    pub fn usage(&self) -> BTreeMap<DriveId, u64> {
        let bytes = |(branch, replicas): (&BranchId, &u32)| {
            self.replica_bytes.get(branch).map_or(0, |bytes| bytes * u64::from(*replicas))
        };
        let used = |drive| self.state.branches_on(drive).into_iter().flatten().map(bytes).sum();
        self.state.drives().keys().map(|drive| (*drive, used(*drive))).collect()
    }

    /// Sends one heartbeat of each live node.
    pub fn send_heartbeats(&mut self, usage: &BTreeMap<DriveId, u64>) {
        self.next_heartbeat = self.now + HEARTBEAT_EVERY;
        let live =
            Vec::from_iter(self.state.nodes().keys().copied().filter(|n| !self.dead_nodes.contains(n)));
        let mut sessions: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for session in self.sessions.values() {
            sessions.entry(session.node).or_default().push(session.status.clone());
        }
        for &node in &live {
            let status = |drive| DriveStatus {
                drive,
                failed: self.dead_drives.contains(&drive),
                serving: !self.dead_drives.contains(&drive),
                capacity: self.state.drives()[&drive].capacity,
                used: usage[&drive],
                saved: 0,
                expanding: 0,
                grown_by: 0,
                history: Default::default(),
                free_replica_slots: u32::MAX,
                path: String::new(),
                in_doubt: Vec::new(),
                uncompared: Vec::new(),
                bad_blocks: Vec::new(),
                damage: Default::default(),
                scrub_percent: 0,
                health: Default::default(),
                // Without this list, no balance job can correct the planner's first choice.
                largest: Vec::new(),
            };
            let heartbeat = MetaRequest::Heartbeat {
                node,
                process: PROCESS,
                drives: drives_of(node).map(status).collect(),
                reachable: live.clone(),
                sessions: sessions.remove(&node).unwrap_or_default(),
                stalls: Vec::new(),
                state_dir: None,
                rebuild_cost: None,
                flush_latencies: Vec::new(),
            };
            self.send(ServiceEvent::Clock { node, wall_ms: self.wall_ms() });
            self.request(node, heartbeat);
            // Real heartbeats are spread over their interval.
            self.now = self.now + Span(proto::limits::HEARTBEAT_INTERVAL.0 / live.len() as u64);
        }
    }

    /// Lets time pass, and lets the nodes follow the leader's orders.
    pub fn advance(&mut self, span: Span) {
        let end = self.now + span;
        if self.now >= self.next_heartbeat {
            self.send_heartbeats(&self.usage());
        }
        self.now = self.now.max(end);
        self.send(ServiceEvent::Wake);
        while let Some((node, update)) = self.inbox.pop_front() {
            if !self.dead_nodes.contains(&node) {
                self.follow(node, update);
            }
        }
    }

    fn follow(&mut self, node: NodeId, update: WatchUpdate) {
        match update {
            WatchUpdate::SessionCreated(attached) => Session::open(self, node, &attached),
            WatchUpdate::Assigned(_) => self.follow_assignments(node),
            WatchUpdate::ChunksChanged { branch, chunks } => {
                self.sessions.entry(branch).and_modify(|session| session.changed.extend(chunks));
            }
            WatchUpdate::ReadBack { drive, orders } if !self.dead_drives.contains(&drive) => {
                let results = orders.iter().map(ReadBackResult::new).collect();
                self.request(node, MetaRequest::ReadBack { drive, results });
            }
            WatchUpdate::Delete { drive, replicas, .. } if !self.dead_drives.contains(&drive) => {
                self.request(node, MetaRequest::Deleted { drive, replicas });
            }
            _ => {}
        }
    }

    /// Opens and closes the node's maintenance sessions.
    fn follow_assignments(&mut self, node: NodeId) {
        let is_done = |(branch, session): &(&BranchId, &Session)| {
            session.node == node && self.state.branches()[branch].assigned != Some(node)
        };
        for branch in Vec::from_iter(self.sessions.iter().filter(is_done).map(|(branch, _)| *branch)) {
            let epoch = self.sessions.remove(&branch).expect("listed above").status.epoch;
            self.request(node, MetaRequest::Detach { branch, epoch, clean: true });
        }
        for branch in self.state.assigned_to(node) {
            if self.state.branches()[&branch].session.is_some() {
                continue;
            }
            self.requests += 1;
            let attach = MetaRequest::Attach {
                request: RequestId(self.requests.into()),
                volume: VolumeRef::Branch(branch),
                node,
                process: PROCESS,
                kind: SessionKind::Maintenance,
                force: false,
                resume_epoch: None,
                keys: None,
                shard: None,
            };
            if let MetaResponse::Attached(attached) = self.request(node, attach) {
                Session::open(self, node, &attached);
            }
        }
    }
}
