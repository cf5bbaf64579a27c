//! metad without Raft, and three hosts without data.
//!
//! A proposal commits at once. The nodes read their duties from the metadata instead of their watch streams.

use super::truth::Truth;
use crate::cluster::metad::inputs_for;
use cluster::stored::{ClusterInit, NodeAdd, Tick};
use cluster::{
    AdminRefusal, AdminResponse, Inputs, MetaState, Op, Request, Service, ServiceEffect, ServiceEvent, Token,
};
use protection_rules::backups::state::SharedRow;
use proto::compat::{Build, SUPPORTED};
use proto::control::clients::{ClientReport, OpenView};
use proto::control::{DriveStatus, MetaRequest, SessionKind, SessionState, SessionStatus, VolumeRef};
use proto::{
    BranchId, ClusterId, DriveId, Epoch, LogIndex, MountId, NodeId, ProcessNumber, PublicKeyId, RequestId,
    Span, Time,
};
use schema::calls::Method;
use schema::{rpc, v1};
use std::collections::{BTreeMap, VecDeque};

pub const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
pub const MOUNT: MountId = MountId(1);
/// The true date at the start: 2030-01-01 00:30 UTC.
const START_MS: u64 = 1_893_457_800_000;
const CAPACITY: u64 = 1 << 40;
/// The time between heartbeats while anything is in progress.
const ROUND: Span = Span::millis(400);
/// This many rounds outlast every timeout of a request.
const ROUNDS_MAX: usize = 200;

pub type Answer<T> = Result<T, AdminRefusal>;

pub fn drive_of(node: NodeId) -> DriveId {
    DriveId(1000 + u64::from(node.0))
}

pub struct Cluster {
    pub state: MetaState,
    pub service: Service,
    pub truth: Truth,
    /// The host of the leading metad.
    pub leader: NodeId,
    /// By how many milliseconds each host's wall clock is ahead.
    pub clock_errors: BTreeMap<NodeId, i64>,
    pub processes: BTreeMap<NodeId, ProcessNumber>,
    last_id: u64,
    answers: BTreeMap<Token, Answer<AdminResponse>>,
    /// Whether the current round has committed more than a tick.
    has_changed: bool,
}

impl Cluster {
    pub fn new(prints_steps: bool) -> Cluster {
        let mut truth = Truth::default();
        truth.prints_steps = prints_steps;
        Cluster {
            state: MetaState::new(),
            service: Service::new(),
            truth,
            leader: NODES[0],
            clock_errors: NODES.map(|node| (node, 0)).into(),
            processes: NODES.map(|node| (node, ProcessNumber(1))).into(),
            last_id: 0,
            answers: BTreeMap::new(),
            has_changed: false,
        }
    }

    /// Forms a cluster at the newest feature level.
    pub fn start(&mut self) {
        self.handle(ServiceEvent::BecameLeader);
        self.submit(ClusterInit { cluster: ClusterId(7), name: "sim".into() });
        for node in NODES {
            self.submit(NodeAdd {
                name: format!("node-{}", node.0),
                zone: String::new(),
                address: format!("host-{}:1", node.0),
                identity: PublicKeyId(node.0.into()),
            });
            let drive = drive_of(node);
            let request = v1::AddDriveToNodeRequest {
                node: node.0,
                drive: drive.0,
                capacity: CAPACITY,
                path: "p".into(),
            };
            self.must(rpc::AddDrive, request);
            let mounted = MetaRequest::DriveMounted {
                node,
                drive,
                mounts: vec![MOUNT],
                capacity: CAPACITY,
                replicas: vec![],
                path: "p".into(),
            };
            self.send(node, mounted);
            self.open_watch(node);
        }
        self.listen();
        let build = Build { version: "sim".into(), levels: SUPPORTED };
        let token = Token(self.next_id());
        let request = Box::new(Request::new(rpc::ListVersions, v1::ListVersionsRequest {}));
        let inputs = Inputs { metads: [(1, Some(build))].into(), ..inputs_for(token) };
        self.handle(ServiceEvent::Call { token, request, dry_run: None, inputs });
        self.await_answer(token).expect("the leader lists the versions");
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn wall_ms(&self, host: NodeId) -> u64 {
        (START_MS + self.truth.now_ms).saturating_add_signed(self.clock_errors[&host])
    }

    /// Delivers an event, and commits and checks all commands that follow from it.
    pub fn handle(&mut self, event: ServiceEvent) {
        let now = Time(0) + Span::millis(self.truth.now_ms);
        let wall_ms = self.wall_ms(self.leader);
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let before = self.state.applied();
            self.service.handle(now, wall_ms, &self.state, event);
            while let Some(effect) = self.service.poll() {
                match effect {
                    ServiceEffect::Propose { proposal, command } => {
                        let index = LogIndex(self.state.applied().0 + 1);
                        let response = self.state.apply(index, &command).response;
                        if !command.op.is::<Tick>() {
                            self.has_changed = true;
                            self.truth.trace(format_args!("{:?} -> {response:?}", command.op));
                        }
                        self.truth.observe(&command.op, &self.state);
                        events.push_back(ServiceEvent::Applied { proposal, index, response });
                    }
                    ServiceEffect::RespondToAdmin { token, response } => {
                        self.answers.insert(token, response.expect("this metad leads"));
                    }
                    ServiceEffect::RespondToNode { .. } | ServiceEffect::Push { .. } => {}
                }
            }
            if self.state.applied() != before {
                events.push_back(ServiceEvent::StateChanged);
            }
        }
    }

