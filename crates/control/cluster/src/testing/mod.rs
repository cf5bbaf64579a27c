//! Shared fixtures.
//!
//! [`World`] applies commands directly to the replicated state, so a test plays the leader and the nodes
//! itself. [`fleet::Fleet`] runs the real leader service against fake nodes. In both, node `n` is named
//! `node-n` and has one drive.

pub(crate) mod fleet;
pub(crate) mod plans;
pub(crate) mod requests;

use crate::core::placement::new_chunks::Plan;
use crate::stored::{
    AckedList, Assign, Attach, BackupChange, Class, ClassChange, ClusterInit, Created, Detach, DriveAdd,
    DriveMounted, DriveMove, JobStarted, NodeAdd, NodeAdded, NodeDown, NodeUp, Place, PlaceItem, Propose,
    Prune, PruneItem, RetentionListsAcked, Rollback, SliceMounts, SnapshotCreate, SnapshotItem, ViewId,
    VolumeCreate, VolumeDelete, VolumeSet, VolumeTrash,
};
use crate::{AdminRefusal, AdminResponse, Command, KeyChange, MetaState, Op, Response, Row};
use errors::ErrorCode;
use protection_rules::backups::state::Task;
use proto::control::{
    Attached, ChangeCause, ChunkChange, MetaRefusal, MetaResponse, SessionKind, StoredReplica, VolumeRef,
};
use proto::{
    BranchId, ChunkIndex, ClusterId, Configuration, DriveId, Epoch, Generation, Geometry, Incarnation, JobId,
    LogIndex, MemberState, MountId, NodeId, ProcessNumber, PublicKeyId, RequestId, SnapshotId, VolumeId,
};
use schema::calls::Method;
use schema::event::EventKind;
use schema::refusal::ObjectKind;
use schema::rows::task_work::Work;
use schema::rows::{DownCause, NewEvent};
use schema::v1;
use std::collections::BTreeMap;
use std::sync::Arc;

pub const MIB: u64 = 1 << 20;

pub type AdminResult = Result<AdminResponse, AdminRefusal>;

/// Returns the response to a call that has no result.
pub fn done() -> AdminResult {
    Ok(AdminResponse::of(&v1::Done {}))
}

/// Returns the result of a command that has created or restored the volume.
pub fn volume_created(volume: VolumeId) -> AdminResponse {
    AdminResponse::of(&v1::VolumeCreated { id: volume.0 })
}

/// Returns the message in the result of the call `M`, which must have succeeded.
#[track_caller]
pub fn message_of<M: Method>(method: M, result: AdminResult) -> M::Response {
    result.expect("the call succeeds").message(method).expect("the response has the call's message")
}

