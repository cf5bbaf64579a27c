//! The main loop: one virtual clock and one queue of scheduled events.
//!
//! `World` owns all state of a run. The other modules add methods to it for the events that they handle. A
//! run passes through the phases of `Phase`: it injects faults, stops them, and then requires the cluster to
//! recover on its own. The first violated property ends the run.
//!
//! An event addressed to a process carries that process's `run_id`, and is dropped if the process has since
//! been restarted.

pub mod describe;
pub mod queue;
mod setup;
mod trace;

use crate::cluster::cache::Caches;
use crate::cluster::disk::{Disk, DiskLatency};
use crate::cluster::host::{Clock, Host, Input, Interruption};
use crate::cluster::metad::{Metad, MetadEvent};
use crate::cluster::net::{ConnId, HostIndex, Net, Transit, node_of};
use crate::counts::{Counts, Property};
use crate::directed::Script;
use crate::faults::FaultStep;
use crate::faults::blackout::Blackout;
use crate::faults::corruption::Corruption;
use crate::faults::damage::DamageTracker;
use crate::faults::promise::Promise;
use crate::properties::PropertyState;
use crate::rng::Rng;
use crate::scenario::Scenario;
use crate::workload::ageing::Ageing;
use crate::workload::guest::Volume;
use crate::workload::operator::Snapshots;
use crate::workload::publications::Device;
use crate::workload::readers::Readers;
use crate::workload::shares::{ShareEvent, Shares};
use crate::world::describe::Headline;
use crate::world::queue::Queue;
use crate::world::trace::Trace;
use fake_drive::Medium;
use history_checker::{Checker, Entry, VolumeNumber};
use node::{Event, LinkId};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::work::Work;
use proto::{BranchId, DriveId, Epoch, Span, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use store::IoId;

/// An event in the simulator's queue.
#[derive(Debug)]
pub enum Scheduled {
    /// Delivers an event or received bytes to a node.
    Input {
        host: HostIndex,
        run_id: u64,
        input: Input,
    },
    /// A drive completes an I/O.
    Io {
        host: HostIndex,
        run_id: u64,
        disk: usize,
        io: IoId,
    },
    /// Bytes or a close notification arrive at one end of a connection.
    Net(Transit),
    /// A connection attempt reaches the target machine.
    Dial {
        host: HostIndex,
        run_id: u64,
        link: LinkId,
        to: HostIndex,
        shard: u8,
    },
    /// A node's event loop iteration ends.
    IterationEnd {
        host: HostIndex,
        run_id: u64,
    },
    /// A node's timer fires.
    Wake {
        host: HostIndex,
        run_id: u64,
        at: Time,
    },
    /// Starts blockd, after powering the machine on if necessary.
    Start {
        host: HostIndex,
    },
    /// A guest issues its next burst of requests.
    Guest {
        volume: usize,
    },
    /// A guest tries to attach its volume on `host`, or on a random host if that is `None`.
    Attach {
        volume: usize,
        host: Option<HostIndex>,
        force: bool,
    },
    /// A displaced client closes its export.
    CloseDisplaced {
        volume: usize,
        client: u32,
    },
    Metad(MetadEvent),
    /// The first volume continues to age.
    Ageing,
    /// The operator issues the next command.
    Operator,
    /// The next step of an admin operation that requires a detached volume.
    OfflineOp {
        volume: usize,
    },
    /// The next step of a live migration.
    Migration {
        volume: usize,
    },
    /// Kubernetes and its hosts act.
    Publications,
    Shares(ShareEvent),
    /// The script of a directed scenario continues, unless it has already left this position.
    Script {
        position: usize,
    },
    /// Injects a randomly chosen fault.
    Fault,
    /// Injects a fault shortly after a session has started serving.
    FollowUpFault {
        host: HostIndex,
    },
    /// A connection breaks. Each end detects the break after its own delay.
    Break {
        conn: ConnId,
        detect_after: [Span; 2],
    },
    /// A guest reads or rewrites a block that it recently wrote with FUA.
    Revisit {
        volume: usize,
        client: u32,
        block: u64,
        writes: bool,
    },
    /// Partitions a host from all other hosts and from metad.
    Isolate {
        host: HostIndex,
    },
    /// A machine loses power.
    PowerLoss {
        host: HostIndex,
    },
    /// Ends a fault, or performs the next step of the operator's response to one.
    FaultStep(FaultStep),
    /// Runs the periodic checks and advances the phase.
    PeriodicCheck,
}

/// The phases of a run, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The cluster and its volumes are being created.
    Setup,
    /// The workload runs while faults are injected.
    Faults,
    /// Faults have stopped. All requests must complete and all replicas must be in-sync by `until`.
    Recovery {
        until: Time,
    },
    /// Every volume is read one last time. The reads must complete by `until`.
    FinalRead {
        until: Time,
    },
    Done,
    /// Follows the setup if `costs` drives the cluster. There are no random requests, faults or periodic checks.
    Measuring,
}

