//! Tests of how a session spreads its reads over the replicas. The session runs on node 1.
//!
//! The sessions run in the model cluster of `world`.

use crate::world::guest::*;
use proto::message::Request;
use proto::{NodeId, Span};

/// Keeps `depth` reads in flight for 3,000 steps of 100 µs, and returns how many of them each node has served.
/// `serves(step, node)` is the number of reads that the node completes in that step.
fn served(depth: usize, serves: impl Fn(u32, u32) -> usize) -> [usize; 3] {
    let mut world = written_world(5, 42);
    let mut served = [0; 3];
    let mut pending = Vec::new();
    for step in 0..3000 {
        pending.resize_with(depth, || read(&mut world, 0, 5));
        world.advance(Span::micros(100));
        for (node, count) in (1..).zip(&mut served) {
            let is_read = |request: &&Request| matches!(request, Request::Read { .. });
            let mut budget = serves(step, node);
            while let Some(cost) = sent(&world, 0, node).first().map(|request| usize::from(is_read(request)))
                && cost <= budget
            {
                world.deliver_to_replica(0, NodeId(node));
                budget -= cost;
                *count += cost;
            }
            while world.deliver_to_session(0, NodeId(node)) {}
        }
        pending
            .retain(|&ticket| result_of(&world, ticket).inspect(|r| assert_eq!(*r, Ok(vec![42]))).is_none());
    }
    served
}

/// A drive that completes one read per millisecond.
fn slow(step: u32) -> usize {
    usize::from(step.is_multiple_of(10))
}

#[test]
fn deep_reads_use_all_replicas_if_each_drive_is_a_bottleneck() {
    let served = served(16, |step, _| slow(step));
    assert!(served.iter().all(|count| *count > 240), "each drive can serve 300 reads: {served:?}");
}

#[test]
fn light_reads_stay_local_even_if_other_drives_are_faster() {
    assert_eq!(served(3, |step, node| if node == 1 { slow(step) } else { 100 }), [300, 0, 0]);
}

#[test]
fn deep_reads_stay_on_a_local_drive_that_keeps_up() {
    assert_eq!(served(32, |_, _| 16)[1..], [0, 0]);
}

#[test]
fn replicas_that_are_no_faster_get_only_a_probe() {
    // Each read takes 8 ms anywhere, as if all replicas shared one disk.
    let served = served(8, |step, _| if step.is_multiple_of(80) { 8 } else { 0 });
    assert!(served[0] > 250 && served[1..] == [1, 1], "{served:?}");
}

#[test]
fn a_replica_that_does_not_respond_does_not_absorb_the_reads() {
    let served = served(16, |step, node| if node == 3 { 0 } else { slow(step) });
    assert!(served[0] == 300 && served[1] > 240, "{served:?}");
}
