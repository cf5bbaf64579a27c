//! Tests of the round trips that flushes and FUA writes take.
//!
//! The sessions run in the model cluster of `world`.

use crate::world::guest::*;
use crate::world::*;
use ::replication::GuestOp;
use proto::NodeId;
use proto::message::Request;

/// Returns a serving world in which the drives of these nodes are write-through, and block 0 is written and flushed.
fn world_with_write_through(nodes: &[u32]) -> World {
    let mut world = serving_world();
    for node in nodes {
        world.nodes.get_mut(&NodeId(*node)).unwrap().drives[0].write_through = true;
    }
    write(&mut world, 0, 0, 1);
    world.run_rounds(10);
    submit(&mut world, 0, GuestOp::Flush);
    world.run_rounds(10);
    world
}

/// Returns the writes (`w`) and flushes (`f`) in transit to each node.
fn in_transit(world: &World) -> [String; 3] {
    let letter = |request: &Request| match request {
        Request::Write { .. } => Some('w'),
        Request::Flush => Some('f'),
        _ => None,
    };
    [1, 2, 3].map(|node| sent(world, 0, node).into_iter().filter_map(letter).collect())
}

fn assert_stable(world: &World, block: u32, value: u64) {
    assert!(world.nodes.values().all(|node| node.drives[0].stable[&(0, block)].value() == value));
}

fn fua_write(world: &mut World, value: u64, blocks: u32) -> proto::Ticket {
    let data = data(value, blocks as usize);
    submit(world, 0, GuestOp::Write { offset: 0, len: blocks * 4096, data, fua: true })
}

#[test]
fn a_flush_of_write_through_drives_completes_at_once() {
    let mut world = world_with_write_through(&[1, 2, 3]);
    for value in 2..8 {
        write(&mut world, 0, 0, value);
        assert_eq!(in_transit(&world), ["w", "w", "w"]);
        world.run_rounds(5);
        let flush = submit(&mut world, 0, GuestOp::Flush);
        assert_eq!(result_of(&world, flush), Some(Ok(vec![])));
        assert_eq!(in_transit(&world), ["", "", ""]);
    }
}

#[test]
fn a_flush_of_mixed_drives_waits_for_those_with_a_cache() {
    let mut world = world_with_write_through(&[1, 3]);
    write(&mut world, 0, 0, 2);
    world.run_rounds(5);
    let flush = submit(&mut world, 0, GuestOp::Flush);
    assert_eq!(result_of(&world, flush), None);
    assert_eq!(in_transit(&world), ["", "f", ""]);
    world.run_rounds(5);
    assert_eq!(result_of(&world, flush), Some(Ok(vec![])));
    assert_stable(&world, 0, 2);
}

#[test]
fn a_drive_that_gets_a_cache_is_flushed_again() {
    let mut world = world_with_write_through(&[1, 2, 3]);
    world.nodes.get_mut(&NodeId(2)).unwrap().drives[0].write_through = false;
    let ticket = fua_write(&mut world, 2, 1);
    world.run_rounds(10);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert_stable(&world, 0, 2);
}

#[test]
fn a_fua_write_takes_one_flush_along_to_each_drive_with_a_cache() {
    let mut world = world_with_write_through(&[3]);
    fua_write(&mut world, 2, 20);
    world.run_rounds(20);
    let ticket = fua_write(&mut world, 3, 20);
    assert_eq!(in_transit(&world), ["wwf", "wwf", "ww"]);
    world.run_rounds(10);
    assert_eq!(result_of(&world, ticket), Some(Ok(vec![])));
    assert_stable(&world, 19, 3);
}

#[test]
fn the_flush_of_a_guest_that_flushes_every_write_is_sent_with_the_write() {
    let mut world = world_with_write_through(&[]);
    for (value, expected) in (2..).zip(["w", "w", "wf", "wf"]) {
        write(&mut world, 0, 0, value);
        assert_eq!(in_transit(&world), [expected; 3]);
        world.run_rounds(5);
        let flush = submit(&mut world, 0, GuestOp::Flush);
        assert_eq!(result_of(&world, flush).is_some(), expected == "wf");
        world.run_rounds(5);
        assert_stable(&world, 0, value);
    }
}