/// The property violation that ended a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The property's code, such as `LIN`, or `ASSERT` for a panic.
    pub property: &'static str,
    /// A description of the violation.
    pub detail: String,
}

/// The complete state of one simulated run.
pub struct World {
    pub now: Time,
    pub scenario: Scenario,
    pub script: Script,
    pub rng: Rng,
    pub queue: Queue<Scheduled>,
    pub hosts: Vec<Host>,
    pub net: Net,
    pub metad: Metad,
    /// Every volume that has existed in this run. Entries are never removed, so an index identifies a volume.
    pub volumes: Vec<Volume>,
    /// The data key of each encrypted volume, by name.
    pub keys: proto::Map<String, proto::keys::DataKeyId>,
    /// The names of the volumes for which the operator has ever requested compression.
    pub compressed: BTreeSet<String>,
    pub caches: Caches,
    pub checker: Checker,
    pub damage: DamageTracker,
    pub corruption: Corruption,
    pub blackout: Blackout,
    pub promise: Promise,
    /// The branches in which a comparison has had no winner, each with the epoch of the session that found this.
    pub undecided: BTreeMap<BranchId, Epoch>,
    /// Whether the operator has had to wait for the plan of a rescue.
    pub has_awaited_plan: bool,
    /// The branches of the volumes that have lost every copy of some chunk.
    pub abandoned: BTreeSet<BranchId>,
    pub properties: PropertyState,
    pub snapshots: Snapshots,
    pub ageing: Ageing,
    pub readers: Readers,
    /// Every block device that a Kubernetes host or a share daemon has had in this run.
    pub devices: Vec<Device>,
    /// Requests of Kubernetes that a hung metad holds, each with the time at which it forwards them.
    pub late_requests: Vec<(Time, cluster::Request)>,
    pub shares: Shares,
    pub counts: Counts,
    pub trace: Trace,
    pub phase: Phase,
    pub faults_left: u64,
    /// The end of the surge with which the fault phase begins. See `properties::load`.
    pub surge_until: Time,
    /// The number of guest requests issued so far.
    pub operations: u64,
    pub failure: Option<Failure>,
    /// The number of events handled since virtual time last advanced.
    events_this_instant: u64,
    /// The block selected with `--watch`, as (volume index, chunk, block).
    pub watch: Option<(usize, u32, u32)>,
    /// The last printed state of the watched block on each host.
    watched: BTreeMap<HostIndex, String>,
}

/// The virtual time at which a run starts.
const START: Time = Time(1_000_000_000);

/// More events than this at one instant indicate a livelock.
const EVENTS_PER_INSTANT_MAX: u64 = 100_000;

/// A node that wakes more often than this within a millisecond, without producing an effect, is busy-looping.
const IDLE_WAKES_MAX: u32 = 100;

/// The same with [`proto::work::ShortSteps`], where work that a real node does in one step can take hundreds. A loop
/// that does not end wakes about 2,000 times per millisecond.
const IDLE_WAKES_MAX_WITH_SHORT_STEPS: u32 = 1000;

impl World {
    pub fn new(scenario: Scenario, script: Script, print: bool) -> World {
        let mut rng = Rng::new(scenario.seed ^ 0x5eed);
        let hosts = (0..scenario.nodes).map(|i| create_host(i, &scenario, &mut rng)).collect();
        let volumes = scenario.volumes.iter().map(|(layout, mix)| {
            let name = format!("vol{}", layout.family);
            Volume::new(
                name,
                VolumeNumber(layout.family),
                *layout,
                mix.clone(),
                scenario.small_drives && !scenario.data_fits,
            )
        });
        let mut world = World {
            now: START,
            volumes: volumes.collect(),
            keys: proto::Map::default(),
            compressed: BTreeSet::new(),
            net: Net::new(scenario.latency.net_base, scenario.latency.net_jitter, scenario.bandwidth),
            metad: Metad::new(&scenario, rng.fork()),
            queue: Queue::default(),
            hosts,
            caches: Caches::default(),
            checker: Checker::default(),
            damage: DamageTracker::default(),
            corruption: Corruption::default(),
            blackout: Blackout::default(),
            promise: Promise::default(),
            undecided: BTreeMap::new(),
            has_awaited_plan: false,
            abandoned: BTreeSet::new(),
            properties: PropertyState::default(),
            snapshots: Snapshots::default(),
            ageing: Ageing::default(),
            readers: Readers::default(),
            devices: vec![],
            late_requests: vec![],
            shares: Shares::default(),
            counts: Counts::default(),
            trace: Trace::new(print),
            phase: Phase::Setup,
            faults_left: scenario.fault_count,
            surge_until: Time::ZERO,
            operations: 0,
            failure: None,
            events_this_instant: 0,
            watch: None,
            watched: BTreeMap::new(),
            scenario,
            script,
            rng,
        };
        world.create_cluster();
        world
    }