    fn await_answer(&mut self, token: Token) -> Answer<AdminResponse> {
        for _ in 0..ROUNDS_MAX {
            if let Some(answer) = self.answers.remove(&token) {
                return answer;
            }
            self.round();
        }
        panic!("a request got no answer");
    }

    /// Commits a command that metad's I/O layer would build.
    fn submit(&mut self, op: impl Into<Op>) {
        let token = Token(self.next_id());
        self.handle(ServiceEvent::Submit { token, id: None, dry_run: None, op: op.into() });
        self.await_answer(token).expect("nothing stands in the way of this command");
    }

    /// Makes a call, and runs the cluster until it is answered.
    pub fn call<M: Method>(&mut self, method: M, message: M::Request) -> Answer<M::Response> {
        let token = Token(self.next_id());
        let request = Box::new(Request::new(method, message).with_id(Some(RequestId(token.0.into()))));
        self.handle(ServiceEvent::Call { token, request, dry_run: None, inputs: inputs_for(token) });
        Ok(self.await_answer(token)?.message(method).expect("the response belongs to the call"))
    }

    #[track_caller]
    pub fn must<M: Method>(&mut self, method: M, message: M::Request) -> M::Response {
        self.call(method, message).expect("nothing stands in the way of this request")
    }

    /// Sends a commit as a backup daemon would.
    pub fn commit(&mut self, commit: v1::BackupCommit) -> Answer<v1::Committed> {
        let request = v1::CommitBackupRowsRequest { commit: Some(commit), ..Default::default() };
        self.call(rpc::CommitBackupRows, request)
    }

    pub fn put(&mut self, name: &str, value: &impl SharedRow) {
        let commit = v1::BackupCommit { put: vec![value.to_row(name)], ..Default::default() };
        self.commit(commit).expect("the row is valid");
    }

    /// Takes a manual snapshot, or with `marks` that of a backup.
    pub fn snapshot(&mut self, volume: &str, marks: Option<v1::Marks>) -> Answer<v1::Snapshot> {
        let name = v1::SnapshotName { volume: volume.into(), snapshot: format!("s{}", self.next_id()) };
        let purpose = if marks.is_some() { v1::SnapshotPurpose::Backup } else { v1::SnapshotPurpose::Manual };
        let request = v1::CreateSnapshotsRequest {
            names: vec![name],
            purpose: purpose.into(),
            marks,
            ..Default::default()
        };
        Ok(self.call(rpc::CreateSnapshots, request)?.snapshots.remove(0))
    }

    pub fn send(&mut self, from: NodeId, request: MetaRequest) {
        let token = Token(self.next_id());
        self.handle(ServiceEvent::Node { from, token, request });
    }

    pub fn open_watch(&mut self, node: NodeId) {
        self.handle(ServiceEvent::WatchOpened { node, process: self.processes[&node] });
    }

    pub fn attach(&mut self, node: NodeId, branch: BranchId, kind: SessionKind, resume_epoch: Option<Epoch>) {
        let request = MetaRequest::Attach {
            keys: None,
            shard: None,
            request: RequestId(self.next_id().into()),
            volume: VolumeRef::Branch(branch),
            node,
            process: self.processes[&node],
            kind,
            force: false,
            resume_epoch,
        };
        self.send(node, request);
    }

    /// Returns the node and the epoch of the branch's guest session.
    pub fn guest_session(&self, branch: BranchId) -> Option<(NodeId, Epoch)> {
        let row = self.state.branches().get(&branch)?;
        Some((row.guest()?.node, row.epoch))
    }

