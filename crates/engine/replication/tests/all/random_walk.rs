//! Random walks: guest I/O and snapshots under broken links, partitions, restarts, power losses, takeovers,
//! and delayed or lost metad responses.
//!
//! Each block's history must be linearizable, in-sync replicas must be equal, snapshots must not change, and
//! `docs/internals/consistency.md#the-invariant` must hold. Once the faults stop, every request must complete
//! and all replicas must return to in-sync.
//!
//! The sessions run in the model cluster of `world`.

use crate::world;
use ::replication::*;
use proptest::prelude::*;
use proto::control::SessionKind;
use proto::*;
use world::ancestors::Ancestors;
use world::guest::{read_op, zeroes_op};
use world::history::Kind;
use world::metad::{Metad, configuration};
use world::{Rng, *};

const CHUNK_BLOCKS: u64 = 4096;

fn new_world(seed: u64) -> World {
    let chunks = vec![configuration(1, &[1, 2, 3], 100), configuration(1, &[2, 3, 4], 101)];
    let mut world = World::new(seed, 4, Metad::new(chunks));
    // A third of the walks have a random subset of write-through drives.
    for (bit, node) in world.nodes.values_mut().enumerate() {
        node.drives[0].write_through = seed.is_multiple_of(3) && seed >> bit & 1 == 1;
    }
    world
}

/// Returns the index of the newest open session.
fn newest(world: &World) -> Option<usize> {
    (0..world.hosts.len()).rev().find(|&host| world.hosts[host].closed.is_none())
}

/// Submits a random guest request.
fn random_request(world: &mut World) {
    let alive = world.open_hosts();
    let Some(&newest) = alive.last() else { return };
    // Superseded sessions that are still open also receive some requests.
    let host = if world.rng.chance(25) { alive[world.rng.below(alive.len())] } else { newest };

    // Use few blocks, so that requests overlap: around an extent boundary, and in the second chunk. Zeroing
    // and sector writes go to the end of the first chunk, which the history does not check.
    let first = [12, 14, CHUNK_BLOCKS + 2][world.rng.below(3)] + world.rng.below(3) as u64;
    let count = 1 + world.rng.below(4) as u64;
    let roll = world.rng.below(100);
    let (kind, op) = if roll < 45 {
        let values: Vec<u64> = (0..count).map(|_| world.history.next_value()).collect();
        let mut buf = PageBuf::zeroed(values.len());
        for (i, v) in values.iter().enumerate() {
            buf.bytes_mut()[i * 4096..i * 4096 + 8].copy_from_slice(&v.to_le_bytes());
            buf.bytes_mut()[i * 4096 + 4088..(i + 1) * 4096].copy_from_slice(&v.to_le_bytes());
        }
        let len = u32::try_from(count * 4096).unwrap();
        let fua = world.rng.chance(10);
        let data = GuestData { payload: buf.freeze() };
        (Kind::Write(values), GuestOp::Write { offset: first * 4096, len, data, fua })
    } else if roll < 85 {
        (Kind::Read, GuestOp::Read { offset: first * 4096, len: u32::try_from(count * 4096).unwrap() })
    } else if roll < 92 {
        (Kind::Other, GuestOp::Flush)
    } else if roll < 96 {
        let offset = CHUNK - (2 + world.rng.below(20) as u64) * 4096;
        let len = (1 + world.rng.below(30) as u64) * 2048;
        (Kind::Other, zeroes_op(offset, len.min(CHUNK - offset)))
    } else {
        let mut buf = PageBuf::zeroed(1);
        buf.bytes_mut()[512..1024].fill(7);
        let offset = CHUNK - (1 + world.rng.below(20) as u64) * 4096 + 512;
        let data = GuestData { payload: buf.freeze() };
        (Kind::Other, GuestOp::Write { offset, len: 512, data, fua: false })
    };
    world.submit(host, kind, first, count, op);
}

/// Injects one random fault, within the limits that the system is designed to tolerate.
fn fault(world: &mut World) {
    let n = world.rng.node(4);
    // A power loss is tolerated only if each chunk keeps an in-sync member that is not in doubt. A pending
    // proposal might drop that member.
    let not_in_doubt =
        |d: DriveId| world.nodes.values().any(|x| x.drives[0].id == d && !x.drives[0].in_doubt);
    let undecided = !world.meta_requests.is_empty()
        || world.hosts.iter().any(|host| host.session.undecided().next().is_some());
    let may_lose = !undecided
        && world
            .metad
            .chunks
            .iter()
            .all(|c| c.in_sync().any(|m| m.location.node != n && not_in_doubt(m.location.drive)));
    match world.rng.below(12) {
        10 | 11 => {
            // Start or end a partition. Sessions on the partitioned node still reach its own drive.
            world.partitioned = if world.partitioned.is_some() { None } else { Some(n) };
            for host in 0..world.hosts.len() {
                for other in world.nodes.keys().copied().collect::<Vec<_>>() {
                    if !world.reaches(host, other) {
                        world.disconnect(host, other);
                    }
                }
            }
        }
        0..=3 => {
            if let Some(host) = newest(world) {
                world.disconnect(host, n);
            }
        }
        4 | 5 if world.nodes.values().filter(|n| n.up).count() >= 3 => world.crash(n, false),
        6 if may_lose => world.crash(n, true),
        7 | 8 => {
            // Attach a new session. The previous one may stay alive.
            if world.hosts.len() < 6 {
                if world.rng.chance(50)
                    && let Some(host) = newest(world)
                {
                    world.kill_session(host);
                }
                world.attach(n, SessionKind::Guest);
            }
        }
        _ => {
            let d = DriveId(u64::from(n.0) * 10);
            let down = if world.metad.down.contains(&d) { vec![] } else { vec![d] };
            world.set_down_drives(down);
        }
    }
}

