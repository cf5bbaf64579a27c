//! [`Fleet`]: a control plane with one leader and fake nodes, on simulated time.
//!
//! Proposals commit at once, without Raft. The fake nodes hold no data, but send the requests that real
//! sessions would: they mark unreachable members stale, promote stale ones, remove leaving ones, confirm
//! seals and finish jobs. Tests inject faults through the public fields.

mod nodes;

use crate::stored::{Branch, Class, ClusterInit, LevelRaise, NodeAdd, Place, Tick};
use crate::testing::requests::{create_request, setting_request};
use crate::testing::{AdminResult, message_of};
use crate::{
    AdminRefusal, Caller, Command, Inputs, KeyChange, MetaState, Op, Outcome, Proposal, Request, Response,
    Service, ServiceEffect, ServiceEvent, Token,
};
use proto::control::health::{FileSystemSpace, Stall};
use proto::control::{
    JobAssignment, JobBlocker, MetaRefusal, MetaRequest, MetaResponse, ReplicaSize, SessionKind,
    SessionSettings, SessionState, VolumeRef, WatchUpdate,
};
use proto::space::MeasureRequest;
use proto::{
    BranchId, BranchViews, ChunkIndex, ClusterId, Configuration, DriveId, Epoch, LogIndex, MountId, NodeId,
    ProcessNumber, PublicKeyId, RequestId, RetentionList, Span, Time,
};
use schema::calls::Method;
use schema::roles::{Principal, Rights, Role};
use schema::rpc;
use schema::v1::{self, WaitFor};
use std::collections::{BTreeMap, BTreeSet};

/// A session as its node sees it.
#[derive(Clone)]
pub struct FakeSession {
    pub epoch: Epoch,
    pub kind: SessionKind,
    pub settings: SessionSettings,
    pub opened: Time,
    /// The configurations known to the session, which may lag behind metad's.
    pub chunks: BTreeMap<ChunkIndex, Configuration>,
    pub views: BranchViews,
    pub job: Option<JobAssignment>,
    pub size: u64,
    /// The phase that heartbeats report.
    pub state: SessionState,
}

/// A node with one drive, or more after [`Fleet::add_further_drive`].
#[derive(Clone, Default)]
pub struct FakeNode {
    pub up: bool,
    /// Whether its heartbeats fail to reach the leader.
    pub heartbeats_lost: bool,
    /// The process number, incremented at each start.
    pub process: u64,
    /// The id of the drive's latest mount.
    pub last_mount: u64,
    /// The bytes by which the node's drives have grown.
    pub added_capacity: u64,
    pub mounts: Vec<MountId>,
    /// Peers that this node cannot reach on the data network.
    pub cut: BTreeSet<NodeId>,
    /// Whether the node's drive has failed.
    pub failed: bool,
    /// The errors and scrubs that each of the node's drives reports.
    pub health: proto::control::drive_health::DriveHealth,
    /// Branches that the drive reports as in doubt.
    pub in_doubt: Vec<BranchId>,
    /// The branches that the node reports as uncompared.
    pub uncompared: Vec<BranchId>,
    pub further_drives: Vec<DriveId>,
    /// While set, heartbeats omit the node's drives, as if they could not be mounted.
    pub drives_missing: bool,
    /// The usage as of the previous heartbeat. Heartbeats report this, so they are always slightly out of date.
    usage: BTreeMap<DriveId, (u64, Vec<ReplicaSize>)>,
    pub stalls: Vec<Stall>,
    pub state_dir: Option<FileSystemSpace>,
    /// The cost of resyncs to guests that the node reports, and the share in the last schedule that it received.
    pub rebuild_cost: Option<u16>,
    pub rebuild_share: Option<u8>,
    /// The flush latency that the node reports for its first drive.
    pub flush_latency: Option<Span>,
    pub sessions: BTreeMap<BranchId, FakeSession>,
    /// Branches for which the node is assigned to run a maintenance session.
    pub assigned: BTreeSet<BranchId>,
    /// The updates of the volumes' limits that the node has received.
    pub limits: Vec<proto::qos::LimitsUpdate>,
    /// The latest history limit that the node has received.
    pub history_limit: Option<WatchUpdate>,
    /// Watch updates that the node has not processed yet.
    pub inbox: Vec<WatchUpdate>,
    /// The number of replicas erased on metad's orders.
    pub erased: usize,
    /// The number of retention lists received.
    pub lists: usize,
    /// The newest retention list received for each branch.
    pub kept: BTreeMap<BranchId, RetentionList>,
    /// The number of view updates received.
    pub views: usize,
}