    pub fn detach_guest(&mut self, branch: BranchId) {
        if let Some((node, epoch)) = self.guest_session(branch) {
            self.send(node, MetaRequest::Detach { branch, epoch, clean: true });
        }
    }

    pub fn report_clients(&mut self, node: NodeId) {
        let sequence = (self.processes[&node], self.next_id());
        let guests = self.truth.guests.iter().filter(|(_, (host, _))| *host == node);
        let reader = self.truth.readers.get(&node).map(|key| OpenView::Snapshot(key.0, key.1));
        let views =
            guests.map(|(branch, (_, epoch))| OpenView::Volume(*branch, *epoch)).chain(reader).collect();
        self.send(node, MetaRequest::Clients { node, report: ClientReport { sequence, views } });
    }

    /// Skips `span`, and runs the cluster until it is idle. The leader takes the gap for a stall of its own process, and
    /// so marks no node down.
    pub fn advance(&mut self, span: Span) {
        self.truth.now_ms += span.as_millis();
        for _ in 0..ROUNDS_MAX {
            self.round();
            if !self.has_changed && self.state.index().sealing.is_empty() {
                break;
            }
        }
    }

    /// Runs without a gap for long enough that a new leader knows which nodes are up.
    pub fn listen(&mut self) {
        (0..15).for_each(|_| self.round());
    }

    fn round(&mut self) {
        self.has_changed = false;
        self.truth.now_ms += ROUND.as_millis();
        for node in NODES {
            self.handle(ServiceEvent::Clock { node, wall_ms: self.wall_ms(node) });
        }
        for node in NODES {
            self.send(node, self.heartbeat(node));
            let drive = drive_of(node);
            let replicas = self.state.garbage(drive, usize::MAX);
            if !replicas.is_empty() {
                self.send(node, MetaRequest::Deleted { drive, replicas });
            }
        }
        for branch in Vec::from_iter(self.state.branches().keys().copied()) {
            self.serve(branch);
        }
        for (drive, branch) in Vec::from_iter(self.state.pending_lists().keys().copied()) {
            if let Some(index) = self.state.retention_list(branch, drive).map(|list| list.index) {
                let node = self.state.drives()[&drive].node;
                self.send(node, MetaRequest::RetentionStored { drive, branch, index });
            }
        }
    }

    /// Takes the next step of the branch's session.
    fn serve(&mut self, branch: BranchId) {
        let Some(row) = self.state.branches().get(&branch) else { return };
        let Some(session) = row.session else {
            if let Some(node) = row.assigned {
                self.attach(node, branch, SessionKind::Maintenance, None);
            }
            return;
        };
        let epoch = row.epoch;
        let request = if let Some(placement) = row.pending_placement() {
            MetaRequest::Created { branch, epoch, placement, chunks: 0..u32::MAX, failed: vec![] }
        } else if let Some(seal) = row.sealing {
            MetaRequest::Sealed { branch, epoch, generation: seal.generation }
        } else if session.kind == SessionKind::Maintenance && row.assigned != Some(session.node) {
            MetaRequest::Detach { branch, epoch, clean: true }
        } else {
            return;
        };
        self.send(session.node, request);
    }

    fn heartbeat(&self, node: NodeId) -> MetaRequest {
        let sessions = self.state.branches().iter().filter_map(|(branch, row)| {
            Some(SessionStatus {
                kind: row.session.filter(|session| session.node == node)?.kind,
                job: None,
                size: row.geometry.size,
                settings_revision: row.settings_revision,
                branch: *branch,
                epoch: row.epoch,
                state: SessionState::Serving,
                generation: row.generation,
                resync_left: 0,
                resync_moved: 0,
                resync_rate: 0,
                degraded_chunks: 0,
                waiting: None,
            })
        });
        let drive = DriveStatus {
            drive: drive_of(node),
            failed: false,
            serving: true,
            capacity: CAPACITY,
            used: 1 << 30,
            saved: 0,
            expanding: 0,
            grown_by: 0,
            history: Default::default(),
            free_replica_slots: u32::MAX,
            path: "p".into(),
            in_doubt: vec![],
            uncompared: vec![],
            bad_blocks: vec![],
            damage: Default::default(),
            scrub_percent: 0,
            health: Default::default(),
            largest: vec![],
        };
        MetaRequest::Heartbeat {
            node,
            process: self.processes[&node],
            drives: vec![drive],
            reachable: NODES.into_iter().filter(|peer| *peer != node).collect(),
            sessions: sessions.collect(),
            stalls: vec![],
            state_dir: None,
            rebuild_cost: None,
            flush_latencies: Vec::new(),
        }
    }
}
