//! Builds the cluster of a [`Shape`], and counts what happens in it.

use super::operations::{GUEST_HOST, OPERATIONS, PEER_HOST};
use super::{Cost, Dimension, Shape};
use crate::directed::Script;
use crate::scenario::{Latencies, Scenario};
use crate::workload::driver::RequestKind;
use crate::workload::guest::ClientState;
use crate::workload::layout::Layout;
use crate::world::{Failure, Phase, World};
use cluster::stored::DriveRetire;
use proto::Span;
use proto::bugs::{Bugs, Switches};
use proto::limits::{BLOCKS_PER_EXTENT, SCRUB_DEFAULT};

/// The longest virtual time for which a condition is awaited.
const PATIENCE: Span = Span::secs(300);
/// The time in which delayed flushes, checkpoints and reports follow an operation.
const AFTERMATH: Span = Span::secs(5);
/// The time over which the cost of an idle cluster is averaged.
const IDLE_SAMPLE: Span = Span::secs(3);

fn scenario(shape: Shape) -> Scenario {
    let mut scenario = Scenario::quiet(0);
    let (layout, mix) = scenario.volumes.remove(0);
    let families = 1..=shape.of(Dimension::Volumes);
    scenario.volumes = families.map(|family| (Layout { family, ..layout }, mix.clone())).collect();
    scenario.volumes[0].0.blocks = u64::from(shape.of(Dimension::Data) * BLOCKS_PER_EXTENT);
    scenario.redundancy.copies = vec![3; scenario.volumes.len()];
    scenario.sizing.large = Some(shape.of(Dimension::Size).into());
    scenario.points = shape.of(Dimension::History);
    scenario.rewind_window = Span::secs(86_400);
    // Every node has a replica, so all guests start on the first.
    scenario.guest_has_replica = Some(true);
    scenario.drives[PEER_HOST] = 2;
    scenario.journal = 8 << 20;
    scenario.scrub = SCRUB_DEFAULT;
    scenario.meta_delay = Span::millis(1);
    scenario.latency = Latencies {
        net_base: Span::micros(50),
        net_jitter: Span::micros(10),
        disk_write: Span::micros(60),
        disk_flush: Span::micros(500),
        stalls: 0,
    };
    scenario
}

/// Performs all operations, and returns their costs.
pub fn measure(shape: Shape, print: bool) -> Result<Vec<Cost>, Failure> {
    let script = Script::new(None, Switches::new(Bugs::NONE, Bugs::NONE));
    let mut world = World::new(scenario(shape), script, print);
    // The second drive stays empty until the first is drained, so that each of them has all replicas in its turn.
    world.metad.apply_directly(DriveRetire { drive: world.hosts[PEER_HOST].disks[1].id, retire: true });
    world.run_until(|world| world.phase != Phase::Setup)?;
    world.phase = Phase::Measuring;
    world.attach(GUEST_HOST, false)?;
    let count = u64::from(BLOCKS_PER_EXTENT);
    // The ageing has written to the first two extents. Overwriting them would hide their history from reads.
    for extent in 2..u64::from(shape.of(Dimension::Data)) {
        world.request(RequestKind::Write { first: extent * count, count })?;
    }
    world.switch_history(true);
    world.settle()?;

    let mut costs = Vec::new();
    for operation in OPERATIONS {
        world.trace.note(world.now, || format!("OPERATION {}", operation.name));
        let cost = world.cost_of(operation.run);
        costs.push(cost.map_err(|failure| Failure {
            detail: format!("{}: {}", operation.name, failure.detail),
            ..failure
        })?);
    }
    world.check_all_stores();
    Ok(costs)
}

impl World {
    fn cost_of(&mut self, operation: fn(&mut World) -> Result<(), Failure>) -> Result<Cost, Failure> {
        // The point for the previous operation's writes is not a cost of this one.
        self.skip_to_next_minute();
        self.settle()?;
        let before_idle = self.totals();
        self.run_for(IDLE_SAMPLE)?;

        let before = self.totals();
        let start = self.now;
        self.properties.spent.peak = 0;
        operation(self)?;
        self.settle()?;

        let after = self.totals();
        let counts = std::array::from_fn(|count| {
            let idle = (before[count] - before_idle[count]) * self.now.since(start).as_millis()
                / IDLE_SAMPLE.as_millis();
            (after[count] - before[count]).saturating_sub(idle)
        });
        let spent = &self.properties.spent;
        Ok(Cost { counts, peak: spent.peak, peak_step: spent.peak_step.clone() })
    }

    /// Returns the counts since the start, in the order of [`super::COUNTS`].
    fn totals(&self) -> [u64; 4] {
        let spent = &self.properties.spent;
        [spent.total, spent.messages, self.metad.state.applied().0, spent.drive_ios]
    }

    pub(super) fn run_until(&mut self, condition: impl Fn(&World) -> bool) -> Result<(), Failure> {
        let deadline = self.now + PATIENCE;
        while self.failure.is_none() && !condition(self) {
            self.handle_next_event();
            if self.now > deadline {
                self.fail("LIVE", "the operation has not finished".into());
            }
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    pub(super) fn run_for(&mut self, time: Span) -> Result<(), Failure> {
        let end = self.now + time;
        self.run_until(|world| world.now >= end)
    }

    /// Runs until the cluster is healthy, and has no work left.
    pub(super) fn settle(&mut self) -> Result<(), Failure> {
        self.run_until(|world| {
            let state = &world.metad.state;
            let mut stores = (0..world.hosts.len()).flat_map(|host| world.stores(host));
            state.index().unhealthy.is_empty()
                && state.index().sealing.is_empty()
                && state.pending_lists().is_empty()
                && state.garbage_drives().is_empty()
                && state.drives_down().is_empty()
                && stores.all(|(_, store)| store.uncompared().is_empty())
        })?;
        self.run_for(AFTERMATH)
    }

    /// Starts a guest of the first volume, unless it has one, and waits until it is served.
    pub(super) fn attach(&mut self, host: usize, force: bool) -> Result<(), Failure> {
        self.volumes[0].keep_detached = false;
        self.guest_attach(0, Some(host), force);
        self.run_until(|world| {
            world.volumes[0].current_client().is_some_and(|client| client.state == ClientState::Open)
        })
    }

    /// Issues a request of the first volume's guest, and waits for its result.
    pub(super) fn request(&mut self, kind: RequestKind) -> Result<(), Failure> {
        let client = self.volumes[0].clients.len() - 1;
        self.issue_request(0, client, kind);
        self.run_until(|world| world.volumes[0].clients[client].pending_count() == 0)
    }
}
