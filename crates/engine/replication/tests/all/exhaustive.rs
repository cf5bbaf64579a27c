//! An exhaustive search of all event orders in a small scope: one chunk, two blocks, three replicas, up to
//! two sessions and at most one fault. It complements the random walks and the simulator, which sample longer
//! runs.
//!
//! The search tries every enabled move in every state and checks the invariants after each. The clock stands
//! still, so no timeout fires. A state without moves is then run with the clock, and must settle. States are
//! identified by a hash of their components' `Debug` output.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proto::bugs::{Bug, Switches};
use proto::collections::Set;
use proto::control::SessionKind;
use proto::*;
use world::guest::{read_op, write_op};
use world::history::Kind;
use world::metad::Metad;
use world::*;

/// A guest request. Writes and reads name a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Op {
    Write(u64),
    Read(u64),
    Flush,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// The node's connections break, lose their frames, and are reestablished.
    Break,
    /// The node's process restarts, which kills any session on it.
    Restart,
    /// The node loses power: it restarts and may lose unflushed writes.
    Power,
}

/// The guest's requests to the first session, and to the second session if there is one.
type Scripts = (&'static [Op], Option<&'static [Op]>);

/// The bounds of one search.
#[derive(Clone, Copy)]
struct Scope {
    /// The guest's requests, which each session receives in order.
    scripts: Scripts,
    /// The possible faults, as (fault, node). At most one occurs in a run.
    faults: &'static [(Fault, u32)],
}

impl Scope {
    fn of(&self, session: usize) -> &'static [Op] {
        if session == 0 { self.scripts.0 } else { self.scripts.1.unwrap_or_default() }
    }
}

/// A transition between states. The first `usize` is always the index of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Move {
    /// The guest submits the request with this position in its script.
    Submit(usize, usize),
    ToReplica(usize, NodeId),
    ToSession(usize, NodeId),
    /// The drive advances a flush, a fence or a resync.
    Drive(NodeId),
    /// metad handles the session's oldest request.
    Meta(usize),
    /// A second session attaches on node 2.
    Attach,
    Fault(Fault, NodeId),
}

#[derive(Clone)]
struct State {
    world: World,
    /// A hash of the sequence of moves that affected each component: two sessions, three nodes, metad and the
    /// guest. Equal hashes imply equal states, however the components were interleaved. This detects most
    /// duplicates much more cheaply than `key`.
    input_hashes: [u64; 7],
    /// The number of requests submitted to each session.
    submitted: [usize; 2],
    faults: usize,
}

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The indexes of metad and the guest in `input_hashes`.
const METAD: usize = 5;
const GUEST: usize = 6;

impl State {
    fn new() -> State {
        let mut world = World::new(1, 3, Metad::with_chunks(1));
        world.start_guest(1);
        State { world, input_hashes: [0; 7], submitted: [0; 2], faults: 0 }
    }

    /// Returns the enabled moves.
    fn moves(&self, scope: &Scope) -> Vec<Move> {
        let world = &self.world;
        let mut all = Vec::new();
        for host in (0..world.hosts.len()).filter(|&host| world.hosts[host].closed.is_none()) {
            if self.submitted[host] < scope.of(host).len() {
                all.push(Move::Submit(host, self.submitted[host]));
            }
            if world.meta_requests.iter().any(|q| q.0 == host) {
                all.push(Move::Meta(host));
            }
            for n in NODES {
                let link = &world.hosts[host].links[&n];
                if !link.to_replica.is_empty() {
                    all.push(Move::ToReplica(host, n));
                }
                if !link.to_session.is_empty() {
                    all.push(Move::ToSession(host, n));
                }
            }
        }
        for n in NODES {
            let d = &world.nodes[&n].drives[0];
            let older = |o: &Host| d.fencing.is_some_and(|f| o.epoch < f.2) && o.leases.0.contains(&n);
            let fences = d.fencing.is_some() && !world.hosts.iter().any(older);
            if fences
                || d.flush.is_some()
                || !d.flush_wanted.is_empty()
                || d.attempts.values().any(|a| a.fetching)
            {
                all.push(Move::Drive(n));
            }
        }
        if world.hosts.len() == 1 && scope.scripts.1.is_some() {
            all.push(Move::Attach);
        }
        if self.faults == 0 {
            all.extend(scope.faults.iter().map(|(f, n)| Move::Fault(*f, NodeId(*n))));
        }
        all
    }

