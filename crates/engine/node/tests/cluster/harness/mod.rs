//! A cluster in one process: real nodes, stores and metadata on simulated drives and an in-memory network.
//!
//! Time is virtual, and events are processed in a fixed order, so every test is deterministic. Nodes are numbered
//! from 1 and have one drive each. Tests choose the numbers of their exports.

mod load;
mod metad;

pub use load::Load;

use cluster::ServiceEvent;
use fake_drive::Medium;
use metad::Metad;
use node::event::{DriveParams, Notice};
use node::{DriveRetries, Effect, Event, ExportError, ExportInfo, LinkId, Node, NodeParams};
use proto::control::WatchUpdate;
use proto::message::View;
use proto::{
    BranchId, ChunkIndex, ClusterId, DriveId, ExportId, MountId, NodeId, Payload, ProcessNumber, Span,
    Ticket, Time,
};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use replication::{GuestData, GuestError, GuestOp, GuestReply, GuestRequest, ReadPiece};
use std::collections::{BTreeMap, BTreeSet};
use store::event::Failure;
use store::view::BlockView;
use store::{FormatParams, IoId, IoOp, Store};

pub const CLUSTER: ClusterId = ClusterId(0xb10c);
const DRIVE_SIZE: u64 = 96 << 20;
const NETWORK_LATENCY: Span = Span::micros(50);
const DRIVE_LATENCY: Span = Span::micros(80);
const METAD_LATENCY: Span = Span::millis(2);
/// A drive handle modulo this number selects the medium, so that one medium can be added under several handles.
pub const HANDLE_STRIDE: u32 = 8;

/// An input scheduled for one process of a node.
enum Input {
    Bytes(LinkId, Vec<u8>),
    Event(Event),
    /// The completion of an operation on the drive with this handle.
    Io(u32, IoId),
}

/// The two ends of a connection. The dialler comes first.
type Connection = [(NodeId, LinkId); 2];

/// A machine. It outlives the processes that run on it.
#[derive(Default)]
pub struct Host {
    node: Option<Node>,
    process: ProcessNumber,
    boot_count: u8,
    pub media: Vec<Medium>,
    /// Whether the drives claim to have no volatile cache, from their next mount on.
    pub hides_cache: bool,
    /// Whether the drives are declared as protected against power loss, from their next mount on.
    pub power_loss_protected: bool,
    /// A paused process gets no input until it is resumed, as with `SIGSTOP`.
    pub paused: bool,
    /// While set, I/O that the process submits never completes.
    pub io_hangs: bool,
    /// Whether a drive may fail. Otherwise a failure fails the test.
    pub expects_drive_failure: bool,
    /// The handles of the drives that have failed. The daemon persists these for its next process.
    failed_drives: BTreeSet<u32>,
    /// The process's record of its drives that have lost flushed metadata, and the number of mounts that it has caused.
    retries: (DriveRetries, u32),
    /// The kernel's sequence number for the host's disks.
    pub disk_sequence: u64,
    /// Added to the latency of every operation that the host's drives start.
    pub extra_drive_latency: Span,
    /// When the host's network interface will have sent everything in its queue.
    sent_by: Time,
}

/// The time after which a node fails a drive whose I/O hangs.
pub const IO_TIMEOUT: Span = Span::secs(8);

/// The nodes, their environment, and a record of the effects that tests examine.
pub struct Cluster {
    pub now: Time,
    pub metad: Metad,
    hosts: BTreeMap<NodeId, Host>,
    /// Inputs by due time and order of scheduling.
    queue: BTreeMap<(Time, u64), (NodeId, ProcessNumber, Input)>,
    connections: Vec<Connection>,
    /// The source of queue positions, link ids and tickets.
    counter: u64,
    /// Decides which pending writes survive a crash.
    rng: Xoshiro256PlusPlus,
    /// The delay between the start of a process and the addition of its drives.
    pub drive_delay: Span,
    /// The bytes of memory of each host whose process starts from now on.
    pub host_memory: u64,
    /// The delay of metad's responses.
    pub metad_delay: Span,
    /// The (sender, receiver) pairs between which the network drops everything.
    pub partitions: BTreeSet<(NodeId, NodeId)>,
    /// The bytes per second that each host can send, if that is limited.
    pub bandwidth: Option<u64>,
    /// The nodes whose large frames the network drops. As with TCP, later bytes on that link never arrive either.
    pub mtu_mismatch: BTreeSet<NodeId>,
    blocked_links: BTreeSet<(NodeId, LinkId)>,
    pub seen: Observations,
}

