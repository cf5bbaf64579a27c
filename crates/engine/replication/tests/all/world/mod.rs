//! A deterministic model cluster in which the tests run real sessions.
//!
//! Only `Session` is production code. The world provides everything around it: in-memory drives (`replica`),
//! metad (`metad`), the parents of a clone (`ancestors`), and a record of the guest's requests (`history`).
//! Links deliver frames in order, and lose them when they break. Leases do not expire on their own.
//!
//! Nothing happens until a test causes it. Frames and metad requests stay queued and the clock stands still,
//! so a test can produce any interleaving. `World::run_rounds` lets the whole cluster make progress without
//! faults; `guest::run` does so for selected nodes.
//!
//! Node `node_id` has one drive with id `10 * node_id`. Chunks are 16 MiB, extents 16 blocks and blocks 4 KiB. The
//! *value* of a block is its first eight bytes. A session is identified by its index in `World::hosts`.
//!
//! The `check_*` methods verify the invariants in `docs/internals/consistency.md`. The world calls some of
//! them itself, whenever metad commits a seal, a flatten or a shrink.
#![allow(dead_code, reason = "each test uses only a part of the world")]

pub mod ancestors;
pub mod guest;
pub mod history;
pub mod metad;
pub mod newest;
pub mod replica;

use ::replication::*;
use history::{History, Kind};
use metad::Metad;
use proto::control::SessionKind;
use proto::message::{DriveHello, Reply, ReplyFrame, RequestFrame, View};
use proto::*;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};
use replica::Drive;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub const CLUSTER: proto::ClusterId = proto::ClusterId(1);

/// The branch that the sessions serve.
pub const BRANCH: BranchId = BranchId(7);
/// The chunk size of the test volumes, in bytes.
pub const CHUNK: u64 = 16 << 20;

/// The seeded generator from which the tests draw all random choices.
#[derive(Clone)]
pub struct Rng(SplitMix64);
impl Rng {
    pub fn seeded(seed: u64) -> Rng {
        Rng(SplitMix64::seed_from_u64(seed))
    }
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }
    /// Returns a number in `0..bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound as u64).unwrap()
    }
    /// Returns true with a probability of `percent` in 100.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.next() % 100 < percent
    }

    /// Returns a random node in `1..=nodes`.
    pub fn node(&mut self, nodes: usize) -> NodeId {
        NodeId(1 + u32::try_from(self.below(nodes)).unwrap())
    }
}

/// The nodes from which a session holds a lease. A lease is valid until it is removed from this set.
#[derive(Clone, Debug)]
pub struct HeldLeases(pub BTreeSet<NodeId>);
impl Leases for HeldLeases {
    fn until(&self, node: NodeId, _: DriveId, _: BranchId) -> Time {
        if self.0.contains(&node) { Time::NEVER } else { Time::ZERO }
    }
}

/// A session, with the links and leases that its node provides.
#[derive(Clone)]
pub struct Host {
    pub session: Session,
    pub node: NodeId,
    pub epoch: Epoch,
    pub leases: HeldLeases,
    pub links: BTreeMap<NodeId, Link>,
    /// Why the session closed, or `None` while it is open.
    pub closed: Option<CloseReason>,
    pub notices: Vec<::replication::Notice>,
}

/// The connection between a session and a node, with the frames in transit, oldest first.
#[derive(Clone, Default, Debug)]
pub struct Link {
    pub connection: u64,
    pub up: bool,
    pub to_replica: VecDeque<RequestFrame>,
    pub to_session: VecDeque<ReplyFrame>,
}

/// A storage node.
#[derive(Clone)]
pub struct Node {
    pub up: bool,
    /// The process number, which increases with each restart.
    pub process: u64,
    pub drives: Vec<Drive>,
}

