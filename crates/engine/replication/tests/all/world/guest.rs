//! Helpers for scripted tests: they submit guest requests and inspect results, queued frames and membership.

use super::history::Kind;
use super::metad::Metad;
use super::*;
use proto::message::Request;

/// Returns a world with three nodes, one chunk, and a serving session on node 1.
pub fn serving_world() -> World {
    serving_world_with(Metad::with_chunks(1), 3)
}

/// Returns a world with the given metad state and number of nodes, and a serving session on node 1.
pub fn serving_world_with(metad: Metad, nodes: u32) -> World {
    let mut world = World::new(1, nodes, metad);
    world.start_guest(1);
    world
}

/// Returns a payload in which every block holds `value`.
pub fn data(value: u64, blocks: usize) -> GuestData {
    let mut buf = PageBuf::zeroed(blocks);
    for i in 0..blocks {
        buf.bytes_mut()[i * 4096..i * 4096 + 8].copy_from_slice(&value.to_le_bytes());
    }
    GuestData { payload: buf.freeze() }
}

/// Submits a guest request. Its result is recorded, but not checked for linearizability.
pub fn submit(world: &mut World, host_id: usize, op: GuestOp) -> Ticket {
    world.submit(host_id, Kind::Other, 0, 0, op)
}

pub fn write(world: &mut World, host_id: usize, block: u64, value: u64) -> Ticket {
    submit(world, host_id, write_op(block, value))
}

pub fn read(world: &mut World, host_id: usize, block: u64) -> Ticket {
    submit(world, host_id, GuestOp::Read { offset: block * 4096, len: 4096 })
}

/// Returns the result of a request, or `None` while it is pending. A read yields the value of each block;
/// other requests yield an empty list.
pub fn result_of(world: &World, ticket: Ticket) -> Option<Result<Vec<u64>, GuestError>> {
    world.history.ops[&ticket].result.clone()
}

/// Returns the requests in transit from a session to a node.
pub fn sent(world: &World, host_id: usize, n: u32) -> Vec<&Request> {
    world.hosts[host_id].links[&NodeId(n)].to_replica.iter().map(|f| &f.request).collect()
}

/// Returns the versions of the writes in transit from a session to a node.
pub fn versions(world: &World, host_id: usize, n: u32) -> Vec<Version> {
    let of = |r: &&Request| match r {
        Request::Write { record, .. } => Some(record.version),
        _ => None,
    };
    sent(world, host_id, n).iter().filter_map(of).collect()
}

/// Runs rounds of 5 ms in which only `nodes` exchange frames with the session. The others appear to hang.
pub fn run(world: &mut World, host_id: usize, nodes: &[u32], rounds: usize) {
    for _ in 0..rounds {
        world.now = world.now + Span::millis(5);
        for &n in nodes {
            let n = NodeId(n);
            if !world.hosts[host_id].links[&n].up {
                world.connect(host_id, n);
            }
            while world.deliver_to_replica(host_id, n) {}
            world.drive_steps(n);
            while world.deliver_to_session(host_id, n) {}
            world.grant(host_id, n);
        }
        world.metad_step(false);
        world.wake();
    }
}

/// Returns the state that metad lists for a node's replica of a chunk, or `None` if it is not a member.
pub fn state(world: &World, chunk: usize, node: u32) -> Option<MemberState> {
    world.metad.chunks[chunk].member(DriveId(u64::from(node) * 10)).map(|m| m.state)
}

/// Returns a request that writes `value` to one block.
pub fn write_op(block: u64, value: u64) -> GuestOp {
    GuestOp::Write { offset: block * 4096, len: 4096, data: data(value, 1), fua: false }
}

/// Returns a request that reads `count` blocks.
pub fn read_op(first: u64, count: u32) -> GuestOp {
    GuestOp::Read { offset: first * 4096, len: count * 4096 }
}

/// Returns a request that zeroes a byte range and may deallocate it.
pub fn zeroes_op(offset: u64, len: u64) -> GuestOp {
    GuestOp::WriteZeroes { offset, len, fua: false, no_hole: false }
}

/// Returns a [`serving_world`] in which `value` has been written to `block`.
pub fn written_world(block: u64, value: u64) -> World {
    let mut world = serving_world();
    write(&mut world, 0, block, value);
    world.run_rounds(10);
    world
}