/// The effects that the nodes have emitted.
#[derive(Default)]
pub struct Observations {
    pub opened: BTreeMap<ExportId, ExportInfo>,
    pub refused: BTreeMap<ExportId, ExportError>,
    pub closed: BTreeSet<ExportId>,
    pub broken: BTreeSet<ExportId>,
    pub completions: BTreeMap<(ExportId, Ticket), (Time, Result<GuestReply, GuestError>)>,
    pub notices: Vec<(Time, NodeId, Notice)>,
    pub stopped: BTreeSet<NodeId>,
    pub drive_failures: Vec<(NodeId, Failure)>,
    pub closed_links: BTreeSet<(NodeId, LinkId)>,
    /// The watch updates that metad has sent.
    pub updates: Vec<WatchUpdate>,
    /// The number of event loop iterations of all nodes.
    pub iterations: u64,
    /// The bytes that all nodes have sent.
    pub bytes_sent: u64,
    /// The most bytes that have been queued at one network interface.
    pub longest_send_queue: u64,
}

pub fn drive_of(node: u32) -> DriveId {
    DriveId(0x100 + u64::from(node))
}

impl Host {
    fn medium(&mut self, handle: u32) -> &mut Medium {
        &mut self.media[(handle % HANDLE_STRIDE) as usize]
    }
}

impl Cluster {
    /// Starts the nodes `1..=nodes`.
    pub fn new(nodes: u32) -> Cluster {
        Cluster::with_drive_size(nodes, DRIVE_SIZE)
    }

    /// Starts the nodes `1..=nodes` with drives of `size` bytes. A drive holds one replica per 128 KiB.
    pub fn with_drive_size(nodes: u32, size: u64) -> Cluster {
        let mut cluster = Cluster::boot(nodes, size);
        (1..=nodes).for_each(|node| cluster.metad.add_drive(node));
        cluster
    }

    /// Starts the nodes `1..=nodes` without registering their drives with metad.
    pub fn with_unregistered_drives(nodes: u32) -> Cluster {
        Cluster::boot(nodes, DRIVE_SIZE)
    }

    fn boot(nodes: u32, size: u64) -> Cluster {
        let now = Time(1_000_000_000);
        let mut cluster = Cluster {
            now,
            metad: Metad::new(now, nodes),
            hosts: BTreeMap::new(),
            queue: BTreeMap::new(),
            connections: vec![],
            counter: 0,
            rng: Xoshiro256PlusPlus::seed_from_u64(7),
            drive_delay: Span(0),
            host_memory: 0,
            metad_delay: METAD_LATENCY,
            partitions: BTreeSet::new(),
            bandwidth: None,
            mtu_mismatch: BTreeSet::new(),
            blocked_links: BTreeSet::new(),
            seen: Observations::default(),
        };
        for number in 1..=nodes {
            let node = NodeId(number);
            let drive = drive_of(number);
            let mut medium = Medium::new(size, true);
            let journal = Some(8 << 20);
            medium.format(&FormatParams { size, cluster: CLUSTER, node, drive, journal }).unwrap();
            cluster.hosts.insert(node, Host { boot_count: 1, media: vec![medium], ..Host::default() });
            cluster.start(number);
        }
        cluster
    }

    pub fn host(&mut self, node: u32) -> &mut Host {
        self.hosts.get_mut(&NodeId(node)).unwrap()
    }

    /// Makes the running nodes send every copy of a write themselves.
    pub fn turn_relaying_off(&mut self) {
        let nodes = self.hosts.values_mut().filter_map(|host| host.node.as_mut());
        nodes.for_each(|node| node.set_relay_backlog(None));
    }

    /// Sets the window of fair sharing on the running nodes.
    pub fn set_stream_window(&mut self, bytes: usize) {
        let nodes = self.hosts.values_mut().filter_map(|host| host.node.as_mut());
        nodes.for_each(|node| node.set_stream_window(bytes));
    }