    /// Performs a move and updates the hashes of the components that it affected.
    fn apply(&mut self, scope: &Scope, m: Move) {
        let node = |n: NodeId| 1 + n.0 as usize;
        let resyncing = self.world.nodes.values().any(|n| !n.drives[0].attempts.is_empty());
        let mut parts: Vec<usize> = match m {
            Move::Submit(host, _) | Move::ToSession(host, _) => vec![host],
            Move::ToReplica(host, n) => {
                if host == 0 {
                    vec![node(n)]
                } else {
                    vec![host, node(n)]
                }
            }
            Move::Drive(n) if !resyncing => vec![node(n)],
            Move::Meta(host) => vec![host, METAD],
            Move::Drive(_) | Move::Attach | Move::Fault(..) => (0..=METAD).collect(),
        };
        let before = self.indirect_state();
        self.perform(scope, m);
        self.update_leases();
        let after = self.indirect_state();
        parts.extend((0..2).filter(|&host| before.0.get(host) != after.0.get(host)));
        parts.extend((before.1 != after.1).then_some(GUEST));
        parts.sort_unstable();
        parts.dedup();
        for part in parts {
            self.input_hashes[part] = fingerprint(&mut format!("{:x} {m:?}", self.input_hashes[part]));
        }
    }

    /// Returns the state that a move can change indirectly: whether each session is open, its leases, and the
    /// length of the guest's history.
    fn indirect_state(&self) -> (Vec<(bool, Vec<NodeId>)>, u64) {
        let world = &self.world;
        let of = |host: &Host| (host.closed.is_none(), host.leases.0.iter().copied().collect());
        (world.hosts.iter().map(of).collect(), world.history.event_count())
    }

    fn perform(&mut self, scope: &Scope, m: Move) {
        let world = &mut self.world;
        match m {
            Move::Submit(host, i) => {
                self.submitted[host] += 1;
                submit(world, host, scope.of(host)[i], (10 * host + i + 1) as u64);
            }
            Move::ToReplica(host, n) => {
                world.deliver_to_replica(host, n);
                // To limit the search, the second session receives replies immediately. The interesting
                // orders are those of its requests relative to the first session's writes.
                if host == 1 {
                    (0..2).for_each(|_| world.drive_steps(n));
                    while world.deliver_to_session(host, n) {}
                }
            }
            Move::ToSession(host, n) => {
                world.deliver_to_session(host, n);
            }
            Move::Drive(n) => world.drive_steps(n),
            Move::Meta(host) => {
                let first = world
                    .meta_requests
                    .iter()
                    .position(|q| q.0 == host)
                    .expect("the session has a pending request");
                let request = world.meta_requests.remove(first).expect("the index is valid");
                let others = std::mem::take(&mut world.meta_requests);
                world.meta_requests.push_back(request);
                world.metad_step(false);
                let new = std::mem::replace(&mut world.meta_requests, others);
                world.meta_requests.extend(new);
            }
            Move::Attach => {
                world.attach(NodeId(2), SessionKind::Guest);
                NODES.into_iter().for_each(|n| world.connect(1, n));
            }
            Move::Fault(fault, n) => {
                self.faults += 1;
                inject_fault(world, fault, n);
            }
        }
    }

    /// Grants leases as early as possible. Revokes them when a newer session fences the node, and notifies
    /// the older session.
    fn update_leases(&mut self) {
        let world = &mut self.world;
        for host in 0..world.hosts.len() {
            for n in NODES {
                let epoch = world.hosts[host].epoch;
                if world.nodes[&n].drives[0].fencing.is_some_and(|f| f.2 > epoch) {
                    world.hosts[host].leases.0.remove(&n);
                }
                let newer = world.nodes[&n].drives[0].epoch;
                if newer > epoch && world.hosts[host].closed.is_none() {
                    world.event(host, Event::Revoked { node: n, epoch: newer });
                }
                world.grant(host, n);
            }
        }
    }

    /// Returns a hash of the entire state.
    fn key(&self) -> u64 {
        let world = &self.world;
        // `write!` is four times slower than `format!` here in a debug build.
        let mut text =
            format!("{:?}{:?}{:?}", (&world.metad, &world.meta_requests), self.submitted, self.faults);
        for host in &world.hosts {
            text += &format!("{:?}{:?}{:?}{:?}", host.session, host.leases, host.links, host.closed);
        }
        for n in world.nodes.values() {
            let d = &n.drives[0];
            text += &format!("{}{}{d:?}{:?}", n.up, n.process, [d.value(0, 0), d.value(0, 1)]);
        }
        text.extend(world.history.events().into_iter().map(|(_, event)| event));
        fingerprint(&mut text)
    }

    fn check(&self) -> Result<(), String> {
        self.world.check_invariant()?;
        self.world.check_replicas_equal()?;
        self.world.history.check_linearizable()
    }

    /// Runs the world with the clock until all requests have completed and all replicas are in sync. Then
    /// reads both blocks and checks the invariants.
    fn settle(mut self) -> Result<(), String> {
        for _ in 0..4000 {
            let world = &mut self.world;
            let newest = world.hosts.last().expect("a session exists");
            if newest.closed.is_some() || newest.epoch != world.metad.epoch {
                world.attach(NodeId(2), SessionKind::Guest);
            }
            world.run_round();
            let settled = world.hosts.last().is_some_and(|host| host.session.is_serving())
                && world.metad.chunks.iter().all(|c| c.in_sync_count() == 3)
                && world.history.pending().is_empty()
                && world.nodes.values().all(|n| !n.drives[0].in_doubt);
            if settled {
                let last = world.hosts.len() - 1;
                [0, 1].into_iter().for_each(|block| submit(world, last, Op::Read(block), 0));
                world.run_rounds(10);
                assert!(world.history.pending().is_empty(), "a final read did not complete");
                return self.check();
            }
            self.check()?;
        }
        Err(format!("the world did not settle: {}", self.world.session().debug_summary()))
    }
}