    /// Handles events until the run is complete or a property is violated.
    pub fn run(&mut self) {
        while self.phase != Phase::Done && self.failure.is_none() {
            self.handle_next_event();
        }
        self.count_used_chunks();
        self.counts.checked(Property::Lin, self.checker.counts.linearizable);
        self.counts.checked(Property::Eio, self.checker.counts.errors_forbidden);
        self.counts.checked(Property::Clones, self.checker.counts.initial_values);
        self.counts.checked(Property::Flush, self.checker.counts.flush + self.checker.counts.flushes);
    }

    pub fn handle_next_event(&mut self) {
        let Some((at, event)) = self.queue.pop() else {
            return self.fail("LIVE", "the event queue ran empty".into());
        };
        debug_assert!(at >= self.now, "virtual time must not go backwards");
        self.events_this_instant = if at == self.now { self.events_this_instant + 1 } else { 0 };
        if self.events_this_instant > EVENTS_PER_INSTANT_MAX {
            return self.fail("LIVE", format!("livelock: virtual time does not advance at {event:?}"));
        }
        self.now = at;
        self.dispatch(event);
        self.observe_switch();
    }

    /// Records a property violation. Only the first one is kept.
    pub fn fail(&mut self, property: &'static str, detail: String) {
        if self.failure.is_none() {
            self.trace.note(self.now, || format!("FAILED {property}: {detail}"));
            self.failure = Some(Failure { property, detail });
        }
    }

    /// Passes a history entry to the checker, and fails the run if the entry violates a rule.
    pub fn record(&mut self, entry: Entry) {
        self.trace.note(self.now, || format!("checker <- {entry:?}"));
        self.properties.losses.note_write(&entry);
        if let Err(v) = self.checker.record(entry)
            && !self.judge_beyond_promise(&v)
        {
            let property = match v.rule {
                history_checker::Rule::Linearizable | history_checker::Rule::Torn => "LIN",
                history_checker::Rule::Flush => "FLUSH",
                history_checker::Rule::Snapshot => "CUT",
                history_checker::Rule::Error => "EIO",
                history_checker::Rule::Log => "LOG",
            };
            self.fail(property, v.to_string());
        }
    }

    pub fn schedule(&mut self, after: Span, event: Scheduled) {
        self.queue.push(self.now + after, event);
    }

    pub fn schedule_step(&mut self, after: Span, step: FaultStep) {
        self.schedule(after, Scheduled::FaultStep(step));
    }

    pub fn schedule_metad(&mut self, after: Span, event: MetadEvent) {
        self.schedule(after, Scheduled::Metad(event));
    }

    /// Schedules an event for the process that `host` and `run_id` identify.
    pub fn schedule_event(&mut self, after: Span, host: HostIndex, run_id: u64, event: Event) {
        self.schedule(after, Scheduled::Input { host, run_id, input: Input::Event(event) });
    }

    /// Schedules the deliveries that a method of `Net` returned.
    pub fn schedule_transits(&mut self, transits: impl IntoIterator<Item = (Time, Transit)>) {
        for (at, transit) in transits {
            self.queue.push(at, Scheduled::Net(transit));
        }
    }