    pub fn node(&self, node: u32) -> &Node {
        self.hosts[&NodeId(node)].node.as_ref().unwrap()
    }

    /// Returns the store of the node's drive.
    pub fn store(&self, node: u32) -> &Store {
        self.node(node).stores().next().unwrap().1
    }

    pub fn medium(&self, node: u32) -> &Medium {
        &self.hosts[&NodeId(node)].media[0]
    }

    /// Returns the state of a block in the head of the node's replica.
    pub fn block(&self, node: u32, branch: BranchId, chunk: ChunkIndex, block: u32) -> BlockView {
        self.store(node).block(branch, chunk, block, View::Head, self.medium(node)).unwrap().0
    }

    fn next_id(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn schedule(&mut self, delay: Span, node: NodeId, input: Input) {
        let key = (self.now + delay, self.next_id());
        self.queue.insert(key, (node, self.hosts[&node].process, input));
    }

    /// Delivers an event to a node at the current time.
    pub fn inject(&mut self, node: u32, event: Event) {
        self.schedule(Span(0), NodeId(node), Input::Event(event));
    }

    /// Delivers raw bytes to one of a node's links.
    pub fn inject_bytes(&mut self, node: u32, link: LinkId, bytes: Vec<u8>) {
        self.schedule(Span(0), NodeId(node), Input::Bytes(link, bytes));
    }

    // Processes and faults.

    /// Starts a new process on a host that has none.
    pub fn start(&mut self, number: u32) {
        let now = self.now;
        let node = NodeId(number);
        let host_memory = self.host_memory;
        let host = self.host(number);
        assert!(host.node.is_none());
        host.process.0 += 1;
        host.paused = false;
        host.retries = Default::default();
        let process = host.process;
        let boot_id = [host.boot_count; 16];
        let seed = u64::from(number) << 32 | process.0;
        let new_cipher = |_: &_| unreachable!("these tests have no encrypted volume");
        host.node = Some(Node::new(
            NodeParams {
                cluster: CLUSTER,
                node,
                process,
                shard: proto::ShardId::ONLY,
                boot_id,
                seed,
                new_cipher,
                host_memory,
            },
            now,
        ));
        for handle in 0..u32::try_from(host.media.len()).unwrap() {
            self.add_drive(number, handle);
        }
        self.seen.stopped.remove(&node);
        self.metad.handle(ServiceEvent::WatchOpened { node, process });
    }

    /// Adds one of a host's media to its process.
    pub fn add_drive(&mut self, node: u32, handle: u32) {
        let mount_id = MountId(self.next_id());
        let host = self.host(node);
        let params = DriveParams {
            handle,
            size: host.medium(handle).size(),
            volatile_cache: host.medium(handle).is_volatile() && !host.hides_cache,
            path: format!("n{node}/drive{}", handle % HANDLE_STRIDE),
            mount_id,
            previously_failed: host.failed_drives.contains(&handle),
            disk_sequence: host.disk_sequence,
            slices: 1,
            settings: store::event::DeviceSettings {
                io_timeout: IO_TIMEOUT,
                fua: true,
                power_loss_protected: host.power_loss_protected,
                ..Default::default()
            },
        };
        self.schedule(self.drive_delay, NodeId(node), Input::Event(Event::AddDrive(params)));
    }

    /// Makes all further I/O on the node's drive fail.
    pub fn break_drive(&mut self, node: u32) {
        self.host(node).expects_drive_failure = true;
        self.host(node).media[0].fail_all_io();
    }

    /// Kills a node's process. The drive's write cache survives.
    pub fn kill(&mut self, node: u32) {
        for medium in &mut self.hosts.get_mut(&NodeId(node)).unwrap().media {
            medium.kill(&mut |below| self.rng.random_range(0..below));
        }
        self.on_process_gone(node);
    }

    /// Cuts a host's power. Unflushed writes may be lost.
    pub fn power_off(&mut self, node: u32) {
        for medium in &mut self.hosts.get_mut(&NodeId(node)).unwrap().media {
            medium.power_loss(&mut |below| self.rng.random_range(0..below));
        }
        self.host(node).boot_count += 1;
        self.on_process_gone(node);
    }

    fn on_process_gone(&mut self, node: u32) {
        self.host(node).node = None;
        self.reset_connections_of(node);
        self.metad.handle(ServiceEvent::WatchClosed { node: NodeId(node) });
    }

    /// Ends all partitions. The affected connections are reset, because TCP cannot continue after losing bytes.
    pub fn end_partitions(&mut self) {
        let partitions = std::mem::take(&mut self.partitions);
        self.reset_connections(|[(a, _), (b, _)]| {
            partitions.contains(&(a, b)) || partitions.contains(&(b, a))
        });
    }

    pub fn reset_connections_of(&mut self, node: u32) {
        self.reset_connections(|ends| ends.iter().any(|(end, _)| *end == NodeId(node)));
    }

    /// Returns the end on `to` of the link that `from` has dialled.
    pub fn incoming_link(&self, from: u32, to: u32) -> LinkId {
        let is_it = |[dialler, acceptor]: &&Connection| (dialler.0, acceptor.0) == (NodeId(from), NodeId(to));
        self.connections.iter().find(is_it).expect("the nodes are connected")[1].1
    }

    fn reset_connections(&mut self, filter: impl Fn(Connection) -> bool) {
        let reset: Vec<Connection> = self.connections.extract_if(.., |ends| filter(*ends)).collect();
        for (node, link) in reset.into_iter().flatten() {
            self.schedule(NETWORK_LATENCY, node, Input::Event(Event::LinkClosed { link }));
        }
    }

    // The event loop.

    /// Runs until `condition` holds or `limit` has passed. Returns whether it holds.
    pub fn run_until(&mut self, limit: Span, mut condition: impl FnMut(&Cluster) -> bool) -> bool {
        let end = self.now + limit;
        let mut steps_without_time = 0;
        while !condition(self) {
            let queued = self.queue.first_key_value().map_or(Time::NEVER, |((at, _), _)| *at);
            let running =
                self.hosts.values().filter(|host| !host.paused).filter_map(|host| host.node.as_ref());
            let next = running
                .map(Node::next_wake)
                .fold(queued.min(self.metad.next_wake()), Time::min)
                .max(self.now);
            steps_without_time = if next == self.now { steps_without_time + 1 } else { 0 };
            assert!(steps_without_time < 10_000, "virtual time does not advance; {}", self.diagnostics());
            self.now = next.min(end);
            self.metad.now = next.min(end);
            if next > end {
                return condition(self);
            }
            self.step();
        }
        true
    }

    /// Runs until `condition` holds, and fails the test if that takes longer than `limit`.
    #[track_caller]
    pub fn wait_for(&mut self, limit: Span, condition: impl FnMut(&Cluster) -> bool) {
        assert!(
            self.run_until(limit, condition),
            "timed out after {} ms; {}",
            limit.as_millis(),
            self.diagnostics()
        );
    }

    pub fn run(&mut self, duration: Span) {
        self.run_until(duration, |_| false);
    }

    /// Runs one event loop iteration on every node that has input or a timer due.
    fn step(&mut self) {
        let later = self.queue.split_off(&(self.now, u64::MAX));
        let mut active = BTreeSet::new();
        for (id, process, input) in std::mem::replace(&mut self.queue, later).into_values() {
            let host = self.hosts.get_mut(&id).unwrap();
            let Some(node) = host.node.as_mut().filter(|_| host.process == process) else { continue };
            if host.paused {
                self.schedule(Span::millis(10), id, input);
                continue;
            }
            match input {
                Input::Bytes(link, bytes) => node.receive(self.now, link, &bytes),
                Input::Event(event) => node.handle(self.now, event),
                Input::Io(handle, io) => {
                    let result = host.media[(handle % HANDLE_STRIDE) as usize].complete(io);
                    node.handle(self.now, Event::Io { handle, io, result });
                }
            }
            active.insert(id);
            self.drain_effects(id);
        }
        for (id, host) in &mut self.hosts {
            if let Some(node) = host.node.as_mut().filter(|node| !host.paused && node.next_wake() <= self.now)
            {
                node.handle(self.now, Event::Wake);
                active.insert(*id);
            }
        }
        for id in active {
            self.seen.iterations += 1;
            self.drain_effects(id);
            self.hosts.get_mut(&id).unwrap().node.as_mut().unwrap().handle(self.now, Event::IterationEnd);
            self.drain_effects(id);
        }
        if self.metad.next_wake() <= self.now {
            self.metad.handle(ServiceEvent::Wake);
        }
        for (node, update) in std::mem::take(&mut self.metad.outgoing) {
            self.seen.updates.push(update.clone());
            if let WatchUpdate::Rescue { id, .. } = update {
                self.mount_for_rescue(node, id);
            }
            self.schedule(METAD_LATENCY, node, Input::Event(Event::Watch(update)));
        }
    }

    /// Adds the node's drive again if its mount was refused, as the daemon does once its shards know of a rescue.
    fn mount_for_rescue(&mut self, node: NodeId, id: u64) {
        let now = self.now;
        let (retries, mounts) = &mut self.host(node.0).retries;
        retries.on_rescue(now, id);
        let Some(drive) = retries.poll(now, |_| false).pop() else { return };
        retries.on_mounting(now, drive);
        *mounts += 1;

        let handle = *mounts * HANDLE_STRIDE;
        let delay = std::mem::replace(&mut self.drive_delay, Span(2 * METAD_LATENCY.0));
        self.add_drive(node.0, handle);
        self.drive_delay = delay;
    }

    fn drain_effects(&mut self, id: NodeId) {
        while let Some(effect) = self.host(id.0).node.as_mut().and_then(Node::poll) {
            self.carry_out(id, effect);
        }
    }

    fn carry_out(&mut self, id: NodeId, effect: Effect) {
        match effect {
            Effect::Io { handle, io, op } => {
                let latency =
                    if matches!(op, IoOp::Flush) { Span(DRIVE_LATENCY.0 * 5) } else { DRIVE_LATENCY };
                self.host(id.0).medium(handle).submit(io, op);
                let extra = self.host(id.0).extra_drive_latency;
                if !self.host(id.0).io_hangs {
                    self.schedule(Span(latency.0 + extra.0), id, Input::Io(handle, io));
                }
            }
            Effect::Dial { link, to, address, .. } => self.dial(id, link, to, &address),
            Effect::Send { link, bytes } => self.send(id, link, &bytes.into_vec()),
            Effect::CloseLink { link } => {
                self.seen.closed_links.insert((id, link));
                if let Some((peer, peer_link)) = self.other_end(id, link) {
                    self.connections.retain(|ends| !ends.contains(&(id, link)));
                    self.schedule(NETWORK_LATENCY, peer, Input::Event(Event::LinkClosed { link: peer_link }));
                }
            }
            Effect::Meta { token, request } => {
                let response = self.metad.request(id, *request);
                self.schedule(self.metad_delay, id, Input::Event(Event::Meta { token, response }));
            }
            Effect::ExportOpened { export, info } => drop(self.seen.opened.insert(export, info)),
            Effect::ExportRefused { export, error } => drop(self.seen.refused.insert(export, error)),
            Effect::ExportResized { export, geometry } => {
                self.seen.opened.get_mut(&export).unwrap().geometry = geometry
            }
            Effect::ExportContinued { export, point } => {
                self.seen.opened.get_mut(&export).unwrap().point = point
            }
            Effect::ExportClosed { export } => drop(self.seen.closed.insert(export)),
            Effect::ExportBroken { export } => drop(self.seen.broken.insert(export)),
            Effect::Complete { export, ticket, result } => {
                let previous = self.seen.completions.insert((export, ticket), (self.now, result));
                assert!(previous.is_none(), "{ticket} was completed twice");
            }
            Effect::Notice(notice) => self.seen.notices.push((self.now, id, notice)),
            Effect::Stopped => drop(self.seen.stopped.insert(id)),
            Effect::DriveFailed { handle, failure } => {
                assert!(self.host(id.0).expects_drive_failure, "unexpected drive failure on {id}: {failure}");
                self.host(id.0).failed_drives.insert(handle);
                if failure.is_loss() {
                    let now = self.now;
                    self.host(id.0).retries.0.on_failed(now, drive_of(id.0), &failure);
                }
                self.seen.drive_failures.push((id, failure));
            }
            Effect::DriveMounted { .. } | Effect::DriveGrown { .. } | Effect::ExportReconnect { .. } => {}
            Effect::SharedCacheGet { .. } | Effect::SharedCachePut { .. } => {}
        }
    }

    fn dial(&mut self, from: NodeId, link: LinkId, to: NodeId, address: &str) {
        assert_eq!(address, format!("n{}:1", to.0));
        if self.hosts[&to].node.is_none() || self.partitions.contains(&(from, to)) {
            return self.schedule(NETWORK_LATENCY, from, Input::Event(Event::LinkClosed { link }));
        }
        let accepted = LinkId(1 << 63 | self.next_id());
        self.connections.push([(from, link), (to, accepted)]);
        self.schedule(NETWORK_LATENCY, to, Input::Event(Event::Accepted { link: accepted, peer: from }));
        self.schedule(NETWORK_LATENCY, from, Input::Event(Event::Dialled { link }));
    }

    fn other_end(&self, node: NodeId, link: LinkId) -> Option<(NodeId, LinkId)> {
        let ends = self.connections.iter().find(|ends| ends.contains(&(node, link)))?;
        Some(ends[usize::from(ends[0] == (node, link))])
    }

    fn send(&mut self, from: NodeId, link: LinkId, bytes: &[u8]) {
        let Some((to, link)) = self.other_end(from, link) else { return };
        if bytes.len() > 1500 && self.mtu_mismatch.contains(&from) {
            self.blocked_links.insert((to, link));
        }
        if !self.partitions.contains(&(from, to)) && !self.blocked_links.contains(&(to, link)) {
            // Split the data, because a socket does not preserve frame boundaries.
            let (first, second) = bytes.split_at(bytes.len() / 3);
            for piece in [first, second].into_iter().flat_map(|part| part.chunks(64 << 10)) {
                let queued = self.enqueue(from, piece.len() as u64);
                self.schedule(Span(queued.0 + NETWORK_LATENCY.0), to, Input::Bytes(link, piece.to_vec()));
            }
        }
    }

    /// Queues bytes at a host's network interface, and returns the time until they have left it.
    fn enqueue(&mut self, from: NodeId, bytes: u64) -> Span {
        self.seen.bytes_sent += bytes;
        let Some(rate) = self.bandwidth else { return Span(0) };
        let now = self.now;
        let second = Span::secs(1).0;
        let host = self.host(from.0);
        host.sent_by = host.sent_by.max(now) + Span(bytes * second / rate);
        let queued = host.sent_by.since(now);
        self.seen.longest_send_queue = self.seen.longest_send_queue.max(queued.0 * rate / second);
        queued
    }

    // Guests.

    /// Asks a node to open an export, without waiting for the outcome.
    pub fn request_open(&mut self, node: u32, export: u64, volume: &str) {
        self.inject(node, Event::OpenExport { export: ExportId(export), volume: volume.to_owned() });
    }

    pub fn is_open(&self, export: u64) -> bool {
        self.seen.opened.contains_key(&ExportId(export))
    }

    pub fn is_refused(&self, export: u64) -> bool {
        self.seen.refused.contains_key(&ExportId(export))
    }

    pub fn is_broken(&self, export: u64) -> bool {
        self.seen.broken.contains(&ExportId(export))
    }

    /// Opens an export, and fails the test if it is refused.
    #[track_caller]
    pub fn open(&mut self, node: u32, export: u64, volume: &str) {
        self.request_open(node, export, volume);
        self.wait_for(Span::secs(8), |cluster| cluster.is_open(export) || cluster.is_refused(export));
        assert!(self.is_open(export), "{:?}; {}", self.seen.refused[&ExportId(export)], self.diagnostics());
    }

    /// Opens an export by force, taking the volume from its current holder.
    #[track_caller]
    pub fn take_over(&mut self, node: u32, export: u64, volume: &str) {
        self.metad.migrate(volume, node, true);
        self.open(node, export, volume);
    }

    pub fn close(&mut self, node: u32, export: u64) {
        self.inject(node, Event::CloseExport { export: ExportId(export) });
    }

    /// Sends a guest request without waiting for it.
    pub fn submit(&mut self, node: u32, export: u64, op: GuestOp) -> Ticket {
        let ticket = Ticket(self.next_id());
        self.inject(node, Event::Guest { export: ExportId(export), request: GuestRequest { ticket, op } });
        ticket
    }

    /// Sends a write without waiting for it.
    pub fn submit_write(&mut self, node: u32, export: u64, offset: u64, bytes: &[u8]) -> Ticket {
        // The payload is padded to full blocks. The padding is garbage, and must never reach the volume.
        let start = usize::try_from(offset % 4096).unwrap();
        let mut blocks = vec![0xee; (start + bytes.len()).next_multiple_of(4096)];
        blocks[start..start + bytes.len()].copy_from_slice(bytes);
        let data = GuestData { payload: Payload::copy_of(&blocks) };
        let len = u32::try_from(bytes.len()).unwrap();
        self.submit(node, export, GuestOp::Write { offset, len, data, fua: false })
    }

    /// Returns the result of a request if it has completed.
    pub fn result(&self, export: u64, ticket: Ticket) -> Option<&Result<GuestReply, GuestError>> {
        self.seen.completions.get(&(ExportId(export), ticket)).map(|(_, result)| result)
    }

    /// Waits for the result of a request, and fails the test if that takes longer than `limit`.
    #[track_caller]
    pub fn wait(&mut self, export: u64, ticket: Ticket, limit: Span) -> Result<GuestReply, GuestError> {
        self.wait_for(limit, |cluster| cluster.result(export, ticket).is_some());
        self.result(export, ticket).unwrap().clone()
    }

    /// Sends a guest request and waits for its result.
    #[track_caller]
    pub fn execute(
        &mut self,
        node: u32,
        export: u64,
        op: GuestOp,
        limit: Span,
    ) -> Result<GuestReply, GuestError> {
        let ticket = self.submit(node, export, op);
        self.wait(export, ticket, limit)
    }

    /// Writes, and fails the test unless the write succeeds.
    #[track_caller]
    pub fn write(&mut self, node: u32, export: u64, offset: u64, bytes: &[u8]) {
        let ticket = self.submit_write(node, export, offset, bytes);
        self.wait(export, ticket, Span::secs(8)).unwrap();
    }

    /// Reads, and fails the test unless the read succeeds.
    #[track_caller]
    pub fn read(&mut self, node: u32, export: u64, offset: u64, len: u32) -> Vec<u8> {
        let reply = self.execute(node, export, GuestOp::Read { offset, len }, Span::secs(8));
        let Ok(GuestReply::Read(pieces)) = reply else { panic!("the read returned {reply:?}") };
        let mut data = vec![];
        for piece in pieces {
            match piece {
                ReadPiece::Zero { bytes } => data.resize(data.len() + bytes as usize, 0),
                ReadPiece::Data { payload, skip, len } => {
                    data.extend_from_slice(&payload.bytes()[skip as usize..(skip + len) as usize]);
                }
            }
        }
        assert_eq!(data.len(), len as usize);
        data
    }

    /// Executes a block status or changes request and returns its runs.
    #[track_caller]
    pub fn map(&mut self, node: u32, export: u64, op: GuestOp, limit: Span) -> Vec<proto::message::Run> {
        let reply = self.execute(node, export, op, limit);
        let Ok(GuestReply::Map(runs)) = reply else { panic!("expected a block map, got {reply:?}") };
        runs
    }

    pub fn count_notices(&self, filter: impl Fn(&Notice) -> bool) -> usize {
        self.seen.notices.iter().filter(|(.., notice)| filter(notice)).count()
    }

    /// Describes the latest notices and the state of each node, for failure messages.
    pub fn diagnostics(&self) -> String {
        let mut text = format!("now {:?}, refused {:?}\n", self.now, self.seen.refused);
        text.extend(self.seen.notices.iter().rev().take(40).map(|notice| format!("{notice:?}\n")));
        for (id, node) in self.hosts.iter().filter_map(|(id, host)| Some((id, host.node.as_ref()?))) {
            let sessions = node.session_statuses();
            let attempts = node.attempts().collect::<Vec<_>>();
            text +=
                &format!("{id}: wake {:?} {sessions:?} {attempts:?} {:?}\n", node.next_wake(), node.links());
        }
        text
    }
}
