//! Runs the shards of seven hosts and metad's leader on the modelled [`Hardware`].
//!
//! A shard works as the daemon's event loop does. It takes the input that has arrived, and is then busy for the CPU time
//! that the iteration costs. Its effects leave as that time passes. metad commits every command at once.

use super::hardware::{DriveQueues, Hardware, Network, Server, bytes_of};
use crate::cluster::metad::{CLUSTER, wall_ms};
use crate::cluster::net::{HostIndex, index_of, node_of};
use crate::world::queue::Queue;
use cluster::{Command, MetaState, Op, Response, Service, ServiceEffect, ServiceEvent, Token, stored};
use fake_drive::Medium;
use node::event::{DriveParams, Notice};
use node::{Combined, Combiner, Effect, Event, LinkId, Node, NodeParams};
use proto::{
    DriveId, ExportId, LogIndex, Map, MountId, ProcessNumber, PublicKeyId, ShardId, Span, Ticket, Time,
};
use replication::{GuestOp, GuestReply, GuestRequest, ReadPiece};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use store::{FormatParams, IoId, IoOp};

pub const HOSTS: usize = 7;
pub const SHARDS: u8 = 4;
const SLICE_BYTES: u64 = 16 << 30;
/// An eighth of the default, because each mount reads the whole journal.
const JOURNAL_BYTES: u64 = 16 << 20;
/// The daemon's default for `fair_share_window_kib`.
const STREAM_WINDOW: usize = 128 << 10;
/// Data crosses the network in pieces of at most this many bytes.
const SEGMENT: usize = 32 << 10;
/// The bytes that the daemon takes from one link, and from one guest, in one iteration.
const LINK_READ_MAX: usize = 256 << 10;
const GUEST_READ_MAX: usize = 1 << 20;
/// The one-way delays between two shards of a host, between a guest and its shard, and between a shard and metad.
const SIBLING_DELAY: Span = Span::micros(5);
const GUEST_DELAY: Span = Span::micros(30);
const METAD_DELAY: Span = Span::millis(1);
/// A longer time without a bulk read is a pause of the job.
const PAUSE_MIN: Span = Span::millis(20);

/// A host and one of its shards.
pub type Address = (HostIndex, u8);

/// Returns the slice that a shard serves.
pub fn drive_of((host, shard): Address) -> DriveId {
    DriveId(0x100 * (host as u64 + 1) + u64::from(shard))
}

struct Segment {
    link: LinkId,
    buffer: Rc<Vec<u8>>,
    range: Range<usize>,
    is_remote: bool,
}

enum Input {
    Event(Event),
    Bytes(Segment),
    Io(IoId),
}

/// A socket from which a shard takes a limited amount in each iteration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Socket {
    Link(LinkId),
    Guest(ExportId),
}

impl Input {
    /// Returns the socket on which the input arrives, its bytes, and the socket's limit.
    fn socket(&self) -> Option<(Socket, usize, usize)> {
        match self {
            Input::Bytes(segment) if segment.is_remote => {
                Some((Socket::Link(segment.link), segment.range.len(), LINK_READ_MAX))
            }
            Input::Event(Event::Guest { export, request }) => {
                let bytes = if let GuestOp::Write { len, .. } = request.op { len as usize } else { 0 };
                Some((Socket::Guest(*export), bytes, GUEST_READ_MAX))
            }
            _ => None,
        }
    }
}

enum Step {
    Input(Address, Input),
    Iterate(Address),
    Timer(Address),
    /// A segment reaches the interface of this host.
    Transmit(HostIndex, Address, Segment),
    /// A segment reaches the switch's port to its receiver.
    Forward(Address, Segment),
    Submit(Address, IoId, IoOp),
    Metad(ServiceEvent),
    MetadTimer,
    Output(Output),
}

/// An event for the guests.
pub enum Output {
    Completed(Ticket),
    /// The time that was passed to [`Cluster::set_alarm`] has come.
    Alarm(usize),
}

struct Shard {
    node: Node,
    medium: Medium,
    inbox: VecDeque<Input>,
    busy_until: Time,
    is_scheduled: bool,
    timer: Time,
}