/// The purpose of a node's request, which determines how the node handles the response.
pub enum Purpose {
    Attach,
    Session(BranchId),
    /// The response is ignored.
    Other,
}

/// The leader service, its state, and the fake nodes.
#[derive(Default)]
pub struct Fleet {
    pub state: MetaState,
    pub service: Service,
    pub now: Time,
    pub nodes: BTreeMap<NodeId, FakeNode>,
    /// All committed commands except ticks, in order.
    pub log: Vec<Op>,
    index: u64,
    token: u64,
    request: u128,
    /// Node requests with responses still to be processed.
    outstanding: BTreeMap<Token, (NodeId, Purpose)>,
    pub responses: BTreeMap<Token, MetaResponse>,
    /// Responses to admin requests. `None` means that the service was not the leader.
    pub admin_responses: BTreeMap<Token, Option<AdminResult>>,
    next_heartbeat: Time,
    /// The maximum number of chunks that a session changes per tick.
    pub fill: usize,
    /// The resync progress that every session reports, in bytes.
    pub moved: u64,
    /// While set, no stale replica is promoted.
    pub resync_stalled: bool,
    /// The chunks whose read-backs leave bad blocks that every donor may have.
    pub needs_donors: BTreeSet<(BranchId, ChunkIndex)>,
    /// While set, orders to read back replicas are lost.
    pub read_backs_stalled: bool,
    /// Bytes used on each node's drive. The default is 1 GiB of 1 TiB.
    pub used: BTreeMap<NodeId, u64>,
    /// The bytes by which the replicas of each drive would grow on another.
    pub expanding: u64,
    /// The number of free replica slots that each drive reports.
    pub replicas_left: u32,
    /// The bad blocks that each node's drive reports.
    pub damage: BTreeMap<NodeId, Vec<proto::control::BadBlockCount>>,
    /// Proposals fail while this is set.
    pub no_quorum: bool,
    /// While set, proposals wait in `uncommitted`.
    pub commits_stalled: bool,
    /// The proposals for [`Fleet::commit_stalled`], in the order of the log.
    pub uncommitted: Vec<(Proposal, Command)>,
    /// While set, sessions do not confirm seals.
    pub seals_stalled: bool,
    /// The branches whose sessions report that nothing was written.
    pub idle: BTreeSet<BranchId>,
    /// The branches whose sessions do not say whether anything was written.
    pub silent: BTreeSet<BranchId>,
    /// While set, retention lists and resize and job updates are lost.
    pub updates_lost: bool,
    /// While set, sessions do not finish their jobs, and report this reason.
    pub job_blocker: Option<JobBlocker>,
    /// How far the nodes' clocks lag behind the leader's.
    pub behind_ms: u64,
    /// How far all wall clocks are ahead of the simulated time.
    pub clock_ahead_ms: u64,
    /// The bytes in each replica of a branch. If any are set, they determine the drives' usage instead of `used`.
    pub replica_bytes: BTreeMap<BranchId, u64>,
    /// Space measurement orders, oldest first. Tests must respond to them; the fake nodes do not.
    pub measures: Vec<(NodeId, MeasureRequest)>,
    /// The history memory that the drives of each node report.
    pub history: BTreeMap<NodeId, proto::control::HistoryMemory>,
    /// The bytes of history memory that single drives report instead.
    pub history_bytes: BTreeMap<DriveId, u64>,
    /// The offset at which every shrink job finds data beyond the new end, if any.
    pub written: Option<u64>,
    /// The most work that one command, or one event of the service, has taken.
    pub longest_step: u64,
    /// The size in bytes of the largest command.
    pub largest_command: usize,
    /// The rows that the latest command has written or removed.
    pub last_changes: Vec<KeyChange>,
    /// The sender of administrative requests. Without one, they are not restricted.
    pub caller: Option<Caller>,
    /// The inputs for the next call, except for the random bytes.
    pub next_inputs: Inputs,
}

/// Returns the id of node `n`'s drive in a [`Fleet`].
pub fn drive(n: u32) -> DriveId {
    DriveId(1000 + u64::from(n))
}