    fn dispatch(&mut self, event: Scheduled) {
        match event {
            Scheduled::Input { host, run_id, input } => self.input(host, run_id, input),
            Scheduled::Io { host, run_id, disk, io } => self.io_done(host, run_id, disk, io),
            Scheduled::Net(transit) => self.transit(transit),
            Scheduled::Dial { host, run_id, link, to, shard } => {
                self.dial_arrives(host, run_id, link, (to, shard))
            }
            Scheduled::IterationEnd { host, run_id } => self.end_iteration(host, run_id),
            Scheduled::Wake { host, run_id, at } => self.wake(host, run_id, at),
            // An earlier fault may have scheduled this start. The end of the blackout starts the host instead.
            Scheduled::Start { host } if self.blackout.keeps_off(host) => {}
            Scheduled::Start { host } => self.start(host),
            Scheduled::Guest { volume } => self.guest_step(volume),
            Scheduled::Attach { volume, host, force } => self.guest_attach(volume, host, force),
            Scheduled::CloseDisplaced { volume, client } => self.close_displaced_client(volume, client),
            Scheduled::Metad(event) => self.handle_metad_event(event),
            Scheduled::Ageing => self.ageing_step(),
            Scheduled::Operator => self.operator_step(),
            Scheduled::OfflineOp { volume } => self.offline_op_step(volume),
            Scheduled::Migration { volume } => self.migration_step(volume),
            Scheduled::Publications => self.publication_step(),
            Scheduled::Shares(event) => self.handle_share_event(event),
            Scheduled::Script { position } => self.continue_script(position),
            Scheduled::Fault => self.inject_fault(),
            Scheduled::FollowUpFault { host } => self.follow_up_fault(host),
            Scheduled::Break { conn, detect_after } => self.connection_breaks(conn, detect_after),
            Scheduled::PowerLoss { host } => self.inject_power_loss(host),
            Scheduled::Isolate { host } => self.isolate_host(host),
            Scheduled::Revisit { volume, client, block, writes } => {
                self.revisit_block(volume, client, block, writes)
            }
            Scheduled::FaultStep(step) => self.run_fault_step(step),
            Scheduled::PeriodicCheck => self.periodic_check(),
        }
    }

    /// Delivers an input to a process. Inputs for a stopped process are queued until it resumes.
    pub fn input(&mut self, host: HostIndex, run_id: u64, input: Input) {
        let machine = &mut self.hosts[host];
        if machine.run_id != run_id || machine.node.is_none() {
            return;
        }
        if machine.stopped {
            machine.inbox.push_back(input);
            return;
        }
        self.deliver(host, input);
    }

    fn deliver(&mut self, host: HostIndex, input: Input) {
        let now = self.now;
        let machine = &mut self.hosts[host];
        let local = machine.clock.local(now);
        let Some(node) = machine.node.as_mut() else { return };
        let words = || match &input {
            Input::Event(e) => format!("n{} <- {}", host + 1, describe::event(e)),
            Input::Bytes { link, bytes: b, .. } => {
                format!("n{} <- {} bytes on {link:?}:{}", host + 1, b.len(), describe::frames(b))
            }
        };
        self.trace.step(now, 100 + host as u64, code(&input), words);
        let turn = matches!(input, Input::Event(Event::IterationEnd));
        let mut sent = None;
        match input {
            Input::Event(e) => {
                let headline = Headline::of(&e);
                let ((), work) = Work::measure(|| node.handle(local, e));
                self.check_budget(work, || format!("n{} <- {headline}", host + 1));
            }
            Input::Bytes { link, bytes, from } => {
                let ((), work) = Work::measure(|| node.receive(local, link, &bytes));
                self.check_budget(work, || {
                    format!("n{} <- frames{:.200}", host + 1, describe::frames(&bytes))
                });
                sent = Some((from, bytes));
            }
        }
        let machine = &mut self.hosts[host];
        if !turn && !machine.iteration_pending {
            machine.iteration_pending = true;
            let after = Span(machine.rng.below(self.scenario.iteration_max.0 + 1));
            let run_id = machine.run_id;
            self.schedule(after, Scheduled::IterationEnd { host, run_id });
        }
        // Return the buffer to its sender, as the real I/O layer does after a send.
        if let Some((from, buffer)) = sent
            && let Some(sender) = self.hosts[from].node.as_mut()
        {
            sender.recycle(buffer);
        }
        self.drain(host);
        if self.watch.is_some() {
            self.print_watched(host);
        }
    }

    /// Lists the generations in which a replica stores the block's extent. All-zero extents follow in
    /// brackets.
    fn layers(
        &self,
        location: proto::ReplicaLocation,
        branch: BranchId,
        chunk: proto::ChunkIndex,
        block: u32,
    ) -> String {
        let Some(store) = self.store(crate::cluster::net::index_of(location.node), location.drive) else {
            return String::new();
        };
        let of = |all: Vec<(u32, proto::Generation)>| {
            all.into_iter()
                .filter(|e| e.0 == block / BLOCKS_PER_EXTENT)
                .map(|e| e.1.to_string())
                .collect::<Vec<_>>()
        };
        format!(
            "{} [{}]",
            of(store.extents(branch, chunk)).join(" "),
            of(store.zero_extents(branch, chunk)).join(" ")
        )
    }