/// The model cluster. Its fields are public so that tests can inject faults and inspect any state.
#[derive(Clone)]
pub struct World {
    pub now: Time,
    pub rng: Rng,
    pub nodes: BTreeMap<NodeId, Node>,
    /// Every session that was ever attached, oldest first.
    pub hosts: Vec<Host>,
    pub metad: Metad,
    pub history: History,
    /// The number of connections made so far.
    pub connections: u64,
    /// Selects the metad requests that stay queued until the test handles them.
    pub withhold: fn(&control::MetaRequest) -> bool,
    /// Requests in transit to metad, as (host index, token, request).
    pub meta_requests: VecDeque<(usize, u64, control::MetaRequest)>,
    /// Whether the next attachment follows a clean close.
    pub clean: bool,
    /// The parents, if the branch is a clone.
    pub ancestors: Option<ancestors::Ancestors>,
    /// A node that is partitioned from all others.
    pub partitioned: Option<NodeId>,
    /// The contents of each sealed generation at the time of its seal, by (chunk, block).
    pub images: BTreeMap<Generation, BTreeMap<(u32, u32), u64>>,
    /// The logical time at which the current snapshot was requested.
    pub snapshot_requested_at: u64,
    /// The most work that a session has done for its start or for one event.
    pub longest_step: u64,
}

impl World {
    /// Creates nodes `1..=nodes`. Their drives hold the replicas that `metad` lists, except for chunks with
    /// configuration number 0, which a session has yet to create.
    pub fn new(seed: u64, nodes: u32, metad: Metad) -> World {
        let mut world = World {
            now: Time(1_000_000_000),
            rng: Rng::seeded(seed),
            nodes: BTreeMap::new(),
            hosts: vec![],
            metad,
            history: History::default(),
            connections: 0,
            withhold: |_| false,
            meta_requests: VecDeque::new(),
            clean: false,
            ancestors: None,
            partitioned: None,
            images: BTreeMap::new(),
            snapshot_requested_at: 0,
            longest_step: 0,
        };
        for node_id in 1..=nodes {
            let mut disk = Drive::new(DriveId(u64::from(node_id) * 10));
            for (chunk, c) in world.metad.chunks.iter().enumerate() {
                if let Some(m) = c.member(disk.id).filter(|_| c.number.0 > 0) {
                    disk.records.insert((u32::try_from(chunk).unwrap(), m.location.incarnation));
                }
            }
            world.nodes.insert(NodeId(node_id), Node { up: true, process: 1, drives: vec![disk] });
        }
        world
    }

    /// Turns the branch into a clone with these ancestors. Call this before attaching a session.
    pub fn set_ancestors(&mut self, ancestors: ancestors::Ancestors) {
        self.metad.attached.views.parents = ancestors.levels.clone();
        self.metad.attached.origin = ancestors.levels.first().map(|l| (l.branch, l.generation));

        self.history.inherited = ancestors.values();
        self.ancestors = Some(ancestors);
    }

    /// Starts a session on `node` under the next epoch and returns its index. Older sessions are not
    /// notified.
    pub fn attach(&mut self, node: NodeId, kind: SessionKind) -> usize {
        let mut attached = self.metad.attach(kind);
        attached.clean = std::mem::take(&mut self.clean);
        let epoch = attached.epoch;
        let (session, work) = proto::work::Work::measure(|| Session::new(attached, CLUSTER, node, self.now));
        self.longest_step = self.longest_step.max(work.total());
        let links = self.nodes.keys().map(|&node_id| (node_id, Link::default())).collect();
        let host = Host {
            session,
            node,
            epoch,
            leases: HeldLeases(BTreeSet::new()),
            links,
            closed: None,
            notices: vec![],
        };
        self.hosts.push(host);
        self.hosts.len() - 1
    }

    pub fn drive(&mut self, id: DriveId) -> &mut Drive {
        self.nodes.values_mut().flat_map(|node| &mut node.drives).find(|disk| disk.id == id).unwrap()
    }

    /// Returns the first drive of a node.
    pub fn drive_of(&mut self, node: u32) -> &mut Drive {
        &mut self.nodes.get_mut(&NodeId(node)).unwrap().drives[0]
    }

    /// Returns the newest session.
    pub fn session(&self) -> &Session {
        &self.hosts.last().unwrap().session
    }