/// The interval between heartbeats.
pub const HEARTBEAT_INTERVAL: Span = Span::millis(500);

impl Fleet {
    /// Creates a cluster with nodes 1 to `nodes`, and runs it until they are up.
    pub fn new(nodes: u32) -> Fleet {
        Fleet::with_clock(nodes, 0)
    }

    /// Like [`Fleet::new`], with wall clocks that start at a later date.
    pub fn with_clock(nodes: u32, clock_ahead_ms: u64) -> Fleet {
        let mut fleet = Fleet {
            clock_ahead_ms,
            now: Time(5_000_000_000),
            fill: 50,
            moved: 1 << 10,
            replicas_left: u32::MAX,
            ..Fleet::default()
        };
        fleet.event(ServiceEvent::BecameLeader);
        let init = ClusterInit { cluster: ClusterId(7), name: "c".into() };
        fleet.submit(init).expect("the cluster is initialized");
        for n in 1..=nodes {
            fleet.add(n);
        }
        fleet.run(Span::secs(3));
        fleet
    }

    /// Creates a cluster with a ready volume `v` of `mib` MiB.
    pub fn with_volume(nodes: u32, mib: u64) -> (Fleet, BranchId) {
        let mut fleet = Fleet::new(nodes);
        let branch = fleet.ready("v", mib);
        (fleet, branch)
    }

    /// Like [`Fleet::with_volume`], with a guest attached on node 1.
    pub fn with_guest(nodes: u32, mib: u64) -> (Fleet, BranchId) {
        let (mut fleet, branch) = Fleet::with_volume(nodes, mib);
        fleet.guest(1, branch);
        (fleet, branch)
    }

    /// Returns an independent copy of the state and the nodes, with a new leader. Of the faults that concern the whole
    /// fleet, it keeps only `job_blocker`.
    pub fn fork(&self) -> Fleet {
        let mut copy = Fleet {
            state: self.state.clone(),
            nodes: self.nodes.clone(),
            now: self.now,
            index: self.index,
            token: self.token,
            request: self.request,
            fill: self.fill,
            moved: self.moved,
            replicas_left: self.replicas_left,
            job_blocker: self.job_blocker,
            ..Fleet::default()
        };
        copy.restart_metads();
        copy.run(HEARTBEAT_INTERVAL);
        copy
    }

    pub fn node_mut(&mut self, n: u32) -> &mut FakeNode {
        self.nodes.get_mut(&NodeId(n)).expect("a known host")
    }

    /// Adds node `n` with its drive, and starts it.
    pub fn add(&mut self, n: u32) {
        let add = NodeAdd {
            name: format!("node-{n}"),
            zone: String::new(),
            address: format!("h{n}:1"),
            identity: PublicKeyId(n.into()),
        };
        self.submit(add).expect("a host joins");
        let node = NodeId(n);
        let add =
            v1::AddDriveToNodeRequest { node: n, drive: drive(n).0, capacity: 1 << 40, path: "p".into() };
        self.call(rpc::AddDrive, add).expect("a drive is added");
        self.nodes.insert(node, FakeNode::default());
        self.start(n);
    }

    /// Gives node `n` a second drive. It is not mounted again if the node restarts.
    pub fn add_second_drive(&mut self, n: u32) {
        self.add_further_drive(n, DriveId(2000 + u64::from(n)));
    }

    /// Like [`Fleet::add_second_drive`], with any id.
    pub fn add_further_drive(&mut self, n: u32, drive: DriveId) {
        let node = NodeId(n);
        let capacity = 1 << 40;
        let add = v1::AddDriveToNodeRequest { node: n, drive: drive.0, capacity, path: "q".into() };
        self.call(rpc::AddDrive, add).expect("a drive is added");
        let mounts = vec![MountId(1)];
        let path = "q".into();
        self.send(
            node,
            Purpose::Other,
            MetaRequest::DriveMounted { node, drive, mounts, capacity, replicas: vec![], path },
        );
        self.node_mut(n).further_drives.push(drive);
    }

    /// Returns the leader's wall clock.
    pub fn wall_ms(&self) -> u64 {
        self.now.0 / 1_000_000 + self.clock_ahead_ms
    }