struct Host {
    shards: Vec<Shard>,
    combiner: Combiner,
    drive: DriveQueues,
    is_dead: bool,
}

pub struct Cluster {
    pub now: Time,
    pub state: MetaState,
    pub open_exports: BTreeSet<ExportId>,
    /// The replicas that sessions have begun to drop.
    pub drops: u64,
    /// When a drive was last given a read of an extent or more.
    pub last_bulk_read: Time,
    /// The time during which such reads have followed each other without a pause.
    pub bulk_read_time: Span,
    /// The bytes that each host has sent to others.
    pub bytes_sent: [u64; HOSTS],
    /// Two hosts between which the network loses everything.
    pub cut: Option<[HostIndex; 2]>,
    hardware: Hardware,
    queue: Queue<Step>,
    hosts: Vec<Host>,
    /// The queue of each host's interface, and that of the switch's port to each host.
    uplinks: [Server; HOSTS],
    downlinks: [Server; HOSTS],
    /// The other end of each link.
    links: BTreeMap<(Address, LinkId), (Address, LinkId)>,
    service: Service,
    metad_timer: Time,
    /// The shards that wait for each response from metad, with their own tokens.
    waiters: Map<u64, (HostIndex, Vec<(u8, u64)>)>,
    last_id: u64,
}

impl Cluster {
    pub fn new(hardware: Hardware) -> Cluster {
        let mut cluster = Cluster {
            now: Time(Span::secs(1).0),
            state: MetaState::new(),
            open_exports: BTreeSet::new(),
            drops: 0,
            last_bulk_read: Time::ZERO,
            bulk_read_time: Span(0),
            bytes_sent: [0; HOSTS],
            cut: None,
            hardware,
            queue: Queue::default(),
            hosts: Vec::new(),
            uplinks: Default::default(),
            downlinks: Default::default(),
            links: BTreeMap::new(),
            service: Service::new(),
            metad_timer: Time::NEVER,
            waiters: Map::default(),
            last_id: 0,
        };
        cluster.apply(stored::ClusterInit { cluster: CLUSTER, name: "site".into() });
        cluster.queue.push(cluster.now, Step::Metad(ServiceEvent::BecameLeader));
        (0..HOSTS).for_each(|host| cluster.add_host(host));
        cluster.apply(stored::LevelRaise { to: proto::compat::FeatureLevel::NEWEST });
        cluster
    }

    fn add_host(&mut self, host: HostIndex) {
        let node = node_of(host);
        let name = format!("n{}", node.0);
        let identity = PublicKeyId(node.0.into());
        self.apply(stored::NodeAdd { address: format!("{name}:1"), name, zone: String::new(), identity });
        let shards = (0..SHARDS).map(|index| self.add_shard((host, index))).collect();
        let combiner = Combiner::new(SHARDS);
        self.hosts.push(Host { shards, combiner, drive: DriveQueues::default(), is_dead: false });
        let watch = ServiceEvent::WatchOpened { node, process: ProcessNumber(1) };
        self.queue.push(self.now, Step::Metad(watch));
    }

    fn add_shard(&mut self, at: Address) -> Shard {
        let node = node_of(at.0);
        let drive = drive_of(at);
        let size = SLICE_BYTES;
        let path = format!("/dev/site{}", at.1);
        let volatile_cache = self.hardware.drive.is_volatile();
        let mut medium = Medium::new(size, volatile_cache);
        let format = FormatParams { size, cluster: CLUSTER, node, drive, journal: Some(JOURNAL_BYTES) };
        medium.format(&format).expect("the slices can be formatted");
        self.apply(stored::DriveAdd {
            node,
            drive,
            capacity: size,
            path: path.clone(),
            pool: None,
            media: None,
        });
        let add = Event::AddDrive(DriveParams {
            handle: 0,
            size,
            volatile_cache,
            path,
            mount_id: MountId(drive.0),
            previously_failed: false,
            disk_sequence: 0,
            slices: 1,
            settings: store::event::DeviceSettings { fua: true, ..Default::default() },
        });
        self.deliver(self.now, at, add);

        let params = NodeParams {
            cluster: CLUSTER,
            node,
            process: ProcessNumber(1),
            shard: ShardId { index: at.1, count: SHARDS },
            boot_id: [1; 16],
            seed: drive.0,
            new_cipher: crate::workload::encryption::new_cipher,
            host_memory: 0,
        };
        let mut node = Node::new(params, self.now);
        node.set_stream_window(STREAM_WINDOW);
        let inbox = VecDeque::new();
        Shard { node, medium, inbox, busy_until: self.now, is_scheduled: false, timer: Time::NEVER }
    }