    /// Prints the watched block's state on this host if it has changed.
    fn print_watched(&mut self, host: HostIndex) {
        let Some((v, chunk, block)) = self.watch else { return };
        let chunk = proto::ChunkIndex(chunk);
        let Some(branch) = self.branch_of(v) else { return };
        let Some(c) = self.metad.configuration(branch, chunk) else { return };
        let Some(m) = c.members.iter().find(|m| crate::cluster::net::index_of(m.location.node) == host)
        else {
            return;
        };
        let text = match self.stored_block(m.location, branch, chunk, block) {
            Some(held) => {
                let by = self.properties.writer_of(v, chunk, block, held);
                format!("{held:?} ({by}), {}", self.layers(m.location, branch, chunk, block))
            }
            None => "nothing".into(),
        };
        if self.watched.get(&host) != Some(&text) {
            self.trace
                .note(self.now, || format!("WATCH n{} {branch} {chunk} block {block}: {text}", host + 1));
            self.watched.insert(host, text);
        }
    }

    /// Performs a node's pending effects in order. A scheduled failure can interrupt it between any two.
    pub fn drain(&mut self, host: HostIndex) {
        loop {
            let machine = &mut self.hosts[host];
            if machine.stopped {
                machine.effects_pending = true;
                return;
            }
            let Some(node) = machine.node.as_mut() else { return };
            let (effect, work) = Work::measure(|| node.poll(machine.clock.local(self.now)));
            self.check_budget(work, || format!("n{} <- an event from one shard to another", host + 1));
            let Some(effect) = effect else { break };
            let machine = &mut self.hosts[host];
            machine.idle_wakes.1 = 0;
            let pending_failure = machine.pending_failure.as_mut().map(|(left, end)| {
                *left = left.saturating_sub(1);
                (*left, *end)
            });
            self.perform(host, effect);
            if let Some((0, end)) = pending_failure {
                self.hosts[host].pending_failure = None;
                self.interrupt(host, end);
            }
            if self.failure.is_some() {
                return;
            }
        }
        self.hosts[host].effects_pending = false;
        self.schedule_wake(host);
    }

    fn interrupt(&mut self, host: HostIndex, end: Interruption) {
        match end {
            Interruption::Crash => self.crash(host, true),
            Interruption::Stop => self.stop(host, true),
            Interruption::Power => self.inject_power_loss(host),
        }
    }

    fn schedule_wake(&mut self, host: HostIndex) {
        let machine = &mut self.hosts[host];
        if machine.iteration_pending {
            return; // As in blockd, the iteration ends before the timer is set.
        }
        let Some(node) = machine.node.as_ref() else { return };
        let (wake, work) = Work::measure(|| node.next_wake());
        let at = machine.clock.global(wake).max(self.now);
        if at < machine.wake {
            machine.wake = at;
            let run_id = machine.run_id;
            self.queue.push(at, Scheduled::Wake { host, run_id, at });
        }
        self.check_budget(work, || format!("the search for the next timer of n{}", host + 1));
    }

    fn wake(&mut self, host: HostIndex, run_id: u64, at: Time) {
        let machine = &mut self.hosts[host];
        if machine.run_id != run_id || machine.wake != at {
            return;
        }
        machine.wake = Time::NEVER;
        let Some(node) = machine.node.as_ref() else { return };
        if machine.stopped {
            return; // The process checks its timers when it resumes.
        }
        if node.next_wake() <= machine.clock.local(self.now) {
            if self.now.since(machine.idle_wakes.0) > Span::millis(1) {
                machine.idle_wakes = (self.now, 0);
            }
            machine.idle_wakes.1 += 1;
            let has_short_steps = proto::work::step_size(usize::MAX) < usize::MAX;
            let limit = if has_short_steps { IDLE_WAKES_MAX_WITH_SHORT_STEPS } else { IDLE_WAKES_MAX };
            if machine.idle_wakes.1 > limit {
                return self.fail(
                    "LIVE",
                    format!("n{} is busy-looping: it keeps waking without an effect", host + 1),
                );
            }
            self.deliver(host, Input::Event(Event::Wake));
        } else {
            self.schedule_wake(host);
        }
    }

