//! Tests of writes that cover a block only in part. Such a write reads its block only if the session has not
//! kept that block from an earlier partial write.
//!
//! The sessions run in the model cluster of `world`.

use crate::world::World;
use crate::world::guest::*;
use ::replication::{Event, GuestData, GuestError, GuestOp};
use proto::control::SessionKind;
use proto::message::Request;
use proto::{NodeId, Payload, Refusal, Ticket};

/// The sectors of a block.
const SECTORS: u64 = 8;

/// Submits a write that fills `count` sectors with `byte`.
fn write_sectors(world: &mut World, first: u64, count: u64, byte: u8) -> Ticket {
    let blocks = (first + count).div_ceil(SECTORS) - first / SECTORS;
    let data = GuestData { payload: Payload::copy_of(&vec![byte; usize::try_from(blocks).unwrap() * 4096]) };
    let op =
        GuestOp::Write { offset: first * 512, len: u32::try_from(count).unwrap() * 512, data, fua: false };
    submit(world, world.hosts.len() - 1, op)
}

/// Completes such a write, and returns the number of reads that it has needed.
fn reads_for(world: &mut World, first: u64, count: u64, byte: u8) -> usize {
    let ticket = write_sectors(world, first, count, byte);
    let requests = (1..=3).flat_map(|node| sent(world, world.hosts.len() - 1, node));
    let reads = requests.filter(|request| matches!(request, Request::Read { .. })).count();
    world.run_rounds(20);
    assert_eq!(result_of(world, ticket), Some(Ok(vec![])));
    reads
}

/// Checks the last byte of each sector of a block on all replicas.
#[track_caller]
fn assert_sectors(world: &World, block: u32, expected: [u8; 8]) {
    for node in world.nodes.values() {
        let payload = node.drives[0].current[&(0, block)].payload.as_ref().unwrap();
        assert_eq!(Vec::from_iter(payload.bytes().chunks(512).map(|sector| sector[511])), expected);
    }
}

#[test]
fn a_log_reads_each_block_once() {
    let mut world = serving_world();
    // Records of three sectors begin and end at every position in a block.
    let reads = (0..8).map(|record| reads_for(&mut world, 3 * u64::from(record), 3, record + 1));
    assert_eq!(Vec::from_iter(reads), [1, 0, 1, 0, 0, 1, 0, 0]);
    assert_sectors(&world, 0, [1, 1, 1, 2, 2, 2, 3, 3]);
    assert_sectors(&world, 1, [3, 4, 4, 4, 5, 5, 5, 6]);
    assert_sectors(&world, 2, [6, 6, 7, 7, 7, 8, 8, 8]);
}

#[test]
fn a_write_that_waits_for_the_lock_merges_with_its_predecessors() {
    let mut world = serving_world();
    reads_for(&mut world, 0, 1, 1);
    write_sectors(&mut world, 1, 1, 2);
    write_sectors(&mut world, 0, SECTORS, 3);
    write_sectors(&mut world, 2, 1, 4);
    write_sectors(&mut world, 3, 1, 5);
    world.run_rounds(40);
    assert_sectors(&world, 0, [3, 3, 4, 5, 3, 3, 3, 3]);
}

#[test]
fn any_other_change_replaces_the_kept_block() {
    let changes = [
        write_op(0, 9),
        zeroes_op(0, 1 << 20),
        GuestOp::WriteZeroes { offset: 0, len: 4096, fua: false, no_hole: true },
        GuestOp::Discard { offset: 0, len: 4096, fua: false },
    ];
    for change in changes {
        let mut world = serving_world();
        reads_for(&mut world, 1, 1, 1);
        submit(&mut world, 0, change);
        world.run_rounds(20);
        assert_eq!(reads_for(&mut world, 2, 1, 2), 1);
        assert_sectors(&world, 0, [0, 0, 2, 0, 0, 0, 0, 0]);
    }
}

#[test]
fn a_write_that_has_failed_is_not_kept() {
    let mut world = serving_world();
    reads_for(&mut world, 0, 1, 1);
    world.refuse_writes(&[1, 2, 3], Some(Refusal::NoSpace));
    let ticket = write_sectors(&mut world, 1, 1, 2);
    world.run_rounds(20);
    assert_eq!(result_of(&world, ticket), Some(Err(GuestError::NoSpace)));
    world.refuse_writes(&[1, 2, 3], None);
    write_sectors(&mut world, 2, 1, 3);
    world.run_rounds(60);
    assert_sectors(&world, 0, [1, 0, 3, 0, 0, 0, 0, 0]);
}

#[test]
fn a_write_that_was_cancelled_after_its_merge_is_not_kept() {
    let mut world = serving_world();
    reads_for(&mut world, 0, 1, 1);
    // Without `SendWrite`, the write stays in the backlog.
    let ticket = Ticket(u64::MAX);
    let data = GuestData { payload: Payload::copy_of(&[2; 4096]) };
    let op = GuestOp::Write { offset: 512, len: 512, data, fua: false };
    let host = &mut world.hosts[0];
    host.session.handle(world.now, &host.leases, Event::Guest(replication::GuestRequest { ticket, op }));
    assert!(host.session.next_write_targets().is_some());
    host.session.handle(world.now, &host.leases, Event::Cancel { tickets: [ticket].into() });
    let completion = host.session.poll();
    assert!(matches!(
        completion,
        Some(replication::Effect::Complete { result: Err(GuestError::Cancelled), .. })
    ));

    assert_eq!(reads_for(&mut world, 2, 1, 3), 0);
    assert_sectors(&world, 0, [1, 0, 3, 0, 0, 0, 0, 0]);
}

#[test]
fn a_guest_that_returns_to_its_node_sees_what_it_wrote_elsewhere() {
    let mut world = serving_world();
    for (sector, node) in [(0, 2), (1, 1), (2, 2)] {
        assert_eq!(reads_for(&mut world, sector, 1, 7), 1);
        world.kill_session(world.hosts.len() - 1);
        world.attach(NodeId(node), SessionKind::Guest);
        world.run_rounds(40);
    }
    assert_sectors(&world, 0, [7, 7, 7, 0, 0, 0, 0, 0]);
}

#[test]
fn only_the_newest_sixteen_blocks_are_kept() {
    let mut world = serving_world();
    for block in 0..17 {
        reads_for(&mut world, block * SECTORS, 1, 1);
    }
    assert_eq!(reads_for(&mut world, SECTORS + 1, 1, 2), 0);
    assert_eq!(reads_for(&mut world, 1, 1, 2), 1);
}