    /// Returns the indexes of the hosts whose sessions have not closed.
    pub fn open_hosts(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|&host| self.hosts[host].closed.is_none()).collect()
    }

    /// Attaches a guest session on `node` and runs until it serves.
    pub fn start_guest(&mut self, node: u32) {
        self.attach(NodeId(node), SessionKind::Guest);
        self.run_rounds(20);
        assert!(self.session().is_serving());
    }

    /// Submits a guest request and records it in the history as an access to `count` blocks from `first`.
    pub fn submit(&mut self, host_id: usize, kind: Kind, first: u64, count: u64, op: GuestOp) -> Ticket {
        let ticket = self.history.begin(kind, first, count, self.hosts[host_id].epoch);
        self.event(host_id, Event::Guest(GuestRequest { ticket, op }));
        ticket
    }

    /// Makes the drives of `nodes` refuse writes, or accept them again if `refusal` is `None`.
    pub fn refuse_writes(&mut self, nodes: &[u32], refusal: Option<Refusal>) {
        nodes.iter().for_each(|&node| self.drive_of(node).refuse_writes = refusal);
    }

    /// Sets whether the drives of `nodes` are out of space.
    pub fn set_full(&mut self, nodes: &[u32], full: bool) {
        nodes.iter().for_each(|&node| self.drive_of(node).full = full);
    }

    /// Crashes `nodes` with a power loss.
    pub fn power_off(&mut self, nodes: &[u32]) {
        nodes.iter().for_each(|&node| self.crash(NodeId(node), true));
    }

    /// Starts a crashed node again.
    pub fn start_node(&mut self, node: u32) {
        self.nodes.get_mut(&NodeId(node)).unwrap().up = true;
    }

    /// Delivers the first session's requests to each of `nodes`, and the replies. No time passes.
    pub fn exchange(&mut self, nodes: &[u32]) {
        for &node in nodes {
            while self.deliver_to_replica(0, NodeId(node)) {}
            while self.deliver_to_session(0, NodeId(node)) {}
        }
    }

    /// Advances the clock and fires the sessions' timers, without delivering any message.
    pub fn advance(&mut self, span: Span) {
        self.now = self.now + span;
        self.wake();
    }

    /// Replaces the set of drives that metad considers down, and notifies every session.
    pub fn set_down_drives(&mut self, drives: Vec<DriveId>) {
        self.metad.down.clone_from(&drives);
        for host_id in 0..self.hosts.len() {
            self.event(host_id, Event::DrivesDown { drives: drives.clone() });
        }
    }

    /// Passes an event to a session and carries out its effects. A closed session receives only guest
    /// requests.
    pub fn event(&mut self, host_id: usize, e: Event) {
        let host = &mut self.hosts[host_id];
        if host.closed.is_some() && !matches!(e, Event::Guest(_)) {
            return;
        }
        let ((), work) = proto::work::Work::measure(|| host.session.handle(self.now, &host.leases, e));
        self.longest_step = self.longest_step.max(work.total());
        // The model's links always have room.
        while host.session.next_write_targets().is_some() {
            host.session.handle(self.now, &host.leases, Event::SendWrite);
        }
        self.drain(host_id);
    }

    fn drain(&mut self, host_id: usize) {
        while let Some(e) = self.hosts[host_id].session.poll() {
            match e {
                Effect::Send { node, frame } => {
                    let link = self.hosts[host_id].links.get_mut(&node).unwrap();
                    if link.up {
                        link.to_replica.push_back(*frame);
                    }
                }
                Effect::Complete { ticket, result } => self.history.completed(ticket, result),
                Effect::Meta { token, request } => self.meta_requests.push_back((host_id, token, *request)),
                Effect::Opened { .. } => self.history.started_serving(self.hosts[host_id].epoch),
                Effect::Closed { reason, .. } => self.closed(host_id, reason),
                Effect::Resized { .. } => {}
                Effect::Notice(notice) => self.hosts[host_id].notices.push(notice),
            }
        }
    }

    fn closed(&mut self, host_id: usize, reason: CloseReason) {
        let host = &mut self.hosts[host_id];
        host.closed = Some(reason);
        host.leases.0.clear();
        for l in host.links.values_mut() {
            *l = Link { connection: l.connection, ..Link::default() };
        }
        if reason == CloseReason::Clean {
            self.clean = true;
        }
    }

    /// Ends a session as if its process had died.
    pub fn kill_session(&mut self, host_id: usize) {
        if self.hosts[host_id].closed.is_none() {
            let epoch = self.hosts[host_id].epoch;
            self.history.abandoned(epoch);
            self.closed(host_id, CloseReason::Aborted);
        }
    }

    /// Gives a session a new connection to a node, if the node is up and reachable.
    pub fn connect(&mut self, host_id: usize, node_id: NodeId) {
        let host = &self.hosts[host_id];
        if host.closed.is_some() || !self.nodes[&node_id].up || !self.reaches(host_id, node_id) {
            return;
        }
        self.connections += 1;
        let link = self.hosts[host_id].links.get_mut(&node_id).unwrap();
        *link = Link { connection: self.connections, up: true, ..Link::default() };
        let node = self.nodes.get_mut(&node_id).unwrap();
        let source = host_id as u64;
        let drives = node
            .drives
            .iter_mut()
            .map(|disk| {
                disk.source_closed(source);
                DriveHello {
                    drive: disk.id,
                    failed: false,
                    serving: true,
                    in_doubt: if disk.in_doubt { vec![BRANCH] } else { vec![] },
                    uncompared: vec![],
                }
            })
            .collect();
        let process = ProcessNumber(node.process);
        let connection = ConnectionNumber(self.connections);
        self.event(host_id, Event::Connected { node: node_id, connection, process, drives });
    }

    /// Returns false if a partition separates the session from the node.
    pub fn reaches(&self, host_id: usize, node_id: NodeId) -> bool {
        let at = self.hosts[host_id].node;
        at == node_id || self.partitioned.is_none_or(|c| c != node_id && c != at)
    }

    /// Breaks a connection and discards the frames in transit.
    pub fn disconnect(&mut self, host_id: usize, node_id: NodeId) {
        let link = self.hosts[host_id].links.get_mut(&node_id).unwrap();
        if link.up {
            *link = Link { connection: link.connection, ..Link::default() };
            for disk in &mut self.nodes.get_mut(&node_id).unwrap().drives {
                disk.source_closed(host_id as u64);
            }
            self.event(host_id, Event::Disconnected { node: node_id });
        }
    }

    /// Kills a node's process and its sessions. With `power`, its drives may also lose unflushed writes.
    pub fn crash(&mut self, node_id: NodeId, power: bool) {
        for host_id in 0..self.hosts.len() {
            self.disconnect(host_id, node_id);
            if self.hosts[host_id].node == node_id {
                self.kill_session(host_id);
            }
        }
        let node = self.nodes.get_mut(&node_id).unwrap();
        node.up = false;
        node.process += 1;
        for disk in &mut node.drives {
            disk.restart();
            if power {
                disk.power_loss(&mut self.rng);
            }
        }
    }

    /// Delivers the oldest request on a link and queues the replies. Returns false if there was no request.
    pub fn deliver_to_replica(&mut self, host_id: usize, node_id: NodeId) -> bool {
        let Some(f) = self.hosts[host_id].links.get_mut(&node_id).unwrap().to_replica.pop_front() else {
            return false;
        };
        if f.scope.branch != BRANCH {
            let reply =
                self.ancestors.as_mut().expect("only a clone accesses another branch").handle(node_id, &f);
            self.queue_reply(host_id, node_id, reply);
            return true;
        }
        let holder = self.hosts[host_id].node;
        let disk =
            self.nodes.get_mut(&node_id).unwrap().drives.iter_mut().find(|disk| disk.id == f.scope.drive);
        let Some(disk) = disk else {
            let reply = Reply::Refused { refusal: Refusal::NoDrive, version: Version::ZERO };
            let frame = ReplyFrame { token: f.token, branch: BRANCH, drive: f.scope.drive, reply };
            self.queue_reply(host_id, node_id, frame);
            return true;
        };
        for reply in disk.handle(host_id as u64, holder, f) {
            self.queue_reply(host_id, node_id, reply);
        }
        true
    }

    /// Queues a reply for a session, unless the link is down.
    pub fn queue_reply(&mut self, host_id: usize, node_id: NodeId, f: ReplyFrame) {
        let link = self.hosts[host_id].links.get_mut(&node_id).unwrap();
        if link.up {
            link.to_session.push_back(f);
        }
    }

    /// Delivers the oldest reply on a link. Returns false if there was none.
    pub fn deliver_to_session(&mut self, host_id: usize, node_id: NodeId) -> bool {
        let Some(frame) = self.hosts[host_id].links.get_mut(&node_id).unwrap().to_session.pop_front() else {
            return false;
        };
        self.event(host_id, Event::Reply { node: node_id, frame });
        true
    }

    /// Advances the background work of a node's drives by one step: fencing, flushing and resync.
    pub fn drive_steps(&mut self, node_id: NodeId) {
        if !self.nodes[&node_id].up {
            return;
        }
        for i in 0..self.nodes[&node_id].drives.len() {
            self.finish_fence(node_id, i);
            let broadcast = self.nodes.get_mut(&node_id).unwrap().drives[i].flush_step();
            for f in broadcast {
                self.queue_for_sessions(node_id, f);
            }
            self.resync_step(node_id, i);
        }
    }

    /// Queues a reply for the session `source`, or for all sessions if that is `None`.
    fn queue_for_sessions(&mut self, node_id: NodeId, (source, f): (Option<u64>, ReplyFrame)) {
        for host_id in 0..self.hosts.len() {
            if source.is_none_or(|s| s == host_id as u64) {
                self.queue_reply(host_id, node_id, f.clone());
            }
        }
    }

    /// Completes a pending fence, once no older session holds a lease from the node.
    fn finish_fence(&mut self, node_id: NodeId, i: usize) {
        let disk = &self.nodes[&node_id].drives[i];
        let Some((source, token, epoch, number)) = disk.fencing else { return };
        let newer = usize::try_from(source).unwrap();
        let waits = self.hosts.iter().any(|o| o.epoch < epoch && o.leases.0.contains(&node_id));
        if waits {
            return;
        }
        let disk = &mut self.nodes.get_mut(&node_id).unwrap().drives[i];
        disk.fencing = None;
        disk.epoch = disk.epoch.max(epoch);
        let mut report = disk.report(number);
        let drive = disk.id;
        // A store lists this many replicas in one part.
        while report.chunks.len() > 4096 {
            let chunks = report.chunks.drain(..4096).collect();
            let part =
                proto::message::FenceReport { fence: number, more: true, chunks, ..Default::default() };
            let reply = Reply::FenceReport(part);
            self.queue_reply(newer, node_id, ReplyFrame { token, branch: BRANCH, drive, reply });
        }
        let reply = Reply::FenceReport(report);
        self.queue_reply(newer, node_id, ReplyFrame { token, branch: BRANCH, drive, reply });
    }

    /// Advances each resync that targets the drive by one step. See `docs/internals/consistency.md#resync`.
    fn resync_step(&mut self, node_id: NodeId, i: usize) {
        for a in self.nodes[&node_id].drives[i].attempts.values().cloned().collect::<Vec<_>>() {
            let src = &self.nodes[&a.source.0];
            if !a.fetching || !src.up || src.process != a.source_process {
                continue;
            }
            let source = src.drives.iter().find(|disk| disk.id == a.source.1).unwrap().clone();
            let disk = &mut self.nodes.get_mut(&node_id).unwrap().drives[i];
            if let Some(reply) = disk.resync_step(a.chunk, &source) {
                let drive = disk.id;
                let host_id = usize::try_from(a.session).unwrap();
                let frame = ReplyFrame { token: a.token, branch: BRANCH, drive, reply };
                self.queue_reply(host_id, node_id, frame);
            }
        }
    }

    /// Returns whether the node can grant the session a new lease. It must have stored the session's epoch,
    /// and no newer session may be fencing it.
    pub fn may_grant(&self, host_id: usize, node_id: NodeId) -> bool {
        let host = &self.hosts[host_id];
        let node = &self.nodes[&node_id];
        node.up
            && host.closed.is_none()
            && host.links[&node_id].up
            && !host.leases.0.contains(&node_id)
            && node
                .drives
                .iter()
                .all(|disk| disk.epoch <= host.epoch && disk.fencing.is_none_or(|f| f.2 <= host.epoch))
            && node.drives.iter().any(|disk| disk.epoch == host.epoch)
    }

    /// Grants the session a lease if the node can.
    pub fn grant(&mut self, host_id: usize, node_id: NodeId) {
        if self.may_grant(host_id, node_id) {
            self.hosts[host_id].leases.0.insert(node_id);
            self.event(host_id, Event::LeaseGained { node: node_id });
        }
    }

    /// Runs the world until a request that `withhold` selects is queued, and removes that request.
    pub fn take_withheld_request(&mut self) -> (usize, u64, control::MetaRequest) {
        for _ in 0..4000 {
            self.run_round();
            if let Some(at) = self.meta_requests.iter().position(|q| (self.withhold)(&q.2)) {
                return self.meta_requests.remove(at).unwrap();
            }
        }
        panic!("the session never sent the expected request: {}", self.session().debug_summary());
    }

    /// Lets metad handle one queued request, chosen at random. With `lose`, the session receives
    /// `Unavailable`.
    pub fn metad_step(&mut self, lose: bool) {
        let open: Vec<usize> =
            (0..self.meta_requests.len()).filter(|i| !(self.withhold)(&self.meta_requests[*i].2)).collect();
        if open.is_empty() {
            return;
        }
        let i = open[self.rng.below(open.len())];
        let (host_id, token, request) = self.meta_requests.remove(i).unwrap();
        // The session cannot distinguish a lost request from a lost response.
        let request_lost = lose && self.rng.chance(50);
        let response = if request_lost {
            control::MetaResponse::Unavailable
        } else {
            match &request {
                control::MetaRequest::Chunks { branch, epoch, chunks } if *branch != BRANCH => {
                    let ancestors = self.ancestors.as_ref().expect("only a clone accesses another branch");
                    ancestors.chunks(*branch, chunks, *epoch)
                }
                _ => {
                    let was_linked = self.metad.is_linked();
                    let size = self.metad.attached.geometry.size;
                    let response = self.metad.apply(self.hosts[host_id].epoch, &request);
                    if was_linked && !self.metad.is_linked() {
                        self.check_flattened();
                    }
                    if self.metad.attached.geometry.size < size {
                        self.check_shrunk();
                    }
                    response
                }
            }
        };
        let response = if lose { control::MetaResponse::Unavailable } else { response };
        self.record_snapshots();
        self.event(host_id, Event::Meta { token, response });
    }

    /// Asserts that a flattened clone no longer needs its parent: every in-sync replica has flushed every
    /// block of every view for which a parent has data.
    fn check_flattened(&self) {
        let views = self.metad.views();
        let all: Vec<View> = views.retained.iter().map(View::At).chain([View::Head]).collect();
        for (chunk, disk) in self.in_sync_replicas() {
            let ancestors = self.ancestors.as_ref().expect("only a clone is flattened");
            let inherited =
                (0..4096).filter(|b| ancestors.visible_value(chunk, *b).is_some_and(|value| value != 0));
            for (b, v) in inherited.flat_map(|b| all.iter().map(move |v| (b, *v))) {
                assert!(
                    disk.is_stable(chunk, b, v),
                    "block {b} is absent in {v:?} on {:?}, but the clone was detached",
                    disk.id
                );
            }
        }
    }

    /// Asserts that every in-sync replica reads as zeroes beyond the new end, and would do so after a power
    /// loss.
    fn check_shrunk(&self) {
        let geometry = self.metad.attached.geometry;
        for (chunk, disk) in self.in_sync_replicas() {
            for b in disk.blocks(chunk) {
                let beyond = geometry.offset(ChunkIndex(chunk), b) >= geometry.size;
                let actual = (disk.value(chunk, b), disk.stable_at(chunk, b, View::Head));
                assert!(
                    !beyond || actual == (0, 0),
                    "chunk {chunk} block {b} of {:?} is {actual:?}",
                    disk.id
                );
            }
        }
    }

    /// Requests a snapshot from metad without notifying any session. Returns false if a seal is in progress.
    pub fn snapshot(&mut self, group: bool) -> bool {
        let started = self.metad.seal(group);
        if started {
            self.snapshot_requested_at = self.history.record_event();
        }
        started
    }

    /// Sends metad's current views to a session, as its watch would.
    pub fn push_views(&mut self, host_id: usize) {
        let views = self.metad.views().clone();
        self.event(host_id, Event::ViewsChanged { views });
    }

    /// Records the contents of each newly sealed generation. Asserts that they are equal and flushed on all
    /// in-sync replicas, and consistent with the guest's history.
    pub fn record_snapshots(&mut self) {
        for g in std::mem::take(&mut self.metad.sealed) {
            let view = View::At(g);
            let mut image = BTreeMap::new();
            for (chunk, disk) in self.in_sync_replicas() {
                for b in disk.blocks(chunk) {
                    let v = *image.entry((chunk, b)).or_insert(disk.value_at(chunk, b, view));
                    assert_eq!(
                        disk.value_at(chunk, b, view),
                        v,
                        "{g}: chunk {chunk} block {b} of {:?}",
                        disk.id
                    );
                    let lost = disk.stable_at(chunk, b, view) != v && !disk.in_doubt;
                    assert!(!lost, "{g}: chunk {chunk} block {b} of {:?} is not flushed", disk.id);
                }
            }
            let blocks =
                u64::from(self.hosts.last().map_or(1, |host| host.session.geometry().chunk_blocks()));
            let flat = image.iter().map(|((c, b), v)| (u64::from(*c) * blocks + u64::from(*b), *v)).collect();
            self.history.check_snapshot(self.snapshot_requested_at, &flat);
            self.images.insert(g, image);
        }
    }

    fn find(&self, drive: DriveId) -> Option<&Drive> {
        self.nodes.values().flat_map(|node| &node.drives).find(|disk| disk.id == drive)
    }

    /// Returns the chunk index and the drive of every replica that metad lists as in sync.
    fn in_sync_replicas(&self) -> impl Iterator<Item = (u32, &Drive)> {
        let members =
            (0..).zip(&self.metad.chunks).flat_map(|(chunk, c)| c.in_sync().map(move |m| (chunk, m)));
        members.filter_map(|(chunk, member)| Some((chunk, self.find(member.location.drive)?)))
    }

    /// Checks that no retained snapshot has changed on any in-sync replica since its seal.
    pub fn check_frozen(&self) -> Result<(), String> {
        for (g, image) in self.images.iter().filter(|(g, _)| self.metad.views().retained.contains(**g)) {
            for (chunk, disk) in self.in_sync_replicas() {
                for b in disk.blocks(chunk) {
                    let actual = disk.value_at(chunk, b, View::At(*g));
                    let expected = image.get(&(chunk, b)).copied().unwrap_or(0);
                    if actual != expected {
                        return Err(format!(
                            "{g}: chunk {chunk} block {b} of {:?}: {actual}, was {expected}",
                            disk.id
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Wakes every session whose timer has expired.
    pub fn wake(&mut self) {
        for host_id in 0..self.hosts.len() {
            if self.hosts[host_id].closed.is_none() && self.hosts[host_id].session.next_wake() <= self.now {
                self.event(host_id, Event::Wake);
            }
        }
    }

    /// Advances the clock by 5 ms and gives every component a turn. Restarts crashed nodes, reconnects links,
    /// delivers frames, grants leases and fences older sessions.
    pub fn run_round(&mut self) {
        self.now = self.now + Span::millis(5);
        self.nodes.values_mut().for_each(|node| node.up = true);
        let newest = self.hosts.last().map_or(Epoch(0), |host| host.epoch);
        for host_id in 0..self.hosts.len() {
            for node_id in self.nodes.keys().copied().collect::<Vec<_>>() {
                if self.hosts[host_id].closed.is_some() {
                    continue;
                }
                if self.hosts[host_id].epoch < newest {
                    self.hosts[host_id].leases.0.remove(&node_id);
                    if self.nodes[&node_id].drives.iter().any(|disk| disk.epoch == newest) {
                        self.event(host_id, Event::Revoked { node: node_id, epoch: newest });
                        continue;
                    }
                }
                if !self.hosts[host_id].links[&node_id].up {
                    self.connect(host_id, node_id);
                }
                for _ in 0..8 {
                    self.deliver_to_replica(host_id, node_id);
                }
                self.drive_steps(node_id);
                for _ in 0..8 {
                    self.deliver_to_session(host_id, node_id);
                }
                self.grant(host_id, node_id);
            }
        }
        for _ in 0..4 {
            self.metad_step(false);
        }
        // Every 100 ms, heartbeats reveal to metad which sessions have missed a seal.
        let head = self.metad.views().head;
        let behind = |x: &Host| x.closed.is_none() && x.session.generation() < head;
        if self.now.0 % 100_000_000 < 5_000_000 {
            for host_id in
                (0..self.hosts.len()).filter(|&host_id| behind(&self.hosts[host_id])).collect::<Vec<_>>()
            {
                self.push_views(host_id);
            }
        }
        self.wake();
    }

    /// Runs `rounds` rounds of 5 ms without faults.
    pub fn run_rounds(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.run_round();
        }
    }

    /// Checks that the current session requires an acknowledgement from every replica that metad lists as
    /// in-sync. See `docs/internals/consistency.md#the-invariant`.
    pub fn check_invariant(&self) -> Result<(), String> {
        let Some(host) =
            self.hosts.iter().find(|host| host.epoch == self.metad.epoch && host.closed.is_none())
        else {
            return Ok(());
        };
        for (i, c) in self.metad.chunks.iter().enumerate() {
            let required = host.session.required(u32::try_from(i).unwrap());
            if let Some(m) = c.in_sync().find(|m| !required.contains(&m.location)) {
                return Err(format!("chunk {i}: {:?} is in-sync and not required", m.location));
            }
        }
        Ok(())
    }

    /// Checks that the in-sync replicas are equal while the current session is serving. Replicas in doubt and
    /// blocks with a write in flight are exempt.
    pub fn check_replicas_equal(&self) -> Result<(), String> {
        let Some(host) =
            self.hosts.iter().find(|host| host.epoch == self.metad.epoch && host.session.is_serving())
        else {
            return Ok(());
        };
        for (i, c) in self.metad.chunks.iter().enumerate() {
            let chunk = u32::try_from(i).unwrap();
            let busy: Vec<BlockRange> = host.session.in_flight(chunk).map(|f| f.0).collect();
            let drives: Vec<&Drive> = c
                .in_sync()
                .filter_map(|m| self.find(m.location.drive))
                .filter(|disk| !disk.in_doubt)
                .collect();
            let blocks: BTreeSet<u32> = drives.iter().flat_map(|disk| disk.blocks(chunk)).collect();
            for b in blocks {
                if busy.iter().any(|r| r.first <= b && b < r.end()) {
                    continue;
                }
                let values: BTreeSet<u64> = drives.iter().map(|disk| disk.value(chunk, b)).collect();
                if values.len() > 1 {
                    let v: Vec<_> =
                        drives.iter().map(|disk| (disk.id, disk.current.get(&(chunk, b)))).collect();
                    return Err(format!("chunk {chunk} block {b} differs: {v:?}"));
                }
            }
        }
        Ok(())
    }
}