/// Requests, commits, aborts or deletes a snapshot, or notifies one drive or session. Notifications are
/// separate steps, so they may be late or missing.
fn random_snapshot_step(world: &mut World) {
    match world.rng.below(10) {
        0..=2 => {
            let group = world.rng.chance(30);
            world.snapshot(group);
        }
        3 => world.metad.commit_seal(),
        4 if world.rng.chance(50) => world.metad.abort_seal(),
        5 => {
            let retained: Vec<Generation> = world.metad.views().retained.iter().collect();
            if let Some(&g) = retained.get(world.rng.below(retained.len().max(1))) {
                world.metad.delete(g);
            }
        }
        6 => {
            let views = world.metad.views().clone();
            let n = world.rng.node(4);
            world.nodes.get_mut(&n).unwrap().drives[0].apply_retention(&views);
        }
        _ => {
            let alive = world.open_hosts();
            if !alive.is_empty() {
                let host = alive[world.rng.below(alive.len())];
                world.push_views(host);
            }
        }
    }
    world.record_snapshots();
}

/// Advances the clock and performs one random action. `faults` is a percentage that scales the fault rate.
fn step(world: &mut World, faults: u64) {
    let pause = world.rng.below(10);
    world.now =
        world.now + Span::millis(if pause == 0 { world.rng.next() % 200 } else { world.rng.next() % 4 });
    let alive = world.open_hosts();
    let n = world.rng.node(4);
    match world.rng.below(20) {
        0..=3 => random_request(world),
        4 if world.rng.chance(20) => random_snapshot_step(world),
        4 if world.rng.chance(faults) => fault(world),
        4 => {
            let lose = faults > 0 && world.rng.chance(20);
            world.metad_step(lose);
        }
        5 => {
            if let Some(&host) = alive.first() {
                world.hosts[host].leases.0.remove(&n);
            }
        }
        6 => {
            world.nodes.get_mut(&n).unwrap().up = true;
        }
        7 | 8 => world.drive_steps(n),
        9 => world.nodes.get_mut(&n).unwrap().drives[0].self_flush = true,
        _ => {
            if alive.is_empty() {
                if world.rng.chance(5) {
                    world.attach(n, SessionKind::Guest);
                }
                return;
            }
            let host = alive[world.rng.below(alive.len())];
            if !world.hosts[host].links[&n].up {
                if world.rng.chance(15) {
                    world.connect(host, n);
                }
            } else if world.rng.chance(10) {
                world.grant(host, n);
            } else if world.rng.chance(50) {
                world.deliver_to_replica(host, n);
            } else {
                world.deliver_to_session(host, n);
            }
        }
    }
    world.wake();
}

/// Turns the volume into a clone with up to four ancestors for every third seed.
fn maybe_make_clone(world: &mut World, seed: u64) {
    if !seed.is_multiple_of(3) {
        return;
    }
    let mut rng = Rng::seeded(seed ^ 0xfa_411e);
    let sizes: Vec<u64> =
        (0..1 + rng.below(4)).map(|_| [2 * CHUNK, CHUNK + 4 * 4096, 14 * 4096][rng.below(3)]).collect();
    let blocks: Vec<(u32, u32)> = (10..20).map(|b| (0, b)).chain((0..10).map(|b| (1, b))).collect();
    world.set_ancestors(Ancestors::new(&mut rng, 24, &sizes, &blocks, 4));
}