    /// Starts a new process on node `n`, which mounts its drive and opens a watch. Does nothing if the node
    /// is running.
    pub fn start(&mut self, n: u32) {
        let id = NodeId(n);
        let node = self.nodes.get_mut(&id).expect("a known host");
        if node.up {
            return;
        }
        node.up = true;
        node.process += 1;
        node.last_mount += 1;
        node.mounts.push(MountId(node.last_mount));
        let mounts = node.mounts.clone();
        let process = ProcessNumber(node.process);
        let drive = drive(n);
        let capacity = (1 << 40) + self.nodes[&id].added_capacity;
        let path = "p".into();
        let mounted = MetaRequest::DriveMounted { node: id, drive, mounts, capacity, replicas: vec![], path };
        self.send(id, Purpose::Other, mounted);
        self.event(ServiceEvent::WatchOpened { node: id, process });
    }

    /// Crashes node `n`, which loses its sessions. Does nothing if the node is stopped.
    pub fn kill(&mut self, n: u32) {
        let id = NodeId(n);
        let node = self.nodes.get_mut(&id).expect("a known host");
        if !node.up {
            return;
        }
        node.up = false;
        node.sessions.clear();
        node.assigned.clear();
        self.outstanding.retain(|_, (sender, _)| *sender != id);
        self.event(ServiceEvent::WatchClosed { node: id });
    }

    /// Crashes node `n`, runs until it is marked down, and returns the elapsed time.
    pub fn kill_until_down(&mut self, n: u32, secs: u64) -> Span {
        self.kill(n);
        self.until("down", secs, |fleet| fleet.state.node_down(NodeId(n)))
    }