    /// Commits a command, and panics if it is refused.
    pub fn apply(&mut self, op: impl Into<Op>) {
        let uptime_ms = self.state.uptime_ms();
        let command =
            Command { at_ms: wall_ms(self.now), uptime_ms, request: None, caller: None, op: op.into() };
        let (_, response) = self.commit(&command);
        assert!(!matches!(response, Response::Admin(Err(_))), "{command:?}: {response:?}");
        self.queue.push(self.now, Step::Metad(ServiceEvent::StateChanged));
    }

    fn commit(&mut self, command: &Command) -> (LogIndex, Response) {
        let index = LogIndex(self.state.applied().0 + 1);
        (index, self.state.apply(index, command).response)
    }

    pub fn open(&mut self, at: Address, export: ExportId, volume: String) {
        self.deliver(self.now, at, Event::OpenExport { export, volume });
    }

    /// Sends a guest's request. [`Output::Completed`] follows.
    pub fn request(&mut self, at: Address, export: ExportId, request: GuestRequest) {
        self.deliver(self.now + GUEST_DELAY, at, Event::Guest { export, request });
    }

    pub fn set_alarm(&mut self, at: Time, number: usize) {
        self.queue.push(at, Step::Output(Output::Alarm(number)));
    }

    /// Returns the bytes that compression has saved on a host.
    pub fn saved_bytes(&self, host: HostIndex) -> u64 {
        self.hosts[host].shards.iter().flat_map(|shard| shard.node.drives()).map(|drive| drive.saved).sum()
    }

    /// Stops a host for good.
    pub fn kill(&mut self, host: HostIndex) {
        self.hosts[host].is_dead = true;
        let closed = Vec::from_iter(self.links.extract_if(.., |_, (other, _)| other.0 == host));
        for ((at, link), _) in closed {
            self.deliver(self.now + Network::DELAY, at, Event::LinkClosed { link });
        }
        self.queue.push(self.now, Step::Metad(ServiceEvent::WatchClosed { node: node_of(host) }));
    }

    fn deliver(&mut self, time: Time, to: Address, event: Event) {
        self.queue.push(time, Step::Input(to, Input::Event(event)));
    }

    fn shard(&mut self, (host, shard): Address) -> &mut Shard {
        &mut self.hosts[host].shards[usize::from(shard)]
    }

    /// Advances to the next step, and returns it if it concerns the guests.
    pub fn step(&mut self) -> Option<Output> {
        let (now, step) = self.queue.pop().expect("a running cluster has timers");
        self.now = now;
        let network = self.hardware.network;
        match step {
            Step::Input(at, input) => self.enqueue(at, input),
            Step::Iterate(at) => self.iterate(at),
            Step::Timer(at) if self.shard(at).timer == now => {
                self.shard(at).timer = Time::NEVER;
                self.enqueue(at, Input::Event(Event::Wake));
            }
            Step::Transmit(from, to, _)
                if self.cut.is_some_and(|cut| cut.contains(&from) && cut.contains(&to.0)) => {}
            Step::Transmit(from, to, segment) => {
                self.bytes_sent[from] += segment.range.len() as u64;
                let uplink = &mut self.uplinks[if network.is_loopback { 0 } else { from }];
                let duration = network.time_for(segment.range.len());
                // The switch forwards the first packet of a segment while the others are still arriving.
                let started = uplink.serve(now, duration) - duration;
                self.queue.push(started + Network::DELAY, Step::Forward(to, segment));
            }
            Step::Forward(to, segment) => {
                let arrival = self.downlinks[to.0].serve(now, network.time_for(segment.range.len()));
                self.queue.push(arrival, Step::Input(to, Input::Bytes(segment)));
            }
            Step::Submit(at, io, op) => {
                if matches!(op, IoOp::Read { .. }) && bytes_of(&op) >= proto::limits::EXTENT {
                    let gap = now.since(self.last_bulk_read);
                    self.bulk_read_time.0 += if gap < PAUSE_MIN { gap.0 } else { 0 };
                    self.last_bulk_read = now;
                }
                let done = self.hardware.drive.submit(&mut self.hosts[at.0].drive, now, &op);
                self.shard(at).medium.submit(io, op);
                self.queue.push(done, Step::Input(at, Input::Io(io)));
            }
            Step::Metad(event) => self.run_metad(event),
            Step::MetadTimer if self.metad_timer == now => {
                self.metad_timer = Time::NEVER;
                self.run_metad(ServiceEvent::Wake);
            }
            Step::Timer(_) | Step::MetadTimer => {}
            Step::Output(output) => return Some(output),
        }
        None
    }