    fn end_iteration(&mut self, host: HostIndex, run_id: u64) {
        let machine = &mut self.hosts[host];
        if machine.run_id != run_id || !machine.runs() {
            return;
        }
        if machine.stopped {
            return; // `iteration_pending` stays set, so the iteration ends after the process resumes.
        }
        machine.iteration_pending = false;
        self.deliver(host, Input::Event(Event::IterationEnd));
    }

    /// Resumes a stopped process. Its remaining effects run first, then its queued inputs. Its timer fires
    /// either before or after those inputs, at random.
    pub fn resume(&mut self, host: HostIndex) {
        let machine = &mut self.hosts[host];
        if !machine.stopped {
            return;
        }
        machine.stopped = false;
        let held: VecDeque<Input> = std::mem::take(&mut machine.inbox);
        let run_id = machine.run_id;
        let turn = std::mem::take(&mut machine.iteration_pending);
        if machine.effects_pending {
            self.drain(host);
        }
        let wake_first = self.rng.permille(500);
        if wake_first {
            self.deliver(host, Input::Event(Event::Wake));
        }
        for input in held {
            self.input(host, run_id, input);
        }
        if turn {
            self.input(host, run_id, Input::Event(Event::IterationEnd));
        }
        self.hosts[host].wake = Time::NEVER;
        self.schedule_wake(host);
    }

    fn io_done(&mut self, host: HostIndex, run_id: u64, disk: usize, io: IoId) {
        let machine = &mut self.hosts[host];
        if machine.run_id != run_id || !machine.runs() {
            return;
        }
        let d = &mut machine.disks[disk];
        let mut result = d.medium.complete(io);
        let has_read_error = d.failing_reads.remove(&io);
        if has_read_error {
            d.last_failed_read = self.now;
        }
        if d.failing || has_read_error || d.bad_sectors.fails(io) {
            result = store::IoResult::Failed(5);
        }
        self.apply_write_fault(host, disk, io);
        let handle = self.hosts[host].disks[disk].handle;
        self.input(host, run_id, Input::Event(Event::Io { handle, io, result }));
    }

    fn transit(&mut self, transit: Transit) {
        match transit {
            Transit::Bytes { conn, end, bytes } => {
                let Some(e) = self.net.end(conn, end) else { return };
                if self.net.is_late(conn) {
                    self.counts.fault(crate::counts::Fault::LateBytes);
                }
                let from = self.net.sender(conn, end);
                self.input(e.host, e.run_id, Input::Bytes { link: e.link, bytes, from });
            }
            Transit::Close { conn, end } => {
                let Some(e) = self.net.end(conn, end) else { return };
                self.net.mark_closed(conn, end);
                self.input(e.host, e.run_id, Input::Event(Event::LinkClosed { link: e.link }));
            }
        }
    }
}

/// Returns the input's contribution to the trace digest.
fn code(input: &Input) -> u64 {
    match input {
        Input::Event(e) => describe::code(e),
        Input::Bytes { link, bytes, .. } => (link.0 << 24) ^ bytes.len() as u64,
    }
}

fn create_host(index: usize, scenario: &Scenario, rng: &mut Rng) -> Host {
    let mut rng = rng.fork();
    let latency = DiskLatency {
        write: scenario.latency.disk_write,
        flush: scenario.latency.disk_flush,
        stalls: scenario.latency.stalls,
    };
    let id = |i: usize| DriveId((index as u64 + 1) * 100 + i as u64);
    let disk = |i| Disk::new(id(i), Medium::new(scenario.drive(index), !scenario.no_cache[index]), latency);
    Host {
        id: node_of(index),
        powered: true,
        node: None,
        run_id: 0,
        processes: 0,
        boot: boot_id(&mut rng),
        clock: Clock::new(Time::ZERO, rng.within(1_000_000_000, 9_000_000_000), scenario.drift[index]),
        disks: (0..scenario.drives[index]).map(disk).collect(),
        retries: node::DriveRetries::default(),
        stopped: false,
        inbox: VecDeque::new(),
        effects_pending: false,
        pending_failure: None,
        iteration_pending: false,
        last_fault: Time::ZERO,
        wake: Time::NEVER,
        idle_wakes: (Time::ZERO, 0),
        rng,
    }
}

/// Draws a random kernel boot ID.
pub fn boot_id(rng: &mut Rng) -> [u8; 16] {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&rng.next().to_le_bytes());
    id[8..].copy_from_slice(&rng.next().to_le_bytes());
    id
}