    /// Feeds `event` to the service, and executes all effects that follow from it.
    pub fn event(&mut self, event: ServiceEvent) {
        let mut events = std::collections::VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let wall = self.wall_ms();
            let ((), work) =
                proto::work::Work::measure(|| self.service.handle(self.now, wall, &self.state, event));
            self.longest_step = self.longest_step.max(work.total());
            let mut applied = false;
            while let Some(effect) = self.service.poll() {
                match effect {
                    ServiceEffect::Propose { proposal, command } if self.commits_stalled => {
                        self.uncommitted.push((proposal, command));
                    }
                    ServiceEffect::Propose { proposal, command } => {
                        let outcome = self.commit(proposal, &command);
                        applied |= matches!(outcome, ServiceEvent::Applied { .. });
                        events.push_back(outcome);
                    }
                    ServiceEffect::RespondToNode { token, response } => {
                        drop(self.responses.insert(token, response))
                    }
                    ServiceEffect::RespondToAdmin { token, response } => {
                        drop(self.admin_responses.insert(token, response))
                    }
                    ServiceEffect::Push { node, update } => self.deliver(node, update),
                }
            }
            if applied {
                events.push_back(ServiceEvent::StateChanged);
            }
        }
    }

    pub fn commit(&mut self, proposal: Proposal, command: &Command) -> ServiceEvent {
        if self.no_quorum {
            return ServiceEvent::ProposalFailed { proposal };
        }
        self.index += 1;
        if !command.op.is::<Tick>() {
            self.log.push(command.op.clone());
        }
        let index = LogIndex(self.index);
        let (Outcome { response, changes }, work) =
            proto::work::Work::measure(|| self.state.apply(index, command));
        self.last_changes = changes;
        self.longest_step = self.longest_step.max(work.total());
        self.largest_command = self.largest_command.max(command.encode().len());
        assert!(
            !matches!(response, Response::Admin(Err(AdminRefusal::PlacementOutdated))),
            "the leader must plan valid placements"
        );
        ServiceEvent::Applied { proposal, index, response }
    }

    /// Applies a command behind the leader's back.
    pub fn apply(&mut self, op: impl Into<Op>) {
        let at_ms = self.wall_ms();
        let uptime_ms = self.state.uptime_ms();
        self.commit(Proposal(0), &Command { at_ms, uptime_ms, request: None, caller: None, op: op.into() });
    }

    /// Raises the feature level from the first, at which a fleet starts, to the newest.
    pub fn raise_level(&mut self) {
        self.apply(LevelRaise { to: proto::compat::FeatureLevel::NEWEST });
        self.event(ServiceEvent::StateChanged);
    }

    /// Commits the proposals that have waited so far.
    pub fn commit_stalled(&mut self) {
        for (proposal, command) in std::mem::take(&mut self.uncommitted) {
            let outcome = self.commit(proposal, &command);
            self.event(outcome);
            self.event(ServiceEvent::StateChanged);
        }
    }

    fn next_token(&mut self) -> Token {
        self.token += 1;
        Token(self.token)
    }

    /// Returns the token for an administrative request, and tells the service who sends it.
    fn next_admin_token(&mut self) -> Token {
        let token = self.next_token();
        if let Some(caller) = &self.caller {
            self.service.set_caller(token, caller.clone());
        }
        token
    }

    fn next_request_id(&mut self) -> RequestId {
        self.request += 1;
        // A safety snapshot is named after the first 32 bits.
        RequestId(self.request << 96)
    }

    /// Delivers a call. It gets a new request ID unless it has one.
    pub fn open_call(&mut self, request: Request, dry_run: Option<RequestId>) -> Token {
        let token = self.next_admin_token();
        let id = request.id().unwrap_or_else(|| self.next_request_id());
        let mut inputs = std::mem::take(&mut self.next_inputs);
        inputs.random[..8].copy_from_slice(&token.0.to_be_bytes());
        let request = Box::new(request.with_id(Some(id)));
        self.event(ServiceEvent::Call { token, request, dry_run, inputs });
        token
    }

    #[track_caller]
    fn take_response(&mut self, token: Token) -> AdminResult {
        self.admin_responses.remove(&token).expect("the request is answered").expect("this is the leader")
    }

    /// Starts a call with the request ID `id`. The response appears in `admin_responses` under the returned token.
    pub fn begin(&mut self, id: u128, request: Request) -> Token {
        self.open_call(request.with_id(Some(RequestId(id))), None)
    }

    /// Makes a call and returns its response. Panics if the response is not immediate.
    #[track_caller]
    pub fn call<M: Method>(&mut self, method: M, message: M::Request) -> Result<M::Response, AdminRefusal> {
        let response = self.admin(Request::new(method, message))?;
        Ok(message_of(method, Ok(response)))
    }

    /// Makes a call without arguments, which must succeed.
    #[track_caller]
    pub fn read<M: Method>(&mut self, method: M) -> M::Response {
        self.call(method, Default::default()).expect("the call succeeds")
    }

    /// Submits a command that metad would build itself, and returns its result.
    #[track_caller]
    pub fn submit(&mut self, op: impl Into<Op>) -> AdminResult {
        let token = self.next_admin_token();
        let id = Some(self.next_request_id());
        self.event(ServiceEvent::Submit { token, id, dry_run: None, op: op.into() });
        self.take_response(token)
    }

    /// Like [`Fleet::call`], for a request of any type. The response stays encoded.
    #[track_caller]
    pub fn admin(&mut self, request: Request) -> AdminResult {
        let token = self.open_call(request, None);
        self.take_response(token)
    }

    /// Submits an admin request as part of the dry run `run`, and returns the response. Panics if the
    /// state changes.
    pub fn dry_run(&mut self, run: u128, request: Request) -> AdminResult {
        let before = self.state.clone();
        let token = self.open_call(request, Some(RequestId(run)));
        let response = self.response(token, 5);
        assert!(self.state == before, "a dry run changes nothing");
        response
    }

    /// Runs until the request with this token has a response, and returns it.
    pub fn response(&mut self, token: Token, secs: u64) -> AdminResult {
        self.until("answered", secs, |fleet| fleet.admin_responses.contains_key(&token));
        self.take_response(token)
    }

    /// Like [`Fleet::admin`], for a request that waits for the next heartbeats.
    pub fn admin_delayed(&mut self, request: Request) -> AdminResult {
        let token = self.open_call(request, None);
        self.response(token, 2)
    }

    /// Submits a request from node `from`.
    pub fn send(&mut self, from: NodeId, purpose: Purpose, request: MetaRequest) -> Token {
        let token = self.next_token();
        self.outstanding.insert(token, (from, purpose));
        self.event(ServiceEvent::Node { from, token, request });
        token
    }

    pub fn attach(&mut self, n: u32, branch: BranchId, kind: SessionKind, force: bool) -> Token {
        self.request += 1;
        let node = NodeId(n);
        let request = MetaRequest::Attach {
            keys: None,
            shard: None,
            request: RequestId(self.request),
            volume: VolumeRef::Branch(branch),
            node,
            process: ProcessNumber(self.nodes[&node].process),
            kind,
            force,
            resume_epoch: None,
        };
        let token = self.send(node, Purpose::Attach, request);
        self.process_responses(false);
        token
    }

    /// Attaches a guest on node `n`. Panics if the attach is refused.
    pub fn guest(&mut self, n: u32, branch: BranchId) {
        self.attach(n, branch, SessionKind::Guest, false);
        assert!(self.nodes[&NodeId(n)].sessions.contains_key(&branch), "attached");
    }

    /// Tries to attach a guest on node `n`, and returns the refusal, if any.
    pub fn try_guest(&mut self, n: u32, branch: BranchId) -> Option<MetaRefusal> {
        let token = self.attach(n, branch, SessionKind::Guest, false);
        match self.responses.remove(&token) {
            Some(MetaResponse::Refused(r)) => Some(r),
            _ => None,
        }
    }

    /// Advances time by `span` in ticks of 100 ms, running the service's timers, the heartbeats and the
    /// nodes.
    pub fn run(&mut self, span: Span) {
        let end = self.now + span;
        while self.now < end {
            self.now = self.now + Span::millis(100);
            if self.service.next_wake() <= self.now {
                self.event(ServiceEvent::Wake);
            }
            let up: Vec<NodeId> = self.nodes.iter().filter(|(_, n)| n.up).map(|(n, _)| *n).collect();
            let heartbeat = self.now >= self.next_heartbeat;
            for id in up {
                if heartbeat && !self.nodes[&id].heartbeats_lost {
                    self.heartbeat(id);
                }
                self.tick_node(id);
            }
            if heartbeat {
                self.next_heartbeat = self.now + HEARTBEAT_INTERVAL;
            }
        }
    }

    /// Runs until `holds` returns true, and returns the elapsed time. Panics after `secs` simulated seconds.
    pub fn until(&mut self, condition: &str, secs: u64, holds: impl Fn(&Fleet) -> bool) -> Span {
        let start = self.now;
        while !holds(self) {
            if self.now.since(start) >= Span::secs(secs) {
                let last: Vec<&Op> = self.log.iter().rev().take(8).collect();
                panic!("not within {secs} s: {condition}; last: {last:?}; {:?}", self.state.branches());
            }
            self.run(Span::millis(100));
        }
        self.now.since(start)
    }

    /// Starts creating a volume of `mib` MiB with 16 MiB chunks.
    pub fn create(&mut self, name: &str, mib: u64) -> BranchId {
        let create = create_request(name, mib << 20, Some(24), Class::default().copies());
        self.admin(create).expect("a volume is created");
        self.state.volume_named(name).expect("the object exists").1.branch
    }

    /// Creates a volume, and runs until it is ready and its maintenance session has ended.
    pub fn ready(&mut self, name: &str, mib: u64) -> BranchId {
        let branch = self.create(name, mib);
        self.until("volume ready", 20, |fleet| fleet.has_reached(name, WaitFor::Ready));
        self.settle(20);
        branch
    }

    /// Runs until no branch is assigned and all maintenance sessions have ended.
    pub fn settle(&mut self, secs: u64) {
        let settled = |b: &Branch| b.assigned.is_none() && (b.session.is_none() || b.guest().is_some());
        self.until("settled", secs, |fleet| fleet.state.branches().values().all(settled));
    }

    /// Returns whether the volume is ready, for `WaitFor::Ready`, or healthy, for any other condition.
    pub fn has_reached(&self, name: &str, wanted: WaitFor) -> bool {
        let branch = self.state.volume_named(name).map(|(_, v)| v.branch);
        match wanted {
            WaitFor::Ready => branch.is_some_and(|b| self.state.branches()[&b].pending_placement().is_none()),
            _ => branch.is_some_and(|b| self.state.is_healthy(b)),
        }
    }

    /// Runs until the named volume is healthy. Panics after `secs` simulated seconds.
    pub fn until_healthy(&mut self, name: &str, secs: u64) {
        self.until("healthy", secs, |fleet| fleet.has_reached(name, WaitFor::Healthy));
    }

    /// Runs for `secs` simulated seconds, and asserts that no command is committed.
    #[track_caller]
    pub fn assert_idle(&mut self, secs: u64) {
        let before = self.log.len();
        self.run(Span::secs(secs));
        assert_eq!(&self.log[before..], &[][..], "an idle cluster proposes nothing");
    }

    /// Simulates an election: the service loses its volatile state and leads again.
    pub fn change_leader(&mut self) {
        self.event(ServiceEvent::LostLeader);
        self.event(ServiceEvent::BecameLeader);
    }

    /// Simulates a restart of all metads: the service forgets everything, including the uptime that it has counted.
    pub fn restart_metads(&mut self) {
        self.service = Service::new();
        self.event(ServiceEvent::BecameLeader);
        let running = self.nodes.iter().filter(|(_, node)| node.up);
        for (node, process) in
            running.map(|(id, node)| (*id, ProcessNumber(node.process))).collect::<Vec<_>>()
        {
            self.event(ServiceEvent::WatchOpened { node, process });
        }
    }

    pub fn health_codes(&mut self) -> Vec<String> {
        self.status().checks.into_iter().map(|check| check.code).collect()
    }

    /// Returns the messages of the events of one kind.
    pub fn event_messages(&self, kind: &str) -> Vec<String> {
        let events = self.state.events().values().filter(|event| event.kind().to_string() == kind);
        events.map(|event| event.text.clone()).collect()
    }

    /// Changes a cluster setting.
    pub fn set(&mut self, key: &str, value: &str) {
        self.admin(setting_request(key, value)).expect("in range");
    }

    /// Returns the number of committed commands that placed new replicas of existing chunks.
    pub fn placements(&self) -> usize {
        self.log.iter().filter(|op| op.is::<Place>()).count()
    }

    pub fn status(&mut self) -> v1::ClusterStatus {
        self.read(rpc::Status)
    }

    /// Returns the state of each job, and the reason why it is waiting or has failed.
    pub fn job_states(&mut self) -> Vec<(String, String)> {
        let jobs = self.read(rpc::ListJobs).jobs;
        jobs.into_iter().map(|job| (job.state().to_string(), job.problem)).collect()
    }

    pub fn show(&mut self, name: &str) -> v1::Volume {
        let request = v1::ShowVolumeRequest { name: name.into(), ..Default::default() };
        let detail = self.call(rpc::ShowVolume, request).expect("the volume exists");
        detail.volume.expect("the response describes the volume")
    }

    /// Returns whether a client that waits for this state of the volume is told that it has been reached.
    pub fn wait_ends(&mut self, name: &str, state: WaitFor) -> Result<bool, AdminRefusal> {
        let request = v1::WaitVolumeRequest { name: name.into(), state: state.into(), timeout_ms: 0 };
        Ok(self.call(rpc::WaitVolume, request)?.reached)
    }

    /// Starts the measurement with this ID, or polls it if it is already running.
    pub fn measure(&mut self, name: &str, id: u128) -> Result<v1::VolumeSpace, AdminRefusal> {
        let request_id = id.to_be_bytes().to_vec();
        self.call(rpc::MeasureVolume, v1::MeasureVolumeRequest { name: name.into(), request_id })
    }

    /// Returns the newest `limit` events, oldest first.
    pub fn events(&mut self, limit: u32) -> Vec<v1::Event> {
        let request = v1::ListEventsRequest { after: 0, limit };
        self.call(rpc::ListEvents, request).expect("the request is valid").events
    }

    /// Returns the effect that stopping node `n` would have.
    pub fn check_stop(&mut self, n: u32) -> v1::StopCheck {
        self.call(rpc::CheckStop, v1::CheckStopRequest { node: format!("n{n}") }).expect("the host exists")
    }

    /// Returns the number of replicas of `branch` on node `n`, in any state.
    pub fn replicas_on_node(&self, branch: BranchId, n: u32) -> usize {
        let Some(chunks) = self.state.chunks(branch) else { return 0 };
        chunks.iter().filter(|(_, c)| c.member(drive(n)).is_some()).count()
    }
}

/// Returns a user with a fresh login, for [`Fleet::caller`].
pub fn user(role: Role, project: Option<&str>) -> Caller {
    let rights = Rights { role, project: project.map(String::from) };
    let entry = schema::audit::Entry { caller: "user/alice".into(), ..Default::default() };
    let identity = crate::Identity::User("alice".into());
    Caller { identity, principal: Principal::Holder(rights), is_stale: false, entry }
}