    fn enqueue(&mut self, at: Address, input: Input) {
        if !self.hosts[at.0].is_dead {
            self.shard(at).inbox.push_back(input);
            self.schedule_iteration(at);
        }
    }

    fn schedule_iteration(&mut self, at: Address) {
        let shard = self.shard(at);
        let busy_until = shard.busy_until;
        if !std::mem::replace(&mut shard.is_scheduled, true) {
            self.queue.push(busy_until.max(self.now), Step::Iterate(at));
        }
    }

    fn iterate(&mut self, at: Address) {
        let now = self.now;
        let cpu = self.hardware.cpu;
        let shard = self.shard(at);
        let mut clock = now + cpu.iteration();
        let decompressed =
            |node: &Node| node.stores().map(|(_, store)| store.decompressed_blocks()).sum::<u64>();
        let decompressed_before = decompressed(&shard.node);
        let mut taken = BTreeMap::new();
        for input in std::mem::take(&mut shard.inbox) {
            if let Some((socket, bytes, limit)) = input.socket() {
                let taken = taken.entry(socket).or_insert(0);
                if *taken >= limit {
                    shard.inbox.push_back(input);
                    continue;
                }
                *taken += bytes;
                clock =
                    clock + if let Socket::Link(_) = socket { cpu.network(bytes) } else { cpu.guest(bytes) };
            }
            match input {
                Input::Event(event) => shard.node.handle(now, event),
                Input::Bytes(segment) => {
                    shard.node.receive(now, segment.link, &segment.buffer[segment.range])
                }
                Input::Io(io) => {
                    let result = shard.medium.complete(io);
                    shard.node.handle(now, Event::Io { handle: 0, io, result });
                }
            }
        }
        shard.node.handle(now, Event::IterationEnd);
        clock = clock + cpu.decompression(decompressed(&shard.node) - decompressed_before);
        while let Some(effect) = self.shard(at).node.poll() {
            self.perform(at, &mut clock, effect);
        }

        let shard = self.shard(at);
        shard.busy_until = clock;
        shard.is_scheduled = false;
        let wake = shard.node.next_wake().max(clock);
        if wake < shard.timer {
            shard.timer = wake;
            self.queue.push(wake, Step::Timer(at));
        }
        if !self.shard(at).inbox.is_empty() {
            self.schedule_iteration(at);
        }
    }

