//! Guest requests to the newest session, for tests that do not need to address several sessions.

use super::ancestors::block_of;
use super::guest::{read_op, result_of};
use super::*;

/// Submits a request that the linearizability check ignores.
pub fn submit(world: &mut World, op: GuestOp) -> Ticket {
    guest::submit(world, world.hosts.len() - 1, op)
}

/// Submits a write of [`block_of`] `value` to one block.
pub fn write(world: &mut World, block: u64, value: u64) -> Ticket {
    let data = GuestData { payload: Payload::copy_of(&block_of(value)) };
    submit(world, GuestOp::Write { offset: block * 4096, len: 4096, data, fua: false })
}

/// Submits a read of `count` blocks.
pub fn read(world: &mut World, first: u64, count: u32) -> Ticket {
    submit(world, read_op(first, count))
}

/// Runs `rounds` rounds, after which the request must have succeeded. Returns the values that it read.
pub fn complete_within(world: &mut World, ticket: Ticket, rounds: usize) -> Vec<u64> {
    world.run_rounds(rounds);
    result_of(world, ticket).unwrap_or_else(|| panic!("{}", world.session().debug_summary())).unwrap()
}

/// Calls [`complete_within`] with enough rounds for a request that competes with a job.
pub fn complete(world: &mut World, ticket: Ticket) -> Vec<u64> {
    complete_within(world, ticket, 60)
}

/// Completes a request of a clone. If it does not complete promptly, clears the ancestors' faults.
pub fn complete_despite_faults(world: &mut World, ticket: Ticket) -> Vec<u64> {
    world.run_rounds(10);
    if let Some(result) = result_of(world, ticket) {
        return result.unwrap();
    }
    world.ancestors.as_mut().unwrap().clear_faults();
    complete_within(world, ticket, 600)
}

/// Writes one block and waits for the write to succeed.
pub fn write_and_wait(world: &mut World, block: u64, value: u64) {
    let ticket = write(world, block, value);
    complete(world, ticket);
}

/// Reads `count` blocks and returns their values.
pub fn read_and_wait(world: &mut World, first: u64, count: u32) -> Vec<u64> {
    let ticket = read(world, first, count);
    complete(world, ticket)
}