/// Hashes eight bytes at a time. The standard library's hasher would dominate the run time of a debug build.
fn fingerprint(text: &mut String) -> u64 {
    text.extend(std::iter::repeat_n(' ', text.len().next_multiple_of(8) - text.len()));
    let mut hash: u64 = 0;
    for eight in text.as_bytes().as_chunks().0 {
        hash = (hash ^ u64::from_le_bytes(*eight)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash ^= hash >> 29;
    }
    hash
}

fn submit(world: &mut World, host: usize, request: Op, value: u64) {
    match request {
        Op::Write(block) => world.submit(host, Kind::Write(vec![value]), block, 1, write_op(block, value)),
        Op::Read(block) => world.submit(host, Kind::Read, block, 1, read_op(block, 1)),
        Op::Flush => world.submit(host, Kind::Other, 0, 0, GuestOp::Flush),
    };
}

fn inject_fault(world: &mut World, fault: Fault, n: NodeId) {
    match fault {
        Fault::Break => (0..world.hosts.len()).for_each(|host| world.disconnect(host, n)),
        Fault::Restart | Fault::Power => {
            // Reseed, so that the lost writes do not depend on the path to this state.
            world.rng = Rng::seeded(1);
            world.crash(n, fault == Fault::Power);
            world.nodes.get_mut(&n).expect("the node exists").up = true;
        }
    }
    (0..world.hosts.len()).for_each(|host| world.connect(host, n));
}

/// Explores the scope depth-first. Returns the number of states and of terminal states, or the first
/// violation.
fn search(scope: &Scope) -> Result<[usize; 2], String> {
    let mut seen_inputs = Set::default();
    let mut seen = Set::default();
    let mut last = 0;
    let mut open = vec![State::new()];
    while let Some(state) = open.pop() {
        let moves = state.moves(scope);
        for &m in &moves {
            let mut next = state.clone();
            next.apply(scope, m);
            if seen_inputs.insert(next.input_hashes) && seen.insert(next.key()) {
                next.check().map_err(|e| format!("{e}, after {m:?}"))?;
                open.push(next);
            }
        }
        if moves.is_empty() {
            last += 1;
            state.settle()?;
        }
    }
    Ok([seen.len(), last])
}

const WRITE_AND_READ: Scripts = (&[Op::Write(0), Op::Read(0)], None);
const POWER: &[(Fault, u32)] = &[(Fault::Power, 1), (Fault::Power, 2)];

/// Asserts that the search finds no violation and visits at least `min_states` states. The minimum detects changes
/// that accidentally shrink the search.
fn assert_no_violation(scripts: Scripts, faults: &'static [(Fault, u32)], min_states: usize) {
    let found = search(&Scope { scripts, faults });
    let [states, last] = found.unwrap_or_else(|e| panic!("{e}"));
    println!("{scripts:?} {faults:?}: {states} states, {last} of them terminal");
    assert!(states >= min_states, "the search visited only {states} states");
}

#[test]
fn one_session_under_one_fault() {
    assert_no_violation(WRITE_AND_READ, &[], 200);
    assert_no_violation((&[Op::Write(0), Op::Write(0)], None), &[(Fault::Restart, 2)], 1_500);
    assert_no_violation(
        (&[Op::Write(0), Op::Write(1)], None),
        &[(Fault::Break, 1), (Fault::Break, 2)],
        7_000,
    );
}

#[test]
fn power_loss_during_a_write_and_a_read() {
    assert_no_violation(WRITE_AND_READ, POWER, 800);
}

#[test]
fn takeover_during_a_write() {
    assert_no_violation((&[Op::Write(0)], Some(&[Op::Write(0)])), &[], 30_000);
}

#[test]
#[ignore = "slow: takes up to a minute"]
fn takeover_with_a_power_loss() {
    assert_no_violation((&[Op::Write(0)], Some(&[])), &[(Fault::Power, 2)], 23_000);
}

#[test]
#[ignore = "slow: takes about a minute"]
fn power_loss_during_a_write_and_a_flush() {
    assert_no_violation((&[Op::Write(0), Op::Flush], None), POWER, 100_000);
}

/// Shows that the search is able to detect bugs.
#[test]
fn seeded_bugs_are_found() {
    for bug in [Bug::ForgetStale, Bug::ReadUnacknowledged, Bug::NoRangeLock] {
        let _switches = Switches::enable(bug);
        let found = search(&Scope { scripts: WRITE_AND_READ, faults: POWER });
        assert!(found.is_err(), "{bug:?} was not detected");
    }
}