    /// Carries out an effect at the time `clock`, which it advances by the effect's CPU time.
    fn perform(&mut self, at: Address, clock: &mut Time, effect: Effect) {
        let cpu = self.hardware.cpu;
        match effect {
            Effect::Io { io, op, .. } => {
                *clock = *clock + cpu.drive(&op);
                self.queue.push(*clock, Step::Submit(at, io, op));
            }
            Effect::Send { link, bytes } => self.send(at, clock, link, bytes.into_vec()),
            Effect::Complete { ticket, result, .. } => {
                if let GuestReply::Read(pieces) = result.expect("no request fails") {
                    for piece in pieces {
                        let ReadPiece::Data { len, .. } = piece else { continue };
                        *clock = *clock + cpu.guest(len as usize);
                    }
                }
                self.queue.push(*clock + GUEST_DELAY, Step::Output(Output::Completed(ticket)));
            }
            Effect::Dial { link, to, .. } if self.hosts[index_of(to)].is_dead => {
                self.deliver(*clock + Network::DELAY, at, Event::LinkClosed { link });
            }
            Effect::Dial { link, to, shard, .. } => {
                let to = (index_of(to), shard);
                self.last_id += 1;
                let accepted = LinkId(1 << 63 | self.last_id);
                self.links.extend([((at, link), (to, accepted)), ((to, accepted), (at, link))]);
                self.deliver(*clock, to, Event::Accepted { link: accepted, peer: node_of(at.0) });
                self.deliver(*clock + Network::DELAY, at, Event::Dialled { link });
            }
            Effect::CloseLink { link } => {
                if let Some((peer, link)) = self.links.remove(&(at, link)) {
                    self.links.remove(&(peer, link));
                    self.deliver(*clock + Network::DELAY, peer, Event::LinkClosed { link });
                }
            }
            Effect::Meta { token, request } => {
                match self.hosts[at.0].combiner.submit(at.1, token, *request) {
                    Combined::Send { request, waiters } => {
                        self.last_id += 1;
                        self.waiters.insert(self.last_id, (at.0, waiters));
                        let event =
                            ServiceEvent::Node { from: node_of(at.0), token: Token(self.last_id), request };
                        self.queue.push(*clock + METAD_DELAY, Step::Metad(event));
                    }
                    Combined::Wait { prompts } => {
                        for (shard, after) in prompts {
                            self.deliver(
                                *clock + SIBLING_DELAY,
                                (at.0, shard),
                                Event::HeartbeatWanted { after },
                            );
                        }
                    }
                }
            }
            Effect::ExportOpened { export, .. } => _ = self.open_exports.insert(export),
            Effect::ExportRefused { error, .. } => panic!("a volume could not be opened: {error}"),
            Effect::DriveFailed { failure, .. } => panic!("a drive has failed: {failure}"),
            Effect::Notice(Notice::Volume { notice: replication::Notice::Dropping { .. }, .. }) => {
                self.drops += 1
            }
            _ => {}
        }
    }

    fn send(&mut self, from: Address, clock: &mut Time, link: LinkId, bytes: Vec<u8>) {
        let Some(&(to, link)) = self.links.get(&(from, link)) else { return };
        let len = bytes.len();
        let buffer = Rc::new(bytes);
        if to.0 == from.0 {
            // Siblings share their buffers.
            let segment = Segment { link, buffer, range: 0..len, is_remote: false };
            return self.queue.push(*clock + SIBLING_DELAY, Step::Input(to, Input::Bytes(segment)));
        }
        for start in (0..len).step_by(SEGMENT) {
            let range = start..len.min(start + SEGMENT);
            *clock = *clock + self.hardware.cpu.network(range.len());
            let segment = Segment { link, buffer: buffer.clone(), range, is_remote: true };
            self.queue.push(*clock, Step::Transmit(from.0, to, segment));
        }
    }

    fn run_metad(&mut self, event: ServiceEvent) {
        let now = self.now;
        self.service.handle(now, wall_ms(now), &self.state, event);
        while let Some(effect) = self.service.poll() {
            match effect {
                ServiceEffect::Propose { proposal, command } => {
                    let (index, response) = self.commit(&command);
                    self.queue.push(now, Step::Metad(ServiceEvent::Applied { proposal, index, response }));
                    self.queue.push(now, Step::Metad(ServiceEvent::StateChanged));
                }
                ServiceEffect::RespondToNode { token, response, .. } => {
                    let (host, shards) = self.waiters.remove(&token.0).expect("metad responds once");
                    for (shard, token) in shards {
                        let event = Event::Meta { token, response: response.clone() };
                        self.deliver(now + METAD_DELAY, (host, shard), event);
                    }
                }
                ServiceEffect::Push { node, update } => {
                    for shard in 0..SHARDS {
                        self.deliver(
                            now + METAD_DELAY,
                            (index_of(node), shard),
                            Event::Watch(update.clone()),
                        );
                    }
                }
                ServiceEffect::RespondToAdmin { .. } => unreachable!("the site makes no calls"),
            }
        }
        let wake = self.service.next_wake().max(now);
        if wake < self.metad_timer {
            self.metad_timer = wake;
            self.queue.push(wake, Step::MetadTimer);
        }
    }
}