/// Runs `steps` random steps, lets the world settle, and returns it, or the first violation.
fn walk(seed: u64, steps: usize, faults: u64) -> Result<World, String> {
    let mut world = new_world(seed);
    maybe_make_clone(&mut world, seed);
    world.history.zeroed = (CHUNK_BLOCKS - 64..CHUNK_BLOCKS).collect();
    world.attach(NodeId(1), SessionKind::Guest);
    for i in 0..steps {
        step(&mut world, faults);
        if let Some(mut f) = world.ancestors.take() {
            if world.rng.chance(faults / 8) {
                f.inject_fault(&mut world.rng);
            }
            world.ancestors = Some(f);
        }
        world.check_invariant()?;
        world.check_replicas_equal()?;
        if i % 16 == 0 {
            world.check_frozen()?;
        }
    }
    world.history.check_linearizable()?;
    // Stop the faults and let the world settle.
    world.ancestors.iter_mut().for_each(Ancestors::clear_faults);
    world.partitioned = None;
    world.set_down_drives(vec![]);
    if newest(&world).is_none_or(|host| world.hosts[host].epoch != world.metad.epoch) {
        world.attach(NodeId(2), SessionKind::Guest);
    }
    for round in 0.. {
        if round > 6000 {
            return Err(format!("the world did not settle: {}", describe(&world)));
        }
        if round == 2000
            && let Some(until) =
                newest(&world).and_then(|host| world.hosts[host].session.slow_holdoff_until())
        {
            // Skip the holdoff of a replica that was dropped for being slow.
            world.now = world.now.max(until);
        }
        world.run_round();
        world.check_invariant()?;
        world.check_replicas_equal()?;
        world.metad.commit_seal();
        world.record_snapshots();
        if newest(&world).is_none_or(|host| world.hosts[host].epoch != world.metad.epoch) {
            world.attach(NodeId(2), SessionKind::Guest);
        }
        let settled = newest(&world).is_some_and(|host| world.hosts[host].session.is_serving())
            && world.metad.chunks.iter().all(|c| c.in_sync_count() == 3)
            && world.history.pending().is_empty()
            && world.metad.views().sealing.is_none()
            && world.nodes.values().all(|n| n.drives.iter().all(|d| !d.in_doubt));
        if settled {
            break;
        }
    }
    // Read all checked blocks, so that a lost write shows in the history.
    let host = newest(&world).expect("a session is serving");
    for first in [12, 14, CHUNK_BLOCKS + 2] {
        world.submit(host, Kind::Read, first, 6, read_op(first, 6));
    }
    world.run_rounds(200);
    if !world.history.pending().is_empty() {
        return Err(format!("the final reads did not complete: {}", describe(&world)));
    }
    world.check_replicas_equal()?;
    world.check_frozen()?;
    world.history.check_linearizable()?;
    Ok(world)
}

fn describe(world: &World) -> String {
    let host = newest(world).map(|host| &world.hosts[host]);
    let older: Vec<_> = world
        .hosts
        .iter()
        .filter(|o| o.closed.is_none() && o.epoch < world.metad.epoch)
        .map(|o| o.session.debug_summary())
        .collect();
    format!(
        "older {older:?} {:?} nodes {:?} open {:?} metad {:?} {:?}",
        host.map(|host| host.session.debug_summary()),
        world.nodes.values().map(|n| (n.process, &n.drives[0].attempts)).collect::<Vec<_>>(),
        world.history.pending().len(),
        world.metad.epoch,
        world.metad.chunks.iter().map(|c| (c.number, c.in_sync_count())).collect::<Vec<_>>(),
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_walks_preserve_all_invariants(seed in any::<u64>(), faults in 0u64..60) {
        if let Err(e) = walk(seed, 2500, faults) {
            prop_assert!(false, "seed {seed} faults {faults}: {e}");
        }
    }
}

#[test]
fn a_resync_does_not_hide_the_blocks_that_a_clone_inherits() {
    walk(5_669_944_750_690_489_197, 2500, 41).unwrap();
}

#[expect(clippy::disallowed_methods, reason = "only manually run tests read the environment")]
fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|s| s.parse().ok()).unwrap_or(default)
}

/// Replays one walk: `SEED=n FAULTS=n cargo test -p replication --test all replay_walk -- --ignored`.
#[test]
#[ignore = "repeats a walk that has failed"]
fn replay_walk() {
    let steps = usize::try_from(env_number("STEPS", 2500)).unwrap();
    let world = walk(env_number("SEED", 0), steps, env_number("FAULTS", 20)).unwrap();
    println!("{} requests", world.history.completed);
}

/// Runs many walks and prints statistics: `WALKS=n cargo test -p replication --test all many_walks -- --ignored`.
#[test]
#[ignore = "takes a minute"]
fn many_walks() {
    let n = env_number("WALKS", 200);
    let from = env_number("FROM", 0);
    let mut done = 0;
    let mut promoted = 0;
    let mut epochs = 0;
    let mut reconciled = 0;
    let mut sealed = 0;
    for seed in from..from + n {
        let r = std::panic::catch_unwind(|| walk(seed, 3000, 10 + seed % 60));
        let world =
            r.unwrap_or_else(|_| panic!("seed {seed}")).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        done += world.history.completed;
        epochs += world.metad.epoch.0;
        sealed += world.images.len();
        let all = || world.hosts.iter().flat_map(|host| &host.notices);
        promoted += all().filter(|n| matches!(n, Notice::Promoted { .. })).count();
        reconciled += all().filter(|n| matches!(n, Notice::Reconciled { .. })).count();
    }
    println!(
        "{n} walks: {done} requests, {epochs} epochs, {promoted} promotions, {reconciled} reconciliations, {sealed} snapshots"
    );
}