/// The stored values by table and key.
type Database = BTreeMap<(&'static str, Vec<u8>), Arc<[u8]>>;

fn dump(state: &MetaState) -> Database {
    state.rows().map(|row| ((row.table, row.key), row.value)).collect()
}

/// A [`MetaState`] together with the rows that a database would hold for it.
///
/// After each command, the state must satisfy its invariants and equal the state loaded from the rows.
#[derive(Default)]
pub struct World {
    pub state: MetaState,
    rows: Database,
    /// The log index of the last command.
    pub index: u64,
    /// The timestamp of the last command. Each command advances it by 10 ms.
    pub at_ms: u64,
    /// The part of `at_ms` that does not count as uptime.
    pub stopped_ms: u64,
    /// Skips [`World::compare`] after each command, which is slow with a large volume.
    pub is_unchecked: bool,
    /// The most units of work in one command.
    pub longest_step: u64,
}

/// Returns the id of a node's drive in a [`World`].
pub fn drive_of(node: u32) -> DriveId {
    DriveId(0xd000_0000_0000_0000 + u64::from(node))
}

impl World {
    /// Creates a cluster with nodes 1 to `nodes`, all up and each with a confirmed drive.
    pub fn with_nodes(nodes: u32) -> World {
        let mut world = World { at_ms: 1_000_000, ..World::default() };
        let init = ClusterInit { cluster: ClusterId(77), name: "test".into() };
        world.admin(init).expect("the cluster is initialized");
        for n in 1..=nodes {
            world.add_node(n);
        }
        world
    }

    /// Creates a cluster with a ready volume `v` of `size` bytes on nodes 1 to 3.
    pub fn with_volume(nodes: u32, size: u64) -> (World, VolumeId, BranchId) {
        let mut world = World::with_nodes(nodes);
        let (volume, branch) = world.volume("v", size, &[1, 2, 3]);
        (world, volume, branch)
    }

    /// Adds node `n` with a confirmed drive, and marks it up.
    pub fn add_node(&mut self, n: u32) {
        let added = self.admin(node_add_op(&format!("node-{n}"), &format!("10.0.0.{n}:1"), n.into()));
        assert_eq!(added, Ok(AdminResponse::of(&NodeAdded { node: NodeId(n), cluster: ClusterId(77) })));
        let drive = drive_of(n);
        self.admin(DriveAdd {
            node: NodeId(n),
            drive,
            capacity: 100 << 30,
            path: "/dev/x".into(),
            ..Default::default()
        })
        .expect("a drive is added");
        assert_eq!(self.mount(n, &[u64::from(n)]), MetaResponse::DriveConfirmed { drive });
        let expected_changes = self.state.nodes()[&NodeId(n)].changes;
        assert!(self.internal(NodeUp { node: NodeId(n), expected_changes, process: ProcessNumber(1) }));
    }

    /// Reports a mount of node `n`'s drive with the given mount history.
    pub fn mount(&mut self, n: u32, mounts: &[u64]) -> MetaResponse {
        self.node(mount_op(n, mounts, 100 << 30, vec![], 0))
    }

    /// Encodes, decodes and applies a command with an optional request id, stores the changed rows, and
    /// checks consistency.
    pub fn apply(&mut self, request: Option<u128>, op: impl Into<Op>) -> Response {
        self.index += 1;
        self.at_ms += 10;
        let command = Command {
            at_ms: self.at_ms,
            uptime_ms: self.at_ms - self.stopped_ms,
            request: request.map(RequestId),
            caller: None,
            op: op.into(),
        };
        let command = Command::decode(&command.encode()).expect("an encoded command decodes");
        let index = LogIndex(self.index);
        let (outcome, work) = proto::work::Work::measure(|| self.state.apply(index, &command));
        self.longest_step = self.longest_step.max(work.total());
        for KeyChange { table, key, value } in outcome.changes {
            match value {
                Some(v) => drop(self.rows.insert((table, key), v)),
                None => drop(self.rows.remove(&(table, key))),
            }
        }
        if !self.is_unchecked {
            self.compare();
        }
        outcome.response
    }

    /// Checks the state's invariants, and that both the stored rows and a full dump load to the same state.
    pub fn compare(&self) {
        self.state.check();
        let kept = self.rows.iter().map(|((table, key), value)| Row {
            table,
            key: key.clone(),
            value: value.clone(),
        });
        let loaded = MetaState::load(kept).expect("rows are readable");
        assert!(loaded == self.state, "the changes rebuild the state");

        // Loading takes most of a test's time, so it is not repeated for the same rows. Unlike the database, a dump
        // also has the single rows that were never changed.
        let mut with_defaults = dump(&MetaState::new());
        with_defaults.extend(self.rows.clone());
        if dump(&self.state) != with_defaults {
            let snapshot = MetaState::load(self.state.rows()).expect("rows are readable");
            assert!(snapshot == self.state, "the snapshot rebuilds the state");
        }
    }

    /// Replaces the state and all stored rows, as the founding of a cluster or a restore does.
    pub fn install(&mut self, state: MetaState) {
        self.rows = dump(&state);
        self.index = state.header().applied.0;
        self.state = state;
        self.compare();
    }

    /// Applies an operator's command.
    pub fn admin(&mut self, op: impl Into<Op>) -> Result<AdminResponse, AdminRefusal> {
        match self.apply(None, op) {
            Response::Admin(a) => a,
            other => panic!("expected an admin response: {other:?}"),
        }
    }
    /// Applies an operator's command that must be refused, and returns the error code.
    #[track_caller]
    pub fn refusal_code(&mut self, op: impl Into<Op>) -> ErrorCode {
        self.admin(op).expect_err("the command is refused").code()
    }
    /// Applies a node's command.
    pub fn node(&mut self, op: impl Into<Op>) -> MetaResponse {
        match self.apply(None, op) {
            Response::Node(a) => a,
            other => panic!("expected a host response: {other:?}"),
        }
    }
    /// Applies one of the leader's own commands, and returns whether it took effect.
    pub fn internal(&mut self, op: impl Into<Op>) -> bool {
        match self.apply(None, op) {
            Response::Internal(changed) => changed,
            other => panic!("expected an internal response: {other:?}"),
        }
    }

    /// Builds a command that creates a volume of 16 MiB chunks, with one replica on each of `nodes`.
    pub fn create_op(&self, name: &str, size: u64, nodes: &[u32]) -> VolumeCreate {
        let geometry = Geometry { size, chunk_shift: 24 };
        let plan = Plan {
            groups: vec![nodes.iter().map(|n| drive_of(*n)).collect()],
            chunks: vec![0; geometry.chunks() as usize],
        };
        let class = Class::of_copies(u8::try_from(nodes.len()).expect("the count fits"));
        VolumeCreate { name: name.into(), geometry, class, plan, ..Default::default() }
    }

    /// Creates a volume, but not its replicas.
    pub fn create(&mut self, op: VolumeCreate) -> VolumeId {
        let created = self.admin(op).and_then(|result| result.get::<v1::VolumeCreated>());
        VolumeId(created.expect("the volume is created").id)
    }

    /// Applies a command that must start a job.
    #[track_caller]
    pub fn start_job(&mut self, op: impl Into<Op>) -> JobId {
        self.admin(op).and_then(|result| result.get::<JobStarted>()).expect("a job starts").job
    }

    #[track_caller]
    pub fn assert_last_event(&self, expected: EventKind) {
        let v1::Event { kind, severity, text, .. } =
            self.state.events().values().next_back().expect("there are events").clone();
        let expected = NewEvent::from(expected);
        assert_eq!((kind, severity, text), (expected.kind, expected.severity, expected.text));
    }

    /// Creates a ready, cleanly detached volume of 16 MiB chunks on `nodes`.
    pub fn volume(&mut self, name: &str, size: u64, nodes: &[u32]) -> (VolumeId, BranchId) {
        let op = self.create_op(name, size, nodes);
        let volume = self.create(op);
        let branch = self.state.volumes()[&volume].branch;
        if self.state.branches()[&branch].session.is_none() {
            // No session was opened with the volume, because the creating node's process is not known yet.
            self.maintenance(branch, nodes[0]);
        }
        let placement = self.state.branches()[&branch].placement;
        let epoch = self.epoch(branch);
        self.node(created_op(branch, epoch, placement));
        self.internal(Assign { branch, epoch, node: None });
        assert_eq!(self.node(Detach { branch, epoch, clean: true }), MetaResponse::Ok);
        assert!(self.state.is_healthy(branch));
        (volume, branch)
    }

    /// Creates a cluster of five nodes with a ready volume `v` that has a session. As after a rebuild, each chunk is a
    /// run of its own: even chunks are on nodes 1, 2 and 3, and odd ones on nodes 1, 4 and 3.
    pub fn with_fragmented_volume(chunks: u16) -> (World, VolumeId, BranchId) {
        let mut world = World::with_nodes(5);
        world.is_unchecked = true;
        let mut create = world.create_op("v", u64::from(chunks) * 16 * MIB, &[1, 2, 3]);
        create.plan.groups.push([1, 4, 3].map(drive_of).to_vec());
        create.plan.chunks = (0..chunks).map(|chunk| chunk % 2).collect();
        let volume = world.create(create);
        let branch = world.lookup("v").1;
        let placement = world.state.branches()[&branch].placement;
        world.node(created_op(branch, world.epoch(branch), placement));
        assert!(world.state.is_healthy(branch));
        (world, volume, branch)
    }

    /// Makes all replicas of the branch on node `n` stale. Each chunk must have one there.
    pub fn drop_all_members(&mut self, branch: BranchId, n: u32) {
        let chunks = self.state.chunks(branch).expect("the branch exists").iter();
        let cause = ChangeCause::Disconnected;
        let changes =
            chunks.map(|(chunk, old)| to(&old, chunk.0, cause, drive_of(n), MemberState::Stale)).collect();
        self.propose(branch, self.epoch(branch), changes);
    }

    /// Replaces the state with the one that its rows give, as the start of a metad does.
    pub fn restart(&mut self) {
        self.compare();
        self.state = MetaState::load(self.state.rows()).expect("rows are readable");
    }

    /// Takes a step of the backlog, and checks that its duplicate is ignored. Returns false if the backlog is empty.
    pub fn step_backlog(&mut self) -> bool {
        let Some(step) = self.state.next_backlog_step() else { return false };
        assert!(self.internal(step));
        assert!(!self.internal(step));
        true
    }

    pub fn epoch(&self, branch: BranchId) -> Epoch {
        self.state.branches()[&branch].epoch
    }

    pub fn attach(&mut self, branch: BranchId, node: u32, kind: SessionKind) -> MetaResponse {
        self.node(attach_op(branch, node, kind))
    }
    /// Attaches and returns the new session. Panics if the attach is refused.
    pub fn attached(&mut self, branch: BranchId, node: u32, kind: SessionKind) -> Attached {
        match self.attach(branch, node, kind) {
            MetaResponse::Attached(a) => *a,
            other => panic!("not attached: {other:?}"),
        }
    }

    /// Attaches a guest on `node`. Panics if the attach is refused.
    pub fn guest(&mut self, branch: BranchId, node: u32) -> Attached {
        self.attached(branch, node, SessionKind::Guest)
    }

    /// Tries to reattach a guest on `node` that last held the volume at epoch `held`.
    pub fn resume(&mut self, branch: BranchId, node: u32, held: u32) -> MetaResponse {
        self.node(attach_with(branch, node, SessionKind::Guest, Takeover::Never, Some(Epoch(held))))
    }

    /// Ends the session at `epoch` with a clean detach.
    pub fn detach(&mut self, branch: BranchId, epoch: Epoch) -> MetaResponse {
        self.node(Detach { branch, epoch, clean: true })
    }

    /// Assigns `node` to run a maintenance session for `branch`.
    pub fn assign(&mut self, branch: BranchId, node: u32) {
        self.internal(Assign { branch, epoch: self.epoch(branch), node: Some(NodeId(node)) });
    }

    /// Assigns `node` to `branch` and opens its maintenance session.
    pub fn maintenance(&mut self, branch: BranchId, node: u32) -> Attached {
        self.assign(branch, node);
        self.attached(branch, node, SessionKind::Maintenance)
    }

    /// Starts a snapshot. It is sealed at once if the volume is cleanly detached.
    pub fn snapshot(&mut self, volume: VolumeId, name: &str) -> AdminResult {
        self.protected_snapshot(volume, name, 0)
    }

    /// Starts a snapshot that cannot be deleted before `protect_until_ms`.
    pub fn protected_snapshot(&mut self, volume: VolumeId, name: &str, protect_until_ms: u64) -> AdminResult {
        let branch = self.state.volumes()[&volume].branch;
        let items = vec![SnapshotItem { volume, branch, name: name.into(), id: SnapshotId(7) }];
        self.admin(SnapshotCreate { items, protect_until_ms, ..Default::default() })
    }

    pub fn snapshot_names(&self, volume: VolumeId) -> Vec<String> {
        self.state.snapshots_of(volume).map(|(_, s)| s.name.clone()).collect()
    }

    /// Returns the retained generations of `branch`.
    pub fn retained(&self, branch: BranchId) -> Vec<u32> {
        self.state.retained(branch).iter().map(|g| g.0).collect()
    }

    /// Returns the drive and branch of each retention list that is not acknowledged yet.
    pub fn pending_lists(&self) -> Vec<(DriveId, BranchId)> {
        self.state.pending_retention_lists().map(|(drive, branch, _)| (drive, branch)).collect()
    }

    /// Acknowledges all pending retention lists, and checks that duplicate acknowledgements are ignored.
    pub fn ack_lists(&mut self) {
        for (drive, branch) in self.pending_lists() {
            let index = self.state.retention_list(branch, drive).expect("the branch exists").index;
            let ack = RetentionListsAcked { lists: vec![AckedList { drive, branch, index }] };
            assert!(self.internal(ack.clone()));
            assert!(!self.internal(ack), "a duplicate changes nothing");
        }
        assert_eq!(self.pending_lists(), []);
    }

    /// Returns the id and current branch of the named volume.
    pub fn lookup(&self, name: &str) -> (VolumeId, BranchId) {
        let (volume, row) = self.state.volume_named(name).expect("the volume exists");
        (volume, row.branch)
    }

    pub fn config(&self, branch: BranchId, chunk: u32) -> Configuration {
        self.state.configuration(branch, ChunkIndex(chunk)).expect("the chunk exists")
    }

    /// Returns the state of each member of a chunk.
    pub fn states(&self, branch: BranchId, chunk: u32) -> Vec<MemberState> {
        states(&self.config(branch, chunk))
    }

    /// Proposes `changes` and returns the resulting configuration of the first chunk.
    pub fn propose(&mut self, branch: BranchId, epoch: Epoch, changes: Vec<ChunkChange>) -> Configuration {
        match self.node(Propose { branch, epoch, changes, baselines: vec![] }) {
            MetaResponse::Configurations { chunks, .. } => chunks[0].1.clone(),
            other => panic!("expected configurations: {other:?}"),
        }
    }

    /// Proposes a new state for the member of `chunk` on node `n`, and returns the resulting configuration.
    pub fn set_member(&mut self, branch: BranchId, chunk: u32, n: u32, state: MemberState) -> Configuration {
        let cause =
            if state == MemberState::Stale { ChangeCause::Disconnected } else { ChangeCause::Promoted(1) };
        let change = to(&self.config(branch, chunk), chunk, cause, drive_of(n), state);
        self.propose(branch, self.epoch(branch), vec![change])
    }

    /// Places a new replica of `chunk` on node `n`, and returns whether the command took effect.
    pub fn place(&mut self, branch: BranchId, chunk: u32, n: u32, replaces: Option<DriveId>) -> bool {
        let from = self.config(branch, chunk).number;
        let items = vec![PlaceItem { chunk: ChunkIndex(chunk), from, drive: drive_of(n), replaces }];
        self.internal(Place { branch, epoch: self.epoch(branch), items })
    }

    /// Prunes the replica of `chunk` on node `n`, and returns whether the command took effect.
    pub fn prune(&mut self, branch: BranchId, chunk: u32, n: u32) -> bool {
        let from = self.config(branch, chunk).number;
        let items = vec![PruneItem { chunk: ChunkIndex(chunk), from, drive: drive_of(n) }];
        self.internal(Prune { branch, epoch: self.epoch(branch), items })
    }

    pub fn down(&mut self, n: u32) {
        let node = NodeId(n);
        let expected_changes = self.state.nodes()[&NodeId(n)].changes;
        assert!(self.internal(NodeDown { node, expected_changes, cause: DownCause::NoHeartbeat.into() }));
    }
    pub fn up(&mut self, n: u32, process: u64) {
        let node = NodeId(n);
        let expected_changes = self.state.nodes()[&NodeId(n)].changes;
        assert!(self.internal(NodeUp { node, expected_changes, process: ProcessNumber(process) }));
    }
}

/// Builds an unforced attach from process 1 of `node`.
pub fn attach_op(branch: BranchId, node: u32, kind: SessionKind) -> Attach {
    attach_with(branch, node, kind, Takeover::Never, None)
}

/// The grounds on which an attach asks to displace the volume's holder.
#[derive(Clone, Copy)]
pub enum Takeover {
    Never,
    Unreachable,
    Forced,
    ForcedAndUnreachable,
}

/// Builds an attach from process 1 of `node`. With `after`, a guest tries to resume from that epoch.
pub fn attach_with(
    branch: BranchId,
    node: u32,
    kind: SessionKind,
    how: Takeover,
    after: Option<Epoch>,
) -> Attach {
    let force = matches!(how, Takeover::Forced | Takeover::ForcedAndUnreachable);
    let holder_unreachable = matches!(how, Takeover::Unreachable | Takeover::ForcedAndUnreachable);
    let volume = VolumeRef::Branch(branch);
    let node = NodeId(node);
    let process = ProcessNumber(1);
    Attach { volume, node, process, kind, force, holder_unreachable, after }
}

/// Builds a command that adds a node without a zone.
pub fn node_add_op(name: &str, address: &str, identity: u128) -> Op {
    let name = name.into();
    let address = address.into();
    NodeAdd { name, zone: String::new(), address, identity: PublicKeyId(identity) }.into()
}

/// Builds the report of a mount of node `n`'s drive, with the given mount history.
pub fn mount_op(n: u32, mounts: &[u64], capacity: u64, orphans: Vec<StoredReplica>, unknown: u32) -> Op {
    let node = NodeId(n);
    let drive = drive_of(n);
    let mounts = mounts.iter().copied().map(MountId).collect();
    DriveMounted { node, drive, mounts, capacity, path: "/dev/x".into(), orphans, unknown }.into()
}

/// Builds a command that gives the drive of node `n`, on which node `to` has found this mount, to node `to`.
pub fn drive_move_op(n: u32, to: u32, mount: u64) -> Op {
    let mounts = vec![SliceMounts { slice: drive_of(n), mounts: vec![MountId(mount)] }];
    DriveMove { drive: drive_of(n), to: NodeId(to), mounts }.into()
}

/// Builds a command that rolls a volume of three chunks back to generation `n` of `branch`.
pub fn rollback_op(volume: VolumeId, current_branch: BranchId, branch: BranchId, n: u32) -> Rollback {
    let plan = plan_on([1, 2, 3], 3);
    Rollback { volume, current_branch, branch, generation: g(n), plan, safety: None }
}

/// Builds a change that maps each member of `c` to a new state. Returning `None` removes the member.
pub fn change(
    c: &Configuration,
    chunk: u32,
    cause: ChangeCause,
    new: impl Fn(DriveId, MemberState) -> Option<MemberState>,
) -> ChunkChange {
    let members = c
        .members
        .iter()
        .filter_map(|m| Some(proto::Member { location: m.location, state: new(m.location.drive, m.state)? }))
        .collect();
    ChunkChange { chunk: ChunkIndex(chunk), from: c.number, members, cause, only_if_down: vec![] }
}

/// Builds a change that sets the state of the member on `drive`.
pub fn to(
    c: &Configuration,
    chunk: u32,
    cause: ChangeCause,
    drive: DriveId,
    state: MemberState,
) -> ChunkChange {
    change(c, chunk, cause, |d, s| Some(if d == drive { state } else { s }))
}

pub fn states(c: &Configuration) -> Vec<MemberState> {
    c.members.iter().map(|m| m.state).collect()
}

/// Builds the report that a placement was created without any failed drive.
pub fn created_op(branch: BranchId, epoch: Epoch, placement: u32) -> Created {
    Created { branch, epoch, placement, first_chunk: 0, end_chunk: u32::MAX, ..Default::default() }
}

/// Shorthand for generation `n`, written as in messages (`g1`).
pub fn g(n: u32) -> Generation {
    Generation(n)
}

pub fn replica(branch: BranchId, chunk: u32, incarnation: u64) -> StoredReplica {
    StoredReplica { branch, chunk: ChunkIndex(chunk), incarnation: Incarnation(incarnation) }
}

/// Builds a plan that puts `chunks` chunks on the drives of `nodes`.
pub fn plan_on(nodes: [u32; 3], chunks: usize) -> Plan {
    Plan { groups: vec![nodes.map(drive_of).to_vec()], chunks: vec![0; chunks] }
}

/// Builds a command that clones generation `n` of `branch` onto nodes 1 to 3.
pub fn clone_op(branch: BranchId, n: u32, name: &str, size: u64) -> VolumeCreate {
    let plan = plan_on([1, 2, 3], usize::try_from(size.div_ceil(16 * MIB)).expect("the count fits"));
    let geometry = Geometry { size, chunk_shift: 24 };
    let parent = Some(ViewId { branch, generation: g(n) });
    VolumeCreate { name: name.into(), geometry, plan, parent, ..Default::default() }
}

/// Builds a command that erases a volume and its snapshots at once.
pub fn delete_op(volume: VolumeId) -> Op {
    VolumeDelete { volume, force: None, with_snapshots: true }.into()
}

/// Builds a command that moves a volume and its snapshots to the trash.
pub fn trash_op(volume: VolumeId) -> Op {
    VolumeTrash { volume, force: None, with_snapshots: true, allow_clones: false }.into()
}

/// Builds a command that changes the number of copies, and optionally their minimum.
pub fn copies_op(volume: VolumeId, copies: u32, min_in_sync: Option<u32>) -> Op {
    let change = ClassChange { copies: Some(copies), min_in_sync };
    VolumeSet { volume, change, ..Default::default() }.into()
}

/// Builds a command that queues a task for the backup daemons, as the next job of `state`.
pub fn task_op(state: &MetaState, work: Work) -> Op {
    let start = vec![Task::new(JobId(0), work, 0).row];
    BackupChange { start, last_job: state.header().last_job, ..Default::default() }.into()
}

pub fn is_attached(response: &MetaResponse) -> bool {
    matches!(response, MetaResponse::Attached(_))
}

// Frequently expected refusals.

pub fn old_epoch(current: Epoch) -> MetaResponse {
    MetaResponse::Refused(MetaRefusal::OldEpoch { epoch: current })
}

/// Asserts that `result` is a refusal with this code, and that its message, cause or remedy contains `text`.
#[track_caller]
pub fn assert_refusal<T: std::fmt::Debug>(result: Result<T, AdminRefusal>, code: ErrorCode, text: &str) {
    let failure = result.expect_err("the request is refused").failure();
    assert_eq!(failure.code, code, "{failure}");
    assert!(failure.to_string().contains(text), "{failure}");
}

pub fn err_changed(name: &str) -> AdminResult {
    Err(AdminRefusal::Changed { name: name.into() })
}

pub fn err_not_ready(name: &str) -> AdminResult {
    Err(AdminRefusal::NotReady { name: name.into() })
}

pub fn err_seal_busy(name: &str) -> AdminResult {
    Err(AdminRefusal::SealBusy { name: name.into() })
}

pub fn err_exists(noun: ObjectKind, name: &str) -> AdminResult {
    Err(AdminRefusal::Exists { noun, name: name.into() })
}

pub fn err_not_found(noun: ObjectKind, name: &str) -> AdminResult {
    Err(AdminRefusal::NotFound { noun, name: name.into() })
}
